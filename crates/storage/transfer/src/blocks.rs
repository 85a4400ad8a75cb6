//! The trait through which transfers access a volume or snapshot. Cluster volumes implement it, and so do test doubles.

use async_trait::async_trait;
use bytes::Bytes;
use cairn_client::{Volume, VolumeError};
use cairn_types::SnapId;

/// A volume or a snapshot. Ranges must lie within it, and be at most 32 MiB, or 4 GiB for status.
#[async_trait]
pub trait Blocks: Send + Sync {
    /// Size in bytes.
    fn size(&self) -> u64;
    /// Reads exactly this range.
    async fn read(&self, offset: u64, len: u64) -> Result<Bytes, VolumeError>;
    /// Writes `data`, which is durable when the call returns.
    async fn write(&self, offset: u64, data: Bytes) -> Result<(), VolumeError>;
    /// Makes the range read as zeros, and frees its space where possible.
    async fn discard(&self, offset: u64, len: u64) -> Result<(), VolumeError>;
    /// A byte for each block: [`cairn_client::ABSENT`], [`cairn_client::ZERO`] or [`cairn_client::DATA`].
    async fn status(&self, offset: u64, len: u64, since: SnapId, parents: bool) -> Result<Bytes, VolumeError>;
    /// Copies the blocks that a clone reads from its parents into the clone.
    async fn copy_up(&self, offset: u64, len: u64) -> Result<(), VolumeError>;
}

#[async_trait]
impl Blocks for Volume {
    fn size(&self) -> u64 {
        Self::size(self)
    }

    async fn read(&self, offset: u64, len: u64) -> Result<Bytes, VolumeError> {
        self.read_at(offset, len).await
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<(), VolumeError> {
        self.write_at(offset, data).await
    }

    async fn discard(&self, offset: u64, len: u64) -> Result<(), VolumeError> {
        self.zero_at(offset, len, true).await
    }

    async fn status(&self, offset: u64, len: u64, since: SnapId, parents: bool) -> Result<Bytes, VolumeError> {
        self.status_at(offset, len, since, parents).await
    }

    async fn copy_up(&self, offset: u64, len: u64) -> Result<(), VolumeError> {
        self.copy_up_at(offset, len).await
    }
}
