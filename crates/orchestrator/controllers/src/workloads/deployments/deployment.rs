//! Reconciles a Deployment one step at a time: creates a ReplicaSet for its template, then scales all its sets.
//!
//! Every write carries the resource version that it was based on, and a set is named after its template, so repeating a step
//! has no effect.

use std::sync::Arc;
use std::time::Duration;

use cairn_events::Severity;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentSpec, ReplicaSet};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::api::{DeleteParams, PostParams, Preconditions};
use kube::runtime::reflector::ObjectRef;
use serde_json::json;

use super::progress;
use super::revision::{self, DESIRED, REVISION};
use super::rollout::{self, Limits, Set};
use crate::base::cache::has_ended;
use crate::base::owned;
use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, ReconcileError, ReconcileResult, patch, patch_status};

/// Requeue delay while the cache catches up with a write.
const SOON: Duration = Duration::from_millis(20);

/// Reconciles a Deployment.
pub(crate) async fn reconcile(context: &Context, namespace: &str, name: &str) -> ReconcileResult {
    let cache = &context.cache;
    let Some(deployment) = cache.deployments.get(&ObjectRef::new(name).within(namespace)) else {
        return Ok(Verdict::Settled);
    };
    let Some(spec) = deployment.spec.as_ref() else { return Ok(Verdict::Settled) };
    let Some(selector) = owned::selector(&spec.selector) else { return Ok(Verdict::Settled) };
    if deployment.metadata.deletion_timestamp.is_some() || cache.is_namespace_terminating(namespace) {
        return Ok(Verdict::Settled);
    }
    let mut sets = owned::claim(context, &*deployment, &selector, cache.replica_sets.state()).await?;
    sets.sort_by_cached_key(|set| (set.creation_timestamp().map(|time| time.0), set.name_any()));
    let current = revision::current(&deployment, &sets);
    if current.is_none() && spec.paused != Some(true) {
        create(context, &deployment).await?;
        return Ok(Verdict::After(SOON));
    }
    let deployment = match current {
        Some(at) => number(context, &deployment, &mut sets, at).await?,
        None => Arc::clone(&deployment),
    };
    let sizes = sizes(context, spec, &sets, current);
    for (set, size) in sets.iter_mut().zip(sizes) {
        resize(context, &deployment, set, size).await?;
    }
    let again = report(context, &deployment, &sets, current).await?;
    if let Some(at) = current {
        forget(context, &deployment, &sets, at).await?;
    }
    Ok(again.map_or(Verdict::Settled, Verdict::After))
}

/// The next size of each set.
fn sizes(context: &Context, spec: &DeploymentSpec, sets: &[Arc<ReplicaSet>], current: Option<usize>) -> Vec<i32> {
    let limits = Limits::of(spec);
    let numbers: Vec<Set> = sets
        .iter()
        .map(|set| Set {
            size: size(set),
            available: set.status.as_ref().and_then(|status| status.available_replicas).unwrap_or(0),
        })
        .collect();
    // A set that has pods remembers how many the Deployment asked for then.
    let rescaled = sets.iter().any(|set| size(set) > 0 && desired(set).is_some_and(|then| then != limits.replicas));
    let several = numbers.iter().filter(|set| set.size > 0).count() > 1;
    match current {
        _ if spec.paused == Some(true) => {
            let changed = rescaled || (limits.replicas > 0 && numbers.iter().all(|set| set.size == 0));
            if changed {
                rollout::share(limits, &numbers, current)
            } else {
                numbers.iter().map(|set| set.size).collect()
            }
        }
        Some(new) if limits.recreate => {
            let old =
                |owner: &str| sets.iter().enumerate().any(|(at, set)| at != new && set.uid().as_deref() == Some(owner));
            let runs =
                context.cache.pods.state().iter().any(|pod| {
                    !has_ended(pod) && owned::controller(&pod.metadata).is_some_and(|owner| old(&owner.uid))
                });
            rollout::recreate(limits, &numbers, new, runs)
        }
        Some(new) if rescaled && several => rollout::share(limits, &numbers, Some(new)),
        Some(new) => rollout::roll(limits, &numbers, new),
        None => numbers.iter().map(|set| set.size).collect(),
    }
}

fn size(set: &ReplicaSet) -> i32 {
    set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1)
}

fn desired(set: &ReplicaSet) -> Option<i32> {
    set.annotations().get(DESIRED)?.parse().ok()
}

