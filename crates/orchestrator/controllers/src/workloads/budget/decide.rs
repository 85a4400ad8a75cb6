//! Computes how many disruptions a budget allows, from its pods and their expected number. No I/O.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, OwnerReference, Time};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use crate::base::cache::has_ended;
use crate::base::owned;
use crate::workloads::percent::resolve;

/// An evicted pod that shows no deletion within this time is assumed not to have been deleted.
const DELETION_TIMEOUT: Duration = Duration::from_secs(120);
/// Requeue delay when a pod's controller is not in the cache yet.
const CONTROLLER_UNSEEN_DELAY: Duration = Duration::from_secs(10);
/// The condition that says whether any pod may be evicted.
const ALLOWED: &str = "DisruptionAllowed";

/// A controller's UID and desired replica count.
pub(super) type Size = (String, i32);

/// The result of evaluating a budget.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub(super) status: PodDisruptionBudgetStatus,
    /// Pods that were evicted but not deleted.
    pub(super) stayed: Vec<String>,
    /// When to reconcile again if nothing changes.
    pub(super) again: Option<Duration>,
}

/// Counts the pods that a budget selects. `size` returns a controller's desired replica count.
pub(super) fn decide(
    budget: &PodDisruptionBudget,
    pods: &[Arc<Pod>],
    size: impl Fn(&OwnerReference) -> Option<Size>,
    now: Timestamp,
) -> Outcome {
    let old = budget.status.clone().unwrap_or_default();
    let mut outcome = Outcome::default();
    let mut disrupted = BTreeMap::new();
    let mut healthy = 0;
    for pod in pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none()) {
        let name = pod.name_any();
        // A successor may have the name of a pod that was evicted.
        let born = pod.creation_timestamp();
        let evicted = old.disrupted_pods.as_ref().and_then(|pods| pods.get(&name));
        if let Some(at) = evicted.filter(|at| born.is_none_or(|born| born.0 <= at.0)) {
            let waited = Duration::try_from(now.duration_since(at.0)).unwrap_or_default();
            let left = DELETION_TIMEOUT.saturating_sub(waited);
            if !left.is_zero() {
                outcome.again = Some(outcome.again.map_or(left, |sooner| sooner.min(left)));
                disrupted.insert(name, at.clone());
                continue;
            }
            outcome.stayed.push(name);
        }
        healthy += i32::from(is_ready(pod));
    }
    let counted = count(budget, pods, size);
    let failure = counted.as_ref().err().cloned();
    if failure.is_some() {
        outcome.again =
            Some(outcome.again.map_or(CONTROLLER_UNSEEN_DELAY, |sooner| sooner.min(CONTROLLER_UNSEEN_DELAY)));
    }
    // While the expected number is unknown, every pod is needed.
    let (expected, desired) = counted.unwrap_or_else(|_| (present(pods), present(pods)));
    let allowed = if expected > 0 { (healthy - desired).max(0) } else { 0 };
    outcome.status = PodDisruptionBudgetStatus {
        conditions: Some(vec![condition(budget, &old, allowed, failure, now)]),
        current_healthy: healthy,
        desired_healthy: desired,
        disrupted_pods: (!disrupted.is_empty()).then_some(disrupted),
        disruptions_allowed: allowed,
        expected_pods: expected,
        observed_generation: budget.metadata.generation,
    };
    outcome
}

fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|one| one.type_ == "Ready" && one.status == "True")
}

/// Pods that have not ended.
fn present(pods: &[Arc<Pod>]) -> i32 {
    i32::try_from(pods.iter().filter(|pod| !has_ended(pod)).count()).unwrap_or(i32::MAX)
}

