//! Claims, volumes, attachments, snapshots and groups of them. In the end the driver has nothing.

use serde_json::{Value, json};

use super::stage::{Stage, pod, selector};
use super::weather::NEVER_WRITTEN;
use crate::claims::class;
use crate::driver::{NAME, Volume};

const CLAIM: &str = "PersistentVolumeClaim/x";
const COPY: &str = "PersistentVolumeClaim/copy";
const GROUP: &str = "VolumeGroupSnapshot/g";

pub(super) async fn classes(s: &Stage) {
    s.make("StorageClass/block", class("block", json!({}))).await;
    s.make("VolumeSnapshotClass/snap", json!({"driver": NAME, "deletionPolicy": "Delete"})).await;
    s.make("VolumeGroupSnapshotClass/snap", json!({"driver": NAME, "deletionPolicy": "Delete"})).await;
}

pub(super) async fn nothing_is_left(s: &Stage) {
    for kind in ["VolumeAttachment", "PersistentVolume", "VolumeSnapshotContent", "VolumeGroupSnapshotContent"] {
        s.sees_none(kind).await;
    }
    assert!(s.driver.volumes().is_empty() && s.driver.snapshots().is_empty(), "{:?}", s.driver);
}

/// A claim with the label `app=x`.
pub(super) fn asking(class: &str) -> Value {
    json!({"metadata": {"labels": {"app": "x"}}, "spec": crate::claims::claim("", Some(class), "1Gi")["spec"]})
}

/// A volume of an administrator.
pub(super) fn offered(class: &str) -> Value {
    json!({"spec": {"storageClassName": class, "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"],
        "hostPath": {"path": "/data"}}})
}

pub(super) fn using(claim: &str) -> Value {
    json!([{"name": "v", "persistentVolumeClaim": {"claimName": claim}}])
}

async fn bound(s: &Stage, what: &str, claim: Value) {
    s.make(what, claim).await;
    s.sees(what, "status.phase", "Bound").await;
}

/// Waits until the driver has a volume for the claim, and it is like this.
async fn driver_has(s: &Stage, what: &str, expect: &str, is_it: impl Fn(&Volume) -> bool) {
    let has =
        |uid: &str| s.driver.volumes().values().any(|volume| volume.name == format!("pvc-{uid}") && is_it(volume));
    s.waits(what, "metadata.uid", expect, has).await;
}

async fn restore(s: &Stage, snapshot: &str) {
    let mut copy = asking("block");
    copy["spec"]["dataSource"] =
        json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": snapshot});
    bound(s, COPY, copy).await;
    driver_has(s, COPY, "filled", |volume| volume.source.is_some()).await;
    s.delete(COPY).await;
}

pub(super) async fn claim(s: Stage) {
    bound(&s, CLAIM, asking("block")).await;
    s.change(CLAIM, "spec.resources.requests.storage", json!("2Gi")).await;
    s.sees(CLAIM, "status.conditions.type", "FileSystemResizePending").await;
    s.make("VolumeAttributesClass/slow", json!({"driverName": NAME, "parameters": {"iops": "5"}})).await;
    s.change(CLAIM, "spec.volumeAttributesClassName", json!("slow")).await;
    s.sees(CLAIM, "status.currentVolumeAttributesClassName", "slow").await;
    driver_has(&s, CLAIM, "changed", |volume| volume.size == 2 << 30 && volume.parameters.contains_key("iops")).await;
    s.delete(CLAIM).await;
    assert!(!s.read("Event", "reason").await.contains("ClaimLost"), "a volume that is not seen yet is not lost");
}

/// Deleted between the driver's volume and its object. Until then it holds the claim that it is a clone of.
pub(super) async fn abandoned_claim(s: Stage) {
    let what = format!("PersistentVolumeClaim/{NEVER_WRITTEN}");
    bound(&s, CLAIM, asking("block")).await;
    let mut clone = asking("block");
    clone["spec"]["dataSource"] = json!({"kind": "PersistentVolumeClaim", "name": "x"});
    s.make(&what, clone).await;
    driver_has(&s, &what, "made", |_| true).await;
    let give_up = async {
        s.waits("Event", "reason", "InUse", |reasons| reasons.contains("InUse")).await;
        s.delete(&what).await;
    };
    tokio::join!(s.delete(CLAIM), give_up);
}

/// Two claims name one volume before it is there: one gets it, and the other when the administrator frees it.
pub(super) async fn static_volume(s: Stage) {
    let (mut claim, volume) = (asking("manual"), "PersistentVolume/manual");
    claim["spec"]["volumeName"] = json!("manual");
    s.make(CLAIM, claim.clone()).await;
    s.make(COPY, claim).await;
    s.sees("Event", "reason", "FailedBinding FailedBinding").await;
    s.make(volume, offered("manual")).await;
    for phases in ["Bound Pending", "Bound"] {
        s.sees("PersistentVolumeClaim", "status.phase", phases).await;
        s.delete(&format!("PersistentVolumeClaim/{}", s.read(volume, "spec.claimRef.name").await)).await;
        s.sees(volume, "status.phase", "Released").await;
        s.change(volume, "spec.claimRef", Value::Null).await;
    }
    s.sees(volume, "status.phase", "Available").await;
    s.delete(volume).await;
}

