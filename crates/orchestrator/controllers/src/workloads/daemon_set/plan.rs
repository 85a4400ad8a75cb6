//! Plans which pods of a DaemonSet to create and delete, from the set, the nodes and its pods. No I/O.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetSpec, DaemonSetStatus};
use k8s_openapi::api::core::v1::{Node, Pod, PodCondition, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use super::fit::{Place, place, tolerant};
use crate::base::cache::{has_ended, node_of};
use crate::base::children::digest;

/// The label with the hash of a pod's template.
pub(super) const REVISION: &str = "controller-revision-hash";
/// A pod that failed is replaced no sooner than this after it was made.
const RETRY: Duration = Duration::from_secs(10);

/// What is to be done.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) status: DaemonSetStatus,
    pub(super) remove: Vec<Arc<Pod>>,
    /// Nodes that get a new pod.
    pub(super) make: Vec<String>,
    /// When to reconcile again if nothing changes.
    pub(super) again: Option<Duration>,
}

/// Names a template by its contents.
pub(super) fn revision(template: &PodTemplateSpec) -> String {
    digest(&serde_json::to_string(template).unwrap_or_default())
}

/// Whether a node's new pod starts before its old one is deleted.
pub(super) fn surges(spec: &DaemonSetSpec) -> bool {
    let strategy = spec.update_strategy.as_ref().filter(|strategy| strategy.type_.as_deref() != Some("OnDelete"));
    let surge = strategy.and_then(|strategy| strategy.rolling_update.as_ref()?.max_surge.as_ref());
    surge.is_some_and(|surge| scaled(surge, 100) > 0)
}

/// A percentage is rounded up.
fn scaled(amount: &IntOrString, total: usize) -> usize {
    match amount {
        IntOrString::Int(count) => usize::try_from(*count).unwrap_or(0),
        IntOrString::String(text) => (total * text.trim_end_matches('%').parse().unwrap_or(0)).div_ceil(100),
    }
}

/// The node that a pod is for: the one it is on, or the one that its affinity names.
fn target(pod: &Pod) -> Option<&str> {
    node_of(pod).or_else(|| {
        let affinity = pod.spec.as_ref()?.affinity.as_ref()?.node_affinity.as_ref()?;
        let terms = &affinity.required_during_scheduling_ignored_during_execution.as_ref()?.node_selector_terms;
        terms.first()?.match_fields.as_ref()?.first()?.values.as_ref()?.first().map(String::as_str)
    })
}

fn is_leaving(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

fn ready_condition(pod: &Pod) -> Option<&PodCondition> {
    pod.status.as_ref()?.conditions.as_ref()?.iter().find(|one| one.type_ == "Ready" && one.status == "True")
}

/// Makes the plan.
pub(super) fn plan(set: &DaemonSet, nodes: &[Arc<Node>], pods: &[Arc<Pod>], now: Timestamp) -> Option<Plan> {
    let spec = set.spec.as_ref().filter(|_| set.metadata.deletion_timestamp.is_none())?;
    let revision = revision(&spec.template);
    let mut counting = Counting { spec, revision, now, plan: Plan::default(), old: Vec::new(), down: 0, starting: 0 };
    let wanted = tolerant(spec.template.spec.clone().unwrap_or_default());
    let mut by_node: BTreeMap<&str, Vec<&Arc<Pod>>> = BTreeMap::new();
    for pod in pods {
        by_node.entry(target(pod).unwrap_or_default()).or_default().push(pod);
    }
    let mut nodes: Vec<&Arc<Node>> = nodes.iter().collect();
    nodes.sort_by_key(|node| node.name_any());
    for node in nodes {
        let name = node.name_any();
        let here = by_node.remove(name.as_str()).unwrap_or_default();
        match place(&wanted, node) {
            Place::Run => counting.node(name, &here),
            Place::Keep => counting.plan.status.number_misscheduled += i32::from(!here.is_empty()),
            Place::Leave => {
                counting.plan.status.number_misscheduled += i32::from(!here.is_empty());
                counting.remove(&here);
            }
        }
    }
    // Their nodes are gone.
    for rest in by_node.into_values() {
        counting.remove(&rest);
    }
    let mut plan = counting.finish();
    plan.status.observed_generation = set.metadata.generation;
    Some(plan)
}

/// The plan under construction, with the counts that limit a rolling update.
struct Counting<'a> {
    spec: &'a DaemonSetSpec,
    revision: String,
    now: Timestamp,
    plan: Plan,
    /// Available pods of an older template.
    old: Vec<Arc<Pod>>,
    /// Nodes that should have a working pod and have none.
    down: usize,
    /// With `maxSurge`: nodes whose new pod does not work yet, beside an old one that does.
    starting: usize,
}

