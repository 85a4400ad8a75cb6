//! Rows that differ from the durable index, and an upper bound of the room that the next checkpoint needs for them.
//!
//! The bound is why a full device still takes deletes: what is planned must always find room for its index nodes, so
//! planning asks here before it goes on, and data is refused before the index is in need.

use std::collections::{BTreeMap, btree_map};
use std::ops::{Bound, RangeFrom};

use cairn_types::peer::{EntryOp, LogEntry};

use super::Row;
use crate::key::RowKey;
use crate::tree::MAX_VALUE;

/// Index nodes that one changed row may cost: its leaf, the other half of it where it splits, the node above.
const NODES_PER_ROW: u64 = 3;
/// Nodes near the root, and a little.
const NODES_BESIDE: u64 = 16;

/// Nodes that a checkpoint of so many changed rows needs at most.
pub(super) fn nodes_for(rows: u64) -> u64 {
    if rows == 0 { 0 } else { NODES_PER_ROW * rows + NODES_BESIDE }
}

/// Rows of the index that a value of so many bytes takes.
pub(super) fn chunks_of(bytes: usize) -> u64 {
    bytes as u64 / MAX_VALUE as u64 + 1
}

/// Rows of the index that a log entry takes.
pub(super) fn log_rows(entry: &LogEntry) -> u64 {
    match &entry.op {
        EntryOp::Write { checksums, .. } => chunks_of(256 + checksums.len() * 4),
        EntryOp::Zero { .. } | EntryOp::Remove { .. } => 1,
    }
}

fn weight(row: &Row) -> u64 {
    match row {
        Row::Attribute(value) => chunks_of(value.len()),
        Row::Log(entry) => log_rows(entry),
        Row::Gone | Row::Pg(_) | Row::Object(_) | Row::Segment(_) => 1,
    }
}

/// The rows of one checkpoint.
#[derive(Debug, Default)]
struct Generation {
    rows: BTreeMap<RowKey, Row>,
    weight: u64,
}

/// The rows, by key. Neither the beginning of a checkpoint nor its end walks them.
#[derive(Debug, Default)]
pub(super) struct DirtyRows {
    open: Generation,
    /// Of the checkpoint under way; those of `open` lie over them.
    frozen: Generation,
    /// Of the one before: only their memory is left to give back.
    retired: btree_map::IntoIter<RowKey, Row>,
}

impl DirtyRows {
    pub(super) fn get(&self, key: &RowKey) -> Option<&Row> {
        self.open.rows.get(key).or_else(|| self.frozen.rows.get(key))
    }

    pub(super) fn put(&mut self, key: RowKey, row: Row) {
        self.open.weight += weight(&row);
        if let Some(old) = self.open.rows.insert(key, row) {
            self.open.weight -= weight(&old);
        }
    }

    /// Of a row that no checkpoint has seen.
    pub(super) fn forget(&mut self, key: &RowKey) {
        if let Some(old) = self.open.rows.remove(key) {
            self.open.weight -= weight(&old);
        }
    }

    /// A checkpoint begins, with this many rows.
    pub(super) fn freeze(&mut self) -> usize {
        assert!(self.frozen.rows.is_empty(), "one checkpoint at a time");
        self.frozen = std::mem::take(&mut self.open);
        self.frozen.rows.len()
    }

    /// Its rows after this one.
    pub(super) fn frozen_after(&self, key: Option<RowKey>) -> btree_map::Range<'_, RowKey, Row> {
        self.frozen.rows.range((key.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
    }

    /// It is durable.
    pub(super) fn retire(&mut self) {
        self.retired = std::mem::take(&mut self.frozen).rows.into_iter();
    }

    /// Frees so many of the rows that are in the index by now.
    pub(super) fn sweep(&mut self, rows: usize) {
        self.retired.by_ref().take(rows).for_each(drop);
    }

    /// Rows of the index that no checkpoint has taken, where a long value counts as many.
    pub(super) fn open_weight(&self) -> u64 {
        self.open.weight
    }

    /// The same with those of the checkpoint under way.
    pub(super) fn weight(&self) -> u64 {
        self.open.weight + self.frozen.weight
    }

    /// Those that no checkpoint has taken.
    pub(super) fn open(&self) -> impl Iterator<Item = (&RowKey, &Row)> {
        self.open.rows.iter()
    }

    /// The older rows, and those that lie over them.
    pub(super) fn ranges(&self, from: RangeFrom<RowKey>) -> [btree_map::Range<'_, RowKey, Row>; 2] {
        [self.frozen.rows.range(from.clone()), self.open.rows.range(from)]
    }
}
