//! Snapshot deletion and cloning, and tracking the merge of a deleted snapshot's layer. `taking` creates snapshots, and
//! `group` handles snapshot groups.
//!
//! A deleted snapshot that has clones, and a deleted volume that has snapshots, lose their names at once. They are purged
//! when the last clone or snapshot is gone.

pub(crate) mod group;
mod names;
mod taking;

use cairn_proto::convert::snapshot_mark;
use cairn_proto::meta::{
    DeleteSnapshotReply, DeleteSnapshotRequest, JoinedPg, Parent, ReportPurgedRequest, Snapshot, SnapshotPhase,
    SnapshotRecord, SnapshotRef, VolumeRecord, snapshot_ref,
};
use cairn_types::map::SnapPhase;
use cairn_types::{Feature, PgId, PoolId, SnapId, VolumeId};

pub(crate) use self::taking::Options;
use crate::machine::{ApplyCtx, Machine};
use crate::refusal::{Corrupt, Outcome, Refusal};
use crate::state::StateRead;
use crate::{keys, record, version};

/// The most parents of a volume before cluster version 4, and of one that is to move to another pool.
pub(crate) const GENERATIONS: usize = 16;
/// The most parents from cluster version 4 on. It is checked when a snapshot is taken, so that every snapshot can be cloned.
const MAX_PARENTS: usize = 64;

/// A snapshot that can be used, by id or name, for a command.
pub(crate) fn find(state: &dyn StateRead, by: Option<&SnapshotRef>) -> Outcome<Option<SnapshotRecord>> {
    find_as(state, by, version::of_state(state)?.allows(Feature::SnapshotNamesPerVolume))
}

/// The same; `qualified` says whether `VOLUME@NAME` is understood.
pub(crate) fn find_as(
    state: &dyn StateRead,
    by: Option<&SnapshotRef>,
    qualified: bool,
) -> Outcome<Option<SnapshotRecord>> {
    let id = match by.and_then(|by| by.by.as_ref()) {
        Some(snapshot_ref::By::Id(id)) => Some(SnapId(*id)),
        Some(snapshot_ref::By::Name(name)) => match names::plain(state, name)? {
            None if qualified => names::qualified(state, name)?,
            found => found,
        },
        None => None,
    };
    let found = id.map(|id| record::snapshot(state, id)).transpose()?.flatten();
    Ok(found.filter(|record| !record.retired && shown(record).phase() != SnapshotPhase::Going))
}

/// Like [`find`], but a missing one is refused.
pub(crate) fn known(state: &dyn StateRead, by: Option<&SnapshotRef>) -> Outcome<SnapshotRecord> {
    let missing = || match by.and_then(|by| by.by.as_ref()) {
        Some(snapshot_ref::By::Id(id)) => Refusal::not_found(format!("there is no snapshot with id {id}")),
        Some(snapshot_ref::By::Name(name)) => Refusal::not_found(format!("there is no snapshot `{name}`")),
        None => Refusal::invalid("the request names no snapshot"),
    };
    Ok(find(state, by)?.ok_or_else(missing)?)
}

/// The public part of a record.
pub(crate) fn shown(record: &SnapshotRecord) -> Snapshot {
    record.snapshot.clone().unwrap_or_default()
}

/// The snapshot with the name that its volume has now, or had when it was deleted. Its record has the name at the time.
pub(crate) fn with_volume_name(state: &dyn StateRead, mut snapshot: Snapshot) -> Result<Snapshot, Corrupt> {
    if let Some(volume) = record::volume(state, snapshot.data_id())?.and_then(|record| record.volume) {
        snapshot.volume_name = volume.name;
    }
    Ok(snapshot)
}

fn id_of(record: &SnapshotRecord) -> SnapId {
    SnapId(record.snapshot.as_ref().map_or(0, |snapshot| snapshot.id))
}

fn volume_of(record: &SnapshotRecord) -> VolumeId {
    record.snapshot.as_ref().map_or(VolumeId(0), Snapshot::data_id)
}

/// Whether any OSD may know the volume.
pub(crate) fn was_attached(volume: &VolumeRecord) -> bool {
    volume.next_generation > 1
}