impl Counting<'_> {
    fn remove(&mut self, pods: &[&Arc<Pod>]) {
        self.plan.remove.extend(pods.iter().copied().filter(|pod| !is_leaving(pod)).cloned());
    }

    fn later(&mut self, wait: Duration) {
        self.plan.again = Some(self.plan.again.map_or(wait, |again| again.min(wait)));
    }

    /// A node that should have one pod.
    fn node(&mut self, name: String, here: &[&Arc<Pod>]) {
        self.plan.status.desired_number_scheduled += 1;
        if here.is_empty() || (surges(self.spec) && here.iter().all(|pod| is_leaving(pod))) {
            self.down += 1;
            self.plan.make.push(name);
            return;
        }
        self.plan.status.current_number_scheduled += 1;
        let (ended, mut alive): (Vec<&Arc<Pod>>, Vec<&Arc<Pod>>) =
            here.iter().copied().filter(|pod| !is_leaving(pod)).partition(|pod| has_ended(pod));
        for pod in ended {
            let wait = RETRY.saturating_sub(self.since(pod.creation_timestamp().map(|time| time.0)));
            if wait.is_zero() {
                self.remove(&[pod]);
            } else {
                self.later(wait);
            }
        }
        alive.sort_by_key(|pod| pod.creation_timestamp());
        let Some((&pod, surplus)) = alive.split_first() else {
            self.down += 1;
            return;
        };
        let is_old = |pod: &Pod| pod.labels().get(REVISION) != Some(&self.revision);
        let (old, new) =
            (alive.iter().copied().find(|pod| is_old(pod)), alive.iter().copied().find(|pod| !is_old(pod)));
        let is_old = is_old(pod);
        if let (Some(old), Some(new), true) = (old, new, surges(self.spec)) {
            alive.retain(|pod| !Arc::ptr_eq(pod, old) && !Arc::ptr_eq(pod, new));
            self.remove(&alive);
            return self.pair(old, new);
        }
        self.remove(surplus);
        let works = self.works(pod);
        self.plan.status.number_ready += i32::from(ready_condition(pod).is_some());
        *self.plan.status.updated_number_scheduled.get_or_insert(0) += i32::from(!is_old);
        match (works, is_old) {
            (true, true) => self.old.push(Arc::clone(pod)),
            (true, false) => {}
            (false, old) => {
                self.down += 1;
                // The pod is not available, so replacing it costs nothing.
                if old && self.rolls() {
                    self.remove(&[pod]);
                }
            }
        }
    }

    /// A node with an old and a new pod. It counts as updated once the old one is deleted.
    fn pair(&mut self, old: &Arc<Pod>, new: &Pod) {
        let (old_is_ready, new_works) = (ready_condition(old).is_some(), self.works(new));
        self.plan.status.number_ready += i32::from(old_is_ready || ready_condition(new).is_some());
        self.down += usize::from(!old_is_ready && !new_works);
        if old_is_ready && !new_works {
            self.starting += 1;
        } else {
            self.remove(&[old]);
        }
    }

    fn since(&self, then: Option<Timestamp>) -> Duration {
        then.map_or(Duration::MAX, |then| Duration::try_from(self.now.duration_since(then)).unwrap_or_default())
    }

    /// Whether a pod has been ready for long enough.
    fn works(&mut self, pod: &Pod) -> bool {
        let Some(ready) = ready_condition(pod) else { return false };
        let needed = Duration::from_secs(self.spec.min_ready_seconds.unwrap_or(0).try_into().unwrap_or(0));
        let wait = needed.saturating_sub(self.since(ready.last_transition_time.as_ref().map(|time| time.0)));
        if !wait.is_zero() {
            self.later(wait);
        }
        wait.is_zero()
    }

    /// Whether outdated pods are replaced automatically.
    fn rolls(&self) -> bool {
        self.spec.update_strategy.as_ref().and_then(|strategy| strategy.type_.as_deref()) != Some("OnDelete")
    }

    /// On how many nodes pods may be replaced at once.
    fn allowance(&self) -> usize {
        let rolling = self.spec.update_strategy.as_ref().and_then(|strategy| strategy.rolling_update.as_ref());
        let desired = usize::try_from(self.plan.status.desired_number_scheduled).unwrap_or(0);
        let most = rolling
            .and_then(|rolling| if surges(self.spec) { &rolling.max_surge } else { &rolling.max_unavailable }.as_ref());
        most.map_or(1, |most| scaled(most, desired))
    }

    fn finish(mut self) -> Plan {
        if surges(self.spec) {
            let more = self.allowance().saturating_sub(self.starting);
            self.plan.make.extend(self.old.iter().filter_map(|pod| target(pod)).map(str::to_owned).take(more));
        } else if self.rolls() {
            let more = self.allowance().saturating_sub(self.down);
            self.plan.remove.extend(self.old.drain(..).take(more));
        }
        let status = &mut self.plan.status;
        let down = i32::try_from(self.down).unwrap_or(i32::MAX);
        status.number_unavailable = Some(down);
        status.number_available = Some(status.desired_number_scheduled - down);
        status.updated_number_scheduled.get_or_insert(0);
        self.plan
    }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
