//! How snapshots are taken. Each gets its number and stands in the map; whoever may write to its volume finishes what it has
//! under way, and says so. Whoever comes or goes meanwhile ends it: what a fenced holder has under way nobody can wait for.
//! Where an earlier holder may still write a fence has to hold, which is for the leader to find out.
//!
//! - *Taking*: there is one holder. It goes on at once, with the new context, and the snapshot is complete when it has said so.
//! - *Halting*: there are several holders, of one volume that is shared or of a group of volumes. What one of them writes
//!   after it has finished could be the reason of what another one still writes before; so each stands still until all
//!   have finished. Then, in one command, all their snapshots are complete, and only with that do the holders get the
//!   new context. Until then none has written with it: where it comes to nothing, all go on as if nothing had been.

use cairn_proto::convert::{attach_mode_from, snap_phase, snapshot_mark};
use cairn_proto::meta::{
    CreateSnapshotReply, CreateSnapshotRequest, ErrorCode, FinishSnapshot, FinishSnapshotReply, ReportDrainedReply,
    ReportDrainedRequest, Snapshot, SnapshotRecord, VolumeRecord, VolumeRef, volume_ref,
};
use cairn_types::map::SnapPhase;
use cairn_types::volume::AttachMode;
use cairn_types::{SnapId, VolumeId};

use super::{certain, group, id_of, set_mark, set_phase, shown, volume_of, volume_record, was_held};
use crate::machine::{Machine, Turn};
use crate::planted::{Bug, planted};
use crate::refusal::{Outcome, Refusal};
use crate::state::StateRead;
use crate::volume::{called, required};
use crate::{keys, record};

/// The most snapshots of one volume, those on their way included: all of them are in the map.
const SNAPSHOTS: usize = 512;

/// A volume of which a snapshot can be taken.
pub(super) struct Source {
    pub(super) record: VolumeRecord,
    /// The generations that may write.
    writers: Vec<u64>,
    /// More than one may.
    shared: bool,
}

impl Source {
    pub(super) fn of(state: &dyn StateRead, by: Option<&VolumeRef>) -> Outcome<Self> {
        let record = required(state, by)?;
        let volume = crate::volume::shown(&record);
        if volume.restoring != 0 {
            return Err(crate::attach::half_restored(state, &record).into());
        }
        if record.snapshots.len() >= SNAPSHOTS {
            let message =
                format!("{} has {SNAPSHOTS} snapshots, those that are being deleted included", called(&record));
            return Err(Refusal::precondition(message).remedy("delete some, and wait until they have gone").into());
        }
        let (mut writers, mut shared) = (Vec::new(), false);
        for holder in &volume.attachments {
            let mode = attach_mode_from(holder.mode)?;
            if mode != AttachMode::ReadOnly {
                writers.push(holder.generation);
            }
            shared |= mode == AttachMode::Shared;
        }
        Ok(Self { record, writers, shared })
    }

    pub(super) fn id(&self) -> VolumeId {
        VolumeId(self.record.volume.as_ref().map_or(0, |volume| volume.id))
    }
}

/// Whether a volume is the one that is meant. It may be deleted by now.
pub(super) fn is_meant(snapshot: &Snapshot, by: Option<&VolumeRef>) -> bool {
    match by.and_then(|by| by.by.as_ref()) {
        Some(volume_ref::By::Id(id)) => *id == snapshot.volume,
        Some(volume_ref::By::Name(name)) => *name == snapshot.volume_name,
        None => false,
    }
}

/// What is taken as of one moment with this snapshot, itself included.
fn together(snapshot: &SnapshotRecord) -> Vec<SnapId> {
    match snapshot.together.as_slice() {
        [] => vec![id_of(snapshot)],
        all => all.iter().map(|id| SnapId(*id)).collect(),
    }
}

/// Nothing is waited for any more. The volume may have grown since the snapshot was asked for, and what was written there is
/// in it. Neither record is written.
fn complete(snapshot: &mut SnapshotRecord, volume: &mut VolumeRecord) {
    set_phase(snapshot, SnapPhase::Ready);
    set_mark(volume, id_of(snapshot), SnapPhase::Ready);
    snapshot.unfenced = false;
    snapshot.together.clear();
    snapshot.snapshot.get_or_insert_default().size = volume.volume.as_ref().map_or(0, |volume| volume.size);
}

