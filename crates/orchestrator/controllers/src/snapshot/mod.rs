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
mod kinds;
mod route;

use std::sync::Arc;

use kube::ResourceExt;
use kube::runtime::reflector::ObjectRef;

pub(crate) use content::look as look_at_content;
pub(crate) use kinds::{GROUP, VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent};
pub(crate) use route::touched_by;

use crate::claim::source::{Origin, made_of};
use crate::queue::Verdict;
use crate::reconcile::{Context, Look};
use crate::world::World;

/// Held by a snapshot until no claim is being made of it, and until its content is gone if that goes with it.
const FINALIZERS: [&str; 2] = [
    "snapshot.storage.kubernetes.io/volumesnapshot-as-source-protection",
    "snapshot.storage.kubernetes.io/volumesnapshot-bound-protection",
];
/// Held by a content until its driver has deleted what it stands for.
const CONTENT_FINALIZER: &str = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";
/// Tells a content, and the sidecar of its driver, that its snapshot is being deleted.
const BEING_DELETED: &str = "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted";
/// Marks the class of snapshots that name none.
const DEFAULT_CLASS: &str = "snapshot.storage.kubernetes.io/is-default-class";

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

/// Snapshots that are just being taken of a claim's volume.
pub(crate) fn taken_of(world: &World, namespace: &str, claim: &str) -> Vec<String> {
    let begun = |snapshot: &Arc<VolumeSnapshot>| {
        snapshot.metadata.namespace.as_deref() == Some(namespace)
            && snapshot.spec.source.persistent_volume_claim_name.as_deref() == Some(claim)
            && snapshot.metadata.deletion_timestamp.is_none()
            && snapshot.bound_to().is_some()
            && !snapshot.is_taken()
    };
    world.snapshots.state().iter().filter(|snapshot| begun(snapshot)).map(|snapshot| snapshot.name_any()).collect()
}

impl World {
    /// A snapshot by its name.
    pub(crate) fn snapshot(&self, namespace: &str, name: &str) -> Option<Arc<VolumeSnapshot>> {
        self.snapshots.get(&ObjectRef::new(name).within(namespace))
    }

    /// A snapshot's content by its name.
    pub(crate) fn content(&self, name: &str) -> Option<Arc<VolumeSnapshotContent>> {
        self.contents.get(&ObjectRef::new(name))
    }
}
