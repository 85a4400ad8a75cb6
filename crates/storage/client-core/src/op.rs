//! The operations on a volume, their limits and errors, and the configuration of a core.

use std::time::Duration;

use bytes::Bytes;
use cairn_types::io::Refusal;
use cairn_types::{BLOCK_SIZE, Bytes4k, Epoch, Generation, PoolId, SessionId, SnapId, VolumeId};

use crate::ciphers::Ciphers;
use crate::stripe::cover;

/// Maximum bytes that one operation reads or writes.
pub const MAX_DATA: u64 = 32 << 20;
/// Maximum bytes that one zero or status operation covers.
pub const MAX_ZERO: u64 = 4 << 30;

/// A block that was never written, or discarded: it reads as zeros.
pub const ABSENT: u8 = 0;
/// A block that was written as zeros, or discarded above an older layer.
pub const ZERO: u8 = 1;
/// A block with data.
pub const DATA: u8 = 2;

/// An operation's id within its core. Ids start at 1 and increase in order of arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub u64);

/// One operation. Offsets and lengths are bytes of the volume, of any alignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Returns the data of the range.
    Read {
        /// First byte.
        offset: u64,
        /// At most [`MAX_DATA`].
        len: u64,
    },
    /// Completes when the data is durable on every in-sync replica.
    Write {
        /// First byte.
        offset: u64,
        /// At most [`MAX_DATA`].
        data: Bytes,
    },
    /// Makes the range read as zeros, durably.
    Zero {
        /// First byte.
        offset: u64,
        /// At most [`MAX_ZERO`].
        len: u64,
        /// Also frees the space.
        unmap: bool,
    },
    /// Returns one byte for each block of the range: [`ABSENT`], [`ZERO`] or [`DATA`].
    Status {
        /// First byte.
        offset: u64,
        /// At most [`MAX_ZERO`].
        len: u64,
        /// Only what was written after this snapshot. 0: everything.
        since: SnapId,
        /// For a clone: include the blocks that it reads from its parents.
        parents: bool,
    },
    /// Copies the blocks that a clone reads from its parents into the clone. Its content does not change.
    CopyUp {
        /// First byte.
        offset: u64,
        /// At most [`MAX_DATA`].
        len: u64,
    },
    /// Writes those blocks of `data` that the volume lacks. `data` is what its backing has there, so its content does not change.
    CopyIn {
        /// First byte, at the start of a block.
        offset: u64,
        /// Whole blocks, at most [`MAX_DATA`].
        data: Bytes,
    },
    /// Stops reading from the parents and the backing, once [`Op::CopyUp`] or [`Op::CopyIn`] has copied everything.
    /// Completes when all earlier operations have completed.
    LetGo,
    /// Completes when every earlier write has completed. A completed write is durable, so nothing else is needed.
    Flush,
}

impl Op {
    /// The affected byte range, as (offset, length).
    #[must_use]
    pub fn range(&self) -> (u64, u64) {
        match self {
            Self::Read { offset, len }
            | Self::Zero { offset, len, .. }
            | Self::Status { offset, len, .. }
            | Self::CopyUp { offset, len } => (*offset, *len),
            Self::Write { offset, data } | Self::CopyIn { offset, data } => (*offset, data.len() as u64),
            Self::Flush | Self::LetGo => (0, 0),
        }
    }

    /// Whether it changes the volume.
    #[must_use]
    pub fn is_write(&self) -> bool {
        matches!(self, Self::Write { .. } | Self::Zero { .. } | Self::CopyUp { .. } | Self::CopyIn { .. })
    }

    /// Bytes it keeps in memory until it ends.
    #[must_use]
    pub fn held_bytes(&self) -> u64 {
        match self {
            Self::Read { len, .. } | Self::CopyUp { len, .. } => *len,
            Self::Status { len, .. } => len.div_ceil(u64::from(BLOCK_SIZE)),
            Self::Write { data, .. } | Self::CopyIn { data, .. } => data.len() as u64,
            Self::Zero { .. } | Self::Flush | Self::LetGo => 0,
        }
    }

