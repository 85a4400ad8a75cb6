//! Errors that prevent opening the store or continuing to use it.

use crate::codec::Malformed;

/// A fatal store error. The OSD stops, and its next incarnation trusts only what is on the disk (I14).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The disk failed.
    #[error("the disk failed: {0}")]
    Disk(#[from] cairn_disk::Error),
    /// The device was never formatted.
    #[error("there is no Cairn superblock on this device; format it first")]
    NotFormatted,
    /// The device has a superblock already.
    #[error("this device already holds OSD data of cluster {cluster}; refusing to format it again unless forced")]
    AlreadyFormatted {
        /// The cluster that owns the device.
        cluster: uuid::Uuid,
    },
    /// The device was in use, and both copies of its superblock are corrupt.
    #[error(
        "this device was in use, and both copies of its superblock are corrupt; replace this OSD, its peers have the data"
    )]
    CorruptSuperblock,
    /// The device holds foreign data.
    #[error(
        "this device is not blank (byte {at} is not zero): it may hold a filesystem or a partition table; wipe its \
         first MiB only if its contents are no longer needed"
    )]
    NotBlank {
        /// The first byte that is not zero.
        at: u64,
    },
    /// The device is smaller than its superblock says.
    #[error(
        "the disk has shrunk from {was} to {found} bytes, and an OSD cannot shrink; give the disk its old size back, \
         or replace this OSD if the data at its end is gone"
    )]
    Shrunk {
        /// The device's size in bytes.
        found: u64,
        /// The size in the superblock.
        was: u64,
    },
    /// The device is too small for what it must hold.
    #[error("the device is too small: it has {found} bytes and needs at least {needed}")]
    TooSmall {
        /// The device's size in bytes.
        found: u64,
        /// The minimum size in bytes.
        needed: u64,
    },
    /// A structure on the disk is invalid or unsupported.
    #[error("{place} cannot be used: {malformed}")]
    Malformed {
        /// Which structure.
        place: String,
        /// What is wrong.
        malformed: Malformed,
    },
    /// A node of the index does not match the checksum its parent holds.
    #[error(
        "the index is corrupt: the node at block {block} has checksum {found:08x}, its parent expects {expected:08x}; \
         replace this OSD, its peers have the data"
    )]
    CorruptIndex {
        /// The node's block number.
        block: u64,
        /// The checksum in the parent.
        expected: u32,
        /// The checksum of the node's bytes.
        found: u32,
    },
    /// The newest superblock is corrupt, and the older one's index has been partly overwritten.
    #[error(
        "the newest copy of the superblock is corrupt, and block {block} of the older copy's index has been \
         reused; replace this OSD, its peers have the data"
    )]
    StaleSuperblock {
        /// The block that was reused.
        block: u64,
    },
    /// Two rows, or a row and a node, claim the same block, or one outside the area.
    #[error("the index is corrupt: block {block} is claimed twice or out of range")]
    CorruptExtent {
        /// The block number.
        block: u64,
    },
    /// A record in the middle of the log is bad although its flush had completed. This is corruption, not a torn tail, and
    /// its contents may have been acknowledged. The log is not truncated.
    #[error(
        "the log is corrupt: record {lsn} at ring offset {ring_pos} is bad, but record {witness} proves that it was \
         durable; replace this OSD, its peers have the data"
    )]
    CorruptLog {
        /// The bad record.
        lsn: u64,
        /// Its offset in the ring.
        ring_pos: u64,
        /// The later record that proves it.
        witness: u64,
    },
    /// No space is left for index nodes. The reserve was used up, which is a bug.
    #[error("no space left for the index of objects on the OSD's device")]
    NoIndexSpace,
}

impl Error {
    /// Whether another release wrote the device in a format that this build does not read. The device is not damaged.
    #[must_use]
    pub fn is_unsupported_format(&self) -> bool {
        matches!(self, Self::Malformed { malformed: Malformed::Version(_) | Malformed::Features { .. }, .. })
    }
}
