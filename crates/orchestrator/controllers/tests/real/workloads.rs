//! Deployments as kubectl handles them, and what their end leaves. Pods have no node here: the test says that they run.

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{Event, Pod};
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::{Cluster, create, until};

/// Says of every pod that it runs and is ready.
async fn run_pods(client: Client) {
    let pods: Api<Pod> = Api::default_namespaced(client);
    loop {
        for pod in pods.list(&ListParams::default()).await.map(|all| all.items).unwrap_or_default() {
            let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
            if phase != Some("Running") {
                let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"});
                let status = Patch::Merge(json!({"status": {"phase": "Running", "conditions": [ready]}}));
                // It may be gone by now.
                let _ = pods.patch_status(&pod.name_any(), &PatchParams::default(), &status).await;
            }
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}

async fn uids(cluster: &Cluster) -> Vec<String> {
    let pods = cluster.within::<Pod>("default").list(&ListParams::default()).await.expect("the pods").items;
    let mut uids: Vec<String> = pods.iter().filter_map(ResourceExt::uid).collect();
    uids.sort();
    uids
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deployment_is_rolled_out_taken_back_orphaned_and_deleted() {
    let cluster = Cluster::start().await;
    let kubelet = tokio::spawn(run_pods(cluster.client.clone()));
    let stand = &cluster.stand;
    let rolled_out = async || {
        let said = stand.kubectl("rollout status deployment/web --timeout=15s").await;
        assert!(said.contains("successfully rolled out"), "{said}");
    };
    stand.kubectl("create deployment web --image=busybox:1 --replicas=3").await;
    rolled_out().await;
    let table = stand.kubectl("get deployments").await;
    assert!(table.contains("UP-TO-DATE") && table.contains("3/3"), "{table}");
    let all = stand.kubectl("get all").await;
    assert!(all.contains("deployment.apps/web") && all.contains("replicaset.apps/web-"), "{all}");
    let described = stand.kubectl("describe deployment web").await;
    assert!(described.contains("NewReplicaSet:") && described.contains("Scaled up replica set"), "{described}");

    stand.kubectl("scale deployment web --replicas=2").await;
    rolled_out().await;
    stand.kubectl("set image deployment/web busybox=busybox:2").await;
    rolled_out().await;
    let history = stand.kubectl("rollout history deployment/web").await;
    assert!(history.contains("\n1 ") && history.contains("\n2 "), "{history}");
    stand.kubectl("rollout undo deployment/web").await;
    rolled_out().await;
    let image = "get deployment web -o jsonpath={.spec.template.spec.containers[0].image}";
    assert_eq!(stand.kubectl(image).await, "busybox:1");
    until("two pods of the first version", async || (uids(&cluster).await.len() == 2).then_some(())).await;

    // Without their Deployment the pods stay, and the next one of the same template takes them in.
    let before = uids(&cluster).await;
    stand.kubectl("delete deployment web --cascade=orphan").await;
    let sets = cluster.within::<ReplicaSet>("default").list(&ListParams::default()).await.unwrap().items;
    assert!(!sets.is_empty() && sets.iter().all(|set| set.owner_references().is_empty()), "{sets:?}");
    stand.kubectl("create deployment web --image=busybox:1 --replicas=2").await;
    rolled_out().await;
    assert_eq!(uids(&cluster).await, before);

    // In the foreground: when the Deployment is gone, everything of its is.
    stand.kubectl("delete deployment web --cascade=foreground").await;
    assert!(uids(&cluster).await.is_empty());
    let sets = cluster.within::<ReplicaSet>("default").list(&ListParams::default()).await.unwrap().items;
    assert!(sets.is_empty(), "{sets:?}");
    kubelet.abort();
    cluster.stop().await;
}

/// What a controller that was restarted half way, or one too many, does again comes to nothing.
#[tokio::test(flavor = "multi_thread")]
async fn two_controllers_make_no_pod_twice() {
    let cluster = Cluster::start().await;
    let csi_socket = cluster.stand.dir.path().join("csi.sock");
    let kubeconfig = cluster.stand.kubeconfig();
    let config = cairn_controllers::Config { kubeconfig, csi_socket: Some(csi_socket), load_balancer_pool: None };
    let shutdown = CancellationToken::new();
    let second = tokio::spawn(cairn_controllers::run(config, shutdown.clone()));
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": {
        "replicas": 20, "selector": {"matchLabels": {"app": "web"}}, "template": {"metadata": {"labels": {"app": "web"}},
            "spec": {"containers": [{"name": "c", "image": "busybox"}]}}}});
    let deployments = cluster.within::<Deployment>("default");
    create(&deployments, deployment).await;
    until("twenty pods to be counted", async || {
        let status = deployments.get("web").await.ok()?.status?;
        (status.updated_replicas == Some(20)).then_some(())
    })
    .await;
    assert_eq!(uids(&cluster).await.len(), 20);
    let events = cluster.within::<Event>("default").list(&ListParams::default()).await.unwrap().items;
    let deleted: Vec<&Event> =
        events.iter().filter(|event| event.reason.as_deref() == Some("SuccessfulDelete")).collect();
    assert!(deleted.is_empty(), "one too many was made: {deleted:?}");
    shutdown.cancel();
    second.await.unwrap().unwrap();
    cluster.stop().await;
}
