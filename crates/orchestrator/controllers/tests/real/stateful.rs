//! A set whose pod's node loses its power: the pod is back elsewhere, with its name and its volume.

use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{ListParams, Patch, PatchParams};
use serde_json::{Value, json};

use crate::claims::class;
use crate::pods::{attached, node, placed};
use crate::{Cluster, create, until};

fn set(replicas: i32) -> Value {
    let toleration = json!({"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute",
        "tolerationSeconds": 0});
    json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "web"}, "spec": {
        "serviceName": "web", "replicas": replicas, "selector": {"matchLabels": {"app": "web"}},
        "template": {"metadata": {"labels": {"app": "web"}}, "spec": {
            "terminationGracePeriodSeconds": 1, "tolerations": [toleration],
            "containers": [{"name": "c", "image": "busybox", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {"storageClassName": "block",
            "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}]}})
}

/// What the agent of the pod's node would say.
async fn runs(cluster: &Cluster, name: &str) {
    let status = json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True",
        "lastTransitionTime": "2026-01-01T00:00:00Z"}]}});
    let pods = cluster.within::<Pod>("default");
    pods.patch_status(name, &PatchParams::default(), &Patch::Strategic(status)).await.expect("its status");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_and_its_volume_leave_a_node_without_power() {
    let cluster = Cluster::start().await;
    create(&cluster.all::<StorageClass>(), class("block", json!({}))).await;
    node(&cluster, "n1").await;
    create(&cluster.within::<StatefulSet>("default"), set(1)).await;
    assert_eq!(placed(&cluster, "web-0").await, "n1");
    attached(&cluster, "n1").await;
    runs(&cluster, "web-0").await;
    let pods = cluster.within::<Pod>("default");
    let first = pods.get("web-0").await.expect("the pod").metadata.uid;

    // Another node is there, and the first stops renewing its lease.
    node(&cluster, "n2").await;
    let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
        "metadata": {"name": "n1", "namespace": "kube-node-lease"},
        "spec": {"holderIdentity": "n1", "leaseDurationSeconds": 1, "renewTime": "2026-01-01T00:00:00.000000Z"}});
    create(&cluster.within::<Lease>("kube-node-lease"), lease).await;
    let next = until("the next web-0 on the other node", async || {
        let pod = pods.get("web-0").await.ok()?;
        (pod.metadata.uid != first && pod.spec.as_ref()?.node_name.as_deref() == Some("n2")).then_some(pod)
    })
    .await;
    attached(&cluster, "n2").await;
    assert_eq!(cluster.driver.volumes()["1"].nodes, ["id-n2"], "fenced off the first, published on the second");
    let volumes = next.spec.unwrap().volumes.unwrap();
    assert_eq!(volumes[0].persistent_volume_claim.as_ref().unwrap().claim_name, "data-web-0");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_set_grows_in_order_and_counts_its_revisions() {
    let cluster = Cluster::start().await;
    create(&cluster.all::<StorageClass>(), class("block", json!({}))).await;
    node(&cluster, "n1").await;
    let sets = cluster.within::<StatefulSet>("default");
    create(&sets, set(2)).await;
    let pods = cluster.within::<Pod>("default");
    placed(&cluster, "web-0").await;
    assert!(pods.get_opt("web-1").await.unwrap().is_none(), "the first is not ready");
    runs(&cluster, "web-0").await;
    placed(&cluster, "web-1").await;
    runs(&cluster, "web-1").await;
    let told = until("the set to be ready", async || {
        let status = sets.get("web").await.ok()?.status?;
        (status.ready_replicas == Some(2)).then_some(status)
    })
    .await;
    assert_eq!((told.updated_replicas, told.current_revision == told.update_revision), (Some(2), true));

    let image = json!({"spec": {"template": {"spec": {"containers": [{"name": "c", "image": "busybox:1.36"}]}}}});
    sets.patch("web", &PatchParams::default(), &Patch::Strategic(image)).await.expect("a new template");
    until("a second revision", async || {
        let all = cluster.within::<ControllerRevision>("default").list(&ListParams::default()).await.ok()?.items;
        (all.len() == 2 && all.iter().any(|one| one.revision == 2)).then_some(())
    })
    .await;
    let claims = cluster.within::<PersistentVolumeClaim>("default").list(&ListParams::default()).await.unwrap().items;
    assert_eq!(claims.len(), 2, "one for each ordinal");
    cluster.stop().await;
}
