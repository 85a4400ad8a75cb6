//! The snapshot lifecycle, restores and clones.

use cairn_proto::csi::volume_content_source::{SnapshotSource, Type, VolumeSource};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::Api;
use kube::api::{ApiResource, DeleteParams, DynamicObject, GroupVersionKind, PostParams};
use serde_json::{Value, json};

use crate::claims::{bound, claim, class};
use crate::driver::NAME;
use crate::{Cluster, create, until};

const GROUP: &str = "snapshot.storage.k8s.io";

fn kind(kind: &str) -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk(GROUP, "v1", kind))
}

fn snapshots(cluster: &Cluster) -> Api<DynamicObject> {
    Api::namespaced_with(cluster.client.clone(), "default", &kind("VolumeSnapshot"))
}

fn contents(cluster: &Cluster) -> Api<DynamicObject> {
    Api::all_with(cluster.client.clone(), &kind("VolumeSnapshotContent"))
}

async fn make(api: &Api<DynamicObject>, of: &str, manifest: Value) {
    let mut whole = json!({"apiVersion": format!("{GROUP}/v1"), "kind": of});
    for (key, value) in manifest.as_object().into_iter().flatten() {
        whole[key] = value.clone();
    }
    let object: DynamicObject = serde_json::from_value(whole).expect("an object");
    api.create(&PostParams::default(), &object).await.expect("the server accepts it");
}

async fn ready(cluster: &Cluster, name: &str) -> Value {
    let snapshots = snapshots(cluster);
    until(&format!("snapshot {name} to be ready"), async || {
        let status = snapshots.get(name).await.ok()?.data["status"].clone();
        (status["readyToUse"] == true).then_some(status)
    })
    .await
}

