//! Maintains the number of pods that a ReplicaSet requests.
//!
//! Before creating or deleting a pod it lists the pods from the API server, so that a stale cache never causes an extra pod.

use std::sync::Arc;

use cairn_events::Severity;
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, PostParams};
use kube::core::Selector;
use kube::runtime::reflector::ObjectRef;
use kube::{Api, ResourceExt};
use serde_json::json;

use super::replicas::{self, Counts};
use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, ReconcileError, ReconcileResult, patch_status};
use crate::base::{children, owned};

/// The condition of a set whose pods cannot be made.
pub(super) const FAILURE: &str = "ReplicaFailure";
/// Maximum pods created or deleted per reconcile. The resulting watch events trigger the next one.
const MAX_PODS_PER_RECONCILE: usize = 500;
/// How many names to try when a name is taken.
const NAMES: u32 = 8;

/// Reconciles a ReplicaSet.
pub(crate) async fn reconcile(context: &Context, namespace: &str, name: &str) -> ReconcileResult {
    let Some(set) = context.cache.replica_sets.get(&ObjectRef::new(name).within(namespace)) else {
        return Ok(Verdict::Settled);
    };
    let Some(selector) = set.spec.as_ref().and_then(|spec| owned::selector(&spec.selector)) else {
        return Ok(Verdict::Settled);
    };
    let pods = owned::claim(context, &*set, &selector, context.cache.pods.state()).await?;
    let fits = replicas::active(pods.iter().map(Arc::as_ref)) == replicas::wanted(&set);
    if fits || set.metadata.deletion_timestamp.is_some() || context.cache.is_namespace_terminating(namespace) {
        let counts = replicas::count(&set, pods.iter().map(Arc::as_ref), Timestamp::now());
        return report(context, &set, counts, None).await;
    }
    // Read the pods first, so that the set is at least as new as the version that created them.
    let mut pods = newest(context, &set, &selector).await?;
    let live = context.within::<ReplicaSet>(namespace).get(name).await?;
    if live.metadata.uid != set.metadata.uid || live.metadata.deletion_timestamp.is_some() {
        return Ok(Verdict::Settled);
    }
    let outcome = keep(context, &live, &mut pods).await;
    let failure = outcome.as_ref().err().filter(|error| !error.is_gone()).map(ToString::to_string);
    let verdict = report(context, &live, replicas::count(&live, &pods, Timestamp::now()), failure).await?;
    outcome.map(|()| verdict)
}

/// Lists a set's pods from the API server.
async fn newest(context: &Context, set: &ReplicaSet, selector: &Selector) -> Result<Vec<Pod>, ReconcileError> {
    let pods = context.within::<Pod>(&set.namespace().unwrap_or_default());
    let selected = pods.list(&ListParams::default().labels_from(selector)).await?;
    Ok(selected.items.into_iter().filter(|pod| owned::is_of(&pod.metadata, &set.metadata)).collect())
}

/// Creates missing pods and deletes surplus ones, one at a time. After a crash, the successor's first request then repeats
/// this controller's last one.
async fn keep(context: &Context, set: &ReplicaSet, pods: &mut Vec<Pod>) -> Result<(), ReconcileError> {
    let api = context.within::<Pod>(&set.namespace().unwrap_or_default());
    let wanted = replicas::wanted(set);
    for _ in 0..MAX_PODS_PER_RECONCILE {
        if replicas::active(&*pods) >= wanted {
            break;
        }
        let pod = make(context, &api, set, pods).await?;
        pods.push(pod);
    }
    let surplus = replicas::active(&*pods).saturating_sub(wanted).min(MAX_PODS_PER_RECONCILE);
    let mut gone = Vec::new();
    for pod in replicas::victims(pods, surplus) {
        let name = pod.name_any();
        if children::remove(context, pod, None).await? {
            context.record_event(set, Severity::Normal, "SuccessfulDelete", &format!("Deleted pod: {name}")).await;
        }
        gone.push(name);
    }
    pods.retain(|pod| !gone.contains(&pod.name_any()));
    Ok(())
}

async fn make(context: &Context, api: &Api<Pod>, set: &ReplicaSet, pods: &[Pod]) -> Result<Pod, ReconcileError> {
    let mut attempt = 0;
    loop {
        let pod = replicas::next(set, pods, attempt);
        let name = pod.name_any();
        match api.create(&PostParams::default(), &pod).await {
            Ok(pod) => {
                context.record_event(set, Severity::Normal, "SuccessfulCreate", &format!("Created pod: {name}")).await;
                return Ok(pod);
            }
            Err(kube::Error::Api(status)) if status.reason == "AlreadyExists" && attempt < NAMES => {
                // Created by an earlier request and not seen until now.
                let there = api.get_opt(&name).await?;
                if let Some(pod) = there.filter(|pod| owned::is_of(&pod.metadata, &set.metadata)) {
                    return Ok(pod);
                }
                attempt += 1;
            }
            Err(error) => {
                let message = format!("Error creating: {error}");
                context.record_event(set, Severity::Warning, "FailedCreate", &message).await;
                return Err(error.into());
            }
        }
    }
}

/// Writes the status if it changed.
async fn report(context: &Context, set: &ReplicaSet, counts: Counts, failure: Option<String>) -> ReconcileResult {
    let before = set.status.clone().unwrap_or_default();
    let status = ReplicaSetStatus {
        replicas: counts.active,
        fully_labeled_replicas: Some(counts.labeled),
        ready_replicas: Some(counts.ready),
        available_replicas: Some(counts.available),
        observed_generation: set.metadata.generation,
        conditions: Some(conditions(&before, failure)),
        terminating_replicas: None,
    };
    if status != before {
        let sets = context.within::<ReplicaSet>(&set.namespace().unwrap_or_default());
        patch_status(&sets, set, json!({"status": status})).await?;
    }
    Ok(counts.next.map_or(Verdict::Settled, Verdict::After))
}

fn conditions(before: &ReplicaSetStatus, failure: Option<String>) -> Vec<ReplicaSetCondition> {
    let Some(message) = failure else { return Vec::new() };
    let known = before.conditions.iter().flatten().find(|one| one.type_ == FAILURE);
    let since = known.and_then(|one| one.last_transition_time.clone());
    vec![ReplicaSetCondition {
        type_: FAILURE.to_owned(),
        status: "True".to_owned(),
        reason: Some("FailedCreate".to_owned()),
        message: Some(message),
        last_transition_time: since.or_else(|| Some(Time(Timestamp::now()))),
    }]
}
