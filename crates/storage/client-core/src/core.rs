//! The client's state machine: its operations, requests, map and links, and the handlers of each event.

mod backing;
mod routing;
mod snapshots;
mod stall;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_types::io::{BlockState, ClientOp, ClientReply, ClientRequest, ReadData, Refusal, ReplyBody};
use cairn_types::map::{ClusterMap, SnapPhase};
use cairn_types::{BLOCK_SIZE, Generation, Incarnation, ObjectId, OsdId, SnapId, TraceId};

use self::backing::Fetch;
pub use self::stall::StallCause;
use crate::barrier::Barriers;
use crate::gate::Gate;
use crate::op::{ABSENT, BadAnswer, Config, DATA, IoError, Op, OpId, TlsFailure, ZERO};
use crate::order::{Access, Order};
use crate::request::{Requests, State, Unusable, verify};
use crate::running::{Running, Step};

/// How often a read with a checksum mismatch is retried before the operation fails.
const MAX_MISMATCHES: u32 = 3;

/// An action for the driver.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Close any existing connection and connect; keep reconnecting until told otherwise.
    Connect {
        /// The OSD to connect to.
        osd: OsdId,
        /// `unix:/path` or `tcp:host:port`, in order of preference.
        addresses: Vec<String>,
    },
    /// The OSD has been removed: close its connection.
    Disconnect {
        /// The removed OSD.
        osd: OsdId,
    },
    /// Send a request on the connection to `to`; drop it if there is none.
    Send {
        /// The destination OSD.
        to: OsdId,
        /// The request to send.
        request: ClientRequest,
    },
    /// Report to the metadata service that every write acknowledged so far is in this snapshot, and that no later one will be.
    Drained {
        /// The snapshot.
        snapshot: SnapId,
    },
    /// Read whole blocks from the volume's backing, for as long as that takes, and call [`Core::handle_fetched`].
    Fetch {
        /// Names the fetch in the answer.
        id: u64,
        /// First byte.
        offset: u64,
        /// At most 4 MiB.
        len: u64,
    },
    /// An operation has completed. The result has the data of a read, and is empty for a write.
    Done {
        /// The completed operation.
        op: OpId,
        /// Its data or its error.
        result: Result<Bytes, IoError>,
    },
}

/// What the core knows of its connection to one OSD.
#[derive(Debug)]
struct LinkState {
    addresses: Vec<String>,
    incarnation: Incarnation,
    up: bool,
    /// When the last reply from the OSD arrived.
    heard_at: Option<Duration>,
}

/// Encodes a block's state for the result of a status operation.
fn state_byte(state: &BlockState) -> u8 {
    match state {
        BlockState::Absent => ABSENT,
        BlockState::Zero => ZERO,
        BlockState::Data { .. } => DATA,
    }
}

/// The sans-io state machine of one data session on one volume.
#[derive(Debug)]
pub struct Core {
    config: Config,
    /// The snapshot context of writes: the newest snapshot that does not contain them.
    context: SnapId,
    gate: Option<Gate>,
    barriers: Barriers,
    size: u64,
    map: Option<Arc<ClusterMap>>,
    links: BTreeMap<OsdId, LinkState>,
    ops: BTreeMap<OpId, Running>,
    order: Order,
    last_op: u64,
    /// Operations after this one do not read the parents.
    let_go: Option<OpId>,
    held_bytes: u64,
    /// Pieces that wait because the maximum number of requests is in flight.
    queued: VecDeque<(OpId, usize, ClientOp)>,
    requests: Requests,
    /// By the number of the request that found the blocks absent.
    fetches: BTreeMap<u64, Fetch>,
    outputs: VecDeque<Output>,
    fatal: Option<IoError>,
    seed: u64,
}

impl Core {
    /// Creates a core without a map. Operations are accepted, and wait for one.
    ///
    /// # Panics
    /// When the size or the object size violates the constraints in [`Config`].
    #[must_use]
    pub fn new(config: Config, seed: u64) -> Self {
        assert!(config.object_size.is_power_of_two() && config.object_size >= BLOCK_SIZE);
        assert!(config.size.is_multiple_of(u64::from(BLOCK_SIZE)));
        let fatal = (!config.ciphers_match()).then_some(IoError::BadAnswer(BadAnswer::NoKey));
        Self {
            size: config.size,
            context: config.snap_context,
            gate: None,
            barriers: Barriers::default(),
            config,
            map: None,
            links: BTreeMap::new(),
            ops: BTreeMap::new(),
            order: Order::default(),
            last_op: 0,
            let_go: None,
            held_bytes: 0,
            queued: VecDeque::new(),
            requests: Requests::default(),
            fetches: BTreeMap::new(),
            outputs: VecDeque::new(),
            fatal,
            seed,
        }
    }

