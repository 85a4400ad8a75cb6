//! Checkpoints: the effects through L become a new index root, one superblock write switches to it, and the log up
//! to L and the blocks freed before are free again.
//!
//! The order is what makes it safe, and each step waits for the one before:
//! 1. freeze: L is the last record that took effect whole; pending entries at or below L are logged again;
//! 2. deferred data through L is copied to its places, the new index nodes are written to free blocks, and the
//!    copies of pending entries are durable;
//! 3. sync;
//! 4. the superblock with L and the new root is written;
//! 5. it is durable: index and L have changed together;
//! 6. the log's tail moves to L, quarantined blocks and the old tree's nodes are free.
//!
//! Slices of changed rows are merged as the writes of earlier slices complete, so that no loop iteration takes long. Unless a
//! request waits for space, merging goes no faster than `pace` allows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use cairn_types::peer::LogEntry;
use smallvec::{SmallVec, smallvec};

use super::dirty::nodes_for;
use super::pace::{self, Pace};
use super::slice::Slice;
use super::{LogPosition, PgRow, Planned, Purpose, Store, Waiter};
use crate::codec::{Malformed, Reader, Writer, check_version};
use crate::error::Error;
use crate::io::IoOp;
use crate::key::RowKey;
use crate::planted::{Bug, planted};
use crate::record::{Origin, decode_entry, encode_entry};
use crate::superblock::{Checkpoint, Superblock};
use crate::tree::{NodeRef, Rewrite};

/// Maximum and minimum number of rows merged in one step.
const SLICE: usize = 64;
const MIN_SLICE: usize = 12;
/// This many changed rows trigger a checkpoint regardless of the log's length. Each holds up to 1 KiB of memory.
const ROWS_MAX: u64 = 32 << 10;
/// Log entries of the last checkpoint that are freed per step, along with one of its nodes.
const SWEEP: usize = 8;
/// Node writes in flight at most.
const NODE_WRITES: u32 = 32;
/// Runs of freed blocks at least this long are discarded.
const DISCARD_MIN: u64 = 16;
/// No discard is queued while at least this many blocks wait for one.
const DISCARD_MAX: u64 = 16 << 10;
/// This many freed blocks trigger a checkpoint. Large overwrites hardly fill the log, and would otherwise keep taking unused
/// blocks until the device is full and a thin file has grown to its whole size.
const QUARANTINE_MAX: usize = 16 << 10;
/// The format of rows written here.
pub(super) const ROW_VERSION: u8 = 1;

/// A checkpoint in progress.
#[derive(Debug)]
pub(super) struct Run {
    epoch: u64,
    position: LogPosition,
    /// `None`: as fast as the disk allows.
    pace: Option<Pace>,
    /// The number of rows to merge and of blocks to copy when it started.
    rows: usize,
    copies: usize,
    rows_left: usize,
    last_row: Option<RowKey>,
    slice: Slice,
    /// Set if a slice was merged and its nodes are not allocated yet; true for the last slice.
    unsettled: Option<bool>,
    rewrite: Option<Rewrite>,
    finished: Option<(Option<NodeRef>, Vec<u64>)>,
    node_writes: u32,
    /// Number of transactions that log pending entries again and are not durable yet.
    relogs: usize,
    /// Freed blocks that may be reused only after this checkpoint is durable.
    quarantine: BTreeSet<u64>,
    syncing: bool,
    superblock: Option<Superblock>,
}

impl Run {
    /// Blocks that become free when it is durable: those freed before it, and the nodes that it replaces. If they were not
    /// counted, a large checkpoint would look like a full device and requests in flight would be rejected.
    pub(super) fn returning(&self) -> usize {
        let replaced = self.rewrite.as_ref().map_or(0, Rewrite::replaced);
        let finished = self.finished.as_ref().map_or(0, |(_, nodes)| nodes.len());
        self.quarantine.len() + replaced + finished
    }

    /// Blocks that were freed before it.
    pub(super) fn quarantined(&self) -> usize {
        self.quarantine.len()
    }

    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(super) fn hurries(&self) -> bool {
        self.pace.is_none()
    }

    /// How many of its blocks need not be copied yet.
    pub(super) fn spared_copies(&self, written: u64) -> usize {
        self.pace.map_or(0, |pace| pace.left(self.copies, written))
    }

