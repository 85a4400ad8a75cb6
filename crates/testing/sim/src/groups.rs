//! Groups of snapshots in a run: what an administrator and the leader do about them (take and delete some, give up what its
//! holders stand still for too long), and what the checkers know of them: one moment for all their snapshots.

use std::collections::BTreeMap;

use cairn_meta_core::fence_pending;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::{
    CreateSnapshotGroupRequest, DeleteSnapshotGroupRequest, FinishSnapshot, SnapshotGroup, SnapshotGroupRef, VolumeRef,
    snapshot_group_ref, volume_ref,
};
use cairn_types::map::SnapPhase;
use cairn_types::{Epoch, PoolId, SnapId, VolumeId};

use crate::bus::{Nanos, Node, SECOND};
use crate::meta::MetaHost;
use crate::plan::SHARED;
use crate::world::{Setup, World};

/// What the leader waits before it gives a snapshot up whose holders stand still.
const PATIENCE: Nanos = 3 * SECOND;
/// Groups that stay.
const LIVING: usize = 2;

/// See the file's head.
#[derive(Default)]
pub(crate) struct Groups {
    /// Those whose holders stand still.
    halting: BTreeMap<SnapId, Halting>,
    /// One is being taken.
    asked: bool,
    made: u64,
    living: Vec<u64>,
    /// One that goes as soon as it is complete, before everybody has heard that it is.
    short_lived: Option<(u64, SnapId)>,
    /// What was taken as of one moment with each.
    together: BTreeMap<SnapId, Vec<(VolumeId, SnapId)>>,
}

/// Since when the leader knows that its holders are to stand still, and what it does about it.
struct Halting {
    since: Nanos,
    /// Whoever was fenced before this map cannot write any more once every OSD knows it.
    epoch: Epoch,
    /// It has said that nobody else can write.
    finished: bool,
}

impl Groups {
    /// The snapshots that were taken together with this one; itself where that is not known.
    pub(crate) fn with(&self, volume: VolumeId, snapshot: SnapId) -> Vec<(VolumeId, SnapId)> {
        self.together.get(&snapshot).cloned().unwrap_or_else(|| vec![(volume, snapshot)])
    }

    /// A group is being taken: these go together or not at all.
    pub(crate) fn taken(&mut self, group: Option<SnapshotGroup>, short_lived: bool) {
        self.asked = false;
        let Some(group) = group else { return };
        match group.snapshots.first() {
            Some(first) if short_lived => self.short_lived = Some((group.id, SnapId(first.id))),
            _ => self.living.push(group.id),
        }
        let all: Vec<_> = group.snapshots.iter().map(|s| (VolumeId(s.volume), SnapId(s.id))).collect();
        self.together.extend(all.iter().map(|(_, id)| (*id, all.clone())));
    }
}

impl World {
    /// Now and then a group is taken or deleted; what halts for too long is given up.
    pub(crate) fn tend_groups(&mut self) {
        self.tend_halting();
        self.end_short_lived();
        if self.healed || !self.options.groups || !self.bus.rng.chance(60) {
            return;
        }
        if self.groups.living.len() >= LIVING {
            let oldest = self.groups.living.remove(0);
            self.delete_group(oldest);
        } else if let (false, Some(alone), Some(shared)) =
            (self.groups.asked, self.volumes.get(&0), self.volumes.get(&SHARED.0))
        {
            let by = |volume: &VolumeId| VolumeRef { by: Some(volume_ref::By::Id(volume.0)) };
            self.groups.made += 1;
            let request = CreateSnapshotGroupRequest {
                name: format!("group{}", self.groups.made),
                volumes: vec![by(alone), by(shared)],
                ..Default::default()
            };
            self.groups.asked = true;
            self.keeper.call(&mut self.bus, Payload::CreateSnapshotGroup(request), Setup::Group);
        }
    }

    fn delete_group(&mut self, id: u64) {
        let by = Some(snapshot_group_ref::By::Id(id));
        let request = DeleteSnapshotGroupRequest { mutation: None, group: Some(SnapshotGroupRef { by }) };
        self.keeper.call(&mut self.bus, Payload::DeleteSnapshotGroup(request), Setup::Other);
    }

    fn end_short_lived(&mut self) {
        let Some((group, first)) = self.groups.short_lived else { return };
        let map = self.newest_map();
        if map.volumes.values().any(|fence| fence.snapshots.get(&first) == Some(&SnapPhase::Halting)) {
            return;
        }
        self.groups.short_lived = None;
        self.delete_group(group);
    }

    /// Those whose holders stand still: once a fence holds against all earlier ones nobody else is waited for. As in the
    /// daemon, the leader looks whenever something has changed.
    pub(crate) fn tend_halting(&mut self) {
        let awake = |(index, _): &(usize, &MetaHost)| !self.paused.contains_key(&Node::Meta(*index));
        let mut awake = self.metas.iter().enumerate().filter(awake);
        let Some(map) = awake.find_map(|(_, member)| member.knows()) else { return };
        let all =
            map.volumes.values().flat_map(|fence| fence.snapshots.iter().map(|(id, phase)| (*id, fence.pool, phase)));
        let halting: BTreeMap<SnapId, PoolId> =
            all.filter(|(_, _, phase)| **phase == SnapPhase::Halting).map(|(id, pool, _)| (id, pool)).collect();
        self.groups.halting.retain(|id, _| halting.contains_key(id));
        let mut finished = Vec::new();
        for (id, pool) in halting {
            let new = Halting { since: self.bus.now, epoch: map.epoch, finished: false };
            let one = self.groups.halting.entry(id).or_insert(new);
            if self.bus.now - one.since >= PATIENCE {
                one.since = self.bus.now;
                self.bus.stats.sometimes("a snapshot of several holders is given up");
                finished.push(FinishSnapshot { snapshot: id.0, taken: false });
            } else if !one.finished && fence_pending(map, pool, one.epoch).holds() {
                one.finished = true;
                finished.push(FinishSnapshot { snapshot: id.0, taken: true });
            }
        }
        for finish in finished {
            self.keeper.call(&mut self.bus, Payload::FinishSnapshot(finish), Setup::Other);
        }
    }

    /// When a snapshot was taken: with a group, when the last of its holders had stopped.
    pub(crate) fn moment_of(&self, volume: VolumeId, snapshot: SnapId) -> Option<Nanos> {
        // Whoever is ready for a later snapshot was so for the earlier ones at that moment.
        let one = |(volume, snapshot)| self.taken.range((volume, snapshot)..=(volume, SnapId::HEAD)).next();
        let all = self.groups.with(volume, snapshot).into_iter().filter_map(one).map(|(_, at)| *at);
        one((volume, snapshot)).and_then(|_| all.max())
    }
}
