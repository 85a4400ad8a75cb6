//! Layers of snapshots that a backup does not know. What was written after such a snapshot lies in them, and nobody would
//! see it: where a read looks and where a write goes follows from the snapshots that the map shows (decision 0087).
//!
//! So a disk that speaks for the first time since the restore is not registered before it has named every layer it holds. One
//! that no record explains is taken in as that of a snapshot that is going: reads see it at once, and primaries join it
//! with what is below. An OSD that comes when the PGs have long begun again is asked like the others: where it was in sync
//! alone, nobody else has what it holds. Nothing is registered before, so no OSD ever serves a layer that the map lacks.
//!
//! Whoever writes after a restore writes above all of them, those that are named late included: contexts leap
//! ([`super::transform`]), and what comes with an older one is refused. Below a layer, a write would be hidden by what is
//! older. What was written before a layer was named is not: its PG was served by disks that had named theirs.
//!
//! The same is asked of whoever has what is left of a PG ([`crate::lost`]): layers were joined and forgotten while its copy was
//! older than the others. Contexts never fall, so that whoever writes now does so above them.

use cairn_proto::convert::snapshot_mark;
use cairn_proto::meta::{HeldLayers, RegisterOsdRequest, Snapshot, SnapshotMark, SnapshotRecord, VolumeRecord};
use cairn_types::map::SnapPhase;
use cairn_types::{OsdId, SnapId, VolumeId};

use super::LEAP;
use crate::machine::{Machine, Turn};
use crate::refusal::Corrupt;
use crate::{keys, record, volume};

impl Machine {
    /// Takes in what a disk names. `false`: there is more that must be heard before its OSD is registered.
    pub(crate) fn hear_layers(
        &mut self,
        turn: &mut Turn<'_>,
        known: Option<OsdId>,
        request: &RegisterOsdRequest,
    ) -> Result<bool, Corrupt> {
        if !self.speaks_first(known, request) && !known.is_some_and(|id| self.is_to_rescue(id)) {
            return Ok(true);
        }
        for held in &request.layers {
            self.explain_layers(turn, held)?;
        }
        Ok(!request.more_layers)
    }

    /// Whether a disk has not registered since the restore: it remembers no life that was given after the leap.
    fn speaks_first(&self, known: Option<OsdId>, request: &RegisterOsdRequest) -> bool {
        match known {
            Some(id) => self.map.osds[&id].incarnation.0.saturating_sub(request.last_incarnation) > LEAP / 2,
            None => self.is_after_backup(request),
        }
    }

    fn explain_layers(&mut self, turn: &mut Turn<'_>, held: &HeldLayers) -> Result<(), Corrupt> {
        // Of a volume that the backup does not know nothing can be served, and one that is being deleted goes as a whole.
        let known = record::volume(&turn.state, VolumeId(held.volume))?;
        let Some(mut volume) = known.filter(|volume| !volume.deleting) else { return Ok(()) };
        let before = volume.snapshots.len();
        // Nobody has written above a snapshot with a higher number.
        let given = 1..=volume::shown(&volume).snap_context;
        for id in held.snapshots.iter().copied().filter(|id| given.contains(id)) {
            if record::snapshot(&turn.state, SnapId(id))?.is_none() {
                let mark = begin_going(turn, &volume, SnapId(id));
                volume.snapshots.push(mark);
            }
        }
        if volume.snapshots.len() > before {
            volume.snapshots.sort_unstable_by_key(|mark| mark.id);
            self.write_volume(turn, &volume);
        }
        Ok(())
    }
}

/// The record of a snapshot of which nothing is known but that something was written above it.
fn begin_going(turn: &mut Turn<'_>, volume: &VolumeRecord, id: SnapId) -> SnapshotMark {
    let of = volume::shown(volume);
    let mark = snapshot_mark(id, SnapPhase::Going);
    let snapshot = Snapshot {
        id: id.0,
        volume: of.id,
        data: of.data,
        volume_name: of.name,
        pool: of.pool,
        pool_name: of.pool_name,
        size: of.size,
        created_at_s: turn.now_s,
        phase: mark.phase,
        ..Snapshot::default()
    };
    let record = SnapshotRecord { snapshot: Some(snapshot), ..SnapshotRecord::default() };
    record::store(&mut turn.state, keys::snapshot(id), &record);
    mark
}