    /// The whole blocks that it touches.
    pub(crate) fn blocks(&self) -> Bytes4k {
        let (offset, len) = self.range();
        cover(offset, len)
    }

    /// Rejects an operation that can never succeed on a volume of this size.
    pub(crate) fn check(&self, config: &Config, size: u64) -> Result<(), IoError> {
        let (offset, len) = self.range();
        let limit = if matches!(self, Self::Zero { .. } | Self::Status { .. }) { MAX_ZERO } else { MAX_DATA };
        if len > limit {
            return Err(IoError::TooLong { len, limit });
        }
        let is_misaligned = matches!(self, Self::CopyIn { .. }) && !(offset | len).is_multiple_of(BLOCK_SIZE.into());
        if offset.checked_add(len).is_none_or(|end| end > size) || is_misaligned {
            return Err(IoError::OutOfRange { offset, len, size });
        }
        if self.is_write() && (config.read_only || config.view != SnapId::HEAD) {
            return Err(IoError::ReadOnly);
        }
        Ok(())
    }
}

/// The session, the volume and the limits of a core.
#[derive(Clone, Debug)]
pub struct Config {
    /// The data session, fresh for this core.
    pub session: SessionId,
    /// The volume's id, as OSDs know it.
    pub volume: VolumeId,
    /// The pool that stores it.
    pub pool: PoolId,
    /// The attachment's generation. 0: no attachment, only for reading block status or a snapshot.
    pub generation: Generation,
    /// No request is sent under an older map: the fence is in effect from this epoch on.
    pub min_epoch: Epoch,
    /// The volume's size in bytes, a multiple of the block size.
    pub size: u64,
    /// The object size in bytes: a power of two, and at least one block.
    pub object_size: u32,
    /// The newest snapshot when the volume was attached.
    pub snap_context: SnapId,
    /// What is read: [`SnapId::HEAD`], or a snapshot of the volume, in which case the core only reads.
    pub view: SnapId,
    /// The parents of a clone, nearest first. Blocks that the clone lacks are read from them.
    pub parents: Vec<Parent>,
    /// Below this byte, blocks that the volume and its parents lack are fetched from its *backing*: the backup that it is
    /// being restored from. 0: it has none.
    pub backing_size: u64,
    /// The ciphers of the volume and its parents.
    pub ciphers: Ciphers,
    /// Rejects writes without sending them.
    pub read_only: bool,
    /// Maximum concurrent operations.
    pub max_ops: usize,
    /// Maximum bytes buffered by operations. One operation may exceed it.
    pub max_bytes: u64,
    /// Maximum in-flight requests.
    pub max_requests: usize,
    /// Timeouts and retry delays.
    pub timing: Timing,
}

/// A snapshot from which a clone was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Parent {
    /// The volume that the snapshot belongs to.
    pub volume: VolumeId,
    /// The pool of that volume. The object size is the same as the clone's.
    pub pool: PoolId,
    /// The snapshot's id.
    pub snapshot: SnapId,
    /// Bytes of it that are visible in the clone; the rest counts as absent.
    pub size: u64,
}

/// Timeouts and retry delays of a session.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// An unanswered request is resent after this time. While the OSD answers other requests, the delay doubles each time.
    pub resend: Duration,
    /// The pause after the first transient refusal. It doubles with each further refusal.
    pub first_pause: Duration,
    /// The longest pause.
    pub longest_pause: Duration,
    /// How long a snapshot holds new writes back while earlier ones complete. After that the snapshot is not taken.
    pub drain: Duration,
    /// Like `drain`, for a snapshot that also quiesces other sessions until this one has drained.
    pub halt: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            resend: Duration::from_secs(5),
            first_pause: Duration::from_millis(10),
            longest_pause: Duration::from_secs(1),
            drain: Duration::from_secs(5),
            halt: Duration::from_secs(2),
        }
    }
}

