//! `--external-csi`: the test does what sidecars do, and the controllers the rest.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::ResourceExt;
use kube::api::{DeleteParams, Patch, PatchParams};
use serde_json::json;

use crate::claims::{bound, claim, class};
use crate::driver::NAME;
use crate::{Cluster, create, until};

#[tokio::test(flavor = "multi_thread")]
async fn claims_are_announced_bound_and_released_and_snapshots_left_alone() {
    let cluster = Cluster::start_with(true).await;
    let snapshot = json!({"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot", "metadata": {"name": "s"},
        "spec": {"source": {"persistentVolumeClaimName": "data"}}});
    let untouched = cluster.stand.kubectl_in("create -o json -f -", &snapshot.to_string()).await;
    create(&cluster.all::<StorageClass>(), class("block", json!({}))).await;
    let (claims, volumes) = (cluster.within::<PersistentVolumeClaim>("default"), cluster.all::<PersistentVolume>());
    let mut asked = claim("data", Some("block"), "1Gi");
    asked["spec"]["volumeAttributesClassName"] = json!("gold");
    create(&claims, asked).await;
    assert!(cluster.event("data", "ExternalProvisioning").await.0.contains("--external-csi"));
    let announced = claims.get("data").await.unwrap();
    assert_eq!(announced.annotations()["volume.kubernetes.io/storage-provisioner"], NAME);

    let volume = json!({
        "metadata": {"name": "v", "finalizers": ["external-provisioner.volume.kubernetes.io/finalizer"]},
        "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "storageClassName": "block",
            "volumeAttributesClassName": "gold", "persistentVolumeReclaimPolicy": "Delete",
            "csi": {"driver": NAME, "volumeHandle": "1"},
            "claimRef": {"namespace": "default", "name": "data", "uid": announced.uid()}}});
    create(&volumes, volume).await;
    let status = bound(&cluster, "data").await.0.status.unwrap();
    assert_eq!(status.current_volume_attributes_class_name.as_deref(), Some("gold"));

    volumes.delete("v", &DeleteParams::default()).await.unwrap();
    claims.delete("data", &DeleteParams::default()).await.unwrap();
    until("its release", async || volumes.get("v").await.ok()?.status?.phase.filter(|phase| phase == "Released")).await;
    let deleted = json!({"metadata": {"finalizers": ["kubernetes.io/pv-protection"]}});
    volumes.patch("v", &PatchParams::default(), &Patch::Merge(deleted)).await.unwrap();
    until("its end", async || volumes.get_opt("v").await.ok()?.is_none().then_some(())).await;
    assert_eq!(cluster.stand.kubectl("get vs s -o json").await, untouched);
    cluster.stop().await;
}
