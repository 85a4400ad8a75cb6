//! Executes the step chosen for a claim.

use std::sync::Arc;
use std::time::Duration;

use cairn_events::{Severity, reference};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::ResourceExt;
use serde_json::{Value, json};

use super::decide::Step;
use super::names::{BIND_COMPLETED, PROTECTION, PROVISIONER, PROVISIONER_BETA, SELECTED_NODE};
use super::{attributes, expand, provision};
use crate::base::queue::Verdict;
use crate::base::reconcile::{
    Context, ReconcileError, ReconcileResult, patch, patch_status, with_finalizer, without_finalizers,
};
use crate::storage::volume::names::{BOUND_BY_CONTROLLER, PROVISIONED_BY};

/// Requeue delay for a claim that waits for something that no watch reports.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// Executes a step. A step that modifies the claim requeues it through the watch.
pub(crate) async fn take(context: &Context, claim: &Arc<PersistentVolumeClaim>, step: Step<'_>) -> ReconcileResult {
    let claims = context.within::<PersistentVolumeClaim>(&claim.namespace().unwrap_or_default());
    match step {
        Step::Rest => {}
        Step::Protect => {
            let change = json!({"metadata": {"finalizers": with_finalizer(claim.as_ref(), PROTECTION)}});
            patch(&claims, claim.as_ref(), change).await?;
        }
        Step::LetGo => remove_finalizers(context, claim).await?,
        Step::SetClass(name) => {
            patch(&claims, claim.as_ref(), json!({"spec": {"storageClassName": name}})).await?;
        }
        Step::Bind(volume) => bind(context, claim, volume).await?,
        Step::Lose(_) if has_its_volume(context, claim).await? => {}
        Step::Lose(message) => {
            patch_status(&claims, claim.as_ref(), json!({"status": {"phase": "Lost"}})).await?;
            context.record_event(claim.as_ref(), Severity::Warning, "ClaimLost", &message).await;
        }
        Step::Unselect => {
            patch(&claims, claim.as_ref(), json!({"metadata": {"annotations": {SELECTED_NODE: null}}})).await?;
        }
        Step::MeetDriver => match context.csi.driver().await {
            Ok(_) => return Ok(Verdict::After(Duration::ZERO)),
            Err(error) => {
                context.record_event(claim.as_ref(), Severity::Warning, "ProvisioningFailed", &error.message).await;
                return Err(error.into());
            }
        },
        Step::Announce(driver) => {
            let annotations = json!({PROVISIONER: driver, PROVISIONER_BETA: driver});
            patch(&claims, claim.as_ref(), json!({"metadata": {"annotations": annotations}})).await?;
        }
        Step::Provision(class) => {
            let volume = provision::provision(context, claim, class).await?;
            let message = format!("Successfully provisioned volume {}", volume.name_any());
            let told = context.record_event(claim.as_ref(), Severity::Normal, "ProvisioningSucceeded", &message);
            tokio::join!(bind(context, claim, &volume), told).0?;
        }
        Step::Expand(volume, to) => expand::expand(context, claim, volume, to).await?,
        Step::Modify(volume) => attributes::modify(context, claim, volume).await?,
        Step::Wait { severity, reason, message } => {
            context.record_event(claim.as_ref(), severity, reason, &message).await;
            return Ok(Verdict::After(RESYNC_INTERVAL));
        }
    }
    Ok(Verdict::Settled)
}

/// The volume cache may lag behind the claim cache. When it catches up, the claim is requeued.
async fn has_its_volume(context: &Context, claim: &PersistentVolumeClaim) -> Result<bool, ReconcileError> {
    let named = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
    let Some(name) = named.filter(|name| !name.is_empty()) else { return Ok(false) };
    let volume = context.cluster::<PersistentVolume>().get_opt(name).await?;
    Ok(volume.is_some_and(|volume| crate::storage::matching::is_for(&volume, claim)))
}

/// Removes the protection finalizer. Checks with the API server first, because the cache may miss a new pod.
async fn remove_finalizers(context: &Context, claim: &PersistentVolumeClaim) -> Result<(), ReconcileError> {
    let namespace = claim.namespace().unwrap_or_default();
    let pods = context.within::<k8s_openapi::api::core::v1::Pod>(&namespace).list(&Default::default()).await?;
    let name = claim.name_any();
    let used =
        pods.items.iter().filter(|pod| !crate::storage::ephemeral::is_in_the_way(claim, pod)).any(|pod| {
            !crate::base::cache::has_ended(pod) && crate::base::cache::claims_of(pod).any(|used| used == name)
        });
    if !used {
        provision::abandon(context, claim).await?;
        let claims = context.within::<PersistentVolumeClaim>(&namespace);
        let finalizers = without_finalizers(claim, &[PROTECTION]);
        patch(&claims, claim, json!({"metadata": {"finalizers": finalizers}})).await?;
    }
    Ok(())
}