fn set_mark(volume: &mut VolumeRecord, id: SnapId, phase: SnapPhase) {
    if let Some(mark) = volume.snapshots.iter_mut().find(|mark| mark.id == id.0) {
        *mark = snapshot_mark(id, phase);
    }
}

fn set_phase(snapshot: &mut SnapshotRecord, phase: SnapPhase) {
    let mark = snapshot_mark(SnapId(0), phase);
    snapshot.snapshot.get_or_insert_default().phase = mark.phase;
}

/// The record of a snapshot that another record refers to. A missing one is corruption.
fn referenced_record(state: &dyn StateRead, id: SnapId) -> Result<SnapshotRecord, Corrupt> {
    record::snapshot(state, id)?
        .ok_or_else(|| Corrupt::new(record::name_of(&keys::snapshot(id)), "a snapshot of a volume", "nothing"))
}

fn volume_record(state: &dyn StateRead, id: VolumeId) -> Result<VolumeRecord, Corrupt> {
    record::volume(state, id)?
        .ok_or_else(|| Corrupt::new(record::name_of(&keys::volume(id)), "the volume of a snapshot", "nothing"))
}

/// A volume that is being rolled back needs the snapshot it is rolled back to.
fn check_unused(state: &dyn StateRead, snapshot: &SnapshotRecord) -> Outcome<()> {
    let volume = volume_record(state, volume_of(snapshot))?;
    let restoring = volume.volume.as_ref().map_or(0, |volume| volume.restoring);
    if restoring == id_of(snapshot).0 && !volume.retired {
        return Err(crate::attach::rollback_in_progress(state, &volume).into());
    }
    Ok(())
}

impl Machine {
    pub(crate) fn delete_snapshot(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: &DeleteSnapshotRequest,
    ) -> Outcome<DeleteSnapshotReply> {
        let Some(mut snapshot) = find(&ctx.state, request.snapshot.as_ref())? else {
            return Ok(DeleteSnapshotReply { existed: false });
        };
        if let Some(group) = group::of(&ctx.state, &snapshot)? {
            return Err(group::inseparable(&shown(&snapshot), &group).into());
        }
        check_unused(&ctx.state, &snapshot)?;
        self.delete_one(ctx, &mut snapshot)?;
        Ok(DeleteSnapshotReply { existed: true })
    }

    /// Removes the snapshot's name. Its data is deleted at once, or when its last clone is gone.
    fn delete_one(&mut self, ctx: &mut ApplyCtx<'_>, snapshot: &mut SnapshotRecord) -> Outcome<()> {
        let id = id_of(snapshot);
        ctx.state.delete(names::key(snapshot));
        if shown(snapshot).children > 0 {
            snapshot.retired = true;
            record::store(&mut ctx.state, keys::snapshot(id), &*snapshot);
            return Ok(());
        }
        self.drop_snapshot(ctx, snapshot)
    }

    /// Starts deleting the data of a snapshot that has no readers.
    fn drop_snapshot(&mut self, ctx: &mut ApplyCtx<'_>, snapshot: &mut SnapshotRecord) -> Outcome<()> {
        let mut volume = volume_record(&ctx.state, volume_of(snapshot))?;
        if !snapshot.retired {
            ctx.state.delete(names::key(snapshot));
        }
        if !was_attached(&volume) {
            return self.forget_snapshot(ctx, &mut volume, snapshot);
        }
        let id = id_of(snapshot);
        snapshot.awaited.clear();
        snapshot.together.clear();
        snapshot.unfenced = false;
        set_phase(snapshot, SnapPhase::Going);
        set_mark(&mut volume, id, SnapPhase::Going);
        record::store(&mut ctx.state, keys::snapshot(id), &*snapshot);
        self.write_volume(ctx, &volume);
        Ok(())
    }

    /// Removes the record of a snapshot that has no data left.
    fn forget_snapshot(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        volume: &mut VolumeRecord,
        snapshot: &SnapshotRecord,
    ) -> Outcome<()> {
        let id = id_of(snapshot);
        ctx.state.delete(keys::snapshot(id));
        volume.snapshots.retain(|mark| mark.id != id.0);
        if volume.retired && volume.snapshots.is_empty() {
            self.purge_volume(ctx, volume);
        } else {
            self.write_volume(ctx, volume);
        }
        self.unpin(ctx, &snapshot.parents)
    }

