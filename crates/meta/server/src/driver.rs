//! The driver thread, which owns the Raft node. It feeds the node ticks, messages and calls, and executes its outputs.
//!
//! Each iteration waits for input, takes all pending input and then drains the node, so inputs that arrive together share one
//! disk sync. A proposal is kept until it is applied locally, and is proposed again after a leader change; the state machine
//! applies it only once. No call outlives its deadline.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_meta_core::Event;
use cairn_meta_raft::{NodeError, Output, Role, Store, Ticket, membership};
use cairn_proto::meta::{Command, ErrorCode};
use cairn_proto::meta_raft::PeerMessage;
use prost::Message;
use raft::eraftpb::ConfChangeV2;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::clock;
use crate::gateway::{Call, CallError, Gateway, Leadership, Node, Progress, Proposal, Proposer, Read};
use crate::metrics::{Counts, count};
use crate::own_session::{Name, OwnSessions};
use crate::park;
use crate::peers::{Exclusion, Peers};
use crate::ticker::Ticker;
use cairn_proto::meta::command_reply::Result as Answer;

/// Capacity of the driver's input queues.
const CALLS: usize = 8192;
const PEER_INPUTS: usize = 1024;
/// The most inputs of each kind taken in one iteration.
const MAX_BATCH_INPUTS: usize = 512;
/// Ticks without a leader after which waiting calls fail. Longer than an election.
const LEADERLESS_TICKS: u32 = 30;
/// Ticks without a leader after which this member believes another's report that there is one.
const CUT_OFF_TICKS: u32 = 10;
/// Reports from the first of those ticks do not count: their sender may have heard the dead leader a little later.
const STALE_REPORT_TICKS: u32 = 5;
/// Ticks after which a proposal that has not been applied is proposed again.
const REPROPOSE_TICKS: u32 = 20;
/// Ticks between releases of unused store resources.
const TIDY_TICKS: u64 = 50;

/// Ticks between saves of the peers' synced batch numbers, if they have changed.
const SAVE_SYNCED_TICKS: u64 = 600;

/// Input from another member.
pub(crate) enum FromPeer {
    Messages {
        from: u64,
        messages: Vec<PeerMessage>,
    },
    Unreachable(u64),
    /// A peer reports that this member is permanently excluded.
    Ended(Exclusion),
}

/// Receives the events of applied commands.
pub(crate) trait EventSink: Send {
    /// Called in log order on the driver's thread, so it must be quick.
    fn applied(&mut self, events: Vec<Event>);
    /// The state was replaced: earlier events are missing.
    fn replaced(&mut self, node: &Node);
}

pub(crate) struct Driver<A> {
    node: Node,
    heartbeat: Duration,
    peers: Arc<Peers>,
    calls: mpsc::Receiver<Call>,
    from_peers: mpsc::Receiver<FromPeer>,
    leadership: watch::Sender<Leadership>,
    progress: watch::Sender<Progress>,
    sink: A,
    sessions: OwnSessions,
    next_ticket: Ticket,
    proposals: BTreeMap<Ticket, Waiting>,
    reads: BTreeMap<Ticket, Read>,
    leaderless_ticks: u32,
    ticks: u64,
    /// The leader changed, so pending proposals must be proposed again.
    renew: bool,
    counts: Arc<Counts>,
}

/// The sending ends of the driver's input queues.
pub(crate) struct DriverInputs {
    pub(crate) gateway: Gateway,
    pub(crate) from_peers: mpsc::Sender<FromPeer>,
}

/// A proposal that was not yet seen applied.
struct Waiting {
    command: Vec<u8>,
    /// What it changes in raft's configuration.
    change: Option<ConfChangeV2>,
    own: Option<Name>,
    /// Proposed by this member as the leader; abandoned when it loses leadership.
    leaders: bool,
    deadline: Instant,
    reply: oneshot::Sender<Result<Answer, CallError>>,
    /// Ticks since it was proposed. `None`: Raft has not accepted it yet, or it must be proposed again.
    proposed: Option<u32>,
    /// How many times Raft has accepted it.
    times: u32,
}

