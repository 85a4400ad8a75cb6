//! Plans which pods of a StatefulSet to create and delete. No I/O.
//!
//! An ordered set takes one step at a time: a pod is created when all before it are available, and the highest ordinal is
//! deleted first. A parallel set creates and deletes all at once. In both, updates replace one pod at a time, from the
//! highest ordinal down to the partition.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use super::template::{REVISION, split};
use crate::base::cache::has_ended;

/// The input state for the plan.
pub(super) struct Inputs<'a> {
    pub(super) set: &'a StatefulSet,
    /// The pods that the set owns.
    pub(super) pods: &'a [Arc<Pod>],
    /// The revision that pods below the partition have.
    pub(super) current: &'a str,
    /// The revision of the template as it is now.
    pub(super) update: &'a str,
    pub(super) now: Timestamp,
}

/// What is to be done.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    /// Ordinals, and whether the pod is made from the newest revision.
    pub(super) create: Vec<(i32, bool)>,
    /// Ordinals.
    pub(super) delete: Vec<i32>,
    /// When a pod becomes available by time alone.
    pub(super) requeue_after: Option<Duration>,
}

/// The parts of a set's spec that the plan uses.
struct Shape {
    ordinals: Range<i32>,
    ordered: bool,
    rolling: bool,
    partition: i32,
    min_ready: Duration,
}

impl Shape {
    fn of(set: &StatefulSet) -> Self {
        let spec = set.spec.clone().unwrap_or_default();
        let start = spec.ordinals.and_then(|ordinals| ordinals.start).unwrap_or(0);
        let strategy = spec.update_strategy.unwrap_or_default();
        let partition = strategy.rolling_update.and_then(|rolling| rolling.partition).unwrap_or(0);
        Self {
            ordinals: start..start.saturating_add(spec.replicas.unwrap_or(1)),
            ordered: spec.pod_management_policy.as_deref() != Some("Parallel"),
            rolling: strategy.type_.as_deref() != Some("OnDelete"),
            partition: start.saturating_add(partition),
            min_ready: Duration::from_secs(spec.min_ready_seconds.unwrap_or(0).unsigned_abs().into()),
        }
    }
}

