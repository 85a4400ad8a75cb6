//! The StatefulSet controller: pods with stable names and their own claims, created, updated and deleted in order.
//!
//! `plan` picks the pods to create and delete, `template` builds them, and `history` stores past templates. A claim outlives
//! its pod. Its owner references decide whether it also outlives the set or a scale-down: the garbage collector deletes it
//! with its last owner.

mod plan;
mod template;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cairn_events::Severity;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::reflector::ObjectRef;
use kube::{Api, Resource, ResourceExt};
use serde_json::json;

use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, ReconcileError, ReconcileResult, patch, patch_status};
use crate::base::{children, owned};

use crate::workloads::history::{History, history};
pub(crate) use template::split;

/// Requeue delay while an object of the same name is still terminating.
const PAUSE: Duration = Duration::from_secs(1);

/// Reconciles a StatefulSet.
pub(crate) async fn reconcile(context: &Context, namespace: &str, name: &str) -> ReconcileResult {
    let cache = &context.cache;
    let Some(set) = cache.stateful_sets.get(&ObjectRef::new(name).within(namespace)) else {
        return Ok(Verdict::Settled);
    };
    let Some(spec) = &set.spec else { return Ok(Verdict::Settled) };
    let Some(selector) = owned::selector(&spec.selector) else {
        return Ok(Verdict::Settled);
    };
    if set.metadata.deletion_timestamp.is_some() || cache.is_namespace_terminating(namespace) {
        return Ok(Verdict::Settled);
    }
    // Match pods by name, whatever created them: possibly an earlier set that was deleted without its pods.
    let mut pods = cache.pods.state();
    pods.retain(|pod| split(&pod.name_any()).is_some_and(|(of, _)| of == name));
    let pods = owned::claim(context, &*set, &selector, pods).await?;
    let said = set.status.as_ref().and_then(|status| status.current_revision.as_deref()).unwrap_or_default();
    let Some(history) = history(context, &*set, &spec.template, said).await? else { return Ok(Verdict::After(PAUSE)) };
    let inputs = plan::Inputs {
        set: &set,
        pods: &pods,
        current: &history.current.name,
        update: &history.update.name,
        now: Timestamp::now(),
    };
    let plan = plan::plan(&inputs);
    let mut again = plan.requeue_after;
    let numbered = plan::numbered(&pods);
    for (ordinal, pod) in &numbered {
        keep_claims(context, &set, pod, *ordinal).await?;
    }
    let gone = plan.delete.iter().filter_map(|ordinal| numbered.get(ordinal).copied().cloned());
    let gone: Vec<Arc<Pod>> = gone.collect();
    children::remove_all(context, &*set, &gone).await?;
    for (ordinal, newest) in plan.create {
        if !create(context, &set, &history, ordinal, newest).await? {
            again = Some(again.map_or(PAUSE, |other| other.min(PAUSE)));
        }
    }
    let status = plan::status(&inputs);
    if set.status.as_ref() != Some(&status) {
        patch_status(&context.within::<StatefulSet>(namespace), set.as_ref(), json!({"status": status})).await?;
    }
    let in_use: BTreeSet<&str> =
        pods.iter().filter_map(|pod| pod.labels().get(template::REVISION)).map(String::as_str).collect();
    history.forget(context, namespace, spec.revision_history_limit, &in_use).await?;
    Ok(again.map_or(Verdict::Settled, Verdict::After))
}

/// Creates an ordinal's claims, then its pod. Returns false while one of the names is taken.
async fn create(
    context: &Context,
    set: &StatefulSet,
    history: &History,
    ordinal: i32,
    newest: bool,
) -> Result<bool, ReconcileError> {
    if !make_claims(context, set, ordinal).await? {
        return Ok(false);
    }
    let revision = if newest { &history.update } else { &history.current };
    let pod = template::pod(set, &revision.template, &revision.name, ordinal);
    if children::make(context, set, &pod).await? {
        return Ok(true);
    }
    // Either our own pod, not yet in the cache, or an unrelated one.
    let name = pod.name_any();
    let there = context.within::<Pod>(&set.namespace().unwrap_or_default()).get_opt(&name).await?;
    let is_foreign =
        |pod: &Pod| !owned::is_of(&pod.metadata, &set.metadata) && pod.metadata.deletion_timestamp.is_none();
    if there.is_some_and(|pod| is_foreign(&pod)) {
        let message = format!(
            "pod {name} exists and does not belong to this StatefulSet; delete it, or give the set another name"
        );
        context.record_event(set, Severity::Warning, "FailedCreate", &message).await;
    }
    Ok(false)
}

/// Creates an ordinal's missing claims. Returns false if one is terminating or about to be garbage collected.
async fn make_claims(context: &Context, set: &StatefulSet, ordinal: i32) -> Result<bool, ReconcileError> {
    let namespace = set.namespace().unwrap_or_default();
    let mut ready = true;
    for (_, claim) in template::claims(set, ordinal) {
        match context.cache.claim(&namespace, &claim.name_any()) {
            Some(there) => ready &= there.metadata.deletion_timestamp.is_none() && !is_abandoned(context, &there),
            None => {
                children::make(context, set, &claim).await?;
            }
        }
    }
    Ok(ready)
}

