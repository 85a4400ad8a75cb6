//! Taint-based eviction. A pod on a node that is unreachable, not ready or has another NoExecute taint is deleted when its
//! toleration expires, so that its controller can recreate it elsewhere.
//!
//! An unreachable node cannot stop a pod or confirm that it stopped, so the grace period is skipped. The pod's volumes are
//! detached, which fences the node even if it is still running behind a network partition. The node's agent stops leftover
//! containers when it reconnects.

use std::time::Duration;

use cairn_events::Severity;
use k8s_openapi::api::core::v1::{Node, Pod, Taint, Toleration};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use crate::base::cache::has_ended;
use crate::base::children;
use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, ReconcileResult};

/// Requeue delay while no node is ready.
const NO_READY_NODE_DELAY: Duration = Duration::from_secs(30);

/// After an outage of all nodes, how long the others may take to return once the first has.
const OUTAGE_RECOVERY_GRACE: SignedDuration = SignedDuration::from_secs(30);

/// The eviction decision for a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision {
    Stays,
    /// Check again after this delay.
    Waits(Duration),
    /// Delete it with its grace period.
    Leaves,
    /// Already deleted, but its node will never confirm that it stopped.
    IsLost,
}

/// Reconciles a pod whose node exists.
pub(crate) async fn reconcile(context: &Context, pod: &Pod, node: &Node) -> ReconcileResult {
    let pods = context.within::<Pod>(&pod.namespace().unwrap_or_default());
    let name = pod.name_any();
    if readiness(node).0 == "Unknown" {
        // The condition may be stale: set by a former leader before an outage, or the node has just renewed its lease.
        let left = crate::cluster::node::term_left(context, &node.name_any()).await?;
        if !left.is_zero() {
            return Ok(Verdict::After(left));
        }
    }
    if has_stale_ready(pod, node) {
        let now = Timestamp::now();
        let condition = json!({"type": "Ready", "status": "False", "reason": "NodeStatusUnknown",
            "message": "the node's agent stopped renewing its lease", "lastTransitionTime": now});
        let version = pod.resource_version();
        let change = json!({"metadata": {"resourceVersion": version}, "status": {"conditions": [condition]}});
        pods.patch_status(&name, &PatchParams::default(), &Patch::Strategic(change)).await?;
    }
    // If no node is ready, the control plane is probably the one cut off, and the pod could not be placed anyway.
    let elsewhere = context.cache.nodes.state().iter().any(|other| is_healthy_peer(other, node, Timestamp::now()));
    let seen = decide(pod, node, elsewhere, Timestamp::now());
    let grace = match seen {
        Decision::Stays => return Ok(Verdict::Settled),
        Decision::Waits(time) => return Ok(Verdict::After(time)),
        Decision::Leaves => None,
        Decision::IsLost => Some(0),
    };
    let live = context.cluster::<Node>().get(&node.name_any()).await?;
    if decide(pod, &live, elsewhere, Timestamp::now()) != seen {
        return Ok(Verdict::After(Duration::from_secs(1)));
    }
    let message = match seen {
        Decision::Leaves => format!("evicting pod: it no longer tolerates the taints of node {}", node.name_any()),
        _ => format!("force-deleting pod: node {} is unreachable and cannot confirm that it stopped", node.name_any()),
    };
    tracing::info!(pod = name, "{message}");
    context.record_event(pod, Severity::Warning, "Evicted", &message).await;
    children::remove(context, pod, grace).await?;
    Ok(Verdict::Settled)
}

/// Whether a change of this node requires reconciling its pods.
pub(crate) fn evicts_pods(node: &Node) -> bool {
    readiness(node).0 == "Unknown" || no_execute_taints(node).next().is_some()
}

/// Whether `other` is healthy enough to show that the fault is with `node`. A node just back from the same outage is not.
fn is_healthy_peer(other: &Node, node: &Node, now: Timestamp) -> bool {
    let (status, since) = readiness(other);
    let outage = no_execute_taints(node).filter(|taint| taint.key.starts_with("node.kubernetes.io/"));
    let began = outage.filter_map(|taint| Some(taint.time_added.as_ref()?.0)).min();
    let just_back = since
        .zip(began)
        .is_some_and(|(since, began)| since > began && now.duration_since(since) < OUTAGE_RECOVERY_GRACE);
    status == "True" && !just_back
}