fn is_terminating(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

fn revision(pod: &Pod) -> &str {
    pod.labels().get(REVISION).map_or("", String::as_str)
}

/// Since when a pod is ready.
fn ready_since(pod: &Pod) -> Option<Timestamp> {
    let status = pod.status.as_ref().filter(|status| status.phase.as_deref() == Some("Running"))?;
    let ready = status.conditions.iter().flatten().find(|one| one.type_ == "Ready" && one.status == "True")?;
    Some(ready.last_transition_time.as_ref().map_or(Timestamp::MIN, |time| time.0))
}

/// How long until a ready pod counts as available; `None` for one that is not ready.
fn available_in(pod: &Pod, min_ready: Duration, now: Timestamp) -> Option<Duration> {
    let since = ready_since(pod).filter(|_| !is_terminating(pod))?;
    Some(min_ready.saturating_sub(Duration::try_from(now.duration_since(since)).unwrap_or_default()))
}

/// The pods by their ordinals.
pub(super) fn numbered(pods: &[Arc<Pod>]) -> BTreeMap<i32, &Arc<Pod>> {
    pods.iter().filter_map(|pod| Some((split(&pod.name_any())?.1, pod))).collect()
}

/// Makes the plan.
pub(super) fn plan(inputs: &Inputs<'_>) -> Plan {
    let (shape, pods) = (Shape::of(inputs.set), numbered(inputs.pods));
    let mut plan = Plan::default();
    for ordinal in shape.ordinals.clone() {
        if !plan_ordinal(inputs, &shape, &pods, ordinal, &mut plan) && shape.ordered {
            return plan;
        }
    }
    for (ordinal, pod) in pods.iter().rev().filter(|(ordinal, _)| !shape.ordinals.contains(*ordinal)) {
        if !is_terminating(pod) {
            plan.delete.push(*ordinal);
        }
        if shape.ordered {
            return plan;
        }
    }
    if shape.rolling {
        update(inputs, &shape, &pods, &mut plan);
    }
    plan
}

/// Plans one ordinal. Returns true if its pod is available.
fn plan_ordinal(
    inputs: &Inputs<'_>,
    shape: &Shape,
    pods: &BTreeMap<i32, &Arc<Pod>>,
    ordinal: i32,
    plan: &mut Plan,
) -> bool {
    let Some(pod) = pods.get(&ordinal) else {
        plan.create.push((ordinal, !shape.rolling || ordinal >= shape.partition));
        return false;
    };
    if is_terminating(pod) {
        return false;
    }
    match available_in(pod, shape.min_ready, inputs.now) {
        _ if has_ended(pod) => plan.delete.push(ordinal),
        Some(wait) if wait.is_zero() => return true,
        Some(wait) => plan.requeue_after = Some(plan.requeue_after.map_or(wait, |other| other.min(wait))),
        None if shape.ordered && is_stuck(inputs, shape, pods, ordinal) => plan.delete.push(ordinal),
        None => {}
    }
    false
}

/// Whether an outdated pod blocks an ordered set forever: it is the only unavailable pod, and the update that could fix it
/// would wait for it. (In Kubernetes, a user must delete such a pod.)
fn is_stuck(inputs: &Inputs<'_>, shape: &Shape, pods: &BTreeMap<i32, &Arc<Pod>>, ordinal: i32) -> bool {
    let outdated = shape.rolling && ordinal >= shape.partition && revision(pods[&ordinal]) != inputs.update;
    let well = |pod: &Pod| available_in(pod, shape.min_ready, inputs.now) == Some(Duration::ZERO);
    outdated && pods.iter().all(|(other, pod)| *other == ordinal || well(pod))
}

/// Replaces the last pod that has an old revision, if all after it are available.
fn update(inputs: &Inputs<'_>, shape: &Shape, pods: &BTreeMap<i32, &Arc<Pod>>, plan: &mut Plan) {
    for ordinal in shape.ordinals.clone().rev().take_while(|ordinal| *ordinal >= shape.partition) {
        let Some(pod) = pods.get(&ordinal).filter(|pod| !is_terminating(pod)) else { return };
        if revision(pod) != inputs.update {
            if !plan.delete.contains(&ordinal) {
                plan.delete.push(ordinal);
            }
            return;
        }
        if available_in(pod, shape.min_ready, inputs.now) != Some(Duration::ZERO) {
            return;
        }
    }
}

/// What the set's status should say.
pub(super) fn status(inputs: &Inputs<'_>) -> StatefulSetStatus {
    let shape = Shape::of(inputs.set);
    let count = |wanted: &dyn Fn(&Pod) -> bool| {
        i32::try_from(inputs.pods.iter().filter(|pod| wanted(pod)).count()).unwrap_or(i32::MAX)
    };
    let before = inputs.set.status.clone().unwrap_or_default();
    let replicas = count(&|_| true);
    let ready = count(&|pod| ready_since(pod).is_some());
    let updated = count(&|pod| !is_terminating(pod) && revision(pod) == inputs.update);
    let wanted = i32::try_from(shape.ordinals.len()).unwrap_or(i32::MAX);
    let complete = [replicas, ready, updated] == [wanted; 3];
    let current = if complete { inputs.update } else { inputs.current };
    StatefulSetStatus {
        observed_generation: inputs.set.metadata.generation,
        replicas,
        ready_replicas: Some(ready),
        available_replicas: Some(count(&|pod| available_in(pod, shape.min_ready, inputs.now) == Some(Duration::ZERO))),
        current_replicas: Some(count(&|pod| !is_terminating(pod) && revision(pod) == current)),
        updated_replicas: Some(updated),
        current_revision: Some(current.to_owned()),
        update_revision: Some(inputs.update.to_owned()),
        collision_count: Some(0),
        conditions: before.conditions,
    }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
