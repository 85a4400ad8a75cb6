//! Map updates. Each function changes the in-memory map, the stored record and the delta together.

use cairn_proto::meta::{OsdRecord, Pg, Pool, SnapshotOf, SnapshotPhase, VolumeRecord};
use cairn_types::map::{Osd, PgConfig};
use cairn_types::{Epoch, PgId, SnapId};

use crate::machine::{ApplyCtx, Machine};
use crate::{keys, record, volume};

impl Machine {
    /// The epoch that the current command creates if it changes the map.
    pub(crate) fn coming_epoch(&self) -> Epoch {
        self.map.epoch.next()
    }

    pub(crate) fn write_osd(&mut self, ctx: &mut ApplyCtx<'_>, osd: Osd) {
        ctx.touched.osds.insert(osd.id);
        self.write_osd_in_same_epoch(ctx, osd);
    }

    /// Writes an OSD without a new epoch, for changes that watchers do not need at once.
    pub(crate) fn write_osd_in_same_epoch(&mut self, ctx: &mut ApplyCtx<'_>, osd: Osd) {
        let notes = self.notes.entry(osd.id).or_default();
        let record = OsdRecord {
            osd: Some((&osd).into()),
            confirmed: notes.confirmed,
            oldest_io_ms: notes.oldest_io_ms,
            suspicions: notes.suspicions.clone(),
            down_since_s: notes.down_since_s,
            out_by_itself: notes.out_by_itself,
            stands_for: notes.stands_for.map(|osd| osd.0),
        };
        record::store(&mut ctx.state, keys::osd(osd.id), &record);
        self.map.osds.insert(osd.id, osd);
    }

    pub(crate) fn write_pg(&mut self, ctx: &mut ApplyCtx<'_>, id: PgId, pg: PgConfig) {
        let pg = self.held_back(id, pg);
        self.put_pg(ctx, id, pg);
    }

    pub(crate) fn put_pg(&mut self, ctx: &mut ApplyCtx<'_>, id: PgId, mut pg: PgConfig) {
        pg.older = self.older_copies(ctx.now_s, id, &pg);
        ctx.touched.pgs.insert(id);
        record::store(&mut ctx.state, keys::pg(id), &Pg::from((id, &pg)));
        self.index.note_pg(id, self.map.pgs.get(&id), &pg);
        self.map.pgs.insert(id, pg);
    }

    pub(crate) fn write_pool(&mut self, ctx: &mut ApplyCtx<'_>, pool: cairn_types::map::Pool) {
        ctx.touched.pools.insert(pool.id);
        record::store(&mut ctx.state, keys::pool(pool.id), &Pool::from(&pool));
        self.tallies.entry(pool.id).or_default();
        self.map.pools.insert(pool.id, pool);
    }

    pub(crate) fn note_publications(&mut self, record: &VolumeRecord) {
        let id = volume::data_of(record);
        match record.publications.is_empty() {
            true => self.published.remove(&id),
            false => self.published.insert(id, record.publications.iter().map(|p| p.node.clone()).collect()),
        };
    }

    /// A flattened clone's earlier snapshots still read its former parents, so its fence must list those. A volume only ever
    /// loses parents while it has snapshots, so the oldest snapshot has them all. `None`: the record is up to date.
    fn with_snapshot_parents(&self, ctx: &ApplyCtx<'_>, record: &VolumeRecord) -> Option<VolumeRecord> {
        if self.map.security.is_off() {
            return None;
        }
        let oldest = record.snapshots.iter().find(|mark| mark.phase() != SnapshotPhase::Going);
        let oldest = oldest.and_then(|mark| record::snapshot(&ctx.state, SnapId(mark.id)).ok()?);
        let parents = oldest.iter().flat_map(|snapshot| &snapshot.parents);
        let snapshot_parents: Vec<_> =
            parents.map(|of| SnapshotOf { volume: of.volume, snapshot: of.snapshot }).collect();
        (snapshot_parents != record.snapshot_parents).then(|| VolumeRecord { snapshot_parents, ..record.clone() })
    }

    /// Also brings the map's fence in line with the record.
    pub(crate) fn write_volume(&mut self, ctx: &mut ApplyCtx<'_>, record: &VolumeRecord) {
        let id = volume::data_of(record);
        let completed = self.with_snapshot_parents(ctx, record);
        let record = completed.as_ref().unwrap_or(record);
        // The command has just read this record, so it can be read.
        if self.map.volumes.get(&id).is_some_and(|fence| !fence.generations.is_empty())
            && let Ok(Some(before)) = record::volume(&ctx.state, id)
        {
            self.index.count_attachments(&before, -1);
        }
        self.index.count_attachments(record, 1);
        record::store(&mut ctx.state, keys::volume(id), record);
        self.note_publications(record);
        self.note_owner(record);
        let fence = volume::fence_of(record, !self.map.security.is_off());
        if fence.as_ref() != self.map.volumes.get(&id) {
            ctx.touched.volumes.insert(id);
            match fence {
                Some(fence) => self.map.volumes.insert(id, fence),
                None => self.map.volumes.remove(&id),
            };
        }
    }
}