impl<A: EventSink> Driver<A> {
    pub(crate) fn new(node: Node, heartbeat: Duration, peers: Arc<Peers>, sink: A) -> (Self, DriverInputs) {
        let (to_calls, calls) = mpsc::channel(CALLS);
        let (to_peers, from_peers) = mpsc::channel(PEER_INPUTS);
        let (leadership, leaderships) = watch::channel(Leadership::default());
        // Never report too low a number: peers would mistake the directory for an older copy.
        let (progress, progresses) = watch::channel(progress_of(&node));
        let inputs = DriverInputs { gateway: Gateway::new(to_calls, leaderships, progresses), from_peers: to_peers };
        let driver = Self {
            node,
            heartbeat,
            peers,
            calls,
            from_peers,
            leadership,
            progress,
            sink,
            sessions: OwnSessions::new(),
            next_ticket: 1,
            proposals: BTreeMap::new(),
            reads: BTreeMap::new(),
            leaderless_ticks: 0,
            ticks: 0,
            renew: false,
            counts: Arc::default(),
        };
        (driver, inputs)
    }

    /// The driver's counters.
    pub(crate) fn counts(&self) -> Arc<Counts> {
        Arc::clone(&self.counts)
    }

    /// Runs until shutdown or a fatal error. A permanent exclusion is recorded in the MEMBER file.
    pub(crate) fn run(mut self, shutdown: &CancellationToken) -> Result<(), NodeError> {
        let ended = self.event_loop(shutdown);
        match &ended {
            Err(NodeError::Removed { .. }) => self.node.store_mut().update_member(|file| file.removed = true)?,
            Err(NodeError::LostMemory { .. }) => self.node.store_mut().update_member(|file| file.lost_memory = true)?,
            Err(_) => {}
            Ok(()) => self.remember()?,
        }
        ended
    }

    fn event_loop(&mut self, shutdown: &CancellationToken) -> Result<(), NodeError> {
        let mut ticker =
            Ticker::new(self.node.store().member().member, self.heartbeat, Instant::now(), clock::uptime());
        let (mut messages, mut calls) = (Vec::with_capacity(MAX_BATCH_INPUTS), Vec::with_capacity(MAX_BATCH_INPUTS));
        self.peers.in_joint(self.node.is_joint());
        self.sink.replaced(&self.node);
        self.drain()?;
        loop {
            let due = ticker.after(self.node.ticks_to_spare(ticker.margin()), self.node.role().leading);
            park::until(due.into_std(), async {
                tokio::select! {
                    biased;
                    () = shutdown.cancelled() => {}
                    _ = self.from_peers.recv_many(&mut messages, MAX_BATCH_INPUTS) => {}
                    _ = self.calls.recv_many(&mut calls, MAX_BATCH_INPUTS) => {}
                }
            });
            if shutdown.is_cancelled() {
                return Ok(());
            }
            let ticks = ticker.take(Instant::now(), self.node.role().leading);
            for _ in 0..ticks {
                self.tick()?;
            }
            // Take all other pending input, so that it shares the sync.
            while messages.len() < MAX_BATCH_INPUTS
                && let Ok(message) = self.from_peers.try_recv()
            {
                messages.push(message);
            }
            while calls.len() < MAX_BATCH_INPUTS
                && let Ok(call) = self.calls.try_recv()
            {
                calls.push(call);
            }
            for message in messages.drain(..) {
                self.hear(message)?;
            }
            for call in calls.drain(..) {
                self.take(call)?;
            }
            self.drain()?;
            if ticks > 0 {
                self.peers.note_beat();
            }
        }
    }

