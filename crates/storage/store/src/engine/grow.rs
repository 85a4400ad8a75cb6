//! Superblock writes between checkpoints: growing the area online, and copying the checkpoint before a trim.
//!
//! To grow, a sync makes a file's new size durable. One copy gets the new lengths with FUA, then the other. Only then
//! are the new blocks used, so neither copy ever leads to a block outside its own area. After a crash between the two
//! writes the larger copy is the newer one, and opening writes the other.

use bytes::Bytes;
use smallvec::smallvec;

use super::{Purpose, Store, Waiter};
use crate::io::IoOp;
use crate::superblock::Superblock;

/// A store does not grow beyond this many bytes (128 TiB): opening needs a bit of memory for every block.
pub const MAX_GROWN_LEN: u64 = 128 << 40;

impl Store {
    /// Bytes of the device that the store uses, as both superblocks have it.
    #[must_use]
    pub fn device_len(&self) -> u64 {
        self.superblock.device_len
    }

    /// Extends the area to the end of a device that now has `device_len` bytes, up to [`MAX_GROWN_LEN`]. A smaller
    /// length changes nothing. [`Store::device_len`] and [`Store::usage`] follow once the change is durable.
    pub fn grow(&mut self, device_len: u64) {
        let device_len = device_len.min(MAX_GROWN_LEN) / 4096 * 4096;
        if device_len > self.grow_to.max(self.superblock.device_len) {
            self.want_sync.push(Waiter::Grow { device_len });
        }
    }

    pub(super) fn step_superblock_copy(&mut self) {
        if self.syncing || self.conversion.is_some() {
            return;
        }
        if self.grow_to > self.superblock.device_len {
            self.write_superblock_copy(self.grow_to, false);
        } else if self.trim.has_budget() && !self.copies_agree {
            self.write_superblock_copy(self.superblock.device_len, true);
        }
    }

    fn write_superblock_copy(&mut self, device_len: u64, last: bool) {
        // A checkpoint writes its superblock only after a sync of its own, so this keeps it out.
        self.syncing = true;
        self.superblock.sequence += 1;
        let mut copy = self.superblock.clone();
        extend(&mut copy, device_len);
        let write = IoOp::Write { offset: copy.slot(), pieces: smallvec![Bytes::from(copy.encode())], fua: true };
        self.issue(write, Purpose::SuperblockCopy { device_len, last });
    }

    pub(super) fn superblock_copy_durable(&mut self, device_len: u64, last: bool) {
        if !last {
            return self.write_superblock_copy(device_len, true);
        }
        (self.syncing, self.copies_agree) = (false, true);
        extend(&mut self.superblock, device_len);
        // The new blocks of a file are written ahead like the rest of its tail.
        if self.discards {
            let end = self.area_end();
            self.free.give(self.written_through, end - self.written_through);
            (self.written_through, self.synced_through) = (end, end);
        }
        self.wake();
    }
}

fn extend(superblock: &mut Superblock, device_len: u64) {
    if device_len > superblock.device_len {
        superblock.device_len = device_len;
        superblock.shards[0].area_len = device_len - superblock.shards[0].area_start;
    }
}
