//! Which nodes a daemon set's pods belong on.

use k8s_openapi::api::core::v1::{Node, PodSpec, Toleration};
use kube::ResourceExt;

use crate::base::selector::reaches;
use crate::cluster::evict::tolerates;

/// Taints that every DaemonSet pod tolerates, as in Kubernetes: such pods serve the node and stay while it is unhealthy.
const DEFAULT_TOLERATIONS: [(&str, &str); 6] = [
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
];
/// Only for pods that use the host's own network.
const NO_NETWORK: (&str, &str) = ("node.kubernetes.io/network-unavailable", "NoSchedule");

/// Whether a DaemonSet's pod belongs on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// One pod belongs here.
    Run,
    /// None is placed here, one that is here stays.
    Keep,
    /// None belongs here.
    Leave,
}

/// Adds the default tolerations. They come first, because the first matching toleration counts and the template's own may
/// have a time limit.
pub(super) fn tolerant(mut spec: PodSpec) -> PodSpec {
    let network = Some(NO_NETWORK).filter(|_| spec.host_network == Some(true));
    let toleration = |(key, effect): (&str, &str)| Toleration {
        key: Some(key.to_owned()),
        operator: Some("Exists".to_owned()),
        effect: Some(effect.to_owned()),
        ..Toleration::default()
    };
    let mut all: Vec<Toleration> = DEFAULT_TOLERATIONS.into_iter().chain(network).map(toleration).collect();
    for own in spec.tolerations.take().unwrap_or_default() {
        if !all.contains(&own) {
            all.push(own);
        }
    }
    spec.tolerations = Some(all);
    spec
}

/// Decides by selector, affinity and taints. The scheduler checks resources.
pub(super) fn place(spec: &PodSpec, node: &Node) -> Place {
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let tolerations = spec.tolerations.as_deref().unwrap_or_default();
    let repels = |effect: &str| {
        let mut taints = taints.iter().filter(|taint| taint.effect == effect);
        taints.any(|taint| !tolerations.iter().any(|toleration| tolerates(toleration, taint)))
    };
    if node.metadata.deletion_timestamp.is_some() || !is_selected(spec, node) || repels("NoExecute") {
        return Place::Leave;
    }
    if repels("NoSchedule") { Place::Keep } else { Place::Run }
}

fn is_selected(spec: &PodSpec, node: &Node) -> bool {
    let labels = node.labels();
    let by_labels = spec.node_selector.iter().flatten().all(|(key, value)| labels.get(key) == Some(value));
    let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let required = affinity.and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    by_labels && required.is_none_or(|selector| selector.node_selector_terms.iter().any(|term| reaches(term, node)))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use k8s_openapi::api::core::v1::Taint;
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::base::reconcile::given::object;

    #[test]
    fn selector_affinity_and_taints_say_where() {
        let affinity = |zone: &str| {
            let term = json!({"matchExpressions": [{"key": "zone", "operator": "In", "values": [zone]}]});
            let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}});
            json!({"affinity": {"nodeAffinity": required}})
        };
        let taint = |key: &str, effect: &str| json!([{"key": key, "effect": effect}]);
        for (spec, taints, expect) in [
            (json!({}), json!([]), Place::Run),
            (json!({"nodeSelector": {"zone": "a"}}), json!([]), Place::Run),
            (json!({"nodeSelector": {"zone": "b"}}), json!([]), Place::Leave),
            (affinity("a"), json!([]), Place::Run),
            (affinity("b"), json!([]), Place::Leave),
            (json!({}), taint("gpu", "NoSchedule"), Place::Keep),
            (json!({}), taint("gpu", "NoExecute"), Place::Leave),
            (json!({"tolerations": [{"operator": "Exists"}]}), taint("gpu", "NoExecute"), Place::Run),
            (json!({}), taint("node.kubernetes.io/unreachable", "NoExecute"), Place::Run),
            (json!({}), taint("node.kubernetes.io/disk-pressure", "NoSchedule"), Place::Run),
            (json!({}), taint("node.kubernetes.io/network-unavailable", "NoSchedule"), Place::Keep),
            (json!({"hostNetwork": true}), taint("node.kubernetes.io/network-unavailable", "NoSchedule"), Place::Run),
        ] {
            let node: Arc<Node> =
                object(json!({"metadata": {"name": "n", "labels": {"zone": "a"}}, "spec": {"taints": taints}}));
            let spec = tolerant(pod(&spec));
            assert_eq!(place(&spec, &node), expect, "{spec:?} on {node:?}");
        }
    }

    #[test]
    fn no_time_limit_ends_the_stay_on_a_node_in_trouble() {
        let hasty = json!({"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5});
        let spec = tolerant(pod(&json!({"tolerations": [hasty]})));
        for key in ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"] {
            let taint: Taint = from_value(json!({"key": key, "effect": "NoExecute"})).unwrap();
            let first = spec.tolerations.iter().flatten().find(|one| tolerates(one, &taint)).unwrap();
            assert_eq!(first.toleration_seconds, None, "{key}");
        }
    }

    fn pod(more: &Value) -> PodSpec {
        let mut spec = more.clone();
        spec["containers"] = json!([]);
        from_value(spec).unwrap()
    }
}
