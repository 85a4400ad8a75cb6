//! The store's I/O requests, as values. The driver performs them in any order and with any concurrency, and returns the
//! results. A running store never touches the disk itself.

use bytes::Bytes;
use cairn_disk::{BufferPool, Disk};

/// The bytes of one write. The record of one small write, a header and a block, needs no allocation.
pub type Pieces = smallvec::SmallVec<[Bytes; 2]>;

/// Identifies an I/O until it completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IoId(pub u64);

/// One I/O to perform.
#[derive(Clone, Debug)]
pub struct Io {
    /// To be passed back with the result.
    pub id: IoId,
    /// The operation.
    pub op: IoOp,
    /// Background I/O: it may be performed after everything else, but must be performed eventually.
    pub background: bool,
    /// The store handles a lack of space for this I/O. For any other write that error fails the store, so the driver
    /// should repeat the write until it succeeds.
    pub may_lack_space: bool,
}

/// A disk operation. A sync covers the writes whose results were returned before it was issued. The store waits for those
/// itself, so the driver need not order anything. At most one sync or FUA write is in flight.
#[derive(Clone, Debug)]
pub enum IoOp {
    /// Write the pieces one after another.
    Write {
        /// Byte offset on the device.
        offset: u64,
        /// The data. Each piece consists of whole blocks.
        pieces: Pieces,
        /// Forced unit access: these bytes are durable with the result, others need not be.
        fua: bool,
    },
    /// Read whole blocks.
    Read {
        /// Byte offset on the device.
        offset: u64,
        /// Length in bytes.
        len: usize,
    },
    /// Make completed writes durable.
    Sync,
    /// Allocate filesystem space for the range.
    Allocate {
        /// Byte offset on the device.
        offset: u64,
        /// Length in bytes.
        len: u64,
    },
    /// The range is no longer needed.
    Discard {
        /// Byte offset on the device.
        offset: u64,
        /// Length in bytes.
        len: u64,
    },
}

/// The result of an I/O: the data of a read, otherwise empty.
pub type IoResult = Result<Bytes, cairn_disk::Error>;

impl IoOp {
    /// Performs it, blocking.
    ///
    /// # Errors
    /// The disk's error.
    pub fn perform(&self, disk: &dyn Disk, pool: &BufferPool) -> IoResult {
        match self {
            Self::Write { offset, pieces, fua: false } => disk.write_at(*offset, pieces)?,
            Self::Write { offset, pieces, fua: true } => disk.write_fua(*offset, pieces)?,
            Self::Read { offset, len } => {
                let mut buffer = pool.take(*len);
                disk.read_at(*offset, &mut buffer)?;
                return Ok(buffer.freeze());
            }
            Self::Sync => disk.sync()?,
            Self::Allocate { offset, len } => disk.allocate(*offset, *len)?,
            Self::Discard { offset, len } => disk.discard(*offset, *len)?,
        }
        Ok(Bytes::new())
    }
}
