//! Handles layers of snapshots that a backup does not know. Data written after such a snapshot is in its layer and would be
//! invisible, because reads and writes only use the snapshots in the map (decision 0087).
//!
//! So a disk's first registration after the restore completes only once it has reported all its layers. A layer without a
//! record is adopted as that of a snapshot that is being deleted: reads see it at once, and primaries merge it into the layer
//! below. An OSD that returns long after the PGs restarted is asked too, because it may have been the only in-sync member. So
//! no OSD ever serves a layer that the map lacks.
//!
//! Writes after a restore go above all these layers, including those reported late: contexts jump ahead
//! ([`super::transform`]), and writes with an older context are refused. A write below a layer would be hidden by older data.
//! Writes made before a layer was reported are safe, because their PG was served by disks that had reported theirs.
//!
//! An OSD with the last copy of a PG ([`crate::lost`]) is asked too, because layers may have been merged and forgotten since
//! its copy was current. Contexts never decrease, so new writes go above those layers.

use cairn_proto::convert::snapshot_mark;
use cairn_proto::meta::{HeldLayers, RegisterOsdRequest, Snapshot, SnapshotMark, SnapshotRecord, VolumeRecord};
use cairn_types::map::SnapPhase;
use cairn_types::{OsdId, SnapId, VolumeId};

use super::COUNTER_JUMP;
use crate::machine::{ApplyCtx, Machine};
use crate::refusal::Corrupt;
use crate::{keys, record, volume};

impl Machine {
    /// Records the layers that a disk reports. `false`: more must follow before its OSD is registered.
    pub(crate) fn record_snapshot_layers(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        known: Option<OsdId>,
        request: &RegisterOsdRequest,
    ) -> Result<bool, Corrupt> {
        if !self.is_first_since_restore(known, request) && !known.is_some_and(|id| self.is_to_rescue(id)) {
            return Ok(true);
        }
        for held in &request.layers {
            self.explain_layers(ctx, held)?;
        }
        Ok(!request.more_layers)
    }

    /// Whether a disk has not registered since the restore: its incarnation is from before the jump.
    fn is_first_since_restore(&self, known: Option<OsdId>, request: &RegisterOsdRequest) -> bool {
        match known {
            Some(id) => self.map.osds[&id].incarnation.0.saturating_sub(request.last_incarnation) > COUNTER_JUMP / 2,
            None => self.is_newer_than_backup(request),
        }
    }

    fn explain_layers(&mut self, ctx: &mut ApplyCtx<'_>, held: &HeldLayers) -> Result<(), Corrupt> {
        // A volume that the backup does not know cannot be served, and one that is being deleted is purged as a whole.
        let known = record::volume(&ctx.state, VolumeId(held.volume))?;
        let Some(mut volume) = known.filter(|volume| !volume.deleting) else { return Ok(()) };
        let before = volume.snapshots.len();
        // No data can have been written above a snapshot with a higher id.
        let given = 1..=volume::shown(&volume).snap_context;
        for id in held.snapshots.iter().copied().filter(|id| given.contains(id)) {
            if record::snapshot(&ctx.state, SnapId(id))?.is_none() {
                let mark = adopt_as_deleting(ctx, &volume, SnapId(id));
                volume.snapshots.push(mark);
            }
        }
        if volume.snapshots.len() > before {
            volume.snapshots.sort_unstable_by_key(|mark| mark.id);
            self.write_volume(ctx, &volume);
        }
        Ok(())
    }
}

/// Creates the record, in the deleting phase, of a snapshot that is known only from its layer.
fn adopt_as_deleting(ctx: &mut ApplyCtx<'_>, volume: &VolumeRecord, id: SnapId) -> SnapshotMark {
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
        created_at_s: ctx.now_s,
        phase: mark.phase,
        ..Snapshot::default()
    };
    let record = SnapshotRecord { snapshot: Some(snapshot), ..SnapshotRecord::default() };
    record::store(&mut ctx.state, keys::snapshot(id), &record);
    mark
}
