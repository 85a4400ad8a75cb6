//! The block device trait that exporters serve. It keeps them independent of the cluster and of each other, so that they can
//! be tested over a file or memory.
//!
//! An acknowledged write is durable; there is no volatile cache behind this trait, so `flush` is only a barrier.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::runtime::Handle;

/// A byte-addressed block device. All calls may run concurrently; the implementation applies overlapping writes in the order
/// of the calls.
#[async_trait]
pub trait BlockDevice: Send + Sync + 'static {
    /// The current size in bytes. It grows when the volume does.
    fn size(&self) -> u64;

    /// The runtime on which an exporter should run, to avoid a thread switch per call. Calls work from any thread.
    fn runtime(&self) -> Handle {
        Handle::current()
    }

    /// Reads exactly `len` bytes from `offset`.
    ///
    /// # Errors
    /// [`IoError`]; nothing was returned.
    async fn read(&self, offset: u64, len: u32) -> Result<Bytes, IoError>;

    /// Writes `data` at `offset`. It is durable when the call returns.
    ///
    /// # Errors
    /// [`IoError`]; any part of the range may or may not have been written.
    async fn write(&self, offset: u64, data: Bytes) -> Result<(), IoError>;

    /// Makes the range read as zeros; `unmap` also frees its space.
    ///
    /// # Errors
    /// [`IoError`]; any part of the range may or may not have been zeroed.
    async fn zero(&self, offset: u64, len: u64, unmap: bool) -> Result<(), IoError>;

    /// For each of `count` 4 KiB blocks from block `first`: whether it may be non-zero. A device that does not know returns
    /// `true` for all.
    ///
    /// # Errors
    /// [`IoError`].
    async fn allocated(&self, _first: u64, count: u32) -> Result<Vec<bool>, IoError> {
        Ok(vec![true; count as usize])
    }

    /// Everything acknowledged before is durable.
    ///
    /// # Errors
    /// [`IoError`].
    async fn flush(&self) -> Result<(), IoError>;
}

/// An exporter shares its device with the requests in flight.
pub type SharedDevice = Arc<dyn BlockDevice>;

/// Why a request failed permanently. Transient failures (a dead OSD, a leader election) are retried below this trait and
/// never surface here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum IoError {
    /// Another attachment took the volume over. Every further request of this session fails.
    #[error("another attachment took the volume over")]
    Fenced,
    /// The attachment is read-only.
    #[error("the volume is attached read-only")]
    ReadOnly,
    /// No copy with a matching checksum could be found.
    #[error("no copy of the data has a matching checksum")]
    Corrupt,
    /// The cluster is full.
    #[error("the cluster has no space left; add capacity or delete volumes")]
    NoSpace,
    /// The range ends beyond the device.
    #[error("invalid I/O request: the range ends beyond the device")]
    OutOfRange,
    /// The session was closed while the request was in flight.
    #[error("the volume is closed and accepts no more I/O")]
    Closed,
    /// An OSD's reply violates the protocol.
    #[error("an OSD broke the data-path protocol")]
    Protocol,
}

impl IoError {
    /// The errno that is returned to the kernel.
    #[must_use]
    pub fn errno(self) -> i32 {
        match self {
            Self::Fenced | Self::Corrupt | Self::Closed | Self::Protocol => libc::EIO,
            Self::ReadOnly => libc::EROFS,
            Self::NoSpace => libc::ENOSPC,
            Self::OutOfRange => libc::EINVAL,
        }
    }
}
