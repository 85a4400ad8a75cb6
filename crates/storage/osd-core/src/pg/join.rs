//! Snapshot deletion. The primary scans the PG and, object by object, joins (merges) the layer above each deleted snapshot
//! into the layer below. Joins are ordinary log entries. The PG is reported once all of them are committed.
//!
//! A layer above a deleted snapshot lies between two remaining snapshots, or above the newest remaining one. Its content is
//! copied down over the next remaining layer, lowest layer first. No remaining snapshot's view changes, because any view that
//! includes the lower layer includes the upper one too. Until an object is joined, writes with the deleted snapshot's context
//! go to its layer; afterwards they go to the lower one. So the scan must not miss a layer: it would hide the data below it.
//!
//! A join uses space in the lower layer before it frees as much in the upper one. It continues, in smaller slices, while
//! writes are refused for lack of space; otherwise a full cluster could not delete its snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use cairn_types::io::ReadData;
use cairn_types::map::{ClusterMap, SnapPhase};
use cairn_types::peer::{EntryOp, Logged, ObjectKey, Room, RunContent};
use cairn_types::{BLOCK_SIZE, ObjectId, PoolId, SnapId, VolumeId};

use super::order::Primary;
use super::read::as_runs;
use super::{Ctx, ListFor, Pg, ReadFor};
use crate::Time;
use crate::cleanup::Cleanup;
use crate::output::{Output, ReadFailure};
use crate::planted::{Bug, planted};

/// An object is read and moved in this many slices.
const SLICES: u32 = 16;
/// Factor for the slice count when there is no space for data, since every PG may have a slice in flight.
const FINER: u32 = 8;
/// A scan that skipped objects is repeated: soon at first, because good copies are fetched meanwhile, and with backoff while
/// scans move nothing. A scan ends early after `MAX_SKIPPED` skipped objects.
const SOON_MS: u64 = 250;
const AGAIN_MS: u64 = 5000;
const MAX_SKIPPED: usize = 1024;
/// The report is repeated if the map does not reflect it within this time.
const REPORT_MS: u64 = 15_000;

/// How far a scan has come.
#[derive(Debug)]
enum Stage {
    /// Waiting for the listing with this number. `limit` grows until a page holds all layers of an object. Layers written in
    /// the meantime may be missing from it.
    Listing { number: u64, limit: usize, written: BTreeSet<ObjectId> },
    /// Every object up to the page's last key is joined, except those in `todo`.
    Page { todo: BTreeMap<ObjectKey, BTreeSet<SnapId>>, through: Option<ObjectKey>, at_end: bool },
    /// All joins are in the log, up to this position.
    End { committed: u64 },
}

/// The object being joined.
#[derive(Debug)]
struct Moving {
    /// The key of its lowest layer.
    key: ObjectKey,
    /// The layer being removed, and how much of it was moved.
    layer: SnapId,
    offset: u32,
    /// The number of the slice read in flight, if any.
    reading: Option<u64>,
}

/// One scan of the PG, which joins the layers of one volume's deleted snapshots.
#[derive(Debug)]
struct Walk {
    volume: VolumeId,
    /// The snapshots that were being deleted when the scan started.
    deleting: BTreeSet<SnapId>,
    from: Option<ObjectKey>,
    stage: Stage,
    moving: Option<Moving>,
    /// The scan continues when this position is committed, so that only one slice is in flight.
    after: u64,
    /// Objects skipped because they have an unreadable block. A later scan retries them.
    left: BTreeSet<ObjectKey>,
}

/// A primary's progress in joining layers.
#[derive(Debug, Default)]
pub(super) struct Join {
    walk: Option<Walk>,
    /// Snapshots whose layers a scan of this primary has removed from the PG.
    joined: BTreeMap<VolumeId, BTreeSet<SnapId>>,
    /// When each volume was last reported as joined.
    reported: BTreeMap<VolumeId, Time>,
    /// Counter that numbers the slice reads.
    reads: u64,
    /// Earliest start of the next scan, after one that skipped objects.
    not_before: Time,
    /// The length of that backoff, in milliseconds.
    pause_ms: u64,
    /// The volume scanned last, for round-robin among volumes.
    last: VolumeId,
}