/// The node's NoExecute taints.
fn no_execute_taints(node: &Node) -> impl Iterator<Item = &Taint> {
    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints.filter(|taint| taint.effect == "NoExecute")
}

/// The status of the node's Ready condition and its last transition time.
fn readiness(node: &Node) -> (&str, Option<Timestamp>) {
    let conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let ready = conditions.into_iter().find(|one| one.type_ == "Ready");
    ready.map_or(("", None), |one| (one.status.as_str(), one.last_transition_time.as_ref().map(|time| time.0)))
}

/// Whether the pod's Ready condition is left over from before its node became unreachable.
fn has_stale_ready(pod: &Pod, node: &Node) -> bool {
    let conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let ready = conditions.into_iter().find(|one| one.type_ == "Ready" && one.status == "True");
    readiness(node).0 == "Unknown" && ready.is_some()
}

fn decide(pod: &Pod, node: &Node, elsewhere: bool, now: Timestamp) -> Decision {
    let silent = readiness(node).0 == "Unknown";
    let (at, then) = match &pod.metadata.deletion_timestamp {
        Some(_) if !silent => return Decision::Stays,
        Some(end) => (deadline(pod, node).map_or(end.0, |at| at.min(end.0)), Decision::IsLost),
        None if has_ended(pod) => return Decision::Stays,
        None => match deadline(pod, node) {
            None => return Decision::Stays,
            Some(at) => (at, Decision::Leaves),
        },
    };
    let left = Duration::try_from(at.duration_since(now)).unwrap_or_default();
    match (left.is_zero(), elsewhere) {
        (false, _) => Decision::Waits(left),
        (true, false) => Decision::Waits(NO_READY_NODE_DELAY),
        (true, true) => then,
    }
}

/// When the pod must be evicted; `None` means never.
fn deadline(pod: &Pod, node: &Node) -> Option<Timestamp> {
    let tolerations: Vec<&Toleration> = pod.spec.iter().flat_map(|spec| spec.tolerations.iter().flatten()).collect();
    let ends = no_execute_taints(node).filter_map(|taint| {
        // The node controller fills it in at once, and then this is decided.
        let since = taint.time_added.as_ref()?.0;
        match tolerations.iter().find(|one| tolerates(one, taint)) {
            None => Some(since),
            Some(one) => {
                let time = SignedDuration::from_secs(one.toleration_seconds?.max(0));
                Some(since.checked_add(time).unwrap_or(Timestamp::MAX))
            }
        }
    });
    ends.min()
}

