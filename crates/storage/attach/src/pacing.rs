//! Limits a background flatten, so that the volume's own I/O and the cluster's free space come first.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_client::{Volume, VolumeError};
use cairn_meta_client::MetaClient;
use cairn_proto::meta::StatusRequest;
use cairn_transfer::Blocks;
use cairn_types::SnapId;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

/// Flattening takes space, so it stops when this percentage of the cluster's raw capacity is used.
const MAX_USED_PERCENT: u64 = 80;
const USAGE_INTERVAL: Duration = Duration::from_secs(5);
/// The longest pause between two copies; a copy that waited through a failover says nothing about load.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// A volume that copies one piece at a time, and then pauses for as long as the copy took.
pub(crate) struct Paced<'a> {
    volume: &'a Volume,
    /// Callers that wait for this flatten to end. While there is one, it runs at full speed.
    waiters: &'a AtomicUsize,
    copying: Mutex<()>,
}

impl<'a> Paced<'a> {
    pub(crate) fn new(volume: &'a Volume, waiters: &'a AtomicUsize) -> Self {
        Self { volume, waiters, copying: Mutex::new(()) }
    }
}

#[async_trait]
impl Blocks for Paced<'_> {
    fn size(&self) -> u64 {
        self.volume.size()
    }

    async fn read(&self, offset: u64, len: u64) -> Result<Bytes, VolumeError> {
        self.volume.read(offset, len).await
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<(), VolumeError> {
        self.volume.write(offset, data).await
    }

    async fn discard(&self, offset: u64, len: u64) -> Result<(), VolumeError> {
        self.volume.discard(offset, len).await
    }

    async fn status(&self, offset: u64, len: u64, since: SnapId, parents: bool) -> Result<Bytes, VolumeError> {
        self.volume.status(offset, len, since, parents).await
    }

    async fn copy_up(&self, offset: u64, len: u64) -> Result<(), VolumeError> {
        if self.waiters.load(Ordering::Relaxed) > 0 {
            return self.volume.copy_up(offset, len).await;
        }
        let _copying = self.copying.lock().await;
        let began = Instant::now();
        self.volume.copy_up(offset, len).await?;
        sleep(began.elapsed().min(MAX_PAUSE)).await;
        Ok(())
    }
}

/// Why there is no space to flatten into, if so. A failed usage query does not stop the flatten.
pub(crate) async fn lacks_space(meta: &MetaClient) -> Option<String> {
    let usage = meta.status(StatusRequest::default()).await.ok()?.usage?;
    let full = usage.used > usage.capacity / 100 * MAX_USED_PERCENT;
    full.then(|| format!("the cluster is more than {MAX_USED_PERCENT} % full; add capacity or delete volumes"))
}

/// Returns once there is no space to flatten into.
pub(crate) async fn until_no_space(meta: &MetaClient) -> String {
    loop {
        sleep(USAGE_INTERVAL).await;
        if let Some(reason) = lacks_space(meta).await {
            return reason;
        }
    }
}
