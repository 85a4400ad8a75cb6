//! Which objects must be looked at again when a snapshot, its content, its class or its claim changed.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;

use super::kinds::{VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent};
use crate::claim::source::{Origin, origin, waiting_for};
use crate::route::{Key, Routed};
use crate::world::World;

fn key(snapshot: &VolumeSnapshot) -> Key {
    Key::Snapshot(snapshot.namespace().unwrap_or_default(), snapshot.name_any())
}

fn all_snapshots(world: &World) -> Vec<Key> {
    world.snapshots.state().iter().map(|snapshot| key(snapshot)).collect()
}

fn all_contents(world: &World) -> Vec<Key> {
    world.contents.state().iter().map(|content| Key::Content(content.name_any())).collect()
}

/// A claim changed: snapshots that wait for its volume, and what it is made of or what is made of it.
pub(crate) fn touched_by(claim: &PersistentVolumeClaim, world: &World) -> Vec<Key> {
    let (namespace, name) = (claim.namespace().unwrap_or_default(), claim.name_any());
    let of_it = |snapshot: &VolumeSnapshot| {
        snapshot.metadata.namespace == claim.metadata.namespace
            && snapshot.spec.source.persistent_volume_claim_name.as_ref() == Some(&name)
            && !snapshot.is_taken()
    };
    let snapshots = world.snapshots.state();
    let mut keys: Vec<Key> =
        snapshots.iter().filter(|snapshot| of_it(snapshot)).map(|snapshot| key(snapshot)).collect();
    keys.extend(match origin(claim) {
        Ok(Some(Origin::Claim(source))) => Some(Key::Claim(namespace.clone(), source)),
        Ok(Some(Origin::Snapshot(source))) => Some(Key::Snapshot(namespace.clone(), source)),
        _ => None,
    });
    keys.extend(waiting_for(world, &namespace, &Origin::Claim(name)));
    keys
}

impl Routed for VolumeSnapshot {
    fn concerns(&self, world: &World) -> Vec<Key> {
        let namespace = self.namespace().unwrap_or_default();
        let mut keys = vec![key(self), Key::Content(self.content_name())];
        // The claim may wait to be deleted until it is taken.
        let source = self.spec.source.persistent_volume_claim_name.clone();
        keys.extend(source.map(|claim| Key::Claim(namespace.clone(), claim)));
        keys.extend(waiting_for(world, &namespace, &Origin::Snapshot(self.name_any())));
        keys
    }

    fn all(world: &World) -> Vec<Key> {
        [all_snapshots(world), all_contents(world), PersistentVolumeClaim::all(world)].concat()
    }
}

impl Routed for VolumeSnapshotContent {
    fn concerns(&self, _: &World) -> Vec<Key> {
        let reference = self.spec.volume_snapshot_ref.clone();
        let snapshot = Key::Snapshot(reference.namespace.unwrap_or_default(), reference.name.unwrap_or_default());
        vec![Key::Content(self.name_any()), snapshot]
    }

    fn all(world: &World) -> Vec<Key> {
        [all_snapshots(world), all_contents(world)].concat()
    }
}

impl Routed for VolumeSnapshotClass {
    fn concerns(&self, world: &World) -> Vec<Key> {
        let open = world.snapshots.state();
        open.iter().filter(|snapshot| !snapshot.is_ready()).map(|snapshot| key(snapshot)).collect()
    }

    fn all(world: &World) -> Vec<Key> {
        all_snapshots(world)
    }
}