/// Why an operation failed. None of these errors is transient: a retry does not help.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum IoError {
    /// The range extends beyond the end of the volume.
    #[error("the byte range {offset}+{len} reaches beyond the end of the volume at {size}")]
    OutOfRange {
        /// First byte.
        offset: u64,
        /// Length in bytes.
        len: u64,
        /// The volume's size in bytes.
        size: u64,
    },
    /// It is longer than one operation may be.
    #[error("the I/O request is too large: {len} bytes in one operation, at most {limit} are allowed")]
    TooLong {
        /// The requested length in bytes.
        len: u64,
        /// The maximum length in bytes.
        limit: u64,
    },
    /// The volume is attached read-only.
    #[error("the volume is attached read-only")]
    ReadOnly,
    /// Another attachment took the volume over, or it was deleted. Every operation of this session fails from now on.
    #[error("another attachment took the volume over")]
    Fenced,
    /// The snapshot that is read is deleted. Every operation of this session fails from now on.
    #[error("the snapshot does not exist any more")]
    NoSnapshot,
    /// The data cannot be read anywhere with a matching checksum.
    #[error("no copy of the data has a matching checksum")]
    Corrupt,
    /// The OSD's reply violates the protocol, or the OSD speaks another protocol version.
    #[error("{0}")]
    BadAnswer(BadAnswer),
}

/// What is wrong with an OSD's reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadAnswer {
    /// A refusal that is not valid for this request.
    #[error("an OSD broke the protocol: {0}")]
    Refusal(Refusal),
    /// Data for a write, or none for a read, or of the wrong length.
    #[error("an OSD broke the protocol: an answer that does not fit the request")]
    Shape,
    /// The OSD has no protocol version in common with this build. Every operation of the session fails from now on.
    #[error(
        "{osd} speaks data-path protocol versions {} to {}, and this build speaks versions {} to {}; run the same release \
         of Cairn on both ends",
        theirs.0, theirs.1, ours.0, ours.1
    )]
    Versions {
        /// The incompatible OSD.
        osd: cairn_types::OsdId,
        /// This build's oldest and newest version.
        ours: (u16, u16),
        /// The OSD's oldest and newest version.
        theirs: (u16, u16),
    },
    /// One end uses a feature, frame or operation that the other lacks. The session fails likewise.
    #[error("{0} and this build support different data-path features; run the same release of Cairn on both ends")]
    Features(cairn_types::OsdId),
    /// The session lacks the keys of an encrypted volume, and fails likewise.
    #[error("the volume is encrypted, and was opened without its keys")]
    NoKey,
    /// The session's principal may not read what it asked for.
    #[error(
        "permission denied: this credential may not read the volume or snapshot; use that of its owner, or an admin's"
    )]
    Denied,
    /// No TLS connection to the OSD can be made. The session fails likewise.
    #[error("cannot connect to {0}: {1}")]
    Tls(cairn_types::OsdId, TlsFailure),
}

/// Why no TLS connection to an OSD can be made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TlsFailure {
    /// The OSD requires TLS, and this process has no usable certificate.
    #[error("it requires TLS with a certificate; pass --credentials, or enrol this host (`cairn security enrol`)")]
    NoCertificate,
    /// The OSD does not accept this process's certificate.
    #[error(
        "this process's certificate is from another cluster, from a CA that has been replaced, or not valid yet; use a \
         credential of this cluster (`cairn security issue`), and check the clocks"
    )]
    Rejected,
    /// An administrator has revoked this process's certificate.
    #[error("this process's certificate is revoked; ask an administrator for a new one")]
    Revoked,
    /// The OSD has no certificate that this process accepts.
    #[error("it has no valid certificate of this cluster for its host; check `cairn security status` and the clocks")]
    UntrustedOsd,
}