/// Two nodes want a ReadWriteOnce volume in the same moment, that of its binding.
pub(super) async fn attachment(s: Stage) {
    for node in ["a", "b"] {
        s.make(&format!("Pod/{node}"), pod(json!({"nodeName": node, "volumes": using("x")}))).await;
    }
    bound(&s, CLAIM, asking("block")).await;
    let name = s.read(CLAIM, "spec.volumeName").await;
    driver_has(&s, CLAIM, "published", |volume| !volume.nodes.is_empty()).await;
    s.waits("Event", "message", "that one waits", |said| said.contains("Multi-Attach")).await;
    assert_eq!(s.read("VolumeAttachment", "spec.source").await.matches(&name).count(), 1);
    let on_a = s.driver.volumes().values().any(|volume| volume.name == name && volume.nodes == ["a"]);
    let (first, second) = if on_a { ("a", "b") } else { ("b", "a") };
    s.delete(&format!("Pod/{first}")).await;
    driver_has(&s, CLAIM, "moved", |volume| volume.nodes == [second]).await;
    s.delete(&format!("Pod/{second}")).await;
    s.delete(CLAIM).await;
}

/// The next pod of the same name does not get what the first one had.
pub(super) async fn ephemeral(s: Stage) {
    for _ in 0..2 {
        let volumes = json!([{"name": "v", "ephemeral": {"volumeClaimTemplate": asking("block")}}]);
        s.make("Pod/x", pod(json!({"volumes": volumes}))).await;
        s.sees("Pod/x", "status.phase", "Running").await;
        let owner = s.read("PersistentVolumeClaim/x-v", "metadata.ownerReferences.uid").await;
        assert_eq!(owner, s.read("Pod/x", "metadata.uid").await);
        s.delete("Pod/x").await;
    }
    s.sees_none("PersistentVolumeClaim").await;
}

pub(super) async fn snapshot(s: Stage) {
    bound(&s, CLAIM, asking("block")).await;
    let what = "VolumeSnapshot/s";
    s.make(what, json!({"spec": {"source": {"persistentVolumeClaimName": "x"}}})).await;
    s.waits(what, "status.error.message", "no class", |why| why.contains("cannot find default snapshot class")).await;
    s.change(what, "spec.volumeSnapshotClassName", json!("snap")).await;
    restore(&s, "s").await;
    s.delete(what).await;
    s.delete(CLAIM).await;
}

pub(super) async fn group(s: Stage) {
    let other = "PersistentVolumeClaim/y";
    tokio::join!(bound(&s, CLAIM, asking("block")), bound(&s, other, asking("block")));
    s.make(GROUP, json!({"spec": {"source": {"selector": selector()}}})).await;
    s.waits(GROUP, "status.error.message", "no class", |why| why.contains("has no VolumeGroupSnapshotClass")).await;
    s.change(GROUP, "spec.volumeGroupSnapshotClassName", json!("snap")).await;
    s.sees(GROUP, "status.readyToUse", "true").await;
    assert_eq!(s.read("VolumeSnapshot", "metadata.name").await, "g-x g-y");
    restore(&s, "g-y").await;
    tokio::join!(s.delete(GROUP), s.delete(CLAIM), s.delete(other));
}

/// One that was there before its objects, and is kept until its content says otherwise.
pub(super) async fn imported_group(s: Stage) {
    bound(&s, CLAIM, asking("block")).await;
    let volume = format!("PersistentVolume/{}", s.read(CLAIM, "spec.volumeName").await);
    let id = s.read(&volume, "spec.csi.volumeHandle").await;
    let [_, taken] = [(); 2].map(|()| s.driver.take("by hand", &id).unwrap().snapshot_id);
    let content = "VolumeGroupSnapshotContent/old";
    let spec = json!({"driver": NAME, "deletionPolicy": "Retain",
        "volumeGroupSnapshotRef": {"name": "g", "namespace": s.namespace},
        "source": {"groupSnapshotHandles": {"volumeGroupSnapshotHandle": "old", "volumeSnapshotHandles": [taken]}}});
    s.make(content, json!({"spec": spec})).await;
    s.make(GROUP, json!({"spec": {"source": {"volumeGroupSnapshotContentName": "old"}}})).await;
    s.sees("VolumeSnapshot/g-x", "status.readyToUse", "true").await;
    s.delete(GROUP).await;
    assert!(s.driver.snapshots().contains_key("by hand"));
    s.change(content, "spec.deletionPolicy", json!("Delete")).await;
    tokio::join!(s.delete(content), s.delete(CLAIM));
}
