//! Counts a ReplicaSet's pods, picks which to delete, and names the next one. No I/O.

use std::cmp::Reverse;
use std::time::Duration;

use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Pod, PodCondition};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use super::suffix::letters;
use crate::base::cache::{has_ended, node_of};
use crate::base::children;

/// The annotation with which a user ranks pods for deletion.
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// Whether a pod counts as a replica. A finished or terminating pod needs a replacement.
pub(super) fn is_active(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_none() && !has_ended(pod)
}

/// The desired number of pods.
pub(super) fn wanted(set: &ReplicaSet) -> usize {
    let replicas = set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1);
    usize::try_from(replicas).unwrap_or(0)
}

/// How many pods count.
pub(super) fn active<'a>(pods: impl IntoIterator<Item = &'a Pod>) -> usize {
    pods.into_iter().filter(|pod| is_active(pod)).count()
}

fn ready(pod: &Pod) -> Option<&PodCondition> {
    let conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.into_iter().find(|one| one.type_ == "Ready" && one.status == "True")
}

fn since(condition: &PodCondition) -> Option<Timestamp> {
    condition.last_transition_time.as_ref().map(|time| time.0)
}

/// What a ReplicaSet's status counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    pub(super) active: i32,
    /// Those with every label of the template.
    pub(super) labeled: i32,
    pub(super) ready: i32,
    /// Those that have been ready for long enough.
    pub(super) available: i32,
    /// Time until the next pod becomes available.
    pub(super) next: Option<Duration>,
}

/// Counts the pods of a set.
pub(super) fn count<'a>(set: &ReplicaSet, pods: impl IntoIterator<Item = &'a Pod>, now: Timestamp) -> Counts {
    let spec = set.spec.as_ref();
    let seconds = spec.and_then(|spec| spec.min_ready_seconds).unwrap_or(0);
    let long_enough = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
    let template = spec.and_then(|spec| spec.template.as_ref()?.metadata.as_ref()?.labels.clone()).unwrap_or_default();
    let mut counts = Counts::default();
    for pod in pods.into_iter().filter(|pod| is_active(pod)) {
        counts.active += 1;
        counts.labeled += i32::from(template.iter().all(|(key, value)| pod.labels().get(key) == Some(value)));
        let Some(condition) = ready(pod) else { continue };
        counts.ready += 1;
        let age = since(condition).map(|at| Duration::try_from(now.duration_since(at)).unwrap_or_default());
        let left = long_enough.saturating_sub(age.unwrap_or_default());
        if left.is_zero() {
            counts.available += 1;
        } else {
            counts.next = Some(counts.next.map_or(left, |next| next.min(left)));
        }
    }
    counts
}

/// Picks `surplus` pods to delete: the least ready first, then the youngest.
pub(super) fn victims(pods: &[Pod], surplus: usize) -> Vec<&Pod> {
    let mut active: Vec<&Pod> = pods.iter().filter(|pod| is_active(pod)).collect();
    let crowd = |pod: &Pod| pods.iter().filter(|one| is_active(one) && node_of(one) == node_of(pod)).count();
    active.sort_by_cached_key(|pod| {
        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        let cost = pod.annotations().get(DELETION_COST).and_then(|cost| cost.parse::<i32>().ok()).unwrap_or(0);
        let restarts: i32 = pod
            .status
            .iter()
            .flat_map(|status| status.container_statuses.iter().flatten())
            .map(|container| container.restart_count)
            .sum();
        let works = (node_of(pod).is_some(), phase == Some("Running"), ready(pod).is_some());
        let born = pod.creation_timestamp().map(|time| time.0);
        let age = (Reverse(ready(pod).and_then(since)), Reverse(restarts), Reverse(born));
        (works, cost, Reverse(crowd(pod)), age, pod.name_any())
    });
    active.truncate(surplus);
    active
}