/// Whether a claim is owned by a pod that is gone. It will be garbage collected and then recreated.
fn is_abandoned(context: &Context, claim: &PersistentVolumeClaim) -> bool {
    let namespace = claim.namespace().unwrap_or_default();
    claim.owner_references().iter().filter(|owner| owner.kind == "Pod").any(|owner| {
        let pod = context.cache.pods.get(&ObjectRef::new(&owner.name).within(&namespace));
        pod.is_none_or(|pod| pod.metadata.uid.as_ref() != Some(&owner.uid))
    })
}

/// Maintains an existing pod's claims: recreates one that was deleted while the pod waits for it, and sets the owners that
/// the retention policy requires.
async fn keep_claims(context: &Context, set: &StatefulSet, pod: &Pod, ordinal: i32) -> Result<(), ReconcileError> {
    let waits = pod.status.as_ref().is_none_or(|status| status.phase.as_deref() == Some("Pending"));
    if waits && pod.metadata.deletion_timestamp.is_none() {
        make_claims(context, set, ordinal).await?;
    }
    let namespace = set.namespace().unwrap_or_default();
    for (_, claim) in template::claims(set, ordinal) {
        let Some(claim) = context.cache.claim(&namespace, &claim.name_any()) else { continue };
        if let Some(owners) = owners(set, pod, ordinal, claim.owner_references()) {
            let api: Api<PersistentVolumeClaim> = context.within(&namespace);
            patch(&api, claim.as_ref(), json!({"metadata": {"ownerReferences": owners}})).await?;
        }
    }
    Ok(())
}

/// The claim's desired owners, if they differ from `has`: the set, a surplus pod, or none.
fn owners(set: &StatefulSet, pod: &Pod, ordinal: i32, has: &[OwnerReference]) -> Option<Vec<OwnerReference>> {
    let spec = set.spec.clone().unwrap_or_default();
    let policy = spec.persistent_volume_claim_retention_policy.unwrap_or_default();
    let start = spec.ordinals.and_then(|ordinals| ordinals.start).unwrap_or(0);
    let surplus = !(start..start.saturating_add(spec.replicas.unwrap_or(1))).contains(&ordinal);
    let with_pod = surplus && policy.when_scaled.as_deref() == Some("Delete");
    let with_set = !with_pod && policy.when_deleted.as_deref() == Some("Delete");
    let ours = [(set.owner_ref(&()), with_set), (pod.owner_ref(&()), with_pod)];
    let mut should = has.to_vec();
    for (owner, wanted) in ours {
        let Some(owner) = owner else { continue };
        let listed = should.iter().position(|one| one.uid == owner.uid);
        match (listed, wanted) {
            (None, true) => should.push(owner),
            (Some(at), false) => drop(should.remove(at)),
            _ => {}
        }
    }
    (should != has).then_some(should)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::base::reconcile::given::object;

    fn kinds(policy: Value, ordinal: i32, has: &[OwnerReference]) -> Option<Vec<String>> {
        let set = object::<StatefulSet>(json!({"metadata": {"name": "web", "uid": "s"}, "spec": {"replicas": 2,
            "selector": {}, "template": {}, "persistentVolumeClaimRetentionPolicy": policy}}));
        let pod = object::<Pod>(json!({"metadata": {"name": format!("web-{ordinal}"), "uid": "p"}}));
        owners(&set, &pod, ordinal, has).map(|owners| owners.into_iter().map(|owner| owner.kind).collect())
    }

    #[test]
    fn a_claim_goes_with_whom_the_policy_says() {
        let keep = json!({"whenDeleted": "Retain", "whenScaled": "Retain"});
        let scaled = json!({"whenDeleted": "Retain", "whenScaled": "Delete"});
        let both = json!({"whenDeleted": "Delete", "whenScaled": "Delete"});
        assert_eq!((kinds(keep.clone(), 0, &[]), kinds(keep.clone(), 2, &[])), (None, None));
        assert_eq!((kinds(scaled.clone(), 1, &[]), kinds(scaled, 2, &[])), (None, Some(vec!["Pod".to_owned()])));
        assert_eq!(kinds(both.clone(), 1, &[]), Some(vec!["StatefulSet".to_owned()]));
        let set = OwnerReference { kind: "StatefulSet".into(), uid: "s".into(), ..OwnerReference::default() };
        let has = std::slice::from_ref(&set);
        assert_eq!(kinds(both.clone(), 1, has), None);
        assert_eq!(kinds(both, 2, has), Some(vec!["Pod".to_owned()]));
        assert_eq!(kinds(keep, 1, has), Some(vec![]));
    }
}
