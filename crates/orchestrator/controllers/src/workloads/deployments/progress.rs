//! Computes a Deployment's status: replica counts and the conditions that `kubectl rollout status` reads. No I/O.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{Deployment, DeploymentCondition, DeploymentStatus, ReplicaSet};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;

use super::replica_set::FAILURE;
use super::rollout::Limits;

const AVAILABLE: &str = "Available";
const PROGRESSING: &str = "Progressing";

const COMPLETE: &str = "NewReplicaSetAvailable";
const TIMED_OUT: &str = "ProgressDeadlineExceeded";
const PAUSED: &str = "DeploymentPaused";

/// A condition's status, reason and message.
type ConditionState = (&'static str, String, String);

/// The status derived from the sets, and when it will change through time alone. `new` is the current template's set.
pub(super) fn status(
    deployment: &Deployment,
    sets: &[Arc<ReplicaSet>],
    new: Option<&ReplicaSet>,
    now: Timestamp,
) -> (DeploymentStatus, Option<Duration>) {
    let spec = deployment.spec.clone().unwrap_or_default();
    let before = deployment.status.clone().unwrap_or_default();
    let limits = Limits::of(&spec);
    let sum = |part: fn(&ReplicaSet) -> i32| -> i32 { sets.iter().map(|set| part(set)).sum() };
    let available = sum(|set| set.status.as_ref().and_then(|status| status.available_replicas).unwrap_or(0));
    let asked = sum(|set| set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(0));
    let mut status = DeploymentStatus {
        observed_generation: deployment.metadata.generation,
        replicas: Some(sum(running)),
        updated_replicas: Some(new.map_or(0, running)),
        ready_replicas: Some(sum(|set| set.status.as_ref().and_then(|status| status.ready_replicas).unwrap_or(0))),
        available_replicas: Some(available),
        unavailable_replicas: Some((asked - available).max(0)),
        collision_count: before.collision_count,
        conditions: None,
        terminating_replicas: None,
    };
    let enough = available >= limits.replicas - limits.unavailable;
    let mut conditions = vec![condition(&before, AVAILABLE, available_said(enough), now)];
    let mut again = None;
    // The longest deadline means none.
    if let Some(seconds) = spec.progress_deadline_seconds.filter(|seconds| *seconds < i32::MAX) {
        let deadline = SignedDuration::from_secs(seconds.into());
        let progressing = progress(deployment, &before, &status, new, (deadline, now));
        if progressing.status == "True" && progressing.reason.as_deref() != Some(COMPLETE) {
            let end = ends(&progressing, deadline);
            again = Some(Duration::try_from(end.duration_since(now)).unwrap_or_default() + Duration::from_secs(1));
        }
        conditions.push(progressing);
    }
    let troubles = sets.iter().flat_map(|set| set.status.iter().flat_map(|status| status.conditions.iter().flatten()));
    if let Some(trouble) = troubles.into_iter().find(|one| one.type_ == FAILURE && one.status == "True") {
        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        conditions.push(condition(&before, FAILURE, ("True", text(&trouble.reason), text(&trouble.message)), now));
    }
    status.conditions = Some(conditions);
    (status, again)
}

fn running(set: &ReplicaSet) -> i32 {
    set.status.as_ref().map_or(0, |status| status.replicas)
}

fn available_said(enough: bool) -> ConditionState {
    let (status, reason, message) = if enough {
        ("True", "MinimumReplicasAvailable", "Deployment has minimum availability.")
    } else {
        ("False", "MinimumReplicasUnavailable", "Deployment does not have minimum availability.")
    };
    (status, reason.to_owned(), message.to_owned())
}

fn known<'a>(before: &'a DeploymentStatus, kind: &str) -> Option<&'a DeploymentCondition> {
    before.conditions.iter().flatten().find(|one| one.type_ == kind)
}

/// Builds a condition, reusing the existing one if it is unchanged.
fn condition(
    before: &DeploymentStatus,
    kind: &str,
    (status, reason, message): ConditionState,
    now: Timestamp,
) -> DeploymentCondition {
    let there = known(before, kind);
    let same = |one: &&DeploymentCondition| {
        one.status == status && one.reason.as_ref() == Some(&reason) && one.message.as_ref() == Some(&message)
    };
    if let Some(same) = there.filter(same) {
        return same.clone();
    }
    let since = there.filter(|one| one.status == status).and_then(|one| one.last_transition_time.clone());
    DeploymentCondition {
        type_: kind.to_owned(),
        status: status.to_owned(),
        reason: Some(reason),
        message: Some(message),
        last_update_time: Some(Time(now)),
        last_transition_time: since.or(Some(Time(now))),
    }
}

fn ends(progressing: &DeploymentCondition, deadline: SignedDuration) -> Timestamp {
    let from = progressing.last_update_time.as_ref().map_or(Timestamp::MAX, |time| time.0);
    from.checked_add(deadline).unwrap_or(Timestamp::MAX)
}

