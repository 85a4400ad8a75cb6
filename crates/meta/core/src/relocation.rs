//! Moves a volume to another pool while it is in use. The node that has it attached exclusively performs the move: it
//! finishes its outstanding writes, and continues in the new pool under the same generation. It reads data that is not copied
//! yet from the old pool.
//!
//! So a moving volume is a clone of its former self. The old data behaves like a deleted volume with one snapshot, and is
//! purged once everything is copied. After a crash at any point the volume reads correctly, from one pool or the other, and
//! the next attachment continues the move.
//!
//! The new location has its own id, which OSDs use (`data`). Everything else keeps using the volume's original id.

use cairn_proto::convert::{attach_mode_from, snapshot_mark};
use cairn_proto::meta::{
    EnterPoolReply, EnterPoolRequest, MoveVolumeReply, MoveVolumeRequest, Snapshot, SnapshotRecord, Volume,
    VolumeRecord,
};
use cairn_types::map::{Pool, SnapPhase};
use cairn_types::volume::AttachMode;
use cairn_types::{PoolId, VolumeId};

use crate::attach::{mode_name, rollback_in_progress, superseded};
use crate::backups::{check_restored, lasting_snapshots};
use crate::capacity::human;
use crate::health::counted;
use crate::machine::{ApplyCtx, Machine};
use crate::refusal::{Outcome, Refusal};
use crate::snapshot::{GENERATIONS, was_attached};
use crate::state::StateRead;
use crate::volume::{describe_volume, required, shown};
use crate::{keys, pool, record};

/// Whether the volume is in its target pool and still has data to copy from the old one.
fn is_arriving(volume: &Volume) -> bool {
    !volume.moves_to.is_empty() && volume.moves_to == volume.pool_name
}

/// Marks a volume as independent of its parents, which completes a move.
pub(crate) fn arrive(volume: &mut Volume) {
    if is_arriving(volume) {
        volume.moves_to.clear();
    }
}

/// Only an exclusive attachment sees every write to the volume.
fn check_alone(record: &VolumeRecord) -> Outcome<()> {
    for attachment in record.volume.iter().flat_map(|volume| &volume.attachments) {
        let mode = attach_mode_from(attachment.mode)?;
        if mode != AttachMode::Exclusive {
            let message =
                format!("{} is attached to node `{}` ({})", describe_volume(record), attachment.node, mode_name(mode));
            let remedy = "only who has it alone can bring it to another pool: detach it everywhere, and move it then";
            return Err(Refusal::precondition(message).remedy(remedy).into());
        }
    }
    Ok(())
}

impl Machine {
    /// Sets a volume's target pool. Naming its current pool cancels a move that has not started; a running copy continues.
    pub(crate) fn move_volume(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: &MoveVolumeRequest,
    ) -> Outcome<MoveVolumeReply> {
        let mut record = required(&ctx.state, request.volume.as_ref())?;
        let pool = pool::named(&self.map, &request.pool)?.clone();
        let stays = shown(&record).pool == pool.id.0;
        if !stays {
            self.check_move(&ctx.state, &record, &pool)?;
        }
        if request.dry_run {
            return Ok(MoveVolumeReply { volume: Some(shown(&record)) });
        }
        let held = was_attached(&record);
        if !stays && !held {
            record = self.drop_base_snapshots(ctx, record)?;
        }
        let before = record.clone();
        let volume = record.volume.get_or_insert_default();
        if stays && !is_arriving(volume) {
            volume.moves_to.clear();
        } else if !stays && held {
            volume.moves_to = pool.name;
        } else if !stays {
            // No OSD knows the volume, so there is nothing to copy.
            self.put_into(volume, &pool);
        }
        if record != before {
            self.write_volume(ctx, &record);
        }
        Ok(MoveVolumeReply { volume: Some(shown(&record)) })
    }

    fn check_move(&self, state: &dyn StateRead, record: &VolumeRecord, pool: &Pool) -> Outcome<()> {
        let (name, volume) = (describe_volume(record), shown(record));
        if is_arriving(&volume) {
            let message = format!("{name} has not arrived in pool `{}` yet", volume.pool_name);
            let remedy = format!("wait for that first: cairn volume move {} --pool {}", volume.name, volume.pool_name);
            return Err(Refusal::precondition(message).remedy(format!("{remedy} --wait")).into());
        }
        if volume.restoring != 0 {
            return Err(rollback_in_progress(state, record).into());
        }
        check_restored(record)?;
        if let lasting @ 1.. = lasting_snapshots(state, record)? {
            let snapshots = counted(lasting, "snapshot", "snapshots");
            let message = format!("{name} has {snapshots}, which would stay behind");
            let remedy = "delete them first (cairn snapshot ls), and flatten the clones that still read deleted ones";
            return Err(Refusal::precondition(message).remedy(remedy).into());
        }
        check_alone(record)?;
        if volume.parents.len() >= GENERATIONS {
            let message = format!("{name} is a clone in the {GENERATIONS}th generation");
            let remedy = format!("make it independent first: cairn volume flatten {}", volume.name);
            return Err(Refusal::precondition(message).remedy(remedy).into());
        }
        let reads = was_attached(record) || !volume.parents.is_empty();
        if reads && pool.object_size != volume.object_size {
            let (theirs, own) = (pool.object_size, volume.object_size);
            let message = format!("pool `{}` has objects of {theirs} bytes, and {name} has some of {own}", pool.name);
            let remedy = "choose a pool with objects of the same size, or copy it: cairn volume export, import";
            return Err(Refusal::precondition(message).remedy(remedy).into());
        }
        let what = format!("{name} would bring {}", human(volume.size));
        self.check_rules(pool, 1, volume.size, &what)?;
        self.check_space(pool, volume.size, &what)?;
        Ok(())
    }

