//! Services, budgets, namespaces with their accounts and quotas, nodes, and the scheduler.

use serde_json::{Value, json};

use super::stage::{Stage, pod, selector};
use super::storage::{asking, offered, using};

pub(super) async fn endpoints(s: Stage) {
    s.make("Service/x", json!({"spec": {"selector": {"app": "x"}, "ports": [{"port": 80}]}})).await;
    for node in ["a", "b"] {
        s.make(&format!("Pod/{node}"), pod(json!({"nodeName": node}))).await;
    }
    s.sees("EndpointSlice", "endpoints.nodeName", "a b").await;
    s.change("Pod/a", "metadata.labels.app", json!("y")).await;
    s.sees("EndpointSlice", "endpoints.nodeName", "b").await;
    s.change("Service/x", "spec.ports", json!([{"port": 80, "targetPort": 81}])).await;
    s.sees("EndpointSlice", "ports.port", "81").await;
    s.change("Service/x", "spec.selector", Value::Null).await;
    s.sees_none("EndpointSlice").await;
    s.change("Service/x", "spec.selector.app", json!("y")).await;
    s.sees("EndpointSlice", "endpoints.nodeName", "a").await;
    s.delete("Service/x").await;
    s.sees_none("EndpointSlice").await;
}

/// The pool has one address.
pub(super) async fn load_balancer(s: Stage) {
    let address = "status.loadBalancer.ingress.ip";
    for what in ["Service/x", "Service/y", "Service/z"] {
        s.make(what, json!({"spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}})).await;
    }
    s.sees("Service/x", address, "192.0.2.1").await;
    s.change("Service/x", "spec.type", json!("NodePort")).await;
    s.sees("Service/y", address, "192.0.2.1").await;
    assert_eq!(s.read("Service", address).await, "192.0.2.1");
    s.delete("Service/y").await;
    s.sees("Service/z", address, "192.0.2.1").await;
}

pub(super) async fn budget(s: Stage) {
    let (what, allowed) = ("PodDisruptionBudget/x", "status.disruptionsAllowed");
    s.make(what, json!({"spec": {"minAvailable": 1, "selector": selector()}})).await;
    s.make("Pod/x", pod(json!({}))).await;
    s.make("Pod/y", pod(json!({}))).await;
    s.sees(what, allowed, "1").await;
    s.change(what, "spec.minAvailable", json!(0)).await;
    s.sees(what, allowed, "2").await;
    s.delete("Pod/x").await;
    s.sees(what, allowed, "1").await;
    s.delete(what).await;
    s.sees("Pod", "metadata.name", "y").await;
}

pub(super) async fn namespace(s: Stage) {
    s.sees("ServiceAccount", "metadata.name", "default").await;
    s.delete("ServiceAccount/default").await;
    s.sees("ServiceAccount", "metadata.name", "default").await;
    s.sees("ConfigMap", "metadata.name", "kube-root-ca.crt").await;
    s.change("ConfigMap/kube-root-ca.crt", "data", json!({"ca.crt": "forged"})).await;
    s.waits("ConfigMap", "data", "the authority", |data| data.contains("BEGIN CERTIFICATE")).await;
    s.make("PersistentVolumeClaim/x", asking("block")).await;
    s.make("Pod/x", pod(json!({"volumes": using("x")}))).await;
    s.make("Secret/x", json!({})).await;
    s.make("ResourceQuota/x", json!({"spec": {"hard": {"pods": "2"}}})).await;
    s.sees("ResourceQuota/x", "status.used.pods", "1").await;
    s.change("ResourceQuota/x", "spec.hard.secrets", json!("1")).await;
    s.sees("ResourceQuota/x", "status.used.secrets", "1").await;
    s.delete("Secret/x").await;
    s.sees("ResourceQuota/x", "status.used.secrets", "0").await;
    s.delete("Namespace/namespace").await;
    for kind in ["Pod", "PersistentVolumeClaim", "ResourceQuota", "ServiceAccount", "ConfigMap"] {
        assert_eq!(s.read(kind, "metadata.name").await, "");
    }
}

/// A node that other scenarios avoid, and a pod on it that is evicted as soon as the node is not ready.
async fn own_node(s: &Stage) -> Value {
    s.node(&s.namespace, json!([{"key": "own", "effect": "NoSchedule"}])).await;
    let hasty = json!({"key": "node.kubernetes.io/not-ready", "operator": "Exists", "effect": "NoExecute",
        "tolerationSeconds": 0});
    pod(json!({"nodeSelector": {"host": s.namespace}, "tolerations": [{"key": "own", "operator": "Exists"}, hasty]}))
}

pub(super) async fn node(s: Stage) {
    let (node, pod) = ("Node/node", own_node(&s).await);
    s.make("Pod/x", pod.clone()).await;
    s.sees("Pod/x", "spec.nodeName", "node").await;
    s.report(node, json!({"conditions": [{"type": "Ready", "status": "False"}]})).await;
    s.sees_none("Pod").await;
    s.report(node, json!({"conditions": [{"type": "Ready", "status": "True"}]})).await;
    s.sees(node, "spec.taints.key", "own").await;
    s.make("PersistentVolumeClaim/x", asking("block")).await;
    let mut user = pod;
    user["spec"]["volumes"] = using("x");
    s.make("Pod/y", user).await;
    s.waits(node, "status.volumesAttached", "a volume", |volumes| !volumes.is_empty()).await;
    s.delete(node).await;
    s.waits("VolumeAttachment", "spec.nodeName", "other nodes", |nodes| !nodes.contains("node")).await;
    s.delete("Namespace/node").await;
}

pub(super) async fn preemption(s: Stage) {
    let mut half = own_node(&s).await;
    half["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "2"}});
    s.make("Pod/x", half.clone()).await;
    s.make("Pod/y", half.clone()).await;
    s.sees("Pod", "status.phase", "Running Running").await;
    s.make("Pod/z", half.clone()).await;
    s.sees("Pod/z", "status.conditions.reason", "Unschedulable").await;
    s.make("PriorityClass/urgent", json!({"value": 9})).await;
    half["spec"]["priorityClassName"] = json!("urgent");
    s.make("Pod/urgent", half).await;
    s.sees("Pod/urgent", "status.phase", "Running").await;
    assert_eq!(s.read("Pod", "status.phase").await, "Pending Running Running");
    s.delete("Pod/urgent").await;
    s.sees("Pod/z", "status.phase", "Running").await;
}

/// Two pods that must be apart, and both like the node that has volumes for both.
pub(super) async fn local_volumes(s: Stage) {
    let host = |node: &str| json!({"matchExpressions": [{"key": "host", "operator": "In", "values": [node]}]});
    let volumes = [("PersistentVolume/a1", "a"), ("PersistentVolume/a2", "a"), ("PersistentVolume/b1", "b")];
    let affinity = json!({
        "nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "preference": host("a")}]},
        "podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
            [{"topologyKey": "host", "labelSelector": selector()}]}});
    let late = json!({"provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"});
    s.make("StorageClass/local", late).await;
    for name in ["x", "y"] {
        s.make(&format!("PersistentVolumeClaim/{name}"), asking("local")).await;
        s.make(&format!("Pod/{name}"), pod(json!({"affinity": affinity, "volumes": using(name)}))).await;
    }
    s.sees("Pod", "status.conditions.reason", "Unschedulable Unschedulable").await;
    for (what, node) in volumes {
        let mut volume = offered("local");
        volume["spec"]["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [host(node)]}});
        s.make(what, volume).await;
    }
    s.sees("Pod", "spec.nodeName", "a b").await;
    s.delete("Namespace/local-volumes").await;
    futures::future::join_all(volumes.map(|(what, _)| s.delete(what))).await;
}