/// The Progressing condition. It names its ReplicaSet, so a new template restarts the deadline.
fn progress(
    deployment: &Deployment,
    before: &DeploymentStatus,
    status: &DeploymentStatus,
    new: Option<&ReplicaSet>,
    (deadline, now): (SignedDuration, Timestamp),
) -> DeploymentCondition {
    let there = known(before, PROGRESSING);
    let reason = there.and_then(|one| one.reason.as_deref()).unwrap_or_default();
    let make_condition = |status, reason: &str, message: String| {
        condition(before, PROGRESSING, (status, reason.to_owned(), message), now)
    };
    let spec = deployment.spec.as_ref();
    let paused = spec.and_then(|spec| spec.paused) == Some(true);
    // Only a paused Deployment can lack a set for its template.
    let (Some(set), false) = (new.map(ResourceExt::name_any), paused) else {
        return make_condition("Unknown", PAUSED, "Deployment is paused".to_owned());
    };
    let wanted = Some(spec.and_then(|spec| spec.replicas).unwrap_or(1));
    if [status.replicas, status.updated_replicas, status.available_replicas].iter().all(|count| *count == wanted) {
        return make_condition("True", COMPLETE, format!("ReplicaSet \"{set}\" has successfully progressed."));
    }
    let named = format!("\"{set}\"");
    let ours = there.filter(|one| one.message.as_ref().is_some_and(|message| message.contains(&named)));
    let Some(there) = ours else {
        return make_condition("True", "NewReplicaSetCreated", format!("Created new replica set \"{set}\""));
    };
    // A pod that fails after the rollout has completed does not restart it.
    if reason == COMPLETE && status.replicas == status.updated_replicas {
        return there.clone();
    }
    let old = |status: &DeploymentStatus| status.replicas.unwrap_or(0) - status.updated_replicas.unwrap_or(0);
    let moved = status.updated_replicas > before.updated_replicas
        || status.ready_replicas > before.ready_replicas
        || status.available_replicas > before.available_replicas
        || old(status) < old(before);
    if moved || reason == COMPLETE {
        let mut moving = make_condition("True", "ReplicaSetUpdated", format!("ReplicaSet \"{set}\" is progressing."));
        moving.last_update_time = Some(Time(now));
        return moving;
    }
    if reason != TIMED_OUT && ends(there, deadline) <= now {
        return make_condition("False", TIMED_OUT, format!("ReplicaSet \"{set}\" has timed out progressing."));
    }
    there.clone()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::base::reconcile::given::object;

    fn at(seconds: i64) -> Timestamp {
        let start: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        start.checked_add(SignedDuration::from_secs(seconds)).unwrap()
    }

    fn set(name: &str, size: i32, available: i32) -> Arc<ReplicaSet> {
        object(json!({"metadata": {"name": name}, "spec": {"replicas": size, "selector": {}},
            "status": {"replicas": size, "readyReplicas": available, "availableReplicas": available}}))
    }

    /// A Deployment of two pods that must move within a minute.
    struct Scenario(Deployment);

    impl Scenario {
        fn new() -> Self {
            let spec = json!({"replicas": 2, "progressDeadlineSeconds": 60, "selector": {}, "template": {}});
            Self(serde_json::from_value(json!({"metadata": {"name": "web", "generation": 1}, "spec": spec})).unwrap())
        }

        /// The reason why it progresses or not, after `seconds`, when the last of `sets` is the new one.
        fn says(&mut self, seconds: i64, sets: &[Arc<ReplicaSet>]) -> String {
            let (status, again) = status(&self.0, sets, sets.last().map(Arc::as_ref), at(seconds));
            let progressing = known(&status, PROGRESSING).unwrap().clone();
            let waits = progressing.status == "True" && progressing.reason.as_deref() != Some(COMPLETE);
            assert_eq!(again.is_some(), waits, "the deadline is noticed without an event");
            self.0.status = Some(status);
            progressing.reason.unwrap()
        }
    }

    #[test]
    fn a_rollout_that_moves_and_one_that_does_not() {
        let mut scenario = Scenario::new();
        let one = |available| set("one", 2, available);
        assert_eq!(scenario.says(0, &[one(0)]), "NewReplicaSetCreated");
        assert_eq!(scenario.says(50, &[one(1)]), "ReplicaSetUpdated");
        assert_eq!(scenario.says(100, &[one(1)]), "ReplicaSetUpdated", "the minute counts from the last step");
        assert_eq!(scenario.says(105, &[one(2)]), COMPLETE);
        assert_eq!(scenario.says(999, &[one(1)]), COMPLETE, "a pod that fails later is no rollout");
        assert_eq!(scenario.says(999, &[one(2)]), COMPLETE);
        let broken = [one(2), set("two", 1, 0)];
        assert_eq!(scenario.says(1000, &broken), "NewReplicaSetCreated");
        assert_eq!(scenario.says(1059, &broken), "NewReplicaSetCreated");
        assert_eq!(scenario.says(1061, &broken), TIMED_OUT);
        assert_eq!(scenario.says(1062, &broken), TIMED_OUT);
        assert_eq!(scenario.says(1070, &[set("two", 0, 0), one(2)]), COMPLETE, "taken back");
    }

    #[test]
    fn a_paused_one_has_no_deadline() {
        let mut scenario = Scenario::new();
        assert_eq!(scenario.says(0, &[set("one", 2, 0)]), "NewReplicaSetCreated");
        scenario.0.spec.as_mut().unwrap().paused = Some(true);
        assert_eq!(scenario.says(999, &[set("one", 2, 0)]), PAUSED);
        scenario.0.spec.as_mut().unwrap().paused = None;
        assert_eq!(scenario.says(1000, &[set("one", 2, 0)]), "NewReplicaSetCreated", "the minute begins again");
    }

    #[test]
    fn numbers_and_availability() {
        let deployment = Scenario::new().0;
        let sets = [set("one", 2, 1), set("two", 1, 0)];
        let (status, _) = status(&deployment, &sets, Some(&sets[1]), at(0));
        let numbers = json!({"replicas": status.replicas, "updated": status.updated_replicas,
            "available": status.available_replicas, "unavailable": status.unavailable_replicas});
        assert_eq!(numbers, json!({"replicas": 3, "updated": 1, "available": 1, "unavailable": 2}));
        assert_eq!(known(&status, AVAILABLE).unwrap().status, "False");
        let told: Value = json!(status.conditions);
        assert_eq!(told.as_array().map(Vec::len), Some(2));
    }
}