async fn resize(
    context: &Context,
    deployment: &Deployment,
    set: &mut Arc<ReplicaSet>,
    to: i32,
) -> Result<(), ReconcileError> {
    let replicas = deployment.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1);
    let from = size(set);
    if from == to && (to == 0 || desired(set) == Some(replicas)) {
        return Ok(());
    }
    let annotations = json!({DESIRED: replicas.to_string()});
    let change = json!({"metadata": {"annotations": annotations}, "spec": {"replicas": to}});
    let sets = context.within::<ReplicaSet>(&set.namespace().unwrap_or_default());
    *set = Arc::new(patch(&sets, &**set, change).await?);
    if from != to {
        let way = if to > from { "up" } else { "down" };
        let message = format!("Scaled {way} replica set {} from {from} to {to}", set.name_any());
        context.record_event(deployment, Severity::Normal, "ScalingReplicaSet", &message).await;
    }
    Ok(())
}

/// Creates the ReplicaSet for the current template.
async fn create(context: &Context, deployment: &Deployment) -> Result<(), ReconcileError> {
    let set = revision::new_set(deployment);
    let sets = context.within::<ReplicaSet>(&deployment.namespace().unwrap_or_default());
    match sets.create(&PostParams::default(), &set).await {
        Err(kube::Error::Api(status)) if status.reason == "AlreadyExists" => {}
        Err(error) => {
            let message = format!("Failed to create new replica set \"{}\": {error}", set.name_any());
            context.record_event(deployment, Severity::Warning, "ReplicaSetCreateError", &message).await;
            return Err(error.into());
        }
        Ok(_) => return Ok(()),
    }
    let there = sets.get(&set.name_any()).await?;
    let ours = owned::is_of(&there.metadata, &deployment.metadata);
    if ours && revision::current(deployment, &[Arc::new(there)]).is_some() {
        return Ok(());
    }
    // The name belongs to another template or owner. Raising the collision count yields a new name.
    let collisions = deployment.status.as_ref().and_then(|status| status.collision_count).unwrap_or(0) + 1;
    let deployments = context.within::<Deployment>(&deployment.namespace().unwrap_or_default());
    patch_status(&deployments, deployment, json!({"status": {"collisionCount": collisions}})).await?;
    Ok(())
}

/// Sets the revision and inherited annotations on the current set, and the revision on the Deployment.
async fn number(
    context: &Context,
    deployment: &Arc<Deployment>,
    sets: &mut [Arc<ReplicaSet>],
    at: usize,
) -> Result<Arc<Deployment>, ReconcileError> {
    let namespace = deployment.namespace().unwrap_or_default();
    let set = Arc::clone(&sets[at]);
    let annotations = revision::annotations(deployment, sets, at);
    let number = annotations.get(REVISION).cloned().unwrap_or_else(|| revision::revision(&set).to_string());
    let seconds = |seconds: Option<i32>| seconds.unwrap_or(0);
    let wanted = seconds(deployment.spec.as_ref().and_then(|spec| spec.min_ready_seconds));
    let differs = seconds(set.spec.as_ref().and_then(|spec| spec.min_ready_seconds)) != wanted;
    if !annotations.is_empty() || differs {
        let mut change = json!({"metadata": {"annotations": annotations}});
        if differs {
            change["spec"] = json!({"minReadySeconds": wanted});
        }
        sets[at] = Arc::new(patch(&context.within::<ReplicaSet>(&namespace), &*set, change).await?);
    }
    if deployment.annotations().get(REVISION) == Some(&number) {
        return Ok(Arc::clone(deployment));
    }
    let change = json!({"metadata": {"annotations": {REVISION: number}}});
    Ok(Arc::new(patch(&context.within::<Deployment>(&namespace), &**deployment, change).await?))
}

/// Writes the status if it changed. Returns when it will next change through time alone.
async fn report(
    context: &Context,
    deployment: &Deployment,
    sets: &[Arc<ReplicaSet>],
    current: Option<usize>,
) -> Result<Option<Duration>, ReconcileError> {
    let new = current.map(|at| &*sets[at]);
    let (status, again) = progress::status(deployment, sets, new, Timestamp::now());
    if deployment.status.as_ref() != Some(&status) {
        let deployments = context.within::<Deployment>(&deployment.namespace().unwrap_or_default());
        patch_status(&deployments, deployment, json!({"status": status})).await?;
    }
    Ok(again)
}

/// Deletes the sets beyond the history that is kept.
async fn forget(
    context: &Context,
    deployment: &Deployment,
    sets: &[Arc<ReplicaSet>],
    at: usize,
) -> Result<(), ReconcileError> {
    let api = context.within::<ReplicaSet>(&deployment.namespace().unwrap_or_default());
    for set in revision::forgotten(deployment, sets, at) {
        let exactly = Preconditions { uid: set.uid(), resource_version: set.resource_version() };
        match api.delete(&set.name_any(), &DeleteParams::background().preconditions(exactly)).await {
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            other => drop(other?),
        }
    }
    Ok(())
}
