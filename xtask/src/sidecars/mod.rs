//! `cargo xtask sidecars`: runs the unmodified Kubernetes CSI sidecars against a cluster that was started with
//! `--external-csi`. They are built as for `cargo xtask kubernetes`.

mod programs;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, capture, root, until};
use clap::Args;

use crate::kubernetes::programs::{Programs as Source, SIDECARS, SNAPSHOTTERS, STAND_IN};
use crate::report::Report;
use crate::{binary, machine};
use programs::{ELECTED, MONITOR, PROBE, PROVISIONER, Programs, REGISTRAR, is_healthy};

/// Timeout for each wait, in seconds.
const TIMEOUT_S: u64 = 90;
/// Interval between polls with kubectl.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Capacity is published for classes that wait for their pod. The class uses xfs, because growing a mounted ext4 needs
/// CAP_SYS_RESOURCE.
const CLASSES: &str = "
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: late}
provisioner: csi.cairn.dev
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
parameters: {csi.storage.k8s.io/fstype: xfs}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata: {name: brisk}
driverName: csi.cairn.dev
parameters: {iops: '900'}
";

#[derive(Args)]
pub(crate) struct Options {
    /// Take programs from this folder instead of building them. csi-node-driver-registrar, livenessprobe and
    /// csi-external-health-monitor-controller are not built, and run only if they are there.
    #[arg(long, value_name = "DIR")]
    bin: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let source = Source::new(options.bin.as_deref())?;
    source.built(SIDECARS)?;
    source.built(SNAPSHOTTERS)?;
    if source.given(REGISTRAR).is_none() {
        source.built([STAND_IN])?;
    }
    machine::check_host()?;
    binary::cairn(binary::Profile::Dev)?;
    cairn_tests::interrupt::install()?;
    let mut cluster = Cluster::up(UpOptions { external_csi: true, ..UpOptions::default() })?;
    ensure!(cluster.has_kubectl(), "this needs kubectl: install it, or name it in KUBECTL");
    let mut report = Report::default();
    let told = scenario(&cluster, &source, &mut report);
    report.print();
    if told.is_err() {
        println!("{}", kubectl(&cluster, "get events,pvc,pv,volumeattachments,vs,pods").unwrap_or_default());
    }
    told.and_then(|()| cluster.reset())
}

fn scenario(cluster: &Cluster, source: &Source, report: &mut Report) -> Result<()> {
    let mut programs = Programs::new(cluster, source)?;
    let absent: Vec<&str> = [REGISTRAR, PROBE, MONITOR].into_iter().filter(|name| !programs.has(name)).collect();
    if !absent.is_empty() {
        report.fact("not run, because --bin does not have them", absent.join(", "));
    }
    let mut step = |name: &str, action: &dyn Fn(&mut Programs<'_>) -> Result<()>| {
        report.step(name, None, || {
            let done = action(&mut programs);
            programs.check().and(done).map(|()| ((), String::new()))
        })
    };
    step("the upstream definitions are established", &|_| definitions(cluster, &source.snapshot_crds()?))?;
    step("without sidecars nothing is created or registered", &|_| alone(cluster))?;
    step("the driver is registered", &|programs| node(cluster, programs))?;
    step("leaders are elected, capacity is published", &|programs| leaders(cluster, programs))?;
    step("claims are bound and attached, pods write", &|_| attach(cluster))?;
    step("volumes grow in use, and change their class", &|_| grow(cluster))?;
    step("a snapshot, a claim from it, and a clone", &|_| copy(cluster))?;
    step("a snapshot of a 1G claim is restored into 1G", &|_| restore_decimal_size(cluster))?;
    step("a second provisioner takes over", &|programs| take_over(cluster, programs))?;
    step("volumes are detached", &|_| delete(cluster, "pods", "volumeattachments"))?;
    if !absent.contains(&MONITOR) {
        step("the health monitor reports unresponsive OSDs", &|_| monitor(cluster))?;
    }
    step("everything is deleted", &|_| clear(cluster))
}

fn definitions(cluster: &Cluster, folder: &Path) -> Result<()> {
    cairn_tests::run(cluster.kube(&["apply", "-k"]).arg(folder))?;
    kubectl(cluster, "wait --for=condition=Established crd --all").map(drop)
}

fn alone(cluster: &Cluster) -> Result<()> {
    apply(cluster, CLASSES)?;
    apply(cluster, &example("raw-block")?)?;
    shows(cluster, "events --field-selector=reason=ExternalProvisioning", ".items[*].involvedObject.name", "raw")?;
    shows(cluster, "pv", ".items[*].metadata.name", "")?;
    shows(cluster, "csinodes", ".items[*].spec.drivers[*].name", "")
}

