//! Prewriting a sparse file. The first write to a hole costs a filesystem journal commit at the next flush, and may find the
//! filesystem full. So only blocks that were written once are allocated, and zeros are written ahead of need, one chunk at a
//! time. Half of the reserve is always prewritten too, so that writes admitted before the filesystem filled up still have
//! space.
//!
//! For large writes, space is only allocated: a journal commit is cheap next to them, and zeros would double their cost.
//!
//! Holes that `trim` punched are filled in the same way, before the file's unwritten tail.

use bytes::Bytes;
use cairn_disk::{AlignedBuf, Disk};

use super::dirty::nodes_for;
use super::{Purpose, Store};
use crate::alloc::{Allocator, Run};
use crate::error::Error;
use crate::io::{IoOp, IoResult};

/// Blocks in one chunk: 1 MiB.
const CHUNK: u64 = 256;
/// Blocks that are allocated at once, at most.
const ALLOCATION: u64 = 8 * CHUNK;
/// Below this many free blocks, prewriting does not wait for a pause in foreground writes.
const URGENT: u64 = 2048;

/// The state of writing ahead into a sparse file.
#[derive(Debug)]
pub(super) struct Prewrite {
    in_flight: bool,
    /// The last attempt found the filesystem full.
    full: bool,
    /// Enough was prewritten, since the store was opened and since the filesystem was last full, to assume that it has space.
    proven: bool,
    /// Blocks in the next chunk: fewer, where the last one did not fit.
    chunk: u64,
    /// Number of free blocks that a request waits for.
    wanted: u64,
    /// Blocks taken by large writes and not replaced yet.
    placed: u64,
    zeros: Bytes,
    /// The filesystem has refused space, and has not proven since that it has some.
    refused: bool,
    /// Unused blocks below `written_through` that may have no space on the filesystem.
    pub(super) holes: Allocator,
    /// A hole was filled after the last sync began.
    pub(super) unsynced_holes: bool,
    /// Holes before this block are skipped. What looks like a hole may be allocated already, so on a full filesystem
    /// each retry takes the next one.
    cursor: u64,
}

impl Default for Prewrite {
    fn default() -> Self {
        Self {
            in_flight: false,
            full: false,
            proven: false,
            chunk: CHUNK,
            wanted: 0,
            placed: 0,
            zeros: Bytes::new(),
            refused: false,
            holes: Allocator::default(),
            unsynced_holes: false,
            cursor: 0,
        }
    }
}

impl Store {
    /// Moves the free blocks that are holes out of the allocator. Holes are not recorded in the store.
    pub(super) fn find_holes(&mut self, disk: &dyn Disk) -> Result<(), Error> {
        let mut offset = self.superblock.shard().area_start;
        while let Some(hole) = disk.next_hole(offset)?.filter(|hole| hole.start / 4096 < self.written_through) {
            for (start, count) in self.free.take_range(hole.start / 4096..hole.end / 4096) {
                self.prewrite.holes.give(start, count);
            }
            offset = hole.end;
        }
        Ok(())
    }

    /// Free blocks below which more are written ahead.
    fn prewrite_target(&self) -> u64 {
        let ahead = self.config.prewrite_ahead / 4096;
        let target = ahead.max(ahead / 2 + nodes_for(self.waiting_rows())) + self.floor_blocks();
        target.max(self.prewrite.wanted)
    }

    /// Free blocks that writing ahead can leave: the target, and one more allocation.
    pub(super) fn prewrite_limit(&self) -> u64 {
        self.prewrite_target() + self.allocation_blocks()
    }

    fn allocation_blocks(&self) -> u64 {
        ALLOCATION.min((self.config.prewrite_ahead / 4096).max(CHUNK))
    }

    /// The run to write ahead next: a hole, or the file's tail.
    fn next_unwritten(&self) -> Option<Run> {
        let Prewrite { holes, cursor, .. } = &self.prewrite;
        let tail = Some((self.written_through, self.area_end() - self.written_through)).filter(|(_, len)| *len > 0);
        holes.runs_from(*cursor).next().or(tail).or_else(|| holes.runs_from(0).next())
    }

