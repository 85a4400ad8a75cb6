//! The VolumeSnapshot controller: creates a content per snapshot, calls the driver, and applies the deletion policy.
//!
//! It does the work of both Kubernetes' snapshot controller and the snapshotter sidecar. Contents for other drivers are
//! created and annotated too, for those drivers' sidecars.
//!
//! A missing content is never recreated, because it would capture the volume's current data. A content whose snapshot is
//! missing is kept, because it may have been imported from another cluster. The driver's snapshot is deleted only with its
//! VolumeSnapshot, or when a user deletes the content.

mod act;
mod content;
mod decide;
mod names;

pub(crate) use content::reconcile as reconcile_content;

use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, ReconcileResult};
use crate::storage::claim::source::{Origin, made_of};

/// Reconciles a snapshot.
pub(crate) async fn reconcile(context: &Context, namespace: &str, name: &str) -> ReconcileResult {
    let cache = &context.cache;
    let Some(snapshot) = cache.snapshot(namespace, name) else { return Ok(Verdict::Settled) };
    let content = cache.content(&snapshot.content_name());
    let source = snapshot.spec.source.persistent_volume_claim_name.as_deref();
    let claim = source.and_then(|source| cache.claim(namespace, source));
    let volume = source.and_then(|source| cache.volume_of(namespace, source));
    let restores = match &snapshot.metadata.deletion_timestamp {
        Some(deleted) => made_of(cache, namespace, &Origin::Snapshot(name.to_owned()), deleted),
        None => Vec::new(),
    };
    let classes = cache.snapshot_classes.state();
    let inputs = decide::Inputs {
        snapshot: &snapshot,
        content: content.as_deref(),
        classes: &classes,
        claim: claim.as_deref(),
        volume: volume.as_deref(),
        restores: &restores,
    };
    act::take(context, &snapshot, content.as_deref(), decide::decide(&inputs)).await
}