    // ------------------------------------------------------------------------------------------------- getters

    /// Whether the limits allow another operation now.
    #[must_use]
    pub fn can_accept_op(&self) -> bool {
        self.ops.len() < self.config.max_ops && self.held_bytes < self.config.max_bytes
    }

    /// Whether every operation has ended.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.ops.is_empty()
    }

    /// The volume's size in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Why every operation fails from now on, if so.
    #[must_use]
    pub fn fatal(&self) -> Option<IoError> {
        self.fatal
    }

    // -------------------------------------------------------------------------------------------------- events

    /// Starts an operation. It completes with an [`Output::Done`].
    ///
    /// # Panics
    /// When the limits are reached: check [`Core::can_accept_op`] first.
    pub fn handle_op(&mut self, now: Duration, op: Op, trace: TraceId) -> OpId {
        assert!(self.can_accept_op(), "more operations than may be taken");
        self.last_op += 1;
        let id = OpId(self.last_op);
        let early = self.fatal.map_or_else(|| op.check(&self.config, self.size), Err);
        if early.is_err() || (op.range().1 == 0 && !matches!(op, Op::Flush | Op::LetGo)) {
            self.outputs.push_back(Output::Done { op: id, result: early.map(|()| Bytes::new()) });
            return id;
        }
        let access = match &op {
            Op::Read { .. } | Op::Status { .. } => Access::Read(op.blocks()),
            Op::Write { .. } | Op::Zero { .. } | Op::CopyUp { .. } | Op::CopyIn { .. } => Access::Write(op.blocks()),
            Op::Flush => Access::Barrier,
            Op::LetGo => Access::Last,
        };
        if op == Op::LetGo {
            self.let_go = self.let_go.or(Some(id));
        }
        self.held_bytes += op.held_bytes();
        self.ops.insert(id, Running::new(op, trace));
        if self.order.enter(id, access) {
            self.begin(id);
        }
        self.issue(now);
        id
    }

    /// Applies a cluster map. One that is older than the current map is ignored (I7).
    pub fn handle_map(&mut self, now: Duration, map: Arc<ClusterMap>) {
        if self.fatal.is_some() || self.map.as_ref().is_some_and(|known| map.epoch <= known.epoch) {
            return;
        }
        // After a reinstall at the same addresses, the same numbers mean another volume and another generation.
        if self.map.as_ref().is_some_and(|known| !known.cluster.is_nil() && known.cluster != map.cluster) {
            self.fail_session(IoError::Fenced);
            return;
        }
        let view = self.config.view;
        let fence = map.volumes.get(&self.config.volume).filter(|fence| !fence.purging);
        let valid = match view {
            // A session that only reads block status has no attachment.
            SnapId::HEAD if self.config.generation == Generation(0) => fence.is_some(),
            SnapId::HEAD => fence.is_some_and(|fence| fence.generations.contains(&self.config.generation)),
            snapshot => fence.is_some_and(|fence| fence.snapshots.get(&snapshot) == Some(&SnapPhase::Ready)),
        };
        if !valid && map.epoch >= self.config.min_epoch {
            self.fail_session(if view == SnapId::HEAD { IoError::Fenced } else { IoError::NoSnapshot });
            return;
        }
        self.map = Some(map);
        self.update_links();
        for seq in self.requests.matching(|_| true) {
            self.reroute(now, seq);
        }
        self.follow_snapshots(now);
    }

    /// A connection is open.
    pub fn handle_link_up(&mut self, now: Duration, osd: OsdId) {
        let Some(link) = self.links.get_mut(&osd) else { return };
        link.up = true;
        for seq in self.requests.matching(|state| *state == State::AwaitLink(osd)) {
            self.route(now, seq);
        }
    }

    /// A connection was lost, or could not be opened; the driver keeps reconnecting.
    pub fn handle_link_down(&mut self, _now: Duration, osd: OsdId) {
        if let Some(link) = self.links.get_mut(&osd) {
            link.up = false;
        }
        self.await_link(osd);
    }

    /// Like [`Core::handle_link_down`], where the OSD's build or a certificate makes a connection impossible. The session
    /// fails if a request needs that OSD.
    pub fn handle_link_incompatible(&mut self, now: Duration, osd: OsdId, cause: BadAnswer) {
        self.handle_link_down(now, osd);
        if !self.requests.matching(|state| *state == State::AwaitLink(osd)).is_empty() {
            self.fail_session(IoError::BadAnswer(cause));
        }
    }

    /// An OSD has refused this client's certificate as revoked. The revocation has ended the client's attachments, and the
    /// metadata service sends it no more maps.
    pub fn handle_revoked(&mut self, osd: OsdId) {
        let attached = self.config.generation != Generation(0);
        self.fail_session(if attached {
            IoError::Fenced
        } else {
            IoError::BadAnswer(BadAnswer::Tls(osd, TlsFailure::Revoked))
        });
    }

    /// Handles an OSD's reply. A reply that is not awaited is ignored.
    pub fn handle_reply(&mut self, now: Duration, from: OsdId, reply: ClientReply) {
        if let Some(link) = self.links.get_mut(&from) {
            link.heard_at = Some(now);
        }
        let seq = reply.id.seq;
        if reply.id.session != self.config.session || self.requests.get_mut(seq).is_none() {
            return;
        }
        match reply.result {
            Ok(body) => self.handle_body(now, seq, body),
            Err(Refusal::Fenced) if self.lacks_keys() => self.fail_session(IoError::BadAnswer(BadAnswer::NoKey)),
            Err(Refusal::Fenced) => self.fail_session(IoError::Fenced),
            Err(Refusal::NoSnapshot) => self.fail_session(IoError::NoSnapshot),
            Err(refusal) => self.handle_refusal(now, seq, from, refusal),
        }
    }

    /// The volume has grown.
    ///
    /// # Panics
    /// When the size is not whole blocks.
    pub fn handle_size(&mut self, size: u64) {
        assert!(size.is_multiple_of(u64::from(BLOCK_SIZE)));
        self.size = self.size.max(size);
    }

    /// When to call [`Core::handle_timeout`] next.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Duration> {
        let gate = self.gate.as_ref().and_then(Gate::next_timer);
        [self.requests.next_timer(), self.barriers.next_timer(), gate].into_iter().flatten().min()
    }

    /// Handles the timers that have expired.
    pub fn handle_timeout(&mut self, now: Duration) {
        if self.gated_snapshots().any(|(_, until)| until <= now) {
            self.follow_snapshots(now);
        }
        if self.barriers.next_timer().is_some_and(|until| until <= now) {
            self.pass_barriers(now);
            self.issue(now);
        }
        while let Some(seq) = self.requests.due(now) {
            let request = self.requests.get_mut(seq).expect("a timer has its request");
            let State::Sent { to, interval, at } = request.state else {
                self.route(now, seq);
                continue;
            };
            if self.links.get(&to).is_some_and(|link| link.heard_at.is_none_or(|heard| heard < at)) {
                // The OSD has sent nothing since this request: the connection may be silently dead.
                self.redial(to);
            } else if request.backoff.ends() {
                self.send(now, seq);
            } else {
                // It is not resent yet, but the timer keeps its interval, to detect a dead connection just as quickly.
                let until = now + self.config.timing.resend;
                self.requests.wait(seq, State::Sent { to, interval, at: now }, Some(until));
            }
        }
    }

    /// The next action for the driver.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    // ------------------------------------------------------------------------------------------------- answers

    fn lacks_keys(&self) -> bool {
        let fence = self.map.as_ref().and_then(|map| map.volumes.get(&self.config.volume));
        fence.is_some_and(|fence| fence.encrypted) && !self.config.ciphers.is_for_encrypted()
    }

    fn handle_body(&mut self, now: Duration, seq: u64, body: ReplyBody) {
        let request = self.requests.get_mut(seq).expect("looked up before");
        let result = match (&request.what, body) {
            (ClientOp::Read { object, offset, len }, ReplyBody::Data(read)) => match verify(&read, *len) {
                Ok(()) => {
                    let read = self.config.decrypt(*object, *offset, read);
                    let Some(read) = self.read_from_parents(now, seq, read) else { return };
                    Ok(read.data)
                }
                Err(Unusable::Shape) => Err(IoError::BadAnswer(BadAnswer::Shape)),
                Err(Unusable::Mismatch) if request.mismatches < MAX_MISMATCHES => {
                    request.mismatches += 1;
                    self.pause(now, seq);
                    return;
                }
                Err(Unusable::Mismatch) => Err(IoError::Corrupt),
            },
            (ClientOp::Status { len, .. }, ReplyBody::Status(blocks))
                if blocks.len() == (len / BLOCK_SIZE) as usize =>
            {
                match self.read_from_parents(now, seq, ReadData { data: Bytes::new(), blocks }) {
                    Some(read) => Ok(read.blocks.iter().map(state_byte).collect()),
                    None => return,
                }
            }
            (ClientOp::Write { .. } | ClientOp::Zero { .. }, ReplyBody::Done) => Ok(Bytes::new()),
            _ => Err(IoError::BadAnswer(BadAnswer::Shape)),
        };
        self.settle(now, seq, result);
    }

    fn handle_refusal(&mut self, now: Duration, seq: u64, from: OsdId, refusal: Refusal) {
        let request = self.requests.get_mut(seq).expect("looked up before");
        if !matches!(request.state, State::Sent { to, .. } if to == from) {
            // It refuses an earlier transmission; only the reply to the latest one counts.
            return;
        }
        request.last_refusal = Some(refusal);
        match refusal {
            Refusal::NotPrimary { epoch } | Refusal::StaleMap { epoch } => {
                if self.map.as_ref().is_some_and(|map| map.epoch < epoch) {
                    let until = now + self.config.timing.resend;
                    self.requests.wait(seq, State::AwaitEpoch(epoch), Some(until));
                } else {
                    self.pause(now, seq);
                }
            }
            Refusal::Busy | Refusal::NoSpace => self.pause(now, seq),
            Refusal::ReadOnly if !request.what.is_write() => {
                self.settle(now, seq, Err(IoError::BadAnswer(BadAnswer::Denied)));
            }
            Refusal::ReadOnly => self.settle(now, seq, Err(IoError::ReadOnly)),
            Refusal::Corrupt => self.settle(now, seq, Err(IoError::Corrupt)),
            Refusal::Fenced => self.fail_session(IoError::Fenced),
            Refusal::NoSnapshot => self.fail_session(IoError::NoSnapshot),
            Refusal::StaleSnapContext | Refusal::AlreadyAcked | Refusal::Malformed => {
                self.settle(now, seq, Err(IoError::BadAnswer(BadAnswer::Refusal(refusal))));
            }
        }
    }

    /// Returns a piece that was read, unless some of its blocks must come from a parent. Those are fetched with a new request.
    fn read_from_parents(&mut self, now: Duration, seq: u64, read: ReadData) -> Option<ReadData> {
        let request = self.requests.get_mut(seq).expect("looked up before");
        let alone = (self.config.parents.is_empty() && self.config.backing_size == 0)
            || self.let_go.is_some_and(|last| request.op > last);
        if alone || !self.ops[&request.op].reads_parents() {
            return Some(read);
        }
        let (object, (at, _), level) = (request.what.object(), request.what.range(), request.level);
        let (op, slot, trace) = (request.op, request.slot, request.trace);
        let (read, start) = match request.below.take() {
            None => (read, at),
            Some((whole, start)) => (whole.over(&read, (at - start) / BLOCK_SIZE), start),
        };
        let base = object.index * u64::from(self.config.object_size) + u64::from(start);
        let Some(parent) = self.config.parents.get(level) else { return self.read_from_backing(now, seq, read, base) };
        let inside = |index: usize| base + index as u64 * u64::from(BLOCK_SIZE) < parent.size;
        let unknown = |index: &usize| read.blocks[*index] == BlockState::Absent && inside(*index);
        let Some(first) = (0..read.blocks.len()).find(unknown) else { return Some(read) };
        let last = (0..read.blocks.len()).rev().find(unknown).unwrap_or(first);
        let object =
            ObjectId { pool: parent.pool, volume: parent.volume, index: object.index, snapshot: parent.snapshot };
        let (offset, len) = (start + first as u32 * BLOCK_SIZE, (last + 1 - first) as u32 * BLOCK_SIZE);
        let what = match request.what {
            ClientOp::Status { .. } => ClientOp::Status { object, offset, len, since: SnapId(0) },
            _ => ClientOp::Read { object, offset, len },
        };
        self.requests.remove(seq);
        let seq = self.requests.add(op, slot, trace, what);
        let request = self.requests.get_mut(seq).expect("it was just added");
        (request.level, request.below) = (level + 1, Some((read, start)));
        self.route(now, seq);
        None
    }

    /// Completes a request with its final result.
    fn settle(&mut self, now: Duration, seq: u64, result: Result<Bytes, IoError>) {
        let request = self.requests.remove(seq).expect("looked up before");
        self.end_piece(request.op, request.slot, result);
        self.pass_barriers(now);
        self.issue(now);
    }

    // ---------------------------------------------------------------------------------------------- operations

    fn begin(&mut self, id: OpId) {
        let step = self.ops.get_mut(&id).expect("it has come").begin(&self.config);
        self.follow(id, step);
    }

    fn end_piece(&mut self, id: OpId, slot: usize, result: Result<Bytes, IoError>) {
        let running = self.ops.get_mut(&id).expect("an operation outlives its pieces");
        if let Some(step) = running.end_piece(slot, result, &self.config) {
            self.follow(id, step);
        }
    }

    fn follow(&mut self, id: OpId, step: Step) {
        match step {
            Step::Pieces(pieces) => {
                self.queued.extend(pieces.into_iter().enumerate().map(|(slot, what)| (id, slot, what)));
            }
            Step::End(result) => {
                let ended = self.ops.remove(&id).expect("it has come");
                self.held_bytes -= ended.op().held_bytes();
                self.outputs.push_back(Output::Done { op: id, result });
                for free in self.order.leave(id) {
                    self.begin(free);
                }
            }
        }
    }

    /// Sends queued pieces, up to the limit of in-flight requests.
    fn issue(&mut self, now: Duration) {
        while self.requests.len() < self.config.max_requests
            && let Some((id, slot, what)) = self.next_queued()
        {
            let running = &self.ops[&id];
            if let Some(error) = running.failed() {
                self.end_piece(id, slot, Err(error));
                continue;
            }
            let seq = self.requests.add(id, slot, running.trace(), what);
            self.route(now, seq);
        }
    }

    /// The next queued piece; only reads while a snapshot holds writes back.
    fn next_queued(&mut self) -> Option<(OpId, usize, ClientOp)> {
        if !self.barriers.hold() {
            return self.queued.pop_front();
        }
        let next = self.queued.iter().position(|(_, _, what)| !what.is_write())?;
        self.queued.remove(next)
    }

    /// Fails the session permanently. The outcome of in-flight requests stays unknown.
    fn fail_session(&mut self, error: IoError) {
        self.fatal = Some(error);
        self.gate = None;
        self.barriers = Barriers::default();
        self.outputs.retain(|output| !matches!(output, Output::Send { .. } | Output::Fetch { .. }));
        let failed = std::mem::take(&mut self.ops);
        self.outputs.extend(failed.into_keys().map(|op| Output::Done { op, result: Err(error) }));
        self.order.clear();
        self.queued.clear();
        self.requests.clear();
        self.fetches.clear();
        self.held_bytes = 0;
        let gone = std::mem::take(&mut self.links);
        self.outputs.extend(gone.into_keys().map(|osd| Output::Disconnect { osd }));
    }

    /// Asserts what must always hold.
    pub fn invariants(&self) {
        self.order.check();
        self.requests.check();
        assert!(self.requests.len() <= self.config.max_requests, "more requests in flight than may be");
        assert!(self.requests.owners().all(|op| self.ops.contains_key(&op)), "a request without its operation");
        let held: u64 = self.ops.values().map(|running| running.op().held_bytes()).sum();
        assert_eq!(held, self.held_bytes, "bytes held are counted wrong");
        assert!(self.ops.len() <= self.config.max_ops, "more operations than may be taken");
    }
}