    fn tick(&mut self) -> Result<(), NodeError> {
        self.node.handle_tick()?;
        self.ticks += 1;
        self.peers.send_keepalives();
        if self.ticks.is_multiple_of(TIDY_TICKS) {
            self.node.store_mut().tidy()?;
            if cairn_metrics::installed().is_some() {
                self.counts.db_bytes.store(self.node.store().bytes(), Ordering::Relaxed);
            }
        }
        if self.ticks.is_multiple_of(SAVE_SYNCED_TICKS) {
            self.remember()?;
        }
        self.check_state()?;
        self.peers.in_joint(self.node.is_joint());
        match self.node.role().leader {
            0 => self.leaderless_ticks = self.leaderless_ticks.saturating_add(1),
            _ => self.leaderless_ticks = 0,
        }
        self.end_late_calls();
        for waiting in self.proposals.values_mut() {
            waiting.proposed = waiting.proposed.map(|ticks| ticks + 1).filter(|ticks| *ticks < REPROPOSE_TICKS);
        }
        self.propose_waiting();
        Ok(())
    }

    /// Saves the peers' synced batch numbers. A peer that returns with a lower number has lost synced writes.
    fn remember(&mut self) -> Result<(), NodeError> {
        let synced = self.peers.synced();
        Ok(self.node.store_mut().update_member(|file| file.synced = synced)?)
    }

    /// A member that cannot read its own state must not go on with it.
    fn check_state(&self) -> Result<(), NodeError> {
        self.node.store().view().failure().map_or(Ok(()), |failure| Err(failure.into()))
    }

    fn hear(&mut self, input: FromPeer) -> Result<(), NodeError> {
        match input {
            FromPeer::Unreachable(member) => {
                self.node.handle_unreachable(member);
                // Save its synced batch now: a member has to stop before its directory can be replaced with an older copy.
                if let Some(synced) = self.peers.synced().remove(&member) {
                    self.node.store_mut().update_member(|file| {
                        file.synced.insert(member, synced);
                    })?;
                }
            }
            FromPeer::Ended(end) => {
                let id = self.node.store().member().member;
                return Err(match end {
                    Exclusion::Removed => NodeError::Removed { id },
                    Exclusion::LostMemory | Exclusion::OlderCopy { .. } => NodeError::LostMemory { id },
                });
            }
            FromPeer::Messages { from, messages } => {
                for message in messages {
                    self.node.handle_message(from, message)?;
                }
            }
        }
        Ok(())
    }

    fn take(&mut self, call: Call) -> Result<(), NodeError> {
        match call {
            Call::Propose(proposal) => self.take_proposal(*proposal),
            Call::Read(read) => {
                count(&self.counts.reads);
                let ticket = self.ticket();
                self.node.read_index(ticket);
                self.reads.insert(ticket, read);
            }
            Call::Local(query) => {
                query(&self.node);
                self.check_state()?;
            }
            Call::UpdateMember(change, done) => {
                self.node.store_mut().update_member(change)?;
                let _ = done.send(());
            }
            Call::TransferLeader(to) => self.node.transfer_leader(to),
            Call::RequireVersion(version, done) => {
                let required = self.node.require_version(version)?;
                // The links must know before anything of that version can be queued for them.
                self.publish();
                let _ = done.send(required);
            }
        }
        Ok(())
    }

    fn ticket(&mut self) -> Ticket {
        self.next_ticket += 1;
        self.next_ticket
    }

    fn take_proposal(&mut self, proposal: Proposal) {
        let Proposal { mut command, proposer, deadline, reply } = proposal;
        count(&self.counts.proposals);
        let own = (proposer == Proposer::Sessionless).then(|| self.sessions.name());
        if let Some(name) = own {
            sign(&mut command, name);
        }
        let ticket = self.ticket();
        let (change, command) = (membership::conf_change(&command), command.encode_to_vec());
        let leaders = proposer == Proposer::Leader;
        let waiting = Waiting { command, change, own, leaders, deadline, reply, proposed: None, times: 0 };
        self.proposals.insert(ticket, waiting);
        match leaders && !self.node.role().leading {
            true => self.give_up(ticket, CallError::Deposed),
            false => self.propose(ticket),
        }
    }

