//! The blocks of a PG that this OSD is missing: those named by a delta recovery or found corrupt, and everything after a
//! backfill's cursor. A committed write clears the blocks it covers, and a push applies only to blocks that are still missing
//! (I11). A mark is cleared only together with verified content, in the same transaction (I12).

use std::collections::BTreeMap;

use cairn_types::peer::{BlockSet, EntryOp, Filled, LogEntry, MAX_DIRTY_OBJECTS, ObjectKey, Run, RunContent};
use cairn_types::{BLOCK_SIZE, ObjectId};

use super::changed::mark;
use super::record::{self, Attribute, Backfill};
use crate::planted::{Bug, planted};

/// The missing blocks of one PG on this OSD.
#[derive(Debug, Default)]
pub(crate) struct Missing {
    blocks: BTreeMap<ObjectId, BlockSet>,
    fill: Option<BackfillState>,
    /// Attribute updates that the next transaction must persist.
    changes: Vec<Attribute>,
}

/// The progress of a backfill to this OSD.
#[derive(Debug, Default)]
struct BackfillState {
    through: Option<ObjectKey>,
    /// Blocks after the cursor that committed writes have already supplied.
    fresh: BTreeMap<ObjectId, BlockSet>,
}

impl Missing {
    /// Whether nothing is missing.
    pub(crate) fn is_empty(&self) -> bool {
        self.blocks.is_empty() && self.fill.is_none()
    }

    /// Whether a backfill is in progress.
    pub(crate) fn is_backfilling(&self) -> bool {
        self.fill.is_some()
    }

    /// Number of blocks that are explicitly marked missing.
    pub(crate) fn count(&self) -> u64 {
        self.blocks.values().map(|blocks| u64::from(blocks.count())).sum()
    }

    /// Whether any block of the range is missing.
    pub(crate) fn lacks(&self, object: ObjectId, offset: u32, len: u32) -> bool {
        !self.lacking(object, offset, len).is_empty()
    }

    /// The missing blocks of the range.
    pub(crate) fn lacking(&self, object: ObjectId, offset: u32, len: u32) -> BlockSet {
        let mut set = BlockSet::default();
        let blocks = self.blocks.get(&object);
        let ahead = self.fill.as_ref().filter(|fill| fill.through.is_none_or(|cursor| ObjectKey::new(object) > cursor));
        if blocks.is_none() && ahead.is_none() {
            return set;
        }
        let fresh = ahead.map(|fill| fill.fresh.get(&object));
        for at in (offset..offset + len).step_by(BLOCK_SIZE as usize) {
            let named = blocks.is_some_and(|blocks| blocks.contains(at));
            let unfilled = fresh.is_some_and(|fresh| !fresh.is_some_and(|fresh| fresh.contains(at)));
            if named || unfilled {
                set.insert(at, BLOCK_SIZE);
            }
        }
        set
    }

    /// Starts a delta recovery, replacing the previous state.
    pub(crate) fn begin_blocks(&mut self, blocks: Vec<(ObjectId, BlockSet)>) {
        self.forget();
        self.blocks = blocks.into_iter().filter(|(_, set)| !set.is_empty()).collect();
        self.changes.extend(self.blocks.iter().map(|(object, set)| record::missing(*object, Some(set))));
    }

    /// Starts a backfill, replacing the previous state.
    pub(crate) fn begin_backfill(&mut self) {
        self.forget();
        self.fill = Some(BackfillState::default());
        self.changes.push(record::fill(Some(Backfill { through: None })));
    }

