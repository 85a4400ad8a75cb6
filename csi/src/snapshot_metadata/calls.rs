//! What the two calls do: find the snapshots, look at them, and send what was found.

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

use super::pages::{Feed, Left, Page, Pages, pages};
use super::ranges::{Ranges, Window};
use super::{MetadataError, STREAMS};
use crate::controller::{find_snapshot, signed};
use crate::error::CsiError;
use crate::fields::present;
use crate::handles::Handles;

type Outcome<T> = Result<T, CsiError>;

/// How long the OSDs may take for one answer.
const PATIENCE: Duration = Duration::from_secs(60);

/// One call's view: the metadata service under its request id.
pub(super) struct Calls {
    pub(super) meta: MetaClient,
    pub(super) handles: Handles,
    pub(super) streams: Arc<Semaphore>,
}

/// A snapshot that can be looked at.
struct Snapshot {
    reply: meta::GetSnapshotReply,
    id: u64,
    volume: u64,
    size: u64,
}

/// What is asked of one snapshot.
pub(super) struct Question {
    pub(super) since: Since,
    pub(super) window: Window,
    pub(super) capacity: i64,
}

/// Why sending ended before its end.
#[derive(Debug)]
pub(super) enum Short {
    Failed(MetadataError),
    Left(Left),
}

impl Calls {
    /// Everything that may be other than zeros, what a clone reads from its parents included.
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
        in_order(&base, &target)?;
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

    /// Begins to look, beside the call that asked: the answer is its stream.
    fn stream<T>(&self, snapshot: &Snapshot, since: Since, window: Window) -> Outcome<Pages<T>> {
        let busy = MetadataError::TooMany { streams: STREAMS };
        let turn = Arc::clone(&self.streams).try_acquire_owned().map_err(|_| busy)?;
        let question = Question { since, window, capacity: signed(snapshot.size) };
        let view = self.open(&snapshot.reply)?;
        let (feed, pages) = pages();
        tokio::spawn(answer(view, question, feed, turn).in_current_span());
        Ok(pages)
    }

    /// The map is followed for as long as the session lasts, and no longer.
    fn open(&self, reply: &meta::GetSnapshotReply) -> Outcome<Volume> {
        let holding = Holding::of_snapshot(reply).map_err(|error| match error {
            AttachError::Meta(error) => CsiError::from(error),
            AttachError::Unusable(what) => MetadataError::Unusable(what).into(),
        })?;
        let view = Volume::open(&holding, self.meta.watch_map(), None, Options::default());
        Ok(view.with_deadline(PATIENCE))
    }
}

/// A delta goes forward, within one volume. Snapshots are numbered in the order in which they are taken.
fn in_order(base: &Snapshot, target: &Snapshot) -> Result<(), MetadataError> {
    if base.volume != target.volume {
        let (base_volume, target_volume) = (base.volume, target.volume);
        return Err(MetadataError::OtherVolume { base: base.id, base_volume, target: target.id, target_volume });
    }
    if base.id >= target.id {
        return Err(MetadataError::NotOlder { base: base.id, target: target.id });
    }
    Ok(())
}

/// The whole life of a stream. A caller who hangs up ends it, whatever is under way.
async fn answer(view: Volume, question: Question, feed: Feed, _turn: OwnedSemaphorePermit) {
    let sent = tokio::select! {
        sent = send(&view, &question, &feed) => sent,
        () = feed.hung_up() => Err(Short::Left(Left::HungUp)),
    };
    let told = match sent {
        Ok(ranges) => {
            tracing::info!(ranges, "all sent");
            feed.end(Ok(())).await
        }
        Err(Short::Failed(error)) => {
            tracing::warn!(code = ?error.code(), %error, "ended early");
            feed.end(Err(error)).await
        }
        Err(Short::Left(left)) => Err(left),
    };
    if let Err(left) = told {
        tracing::info!(?left, "the caller did not take all of it");
    }
}

/// Page after page; how many ranges there were. There is one page at least, which says how large the snapshot is.
pub(super) async fn send(view: &dyn Blocks, question: &Question, feed: &Feed) -> Result<usize, Short> {
    let page = |ranges| Page { capacity: question.capacity, ranges };
    // Zeros are a change; in a snapshot by itself they are nothing.
    let counts = |data| data || matches!(question.since, Since::Snapshot(_));
    let (mut ranges, mut count) = (Ranges::new(question.window.most), 0);
    let mut extents = pin!(extents_from(view, question.since, question.window.start));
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

impl From<TransferError> for Short {
    fn from(error: TransferError) -> Self {
        Self::Failed(error.into())
    }
}

impl From<Left> for Short {
    fn from(left: Left) -> Self {
        Self::Left(left)
    }
}
