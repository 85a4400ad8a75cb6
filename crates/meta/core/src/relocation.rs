//! One volume to another pool, while it is in use. Whoever has it alone brings it there: it finishes what it has under way, and
//! goes on in the new place under the same generation. What it has not copied yet it reads where the volume lay.
//!
//! So a volume that moves is a clone of what it was. Its old place is like a deleted volume that has a snapshot, and goes when
//! the volume has everything of its own. Whoever dies on the way leaves a volume that reads as it should, in one place or in
//! the other, and whoever has it next goes on.
//!
//! The new place has an id of its own, under which OSDs know it (`data`). Everybody else knows the volume by the id that it
//! always had.

use cairn_proto::convert::{attach_mode_from, snapshot_mark};
use cairn_proto::meta::{
    EnterPoolReply, EnterPoolRequest, MoveVolumeReply, MoveVolumeRequest, Snapshot, SnapshotRecord, Volume,
    VolumeRecord,
};
use cairn_types::map::{Pool, SnapPhase};
use cairn_types::volume::AttachMode;
use cairn_types::{PoolId, VolumeId};

use crate::attach::{half_restored, overtaken, word};
use crate::capacity::human;
use crate::health::counted;
use crate::machine::{Machine, Turn};
use crate::refusal::{Outcome, Refusal};
use crate::snapshot::{GENERATIONS, was_held};
use crate::state::StateRead;
use crate::volume::{called, required, shown};
use crate::{keys, pool, record};

/// It lies in the pool that it was to move to, and something is still to be copied from where it lay before.
fn is_arriving(volume: &Volume) -> bool {
    !volume.moves_to.is_empty() && volume.moves_to == volume.pool_name
}

/// It has everything of its own: if it moved, all of it is there now.
pub(crate) fn arrive(volume: &mut Volume) {
    if is_arriving(volume) {
        volume.moves_to.clear();
    }
}

/// Only who has a volume alone knows of everything that is written to it.
fn check_alone(record: &VolumeRecord) -> Outcome<()> {
    for holder in record.volume.iter().flat_map(|volume| &volume.attachments) {
        let mode = attach_mode_from(holder.mode)?;
        if mode != AttachMode::Exclusive {
            let message = format!("{} is attached to node `{}` ({})", called(record), holder.node, word(mode));
            let remedy = "only who has it alone can bring it to another pool: detach it everywhere, and move it then";
            return Err(Refusal::precondition(message).remedy(remedy).into());
        }
    }
    Ok(())
}

impl Machine {
    /// Says where a volume is to lie. To the pool that it is in: what is not there yet still comes, and it goes nowhere else.
    pub(crate) fn move_volume(&mut self, turn: &mut Turn<'_>, request: &MoveVolumeRequest) -> Outcome<MoveVolumeReply> {
        let mut record = required(&turn.state, request.volume.as_ref())?;
        let before = record.clone();
        let pool = pool::named(&self.map, &request.pool)?.clone();
        let stays = shown(&record).pool == pool.id.0;
        if !stays {
            self.check_move(&turn.state, &record, &pool)?;
        }
        if request.dry_run {
            return Ok(MoveVolumeReply { volume: Some(shown(&record)) });
        }
        let held = was_held(&record);
        let volume = record.volume.get_or_insert_default();
        if stays && !is_arriving(volume) {
            volume.moves_to.clear();
        } else if !stays && held {
            volume.moves_to = pool.name;
        } else if !stays {
            // No OSD knows it, so that there is nothing to bring.
            self.put_into(volume, &pool);
        }
        if record != before {
            self.write_volume(turn, &record);
        }
        Ok(MoveVolumeReply { volume: Some(shown(&record)) })
    }

    fn check_move(&self, state: &dyn StateRead, record: &VolumeRecord, pool: &Pool) -> Outcome<()> {
        let (name, volume) = (called(record), shown(record));
        if is_arriving(&volume) {
            let message = format!("{name} has not arrived in pool `{}` yet", volume.pool_name);
            let remedy = format!("wait for that first: cairn volume move {} --pool {}", volume.name, volume.pool_name);
            return Err(Refusal::precondition(message).remedy(format!("{remedy} --wait")).into());
        }
        if volume.restoring != 0 {
            return Err(half_restored(state, record).into());
        }
        if volume.snapshots > 0 {
            let snapshots = counted(volume.snapshots as usize, "snapshot", "snapshots");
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
        let reads = was_held(record) || !volume.parents.is_empty();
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

    /// Its holder has nothing under way. One whose answer was lost asks again, and is told where the volume is.
    pub(crate) fn enter_pool(&mut self, turn: &mut Turn<'_>, request: &EnterPoolRequest) -> Outcome<EnterPoolReply> {
        let record = required(&turn.state, request.volume.as_ref())?;
        let volume = shown(&record);
        if !volume.attachments.iter().any(|holder| holder.generation == request.generation) {
            return Err(overtaken(&record, request.generation).into());
        }
        check_alone(&record)?;
        if volume.moves_to.is_empty() || is_arriving(&volume) {
            return Ok(EnterPoolReply { volume: Some(volume), epoch: self.map.epoch.0 });
        }
        let pool = pool::named(&self.map, &volume.moves_to)?.clone();
        self.check_move(&turn.state, &record, &pool)?;
        let moved = self.begin_there(turn, record, &pool)?;
        Ok(EnterPoolReply { volume: Some(shown(&moved)), epoch: self.coming_epoch().0 })
    }

    /// One epoch takes the generation from the old place, gives it to the new one, and has a snapshot of all that was written.
    /// Whoever has the volume alone began when a fence held against all before it, and has finished: nobody can write there.
    fn begin_there(&mut self, turn: &mut Turn<'_>, mut old: VolumeRecord, pool: &Pool) -> Outcome<VolumeRecord> {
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
            created_at_s: turn.now_s,
            phase: mark.phase,
            ..Snapshot::default()
        };
        // Nobody can name it, and it goes with the last that reads it.
        let (own, snapshot) = (of.parents.clone(), Some(snapshot));
        let snapshot = SnapshotRecord { snapshot, retired: true, parents: own.clone(), ..SnapshotRecord::default() };
        let parents = self.parents_of(&snapshot)?;
        record::store(&mut turn.state, keys::snapshot(last), &snapshot);
        self.pin(turn, &own)?;
        self.pin(turn, &parents)?;

        let id = VolumeId(self.cluster.next_volume);
        self.cluster.next_volume += 1;
        let mut volume = Volume { data: id.0, parents, snap_context: 0, ..of };
        self.put_into(&mut volume, pool);
        turn.state.put(keys::volume_data(VolumeId(volume.id)), id.0.to_be_bytes().to_vec());
        let new = VolumeRecord {
            volume: Some(volume),
            next_generation: old.next_generation,
            publications: std::mem::take(&mut old.publications),
            ..VolumeRecord::default()
        };

        old.retired = true;
        old.snapshots.push(mark);
        let place = old.volume.get_or_insert_default();
        place.attachments.clear();
        place.moves_to.clear();
        self.write_volume(turn, &old);
        self.write_volume(turn, &new);
        // What was its own place reads them by its snapshot only.
        self.unpin(turn, &own)?;
        Ok(new)
    }
}
