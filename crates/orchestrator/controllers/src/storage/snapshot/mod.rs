//! VolumeSnapshots: a content is made for each, its driver takes the snapshot, and both go as the deletion policy says.
//!
//! Elsewhere a snapshot controller and a sidecar of the driver share this work; here one process does both. Contents of
//! other drivers are made and marked all the same, for the sidecars of those drivers.
//!
//! A snapshot whose content is gone stays lost: another one would hold what the volume holds now, and not what it held then.
//! A content whose snapshot is gone stays too, because it may have been brought here from another cluster: what it stands for
//! is deleted only with a snapshot, or when somebody deletes the content himself.

mod act;
mod content;
mod decide;
mod names;

pub(crate) use content::look as look_at_content;

use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, Look};
use crate::storage::claim::source::{Origin, made_of};

/// Looks at a snapshot and takes the next step.
pub(crate) async fn look(context: &Context, namespace: &str, name: &str) -> Look {
    let world = &context.world;
    let Some(snapshot) = world.snapshot(namespace, name) else { return Ok(Verdict::Settled) };
    let content = world.content(&snapshot.content_name());
    let source = snapshot.spec.source.persistent_volume_claim_name.as_deref();
    let claim = source.and_then(|source| world.claim(namespace, source));
    let volume = source.and_then(|source| world.volume_of(namespace, source));
    let restores = match &snapshot.metadata.deletion_timestamp {
        Some(deleted) => made_of(world, namespace, &Origin::Snapshot(name.to_owned()), deleted),
        None => Vec::new(),
    };
    let classes = world.snapshot_classes.state();
    let facts = decide::Facts {
        snapshot: &snapshot,
        content: content.as_deref(),
        classes: &classes,
        claim: claim.as_deref(),
        volume: volume.as_deref(),
        restores: &restores,
    };
    act::take(context, &snapshot, content.as_deref(), decide::decide(&facts)).await
}
