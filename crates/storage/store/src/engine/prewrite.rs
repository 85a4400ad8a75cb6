//! Writing a sparse file ahead of use: the first write to a hole costs a journal commit of the filesystem with the
//! next flush, and may find the filesystem full. So only blocks that were written once are given out, and zeros are
//! written ahead of the need, one chunk at a time. Beside what is ahead of use, half of the reserve is always written:
//! what was let in before the filesystem turned out to be full still finds its place.
//!
//! For what large writes use up, room is only allocated: beside them a journal commit is little, and zeros would double them.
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
/// Fewer free blocks than these are not enough to wait for a pause.
const URGENT: u64 = 2048;

#[derive(Debug)]
pub(super) struct Prewrite {
    in_flight: bool,
    /// The filesystem had no room the last time.
    full: bool,
    /// In this life, and since it had none, enough was written ahead to believe that there is room.
    proven: bool,
    /// Blocks in the next chunk: fewer, where the last one did not fit.
    chunk: u64,
    /// Free blocks somebody waits for.
    wanted: u64,
    /// Blocks that large writes took, and that were not made up for yet.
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
        // While somebody's write is under way the disk is theirs, unless the next one would have to wait.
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

    /// A large write takes so many fresh blocks.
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

    /// Somebody waits for this many free blocks; false when there are no more to write.
    pub(super) fn prewrite_now(&mut self, blocks: u64) -> bool {
        let more = self.unwritten_blocks() > 0 && !self.prewrite.full;
        if more {
            self.prewrite.wanted = self.prewrite.wanted.max(blocks);
        }
        more
    }

    /// So many free blocks show that the filesystem below has room: with fewer left, what is under way when it turns
    /// out to be full would touch the index's own.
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

    /// The filesystem below has no room for more of the file.
    pub(super) fn medium_is_full(&self) -> bool {
        self.prewrite.full && self.unwritten_blocks() > 0
    }

    /// Whether there is reason to believe that the filesystem below has room for the rest of the file.
    pub(super) fn medium_has_space(&self) -> bool {
        self.prewrite.proven || self.unwritten_blocks() == 0
    }

    /// Room may have come back on the filesystem.
    pub(super) fn prewrite_may_retry(&mut self) {
        if std::mem::take(&mut self.prewrite.full) {
            self.prewrite.chunk = CHUNK;
        }
    }
}