fn node(cluster: &Cluster, programs: &mut Programs<'_>) -> Result<()> {
    let health = |of, wanted| until("the health", TIMEOUT_S, || Ok((is_healthy(of)? == wanted).then_some(())));
    if programs.has(PROBE) {
        let probe = programs.on_node(PROBE)?;
        health(probe, true)?;
        stopped(cluster, &["csi"], || health(probe, false))?;
        health(probe, true)?;
    }
    if programs.has(REGISTRAR) {
        health(programs.on_node(REGISTRAR)?, true)?;
    } else {
        programs.stand_in()?;
    }
    shows(cluster, "csinodes", ".items[*].spec.drivers[*].name", "csi.cairn.dev")
}

fn leaders(cluster: &Cluster, programs: &mut Programs<'_>) -> Result<()> {
    let elected: Vec<_> = ELECTED.into_iter().filter(|one| programs.has(one.0)).collect();
    elected.iter().try_for_each(|one| programs.elect(*one))?;
    sees(cluster, "-n cairn leases", ".items[*].spec.holderIdentity", |all| all.split(' ').count() == elected.len())?;
    sees(cluster, "-n cairn csistoragecapacities", ".items[*].capacity", |capacity| !matches!(capacity, "" | "0"))
}

fn attach(cluster: &Cluster) -> Result<()> {
    apply(cluster, &example("claim")?)?;
    in_pod_on(cluster, "data", "echo first > /data/file; sync")?;
    shows(cluster, "pod raw", ".status.phase", "Running")?;
    cluster.in_pod("raw", "test -b /dev/volume && echo kept | dd of=/dev/volume conv=fsync")?;
    shows(cluster, "volumeattachments", ".items[*].status.attached", "true true")
}

