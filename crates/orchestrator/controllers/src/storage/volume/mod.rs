//! The PersistentVolume controller: maintains the phase (Available, Bound, Released) and applies the reclaim policy.

mod act;
mod decide;
pub(crate) mod names;

use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;

use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, ReconcileResult};

/// Reconciles a volume.
pub(crate) async fn reconcile(context: &Context, name: &str) -> ReconcileResult {
    let Some(volume) = context.cache.volume(name) else { return Ok(Verdict::Settled) };
    let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    let claim: Option<Arc<PersistentVolumeClaim>> = reference
        .and_then(|reference| context.cache.claim(reference.namespace.as_deref()?, reference.name.as_deref()?));
    let attachments = context.cache.attachments.state();
    let attached = attachments.iter().find(|one| one.spec.source.persistent_volume_name.as_deref() == Some(name));
    let inputs = decide::Inputs {
        volume: &volume,
        claim: claim.as_deref(),
        attached_to: attached.map(|one| one.spec.node_name.as_str()),
        driver: context.csi.known_driver().map(|driver| driver.name.as_str()),
    };
    act::take(context, &volume, decide::decide(&inputs)).await
}