/// The key of an object's lowest layer: the same for all of its layers.
fn lowest(object: ObjectId) -> ObjectKey {
    ObjectKey::new(object.at(SnapId(0)))
}

/// The snapshots being deleted in one pool, by volume.
fn deleting_snapshots(cleanup: &Cleanup, pool: PoolId) -> &BTreeMap<VolumeId, BTreeSet<SnapId>> {
    static NONE: BTreeMap<VolumeId, BTreeSet<SnapId>> = BTreeMap::new();
    cleanup.for_pool(pool).map_or(&NONE, |work| &work.deleting)
}

impl Join {
    /// The state to keep within the same interval after a possible log truncation. An unfinished scan is dropped, because its
    /// joins may be lost. A finished scan is committed and may have been reported, which is valid for the whole interval.
    pub(super) fn carry_over(&mut self) -> Self {
        Self { walk: None, ..std::mem::take(self) }
    }

    /// Whether an object has no layer for this deleted snapshot any more, and will not get one.
    fn is_joined(&self, object: ObjectId, layer: SnapId) -> bool {
        if self.joined.get(&object.volume).is_some_and(|joined| joined.contains(&layer)) {
            return true;
        }
        let walk = self.walk.as_ref().filter(|walk| walk.volume == object.volume && walk.deleting.contains(&layer));
        let Some(walk) = walk else { return false };
        let key = lowest(object);
        if walk.left.contains(&key) {
            return false;
        }
        match &walk.stage {
            Stage::Listing { .. } => walk.from.is_some_and(|from| key <= from),
            Stage::Page { todo, through, at_end } => {
                (*at_end || through.is_some_and(|through| key <= through)) && !todo.contains_key(&key)
            }
            Stage::End { .. } => true,
        }
    }

    /// The layer that a write goes to.
    pub(super) fn layer_of(&self, map: &ClusterMap, object: ObjectId, context: SnapId) -> SnapId {
        let Some(fence) = map.volumes.get(&object.volume) else { return SnapId(0) };
        let mut newest_first = fence.snapshots.range(..=context).rev();
        let layer = newest_first.find(|(id, phase)| match phase {
            SnapPhase::Taking | SnapPhase::Halting | SnapPhase::Ready => true,
            SnapPhase::Going => !self.is_joined(object, **id) && !planted(Bug::HiddenLayer),
        });
        layer.map_or(SnapId(0), |(id, _)| *id)
    }

    /// Records a write to this layer.
    pub(super) fn note_written(&mut self, layer: ObjectId) {
        let Some(walk) = self.walk.as_mut().filter(|walk| walk.volume == layer.volume) else { return };
        match &mut walk.stage {
            Stage::Listing { written, .. } => {
                written.insert(layer);
            }
            Stage::Page { todo, .. } => {
                if let Some(layers) = todo.get_mut(&lowest(layer)) {
                    layers.insert(layer.snapshot);
                }
            }
            Stage::End { .. } => {}
        }
    }

    /// Whether writes to the object must wait because its layers are being joined.
    pub(super) fn holds(&self, object: ObjectId) -> bool {
        let moving = self.walk.as_ref().and_then(|walk| walk.moving.as_ref());
        moving.is_some_and(|moving| moving.key == lowest(object))
    }
}

impl Pg {
    fn may_join(&self) -> bool {
        let may = |primary: &Primary| primary.is_active() && primary.cut_above.is_none() && !primary.is_quiesced();
        self.primary.as_deref().is_some_and(may) && !self.is_held()
    }

