//! The backups that restores are reading, each opened once and closed when it is idle.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_backup_core::Reader;
use cairn_client::{Backing, BackingError};
use cairn_proto::meta::BackupSource;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::session::lock;
use crate::worker::Worker;
use crate::{Bucket, Error};

const IDLE: Duration = Duration::from_secs(60);
/// Each caches up to 12 MiB.
const MAX_OPEN: usize = 64;

type Slot = Arc<OnceCell<Arc<Reader>>>;

/// By backup, with the time of the last use.
#[derive(Default)]
pub(crate) struct Readers(Mutex<BTreeMap<String, (Instant, Slot)>>);

impl Readers {
    pub(crate) fn close_idle(&self) {
        lock(&self.0).retain(|_, (used, _)| used.elapsed() < IDLE);
    }

    fn slot(&self, backup: &str) -> Slot {
        let mut open = lock(&self.0);
        let slot = open.remove(backup).map(|(_, slot)| slot).unwrap_or_default();
        if let Some(oldest) = open.values().map(|(used, _)| *used).min().filter(|_| open.len() >= MAX_OPEN) {
            open.retain(|_, (used, _)| *used != oldest);
        }
        open.insert(backup.to_owned(), (Instant::now(), Arc::clone(&slot)));
        slot
    }
}

/// A backup as the backing of a volume, read from its bucket.
pub(crate) struct Direct {
    pub(crate) worker: Arc<Worker>,
    pub(crate) source: BackupSource,
}

impl Direct {
    async fn open(&self) -> Result<Arc<Reader>, Error> {
        let (worker, id) = (&self.worker, &self.source.backup);
        let open = async || {
            // The node repeats a read that fails, and meanwhile reports the cause.
            let bucket = worker.bucket(&worker.target(&self.source.target)?, Bucket::FEW_RETRIES)?;
            let listed = crate::error::found(worker.meta.get_backup(id).await)?;
            let family = listed.ok_or_else(|| cairn_backup_core::Error::Deleted(id.clone()))?.family;
            Ok(Arc::new(Reader::open(Arc::new(bucket), &family, id).await?))
        };
        worker.readers.slot(id).get_or_try_init(open).await.cloned()
    }

    fn failed(&self, error: Error) -> BackingError {
        if matches!(&error, Error::Repository(error) if error.is_loss()) {
            return BackingError::Lost(error.to_string());
        }
        // The next attempt reads the target's settings and secrets again.
        lock(&self.worker.readers.0).remove(&self.source.backup);
        BackingError::Unavailable(error.to_string())
    }
}

#[async_trait]
impl Backing for Direct {
    fn size(&self) -> u64 {
        self.source.size
    }

    async fn read(&self, offset: u64, len: u64) -> Result<Bytes, BackingError> {
        let read = async { Ok(self.open().await?.read(offset..offset + len).await?) };
        read.await.map_err(|error| self.failed(error))
    }

    async fn extents(&self, offset: u64, len: u64) -> Result<Vec<Range<u64>>, BackingError> {
        let listed = async { Ok(self.open().await?.extents(offset..offset + len).await?) };
        listed.await.map_err(|error| self.failed(error))
    }
}