/// The next pod of a set. Its name is derived from the existing pods, including terminating ones. A controller that restarts
/// and decides from the same state therefore requests the same pod, not a second one. `attempt` varies the name if it is
/// taken.
pub(super) fn next(set: &ReplicaSet, pods: &[Pod], attempt: u32) -> Pod {
    let mut uids: Vec<String> = pods.iter().filter_map(ResourceExt::uid).collect();
    uids.sort();
    let of = (set.uid().unwrap_or_default(), set.metadata.generation.unwrap_or(0), attempt);
    let suffix = letters(&format!("{of:?} {uids:?}"), 5);
    // A pod's name is its host's name too, which has at most 63 characters.
    let prefix: String = format!("{}-", set.name_any()).chars().take(58).collect();
    let template = set.spec.as_ref().and_then(|spec| spec.template.clone()).unwrap_or_default();
    let mut pod = children::pod(set, &template, format!("{prefix}{suffix}"));
    pod.metadata.generate_name = Some(prefix);
    pod
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
    use serde_json::{Value, json};

    use super::*;
    use crate::base::owned;
    use crate::base::reconcile::given::object;

    fn set() -> Arc<ReplicaSet> {
        object(json!({"metadata": {"name": "web", "namespace": "ns", "uid": "s", "generation": 1},
            "spec": {"replicas": 3, "minReadySeconds": 10, "selector": {"matchLabels": {"app": "web"}},
                "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": []}}}}))
    }

    fn pod(name: &str, status: Value) -> Pod {
        let pod = json!({"metadata": {"name": name, "uid": name, "labels": {"app": "web"}}, "status": status,
            "spec": {"containers": [], "nodeName": "n1"}});
        serde_json::from_value(pod).unwrap()
    }

    fn ready_at(time: &str) -> Value {
        json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": time}]})
    }

    #[test]
    fn ready_is_not_yet_available() {
        let now: Timestamp = "2026-01-01T00:01:00Z".parse().unwrap();
        let mut leaving = pod("d", ready_at("2026-01-01T00:00:00Z"));
        leaving.metadata.deletion_timestamp = Some(Time(now));
        let pods = [
            pod("a", ready_at("2026-01-01T00:00:00Z")),
            pod("b", ready_at("2026-01-01T00:00:56Z")),
            pod("c", json!({"phase": "Pending"})),
            pod("e", json!({"phase": "Failed"})),
            leaving,
        ];
        let counts = count(&set(), &pods, now);
        let expect = Counts { active: 3, labeled: 3, ready: 2, available: 1, next: Some(Duration::from_secs(6)) };
        assert_eq!(counts, expect);
    }

    #[test]
    fn those_that_serve_least_go_first() {
        let mut cheap = pod("cheap", ready_at("2026-01-01T00:00:00Z"));
        cheap.annotations_mut().insert(DELETION_COST.to_owned(), "-1".to_owned());
        let pods = [
            pod("old", ready_at("2026-01-01T00:00:00Z")),
            pod("young", ready_at("2026-01-01T00:00:30Z")),
            cheap,
            pod("starting", json!({"phase": "Pending"})),
        ];
        let names: Vec<String> = victims(&pods, 3).into_iter().map(ResourceExt::name_any).collect();
        assert_eq!(names, ["starting", "cheap", "young"]);
    }

    #[test]
    fn the_same_picture_gives_the_same_pod() {
        let name = |pods: &[Pod], attempt| next(&set(), pods, attempt).name_any();
        let (a, b) = (pod("a", json!({})), pod("b", json!({})));
        assert_eq!(name(&[a.clone(), b.clone()], 0), name(&[b.clone(), a.clone()], 0));
        assert_ne!(name(std::slice::from_ref(&a), 0), name(&[a, b], 0));
        assert_ne!(name(&[], 0), name(&[], 1));
        let made = next(&set(), &[], 0);
        assert!(made.name_any().starts_with("web-") && made.name_any().len() == 9, "{}", made.name_any());
        assert_eq!(made.labels()["app"], "web");
        assert!(owned::is_of(&made.metadata, &set().metadata));
    }
}