/// The expected number of pods, and how many must be healthy.
fn count(
    budget: &PodDisruptionBudget,
    pods: &[Arc<Pod>],
    size: impl Fn(&OwnerReference) -> Option<Size>,
) -> Result<(i32, i32), String> {
    let spec = budget.spec.clone().unwrap_or_default();
    match (spec.max_unavailable, spec.min_available) {
        (Some(away), _) => {
            let all = wanted(pods, size)?;
            Ok((all, (all - resolve(Some(&away), all, true)).max(0)))
        }
        (None, Some(IntOrString::Int(least))) => Ok((present(pods), least)),
        (None, Some(part)) => {
            let all = wanted(pods, size)?;
            Ok((all, resolve(Some(&part), all, true)))
        }
        // A budget with neither field allows no disruption.
        (None, None) => Ok((0, 0)),
    }
}

/// The expected number of pods, according to their controllers.
fn wanted(pods: &[Arc<Pod>], size: impl Fn(&OwnerReference) -> Option<Size>) -> Result<i32, String> {
    let unknown = |who: &str| {
        format!("{who} has no desired replica count: set the budget's minAvailable to an absolute number of pods")
    };
    let mut sizes = BTreeMap::new();
    for pod in pods {
        let Some(workload) = owned::controller(&pod.metadata) else {
            return Err(unknown(&format!("pod {}, which has no controller,", pod.name_any())));
        };
        let (uid, replicas) = size(workload).ok_or_else(|| unknown(&format!("{} {}", workload.kind, workload.name)))?;
        sizes.insert(uid, replicas);
    }
    Ok(sizes.into_values().sum())
}

