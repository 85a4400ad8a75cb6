//! In-flight requests. Each has a permanent id, the destination of its last transmission, and at most one timer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_types::io::{BlockState, ClientOp, ReadData, Refusal};
use cairn_types::{BLOCK_SIZE, ConfVersion, Epoch, OsdId, TraceId, block_checksum};

use crate::OpId;

/// Upper bound of the resend backoff, in resend intervals.
const MAX_RESEND_INTERVALS: u32 = 8;

/// What a request is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// A map in which its PG has a primary.
    Unrouted,
    /// A map at least this new.
    AwaitEpoch(Epoch),
    /// A connection to this OSD.
    AwaitLink(OsdId),
    /// The end of a pause.
    Paused,
    /// An answer.
    Sent {
        /// The primary.
        to: OsdId,
        /// The PG's interval. In a later interval the primary does not know this request.
        interval: ConfVersion,
        /// When it was sent, or when the OSD was last seen to be alive.
        at: Duration,
    },
}

/// Exponential backoff for resending to an OSD that is alive. Without it a slow OSD would receive the same requests faster
/// than it answers them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResendBackoff {
    /// Intervals between two transmissions.
    whole: u32,
    /// Intervals until the next transmission.
    left: u32,
}

impl Default for ResendBackoff {
    fn default() -> Self {
        Self { whole: 1, left: 1 }
    }
}

impl ResendBackoff {
    /// Counts an interval without a reply. Returns `true` if it is time to resend, and then lengthens the backoff.
    pub(crate) fn ends(&mut self) -> bool {
        self.left -= 1;
        if self.left > 0 {
            return false;
        }
        self.whole = (self.whole * 2).min(MAX_RESEND_INTERVALS);
        self.left = self.whole;
        true
    }
}

/// One piece of one operation.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) op: OpId,
    /// The piece's index within the operation.
    pub(crate) slot: usize,
    pub(crate) trace: TraceId,
    pub(crate) what: ClientOp,
    /// How far up the chain of parents the request reads.
    pub(crate) level: usize,
    /// What the lower levels returned for the whole piece, and the piece's offset.
    pub(crate) below: Option<(ReadData, u32)>,
    pub(crate) state: State,
    /// Transient refusals in a row.
    pub(crate) refusals: u32,
    pub(crate) last_refusal: Option<Refusal>,
    /// When it was first routed.
    pub(crate) since: Option<Duration>,
    /// Answers whose data did not match its checksums.
    pub(crate) mismatches: u32,
    pub(crate) backoff: ResendBackoff,
    timer: Option<Duration>,
}

/// All requests that have no final answer, by sequence.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    table: BTreeMap<u64, Request>,
    timers: BTreeSet<(Duration, u64)>,
    last_seq: u64,
}

impl Requests {
    /// Adds a request, and returns its sequence number.
    pub(crate) fn add(&mut self, op: OpId, slot: usize, trace: TraceId, what: ClientOp) -> u64 {
        self.last_seq += 1;
        let request = Request {
            op,
            slot,
            trace,
            what,
            level: 0,
            below: None,
            state: State::Unrouted,
            refusals: 0,
            last_refusal: None,
            since: None,
            mismatches: 0,
            backoff: ResendBackoff::default(),
            timer: None,
        };
        self.table.insert(self.last_seq, request);
        self.last_seq
    }

    /// Removes an answered request, which is never sent again.
    pub(crate) fn remove(&mut self, seq: u64) -> Option<Request> {
        self.wait(seq, State::Unrouted, None);
        self.table.remove(&seq)
    }

    pub(crate) fn get_mut(&mut self, seq: u64) -> Option<&mut Request> {
        self.table.get_mut(&seq)
    }

    pub(crate) fn oldest(&self) -> Option<&Request> {
        self.table.values().next()
    }

    /// Whether no write is in flight.
    pub(crate) fn is_drained(&self) -> bool {
        self.table.values().all(|request| !request.what.is_write())
    }

    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    pub(crate) fn clear(&mut self) {
        self.table.clear();
        self.timers.clear();
    }

    /// The sequence numbers of the requests whose state satisfies `pick`.
    pub(crate) fn matching(&self, pick: impl Fn(&State) -> bool) -> Vec<u64> {
        self.table.iter().filter(|(_, request)| pick(&request.state)).map(|(seq, _)| *seq).collect()
    }

    /// Puts a request into a state, until `until` at the latest.
    pub(crate) fn wait(&mut self, seq: u64, state: State, until: Option<Duration>) {
        let Some(request) = self.table.get_mut(&seq) else { return };
        request.state = state;
        if let Some(old) = request.timer.take() {
            self.timers.remove(&(old, seq));
        }
        if let Some(at) = until {
            request.timer = Some(at);
            self.timers.insert((at, seq));
        }
    }

    /// The earliest deadline of any request.
    pub(crate) fn next_timer(&self) -> Option<Duration> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// A request whose deadline has passed.
    pub(crate) fn due(&self, now: Duration) -> Option<u64> {
        self.timers.first().filter(|(at, _)| *at <= now).map(|(_, seq)| *seq)
    }

    /// Every request up to here has its answer and is never sent again.
    pub(crate) fn acked_through(&self) -> u64 {
        self.table.keys().next().map_or(self.last_seq, |first| first - 1)
    }

    /// The operation of each request.
    pub(crate) fn owners(&self) -> impl Iterator<Item = OpId> + '_ {
        self.table.values().map(|request| request.op)
    }

    /// Asserts that the timers match the requests.
    pub(crate) fn check(&self) {
        let own: BTreeSet<_> = self.table.iter().filter_map(|(seq, r)| r.timer.map(|at| (at, *seq))).collect();
        assert_eq!(own, self.timers, "a timer without its request, or the reverse");
    }
}

/// Why data that was read cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unusable {
    /// Not as many blocks as were asked for.
    Shape,
    /// A block differs from what its record says.
    Mismatch,
}

/// Compares what was read with what was asked for and with the checksums that the writer made.
pub(crate) fn verify(read: &ReadData, len: u32) -> Result<(), Unusable> {
    if read.data.len() != len as usize || read.blocks.len() != (len / BLOCK_SIZE) as usize {
        return Err(Unusable::Shape);
    }
    for (block, state) in read.data.chunks(BLOCK_SIZE as usize).zip(&read.blocks) {
        let matches = match state {
            BlockState::Data { checksum } => block_checksum(block) == *checksum,
            BlockState::Absent | BlockState::Zero => block.iter().all(|byte| *byte == 0),
        };
        if !matches {
            return Err(Unusable::Mismatch);
        }
    }
    Ok(())
}
