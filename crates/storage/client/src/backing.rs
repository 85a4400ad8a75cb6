//! The backup from which a volume that is being restored reads the blocks that it lacks.

use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_types::VolumeId;
use tokio::task::JoinSet;

const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);

/// The content of a backup. Ranges are whole blocks.
#[async_trait]
pub trait Backing: Send + Sync {
    /// Its size in bytes.
    fn size(&self) -> u64;
    /// Exactly this range, of at most 4 MiB.
    async fn read(&self, offset: u64, len: u64) -> Result<Bytes, BackingError>;
    /// The parts of a range of at most 256 MiB that have data, in order.
    async fn extents(&self, offset: u64, len: u64) -> Result<Vec<Range<u64>>, BackingError>;
}

/// Why a backup was not read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BackingError {
    /// A later attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The range is damaged or gone.
    #[error("{0}")]
    Lost(String),
}

/// The fetches of one session. Each tries until it has the data, or the data is lost.
pub(crate) struct Fetcher {
    backing: Arc<dyn Backing>,
    running: JoinSet<(u64, Option<Bytes>)>,
    last_error: Arc<Mutex<Option<String>>>,
}

impl Fetcher {
    pub(crate) fn new(backing: Arc<dyn Backing>) -> Self {
        Self { backing, running: JoinSet::new(), last_error: Arc::default() }
    }

    pub(crate) fn start(&mut self, volume: VolumeId, id: u64, offset: u64, len: u64) {
        let (backing, last_error) = (Arc::clone(&self.backing), Arc::clone(&self.last_error));
        self.running.spawn(async move {
            let mut pause = FIRST_PAUSE;
            loop {
                let result = backing.read(offset, len).await;
                *last_error.lock().unwrap_or_else(PoisonError::into_inner) = result.as_ref().err().map(ToString::to_string);
                match result {
                    Ok(data) => return (id, Some(data)),
                    Err(BackingError::Lost(error)) => {
                        tracing::error!(%volume, offset, len, error, "a read fails because the backup has lost its data");
                        return (id, None);
                    }
                    Err(BackingError::Unavailable(_)) => tokio::time::sleep(pause).await,
                }
                pause = (pause * 2).min(LONGEST_PAUSE);
            }
        });
    }

    /// The next fetch that has ended; `None` if there is none to wait for.
    pub(crate) async fn next(fetcher: Option<&mut Self>) -> Option<(u64, Option<Bytes>)> {
        match fetcher?.running.join_next().await? {
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            ended => ended.ok(),
        }
    }

    pub(crate) fn last_error(&self) -> Option<String> {
        self.last_error.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
