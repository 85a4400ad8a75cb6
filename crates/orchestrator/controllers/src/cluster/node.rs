//! Node lifecycle. A node that stops renewing its lease is tainted as unreachable. The taints keep new pods off it, and
//! `evict` removes existing pods when their tolerations expire. Memory or disk pressure only keeps new pods off.

use std::time::{Duration, Instant};

use cairn_events::Severity;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::{Patch, PatchParams};
use kube::runtime::reflector::ObjectRef;
use serde_json::{Value, json};

use crate::base::cache::NODE_LEASES;
use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, ReconcileResult, patch};

const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const NOT_READY: &str = "node.kubernetes.io/not-ready";
/// Pressure conditions and their taints.
const PRESSURES: [(&str, &str); 2] =
    [("MemoryPressure", "node.kubernetes.io/memory-pressure"), ("DiskPressure", "node.kubernetes.io/disk-pressure")];

/// What is to be done about a node.
#[derive(Debug, PartialEq)]
struct Step {
    /// Set its Ready condition to Unknown.
    silence: bool,
    /// Replace its taints with these.
    taints: Option<Vec<Taint>>,
}

/// Reconciles a node.
pub(crate) async fn reconcile(context: &Context, name: &str) -> ReconcileResult {
    let Some(node) = context.cache.node(name) else {
        context.heartbeats.lock().expect("heartbeat lock is not poisoned").remove(name);
        return Ok(Verdict::Settled);
    };
    let left = term_left(context, name).await?;
    let step = decide(&node, left.is_zero(), Timestamp::now());
    let nodes: Api<Node> = context.cluster();
    if step.silence {
        let change = Patch::Strategic(json!({"status": {"conditions": [condition()]}}));
        nodes.patch_status(name, &PatchParams::default(), &change).await?;
        let message = format!(
            "Node {name} status is now: NodeNotReady; its node agent stopped renewing its lease, start it again"
        );
        context.record_event(node.as_ref(), Severity::Warning, "NodeNotReady", &message).await;
    } else if let Some(taints) = step.taints {
        patch(&nodes, node.as_ref(), json!({"spec": {"taints": taints}})).await?;
    }
    Ok(if left.is_zero() { Verdict::Settled } else { Verdict::After(left) })
}

/// Time until the node's lease expires.
pub(crate) async fn term_left(context: &Context, name: &str) -> Result<Duration, kube::Error> {
    let left = |lease: Option<&Lease>| {
        let mut heartbeats = context.heartbeats.lock().expect("heartbeat lock is not poisoned");
        heartbeats.entry(name.to_owned()).or_default().left(lease, Instant::now())
    };
    match left(context.cache.leases.get(&ObjectRef::new(name).within(NODE_LEASES)).as_deref()) {
        // Our watch may be stale, or the API server down. In the latter case the node could not renew, so its timer restarts.
        Duration::ZERO => match context.within::<Lease>(NODE_LEASES).get_opt(name).await {
            Ok(lease) => Ok(left(lease.as_ref())),
            Err(error) => {
                context.heartbeats.lock().expect("heartbeat lock is not poisoned").remove(name);
                Err(error)
            }
        },
        some => Ok(some),
    }
}

fn condition() -> Value {
    let now = Timestamp::now();
    let message = "the node's agent stopped renewing its lease";
    json!({"type": "Ready", "status": "Unknown", "reason": "NodeStatusUnknown", "message": message,
        "lastTransitionTime": now, "lastHeartbeatTime": now})
}

fn decide(node: &Node, silent: bool, now: Timestamp) -> Step {
    let conditions = node.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let state = |kind: &str| conditions.iter().find(|one| one.type_ == kind).map_or("", |one| one.status.as_str());
    let ready = state("Ready");
    let mut wanted = match ready {
        "Unknown" => vec![(UNREACHABLE, "NoSchedule"), (UNREACHABLE, "NoExecute")],
        "False" => vec![(NOT_READY, "NoSchedule"), (NOT_READY, "NoExecute")],
        _ => Vec::new(),
    };
    let pressures = PRESSURES.into_iter().filter(|(condition, _)| state(condition) == "True");
    wanted.extend(pressures.map(|(_, key)| (key, "NoSchedule")));
    Step { silence: silent && ready != "Unknown", taints: taints(node, &wanted, now) }
}

