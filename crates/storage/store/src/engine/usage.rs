//! Space accounting, as the driver sees it.

use super::{Store, checkpoint};
use crate::transaction::Usage;

impl Store {
    /// The device's space usage. The unallocated part of a sparse file counts only after prewriting has shown, since the
    /// store was opened, that the filesystem has space.
    #[must_use]
    pub fn usage(&self) -> Usage {
        let shard = self.superblock.shard();
        let unwritten = if self.medium_has_space() { self.unwritten_blocks() } else { 0 };
        let free = (self.free.free_blocks() + unwritten) * 4096;
        let returning = self.checkpoint.as_ref().map_or(0, checkpoint::Run::returning);
        let reclaiming = ((self.quarantine.len() + returning) as u64 + self.discarding) * 4096;
        Usage { capacity: shard.area_len, used: shard.area_len - free, reclaiming, kept: self.floor_blocks() * 4096 }
    }

    /// Whether [`Store::usage`] is reliable yet. Right after a start it is unknown whether the filesystem is full.
    #[must_use]
    pub fn usage_is_known(&self) -> bool {
        self.medium_has_space() || self.medium_is_full()
    }

    /// The first block after the area.
    pub(super) fn area_end(&self) -> u64 {
        let shard = self.superblock.shard();
        (shard.area_start + shard.area_len) / 4096
    }
}