impl Machine {
    pub(crate) fn create_snapshot(
        &mut self,
        turn: &mut Turn<'_>,
        request: CreateSnapshotRequest,
    ) -> Outcome<CreateSnapshotReply> {
        crate::volume::check_name("snapshot", &request.name)?;
        crate::change::check_labels(&request.labels)?;
        if let Some(id) = record::snapshot_named(&turn.state, &request.name)? {
            let existing = shown(&certain(&turn.state, id)?);
            if is_meant(&existing, request.volume.as_ref()) {
                return Ok(CreateSnapshotReply { snapshot: Some(existing), existed: true, epoch: self.map.epoch.0 });
            }
            return Err(taken_name(&existing).into());
        }
        let source = Source::of(&turn.state, request.volume.as_ref())?;
        let phase = match source {
            _ if !was_held(&source.record) => SnapPhase::Ready,
            Source { shared: true, .. } => SnapPhase::Halting,
            _ => SnapPhase::Taking,
        };
        let id = self.next_snapshot();
        let snapshot = Snapshot { id: id.0, name: request.name, labels: request.labels, ..Snapshot::default() };
        let made = self.begin(turn, source, snapshot, phase, vec![id.0])?;
        Ok(CreateSnapshotReply { snapshot: made.snapshot, existed: false, epoch: self.coming_epoch().0 })
    }

    /// The number of a new snapshot or group.
    pub(crate) fn next_snapshot(&mut self) -> SnapId {
        let id = SnapId(self.cluster.next_snapshot.max(1));
        self.cluster.next_snapshot = id.0 + 1;
        id
    }

    /// The snapshot, which has its number and name, is in the map from now on.
    pub(super) fn begin(
        &mut self,
        turn: &mut Turn<'_>,
        source: Source,
        snapshot: Snapshot,
        phase: SnapPhase,
        together: Vec<u64>,
    ) -> Outcome<SnapshotRecord> {
        let Source { record: mut volume, writers, shared } = source;
        let of = crate::volume::shown(&volume);
        let id = SnapId(snapshot.id);
        let mark = snapshot_mark(id, phase);
        let snapshot = Snapshot {
            volume: of.id,
            data: of.data,
            volume_name: of.name.clone(),
            pool: of.pool,
            pool_name: of.pool_name.clone(),
            size: of.size,
            created_at_s: turn.now_s,
            phase: mark.phase,
            ..snapshot
        };
        turn.state.put(keys::snapshot_name(&snapshot.name), id.0.to_be_bytes().to_vec());
        self.pin(turn, &of.parents)?;
        // Who holds it alone began when a fence held against all before it. Of a shared volume somebody may have been removed
        // just now, of whom no OSD has heard: its writes would go into a snapshot that is complete.
        let unfenced = was_held(&volume) && (writers.is_empty() || shared);
        if unfenced {
            self.fenced_at = self.coming_epoch();
        }
        let together = if phase == SnapPhase::Halting { together } else { Vec::new() };
        let snapshot = Some(snapshot);
        let made = SnapshotRecord {
            snapshot,
            awaited: writers,
            parents: of.parents,
            unfenced,
            together,
            ..SnapshotRecord::default()
        };
        record::store(&mut turn.state, keys::snapshot(id), &made);
        volume.snapshots.push(mark);
        if phase != SnapPhase::Halting {
            volume.volume.get_or_insert_default().snap_context = id.0;
        }
        self.write_volume(turn, &volume);
        Ok(made)
    }

    /// One that may write has nothing under way that was begun before this snapshot. Of those with one holder, or before an
    /// older one either.
    pub(crate) fn report_drained(
        &mut self,
        turn: &mut Turn<'_>,
        request: &ReportDrainedRequest,
    ) -> Outcome<ReportDrainedReply> {
        let Some(mut volume) = record::volume(&turn.state, VolumeId(request.volume))? else {
            return Ok(ReportDrainedReply {});
        };
        let before = volume.clone();
        let mut halted = Vec::new();
        for mark in before.snapshots.iter().filter(|mark| mark.id <= request.snapshot) {
            let phase = snap_phase(mark.phase());
            if phase != SnapPhase::Taking && (phase != SnapPhase::Halting || mark.id != request.snapshot) {
                continue;
            }
            let mut snapshot = certain(&turn.state, SnapId(mark.id))?;
            let count = snapshot.awaited.len();
            snapshot.awaited.retain(|generation| *generation != request.generation);
            if snapshot.awaited.len() == count {
                continue;
            }
            if phase == SnapPhase::Halting {
                halted = together(&snapshot);
            } else if snapshot.awaited.is_empty() {
                complete(&mut snapshot, &mut volume);
            }
            record::store(&mut turn.state, keys::snapshot(SnapId(mark.id)), &snapshot);
        }
        if volume != before {
            self.write_volume(turn, &volume);
        }
        self.settle(turn, &halted)?;
        Ok(ReportDrainedReply {})
    }