fn condition(
    budget: &PodDisruptionBudget,
    old: &PodDisruptionBudgetStatus,
    allowed: i32,
    failure: Option<String>,
    now: Timestamp,
) -> Condition {
    let (status, reason) = match (&failure, allowed) {
        (Some(_), _) => ("False", "SyncFailed"),
        (None, 0) => ("False", "InsufficientPods"),
        (None, _) => ("True", "SufficientPods"),
    };
    let known = old.conditions.iter().flatten().find(|one| one.type_ == ALLOWED && one.status == status);
    Condition {
        last_transition_time: known.map_or(Time(now), |one| one.last_transition_time.clone()),
        message: failure.unwrap_or_default(),
        observed_generation: budget.metadata.generation,
        reason: reason.to_owned(),
        status: status.to_owned(),
        type_: ALLOWED.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::base::reconcile::given::object;

    const NOW: &str = "2026-01-01T00:10:00Z";

    fn pod(name: &str, ready: &str, workload: &str) -> Arc<Pod> {
        let owner =
            json!({"apiVersion": "apps/v1", "kind": workload, "name": "web", "uid": workload, "controller": true});
        object(
            json!({"metadata": {"name": name, "creationTimestamp": "2026-01-01T00:00:00Z", "ownerReferences": [owner]},
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]}}),
        )
    }

    fn budget(spec: Value, disrupted: Value) -> Arc<PodDisruptionBudget> {
        object(json!({"metadata": {"name": "web", "generation": 3}, "spec": spec, "status": {
            "disruptedPods": disrupted, "currentHealthy": 0, "desiredHealthy": 0, "disruptionsAllowed": 0,
            "expectedPods": 0}}))
    }

    fn reconcile(budget: &PodDisruptionBudget, pods: &[Arc<Pod>]) -> Outcome {
        // A DaemonSet says no number.
        let size = |workload: &OwnerReference| (workload.kind == "StatefulSet").then(|| (workload.uid.clone(), 5));
        decide(budget, pods, size, NOW.parse().unwrap())
    }

    /// `allowed: healthy of expected, desired`
    fn numbers(outcome: &Outcome) -> String {
        let status = &outcome.status;
        let (healthy, expected) = (status.current_healthy, status.expected_pods);
        format!("{}: {healthy} of {expected}, {}", status.disruptions_allowed, status.desired_healthy)
    }

    #[test]
    fn numbers_and_percentages() {
        let ready = ["a", "b", "c", "d"].map(|name| pod(name, "True", "StatefulSet"));
        let pods = [&ready[..], &[pod("e", "False", "StatefulSet")]].concat();
        for (spec, expect) in [
            (json!({"minAvailable": 3}), "1: 4 of 5, 3"),
            (json!({"minAvailable": 5}), "0: 4 of 5, 5"),
            (json!({"minAvailable": "50%"}), "1: 4 of 5, 3"),
            (json!({"maxUnavailable": 1}), "0: 4 of 5, 4"),
            (json!({"maxUnavailable": "30%"}), "1: 4 of 5, 3"),
            (json!({"maxUnavailable": 9}), "4: 4 of 5, 0"),
            (json!({}), "0: 4 of 0, 0"),
        ] {
            let outcome = reconcile(&budget(spec.clone(), json!({})), &pods);
            assert_eq!(numbers(&outcome), expect, "{spec}");
            assert_eq!((outcome.status.observed_generation, outcome.again), (Some(3), None));
        }
        assert_eq!(numbers(&reconcile(&budget(json!({"minAvailable": 0}), json!({})), &[])), "0: 0 of 0, 0");
    }

    #[test]
    fn who_was_evicted_is_gone_until_its_time_is_over() {
        let pods = ["a", "b", "c"].map(|name| pod(name, "True", "StatefulSet"));
        let spec = json!({"minAvailable": 1});
        let just = reconcile(
            &budget(spec.clone(), json!({"a": "2026-01-01T00:09:00Z", "gone": "2026-01-01T00:09:00Z"})),
            &pods,
        );
        assert_eq!((numbers(&just).as_str(), just.again), ("1: 2 of 3, 1", Some(Duration::from_secs(60))));
        let left: Vec<&String> = just.status.disrupted_pods.iter().flat_map(BTreeMap::keys).collect();
        assert_eq!(left, ["a"]);
        let long_ago = reconcile(&budget(spec.clone(), json!({"a": "2026-01-01T00:07:00Z"})), &pods);
        assert_eq!((numbers(&long_ago).as_str(), long_ago.stayed), ("2: 3 of 3, 1", vec!["a".to_owned()]));
        let successor = reconcile(&budget(spec, json!({"a": "2025-12-31T23:59:59Z"})), &pods);
        assert_eq!((numbers(&successor).as_str(), successor.stayed.len()), ("2: 3 of 3, 1", 0));
    }

    #[test]
    fn where_nobody_says_a_number_nobody_goes() {
        let pods = ["a", "b"].map(|name| pod(name, "True", "DaemonSet"));
        let outcome = reconcile(&budget(json!({"maxUnavailable": 1}), json!({})), &pods);
        assert_eq!((numbers(&outcome).as_str(), outcome.again), ("0: 2 of 2, 2", Some(CONTROLLER_UNSEEN_DELAY)));
        let condition = &outcome.status.conditions.as_ref().unwrap()[0];
        assert_eq!((condition.status.as_str(), condition.reason.as_str()), ("False", "SyncFailed"));
        assert!(condition.message.starts_with("DaemonSet web has no desired replica count"), "{}", condition.message);
        assert_eq!(numbers(&reconcile(&budget(json!({"minAvailable": 1}), json!({})), &pods)), "1: 2 of 2, 1");
    }

    #[test]
    fn what_was_said_is_not_said_again() {
        let pods = ["a", "b"].map(|name| pod(name, "True", "StatefulSet"));
        let mut budget = PodDisruptionBudget::clone(&budget(json!({"minAvailable": 1}), json!({})));
        let first = reconcile(&budget, &pods).status;
        assert_eq!(first.conditions.as_ref().unwrap()[0].reason, "SufficientPods");
        budget.status = Some(first.clone());
        let later = decide(&budget, &pods, |_| None, "2026-01-01T01:00:00Z".parse().unwrap());
        assert_eq!(later.status, first);
    }
}