    /// Advances the joining of layers.
    pub(super) fn advance_join(&mut self, ctx: &mut Ctx<'_>) {
        let at_rest = |join: &Join| join.walk.is_none() && join.joined.is_empty();
        if ctx.cleanup.for_pool(self.id.pool).is_none() && self.primary.as_ref().is_some_and(|p| at_rest(&p.join)) {
            return;
        }
        let (pool, may) = (self.id.pool, self.may_join() && self.room(ctx) >= Room::ForJoins);
        let Some(primary) = &mut self.primary else { return };
        let join = &mut primary.join;
        if !may {
            // By the time the PG resumes, it may have split or lost entries.
            join.walk = None;
            return;
        }
        if join.walk.is_none() {
            let all = deleting_snapshots(ctx.cleanup, pool);
            join.joined.retain(|volume, joined| {
                joined.retain(|id| all.get(volume).is_some_and(|deleting| deleting.contains(id)));
                !joined.is_empty()
            });
            join.reported.retain(|volume, _| join.joined.contains_key(volume));
            let due = |(volume, deleting): &(&VolumeId, &BTreeSet<SnapId>)| {
                join.joined.get(*volume).is_none_or(|joined| !joined.is_superset(deleting))
            };
            let mut next = all.range((Bound::Excluded(join.last), Bound::Unbounded)).chain(all.range(..=join.last));
            if let Some((volume, deleting)) = next.find(due).filter(|_| join.not_before <= ctx.now) {
                let (volume, deleting) = (*volume, deleting.clone());
                let number = ctx.next_attempt();
                let stage = Stage::Listing { number, limit: ctx.own.page, written: BTreeSet::new() };
                join.last = volume;
                join.walk =
                    Some(Walk { volume, deleting, from: None, stage, moving: None, after: 0, left: BTreeSet::new() });
                ctx.out.list(self.id, None, ctx.own.page, ListFor::Join { number });
            } else {
                self.report_joined(ctx);
            }
            return;
        }
        self.move_on(ctx);
    }

    /// Reports the joined snapshots, repeatedly until the map reflects it.
    fn report_joined(&mut self, ctx: &mut Ctx<'_>) {
        let (pg, interval) = (self.id, self.config.interval);
        let Some(primary) = &mut self.primary else { return };
        let join = &mut primary.join;
        for (volume, joined) in &join.joined {
            let waits = join.reported.get(volume).is_some_and(|at| ctx.now.ms_since(*at) < REPORT_MS);
            if !waits {
                let snapshots = joined.iter().copied().collect();
                ctx.out.push(Output::ReportPurged { volume: *volume, pg, snapshots, interval });
                join.reported.insert(*volume, ctx.now);
            }
        }
    }

    /// Handles one page of the PG's objects, in key order.
    pub(super) fn join_listed(&mut self, ctx: &mut Ctx<'_>, number: u64, objects: Vec<ObjectId>) {
        let may = self.may_join();
        let Some(primary) = &mut self.primary else { return };
        let Some(walk) = &mut primary.join.walk else { return };
        let Stage::Listing { number: awaited, limit, written } = &mut walk.stage else { return };
        // A listing requested by an earlier scan starts at a different key.
        if *awaited != number {
            return;
        }
        if !may {
            primary.join.walk = None;
            return;
        }
        let (limit, written) = (*limit, std::mem::take(written));
        let at_end = objects.len() < limit;
        // The last object's other layers may be on the next page.
        let last = objects.last().copied().map(lowest);
        let mut groups: BTreeMap<ObjectKey, BTreeSet<SnapId>> = BTreeMap::new();
        for object in objects.iter().filter(|object| at_end || Some(lowest(**object)) != last) {
            groups.entry(lowest(*object)).or_default().insert(object.snapshot);
        }
        let through = groups.last_key_value().map(|(key, _)| *key);
        if through.is_none() && !at_end {
            let limit = limit * 2;
            let number = ctx.next_attempt();
            walk.stage = Stage::Listing { number, limit, written };
            ctx.out.list(self.id, walk.from, limit, ListFor::Join { number });
            return;
        }
        let within = |key: &ObjectKey| at_end || through.is_some_and(|through| *key <= through);
        for layer in written.into_iter().filter(|layer| within(&lowest(*layer))) {
            groups.entry(lowest(layer)).or_default().insert(layer.snapshot);
        }
        let volume = walk.volume;
        groups.retain(|key, layers| {
            key.object().volume == volume && layers.iter().any(|layer| walk.deleting.contains(layer))
        });
        walk.stage = Stage::Page { todo: groups, through, at_end };
        self.touched = true;
    }