/// Binds claim and volume: first the volume, so that no other claim can take it, then its phase, then the claim. Writes
/// already done are skipped, so the next reconcile completes an interrupted bind.
pub(crate) async fn bind(
    context: &Context,
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
) -> Result<(), ReconcileError> {
    let volumes = context.cluster::<PersistentVolume>();
    let mut volume = volume.clone();
    if let Some(change) = volume_side(claim, &volume) {
        volume = patch(&volumes, &volume, change).await?;
    }
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    if phase != Some("Bound") {
        let change = json!({"status": {"phase": "Bound", "message": null, "reason": null}});
        volume = patch_status(&volumes, &volume, change).await?;
    }
    let claims = context.within::<PersistentVolumeClaim>(&claim.namespace().unwrap_or_default());
    let mut claim = claim.clone();
    if let Some(change) = claim_side(&claim, &volume) {
        claim = patch(&claims, &claim, change).await?;
    }
    let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
    if phase != Some("Bound") {
        let spec = volume.spec.unwrap_or_default();
        let status = json!({"phase": "Bound", "accessModes": spec.access_modes, "capacity": spec.capacity,
            "currentVolumeAttributesClassName": spec.volume_attributes_class_name});
        patch_status(&claims, &claim, json!({"status": status})).await?;
    }
    Ok(())
}

/// The patch that the volume still needs, if any.
fn volume_side(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<Value> {
    let present = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    if present.is_some_and(|present| present.uid == claim.metadata.uid) {
        return None;
    }
    let mut change = json!({"spec": {"claimRef": reference(claim)}});
    if present.is_none() {
        change["metadata"] = json!({"annotations": {BOUND_BY_CONTROLLER: "yes"}});
    }
    Some(change)
}

/// The patch that the claim still needs, if any.
fn claim_side(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<Value> {
    let named = claim.spec.as_ref().and_then(|spec| spec.volume_name.clone()).filter(|name| !name.is_empty());
    let completed = claim.annotations().get(BIND_COMPLETED).is_some_and(|value| value == "yes");
    if named.is_some() && completed {
        return None;
    }
    let mut annotations = json!({BIND_COMPLETED: "yes"});
    if named.is_none() {
        annotations[BOUND_BY_CONTROLLER] = json!("yes");
    }
    if let Some(driver) = volume.annotations().get(PROVISIONED_BY) {
        annotations[PROVISIONER] = json!(driver);
    }
    Some(json!({"metadata": {"annotations": annotations}, "spec": {"volumeName": volume.name_any()}}))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::reconcile::given::object;

    #[test]
    fn each_side_says_only_what_it_lacks() {
        let claim: Arc<PersistentVolumeClaim> =
            object(json!({"metadata": {"name": "c", "namespace": "ns", "uid": "u"}, "spec": {}}));
        let free: Arc<PersistentVolume> = object(json!({"metadata": {"name": "v"}, "spec": {}}));
        let change = volume_side(&claim, &free).unwrap();
        assert_eq!(change["spec"]["claimRef"]["uid"], "u");
        assert_eq!(change["spec"]["claimRef"]["kind"], "PersistentVolumeClaim");
        assert_eq!(change["metadata"]["annotations"][BOUND_BY_CONTROLLER], "yes");
        let reserved: Arc<PersistentVolume> =
            object(json!({"metadata": {"name": "v"}, "spec": {"claimRef": {"name": "c", "namespace": "ns"}}}));
        assert!(volume_side(&claim, &reserved).unwrap().get("metadata").is_none(), "the admin tied them");
        let tied: Arc<PersistentVolume> = object(
            json!({"metadata": {"name": "v"}, "spec": {"claimRef": {"name": "c", "namespace": "ns", "uid": "u"}}}),
        );
        assert_eq!(volume_side(&claim, &tied), None);
        assert_eq!(claim_side(&claim, &tied).unwrap()["spec"]["volumeName"], "v");
        let done: Arc<PersistentVolumeClaim> = object(json!({
            "metadata": {"name": "c", "namespace": "ns", "annotations": {BIND_COMPLETED: "yes"}},
            "spec": {"volumeName": "v"}}));
        assert_eq!(claim_side(&done, &tied), None);
    }
}
