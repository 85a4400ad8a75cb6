//! A disruption budget when all pods are evicted at once. Pods have no node here: the test sets their status.

use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::{EvictParams, ListParams, Patch, PatchParams, PostParams};
use serde_json::json;

use crate::{Cluster, create, until};

#[tokio::test(flavor = "multi_thread")]
async fn as_many_go_as_the_budget_allows() {
    let cluster = Cluster::start().await;
    // By itself the library asks again for a long time when it is answered 429.
    let mut config = cluster.stand.config().await;
    config.default_retry = false;
    let pods = kube::Api::<Pod>::namespaced(kube::Client::try_from(config).expect("a client"), "default");
    let names = ["a", "b", "c", "d", "e"];
    for name in names {
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": "web"}},
            "spec": {"containers": [{"name": "c", "image": "busybox"}]}});
        create(&pods, pod).await;
        let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let status = Patch::Merge(json!({"status": {"phase": "Running", "conditions": [ready]}}));
        pods.patch_status(name, &PatchParams::default(), &status).await.expect("its status");
    }
    let budgets = cluster.within::<PodDisruptionBudget>("default");
    let budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "web"},
        "spec": {"minAvailable": 3, "selector": {"matchLabels": {"app": "web"}}}});
    create(&budgets, budget).await;
    let counted = async |healthy: i32, allowed: i32| {
        until(&format!("{healthy} pods, of which {allowed} may go"), async || {
            let status = budgets.get("web").await.ok()?.status?;
            let noted = status.disrupted_pods.is_some_and(|pods| !pods.is_empty());
            (!noted && (status.current_healthy, status.disruptions_allowed) == (healthy, allowed)).then_some(())
        })
        .await;
    };
    counted(5, 2).await;

    let dry_run = PostParams { dry_run: true, ..PostParams::default() };
    let trial = EvictParams { post_options: dry_run, ..EvictParams::default() };
    for _ in 0..3 {
        pods.evict("a", &trial).await.expect("it is allowed, and costs nothing");
    }
    let params = EvictParams::default();
    let outcomes = join_all(names.map(|name| pods.evict(name, &params))).await;
    let refusals: Vec<kube::Error> = outcomes.into_iter().filter_map(Result::err).collect();
    assert_eq!(refusals.len(), 3, "{refusals:?}");
    for refusal in refusals {
        let kube::Error::Api(status) = refusal else { panic!("{refusal}") };
        assert_eq!(status.message, "Cannot evict pod as it would violate the pod's disruption budget.");
        assert_eq!((status.code, status.reason.as_str()), (429, "TooManyRequests"));
        assert_eq!(status.details.expect("details").causes[0].reason, "DisruptionBudget");
    }
    counted(3, 0).await;
    assert_eq!(pods.list(&ListParams::default()).await.expect("the pods").items.len(), 3);

    let table = cluster.stand.kubectl("get pdb").await;
    let cells: Vec<&str> = table.lines().nth(1).expect("a row").split_whitespace().collect();
    assert_eq!(cells[..4], ["web", "3", "N/A", "0"], "{table}");
    cluster.stop().await;
}
