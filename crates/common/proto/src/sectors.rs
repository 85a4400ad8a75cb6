//! The logical sector size of a volume or snapshot. On the wire, 0 means 4096 bytes.

use cairn_types::BLOCK_SIZE;

use crate::meta::{Snapshot, Volume};

fn or_block(sector_size: u32) -> u32 {
    if sector_size == 0 { BLOCK_SIZE } else { sector_size }
}

impl Volume {
    /// The logical sector size of its block devices: 512 or 4096.
    #[must_use]
    pub fn sector_bytes(&self) -> u32 {
        or_block(self.sector_size)
    }
}

impl Snapshot {
    /// The logical sector size that its volume had: 512 or 4096.
    #[must_use]
    pub fn sector_bytes(&self) -> u32 {
        or_block(self.sector_size)
    }
}
