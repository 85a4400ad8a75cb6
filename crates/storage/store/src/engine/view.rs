//! The current state of objects: the applied rows (changed ones in memory, the others in the index), overlaid with planned
//! changes.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use rustc_hash::FxHashMap;

use super::{Above, Purpose, Row, Store};
use crate::error::Error;
use crate::io::IoOp;
use crate::key::{Key, Part, RowKey};
use crate::segment::{Block, ObjectInfo, SEGMENT_BLOCKS, Segment};
use crate::tree::{self, Miss, Node, NodeRef};

/// The lookup cannot complete yet: an index node is being read, or the store has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Wait;

/// Rows of the durable index that were decoded lately and have not changed since.
#[derive(Debug, Default)]
pub(super) struct Recent {
    rows: FxHashMap<(Key, Part), Row>,
    by_age: VecDeque<(Key, Part)>,
}

impl Store {
    /// The applied state of one segment. A segment without a row has only absent blocks.
    pub(super) fn segment(&mut self, key: Key, segment: u16) -> Result<Arc<Segment>, Wait> {
        match self.row(key, Part::Segment(segment))? {
            Row::Segment(segment) => Ok(segment),
            _ => Ok(Arc::default()),
        }
    }

    /// The applied state of one object's row.
    pub(super) fn object(&mut self, key: Key) -> Result<Option<ObjectInfo>, Wait> {
        match self.row(key, Part::Info)? {
            Row::Object(info) => Ok(Some(info)),
            _ => Ok(None),
        }
    }

    /// Looks up a row. Once found, it is available without waiting for the rest of the request.
    fn row(&mut self, key: Key, part: Part) -> Result<Row, Wait> {
        let at = RowKey::Object(key, part);
        if let Some(row) = self.dirty.get(&at).or_else(|| self.recent.rows.get(&(key, part)).cloned()) {
            return Ok(row);
        }
        let row = self.stored(key, part)?;
        self.recent.rows.insert((key, part), row.clone());
        self.recent.by_age.push_back((key, part));
        Ok(row)
    }

    /// Bounds the row cache; call it between requests. It keeps enough that most writes still find their rows at commit.
    pub(super) fn bound_recent(&mut self) {
        let Recent { rows, by_age } = &mut self.recent;
        for oldest in by_age.drain(..by_age.len().saturating_sub(self.config.cached_nodes / 16)) {
            rows.remove(&oldest);
        }
    }

    /// The row as the durable index has it.
    fn stored(&mut self, key: Key, part: Part) -> Result<Row, Wait> {
        let at = RowKey::Object(key, part);
        at.put(0, self.scratch.clear());
        let found = tree::get(self.root, &self.scratch.bytes, &mut self.cache, |value| match part {
            Part::Info => ObjectInfo::decode(value).map(Row::Object),
            Part::Segment(_) => Segment::decode(value).map(|segment| Row::Segment(Arc::new(segment))),
        });
        found.map_err(|miss| self.missed(miss))?.unwrap_or(Ok(Row::Gone)).map_err(|malformed| {
            self.fail(Error::Malformed { place: format!("the row {at:?}"), malformed });
            Wait
        })
    }

    /// Starts reading a missing node, unless it is already being read.
    pub(super) fn missed(&mut self, miss: Miss) -> Wait {
        let at = miss.0;
        if self.loading.insert(at) {
            let purpose = Purpose::Node { at, root: self.root };
            self.issue(IoOp::Read { offset: at.block * 4096, len: tree::NODE_SIZE }, purpose);
        }
        Wait
    }

    pub(super) fn node_read(&mut self, at: NodeRef, root: Option<NodeRef>, page: &Bytes) {
        self.loading.remove(&at);
        let found = crc32c::crc32c(page);
        if found != at.crc {
            // The tree that referred to it may be gone, and the block reused. A lookup that still needs a node asks the new tree.
            if self.root == root {
                self.fail(Error::CorruptIndex { block: at.block, expected: at.crc, found });
            }
        } else {
            match Node::decode(page) {
                Ok(node) => self.cache.insert(at, node),
                Err(malformed) => {
                    self.fail(Error::Malformed { place: format!("index node {}", at.block), malformed });
                }
            }
        }
        self.wake();
    }

    pub(super) fn put_row(&mut self, key: RowKey, row: Row) {
        if let RowKey::Object(key, part) = key {
            self.recent.rows.remove(&(key, part));
        }
        self.dirty.put(key, row);
    }
}

impl Above {
    /// Overlays one segment with its planned changes: the certain ones, then pending entries with positions up to `through`.
    /// For planning only: see [`replace`].
    pub(super) fn lay_over(&self, segment: u16, blocks: &mut Arc<Segment>, through: u64) {
        let gated = self.gated.iter().take_while(|(seq, _)| *seq <= through).map(|(_, delta)| delta);
        for delta in self.bottom.iter().chain(gated) {
            if delta.remove {
                *blocks = Arc::default();
            }
            let first = u32::from(segment) * SEGMENT_BLOCKS as u32;
            let start = delta.changes.partition_point(|change| change.block < first);
            for change in delta.changes[start..].iter().take_while(|change| split(change.block).0 == segment) {
                replace(blocks, split(change.block).1, change.to);
            }
        }
    }
}

/// Changes a block in a plan's view. Planning asks only where blocks lie, so one that stays in its place is left as it is, and an
/// overwrite does not copy the segment.
pub(super) fn replace(view: &mut Arc<Segment>, slot: usize, to: Block) {
    if to.at().is_none() || view.block(slot).at() != to.at() {
        Arc::make_mut(view).set(slot, to);
    }
}

/// The segment of a block, and the block's slot in it.
pub(super) fn split(block: u32) -> (u16, usize) {
    ((block / SEGMENT_BLOCKS as u32) as u16, block as usize % SEGMENT_BLOCKS)
}
