//! The chart itself: a clean install, restarts without false alarms, drains, and values that map to immutable fields.

use std::os::unix::fs::symlink;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use cairn_tests::{against_target, capture};
use serde_json::{Value, json};

use crate::kubernetes::{Kube, Writer};

const TIMEOUT_SECONDS: u64 = 120;
/// Longer than CoreDNS keeps a pod's old address.
const DNS_CACHE_SECONDS: u64 = 35;
const FS_TYPE: &str = "csi.storage.k8s.io/fstype";

/// No container restarts at install, a drain needs no extra flag, and restarted pods raise no false alarm.
pub(super) fn restarts(k: &Kube) -> Result<()> {
    for pod in k.items("pods -n cairn")? {
        let statuses = ["initContainerStatuses", "containerStatuses"].map(|list| pod["status"][list].as_array());
        for container in statuses.into_iter().flatten().flatten() {
            ensure!(
                container["restartCount"] == 0,
                "a container of {} restarted: {container}",
                pod["metadata"]["name"]
            );
        }
    }
    // The client's dry run applies drain's rules about local data; a single node could never be drained for real.
    let drained = k.kubectl("drain node-1 --ignore-daemonsets --dry-run=client")?;
    ensure!(drained.contains("drained"), "{drained}");

    // The writer's volume is mounted by a driver that had to register again.
    k.kubectl("delete pods -n cairn -l app.kubernetes.io/component=csi-node")?;
    let writer = Writer::start(k, "w")?;

    let since = Instant::now();
    restart_meta(k)?;
    k.say("again without the Service: the OSDs now depend on DNS, as those of release 0.1.0 do");
    k.kubectl("delete service cairn-meta-clients -n cairn")?;
    restart_meta(k)?;
    writer.wait_progress(TIMEOUT_SECONDS)?;
    against_target(
        "longest pause while the metadata pod restarted",
        writer.longest_pause(since)?,
        Duration::from_secs(1),
    )?;
    ensure!(writer.errors()? == 0, "the writer had I/O errors");
    writer.verify().map(drop)
}

/// Replaces the only member's pod. Declaring an OSD down, however briefly, would raise the map's epoch.
fn restart_meta(k: &Kube) -> Result<()> {
    let epoch = || -> Result<Value> {
        let status = k.kubectl("exec -n cairn cairn-meta-0 -- cairn status --meta=127.0.0.1:7400 -o json")?;
        Ok(serde_json::from_str::<Value>(&status)?["epoch"].take())
    };
    let address = || Ok::<_, anyhow::Error>(k.get("pod cairn-meta-0 -n cairn")?["status"]["podIP"].take());
    let (epoch_before, address_before) = (epoch()?, address()?);
    k.kubectl("delete pod cairn-meta-0 -n cairn")?;
    k.until("the new metadata pod", TIMEOUT_SECONDS, || epoch().map(Some))?;
    ensure!(address()? != address_before, "the pod kept its address, so nothing was tested");
    k.holds("the map is unchanged", DNS_CACHE_SECONDS, || Ok(epoch()? == epoch_before))
}

/// Upgrades and rollbacks that change immutable fields, beginning at release 0.1.0, with two versions of Helm.
pub(super) fn changes(k: &Kube) -> Result<()> {
    k.install_first_release(&[])?;
    k.load_image("next")?;
    provision(k, "before", "ext4")?;

    k.upgrade(&["--reuse-values", "--set=image.tag=next", &values(k, "xfs", "2000")?])?;
    expect_classes(k, "xfs", "2000")?;
    provision(k, "after", "xfs")?;
    ensure!(k.get("pvc before")?["status"]["phase"] == "Bound", "the earlier claim was disturbed");

    let uids = || k.kubectl("get storageclasses,volumeattributesclasses -o jsonpath={.items[*].metadata.uid}");
    let before = uids()?;
    k.upgrade(&["--reuse-values", "--set=storageClass.default=false"])?;
    k.helm("rollback cairn --wait")?;
    ensure!(uids()? == before, "a class was replaced although none of its immutable fields changed");

    // Only the classes change from here on, so no pod restarts.
    let chart = k.setup.chart.display().to_string();
    for (helm, iops) in [("helm", "3000"), (link_second_helm(k)?, "4000")] {
        let run = |args: &[&str]| capture(Command::new(k.dir.join(helm)).arg("--namespace=cairn").args(args));
        k.say(&format!("Helm {}", run(&["version", "--short"])?.trim()));
        let changed = values(k, "btrfs", iops)?;
        run(&[
            "upgrade",
            "cairn",
            &chart,
            "--wait",
            "--reuse-values",
            &changed,
            "--set=storageClass.reclaimPolicy=Retain",
        ])?;
        expect_classes(k, "btrfs", iops)?;
        run(&["rollback", "cairn", "--wait"])?;
        expect_classes(k, "xfs", "2000")?;
    }
    let left = k.kubectl("get jobs,serviceaccounts,clusterroles,clusterrolebindings -n cairn -o name")?;
    ensure!(!left.contains("replace-classes"), "the hook left objects behind: {left}");
    Ok(())
}

/// Makes the helm of `cargo xtask chart` a client of the cluster, and returns its name.
fn link_second_helm(k: &Kube) -> Result<&'static str> {
    let name = "second-helm";
    symlink(crate::chart::installed()?, k.dir.join("bin").join(name))?;
    symlink("scripts/client.sh", k.dir.join(name))?;
    Ok(name)
}

fn values(k: &Kube, fs_type: &str, iops: &str) -> Result<String> {
    let values = json!({
        "image": {"pullSecrets": ["registry"]},
        "storageClass": {"fsType": fs_type},
        "volumeAttributesClasses": {"classes": [{"name": "cairn-modest", "parameters": {"iops": iops}}]},
    });
    k.values(&values.to_string())
}

fn expect_classes(k: &Kube, fs_type: &str, iops: &str) -> Result<()> {
    let class = k.get("storageclass cairn-block")?;
    let default = class["metadata"]["annotations"]["storageclass.kubernetes.io/is-default-class"] == "true";
    ensure!(default && class["parameters"][FS_TYPE] == fs_type, "expected a default class with {fs_type}: {class}");
    let class = k.get("volumeattributesclass cairn-modest")?;
    let replaced = class["parameters"] == json!({"iops": iops}) && class["metadata"]["deletionTimestamp"].is_null();
    ensure!(replaced, "expected {iops} IOPS: {class}");
    Ok(())
}

/// A claim that keeps the VolumeAttributesClass in use, and whose volume must get this filesystem.
fn provision(k: &Kube, name: &str, fs_type: &str) -> Result<()> {
    let resources = json!({"requests": {"storage": "1Gi"}});
    let spec =
        json!({"accessModes": ["ReadWriteOnce"], "volumeAttributesClassName": "cairn-modest", "resources": resources});
    k.apply(
        &json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec})
            .to_string(),
    )?;
    let volume = k.until("the claim to be bound", TIMEOUT_SECONDS, || {
        Ok(k.get(&format!("pvc {name}"))?["spec"]["volumeName"].as_str().map(str::to_owned))
    })?;
    let volume = k.get(&format!("pv {volume}"))?;
    ensure!(volume["spec"]["csi"]["fsType"] == fs_type, "expected {fs_type}: {volume}");
    Ok(())
}
