//! Changes to claims that are in use: expansion, new I/O limits and a new number of copies.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, Verifier, against_target, capture, run, until};
use serde_json::{Value, json};

fn change(cluster: &Cluster, claim: &str, spec: &Value) -> Result<()> {
    run(&mut cluster.kube(&["patch", "pvc", claim, "-p", &json!({"spec": spec}).to_string()]))
}

/// Waits until a field of a claim's status has the given value.
fn says(cluster: &Cluster, claim: &str, pointer: &str, expected: &str) -> Result<()> {
    until(&format!("{pointer} = {expected}"), 90, || {
        let status = cluster.object("pvc", claim)?.context("the claim is gone")?["status"].take();
        ensure!(status.pointer(pointer).is_some_and(|found| found == expected), "{status}");
        Ok(Some(()))
    })
}

fn grow(cluster: &Cluster, claim: &str, size: &str) -> Result<()> {
    change(cluster, claim, &json!({"resources": {"requests": {"storage": size}}}))?;
    says(cluster, claim, "/capacity/storage", size)
}

/// The node's mount point of the cluster's only filesystem.
fn staged(cluster: &Cluster) -> Result<PathBuf> {
    let mounts = std::fs::read_to_string("/proc/mounts")?;
    let mut points = mounts.lines().filter_map(|line| line.split(' ').nth(1)).map(PathBuf::from);
    points.find(|point| point.starts_with(cluster.dir()) && point.ends_with("globalmount")).context("nothing is staged")
}

/// Uses xfs, because growing a mounted ext4 needs CAP_SYS_RESOURCE.
#[test]
fn a_filesystem_grows_under_fio_and_outlives_the_daemons_of_its_node() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions::default())?;
    let file = cluster.class_and_claim("cairn-xfs", "csi.storage.k8s.io/fstype: xfs")?;
    run(&mut cluster.kube(&["apply", "-f", &file, "-f", "examples/pod.yaml"]))?;
    let mib = || -> Result<u64> {
        let shown = cluster.in_pod("shell", "df -m /data | tail -n 1")?;
        Ok(shown.split_whitespace().nth(1).context("df shows no size")?.parse()?)
    };
    ensure!(until("the pod", 60, || mib().map(Some))? <= 1024);
    let verified = staged(&cluster)?.join("verified");
    let fio = Verifier::start(&verified, cluster.dir())?;
    until("fio's file", 30, || Ok(verified.exists().then_some(())))?;
    let began = Instant::now();
    grow(&cluster, "data", "2Gi")?;
    ensure!(mib()? > 1900, "df does not show it");
    against_target("1 GiB -> 2 GiB under fio --verify, until df shows it", began.elapsed(), Duration::from_secs(10))?;

    for role in ["attach", "csi", "agent"] {
        cluster.kill(role)?;
    }
    grow(&cluster, "data", "3Gi")?;
    ensure!(mib()? > 2900, "df does not show it");
    let passes = fio.finish(Duration::from_secs(120))?;
    cluster.in_pod("shell", "touch /data/writable")?;
    println!(
        "figure: attach, CSI plugin and agent killed under {passes} passes of fio --verify: no error, still writable"
    );
    run(&mut cluster.kube(&["delete", "-f", "examples/pod.yaml", "-f", &file]))?;
    cluster.reset()
}

#[test]
fn a_raw_device_grows_and_changes_its_class() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions::default())?;
    run(&mut cluster.kube(&["apply", "-f", "examples/raw-block.yaml"]))?;
    let write = "test -b /dev/volume && echo kept | dd of=/dev/volume conv=fsync";
    until("the pod", 60, || cluster.in_pod("raw", write).map(Some))?;
    let volume = || cluster.cairn_json(&["volume", "ls"]).map(|mut all| all[0].take());
    says(&cluster, "raw", "/currentVolumeAttributesClassName", "modest")?;
    assert_eq!(volume()?["limits"]["iops"], 500);
    grow(&cluster, "raw", "128Mi")?;
    assert_eq!(cluster.in_pod("raw", "busybox blockdev --getsize64 /dev/volume")?.trim().parse(), Ok(128 << 20));

    change(&cluster, "raw", &json!({"volumeAttributesClassName": "two-copies"}))?;
    says(&cluster, "raw", "/modifyVolumeStatus/status", "Infeasible")?;
    let described = capture(&mut cluster.kube(&["describe", "pvc", "raw"]))?;
    let remedy = described.split_once("(cairn ").and_then(|(_, rest)| rest.split_once(')'));
    let remedy = remedy.with_context(|| format!("no remedy in {described}"))?.0.replace("NAME", "two");
    run(&mut cluster.cairn(&remedy.split(' ').collect::<Vec<_>>()))?;
    says(&cluster, "raw", "/currentVolumeAttributesClassName", "two-copies")?;
    let moved = volume()?;
    ensure!(moved["pool"] == "two" && moved["limits"]["iops"] == 0, "{moved}");
    assert_eq!(cluster.in_pod("raw", "head -c 5 /dev/volume")?, "kept\n");
    run(&mut cluster.kube(&["delete", "-f", "examples/raw-block.yaml"]))?;
    cluster.reset()
}