    /// How many rows to merge next; `None` while the checkpoint is ahead of its pace.
    fn due_rows(&self, written: u64) -> Option<usize> {
        let spared = self.pace.map_or(0, |pace| pace.left(self.rows, written));
        let due = self.rows_left.saturating_sub(spared);
        (spared == 0 || due >= MIN_SLICE).then_some(due)
    }
}

impl Store {
    /// Blocks reserved so that deletes, trims, metadata and the next checkpoint always have space.
    pub(super) fn reserve_blocks(&self) -> u64 {
        let area = self.superblock.shard().area_len / 4096;
        (area / 64).clamp(128, 16 << 10).min(area / 4)
    }

    /// The part of the reserve that is never given to data. The other half is for writes admitted before the device was known
    /// to be full, for zeros, and for joins. A caller that follows [`crate::Usage::room`] stops each of those earlier.
    pub(super) fn floor_blocks(&self) -> u64 {
        self.reserve_blocks() / 2
    }

    /// Rows that differ from the durable index, plus those that will once everything planned is applied.
    pub(super) fn waiting_rows(&self) -> u64 {
        self.dirty.weight() + self.planned_rows
    }

    pub(super) fn step_checkpoint(&mut self) {
        self.dirty.sweep(SWEEP);
        if let Some(block) = self.replaced.pop() {
            self.cache.forget(block);
        }
        let held = self.pins.blocks() + self.deferred.bytes() / 4096;
        let urgent = self.checkpoint_wanted || self.quarantine.len() >= QUARANTINE_MAX + held;
        if self.checkpoint.is_none()
            && (urgent || pace::is_due(self.ring.used, self.ring.len) || self.dirty.open_size() > ROWS_MAX)
        {
            self.freeze();
        }
        let Some(mut run) = self.checkpoint.take() else { return };
        if urgent || self.dirty.open_size() > ROWS_MAX {
            run.pace = None;
        }
        self.merge_slices(&mut run);
        let written = run.finished.is_some() && run.node_writes == 0 && run.relogs == 0;
        let copied = self.deferred.through(run.epoch) == 0 || planted(Bug::ForgetDeferred);
        let due = written && copied && !run.syncing;
        run.syncing |= due;
        self.checkpoint = Some(run);
        if due && planted(Bug::IndexBeforeData) {
            self.checkpoint_data_durable();
        } else if due {
            self.want_sync.push(Waiter::CheckpointData);
        }
    }

    fn freeze(&mut self) {
        self.checkpoint_wanted = false;
        let position = self.ring.applied;
        let unchanged = position.lsn + 1 == self.superblock.checkpoint.next_lsn && self.dirty.weight() == 0;
        if unchanged && self.quarantine.is_empty() {
            self.prewrite_may_retry();
            return;
        }
        let relogs = if planted(Bug::ForgetPending) { 0 } else { self.relog_pending(position.lsn) };
        let number = self.superblock.checkpoint.number + 1;
        // Their blocks may take new nodes now.
        self.replaced.drain(..).for_each(|block| self.cache.forget(block));
        let rows = self.dirty.freeze();
        self.checkpoint = Some(Run {
            epoch: self.epoch,
            position,
            pace: Some(Pace::new(self.ring.written, self.ring.used, self.ring.len)),
            rows,
            copies: self.deferred.through(self.epoch),
            rows_left: rows,
            last_row: None,
            slice: Slice::default(),
            unsettled: None,
            rewrite: Some(Rewrite::new(self.root, number, self.node_salt(number), self.pool.clone())),
            finished: None,
            node_writes: 0,
            relogs,
            quarantine: std::mem::take(&mut self.quarantine),
            syncing: false,
            superblock: None,
        });
        self.epoch += 1;
    }

    /// Logs unapplied entries again if this checkpoint releases their records. The next checkpoint starts only after the
    /// copies are durable, so that it covers them: the copy of an entry that was discarded in between cannot outlive the
    /// record that discarded it.
    fn relog_pending(&mut self, through: u64) -> usize {
        let mut relogs = Vec::new();
        for (id, pg) in self.pgs.iter().collect::<BTreeMap<_, _>>() {
            let mut by_origin: BTreeMap<Origin, Planned> = BTreeMap::new();
            for ((_, origin), pending) in pg.unapplied.iter().filter(|((_, origin), _)| origin.lsn <= through) {
                let relog = by_origin.entry(*origin).or_default();
                relog.append.push((Arc::clone(&pending.entry), Arc::clone(&pending.delta)));
            }
            for (origin, relog) in by_origin {
                let commit = pg.row.commit;
                relogs.push(Planned { scope: Some(*id), relog: Some(origin), commit, ..relog });
            }
        }
        let count = relogs.len();
        for mut relog in relogs {
            relog.id = self.number().0;
            self.relogs.push_back(relog);
        }
        count
    }

