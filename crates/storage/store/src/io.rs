//! The I/O that the store wants done, as values: whoever drives the store performs them, in any order and as many
//! at once as it likes, and hands the results back. The store itself never touches the disk while it runs.

use bytes::Bytes;
use cairn_disk::{BufferPool, Disk};

/// The bytes of one write. The record of one small write, a header and a block, needs no allocation.
pub type Pieces = smallvec::SmallVec<[Bytes; 2]>;

/// Names one I/O until its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IoId(pub u64);

/// One I/O to perform.
#[derive(Clone, Debug)]
pub struct Io {
    /// Comes back with the result.
    pub id: IoId,
    /// What to do.
    pub op: IoOp,
    /// Nobody waits for it yet: it may go after everything else, as long as it goes.
    pub background: bool,
    /// The store handles a lack of space for this I/O. For any other write that error fails the store, so the driver
    /// should repeat the write until it succeeds.
    pub may_lack_space: bool,
}

/// What to do. A sync covers the writes whose results were handed in before it was given out; the store waits
/// for those by itself, so that the driver has no order to keep. Of syncs and FUA writes one is under way at a time.
#[derive(Clone, Debug)]
pub enum IoOp {
    /// Write the pieces one after another.
    Write {
        /// Byte on the device.
        offset: u64,
        /// Each of whole blocks.
        pieces: Pieces,
        /// Forced unit access: these bytes are durable with the result, others need not be.
        fua: bool,
    },
    /// Read whole blocks.
    Read {
        /// Byte on the device.
        offset: u64,
        /// Bytes.
        len: usize,
    },
    /// Make completed writes durable.
    Sync,
    /// Take room for the range from the filesystem below.
    Allocate {
        /// Byte on the device.
        offset: u64,
        /// Bytes.
        len: u64,
    },
    /// The range is no longer needed.
    Discard {
        /// Byte on the device.
        offset: u64,
        /// Bytes.
        len: u64,
    },
}

/// What came of an I/O: the bytes of a read, nothing otherwise.
pub type IoResult = Result<Bytes, cairn_disk::Error>;

impl IoOp {
    /// Performs it, blocking.
    ///
    /// # Errors
    /// As the disk says.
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