fn copy(name: &str, size: &str, source: Value) -> Value {
    let mut copy = claim(name, Some("block"), size);
    copy["spec"]["dataSource"] = source;
    copy
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_is_taken_restored_and_removed() {
    let cluster = Cluster::start().await;
    create(&cluster.all::<StorageClass>(), class("block", json!({}))).await;
    let default = json!({"snapshot.storage.kubernetes.io/is-default-class": "true"});
    let classes: Api<DynamicObject> = Api::all_with(cluster.client.clone(), &kind("VolumeSnapshotClass"));
    let of_driver =
        json!({"metadata": {"name": "snap", "annotations": default}, "driver": NAME, "deletionPolicy": "Delete"});
    make(&classes, "VolumeSnapshotClass", of_driver).await;

    // The snapshot is asked for first: it waits for its claim, and the copy for the snapshot.
    let claims = cluster.within::<PersistentVolumeClaim>("default");
    let of_claim = json!({"metadata": {"name": "s"}, "spec": {"source": {"persistentVolumeClaimName": "data"}}});
    make(&snapshots(&cluster), "VolumeSnapshot", of_claim).await;
    let from_snapshot = json!({"apiGroup": GROUP, "kind": "VolumeSnapshot", "name": "s"});
    create(&claims, copy("restored", "2Gi", from_snapshot.clone())).await;
    let (message, _) = cluster.event("s", "SnapshotContentCreationFailed").await;
    assert!(message.contains("there is no PVC data in this namespace"), "{message}");
    create(&claims, claim("data", Some("block"), "1Gi")).await;
    let status = ready(&cluster, "s").await;
    assert_eq!((&status["restoreSize"], &status["error"]), (&json!("1Gi"), &Value::Null));
    let (_, volume) = bound(&cluster, "restored").await;
    let handle = volume.spec.unwrap().csi.unwrap().volume_handle;
    let source = Some(Type::Snapshot(SnapshotSource { snapshot_id: "snap-1".to_owned() }));
    assert_eq!(cluster.driver.volumes()[&handle].source, source);

    // A clone of the claim, and a copy that is too small.
    create(&claims, copy("clone", "1Gi", json!({"kind": "PersistentVolumeClaim", "name": "data"}))).await;
    let (_, volume) = bound(&cluster, "clone").await;
    let handle = volume.spec.unwrap().csi.unwrap().volume_handle;
    let volumes = cluster.driver.volumes();
    let Some(Type::Volume(VolumeSource { volume_id })) = &volumes[&handle].source else {
        panic!("it was made of a volume")
    };
    assert_eq!(volumes[volume_id].source, None, "the first one");
    create(&claims, copy("small", "1Mi", from_snapshot)).await;
    let (message, _) = cluster.event("small", "ProvisioningFailed").await;
    assert!(
        message.ends_with("requested volume size 1048576 is less than the size 1073741824 for the source snapshot s")
    );
    claims.delete("small", &DeleteParams::default()).await.unwrap();

    snapshots(&cluster).delete("s", &DeleteParams::default()).await.unwrap();
    until("the snapshot to be gone everywhere", async || {
        let left = contents(&cluster).list(&Default::default()).await.ok()?.items;
        let gone = snapshots(&cluster).get_opt("s").await.ok()?.is_none();
        (left.is_empty() && gone && cluster.driver.snapshots().is_empty()).then_some(())
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_was_there_is_bound_and_kept() {
    let cluster = Cluster::start().await;
    create(&cluster.all::<StorageClass>(), class("block", json!({}))).await;
    let claims = cluster.within::<PersistentVolumeClaim>("default");
    create(&claims, claim("data", Some("block"), "1Gi")).await;
    bound(&cluster, "data").await;
    for _ in 0..2 {
        cluster.driver.take("by hand", "1").expect("the volume is there");
    }
    let content = json!({"metadata": {"name": "old"}, "spec": {"driver": NAME, "deletionPolicy": "Retain",
        "source": {"snapshotHandle": "snap-1"}, "volumeSnapshotRef": {"name": "s", "namespace": "default"}}});
    let named = json!({"metadata": {"name": "s"}, "spec": {"source": {"volumeSnapshotContentName": "old"}}});
    make(&snapshots(&cluster), "VolumeSnapshot", named).await;
    let (message, _) = cluster.event("s", "SnapshotContentMissing").await;
    assert!(message.ends_with("there is none named old"), "{message}");
    make(&contents(&cluster), "VolumeSnapshotContent", content).await;
    assert_eq!(ready(&cluster, "s").await["boundVolumeSnapshotContentName"], "old");
    snapshots(&cluster).delete("s", &DeleteParams::default()).await.unwrap();
    until("the snapshot to be gone", async || snapshots(&cluster).get_opt("s").await.ok()?.is_none().then_some(()))
        .await;
    contents(&cluster).delete("old", &DeleteParams::default()).await.unwrap();
    until("its content to be gone", async || contents(&cluster).get_opt("old").await.ok()?.is_none().then_some(()))
        .await;
    assert_eq!(cluster.driver.snapshots().len(), 1, "the policy keeps it");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn crash_consistent_copies_get_an_event_and_the_driver_may_lower_a_restore_size() {
    let cluster = Cluster::start().await;
    *cluster.driver.freeze_error.lock().unwrap() = Some("the flush took over 4 s".to_owned());
    create(&cluster.all::<StorageClass>(), class("block", json!({}))).await;
    let classes: Api<DynamicObject> = Api::all_with(cluster.client.clone(), &kind("VolumeSnapshotClass"));
    make(
        &classes,
        "VolumeSnapshotClass",
        json!({"metadata": {"name": "snap"}, "driver": NAME, "deletionPolicy": "Delete"}),
    )
    .await;
    let claims = cluster.within::<PersistentVolumeClaim>("default");
    create(&claims, claim("data", Some("block"), "1000001536")).await;
    bound(&cluster, "data").await;
    let spec = json!({"volumeSnapshotClassName": "snap", "source": {"persistentVolumeClaimName": "data"}});
    make(&snapshots(&cluster), "VolumeSnapshot", json!({"metadata": {"name": "s"}, "spec": spec})).await;
    assert_eq!(ready(&cluster, "s").await["restoreSize"], "976564Ki");

    // Members of a group are bound like this.
    let content = json!({"metadata": {"name": "old"}, "spec": {"driver": NAME, "deletionPolicy": "Retain",
        "source": {"snapshotHandle": "snap-1"}, "volumeSnapshotRef": {"name": "member", "namespace": "default"}}});
    make(&contents(&cluster), "VolumeSnapshotContent", content).await;
    let member = json!({"metadata": {"name": "member"}, "spec": {"source": {"volumeSnapshotContentName": "old"}}});
    make(&snapshots(&cluster), "VolumeSnapshot", member).await;
    create(&claims, copy("clone", "2G", json!({"kind": "PersistentVolumeClaim", "name": "data"}))).await;
    for name in ["s", "member", "clone"] {
        let (message, _) = cluster.event(name, "CrashConsistent").await;
        assert!(message.contains("crash-consistent") && message.contains("the flush took over 4 s"), "{message}");
    }

    cluster.driver.set_snapshot_sizes(1_000_000_000);
    let source = json!({"apiGroup": GROUP, "kind": "VolumeSnapshot", "name": "s"});
    create(&claims, copy("restored", "1G", source.clone())).await;
    bound(&cluster, "restored").await;
    create(&claims, copy("small", "999M", source)).await;
    let (message, _) = cluster.event("small", "ProvisioningFailed").await;
    assert!(message.contains("999000000 is less than the size 1000000000"), "{message}");
    cluster.stop().await;
}