    pub(super) fn issue_prewrite(&mut self) {
        let target = self.prewrite_target();
        // Yield to foreground writes in flight, unless the next one would have to wait for blocks.
        let urgent = URGENT.max(self.proof_blocks()).max(self.prewrite.wanted);
        let busy = self.group.is_some() && self.free.free_blocks() >= urgent;
        let enough = busy || (self.prewrite.proven && self.free.free_blocks() >= target);
        if self.prewrite.in_flight || self.prewrite.full || enough {
            return;
        }
        let Some((start, len)) = self.next_unwritten() else { return };
        self.prewrite.in_flight = true;
        if self.prewrite.placed > 0 && self.prewrite.chunk == CHUNK {
            let blocks = self.allocation_blocks().min(len);
            self.prewrite.placed = self.prewrite.placed.saturating_sub(blocks);
            let allocate = IoOp::Allocate { offset: start * 4096, len: blocks * 4096 };
            return self.issue(allocate, Purpose::Prewrite { start, blocks });
        }
        if self.prewrite.zeros.is_empty() {
            self.prewrite.zeros = AlignedBuf::zeroed((CHUNK * 4096) as usize).freeze();
        }
        let blocks = self.prewrite.chunk.min(len);
        let zeros = self.prewrite.zeros.slice(..(blocks * 4096) as usize);
        let write = IoOp::Write { offset: start * 4096, pieces: smallvec::smallvec![zeros], fua: false };
        self.issue(write, Purpose::Prewrite { start, blocks });
    }

    /// Records that a large write took this many fresh blocks.
    pub(super) fn prewrite_placed(&mut self, blocks: u64) {
        self.prewrite.placed = (self.prewrite.placed + blocks).min(self.config.prewrite_ahead / 4096);
    }

    pub(super) fn prewritten(&mut self, start: u64, blocks: u64, result: IoResult) {
        self.prewrite.in_flight = false;
        match result {
            Ok(_) => {
                if start == self.written_through {
                    self.written_through += blocks;
                } else {
                    self.prewrite.holes.take_range(start..start + blocks);
                    self.prewrite.unsynced_holes = true;
                }
                self.free.give(start, blocks);
                self.prewrite.chunk = (self.prewrite.chunk * 2).min(CHUNK);
                self.prewrite.proven |= self.free.free_blocks() >= self.proof_blocks();
                if self.prewrite.proven {
                    (self.prewrite.refused, self.prewrite.cursor) = (false, 0);
                }
                if self.free.free_blocks() >= self.prewrite.wanted {
                    self.prewrite.wanted = 0;
                }
            }
            Err(error) if error.is_no_space() => {
                self.prewrite.proven = false;
                self.prewrite.full = blocks == 1;
                if self.prewrite.full {
                    self.prewrite.refused = true;
                    self.prewrite.cursor = self.prewrite.holes.runs_from(start).next().map_or(0, |(at, len)| at + len);
                }
                self.prewrite.chunk = (blocks.min(CHUNK) / 4).max(1);
            }
            Err(error) => self.fail(Error::Disk(error)),
        }
        self.wake();
    }

    /// Requests this many free blocks. Returns false if there is nothing left to prewrite.
    pub(super) fn prewrite_now(&mut self, blocks: u64) -> bool {
        let more = self.unwritten_blocks() > 0 && !self.prewrite.full;
        if more {
            self.prewrite.wanted = self.prewrite.wanted.max(blocks);
        }
        more
    }

    /// The number of free blocks that proves that the filesystem has space. With fewer, the writes in flight when it fills up
    /// would use the index's reserve.
    fn proof_blocks(&self) -> u64 {
        (self.config.prewrite_ahead / 4096 / 2 + self.floor_blocks())
            .min(self.free.free_blocks() + self.unwritten_blocks())
    }

    /// Blocks of the file that must be written ahead before they can be used.
    pub(super) fn unwritten_blocks(&self) -> u64 {
        self.area_end() - self.written_through + self.prewrite.holes.free_blocks() + self.trim.punching()
    }

    /// Whether the filesystem under the file has refused space, and has not given enough since.
    #[must_use]
    pub fn host_is_full(&self) -> bool {
        self.prewrite.refused && self.unwritten_blocks() > 0
    }

    /// Whether the filesystem has no space for more of the file.
    pub(super) fn medium_is_full(&self) -> bool {
        self.prewrite.full && self.unwritten_blocks() > 0
    }

    /// Whether the filesystem can be assumed to have space for the rest of the file.
    pub(super) fn medium_has_space(&self) -> bool {
        self.prewrite.proven || self.unwritten_blocks() == 0
    }

    /// Allows another attempt, because the filesystem may have space again.
    pub(super) fn prewrite_may_retry(&mut self) {
        if std::mem::take(&mut self.prewrite.full) {
            self.prewrite.chunk = CHUNK;
        }
    }
}