/// Whether a toleration matches a taint. An empty key matches all keys, and an empty effect all effects.
pub(crate) fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    let (key, effect) = (text(&toleration.key), text(&toleration.effect));
    let exists = toleration.operator.as_deref() == Some("Exists");
    (key == taint.key || (key.is_empty() && exists))
        && (effect.is_empty() || effect == taint.effect)
        && (exists || text(&toleration.value) == text(&taint.value))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use k8s_openapi::api::core::v1::PodStatus;
    use serde_json::Value;

    use super::*;
    use crate::base::reconcile::given::object;

    const SILENT: &str = "2026-01-01T00:00:00Z";

    fn node(ready: &str) -> Arc<Node> {
        object(json!({"metadata": {"name": "n"}, "spec": {"taints": [
                {"key": "node.kubernetes.io/unreachable", "effect": "NoSchedule"},
                {"key": "node.kubernetes.io/unreachable", "effect": "NoExecute", "timeAdded": SILENT}]},
            "status": {"conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": SILENT}]}}))
    }

    fn pod(tolerations: Value, more: Value) -> Arc<Pod> {
        let mut metadata = json!({"name": "p"});
        for (key, value) in more.as_object().into_iter().flatten() {
            metadata[key] = value.clone();
        }
        object(json!({"metadata": metadata, "spec": {"containers": [], "tolerations": tolerations}}))
    }

    fn after(seconds: i64) -> Timestamp {
        let start: Timestamp = SILENT.parse().unwrap();
        start.checked_add(SignedDuration::from_secs(seconds)).unwrap()
    }

    #[test]
    fn a_pod_leaves_when_what_it_tolerates_is_over() {
        let for_long = |seconds: Value| {
            json!([{"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute",
                "tolerationSeconds": seconds}])
        };
        let usual = pod(for_long(json!(300)), json!({}));
        assert_eq!(decide(&usual, &node("Unknown"), true, after(100)), Decision::Waits(Duration::from_secs(200)));
        assert_eq!(decide(&usual, &node("Unknown"), true, after(301)), Decision::Leaves);
        assert_eq!(decide(&usual, &node("Unknown"), false, after(301)), Decision::Waits(NO_READY_NODE_DELAY));
        assert_eq!(
            decide(&pod(for_long(json!(null)), json!({})), &node("Unknown"), true, after(9999)),
            Decision::Stays
        );
        assert_eq!(decide(&pod(json!([]), json!({})), &node("Unknown"), true, after(1)), Decision::Leaves);
    }

    #[test]
    fn the_first_node_that_is_back_drives_nobody_from_the_second() {
        let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": after(600)});
        let first: Arc<Node> = object(json!({"metadata": {"name": "m"}, "status": {"conditions": [ready]}}));
        assert!(!is_healthy_peer(&first, &node("Unknown"), after(601)));
        assert!(is_healthy_peer(&first, &node("Unknown"), after(631)));
    }

    #[test]
    fn nobody_waits_for_the_word_of_a_silent_node() {
        let deleted = pod(json!([]), json!({"deletionTimestamp": "2026-01-01T00:05:30Z"}));
        assert_eq!(decide(&deleted, &node("Unknown"), true, after(300)), Decision::IsLost);
        let patient = pod(json!([{"operator": "Exists"}]), json!({"deletionTimestamp": "2026-01-01T00:05:30Z"}));
        assert_eq!(decide(&patient, &node("Unknown"), true, after(300)), Decision::Waits(Duration::from_secs(30)));
        assert_eq!(decide(&patient, &node("Unknown"), true, after(331)), Decision::IsLost);
        assert_eq!(decide(&deleted, &node("False"), true, after(331)), Decision::Stays, "its agent lives and ends it");
        let mut failed = Pod::clone(&deleted);
        failed.status = Some(PodStatus { phase: Some("Failed".to_owned()), ..PodStatus::default() });
        assert_eq!(
            decide(&failed, &node("Unknown"), true, after(331)),
            Decision::IsLost,
            "its successor may need its name"
        );
        failed.metadata.deletion_timestamp = None;
        assert_eq!(decide(&failed, &node("Unknown"), true, after(331)), Decision::Stays);
    }

    #[test]
    fn a_taint_that_is_not_tolerated_drives_out_at_once() {
        let broken = |since: Value| -> Arc<Node> {
            let taint = json!({"key": "broken", "effect": "NoExecute", "timeAdded": since});
            object(json!({"metadata": {"name": "n"}, "spec": {"taints": [taint]},
                "status": {"conditions": [{"type": "Ready", "status": "True"}]}}))
        };
        let plain = pod(json!([]), json!({}));
        assert_eq!(decide(&plain, &broken(json!(SILENT)), true, after(0)), Decision::Leaves);
        assert_eq!(decide(&plain, &broken(json!(null)), true, after(0)), Decision::Stays, "nobody has said since when");
        let hardy = pod(json!([{"operator": "Exists"}]), json!({}));
        assert_eq!(decide(&hardy, &broken(json!(SILENT)), true, after(9999)), Decision::Stays);
        assert!(evicts_pods(&broken(json!(SILENT))) && evicts_pods(&node("Unknown")));
        assert!(!evicts_pods(&object::<Node>(json!({"metadata": {"name": "n"}}))));
    }

    #[test]
    fn ready_is_taken_back_once() {
        let with = |status: &str, at: &str| -> Arc<Pod> {
            let condition = json!({"type": "Ready", "status": status, "lastTransitionTime": at});
            object(json!({"metadata": {"name": "p"}, "status": {"conditions": [condition]}}))
        };
        let before = with("True", "2025-12-31T23:00:00Z");
        assert!(has_stale_ready(&before, &node("Unknown")));
        assert!(!has_stale_ready(&before, &node("True")));
        assert!(!has_stale_ready(&with("False", SILENT), &node("Unknown")));
        assert!(has_stale_ready(&with("True", "2026-01-01T00:00:09Z"), &node("Unknown")), "its node's clock was ahead");
    }
}