/// The node's taints updated to include `wanted` (key and effect), or `None` if unchanged. Every NoExecute taint gets a
/// `timeAdded`, from which tolerations are counted.
fn taints(node: &Node, wanted: &[(&str, &str)], now: Timestamp) -> Option<Vec<Taint>> {
    let has = node.spec.as_ref().and_then(|spec| spec.taints.clone()).unwrap_or_default();
    let ours = |taint: &Taint| {
        let key = taint.key.as_str();
        key == UNREACHABLE || key == NOT_READY || PRESSURES.iter().any(|(_, pressure)| *pressure == key)
    };
    let holds = |taint: &Taint| wanted.iter().any(|(key, _)| taint.key == *key);
    let mut should: Vec<Taint> = has.iter().filter(|taint| !ours(taint) || holds(taint)).cloned().collect();
    for (key, effect) in wanted {
        if !should.iter().any(|taint| taint.key == *key && taint.effect == *effect) {
            should.push(Taint { key: (*key).to_owned(), effect: (*effect).to_owned(), ..Taint::default() });
        }
    }
    for taint in should.iter_mut().filter(|taint| taint.effect == "NoExecute") {
        taint.time_added.get_or_insert(Time(now));
    }
    (should != has).then_some(should)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::base::reconcile::given::object;

    fn node(ready: &str, taints: Value) -> Arc<Node> {
        object(
            json!({"metadata": {"name": "n", "creationTimestamp": "2026-01-01T00:00:00Z"}, "spec": {"taints": taints},
            "status": {"conditions": [{"type": "Ready", "status": ready}]}}),
        )
    }

    fn now() -> Timestamp {
        "2026-01-01T00:10:00Z".parse().unwrap()
    }

    #[test]
    fn a_stale_lease_silences_a_node_once() {
        assert!(!decide(&node("True", json!([])), false, now()).silence);
        assert!(decide(&node("True", json!([])), true, now()).silence);
        assert!(!decide(&node("Unknown", json!([])), true, now()).silence);
    }

    #[test]
    fn taints_follow_the_condition_and_leave_others_alone() {
        let other = json!({"key": "gpu", "effect": "NoSchedule"});
        let taints = |ready: &str, has: Value| {
            let step = decide(&node(ready, has), false, now());
            step.taints.map(|all| all.into_iter().map(|taint| taint.key).collect::<Vec<_>>())
        };
        assert_eq!(taints("True", json!([other])), None);
        assert_eq!(taints("Unknown", json!([other])).unwrap(), ["gpu", UNREACHABLE, UNREACHABLE]);
        let unreachable = json!({"key": UNREACHABLE, "effect": "NoSchedule"});
        let leave = json!({"key": UNREACHABLE, "effect": "NoExecute", "timeAdded": "2026-01-01T00:05:00Z"});
        assert_eq!(taints("Unknown", json!([unreachable, leave])), None, "patience goes on from when it began");
        assert_eq!(taints("False", json!([other, unreachable, leave])).unwrap(), ["gpu", NOT_READY, NOT_READY]);
        assert_eq!(taints("True", json!([other, unreachable, leave])).unwrap(), ["gpu"]);
    }

    #[test]
    fn a_node_that_is_short_of_something_keeps_new_pods_away() {
        let mut short = Node::clone(&node("True", json!([])));
        let full = json!([{"type": "Ready", "status": "True"}, {"type": "DiskPressure", "status": "True"},
            {"type": "MemoryPressure", "status": "False"}]);
        short.status.as_mut().unwrap().conditions = serde_json::from_value(full).unwrap();
        let taints = decide(&short, false, now()).taints.unwrap();
        let told: Vec<(&str, &str)> = taints.iter().map(|one| (one.key.as_str(), one.effect.as_str())).collect();
        assert_eq!(told, [("node.kubernetes.io/disk-pressure", "NoSchedule")]);
        short.spec.as_mut().unwrap().taints = Some(taints);
        assert_eq!(decide(&short, false, now()).taints, None);
        short.status = None;
        assert_eq!(decide(&short, false, now()).taints, Some(vec![]), "there is room again");
    }

    #[test]
    fn what_drives_pods_out_says_since_when() {
        let by_hand = json!([{"key": "broken", "effect": "NoExecute"}]);
        let taints = decide(&node("True", by_hand), false, now()).taints.unwrap();
        assert_eq!(taints[0].time_added, Some(Time(now())));
    }
}