    /// These are complete, all at once, if nothing is waited for any more.
    pub(super) fn settle(&mut self, turn: &mut Turn<'_>, together: &[SnapId]) -> Outcome<()> {
        let mut members = Vec::new();
        for id in together {
            let member = certain(&turn.state, *id)?;
            let halting = snap_phase(shown(&member).phase()) == SnapPhase::Halting;
            if !halting || (!member.awaited.is_empty() && !planted(Bug::HaltForOne)) || member.unfenced {
                return Ok(());
            }
            members.push(member);
        }
        for mut member in members {
            let id = id_of(&member);
            let mut volume = volume_record(&turn.state, volume_of(&member))?;
            complete(&mut member, &mut volume);
            record::store(&mut turn.state, keys::snapshot(id), &member);
            let context = &mut volume.volume.get_or_insert_default().snap_context;
            *context = id.0.max(*context);
            self.write_volume(turn, &volume);
        }
        Ok(())
    }

    /// The leader has waited: for a fence where nobody holds the volume, or for a holder in vain.
    pub(crate) fn finish_snapshot(
        &mut self,
        turn: &mut Turn<'_>,
        request: &FinishSnapshot,
    ) -> Outcome<FinishSnapshotReply> {
        let id = SnapId(request.snapshot);
        let missing = || Refusal::not_found(format!("there is no snapshot with id {}", id.0));
        let mut snapshot = record::snapshot(&turn.state, id)?.ok_or_else(missing)?;
        match snap_phase(shown(&snapshot).phase()) {
            SnapPhase::Taking | SnapPhase::Halting if !request.taken => self.give_up(turn, &snapshot)?,
            SnapPhase::Taking if snapshot.awaited.is_empty() => {
                let mut volume = volume_record(&turn.state, volume_of(&snapshot))?;
                complete(&mut snapshot, &mut volume);
                record::store(&mut turn.state, keys::snapshot(id), &snapshot);
                self.write_volume(turn, &volume);
            }
            SnapPhase::Halting if snapshot.unfenced => {
                snapshot.unfenced = false;
                record::store(&mut turn.state, keys::snapshot(id), &snapshot);
                self.settle(turn, &together(&snapshot))?;
            }
            _ => {}
        }
        // One that was never held is gone by now.
        let snapshot = record::snapshot(&turn.state, id)?.and_then(|record| record.snapshot);
        Ok(FinishSnapshotReply { snapshot })
    }

    /// The record of a volume to whom somebody came, or from whom somebody went, who may write: what is being taken of it is
    /// not taken.
    pub(crate) fn write_holders(&mut self, turn: &mut Turn<'_>, volume: &VolumeRecord) -> Outcome<()> {
        self.fenced_at = self.coming_epoch();
        self.write_volume(turn, volume);
        for mark in &volume.snapshots {
            let snapshot = record::snapshot(&turn.state, SnapId(mark.id))?;
            let on_its_way = |snapshot: &SnapshotRecord| {
                matches!(snap_phase(shown(snapshot).phase()), SnapPhase::Taking | SnapPhase::Halting)
            };
            if let Some(snapshot) = snapshot.filter(on_its_way) {
                self.give_up(turn, &snapshot)?;
            }
        }
        Ok(())
    }

    /// A snapshot is not taken, and neither is what was to be taken with it.
    fn give_up(&mut self, turn: &mut Turn<'_>, snapshot: &SnapshotRecord) -> Outcome<()> {
        group::forget(turn, snapshot)?;
        for id in together(snapshot) {
            let mut member = certain(&turn.state, id)?;
            self.drop_snapshot(turn, &mut member)?;
        }
        Ok(())
    }
}

/// Why no other snapshot can have this one's name.
pub(super) fn taken_name(existing: &Snapshot) -> Refusal {
    let message = format!("there is a snapshot `{}` already, of volume `{}`", existing.name, existing.volume_name);
    Refusal::new(ErrorCode::AlreadyExists, message).remedy("choose another name")
}
