//! Tests of the ranges that are streamed for a snapshot with known blocks, without a cluster.

use bytes::Bytes;
use cairn_client::{ABSENT, DATA, IoError, VolumeError, ZERO};
use cairn_proto::csi::GetMetadataAllocatedResponse;
use cairn_transfer::{Blocks, Since};
use cairn_types::{BLOCK_SIZE, SnapId};
use tokio_stream::StreamExt as _;

use super::MetadataError;
use super::calls::{Query, SendError, send};
use super::pages::pages;
use super::ranges::Window;

const BLOCK: u64 = BLOCK_SIZE as u64;
/// Blocks that are asked about at once.
const STEP: usize = (64 << 20) / BLOCK_SIZE as usize;

/// A snapshot by the states of its blocks.
struct States {
    states: Vec<u8>,
    /// Status requests fail from this block on.
    gone_at: Option<u64>,
}

impl States {
    fn new(blocks: usize, known: &[(std::ops::Range<usize>, u8)]) -> Self {
        let mut states = vec![ABSENT; blocks];
        known.iter().for_each(|(range, state)| states[range.clone()].fill(*state));
        Self { states, gone_at: None }
    }
}

#[tonic::async_trait]
impl Blocks for States {
    fn size(&self) -> u64 {
        self.states.len() as u64 * BLOCK
    }

    async fn status(&self, offset: u64, len: u64, _: SnapId, _: bool) -> Result<Bytes, VolumeError> {
        if self.gone_at.is_some_and(|gone| offset + len > gone * BLOCK) {
            return Err(VolumeError::Io(IoError::NoSnapshot));
        }
        let (first, end) = (offset / BLOCK, (offset + len).div_ceil(BLOCK));
        Ok(Bytes::copy_from_slice(&self.states[first as usize..end as usize]))
    }

    async fn read(&self, _: u64, _: u64) -> Result<Bytes, VolumeError> {
        unreachable!("nothing is read")
    }

    async fn write(&self, _: u64, _: Bytes) -> Result<(), VolumeError> {
        unreachable!("nothing is written")
    }

    async fn discard(&self, _: u64, _: u64) -> Result<(), VolumeError> {
        unreachable!("nothing is discarded")
    }

    async fn copy_up(&self, _: u64, _: u64) -> Result<(), VolumeError> {
        unreachable!("nothing is copied")
    }
}

/// The pages, each range as its first block and how many there are; and how it went.
async fn sent(
    view: &States,
    since: Since,
    start: u64,
    page_size: i32,
) -> (Vec<Vec<(u64, u64)>>, Result<usize, SendError>) {
    let window = Window::of(start.cast_signed(), page_size, view.size()).unwrap();
    let query = Query { since, window, capacity: view.size().cast_signed() };
    let (feed, mut stream) = pages::<GetMetadataAllocatedResponse>();
    let sending = async {
        let outcome = send(view, &query, &feed).await;
        feed.end(Ok(())).await.unwrap();
        outcome
    };
    let taking = async {
        let mut taken = Vec::new();
        while let Some(message) = stream.next().await {
            let message = message.unwrap();
            assert_eq!(message.volume_capacity_bytes.cast_unsigned(), view.size());
            let in_blocks = |bytes: i64| bytes.cast_unsigned() / BLOCK;
            let ranges = message.block_metadata.iter();
            taken.push(ranges.map(|range| (in_blocks(range.byte_offset), in_blocks(range.size_bytes))).collect());
        }
        taken
    };
    let (outcome, taken) = tokio::join!(sending, taking);
    (taken, outcome)
}

const ALL: Since = Since::Ever { parents: true };
const CHANGES: Since = Since::Snapshot(SnapId(4));

#[tokio::test]
async fn zeros_are_a_change_and_are_nothing_by_themselves() {
    let view = States::new(40, &[(2..4, DATA), (4..6, ZERO), (6..7, DATA), (30..32, ZERO), (39..40, DATA)]);
    assert_eq!(sent(&view, ALL, 0, 0).await.0, [[(2, 2), (6, 1), (39, 1)]]);
    assert_eq!(sent(&view, CHANGES, 0, 0).await.0, [[(2, 5), (30, 2), (39, 1)]]);
}

#[tokio::test]
async fn a_stream_begins_inside_an_extent_where_it_is_asked_to() {
    let view = States::new(STEP + 9, &[(2..8, DATA), (12..13, DATA), (STEP - 3..STEP + 5, DATA)]);
    let long = (STEP as u64 - 3, 8);
    assert_eq!(sent(&view, ALL, 0, 0).await.0, [[(2, 6), (12, 1), long]], "one range across what is asked at once");
    assert_eq!(sent(&view, ALL, 5 * BLOCK + 7, 0).await.0, [[(5, 3), (12, 1), long]]);
    assert_eq!(sent(&view, ALL, 8 * BLOCK, 2).await.0, [[(12, 1), long]]);
    assert_eq!(sent(&view, ALL, 13 * BLOCK - 1, 1).await.0, [[(12, 1)], [long]]);
    assert_eq!(sent(&view, ALL, view.size(), 0).await.0, [[]], "nothing is left, and the size is told");
}

#[tokio::test]
async fn pages_hold_what_fits_into_them() {
    let known = (0..9).map(|at| (at * 3..at * 3 + 1, DATA)).collect::<Vec<_>>();
    let view = States::new(40, &known);
    let (pages, outcome) = sent(&view, ALL, 0, 4).await;
    assert_eq!(pages.iter().map(Vec::len).collect::<Vec<_>>(), [4, 4, 1]);
    assert_eq!(pages.concat(), (0..9).map(|at| (at * 3, 1)).collect::<Vec<_>>());
    assert_eq!(outcome.unwrap(), 9);
}

#[tokio::test]
async fn a_snapshot_that_goes_on_the_way_is_an_error() {
    let known = (0..9).map(|at| (at * 3..at * 3 + 1, DATA)).collect::<Vec<_>>();
    let view = States { gone_at: Some(STEP as u64 * 2), ..States::new(STEP * 3, &known) };
    let (pages, outcome) = sent(&view, CHANGES, 0, 2).await;
    assert_eq!(pages.len(), 4, "what was known before it went");
    assert!(matches!(outcome, Err(SendError::Failed(MetadataError::Gone))), "{outcome:?}");
}