    pub(super) fn checkpoint_relogged(&mut self) {
        if let Some(run) = &mut self.checkpoint {
            run.relogs -= 1;
        }
    }

    fn merge_slices(&mut self, run: &mut Run) {
        while run.node_writes < NODE_WRITES {
            let last = match run.unsettled {
                Some(last) => last,
                None => match self.merge_slice(run) {
                    Some(last) => last,
                    None => return,
                },
            };
            run.unsettled = Some(last);
            let Some(rewrite) = &mut run.rewrite else { return };
            let free = &mut self.free;
            let mut place = || free.take(1).map(|runs| runs[0].0);
            let (writes, whole) = rewrite.take_writes(last, &mut self.cache, &mut place);
            run.node_writes += self.write_nodes(writes);
            if !whole {
                return self.await_index_space(run);
            }
            run.unsettled = None;
            if last && let Some(rewrite) = run.rewrite.take() {
                run.finished = Some(rewrite.finish());
                self.reuse_nodes_too_early(run);
            }
        }
    }

    /// Used only by an injected bug.
    fn reuse_nodes_too_early(&mut self, run: &mut Run) {
        if planted(Bug::ReuseTreeNodes)
            && let Some((_, nodes)) = &mut run.finished
        {
            std::mem::take(nodes).into_iter().for_each(|block| self.free.give(block, 1));
        }
    }

    /// Merges the next changed rows into the tree and returns whether they were the last. `None` if a node is missing, no
    /// rows are due, or everything is merged.
    fn merge_slice(&mut self, run: &mut Run) -> Option<bool> {
        if run.slice.is_empty() {
            let due = run.due_rows(self.ring.written)?;
            for (key, row) in self.dirty.frozen_after(run.last_row.clone()).take(due) {
                run.slice.push(&key, &row, &mut self.chunks);
                (run.last_row, run.rows_left) = (Some(key), run.rows_left - 1);
                if run.slice.len() >= SLICE {
                    break;
                }
            }
        }
        let rewrite = run.rewrite.as_mut()?;
        if run.slice.is_empty() {
            return Some(true);
        }
        let merged = rewrite.apply(&run.slice.changes().collect::<SmallVec<[_; SLICE]>>(), &mut self.cache);
        if let Err(misses) = merged {
            misses.into_iter().for_each(|miss| {
                self.missed(miss);
            });
            return None;
        }
        run.slice.clear();
        Some(false)
    }

    /// Handles a lack of free blocks for a node. That is normal after a restart: a file's blocks are allocated only after
    /// they were prewritten, and what an earlier process prewrote is unknown. More blocks are prewritten or return from a
    /// discard. If the filesystem is full, the checkpoint waits for space; otherwise the store fails.
    fn await_index_space(&mut self, run: &Run) {
        let more = nodes_for(run.rows_left as u64 + 1);
        let hope = self.prewrite_now(self.free.free_blocks() + more) || self.medium_is_full() || self.discarding > 0;
        if !hope {
            self.fail(Error::NoIndexSpace);
        }
    }

    fn write_nodes(&mut self, mut nodes: Vec<(u64, Bytes)>) -> u32 {
        nodes.sort_by_key(|(block, _)| *block);
        let mut writes = 0;
        for run in nodes.chunk_by(|a, b| a.0 + 1 == b.0) {
            let pieces = run.iter().map(|(_, page)| page.clone()).collect();
            self.issue(IoOp::Write { offset: run[0].0 * 4096, pieces, fua: false }, Purpose::NodeWrite);
            writes += 1;
        }
        writes
    }

    pub(super) fn checkpoint_node_written(&mut self) {
        if let Some(run) = &mut self.checkpoint {
            run.node_writes -= 1;
        }
    }