    /// Handles a primary's report that it has merged the layers above these snapshots into those below.
    pub(crate) fn snapshots_joined(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        pg: PgId,
        request: &ReportPurgedRequest,
    ) -> Outcome<()> {
        let now = self.map.pgs.get(&pg).map(|config| config.interval.0);
        if now != Some(request.interval) {
            let message = format!("placement group {pg} is in another interval than {}", request.interval);
            return Err(Refusal::precondition(message).into());
        }
        for id in request.snapshots.iter().map(|id| SnapId(*id)) {
            let Some(mut snapshot) = record::snapshot(&ctx.state, id)? else { continue };
            let pool = PoolId(shown(&snapshot).pool);
            if shown(&snapshot).phase() != SnapshotPhase::Going || pg.pool != pool {
                continue;
            }
            let before = snapshot.joined.clone();
            snapshot.joined.retain(|joined| joined.index != pg.index);
            snapshot.joined.push(JoinedPg { index: pg.index, interval: request.interval });
            snapshot.joined.sort_unstable_by_key(|joined| joined.index);
            // A primary that took over after the report does not know of it, and may have written above the snapshot again.
            let joined = |pg: &PgId, interval: u64| {
                snapshot
                    .joined
                    .binary_search_by_key(&(pg.index, interval), |joined| (joined.index, joined.interval))
                    .is_ok()
            };
            let all = PgId { pool, index: 0 }..=PgId { pool, index: u32::MAX };
            if self.map.pgs.range(all).all(|(pg, config)| joined(pg, config.interval.0)) {
                let mut volume = volume_record(&ctx.state, volume_of(&snapshot))?;
                self.forget_snapshot(ctx, &mut volume, &snapshot)?;
            } else if snapshot.joined != before {
                record::store(&mut ctx.state, keys::snapshot(id), &snapshot);
            }
        }
        Ok(())
    }

    /// The parents of a clone of this snapshot, from which it reads blocks that it has not written.
    pub(crate) fn parents_of(&self, source: &SnapshotRecord) -> Result<Vec<Parent>, Refusal> {
        let snapshot = shown(source);
        if snapshot.phase() != SnapshotPhase::Ready {
            return Err(Refusal::precondition(format!("snapshot `{}` is not complete", snapshot.name)));
        }
        let (volume, pool) = (snapshot.data_id().0, snapshot.pool);
        let nearest = Parent { volume, pool, snapshot: snapshot.id, size: snapshot.size, key_id: snapshot.key_id };
        let further = source.parents.iter().map(|parent| Parent { size: parent.size.min(snapshot.size), ..*parent });
        let parents: Vec<Parent> = std::iter::once(nearest).chain(further).collect();
        if parents.len() > GENERATIONS && !self.map.allows(Feature::DeepClones) {
            let message = format!("snapshot `{}` is of a clone in the {GENERATIONS}th generation", snapshot.name);
            return Err(Refusal::precondition(message).remedy("copy the data to a volume that is no clone"));
        }
        Ok(parents)
    }

    /// Adds a reference to each of these snapshots.
    pub(crate) fn pin(&mut self, ctx: &mut ApplyCtx<'_>, parents: &[Parent]) -> Outcome<()> {
        for parent in parents {
            let mut snapshot = referenced_record(&ctx.state, SnapId(parent.snapshot))?;
            snapshot.snapshot.get_or_insert_default().children += 1;
            record::store(&mut ctx.state, keys::snapshot(SnapId(parent.snapshot)), &snapshot);
        }
        Ok(())
    }

    /// Removes a reference from each of these snapshots.
    pub(crate) fn unpin(&mut self, ctx: &mut ApplyCtx<'_>, parents: &[Parent]) -> Outcome<()> {
        for parent in parents {
            let id = SnapId(parent.snapshot);
            let mut snapshot = referenced_record(&ctx.state, id)?;
            let children = &mut snapshot.snapshot.get_or_insert_default().children;
            *children = children.saturating_sub(1);
            let last = *children == 0;
            record::store(&mut ctx.state, keys::snapshot(id), &snapshot);
            if last && snapshot.retired {
                self.drop_snapshot(ctx, &mut snapshot)?;
            }
        }
        Ok(())
    }
}