    /// Moves to the next slice, object or page.
    fn move_on(&mut self, ctx: &mut Ctx<'_>) {
        let (commit, slice) = (self.log.commit(), self.slice(ctx));
        let Some(primary) = &mut self.primary else { return };
        let Some(walk) = &mut primary.join.walk else { return };
        match &mut walk.stage {
            Stage::Listing { .. } => {}
            Stage::End { committed } => {
                if *committed <= commit {
                    let walk = primary.join.walk.take().expect("matched above");
                    if walk.left.is_empty() {
                        primary.join.joined.entry(walk.volume).or_default().extend(walk.deleting);
                        primary.join.reported.remove(&walk.volume);
                    } else {
                        let longer = if walk.after > 0 { 0 } else { primary.join.pause_ms * 2 };
                        primary.join.pause_ms = longer.clamp(SOON_MS, AGAIN_MS);
                        primary.join.not_before = ctx.now.plus_ms(primary.join.pause_ms);
                    }
                    self.touched = true;
                }
            }
            Stage::Page { todo, through, at_end } => {
                if walk.after > commit {
                    return;
                }
                if let Some(moving) = &mut walk.moving {
                    if moving.reading.is_none() {
                        self.read_slice(ctx);
                    }
                    return;
                }
                let Some((key, layers)) = todo.first_key_value() else {
                    if *at_end {
                        walk.stage = Stage::End { committed: self.log.end().seq() };
                    } else {
                        walk.from = through.map(|key| ObjectKey::new(key.object().at(SnapId::HEAD)));
                        let number = ctx.next_attempt();
                        walk.stage = Stage::Listing { number, limit: ctx.own.page, written: BTreeSet::new() };
                        ctx.out.list(self.id, walk.from, ctx.own.page, ListFor::Join { number });
                    }
                    self.touched = true;
                    return;
                };
                let deleting = deleting_snapshots(ctx.cleanup, self.id.pool).get(&walk.volume);
                let goes = |layer: &SnapId| deleting.is_some_and(|deleting| deleting.contains(layer));
                let Some(layer) = layers.iter().copied().find(goes) else {
                    let key = *key;
                    todo.remove(&key);
                    self.touched = true;
                    return;
                };
                if ctx.out.throttle.take(ctx.now, slice, ctx.map.settings.client_latency_ms).is_err() {
                    return;
                }
                walk.moving = Some(Moving { key: *key, layer, offset: 0, reading: None });
                self.read_slice(ctx);
            }
        }
    }

    fn slice(&self, ctx: &Ctx<'_>) -> u32 {
        let parts = if self.room(ctx) < Room::ForData { SLICES * FINER } else { SLICES };
        (self.object_size / parts).max(BLOCK_SIZE)
    }

    fn read_slice(&mut self, ctx: &mut Ctx<'_>) {
        let (slice, object_size) = (self.slice(ctx), self.object_size);
        let Some(primary) = &mut self.primary else { return };
        let join = &mut primary.join;
        let Some(moving) = join.walk.as_mut().and_then(|walk| walk.moving.as_mut()) else { return };
        let object = moving.key.object().at(moving.layer);
        let len = slice.min(object_size - moving.offset);
        let lacking = self.missing.lacking(object, moving.offset, len);
        if !lacking.is_empty() {
            // Fetch a good copy first, if there is one. Writes need not wait meanwhile.
            let key = moving.key;
            let Some(walk) = &mut join.walk else { return };
            walk.moving = None;
            walk.left.insert(key);
            if let Stage::Page { todo, .. } = &mut walk.stage {
                todo.remove(&key);
            }
            if walk.left.len() > MAX_SKIPPED {
                join.walk = None;
                join.not_before = ctx.now.plus_ms(AGAIN_MS);
            }
            self.repair.wait_for(object, &lacking, None);
            self.touched = true;
            return;
        }
        if moving.offset > 0 {
            ctx.out.throttle.charge(len);
        }
        join.reads += 1;
        moving.reading = Some(join.reads);
        let what = ReadFor::Join { serial: primary.serial, number: join.reads };
        ctx.out.read(ctx.now, self.id, object, (moving.offset, len), what);
    }