fn grow(cluster: &Cluster) -> Result<()> {
    for (claim, size) in [("data", "1536Mi"), ("data", "2Gi"), ("raw", "128Mi")] {
        kubectl(
            cluster,
            &format!(r#"patch pvc {claim} -p {{"spec":{{"resources":{{"requests":{{"storage":"{size}"}}}}}}}}"#),
        )?;
        shows(cluster, &format!("pvc {claim}"), ".status.capacity.storage", size)?;
        shows(cluster, &format!("pvc {claim}"), ".status.conditions[*].type", "")?;
    }
    cluster.in_pod("on-data", "set -- $(df -m /data | tail -n 1); test $2 -gt 1900")?;
    cluster.in_pod("raw", "test $(busybox blockdev --getsize64 /dev/volume) = 134217728")?;
    shows(cluster, "pvc raw", ".status.currentVolumeAttributesClassName", "modest")?;
    kubectl(cluster, r#"patch pvc raw -p {"spec":{"volumeAttributesClassName":"brisk"}}"#)?;
    shows(cluster, "pvc raw", ".status.currentVolumeAttributesClassName", "brisk")?;
    let volumes = cluster.cairn_json(&["volume", "ls"])?;
    ensure!(volumes.as_array().into_iter().flatten().any(|volume| volume["limits"]["iops"] == 900), "{volumes}");
    Ok(())
}

/// The claims wait for their pods, so that the snapshot is before the second write and the clone after it.
fn copy(cluster: &Cluster) -> Result<()> {
    apply(cluster, &example("snapshot")?.replace("1Gi", "2Gi"))?;
    shows(cluster, "volumesnapshot data", ".status.readyToUse", "true")?;
    cluster.in_pod("on-data", "echo second > /data/file; sync")?;
    for (claim, expected) in [("restored", "first\n"), ("copy", "second\n")] {
        let found = in_pod_on(cluster, claim, "cat /data/file")?;
        ensure!(found == expected, "{claim} has {found:?} and not {expected:?}");
    }
    Ok(())
}

/// 1G is no multiple of the volume's block size, and the provisioner refuses a claim below the snapshot's `restoreSize`.
fn restore_decimal_size(cluster: &Cluster) -> Result<()> {
    let renamed =
        |text: &str| text.replace("1Gi", "1G").replace(": data\n", ": decimal\n").replace("restored", "same-size");
    apply(cluster, &renamed(&example("claim")?))?;
    in_pod_on(cluster, "decimal", "echo kept > /data/file; sync")?;
    let objects = renamed(&example("snapshot")?);
    apply(cluster, objects.rsplit_once("---\n").context("the example has no clone at its end")?.0)?;
    let found = in_pod_on(cluster, "same-size", "cat /data/file")?;
    ensure!(found == "kept\n", "the restored claim has {found:?}");
    Ok(())
}

fn take_over(cluster: &Cluster, programs: &mut Programs<'_>) -> Result<()> {
    programs.elect(ELECTED[0])?;
    programs.kill(PROVISIONER)?;
    apply(cluster, &example("claim")?.replace("late", "cairn-block").replace("name: data", "name: next"))?;
    shows(cluster, "pvc next", ".status.phase", "Bound")?;
    shows(cluster, "-n cairn lease csi-cairn-dev", ".spec.leaseTransitions", "1")
}

fn monitor(cluster: &Cluster) -> Result<()> {
    let told = |reason: &str| {
        let events = format!("events --field-selector=reason={reason},involvedObject.name=data");
        sees(cluster, &events, ".items[*].message", |said| !said.is_empty())
    };
    stopped(cluster, &["osd-1", "osd-2"], || told("VolumeConditionAbnormal"))?;
    told("VolumeConditionNormal")
}

fn clear(cluster: &Cluster) -> Result<()> {
    // One volume is deleted before its claim.
    let volume = kubectl(cluster, "get pvc next -o jsonpath={.spec.volumeName}")?;
    kubectl(cluster, &format!("delete pv {volume} --wait=false"))?;
    delete(cluster, "vs,pvc", "volumesnapshotcontents,pv")?;
    delete(cluster, "sc", "csistoragecapacities")?;
    ["snapshot", "volume"].into_iter().try_for_each(|kind| {
        until(&format!("deletion of every {kind}"), TIMEOUT_S, || {
            Ok(cluster.cairn_json(&[kind, "ls"])?.as_array().is_some_and(Vec::is_empty).then_some(()))
        })
    })
}

/// Deletes all objects of `kinds`, and waits until they and the dependent objects in `following` are gone.
fn delete(cluster: &Cluster, kinds: &str, following: &str) -> Result<()> {
    kubectl(cluster, &format!("delete {kinds} --all --wait=false"))?;
    shows(cluster, &format!("{kinds},{following} -A"), ".items[*].metadata.name", "")
}

/// Runs `action` while the processes of these roles are stopped.
fn stopped(cluster: &Cluster, roles: &[&str], action: impl FnOnce() -> Result<()>) -> Result<()> {
    let pids = roles.iter().map(|role| Ok(cluster.pid(role)?.context("the daemon is not running")?.to_string()));
    let pids = pids.collect::<Result<Vec<_>>>()?;
    let signal = |name| capture(Command::new("kill").arg(name).args(&pids));
    let done = signal("-STOP").and_then(|_| action());
    signal("-CONT").and(done)
}

/// Starts the example's pod on a claim, and runs a line of shell in it.
fn in_pod_on(cluster: &Cluster, claim: &str, line: &str) -> Result<String> {
    let name = format!("on-{claim}");
    apply(
        cluster,
        &example("pod")?.replace("shell", &name).replace("claimName: data", &format!("claimName: {claim}")),
    )?;
    shows(cluster, &format!("pod {name}"), ".status.phase", "Running")?;
    cluster.in_pod(&name, line)
}

/// Reads an example manifest, and replaces its class with the one that waits for a pod.
fn example(name: &str) -> Result<String> {
    Ok(std::fs::read_to_string(root().join(format!("examples/{name}.yaml")))?.replace("cairn-block", "late"))
}

fn shows(cluster: &Cluster, what: &str, path: &str, expected: &str) -> Result<()> {
    sees(cluster, what, path, |found| found == expected)
}

/// Waits until the value at a JSONPath of `kubectl get` satisfies `right`.
fn sees(cluster: &Cluster, what: &str, path: &str, right: impl Fn(&str) -> bool) -> Result<()> {
    until(&format!("{path} of {what}"), TIMEOUT_S, || {
        std::thread::sleep(POLL_INTERVAL);
        let found = kubectl(cluster, &format!("get {what} -o jsonpath={{{path}}}"))?;
        ensure!(right(&found), "{found:?}");
        println!("   {what} {path}: {found:?}");
        Ok(Some(()))
    })
}

fn apply(cluster: &Cluster, manifest: &str) -> Result<()> {
    let file = cluster.dir().join("applied.yaml");
    std::fs::write(&file, manifest)?;
    capture(cluster.kube(&["apply", "-f"]).arg(file)).map(drop)
}

fn kubectl(cluster: &Cluster, line: &str) -> Result<String> {
    capture(&mut cluster.kube(&line.split(' ').collect::<Vec<_>>()))
}