    /// The progress of an interrupted backfill; `None` if there is none to resume. Blocks covered by an `open` (uncommitted)
    /// entry were skipped by the cursor, and are missing if that entry is truncated.
    pub(crate) fn backfill_progress<'a>(
        &self,
        open: impl Iterator<Item = &'a LogEntry>,
        object_size: u32,
    ) -> Option<Filled> {
        let through = self.fill.as_ref()?.through?;
        let mut missing = self.blocks.clone();
        open.for_each(|entry| mark(&mut missing, entry, object_size));
        (missing.len() <= MAX_DIRTY_OBJECTS).then(|| Filled { through, missing: missing.into_iter().collect() })
    }

    /// Resumes an interrupted backfill. These blocks replace the previous missing set, even if they were written ahead of the
    /// cursor. Blocks after the cursor are marked explicitly too: if the backfill is interrupted again, no other OSD
    /// remembers that this member has deleted data there.
    pub(crate) fn resume_backfill(&mut self, blocks: Vec<(ObjectId, BlockSet)>) {
        let Some(mut fill) = self.fill.take() else { return };
        for (object, changed) in &blocks {
            let Some(fresh) = fill.fresh.get_mut(object) else { continue };
            changed.ranges().for_each(|(offset, len)| fresh.remove(offset, len));
            self.changes.push(record::fresh(*object, Some(&*fresh).filter(|fresh| !fresh.is_empty())));
            if fresh.is_empty() {
                fill.fresh.remove(object);
            }
        }
        self.begin_blocks(blocks);
        self.fill = Some(fill);
    }

    /// Marks corrupt blocks as missing.
    pub(crate) fn add(&mut self, object: ObjectId, offsets: &[u32]) {
        let set = self.blocks.entry(object).or_default();
        for offset in offsets {
            set.insert(*offset, BLOCK_SIZE);
        }
        self.changes.push(record::missing(object, Some(set)));
    }

    /// Clears the marks of blocks that turned out to be intact.
    pub(crate) fn found_good(&mut self, object: ObjectId, offset: u32, len: u32) {
        self.clear(object, offset, len);
    }

    /// Up to `most` objects with explicitly missing blocks.
    pub(crate) fn some(&self, most: usize) -> Vec<(ObjectId, BlockSet)> {
        self.blocks.iter().take(most).map(|(object, blocks)| (*object, blocks.clone())).collect()
    }

    /// The explicitly missing blocks of the selected objects.
    pub(crate) fn of(&self, wanted: impl Fn(ObjectId) -> bool) -> Vec<(ObjectId, BlockSet)> {
        let wanted = self.blocks.iter().filter(|(object, _)| wanted(**object));
        wanted.map(|(object, blocks)| (*object, blocks.clone())).collect()
    }

    /// Drops the objects that no longer belong to this PG.
    pub(crate) fn keep_only(&mut self, ours: impl Fn(ObjectId) -> bool) {
        let gone = self.blocks.keys().copied().filter(|object| !ours(*object)).collect::<Vec<_>>();
        for object in gone {
            self.blocks.remove(&object);
            self.changes.push(record::missing(object, None));
        }
    }

    fn forget(&mut self) {
        let blocks = std::mem::take(&mut self.blocks);
        self.changes.extend(blocks.keys().map(|object| record::missing(*object, None)));
        if let Some(fill) = self.fill.take() {
            self.changes.push(record::fill(None));
            self.changes.extend(fill.fresh.keys().map(|object| record::fresh(*object, None)));
        }
    }

    /// Clears the blocks that a committed entry covers.
    pub(crate) fn written(&mut self, op: &EntryOp, object_size: u32) {
        let (object, (offset, len)) = (op.object(), op.span(object_size));
        self.clear(object, offset, len);
        if let Some(fill) = &mut self.fill
            && fill.through.is_none_or(|cursor| ObjectKey::new(object) > cursor)
        {
            let fresh = fill.fresh.entry(object).or_default();
            fresh.insert(offset, len);
            self.changes.push(record::fresh(object, Some(fresh)));
        }
    }

    fn clear(&mut self, object: ObjectId, offset: u32, len: u32) {
        let Some(set) = self.blocks.get_mut(&object) else { return };
        let before = set.count();
        set.remove(offset, len);
        if set.is_empty() {
            self.blocks.remove(&object);
            self.changes.push(record::missing(object, None));
        } else if set.count() != before {
            self.changes.push(record::missing(object, Some(set)));
        }
    }

    /// The part of pushed content to apply: blocks that are missing and not covered by an uncommitted entry.
    pub(crate) fn landing(&self, object: ObjectId, runs: &[Run], covered: impl Fn(u32) -> bool) -> Vec<Run> {
        let mut landing = Vec::new();
        for run in runs {
            let mut set = self.lacking(object, run.offset, run.len);
            if planted(Bug::PushOverWrites) || (planted(Bug::FillOverWrites) && self.fill.is_some()) {
                set.insert(run.offset, run.len);
            }
            let taken = set.ranges().flat_map(|(o, l)| (o..o + l).step_by(BLOCK_SIZE as usize));
            let taken = taken.filter(|at| covered(*at) && !planted(Bug::PushOverWrites)).collect::<Vec<_>>();
            taken.into_iter().for_each(|at| set.remove(at, BLOCK_SIZE));
            landing.extend(set.ranges().map(|(offset, len)| cut(run, offset, len)));
        }
        landing
    }

    /// Clears the blocks of pushed content that is written in the same transaction.
    pub(crate) fn landed(&mut self, object: ObjectId, runs: &[Run]) {
        for run in runs {
            self.clear(object, run.offset, run.len);
        }
        if let Some(fill) = &mut self.fill
            && fill.through.is_none_or(|cursor| ObjectKey::new(object) > cursor)
            && !runs.is_empty()
        {
            // A duplicate of this push must not overwrite a write that comes in between.
            let fresh = fill.fresh.entry(object).or_default();
            runs.iter().for_each(|run| fresh.insert(run.offset, run.len));
            self.changes.push(record::fresh(object, Some(fresh)));
        }
    }

    /// Advances the backfill cursor through this object; `None` completes the backfill.
    pub(crate) fn filled(&mut self, through: Option<ObjectKey>) {
        let Some(fill) = &mut self.fill else { return };
        let Some(cursor) = through else {
            self.changes.push(record::fill(None));
            self.changes.extend(fill.fresh.keys().map(|object| record::fresh(*object, None)));
            self.fill = None;
            return;
        };
        if fill.through.is_some_and(|have| have >= cursor) {
            return;
        }
        fill.through = Some(cursor);
        let passed = fill.fresh.keys().filter(|object| ObjectKey::new(**object) <= cursor).copied().collect::<Vec<_>>();
        for object in passed {
            fill.fresh.remove(&object);
            self.changes.push(record::fresh(object, None));
        }
        self.changes.push(record::fill(Some(Backfill { through })));
    }

    /// The attribute changes for the next transaction.
    pub(crate) fn take_changes(&mut self) -> Vec<Attribute> {
        std::mem::take(&mut self.changes)
    }

    /// Restores missing blocks loaded from disk.
    pub(crate) fn restore_blocks(&mut self, object: ObjectId, blocks: BlockSet) {
        self.blocks.insert(object, blocks);
    }

    /// Restores the backfill cursor loaded from disk.
    pub(crate) fn restore_backfill(&mut self, fill: Backfill) {
        self.fill.get_or_insert_default().through = fill.through;
    }

    /// Restores blocks written ahead of the cursor, loaded from disk.
    pub(crate) fn restore_fresh(&mut self, object: ObjectId, blocks: BlockSet) {
        self.fill.get_or_insert_default().fresh.insert(object, blocks);
    }
}