    fn propose(&mut self, ticket: Ticket) {
        if let Some(waiting) = self.proposals.get_mut(&ticket) {
            let command = waiting.command.clone();
            let taken = match &waiting.change {
                Some(change) => self.node.propose_change(ticket, change, command),
                None => self.node.propose(ticket, command),
            };
            waiting.times += u32::from(taken.is_ok());
            waiting.proposed = taken.is_ok().then_some(0);
        }
    }

    fn propose_waiting(&mut self) {
        if self.node.role().leader != 0 {
            let idle = self.proposals.iter().filter(|(_, w)| w.proposed.is_none());
            let tickets: Vec<Ticket> = idle.map(|(ticket, _)| *ticket).collect();
            tickets.into_iter().for_each(|ticket| self.propose(ticket));
        }
    }

    /// Fails calls that are past their deadline, or have waited long without a leader.
    fn end_late_calls(&mut self) {
        let leaderless = self.leaderless_ticks >= LEADERLESS_TICKS || self.cut_off_from() != 0;
        let now = Instant::now();
        let late = |deadline: Instant| leaderless || deadline <= now;
        let tickets: Vec<Ticket> =
            self.proposals.iter().filter(|(_, w)| late(w.deadline)).map(|(ticket, _)| *ticket).collect();
        for ticket in tickets {
            let error = self.reason(|waited_s| CallError::Unknown { waited_s });
            self.give_up(ticket, error);
        }
        let tickets: Vec<Ticket> =
            self.reads.iter().filter(|(_, r)| late(r.deadline)).map(|(ticket, _)| *ticket).collect();
        for ticket in tickets {
            let error = self.reason(|waited_s| CallError::Unconfirmed { waited_s });
            if let Some(read) = self.reads.remove(&ticket) {
                (read.query)(Err(error));
            }
        }
        let reads = &self.reads;
        self.node.forget_reads(|ticket| !reads.contains_key(&ticket));
    }

    fn reason(&self, otherwise: impl FnOnce(u64) -> CallError) -> CallError {
        match (self.node.role().leader, self.cut_off_from()) {
            (0, leader) if leader != 0 => CallError::CutOff { leader },
            (0, _) => CallError::NoLeader { reachable: self.peers.reachable(), members: self.node.voters().len() },
            _ => otherwise(crate::gateway::DEADLINE.as_secs()),
        }
    }

    /// The leader that other members follow but this member cannot hear; 0: none known.
    fn cut_off_from(&self) -> u64 {
        if self.leaderless_ticks < CUT_OFF_TICKS {
            return 0;
        }
        self.peers.leader_of_others(self.heartbeat.saturating_mul(self.leaderless_ticks - STALE_REPORT_TICKS))
    }

    fn give_up(&mut self, ticket: Ticket, error: CallError) {
        if let Some(waiting) = self.proposals.remove(&ticket) {
            if let Some(name) = waiting.own {
                self.sessions.abandon(name);
            }
            let _ = waiting.reply.send(Err(error));
        }
    }

    fn answer(&mut self, ticket: Ticket, answer: Answer) {
        let Some(mut waiting) = self.proposals.remove(&ticket) else { return };
        // The first leader is about to initialize the cluster. This refusal is not stored, so retry at the next tick.
        if has_code(&answer, ErrorCode::NotInitialised) {
            (waiting.proposed, waiting.times) = (None, 0);
            self.proposals.insert(ticket, waiting);
            return;
        }
        let Some(name) = waiting.own else {
            let _ = waiting.reply.send(Ok(answer));
            return;
        };
        // An idle session of this member may have been evicted. A proposal that Raft accepted only once was certainly not
        // applied, so retry it under a new session.
        if has_code(&answer, ErrorCode::SessionExpired) {
            self.sessions.abandon(name);
            if waiting.times == 1 && self.sign_again(&mut waiting) {
                self.proposals.insert(ticket, waiting);
                self.renew = true;
                return;
            }
        } else {
            self.sessions.close(name);
        }
        let _ = waiting.reply.send(Ok(answer));
    }

