//! Clones, in some runs. A snapshot of the first volume is cloned, and then a snapshot of that clone. A dedicated client
//! overwrites inherited blocks, flattens the clones and finally releases their parents. Meanwhile the first volume grows.
//!
//! A clone's initial content has no writes in the history. A read of it counts as a read of the source snapshot, at the time
//! that snapshot was taken.

use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::{CreateVolumeRequest, ResizeVolumeRequest, SnapshotRef, VolumeRef, snapshot_ref, volume_ref};
use cairn_types::map::SnapPhase;
use cairn_types::{BLOCK_SIZE, SnapId, VolumeId};

use crate::check::linear::beginning;
use crate::client::BLOCKS;
use crate::encryption;
use crate::plan::ALONE;
use crate::world::{Setup, World};

/// Maximum length of the chain of clones.
const MAX_CLONES: usize = 2;

/// The clones of one run.
#[derive(Default)]
pub(crate) struct Clones {
    asked: bool,
    made: Vec<Made>,
    /// The newest clone is attached.
    held: bool,
    grown: bool,
}

/// A clone that was created, with its origin.
struct Made {
    volume: VolumeId,
    parent: VolumeId,
    snapshot: SnapId,
}

impl World {
    pub(crate) fn poll_clones(&mut self) {
        if !self.profile.clones || self.healed {
            return;
        }
        if self.bus.rng.chance(20) {
            self.grow();
        }
        let cloner = self.options.clients + 1;
        if let (false, Some(last)) = (self.clones.held, self.clones.made.last()) {
            let volume = last.volume;
            self.clients[cloner].release(&mut self.bus);
            if self.clients[cloner].is_detached() {
                self.clones.held = true;
                self.bus.stats.sometimes("a clone is held");
                self.clients[cloner].take(&mut self.bus, volume, false);
            }
        } else if !self.clones.asked && self.clones.made.len() < MAX_CLONES && self.bus.rng.chance(100) {
            self.clone_something();
        }
    }

    fn clone_something(&mut self) {
        let first = self.volumes.get(&ALONE.0).copied();
        let Some(parent) = self.clones.made.last().map(|last| last.volume).or(first) else { return };
        let fence = self.newest_map().volumes.get(&parent);
        let ready =
            fence.into_iter().flat_map(|fence| &fence.snapshots).filter(|(_, phase)| **phase == SnapPhase::Ready);
        let Some(snapshot) = ready.map(|(id, _)| *id).next_back() else { return };
        let request = CreateVolumeRequest {
            name: format!("clone{}", self.clones.made.len()),
            size: BLOCKS * u64::from(BLOCK_SIZE),
            source: Some(SnapshotRef { by: Some(snapshot_ref::By::Id(snapshot.0)) }),
            ..Default::default()
        };
        self.clones.asked = true;
        // The first volume may have key 1. A clone without a key of its own has its parent's.
        let next = self.clones.made.len() as u64 + 2;
        let key_id = if self.profile.encrypts && self.bus.rng.chance(700) { next } else { 0 };
        self.keeper.call(&mut self.bus, encryption::creation(request, key_id, 1..next), Setup::Clone(parent, snapshot));
    }

    /// Handles the reply to a clone request. The request fails if the snapshot was deleted meanwhile.
    pub(crate) fn cloned(&mut self, parent: VolumeId, snapshot: SnapId, answer: Option<Answer>) {
        self.clones.asked = false;
        if let Some(Answer::CreateVolume(reply)) = answer {
            let volume = VolumeId(reply.volume.map_or(0, |volume| volume.id));
            self.clones.made.push(Made { volume, parent, snapshot });
            self.clones.held = false;
        }
    }

    fn grow(&mut self) {
        let Some(volume) = self.volumes.get(&ALONE.0).copied() else { return };
        if self.profile.blocks < BLOCKS && !std::mem::replace(&mut self.clones.grown, true) {
            let by = Some(volume_ref::By::Id(volume.0));
            let size = BLOCKS * u64::from(BLOCK_SIZE);
            let request = ResizeVolumeRequest { mutation: None, volume: Some(VolumeRef { by }), size };
            self.keeper.call(&mut self.bus, Payload::ResizeVolume(request), Setup::Grown(volume));
        }
    }

    /// Adds inherited values to the histories of the clones and their parents, newest clone first.
    pub(crate) fn settle_inheritance(&mut self) {
        for Made { volume, parent, snapshot } in self.clones.made.iter().rev() {
            let Some(at) = self.moment_of(*parent, *snapshot) else { continue };
            for block in 0..BLOCKS {
                let Some(ops) = self.history.blocks.get(&(*volume, block)) else { continue };
                if let Some(value) = beginning(ops) {
                    self.history.had((*volume, block), value);
                    self.history.held((*parent, block), value, at);
                }
            }
        }
    }
}