    pub(super) fn checkpoint_data_durable(&mut self) {
        let Some(run) = &mut self.checkpoint else { return };
        let root = run.finished.as_ref().and_then(|(root, _)| *root);
        let mut superblock = self.superblock.clone();
        superblock.sequence += if planted(Bug::OneSuperblock) { 2 } else { 1 };
        superblock.checkpoint = Checkpoint {
            next_lsn: run.position.lsn + 1,
            ring_pos: run.position.pos,
            prev_crc: run.position.crc,
            root,
            number: superblock.checkpoint.number + 1,
            written_through: self.synced_through,
            durable_lsn: self.ring.durable_lsn,
        };
        let pieces = smallvec![Bytes::from(superblock.encode())];
        let write = IoOp::Write { offset: superblock.slot(), pieces, fua: true };
        self.syncing = true;
        run.superblock = Some(superblock);
        self.issue(write, Purpose::Superblock);
    }

    pub(super) fn checkpoint_durable(&mut self) {
        self.syncing = false;
        let Some(run) = self.checkpoint.take() else { return };
        let (root, nodes) = run.finished.expect("the superblock is written after the last node");
        self.superblock = run.superblock.expect("the superblock was written");
        self.copies_agree = false;
        self.trim.checkpointed();
        self.root = root;
        self.ring.used = self.ring.written - run.position.written;
        self.dirty.retire();
        self.replaced.clone_from(&nodes);
        let mut released = nodes;
        for block in run.quarantine {
            if self.pins.contains(block) || self.deferred.contains(block) {
                self.quarantine.insert(block);
            } else {
                released.push(block);
            }
        }
        self.release(released);
        self.prewrite_may_retry();
        self.wake();
    }

    /// Makes blocks reusable. On a block device, longer runs are discarded first. A file keeps them until `trim` finds that
    /// they stay unused, because a hole has to be prewritten again.
    fn release(&mut self, mut blocks: Vec<u64>) {
        blocks.sort_unstable();
        for run in blocks.chunk_by(|a, b| a + 1 == *b) {
            let (start, count) = (run[0], run.len() as u64);
            if self.discards && count >= DISCARD_MIN && self.discarding < DISCARD_MAX {
                self.discarding += count;
                let discard = IoOp::Discard { offset: start * 4096, len: count * 4096 };
                self.issue(discard, Purpose::Discard { start, count });
            } else {
                if self.discards && count >= DISCARD_MIN {
                    self.trim.discard_later(start..start + count);
                }
                self.free.give(start, count);
            }
        }
    }

    /// A refused discard is harmless: the device just keeps the bytes.
    pub(super) fn discarded(&mut self, start: u64, count: u64) {
        self.discarding -= count;
        self.free.give(start, count);
        self.wake();
    }
}

/// The bytes of a chunked value, all chunks joined.
pub(super) fn without_length(value: &[u8]) -> Result<&[u8], Malformed> {
    let mut r = Reader::new(value);
    row_version(&mut r)?;
    let bytes = r.blob("value")?;
    r.finish()?;
    Ok(bytes)
}

/// Encodes an entry's row value, replacing the contents of `w`.
pub(super) fn encode_log_row(entry: &LogEntry, w: &mut Writer) {
    let start = w.clear().u8(ROW_VERSION).u32(0).bytes.len();
    encode_entry(entry, w);
    let len = (w.bytes.len() - start) as u32;
    w.bytes[1..start].copy_from_slice(&len.to_le_bytes());
}

pub(super) fn decode_log_row(value: &[u8]) -> Result<LogEntry, Malformed> {
    let mut r = Reader::new(without_length(value)?);
    let entry = decode_entry(&mut r)?;
    r.finish()?;
    Ok(entry)
}

pub(super) fn encode_pg_row(row: PgRow, w: &mut Writer) {
    w.u8(ROW_VERSION).u64(row.commit).u64(row.kept_from);
}

pub(super) fn decode_pg_row(value: &[u8]) -> Result<PgRow, Malformed> {
    let mut r = Reader::new(value);
    row_version(&mut r)?;
    let row = PgRow { commit: r.u64("commit")?, kept_from: r.u64("kept from")? };
    r.finish()?;
    Ok(row)
}

fn row_version(r: &mut Reader<'_>) -> Result<(), Malformed> {
    check_version("row", r.u8("row version")?, ROW_VERSION..=ROW_VERSION)
}
