//! The response stream: a channel bounded to a few pages, so that the scan does not run ahead of the caller.
//!
//! gRPC treats a closed channel as a successful end. So the end is sent explicitly, and a channel that closes without it,
//! because its task gave up or died, gives an error instead of a truncated result.

use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use cairn_proto::csi::{BlockMetadata, BlockMetadataType, GetMetadataAllocatedResponse, GetMetadataDeltaResponse};
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tonic::Status;

use super::MetadataError;
use crate::error::CsiError;

/// Pages buffered for the caller.
const BUFFERED_PAGES: usize = 2;
/// How long the caller may take to read a page.
pub(super) const SEND_TIMEOUT: Duration = Duration::from_secs(300);

/// One response message: ranges, and the snapshot's size.
#[derive(Debug, PartialEq)]
pub(super) struct Page {
    /// Bytes of the snapshot; the same in all pages of a stream.
    pub(super) capacity: i64,
    pub(super) ranges: Vec<BlockMetadata>,
}

impl From<Page> for GetMetadataAllocatedResponse {
    fn from(page: Page) -> Self {
        Self {
            block_metadata_type: BlockMetadataType::VariableLength.into(),
            volume_capacity_bytes: page.capacity,
            block_metadata: page.ranges,
        }
    }
}

impl From<Page> for GetMetadataDeltaResponse {
    fn from(page: Page) -> Self {
        let GetMetadataAllocatedResponse { block_metadata_type, volume_capacity_bytes, block_metadata } = page.into();
        Self { block_metadata_type, volume_capacity_bytes, block_metadata }
    }
}

/// A message on the channel.
#[derive(Debug)]
enum Part {
    Page(Page),
    /// All was sent.
    End,
    Failed(MetadataError),
}

/// The caller has disconnected, or has stopped reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallerGone {
    Disconnected,
    Stalled,
}

/// The sending side of a stream.
#[derive(Debug)]
pub(super) struct PageSender(mpsc::Sender<Part>);

impl PageSender {
    /// Sends a page. Waits while the buffer is full.
    pub(super) async fn page(&self, page: Page) -> Result<(), CallerGone> {
        self.send(Part::Page(page)).await
    }

    /// Ends the stream with its result.
    pub(super) async fn end(self, outcome: Result<(), MetadataError>) -> Result<(), CallerGone> {
        self.send(outcome.map_or_else(Part::Failed, |()| Part::End)).await
    }

    /// Returns when the caller has disconnected.
    pub(super) async fn disconnected(&self) {
        self.0.closed().await;
    }

    async fn send(&self, part: Part) -> Result<(), CallerGone> {
        self.0.send_timeout(part, SEND_TIMEOUT).await.map_err(|error| match error {
            mpsc::error::SendTimeoutError::Timeout(_) => CallerGone::Stalled,
            mpsc::error::SendTimeoutError::Closed(_) => CallerGone::Disconnected,
        })
    }
}

/// The receiving side, as a stream of response messages.
#[derive(Debug)]
pub(crate) struct Pages<T> {
    parts: mpsc::Receiver<Part>,
    ended: bool,
    kind: PhantomData<fn() -> T>,
}

/// Both sides of a stream.
pub(super) fn pages<T>() -> (PageSender, Pages<T>) {
    let (sender, parts) = mpsc::channel(BUFFERED_PAGES);
    (PageSender(sender), Pages { parts, ended: false, kind: PhantomData })
}

impl<T: From<Page>> Stream for Pages<T> {
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let part = std::task::ready!(self.parts.poll_recv(cx));
        if let Some(Part::Page(page)) = part {
            return Poll::Ready(Some(Ok(page.into())));
        }
        self.ended = true;
        Poll::Ready(match part {
            Some(Part::End) => None,
            Some(Part::Failed(error)) => Some(Err(CsiError::from(error).into())),
            Some(Part::Page(_)) | None => Some(Err(CsiError::from(MetadataError::CutOff(SEND_TIMEOUT)).into())),
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio_stream::StreamExt as _;
    use tonic::Code;

    use super::*;

    fn page(at: i64) -> Page {
        Page { capacity: 9, ranges: vec![BlockMetadata { byte_offset: at, size_bytes: 1 }] }
    }

    /// Where each message begins, and how the stream ended.
    async fn all(mut pages: Pages<GetMetadataDeltaResponse>) -> (Vec<i64>, Option<Code>) {
        let mut starts = Vec::new();
        let mut code = None;
        while let Some(next) = pages.next().await {
            match next {
                Ok(message) => starts.push(message.block_metadata[0].byte_offset),
                Err(status) => code = Some(status.code()),
            }
        }
        (starts, code)
    }

    #[tokio::test]
    async fn a_stream_ends_well_only_where_that_is_said() {
        for (outcome, expected) in
            [(Some(Ok(())), None), (Some(Err(MetadataError::Gone)), Some(Code::NotFound)), (None, Some(Code::Aborted))]
        {
            let (feed, pages) = pages();
            feed.page(page(4)).await.unwrap();
            match outcome {
                Some(outcome) => feed.end(outcome).await.unwrap(),
                None => drop(feed),
            }
            assert_eq!(all(pages).await, (vec![4], expected));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_made_for_a_caller_who_takes_nothing_or_is_gone() {
        let (feed, slow) = pages();
        for at in [1, 2] {
            feed.page(page(at)).await.unwrap();
        }
        assert_eq!(feed.page(page(3)).await, Err(CallerGone::Stalled));
        drop(feed);
        assert_eq!(all(slow).await, (vec![1, 2], Some(Code::Aborted)), "what it has is not all");

        let (feed, gone) = pages::<GetMetadataDeltaResponse>();
        drop(gone);
        feed.disconnected().await;
        assert_eq!(feed.page(page(1)).await, Err(CallerGone::Disconnected));
    }
}