    fn sign_again(&mut self, waiting: &mut Waiting) -> bool {
        let Ok(mut command) = Command::decode(waiting.command.as_slice()) else { return false };
        let name = self.sessions.name();
        sign(&mut command, name);
        (waiting.command, waiting.own, waiting.proposed) = (command.encode_to_vec(), Some(name), None);
        true
    }

    // ---- executing outputs

    fn drain(&mut self) -> Result<(), NodeError> {
        loop {
            while let Some(output) = self.node.poll_output()? {
                self.carry_out(output);
            }
            if !std::mem::take(&mut self.renew) {
                break;
            }
            self.propose_waiting();
        }
        self.node.store().view().write_out()?;
        self.publish();
        Ok(())
    }

    fn carry_out(&mut self, output: Output) {
        match output {
            Output::Send { to, message } => self.peers.send(to, message),
            Output::Applied { ticket, applied, .. } => {
                count(&self.counts.applied);
                if !applied.events.is_empty() {
                    // Do this first: a leaving member must not be told that it was removed while Raft still needs it.
                    self.peers.in_joint(self.node.is_joint());
                    self.sink.applied(applied.events);
                }
                if let (Some(ticket), Some(answer)) = (ticket, applied.reply.result) {
                    self.answer(ticket, answer);
                }
            }
            Output::ReadReady { ticket } => {
                if let Some(read) = self.reads.remove(&ticket) {
                    (read.query)(Ok(&self.node));
                }
            }
            Output::Role(role) => self.notice(role),
            Output::StateReplaced { .. } => {
                count(&self.counts.snapshots_installed);
                self.peers.in_joint(self.node.is_joint());
                self.sink.replaced(&self.node);
            }
        }
    }

    /// After a leader change it is unknown which proposals the old leader had, so all are proposed again. Those that this
    /// member made as the leader are dropped: a lease that seemed expired may have been renewed at the new leader.
    fn notice(&mut self, role: Role) {
        count(&self.counts.leader_changes);
        tracing::info!(leader = role.leader, term = role.term, leading = role.leading, "Raft leadership changed");
        let leaders = self.proposals.iter().filter(|(_, waiting)| waiting.leaders);
        for ticket in leaders.map(|(ticket, _)| *ticket).collect::<Vec<_>>() {
            self.give_up(ticket, CallError::Deposed);
        }
        for waiting in self.proposals.values_mut() {
            waiting.proposed = None;
        }
        self.renew = true;
    }

    fn publish(&mut self) {
        let leadership =
            Leadership { role: self.node.role(), surely: self.node.leads_surely(), cut_off_from: self.cut_off_from() };
        set_if_new(&self.leadership, leadership);
        set_if_new(&self.progress, progress_of(&self.node));
    }
}

fn progress_of(node: &Node) -> Progress {
    Progress {
        applied: node.applied(),
        last_index: node.last().index,
        committed: node.committed(),
        checkpoint: node.store().checkpoint().map_or(0, |m| m.index),
        synced: node.store().synced(),
        version: node.machine().version(),
        required: node.required_version(),
    }
}

fn set_if_new<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|old| {
        let changed = *old != value;
        *old = value;
        changed
    });
}

fn has_code(answer: &Answer, code: ErrorCode) -> bool {
    matches!(answer, Answer::Error(error) if error.code() == code)
}

fn sign(command: &mut Command, name: Name) {
    command.session = name.session.as_bytes().to_vec().into();
    command.seq = name.seq;
    command.acked_through = name.acked_through;
}
