//! Decides which pods of a lost node are released, and which volumes can then be detached from it. No I/O.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, Pod, Toleration};

use super::nodes::{Readiness, readiness, ready_condition};
use crate::volumes::{Volumes, has_ended};

/// The pods of one node that have Cairn volumes.
#[derive(Debug, Default)]
pub(super) struct Plan<'a> {
    /// To be force deleted once the node is fenced.
    pub(super) release: Vec<&'a Pod>,
    /// Left alone, with the reason.
    pub(super) keep: Vec<(&'a Pod, String)>,
    /// PersistentVolumes of the pods in `release`.
    pub(super) released_volumes: BTreeSet<String>,
    /// PersistentVolumes of the pods in `keep`.
    pub(super) kept_volumes: BTreeSet<String>,
}

/// `node` is `None` if it was deleted.
pub(super) fn plan<'a>(node: Option<&Node>, pods: &'a [Pod], volumes: &Volumes) -> Plan<'a> {
    let mut plan = Plan::default();
    for pod in pods {
        let found = volumes.of(pod);
        // An ended pod needs no volume. If it is terminating, its successor may still wait for its name.
        let waits_for_kubelet = pod.metadata.deletion_grace_period_seconds.is_some_and(|grace| grace > 0);
        if found.cairn.is_empty() || (has_ended(pod) && !waits_for_kubelet) {
            continue;
        }
        match reason_to_keep(node, pod, &found.foreign) {
            Some(reason) => {
                plan.keep.push((pod, reason));
                plan.kept_volumes.extend(found.cairn);
            }
            None => {
                plan.release.push(pod);
                plan.released_volumes.extend(found.cairn);
            }
        }
    }
    plan
}

fn reason_to_keep(node: Option<&Node>, pod: &Pod, foreign: &[String]) -> Option<String> {
    if !foreign.is_empty() {
        return Some(format!("it also uses volumes that Cairn cannot fence ({})", foreign.join(", ")));
    }
    let node = node.filter(|_| pod.metadata.deletion_timestamp.is_none())?;
    let taint = match readiness(Some(node)) {
        Readiness::Silent => "node.kubernetes.io/unreachable",
        _ => "node.kubernetes.io/not-ready",
    };
    if pod.spec.iter().flat_map(|spec| spec.tolerations.iter().flatten()).any(|one| tolerates_forever(one, taint)) {
        return Some(format!("it tolerates {taint} without a time limit"));
    }
    // Its template names the node, so a replacement would be put there again, without end.
    let not_ready_since = ready_condition(node)?.last_transition_time.as_ref()?;
    (pod.metadata.creation_timestamp.as_ref()? > not_ready_since)
        .then(|| "it was put on the node after the node was lost".to_owned())
}

fn tolerates_forever(toleration: &Toleration, taint: &str) -> bool {
    let key = toleration.key.as_deref().unwrap_or_default();
    let any_value = toleration.operator.as_deref() == Some("Exists");
    (key == taint || (key.is_empty() && any_value))
        && (any_value || toleration.value.as_deref().unwrap_or_default().is_empty())
        && matches!(toleration.effect.as_deref(), None | Some("" | "NoExecute"))
        && toleration.toleration_seconds.is_none()
}

#[cfg(test)]
mod tests {
    use kube::ResourceExt;
    use serde_json::{Value, json};

    use super::*;
    use crate::volumes::fixtures::{object, pod, volumes};

    fn node() -> Node {
        let ready = json!({"type": "Ready", "status": "Unknown", "lastTransitionTime": "2026-01-02T00:00:00Z"});
        object(json!({"metadata": {"name": "n"}, "status": {"conditions": [ready]}}))
    }

    fn fate(node: Option<&Node>, claims: &[&str], change: impl FnOnce(&mut Value)) -> &'static str {
        let pods = [pod("p", claims, change)];
        let plan = plan(node, &pods, &volumes());
        match (plan.release.len(), plan.keep.len()) {
            (1, 0) => "released",
            (0, 1) => "kept",
            _ => "ignored",
        }
    }

    fn terminate(pod: &mut Value, grace_s: u32) {
        pod["metadata"]["deletionTimestamp"] = json!("2026-01-02T00:05:00Z");
        pod["metadata"]["deletionGracePeriodSeconds"] = json!(grace_s);
    }

    #[test]
    fn pods_with_only_cairn_volumes_are_released() {
        let pods = [pod("only", &["a"], |_| {}), pod("mixed", &["b", "nfs"], |_| {}), pod("other", &["nfs"], |_| {})];
        let plan = plan(Some(&node()), &pods, &volumes());
        assert_eq!(plan.release.iter().map(|pod| pod.name_any()).collect::<Vec<_>>(), ["only"]);
        let [(kept, reason)] = &plan.keep[..] else { panic!("{:?}", plan.keep) };
        assert!(kept.name_any() == "mixed" && reason.ends_with("(nfs)"), "{reason}");
        assert_eq!(Vec::from_iter(plan.released_volumes), ["pv-a"]);
        assert_eq!(Vec::from_iter(plan.kept_volumes), ["pv-b"]);
    }

    #[test]
    fn a_foreign_volume_keeps_even_a_terminating_pod_of_a_deleted_node() {
        assert_eq!(fate(None, &["a", "nfs"], |pod| terminate(pod, 30)), "kept");
        assert_eq!(fate(None, &["a"], |_| {}), "released");
    }

    #[test]
    fn a_pod_that_tolerates_the_loss_forever_stays_until_it_is_deleted() {
        let with =
            |toleration: Value| fate(Some(&node()), &["a"], |pod| pod["spec"]["tolerations"] = json!([toleration]));
        let key = "node.kubernetes.io/unreachable";
        assert_eq!(with(json!({"key": key, "operator": "Exists", "effect": "NoExecute"})), "kept");
        assert_eq!(with(json!({"operator": "Exists"})), "kept");
        assert_eq!(
            with(json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300})),
            "released"
        );
        assert_eq!(with(json!({"operator": "Exists", "effect": "NoSchedule"})), "released");
        assert_eq!(with(json!({"key": "gpu", "operator": "Exists"})), "released");
        let deleted = |pod: &mut Value| {
            pod["spec"]["tolerations"] = json!([{"operator": "Exists"}]);
            terminate(pod, 30);
        };
        assert_eq!(fate(Some(&node()), &["a"], deleted), "released");
    }

    #[test]
    fn a_replacement_that_is_pinned_to_the_lost_node_is_not_deleted_again() {
        let replacement = |pod: &mut Value| pod["metadata"]["creationTimestamp"] = json!("2026-01-02T00:00:04Z");
        assert_eq!(fate(Some(&node()), &["a"], replacement), "kept");
    }

    #[test]
    fn an_ended_pod_is_released_only_while_it_waits_for_its_kubelet() {
        let ended = |grace_s: Option<u32>| {
            fate(Some(&node()), &["a"], |pod| {
                pod["status"]["phase"] = json!("Failed");
                grace_s.into_iter().for_each(|grace_s| terminate(pod, grace_s));
            })
        };
        assert_eq!([None, Some(30), Some(0)].map(ended), ["ignored", "released", "ignored"]);
    }
}
