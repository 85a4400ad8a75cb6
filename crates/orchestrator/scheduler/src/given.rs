//! Small clusters for tests.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{Value, json};

use crate::snapshot::Snapshot;

/// Three nodes in two zones.
pub(crate) const THREE: [(&str, &str); 3] = [("a", "east"), ("b", "east"), ("c", "west")];

/// Ready nodes with four cores each, as (name, zone), and the pods on them.
pub(crate) fn cluster(nodes: &[(&str, &str)], pods: &[Arc<Pod>]) -> Snapshot {
    Snapshot::new(nodes.iter().map(|(name, zone)| node(name, zone)).collect(), pods, &BTreeMap::new())
}

fn node(name: &str, zone: &str) -> Arc<Node> {
    let node = json!({
        "metadata": {"name": name, "labels": {"host": name, "zone": zone}},
        "status": {
            "allocatable": {"cpu": "4", "memory": "4Gi", "pods": "10"},
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    });
    Arc::new(serde_json::from_value(node).unwrap())
}

/// A pod with the label `app`, and with `more` in its spec.
pub(crate) fn pod(name: &str, app: &str, more: &Value) -> Pod {
    let mut spec = json!({"containers": [{"name": "c"}]});
    for (field, value) in more.as_object().unwrap() {
        spec[field] = value.clone();
    }
    let metadata = json!({"name": name, "namespace": "default", "uid": name, "labels": {"app": app}});
    serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
}

/// The pod on its node.
pub(crate) fn on(node: &str, mut pod: Pod) -> Arc<Pod> {
    pod.spec.as_mut().unwrap().node_name = Some(node.to_owned());
    Arc::new(pod)
}
