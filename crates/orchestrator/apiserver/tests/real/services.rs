//! Services get unique addresses and node ports, even when created concurrently.

use crate::stand::Stand;
use k8s_openapi::api::core::v1::Service;
use kube::api::{Api, PostParams};
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
async fn of_many_who_ask_for_one_port_at_once_one_gets_it() {
    let stand = Stand::start().await;
    let services: Api<Service> = Api::namespaced(stand.client().await, "default");
    let asked = (0..12).map(|number| {
        let spec = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30080}]});
        let manifest = json!({"metadata": {"name": format!("s{number}")}, "spec": spec});
        let service: Service = serde_json::from_value(manifest).expect("a Service");
        let services = services.clone();
        async move { services.create(&PostParams::default(), &service).await }
    });
    let answers = futures::future::join_all(asked).await;
    assert_eq!(answers.iter().filter(|answer| answer.is_ok()).count(), 1, "{answers:?}");
    for refusal in answers.into_iter().filter_map(Result::err) {
        assert!(refusal.to_string().contains("provided port is already allocated"), "{refusal}");
    }
    stand.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kubectl_makes_and_shows_them() {
    let stand = Stand::start().await;
    stand.kubectl("create service clusterip web --tcp=80:8080").await;
    let address = stand.kubectl("get service web -o jsonpath={.spec.clusterIP}").await;
    assert!(address.starts_with("10.96."), "{address}");
    let shown = stand.kubectl("get service web").await;
    assert!(shown.contains("CLUSTER-IP") && shown.contains(&address) && shown.contains("80/TCP"), "{shown}");
    stand.kubectl("patch service web -p {\"spec\":{\"type\":\"NodePort\"}}").await;
    let shown = stand.kubectl("describe service web").await;
    assert!(shown.contains(&address) && shown.contains("NodePort:") && shown.contains("8080/TCP"), "{shown}");
    stand.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_writes_a_status_gives_no_owner() {
    let stand = Stand::start().await;
    stand.kubectl("create service clusterip web --tcp=80").await;
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "gone", "uid": "1"});
    let change = json!({"metadata": {"ownerReferences": [owner]}});
    stand.kubectl(&format!("patch service web --subresource=status --type=merge -p {change}")).await;
    assert_eq!(stand.kubectl("get service web -o jsonpath={.metadata.ownerReferences}").await, "");
    stand.stop().await;
}
