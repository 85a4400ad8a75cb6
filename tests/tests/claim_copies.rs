//! Claims made of a snapshot and of another claim, as `examples/snapshot.yaml` has them, by way of kubectl.

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, capture, output, root, run, until};

/// The example's pod under another name, on another claim.
fn pod_on(cluster: &Cluster, claim: &str) -> Result<String> {
    let pod = std::fs::read_to_string(root().join("examples/pod.yaml")).context("cannot read the example")?;
    let pod = pod
        .replace("name: shell", &format!("name: on-{claim}"))
        .replace("claimName: data", &format!("claimName: {claim}"));
    let file = cluster.dir().join(format!("on-{claim}.yaml"));
    std::fs::write(&file, pod).context("cannot write the manifest")?;
    Ok(file.to_string_lossy().into_owned())
}

fn is_empty(cluster: &Cluster, of: &str) -> Result<Option<()>> {
    Ok(cluster.cairn_json(&[of, "ls"])?.as_array().is_some_and(Vec::is_empty).then_some(()))
}

#[test]
fn a_snapshot_keeps_its_moment_and_a_clone_begins_with_everything() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions::default())?;
    ensure!(cluster.has_kubectl(), "this test speaks as kubectl does: install it, or name it in KUBECTL");
    let cut = cluster.dir().join("snapshot-only.yaml");
    let example = std::fs::read_to_string(root().join("examples/snapshot.yaml")).context("cannot read the example")?;
    std::fs::write(&cut, example.split("---\n").next().unwrap_or_default()).context("cannot write the manifest")?;
    let cut = cut.to_string_lossy().into_owned();

    run(&mut cluster.kube(&["apply", "-f", "examples/claim.yaml", "-f", "examples/pod.yaml"]))?;
    until("the pod", 60, || Ok(cluster.in_pod("shell", "true").ok()))?;
    cluster.in_pod("shell", "echo first > /data/file; sync")?;
    run(&mut cluster.kube(&["apply", "-f", &cut]))?;
    run(&mut cluster.kube(&[
        "wait",
        "--for=jsonpath={.status.readyToUse}=true",
        "volumesnapshot/data",
        "--timeout=30s",
    ]))?;
    cluster.in_pod("shell", "echo second > /data/file; sync")?;

    // The whole example as printed: the snapshot is there already and stays as it is.
    let applied = capture(&mut cluster.kube(&["apply", "-f", "examples/snapshot.yaml"]))?;
    ensure!(applied.contains("volumesnapshot.snapshot.storage.k8s.io/data unchanged"), "{applied}");
    for (claim, expected) in [("restored", "first\n"), ("copy", "second\n")] {
        let pod = pod_on(&cluster, claim)?;
        run(&mut cluster.kube(&["apply", "-f", &pod]))?;
        let name = format!("on-{claim}");
        let found = until(&format!("the pod on {claim}"), 60, || Ok(cluster.in_pod(&name, "cat /data/file").ok()))?;
        ensure!(found == expected, "{claim} has {found:?} and not {expected:?}");
        run(&mut cluster.kube(&["delete", "-f", &pod]))?;
    }
    let table = capture(&mut cluster.kube(&["get", "vs"]))?;
    ensure!(table.contains("READYTOUSE") && table.contains("cairn-snapshots") && table.contains("1Gi"), "{table}");

    // What cannot be is refused with the field's path, or said by an event.
    let both = cluster.dir().join("both.yaml");
    let torn = example.split("---\n").next().unwrap_or_default().replace("name: data", "name: torn")
        + "    volumeSnapshotContentName: other\n";
    std::fs::write(&both, torn).context("cannot write the manifest")?;
    let refused = output(&mut cluster.kube(&["apply", "-f", &both.to_string_lossy()]))?;
    let words = String::from_utf8_lossy(&refused.stderr).into_owned();
    ensure!(!refused.status.success() && words.contains("spec.source") && words.contains("exactly one of"), "{words}");

    let files = ["delete", "-f", "examples/pod.yaml", "-f", "examples/snapshot.yaml", "-f", "examples/claim.yaml"];
    run(&mut cluster.kube(&files))?;
    until("the snapshots to be gone", 60, || is_empty(&cluster, "snapshot"))?;
    until("the volumes to be gone", 60, || is_empty(&cluster, "volume"))?;
    cluster.reset()
}
