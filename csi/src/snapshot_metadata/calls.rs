//! Implements `GetMetadataAllocated` and `GetMetadataDelta`: finds the snapshots, reads their block status, and streams it.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use cairn_client::{AttachError, Holding, Options, Volume};
use cairn_meta_client::MetaClient;
use cairn_proto::{csi, meta};
use cairn_transfer::{Blocks, Since, TransferError, extents_from};
use cairn_types::SnapId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_stream::StreamExt as _;
use tracing::Instrument as _;

use super::pages::{CallerGone, Page, PageSender, Pages, pages};
use super::ranges::{Ranges, Window};
use super::{MAX_STREAMS, MetadataError};
use crate::controller::{find_snapshot, signed};
use crate::error::CsiError;
use crate::fields::present;
use crate::handles::Handles;

type Outcome<T> = Result<T, CsiError>;

/// Timeout of one OSD request.
const IO_TIMEOUT: Duration = Duration::from_secs(60);

/// Context of one call. Its metadata client carries the call's request id.
pub(super) struct Calls {
    pub(super) meta: MetaClient,
    pub(super) handles: Handles,
    pub(super) streams: Arc<Semaphore>,
}

/// A snapshot that is ready to be read.
struct Snapshot {
    reply: meta::GetSnapshotReply,
    id: u64,
    volume: u64,
    size: u64,
}

/// Which ranges of a snapshot to report.
pub(super) struct Query {
    pub(super) since: Since,
    pub(super) window: Window,
    pub(super) capacity: i64,
}

/// Why a stream ended early.
#[derive(Debug)]
pub(super) enum SendError {
    Failed(MetadataError),
    CallerGone(CallerGone),
}

impl Calls {
    /// All ranges that may be non-zero, including those that a clone reads from its parents.
    pub(super) async fn allocated<T>(&self, request: &csi::GetMetadataAllocatedRequest) -> Outcome<Pages<T>> {
        let id = present("snapshot_id", &request.snapshot_id)?;
        let snapshot = self.snapshot(id).await?;
        let window = Window::of(request.starting_offset, request.max_results, snapshot.size)?;
        self.stream(&snapshot, Since::Ever { parents: true }, window)
    }

    /// Everything that was written or discarded after the base. What a clone has from its parents is the same in both.
    pub(super) async fn delta<T>(&self, request: &csi::GetMetadataDeltaRequest) -> Outcome<Pages<T>> {
        let base = present("base_snapshot_id", &request.base_snapshot_id)?;
        let target = present("target_snapshot_id", &request.target_snapshot_id)?;
        let (base, target) = (self.snapshot(base).await?, self.snapshot(target).await?);
        check_order(&base, &target)?;
        let window = Window::of(request.starting_offset, request.max_results, target.size)?;
        self.stream(&target, Since::Snapshot(SnapId(base.id)), window)
    }

    async fn snapshot(&self, text: &str) -> Outcome<Snapshot> {
        let reply = find_snapshot(&self.meta, &self.handles, text).await?;
        let shown = reply.snapshot.as_ref().ok_or(CsiError::Unreadable("snapshot"))?;
        if shown.phase() != meta::SnapshotPhase::Ready {
            return Err(MetadataError::NotReady { id: shown.id }.into());
        }
        let (id, volume, size) = (shown.id, shown.volume, shown.size);
        Ok(Snapshot { reply, id, volume, size })
    }

    /// Starts the scan in its own task, and returns the stream of its results.
    fn stream<T>(&self, snapshot: &Snapshot, since: Since, window: Window) -> Outcome<Pages<T>> {
        let busy = MetadataError::TooMany { streams: MAX_STREAMS };
        let permit = Arc::clone(&self.streams).try_acquire_owned().map_err(|_| busy)?;
        let query = Query { since, window, capacity: signed(snapshot.size) };
        let view = self.open(&snapshot.reply)?;
        let (feed, pages) = pages();
        tokio::spawn(answer(view, query, feed, permit).in_current_span());
        Ok(pages)
    }

    /// Opens a session on the snapshot. The cluster map is watched only while the session lasts.
    fn open(&self, reply: &meta::GetSnapshotReply) -> Outcome<Volume> {
        let holding = Holding::of_snapshot(reply).map_err(|error| match error {
            AttachError::Meta(error) => CsiError::from(error),
            AttachError::Unusable(what) => MetadataError::Unusable(what).into(),
        })?;
        let view = Volume::open(&holding, self.meta.watch_map(), None, Options::default());
        Ok(view.with_deadline(IO_TIMEOUT))
    }
}

/// Checks that the base is an older snapshot of the target's volume. Snapshot ids increase over time.
fn check_order(base: &Snapshot, target: &Snapshot) -> Result<(), MetadataError> {
    if base.volume != target.volume {
        let (base_volume, target_volume) = (base.volume, target.volume);
        return Err(MetadataError::OtherVolume { base: base.id, base_volume, target: target.id, target_volume });
    }
    if base.id >= target.id {
        return Err(MetadataError::NotOlder { base: base.id, target: target.id });
    }
    Ok(())
}

/// Produces one stream. It stops at once if the caller disconnects.
async fn answer(view: Volume, query: Query, feed: PageSender, _permit: OwnedSemaphorePermit) {
    let sent = tokio::select! {
        sent = send(&view, &query, &feed) => sent,
        () = feed.disconnected() => Err(SendError::CallerGone(CallerGone::Disconnected)),
    };
    let told = match sent {
        Ok(ranges) => {
            tracing::info!(ranges, "snapshot metadata stream complete");
            feed.end(Ok(())).await
        }
        Err(SendError::Failed(error)) => {
            tracing::warn!(code = ?error.code(), %error, "snapshot metadata stream failed");
            feed.end(Err(error)).await
        }
        Err(SendError::CallerGone(left)) => Err(left),
    };
    if let Err(left) = told {
        tracing::info!(reason = ?left, "caller abandoned the snapshot metadata stream");
    }
}

/// Sends all pages, and returns the number of ranges. There is at least one page, which gives the snapshot's size.
pub(super) async fn send(view: &dyn Blocks, query: &Query, feed: &PageSender) -> Result<usize, SendError> {
    let page = |ranges| Page { capacity: query.capacity, ranges };
    // Zeroed ranges count as changes in a delta, but not as allocated.
    let counts = |data| data || matches!(query.since, Since::Snapshot(_));
    let (mut ranges, mut count) = (Ranges::new(query.window.page_size), 0);
    let mut extents = pin!(extents_from(view, query.since, query.window.start));
    while let Some(extent) = extents.try_next().await? {
        if !counts(extent.data) {
            continue;
        }
        if let Some(full) = ranges.push(&extent) {
            count += full.len();
            feed.page(page(full)).await?;
        }
    }
    let rest = ranges.rest();
    count += rest.len();
    feed.page(page(rest)).await?;
    Ok(count)
}

impl From<TransferError> for SendError {
    fn from(error: TransferError) -> Self {
        Self::Failed(error.into())
    }
}

impl From<CallerGone> for SendError {
    fn from(left: CallerGone) -> Self {
        Self::CallerGone(left)
    }
}