/// A subrange of a run.
pub(crate) fn cut(run: &Run, offset: u32, len: u32) -> Run {
    assert!(offset >= run.offset && offset + len <= run.offset + run.len);
    let content = match &run.content {
        RunContent::Absent => RunContent::Absent,
        RunContent::Zero => RunContent::Zero,
        RunContent::Data { data, checksums } => {
            let start = (offset - run.offset) as usize;
            let block = start / BLOCK_SIZE as usize;
            RunContent::Data {
                data: data.slice(start..start + len as usize),
                checksums: checksums[block..block + (len / BLOCK_SIZE) as usize].into(),
            }
        }
    };
    Run { offset, len, content }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use cairn_types::{PoolId, SnapId, VolumeId};

    use super::*;

    fn object(index: u64) -> ObjectId {
        ObjectId { pool: PoolId(1), volume: VolumeId(1), index, snapshot: SnapId::HEAD }
    }

    fn run(offset: u32, blocks: u32) -> Run {
        let len = blocks * BLOCK_SIZE;
        let content = RunContent::Data { data: Bytes::from(vec![1; len as usize]), checksums: (0..blocks).collect() };
        Run { offset, len, content }
    }

    fn spots(runs: &[Run]) -> Vec<(u32, u32)> {
        runs.iter().map(|run| (run.offset / BLOCK_SIZE, run.len / BLOCK_SIZE)).collect()
    }

    #[test]
    fn a_push_lands_only_where_a_block_is_missing_and_not_covered() {
        let mut missing = Missing::default();
        let mut set = BlockSet::default();
        set.insert(0, 6 * BLOCK_SIZE);
        missing.begin_blocks(vec![(object(1), set)]);
        missing.written(&EntryOp::Write { object: object(1), offset: BLOCK_SIZE, checksums: vec![0].into() }, 4 << 20);
        let landing = missing.landing(object(1), &[run(0, 8)], |at| at == 3 * BLOCK_SIZE);
        assert_eq!(spots(&landing), vec![(0, 1), (2, 1), (4, 2)]);
        assert!(matches!(&landing[2].content, RunContent::Data { checksums, .. } if checksums[..] == [4, 5]));
        missing.landed(object(1), &landing);
        assert_eq!(missing.count(), 1, "the covered block stays missing until its write is committed");
        missing
            .written(&EntryOp::Write { object: object(1), offset: 3 * BLOCK_SIZE, checksums: vec![0].into() }, 4 << 20);
        assert!(missing.is_empty());
    }

    #[test]
    fn a_fill_never_overwrites_what_was_written_ahead_of_it() {
        let mut missing = Missing::default();
        missing.begin_backfill();
        assert!(missing.lacks(object(1), 0, BLOCK_SIZE));
        missing.written(&EntryOp::Write { object: object(1), offset: BLOCK_SIZE, checksums: vec![0].into() }, 4 << 20);
        let landing = missing.landing(object(1), &[run(0, 3)], |_| false);
        assert_eq!(spots(&landing), vec![(0, 1), (2, 1)]);
        missing.landed(object(1), &landing);
        missing.filled(Some(ObjectKey::new(object(1))));
        assert!(!missing.lacks(object(1), 0, 3 * BLOCK_SIZE));
        assert!(missing.landing(object(1), &[run(0, 3)], |_| false).is_empty(), "the cursor has passed");
        missing.filled(None);
        assert!(missing.is_empty());
    }
}
