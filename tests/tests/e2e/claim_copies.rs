//! Claims restored from a snapshot or cloned from another claim with kubectl, as in `examples/snapshot.yaml`. The same
//! cluster also tests group snapshots, shared claims and a statically provisioned volume.
//!
//! `SNAPSHOT_CRDS` names `client/config/crd` of an external-snapshotter checkout, whose definitions are then installed.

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
    match std::env::var("SNAPSHOT_CRDS") {
        Ok(folder) => run(&mut cluster.kube(&["apply", "-k", &folder]))?,
        Err(_) => run(&mut cluster.kube(&["apply", "-f", "tests/tests/group_kinds.yaml"]))?,
    }
    kubectl(&cluster, "wait --for=condition=Established crd --all")?;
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

    // Apply the whole example as printed. The snapshot already exists and is unchanged.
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

    // Invalid requests are refused with the field's path, or reported by an event.
    let both = cluster.dir().join("both.yaml");
    let torn = example.split("---\n").next().unwrap_or_default().replace("name: data", "name: torn")
        + "    volumeSnapshotContentName: other\n";
    std::fs::write(&both, torn).context("cannot write the manifest")?;
    let refused = output(&mut cluster.kube(&["apply", "-f", &both.to_string_lossy()]))?;
    let words = String::from_utf8_lossy(&refused.stderr).into_owned();
    ensure!(!refused.status.success() && words.contains("spec.source") && words.contains("exactly one of"), "{words}");

    a_group_is_taken_and_restored(&cluster)?;
    pods_share_claims(&cluster)?;
    an_administrators_volume_outlives_its_claims(&cluster)?;

    let files = ["delete", "-f", "examples/snapshot.yaml", "-f", "examples/claim.yaml"];
    run(&mut cluster.kube(&files))?;
    until("the snapshots to be gone", 60, || is_empty(&cluster, "snapshot"))?;
    until("the volumes to be gone", 60, || is_empty(&cluster, "volume"))?;
    cluster.reset()
}

fn kubectl(cluster: &Cluster, line: &str) -> Result<String> {
    capture(&mut cluster.kube(&line.split(' ').collect::<Vec<_>>()))
}

/// Runs a shell command in a new pod on a claim, and returns its output.
fn once_on(cluster: &Cluster, claim: &str, line: &str) -> Result<String> {
    let file = pod_on(cluster, claim)?;
    kubectl(cluster, &format!("apply -f {file}"))?;
    kubectl(cluster, &format!("wait --for=condition=Ready --timeout=60s -f {file}"))?;
    let said = cluster.in_pod(&format!("on-{claim}"), line)?;
    kubectl(cluster, &format!("delete -f {file}")).map(|_| said)
}

fn a_group_is_taken_and_restored(cluster: &Cluster) -> Result<()> {
    kubectl(cluster, "label pvc data restored backup=nightly")?;
    kubectl(cluster, "apply -f examples/group-snapshot.yaml")?;
    kubectl(cluster, "wait --for=jsonpath={.status.readyToUse}=true volumegroupsnapshot/nightly --timeout=60s")?;
    cluster.in_pod("shell", "echo third > /data/file; sync")?;
    assert_eq!(kubectl(cluster, "get vs -o jsonpath={.items[*].metadata.name}")?, "data nightly-data nightly-restored");
    assert_eq!(once_on(cluster, "last-night", "cat /data/file")?, "second\n");
    kubectl(cluster, "delete -f examples/group-snapshot.yaml --timeout=60s").map(drop)
}

/// The source claim is not in use, because read-only users cannot replay a journal.
fn pods_share_claims(cluster: &Cluster) -> Result<()> {
    kubectl(cluster, "delete -f examples/pod.yaml")?;
    kubectl(cluster, "wait --for=delete volumeattachments --all --timeout=60s")?;
    kubectl(cluster, "apply -f examples/shared-volumes.yaml")?;
    kubectl(cluster, "rollout status statefulset/sharer --timeout=90s")?;
    for (one, other) in [("sharer-0", "sharer-1"), ("sharer-1", "sharer-0")] {
        let read = cluster.in_pod(one, "cat /library/file; ! touch /library/new 2>&1")?;
        ensure!(read.starts_with("third\n") && read.contains("Read-only file system"), "{read}");
        cluster.in_pod(one, "mkdir /scratch/mine && hostname | dd of=/dev/board conv=fsync")?;
        assert_eq!(cluster.in_pod(other, "head -c 8 /dev/board")?, one);
    }
    kubectl(cluster, "delete -f examples/shared-volumes.yaml --wait=false").map(drop)
}

fn an_administrators_volume_outlives_its_claims(cluster: &Cluster) -> Result<()> {
    run(&mut cluster.cairn(&["volume", "create", "archive", "--size", "64Mi"]))?;
    let info = cluster.cairn_json(&["volume", "info", "archive"])?;
    let handle = info["handle"].as_str().context("the volume has no handle")?;
    let example = std::fs::read_to_string(root().join("examples/static-volume.yaml"))?.replace("HANDLE", handle);
    let apply = |manifest: &str| {
        let file = cluster.dir().join("static.yaml");
        std::fs::write(&file, manifest)?;
        kubectl(cluster, &format!("apply -f {}", file.display()))
    };
    apply(&example)?;
    once_on(cluster, "archive", "echo kept > /data/file")?;
    apply(&example.split_once("---\n").context("it has a claim")?.1.replace("archive", "heir"))?;
    kubectl(cluster, "delete pvc archive")?;
    kubectl(cluster, "wait --for=jsonpath={.status.phase}=Released pv/archive")?;
    assert_eq!(kubectl(cluster, "get pvc heir -o jsonpath={.status.phase}")?, "Pending", "one volume, one claim");
    kubectl(cluster, r#"patch pv archive -p {"spec":{"claimRef":null}}"#)?;
    assert_eq!(once_on(cluster, "heir", "cat /data/file")?, "kept\n");
    kubectl(cluster, "delete pvc/heir pv/archive --timeout=60s")?;
    run(&mut cluster.cairn(&["volume", "rm", "archive", "--now"]))
}
