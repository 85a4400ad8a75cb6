//! Snapshot groups in a run. An administrator creates and deletes them, and the leader aborts those that quiesce for too
//! long. The checkers use one cut time for all snapshots of a group.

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

/// How long the leader lets a snapshot quiesce before it aborts it.
const QUIESCE_TIMEOUT: Nanos = 3 * SECOND;
/// Number of snapshot groups to keep.
const MAX_GROUPS: usize = 2;

/// The snapshot groups of one run.
#[derive(Default)]
pub(crate) struct Groups {
    /// Snapshots that are quiescing.
    quiescing: BTreeMap<SnapId, Quiescing>,
    /// A snapshot group is being created.
    asked: bool,
    made: u64,
    living: Vec<u64>,
    /// A group to delete as soon as it is complete, before every client has learned of its completion.
    short_lived: Option<(u64, SnapId)>,
    /// For each snapshot, all snapshots of its group.
    together: BTreeMap<SnapId, Vec<(VolumeId, SnapId)>>,
}

/// The leader's state for one quiescing snapshot.
struct Quiescing {
    since: Nanos,
    /// Once every OSD has this epoch, clients that were fenced earlier cannot write.
    epoch: Epoch,
    /// The leader has declared that no other client can write.
    finished: bool,
}

impl Groups {
    /// The snapshots that were taken together with this one; itself where that is not known.
    pub(crate) fn with(&self, volume: VolumeId, snapshot: SnapId) -> Vec<(VolumeId, SnapId)> {
        self.together.get(&snapshot).cloned().unwrap_or_else(|| vec![(volume, snapshot)])
    }

    /// Records a new snapshot group, whose snapshots are deleted together.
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
    /// Occasionally creates or deletes a snapshot group, and aborts those that quiesce for too long.
    pub(crate) fn poll_groups(&mut self) {
        self.poll_quiescing();
        self.end_short_lived();
        if self.healed || !self.options.groups || !self.bus.rng.chance(60) {
            return;
        }
        if self.groups.living.len() >= MAX_GROUPS {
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

    /// Advances quiescing snapshots. Once earlier generations are fenced, the leader stops waiting for them. As in the
    /// daemon, it checks after every change.
    pub(crate) fn poll_quiescing(&mut self) {
        let awake = |(index, _): &(usize, &MetaHost)| !self.paused.contains_key(&Node::Meta(*index));
        let mut awake = self.metas.iter().enumerate().filter(awake);
        let Some(map) = awake.find_map(|(_, member)| member.knows()) else { return };
        let all =
            map.volumes.values().flat_map(|fence| fence.snapshots.iter().map(|(id, phase)| (*id, fence.pool, phase)));
        let quiescing: BTreeMap<SnapId, PoolId> =
            all.filter(|(_, _, phase)| **phase == SnapPhase::Halting).map(|(id, pool, _)| (id, pool)).collect();
        self.groups.quiescing.retain(|id, _| quiescing.contains_key(id));
        let mut finished = Vec::new();
        for (id, pool) in quiescing {
            let new = Quiescing { since: self.bus.now, epoch: map.epoch, finished: false };
            let one = self.groups.quiescing.entry(id).or_insert(new);
            if self.bus.now - one.since >= QUIESCE_TIMEOUT {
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

    /// A snapshot's cut time. For a group, the time at which the last client had quiesced.
    pub(crate) fn moment_of(&self, volume: VolumeId, snapshot: SnapId) -> Option<Nanos> {
        // A client that is ready for a later snapshot was also ready for the earlier ones at that time.
        let one = |(volume, snapshot)| self.taken.range((volume, snapshot)..=(volume, SnapId::HEAD)).next();
        let all = self.groups.with(volume, snapshot).into_iter().filter_map(one).map(|(_, at)| *at);
        one((volume, snapshot)).and_then(|_| all.max())
    }
}