    /// Writes the slice that was read to the lower layer and removes it from its own layer.
    pub(super) fn join_read_done(
        &mut self,
        ctx: &mut Ctx<'_>,
        serial: u64,
        number: u64,
        result: Result<ReadData, ReadFailure>,
    ) {
        let may = self.may_join();
        let object_size = self.object_size;
        let Some(primary) = self.primary.as_mut().filter(|primary| primary.serial == serial) else { return };
        let Some(walk) = &mut primary.join.walk else { return };
        let Some(moving) = walk.moving.as_mut().filter(|moving| moving.reading == Some(number)) else { return };
        moving.reading = None;
        if !may {
            primary.join.walk = None;
            return;
        }
        let object = moving.key.object().at(moving.layer);
        let data = match result {
            Ok(data) => data,
            Err(ReadFailure::Corrupt { offsets }) => {
                self.miss_unreadable(object, &offsets);
                return;
            }
        };
        let Stage::Page { todo, .. } = &mut walk.stage else { return };
        let Some(layers) = todo.get_mut(&moving.key) else { return };
        let fence = ctx.map.volumes.get(&walk.volume).filter(|fence| !fence.purging);
        let Some(fence) = fence else {
            primary.join.walk = None;
            return;
        };
        // A lower snapshot may have been deleted meanwhile. Its layer is joined first.
        let goes = |layer: &SnapId| fence.snapshots.get(layer) == Some(&SnapPhase::Going);
        if layers.iter().copied().find(goes) != Some(moving.layer) {
            walk.moving = None;
            self.touched = true;
            return;
        }
        let target = object.at(fence.newest_through(moving.layer));
        let offset = moving.offset;
        let len = data.blocks.len() as u32 * BLOCK_SIZE;
        let mut ops = Vec::new();
        for run in as_runs(&data, offset) {
            match run.content {
                RunContent::Absent => continue,
                RunContent::Zero => {
                    let op = EntryOp::Zero { object: target, offset: run.offset, len: run.len, unmap: false };
                    ops.push((op, bytes::Bytes::new()));
                }
                RunContent::Data { data, checksums } => {
                    ops.push((EntryOp::Write { object: target, offset: run.offset, checksums }, data));
                }
            }
        }
        if !ops.is_empty() {
            ops.push((EntryOp::Zero { object, offset, len, unmap: true }, bytes::Bytes::new()));
            // The lower layer may not have existed when the page was listed. If it is to be removed too, it is joined first.
            if !planted(Bug::JoinUnlisted) {
                layers.insert(target.snapshot);
            }
        }
        if planted(Bug::JoinForgets) {
            ops.clear();
        }
        moving.offset += len;
        if moving.offset >= object_size || len == 0 {
            ops.push((EntryOp::Remove { object }, bytes::Bytes::new()));
            layers.remove(&moving.layer);
            let key = moving.key;
            // This entry completes the join. Held writes go to the lower layer from now on.
            if !layers.iter().any(goes) {
                todo.remove(&key);
            }
            walk.moving = None;
        }
        for (op, data) in ops {
            let entry = self.next_entry(ctx, op);
            self.append(ctx, vec![Logged { entry, data }]);
        }
        let end = self.log.end().seq();
        let walk = self.primary.as_mut().and_then(|primary| primary.join.walk.as_mut());
        if let Some(walk) = walk {
            walk.after = end;
        }
        self.touched = true;
    }
}