    /// The volume counts in this pool from now on.
    fn put_into(&mut self, volume: &mut Volume, pool: &Pool) {
        self.tallies.entry(PoolId(volume.pool)).or_default().remove(volume);
        volume.pool = pool.id.0;
        volume.pool_name.clone_from(&pool.name);
        volume.object_size = pool.object_size;
        self.tallies.entry(pool.id).or_default().add(volume);
    }

    /// Switches pools once the attached node has no outstanding I/O. A retry after a lost reply returns the current location.
    pub(crate) fn enter_pool(&mut self, ctx: &mut ApplyCtx<'_>, request: &EnterPoolRequest) -> Outcome<EnterPoolReply> {
        let record = required(&ctx.state, request.volume.as_ref())?;
        let volume = shown(&record);
        if !volume.attachments.iter().any(|attachment| attachment.generation == request.generation) {
            return Err(superseded(&record, request.generation).into());
        }
        check_alone(&record)?;
        if volume.moves_to.is_empty() || is_arriving(&volume) {
            return Ok(EnterPoolReply { volume: Some(volume), epoch: self.map.epoch.0 });
        }
        let pool = pool::named(&self.map, &volume.moves_to)?.clone();
        self.check_move(&ctx.state, &record, &pool)?;
        let record = self.drop_base_snapshots(ctx, record)?;
        let moved = self.switch_location(ctx, record, &pool, volume.key_id)?;
        Ok(EnterPoolReply { volume: Some(shown(&moved)), epoch: self.coming_epoch().0 })
    }

    /// In one epoch: moves the generation from the old location to the new one, and snapshots the old data. No client can
    /// write there any more: earlier generations are fenced, and the exclusive one has finished its writes. `key_id` is the
    /// data key of the new location.
    pub(crate) fn switch_location(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        mut old: VolumeRecord,
        pool: &Pool,
        key_id: u64,
    ) -> Outcome<VolumeRecord> {
        let of = old.volume.clone().unwrap_or_default();
        let last = self.next_snapshot();
        let mark = snapshot_mark(last, SnapPhase::Ready);
        let snapshot = Snapshot {
            id: last.0,
            name: of.name.clone(),
            volume: of.id,
            data: of.data,
            volume_name: of.name.clone(),
            pool: of.pool,
            pool_name: of.pool_name.clone(),
            size: of.size,
            created_at_s: ctx.now_s,
            phase: mark.phase,
            key_id: of.key_id,
            ..Snapshot::default()
        };
        // This snapshot has no name, and is deleted with its last reader.
        let (own, snapshot) = (of.parents.clone(), Some(snapshot));
        let snapshot = SnapshotRecord { snapshot, retired: true, parents: own.clone(), ..SnapshotRecord::default() };
        let parents = self.parents_of(&snapshot)?;
        record::store(&mut ctx.state, keys::snapshot(last), &snapshot);
        self.pin(ctx, &own)?;
        self.pin(ctx, &parents)?;

        let id = VolumeId(self.cluster.next_volume);
        self.cluster.next_volume += 1;
        let mut volume = Volume { data: id.0, parents, snap_context: 0, key_id, ..of };
        self.put_into(&mut volume, pool);
        ctx.state.put(keys::volume_data(VolumeId(volume.id)), id.0.to_be_bytes().to_vec());
        let new = VolumeRecord {
            volume: Some(volume),
            next_generation: old.next_generation,
            publications: std::mem::take(&mut old.publications),
            envelopes: std::mem::take(&mut old.envelopes),
            ..VolumeRecord::default()
        };

        old.retired = true;
        old.snapshots.push(mark);
        let place = old.volume.get_or_insert_default();
        place.attachments.clear();
        place.moves_to.clear();
        self.write_volume(ctx, &old);
        self.write_volume(ctx, &new);
        // The old location now references the parents only through its snapshot.
        self.unpin(ctx, &own)?;
        Ok(new)
    }
}
