//! A chain of restores of a `1G` claim, which the CSI controller flattens. In the same cluster: a class that is named by
//! annotation, a subPath for a non-root user, and a read-only block claim with 512-byte sectors.

use anyhow::{Context, Result, ensure};
use cairn_proto::FLATTEN_DEPTH;
use cairn_tests::{Cluster, UpOptions, capture, until};
use serde_json::{Value, json};

fn apply(cluster: &Cluster, object: &Value) -> Result<()> {
    let file = cluster.dir().join("object.json");
    std::fs::write(&file, object.to_string())?;
    capture(&mut cluster.kube(&["apply", "-f", &file.to_string_lossy()])).map(drop)
}

fn field(cluster: &Cluster, kind: &str, name: &str, pointer: &str) -> Result<Option<Value>> {
    Ok(cluster.object(kind, name)?.and_then(|object| object.pointer(pointer).cloned()))
}

fn claim(name: &str, size: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}, "limits": {"storage": size}}}})
}

/// Creates the claim, and returns the name of its volume.
fn bind(cluster: &Cluster, claim: &Value) -> Result<String> {
    apply(cluster, claim)?;
    let name = claim["metadata"]["name"].as_str().context("the claim has no name")?;
    let volume = until(&format!("claim {name} to be bound"), 60, || field(cluster, "pvc", name, "/spec/volumeName"))?;
    Ok(volume.as_str().unwrap_or_default().to_owned())
}

/// A pod of a non-root user, named like its claim, with a directory of the claim at `/data`.
fn pod(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
        "terminationGracePeriodSeconds": 0, "securityContext": {"runAsUser": 4321, "fsGroup": 4321},
        "containers": [{"name": "c", "image": "busybox", "imagePullPolicy": "Never", "command": ["sleep", "600"],
            "volumeMounts": [{"name": "v", "mountPath": "/data", "subPath": "a/b"}]}],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": name}}]}})
}

fn run_in(cluster: &Cluster, pod: &Value, line: &str) -> Result<String> {
    apply(cluster, pod)?;
    let name = pod["metadata"]["name"].as_str().context("the pod has no name")?;
    until(&format!("pod {name}"), 90, || Ok(cluster.in_pod(name, "true").ok()))?;
    cluster.in_pod(name, line)
}

#[test]
fn claims_restore_into_their_own_size_and_deep_ones_are_flattened() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions { members: Some(1), ..UpOptions::default() })?;
    bind(&cluster, &claim("g0", "1G"))?;
    let sum = run_in(&cluster, &pod("g0"), "head -c 1048576 /dev/urandom >/data/f && sync -f /data && md5sum /data/f")?;
    let mut volume = String::new();
    for depth in 1..=FLATTEN_DEPTH {
        let (name, source) = (format!("g{depth}"), format!("g{}", depth - 1));
        let snapshot = json!({"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot", "metadata": {"name": name},
            "spec": {"source": {"persistentVolumeClaimName": source}}});
        apply(&cluster, &snapshot)?;
        let mut restored = claim(&name, "1G");
        restored["spec"]["dataSource"] =
            json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": name});
        volume = bind(&cluster, &restored)?;
    }
    until("the deepest clone to be flattened", 90, || {
        let info = cluster.cairn_json(&["volume", "info", &volume])?;
        Ok(info.get("parent_snapshot").context("the parent is not shown")?.is_null().then_some(()))
    })?;
    assert_eq!(run_in(&cluster, &pod(&format!("g{FLATTEN_DEPTH}")), "md5sum /data/f")?, sum);

    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "keep"},
        "provisioner": "csi.cairn.dev", "reclaimPolicy": "Retain", "parameters": {"sectorSize": "512"}});
    apply(&cluster, &class)?;
    let mut disk = claim("disk", "16Mi");
    disk["metadata"]["annotations"] = json!({"volume.beta.kubernetes.io/storage-class": "keep"});
    disk["spec"]["volumeMode"] = json!("Block");
    let volume = bind(&cluster, &disk)?;
    assert_eq!(field(&cluster, "pv", &volume, "/spec/persistentVolumeReclaimPolicy")?, Some(json!("Retain")));
    let mut reader = pod("disk");
    reader["spec"]["securityContext"] = json!({});
    reader["spec"]["volumes"][0]["persistentVolumeClaim"]["readOnly"] = json!(true);
    reader["spec"]["containers"][0]["volumeMounts"] = json!([]);
    reader["spec"]["containers"][0]["volumeDevices"] = json!([{"name": "v", "devicePath": "/dev/volume"}]);
    assert_eq!(run_in(&cluster, &reader, "dd if=/dev/volume bs=512 count=1 iflag=direct | wc -c")?.trim(), "512");
    let write = cluster.in_pod("disk", "dd if=/dev/zero of=/dev/volume bs=512 count=1 conv=fsync");
    ensure!(write.is_err(), "a pod wrote to a read-only block claim");
    cluster.reset()
}
