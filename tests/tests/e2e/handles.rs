//! Kubernetes objects that survive a reinstall must not resolve to the new cluster's volumes and snapshots.

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, capture, output, run, until};
use serde_json::{Value, json};

fn kubectl(cluster: &Cluster, line: &str) -> Result<String> {
    capture(&mut cluster.kube(&line.split(' ').collect::<Vec<_>>()))
}

fn apply(cluster: &Cluster, object: &Value) -> Result<()> {
    let file = cluster.dir().join("object.json");
    std::fs::write(&file, object.to_string())?;
    kubectl(cluster, &format!("apply -f {}", file.display())).map(drop)
}

/// Creates the cluster's first volume and snapshot. Returns the cluster's id and their handles.
fn populate(cluster: &Cluster) -> Result<[String; 3]> {
    run(&mut cluster.cairn(&["volume", "create", "first", "--size", "16Mi"]))?;
    run(&mut cluster.cairn(&["snapshot", "create", "first", "--volume", "first"]))?;
    let field = |args: &[&str], key: &str| -> Result<String> {
        Ok(cluster.cairn_json(args)?[key].as_str().with_context(|| format!("{args:?} has no {key}"))?.to_owned())
    };
    let handle = |kind| field(&[kind, "info", "first"], "handle");
    Ok([field(&["status"], "cluster_id")?, handle("volume")?, handle("snapshot")?])
}

/// Waits for a warning about the named object that contains all of `words`.
fn warned(cluster: &Cluster, object: &str, words: &[&str]) -> Result<()> {
    until(&format!("an event about {object} with {words:?}"), 60, || {
        let events: Value = serde_json::from_str(&kubectl(cluster, "get events -A -o json")?)?;
        let about =
            events["items"].as_array().into_iter().flatten().filter(|event| event["involvedObject"]["name"] == object);
        let mut messages = about.filter_map(|event| event["message"].as_str());
        Ok(messages.any(|message| words.iter().all(|word| message.contains(word))).then_some(()))
    })
}

#[test]
fn objects_kept_over_a_reinstall_neither_mount_nor_delete_the_new_clusters_data() -> Result<()> {
    let options = UpOptions { members: Some(1), ..UpOptions::default() };
    let mut old = Cluster::up(UpOptions { storage_only: true, ..options })?;
    let [old_id, volume, snapshot] = populate(&old)?;
    old.reset()?;
    let mut cluster = Cluster::up(options)?;
    ensure!(cluster.has_kubectl(), "this test needs kubectl: install it, or name it in KUBECTL");
    let [new_id, new_volume, new_snapshot] = populate(&cluster)?;
    assert_eq!([&volume, &snapshot].map(|handle| handle.replace(&old_id, &new_id)), [&*new_volume, &*new_snapshot]);
    assert_ne!(volume, new_volume);
    for (kind, ours, theirs) in [("volume", &new_volume, &volume), ("snapshot", &new_snapshot, &snapshot)] {
        assert_eq!(cluster.cairn_json(&[kind, "info", &format!("id:{ours}")])?["handle"], **ours);
        let refused = output(&mut cluster.cairn(&[kind, "rm", &format!("id:{theirs}")]))?;
        assert_eq!(refused.status.code(), Some(4));
        assert!(String::from_utf8_lossy(&refused.stderr).contains(&format!("belongs to cluster {old_id}")));
    }
    let stored =
        || Ok::<_, anyhow::Error>([cluster.cairn_json(&["volume", "ls"])?, cluster.cairn_json(&["snapshot", "ls"])?]);
    let before = stored()?;
    assert_eq!([&before[0][0]["handle"], &before[1][0]["handle"]], [&*new_volume, &*new_snapshot]);

    let kept_volume = json!({
        "apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {"name": "kept", "annotations": {"pv.kubernetes.io/provisioned-by": "csi.cairn.dev"}},
        "spec": {
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "16Mi"}, "persistentVolumeReclaimPolicy": "Delete",
            "csi": {"driver": "csi.cairn.dev", "volumeHandle": volume},
        },
    });
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
        "spec": {
            "accessModes": ["ReadWriteOnce"], "storageClassName": "", "volumeName": "kept",
            "resources": {"requests": {"storage": "16Mi"}},
        },
    });
    let content = json!({
        "apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshotContent", "metadata": {"name": "content"},
        "spec": {
            "deletionPolicy": "Delete", "driver": "csi.cairn.dev", "source": {"snapshotHandle": snapshot},
            "volumeSnapshotRef": {"namespace": "default", "name": "kept"},
        },
    });
    [kept_volume, claim, content].iter().try_for_each(|object| apply(&cluster, object))?;
    kubectl(&cluster, "apply -f examples/pod.yaml")?;
    warned(&cluster, "shell", &[&old_id, &new_id])?;
    warned(&cluster, "content", &[&old_id, &new_id])?;
    assert_eq!(kubectl(&cluster, "get pod shell -o jsonpath={.status.phase}")?, "Pending");
    assert_eq!(cluster.volume_device(), None);
    let explained = String::from_utf8(output(&mut cluster.cairn(&["explain", "pvc", "data"]))?.stdout)?;
    ensure!(explained.contains(&format!("belongs to Cairn cluster {old_id}")), "{explained}");

    kubectl(&cluster, "delete pod/shell pvc/data volumesnapshotcontent/content --wait=false")?;
    warned(&cluster, "kept", &[&old_id, &new_id, "nothing was deleted"])?;
    warned(&cluster, "content", &[&old_id, &new_id, "nothing was deleted"])?;
    assert_eq!(stored()?, before);

    // The remedies in the messages remove the objects.
    kubectl(&cluster, r#"patch pv kept -p {"spec":{"persistentVolumeReclaimPolicy":"Retain"}}"#)?;
    kubectl(&cluster, "delete pv kept --timeout=60s")?;
    kubectl(&cluster, r#"patch volumesnapshotcontent content --type=merge -p {"spec":{"deletionPolicy":"Retain"}}"#)?;
    until("the snapshot content to be gone", 60, || {
        Ok(cluster.object("volumesnapshotcontent", "content")?.is_none().then_some(()))
    })?;
    assert_eq!(stored()?, before);
    cluster.reset()
}
