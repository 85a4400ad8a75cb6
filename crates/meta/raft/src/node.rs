//! One sans-io metadata member: Raft, the state machine and the store, driven by ticks and messages.
//!
//! Call `handle_*`, [`Node::propose`] and [`Node::read_index`] for all pending input. Then call [`Node::poll_output`] until
//! it returns `None`, and execute each output at once. Inputs given together are written to disk together. Safety depends on
//! the order: a leader's messages may leave before its own disk has the entries, but those of a follower or a candidate only
//! afterwards (Raft thesis 10.2.1). `poll_output` writes the store between those outputs. Every error is fatal: the member
//! stops, and reads its state from disk again after a restart.
//!
//! It reads no clock, and its only randomness comes from its seed. It overrides the election timeouts that raft-rs draws, so
//! that a simulation is reproducible.

mod members;
mod ready;
mod transfers;
mod version;
#[cfg(test)]
mod version_tests;

use std::collections::VecDeque;

use cairn_meta_core::{Applied, Machine, StateRead};
use cairn_proto::meta_raft::{PeerMessage, peer_message::Body};
use cairn_types::ClusterVersion;
use protobuf::Message as _;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{RawNode, Ready, StateRole};

pub use members::MemberProgress;

use crate::log_view::LogView;
use crate::reads::{Reads, Ticket};
use crate::snapshots::{Incoming, Outgoing};
use crate::store::{Position, Store, StoreError};

/// The factor by which the log may exceed its usual length while a member is being sent a snapshot.
const TRANSFER_LOG_FACTOR: u64 = 8;

/// Configuration of one member.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The member's id; not 0.
    pub id: u64,
    /// Ticks without a leader after which an election may start: between this and twice this.
    pub election_ticks: usize,
    /// Ticks between a leader's heartbeats.
    pub heartbeat_ticks: usize,
    /// Random seed. It must differ between members and between restarts.
    pub seed: u64,
    /// Entries after which a new checkpoint is made and the log truncated; more where the state is large.
    pub checkpoint_entries: u64,
    /// Bytes of entries after which the same is done.
    pub checkpoint_bytes: u64,
    /// Applied entries that are kept in spite of a checkpoint, so that a member that was away for a moment needs no
    /// snapshot.
    pub keep_entries: u64,
    /// Bytes of one piece of a snapshot, about.
    pub chunk_bytes: usize,
    /// The newest cluster version that it applies. Tests lower it to simulate an older build.
    pub supported_version: ClusterVersion,
}

impl NodeConfig {
    /// The defaults for member `id`: heartbeats each tick, elections after 10 to 20.
    #[must_use]
    pub fn new(id: u64, seed: u64) -> Self {
        Self {
            id,
            election_ticks: 10,
            heartbeat_ticks: 1,
            seed,
            checkpoint_entries: 20_000,
            checkpoint_bytes: 64 << 20,
            keep_entries: 2_000,
            chunk_bytes: 256 << 10,
            supported_version: ClusterVersion::NEWEST,
        }
    }
}

/// A fatal error of a member.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NodeError {
    /// The disk failed, or returned damaged data.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// raft-rs rejected the stored state or the configuration.
    #[error("the Raft library rejected the stored state or the configuration: {0}")]
    Raft(String),
    /// The state on disk cannot be understood.
    #[error(transparent)]
    State(#[from] cairn_meta_core::Corrupt),
    /// The leader knows of entries that this member once acknowledged and no longer has.
    #[error(
        "the Raft leader (member {leader}) recorded that this member acknowledged the log through {acknowledged}, \
         but its log ends at {have}: its directory was wiped, or restored from an older copy; it must not vote again"
    )]
    LostLog {
        /// The leader's id.
        leader: u64,
        /// The last index that this member acknowledged.
        acknowledged: u64,
        /// The last index in its log.
        have: u64,
    },
    /// The member was removed from the cluster.
    #[error(
        "metadata member {id} was removed from the cluster: its id is never used again, and its directory can be deleted; \
         to have a member here again, start one with a new directory and --join"
    )]
    Removed {
        /// This member's id.
        id: u64,
    },
    /// The others know this member by another directory, or by a newer state of it.
    #[error(
        "metadata member {id} has a new directory or an older copy, and its peers remember another directory or a later state: \
         it lacks votes and log entries, so its vote could lose acknowledged writes; start a replacement member on \
         an empty directory: --join MEMBERS --replace {id}"
    )]
    LostMemory {
        /// This member's id.
        id: u64,
    },
    /// raft and the state machine disagree about who the members are.
    #[error(
        "Raft log entry {index} would leave raft with the voters {raft}, and the member list with {written}; this is a bug, \
         and this member stops before it applies the entry"
    )]
    Members {
        /// The index of the log entry.
        index: u64,
        /// The members according to Raft.
        raft: String,
        /// The members according to the state machine.
        written: String,
    },
    /// The member received data of a newer cluster version, and has neither stored nor applied it.
    #[error(
        "{what} needs cluster version {needed}, and this build supports versions up to {supported}; start this member \
         with the release that the other members run"
    )]
    Version {
        /// A log entry, a snapshot or the directory.
        what: String,
        /// The version that it needs.
        needed: ClusterVersion,
        /// The newest version that this build supports.
        supported: ClusterVersion,
    },
    /// The log holds an entry of a kind that this version does not write.
    #[error("Raft log entry {index} is of a kind this version does not know; start this member with a newer version")]
    UnknownEntry {
        /// The index of the log entry.
        index: u64,
    },
}

/// An action for the driver.
#[derive(Debug)]
pub enum Output {
    /// Send a message to another member. It may be lost, duplicated or delayed, but not corrupted.
    Send {
        /// The recipient.
        to: u64,
        /// The message to send.
        message: PeerMessage,
    },
    /// A command was applied.
    Applied {
        /// Its position in the log.
        at: Position,
        /// The ticket given to [`Node::propose`], if this member proposed the command since it last started.
        ticket: Option<Ticket>,
        /// Its effects and its reply. Boxed, because it is much larger than the other variants.
        applied: Box<Applied>,
    },
    /// The read may be executed on the present state.
    ReadReady {
        /// As given to [`Node::read_index`].
        ticket: Ticket,
    },
    /// Leadership changed, as far as this member knows.
    Role(Role),
    /// The whole state was replaced by a snapshot of another member.
    StateReplaced {
        /// The snapshot's position in the log.
        at: Position,
    },
}

/// The leadership state as this member knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Role {
    /// The leader's id; 0: unknown.
    pub leader: u64,
    /// The term this member is in.
    pub term: u64,
    /// Whether this member is the leader.
    pub leading: bool,
}

/// The proposal was rejected: there is no leader, or too much is uncommitted. Nothing was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the Raft proposal was rejected: no leader is known, or too many proposals are uncommitted")]
pub struct NotTaken;

/// How far the processing of a `Ready` has come.
enum Stage {
    Idle,
    /// The leader's messages are out; committed entries are being applied, then the rest is persisted.
    Begun {
        ready: Box<Ready>,
        entries: VecDeque<Entry>,
    },
    /// Persisted; what became committed by that is being applied.
    Persisted {
        entries: VecDeque<Entry>,
    },
}

/// One member of the Raft group.
pub struct Node<S: Store> {
    config: NodeConfig,
    raw: RawNode<LogView<S>>,
    machine: Machine,
    logger: slog::Logger,
    stage: Stage,
    outputs: VecDeque<Output>,
    reads: Reads,
    incoming: Option<Incoming>,
    outgoing: Outgoing,
    role: Role,
    /// Term and role for which the election timeout was drawn.
    drawn_for: (u64, StateRole),
    timeout: usize,
    draws: u64,
    ticks: u64,
    bytes_since_checkpoint: u64,
    /// The newest checkpoint predates a member's addition, so it cannot be sent to that member.
    checkpoint_lacks_members: bool,
    /// raft's configuration names this member, or did.
    was_member: bool,
    ticks_removed: u32,
    ticks_joint: u32,
}

impl<S: Store> Node<S> {
    /// Opens a member on the contents of its store.
    ///
    /// # Errors
    /// When the store's contents cannot be used.
    pub fn open(config: NodeConfig, store: S, logger: slog::Logger) -> Result<Self, NodeError> {
        version::check_store(&config, &store)?;
        let machine = Machine::open(store.state())?;
        let raw = RawNode::new(&raft_config(&config, &store), LogView::new(store), &logger)
            .map_err(|e| NodeError::Raft(e.to_string()))?;
        let mut node = Self {
            reads: Reads::new(config.id, config.seed),
            raw,
            machine,
            logger,
            stage: Stage::Idle,
            outputs: VecDeque::new(),
            incoming: None,
            outgoing: Outgoing::default(),
            role: Role::default(),
            drawn_for: (u64::MAX, StateRole::Follower),
            timeout: config.election_ticks,
            draws: 0,
            ticks: 0,
            bytes_since_checkpoint: 0,
            checkpoint_lacks_members: false,
            was_member: false,
            ticks_removed: 0,
            ticks_joint: 0,
            config,
        };
        node.accept(node.machine.version(), String::new)?;
        node.notice_members();
        node.settle_timeout();
        if node.voters() == [node.config.id] {
            node.raw.campaign().map_err(|e| NodeError::Raft(e.to_string()))?;
            node.settle_timeout();
        }
        Ok(node)
    }

    /// One tick of time passed.
    ///
    /// # Errors
    /// When a checkpoint failed.
    pub fn handle_tick(&mut self) -> Result<(), NodeError> {
        self.assert_idle();
        self.ticks += 1;
        if self.config.heartbeat_ticks == 1 {
            // Ticks that come together share the last one's heartbeats.
            self.raw.raft.msgs.retain(|m| m.get_msg_type() != MessageType::MsgHeartbeat || !m.context.is_empty());
        }
        self.raw.tick();
        self.hasten_first_election();
        self.settle_timeout();
        self.reads.tick();
        self.tick_transfers();
        self.tick_members()?;
        self.collect_checkpoint()
    }

    /// How many ticks the driver may sleep through and then handle together; at least one. For a follower: until its election
    /// timeout. For a leader that all follow: until `margin` before theirs, and with two heartbeats per quorum check.
    #[must_use]
    pub fn ticks_to_spare(&self, margin: usize) -> usize {
        let (raft, election) = (&self.raw.raft, self.config.election_ticks);
        let all_follow = || raft.prs().iter().all(|(_, member)| member.state == raft::ProgressState::Replicate);
        let spare = match raft.state {
            StateRole::Follower if raft.leader_id != 0 => election.saturating_sub(raft.election_elapsed + 1),
            StateRole::Leader if raft.lead_transferee.is_none() && all_follow() => {
                election.saturating_sub(margin).min(election / 2)
            }
            _ => 0,
        };
        spare.max(1)
    }

    /// A message of another member arrived. One that cannot be read is dropped: raft repeats what matters.
    ///
    /// # Errors
    /// When the store fails, or the message proves that this member lost what it had.
    pub fn handle_message(&mut self, from: u64, message: PeerMessage) -> Result<(), NodeError> {
        self.assert_idle();
        match message.body {
            Some(Body::Raft(bytes)) => match Message::parse_from_bytes(&bytes) {
                // The proposer repeats it, by when this member may have caught up with the cluster version.
                Ok(message)
                    if message.get_msg_type() == MessageType::MsgPropose && !self.may_forward(&message.entries) => {}
                Ok(message) if message.from == from => self.handle_raft(message)?,
                _ => slog::warn!(self.logger, "dropping unreadable message from a Raft peer"; "from" => from),
            },
            Some(Body::Fetch(fetch)) => self.handle_fetch(from, &fetch)?,
            Some(Body::Chunk(chunk)) => self.handle_chunk(from, &chunk)?,
            None => slog::warn!(self.logger, "dropping empty message from a Raft peer"; "from" => from),
        }
        self.settle_timeout();
        Ok(())
    }

    /// The last messages to that member did not go out.
    pub fn handle_unreachable(&mut self, member: u64) {
        self.assert_idle();
        self.raw.report_unreachable(member);
    }

    /// Proposes a command. An accepted proposal may still be lost if the leader fails. The caller repeats it under the same
    /// session and sequence until [`Output::Applied`] reports it.
    ///
    /// # Errors
    /// [`NotTaken`].
    pub fn propose(&mut self, ticket: Ticket, command: Vec<u8>) -> Result<(), NotTaken> {
        self.assert_idle();
        if !self.may_propose(&command) {
            return Err(NotTaken);
        }
        let result = self.raw.propose(self.context(ticket), command).map_err(|_| NotTaken);
        self.settle_timeout();
        result
    }

    /// Asks for a linearizable read: [`Output::ReadReady`] says when.
    pub fn read_index(&mut self, ticket: Ticket) {
        self.assert_idle();
        self.reads.add(ticket);
    }

    /// Drops reads whose callers have stopped waiting.
    pub fn forget_reads(&mut self, gone: impl Fn(Ticket) -> bool) {
        self.reads.forget(gone);
    }

    /// Tries to hand leadership to another member.
    pub fn transfer_leader(&mut self, to: u64) {
        self.assert_idle();
        self.raw.transfer_leader(to);
    }

    /// The next action. `None`: nothing to do until the next input.
    ///
    /// # Errors
    /// Every error is fatal.
    pub fn poll_output(&mut self) -> Result<Option<Output>, NodeError> {
        loop {
            if let Some(output) = self.outputs.pop_front() {
                return Ok(Some(output));
            }
            match std::mem::replace(&mut self.stage, Stage::Idle) {
                Stage::Idle => {
                    self.ask_reads();
                    if !self.raw.has_ready() {
                        return Ok(None);
                    }
                    self.begin_ready()?;
                }
                Stage::Begun { ready, mut entries } => match entries.pop_front() {
                    Some(entry) => {
                        self.stage = Stage::Begun { ready, entries };
                        self.apply(&entry)?;
                    }
                    None => self.persist(*ready)?,
                },
                Stage::Persisted { mut entries } => match entries.pop_front() {
                    Some(entry) => {
                        self.stage = Stage::Persisted { entries };
                        self.apply(&entry)?;
                    }
                    None => self.finish_ready()?,
                },
            }
        }
    }

    // ---- accessors

    /// The state machine, as of [`Node::applied`].
    #[must_use]
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// The applied state.
    #[must_use]
    pub fn state(&self) -> &dyn StateRead {
        self.store().state()
    }

    /// The member's store.
    #[must_use]
    pub fn store(&self) -> &S {
        self.raw.store().store()
    }

    /// The store, for the driver's own data in it. Never use it to write the log or the state.
    pub fn store_mut(&mut self) -> &mut S {
        self.raw.mut_store().store_mut()
    }

    /// Consumes the member and returns its store, which the simulation reuses after a restart.
    #[must_use]
    pub fn into_store(self) -> S {
        self.raw.raft.r.raft_log.store.into_inner()
    }

    /// The current leadership state.
    #[must_use]
    pub fn role(&self) -> Role {
        self.role
    }

    /// This member leads, and has committed an entry of its own term: it knows all that was committed before.
    #[must_use]
    pub fn leads_surely(&self) -> bool {
        self.raw.raft.state == StateRole::Leader && self.raw.raft.commit_to_current_term()
    }

    /// The last applied position.
    #[must_use]
    pub fn applied(&self) -> Position {
        self.store().applied()
    }

    /// The end of the log.
    #[must_use]
    pub fn last(&self) -> Position {
        self.store().last()
    }

    /// The last index known to be committed.
    #[must_use]
    pub fn committed(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    /// The members that vote, ascending.
    #[must_use]
    pub fn voters(&self) -> Vec<u64> {
        let mut voters: Vec<u64> = self.raw.raft.prs().conf().voters().ids().iter().collect();
        voters.sort_unstable();
        voters
    }

    /// The number of pending reads.
    #[must_use]
    pub fn waiting_reads(&self) -> usize {
        self.reads.len()
    }

    /// Whether a snapshot is being received.
    #[must_use]
    pub fn is_receiving(&self) -> bool {
        self.incoming.is_some()
    }

    /// Asserts the member's invariants.
    ///
    /// # Panics
    /// When one is violated.
    pub fn invariants(&self) {
        let (store, log) = (self.store(), &self.raw.raft.raft_log);
        assert!(store.applied().index <= log.committed, "applied beyond what is committed");
        assert!(store.truncated().index <= store.applied().index, "truncated beyond what is applied");
        assert!(store.truncated().index <= store.last().index, "the log ends before it begins");
        let checkpoint = store.checkpoint().map_or(0, |m| m.index);
        assert!(store.truncated().index <= checkpoint, "truncated beyond the checkpoint");
    }

    // ---- inputs

    fn assert_idle(&self) {
        assert!(matches!(self.stage, Stage::Idle), "poll_output must be drained before the next input");
    }

    fn handle_raft(&mut self, message: Message) -> Result<(), NodeError> {
        match message.get_msg_type() {
            MessageType::MsgHeartbeat if message.commit > self.raw.raft.raft_log.last_index() => {
                return Err(NodeError::LostLog {
                    leader: message.from,
                    acknowledged: message.commit,
                    have: self.raw.raft.raft_log.last_index(),
                });
            }
            MessageType::MsgSnapshot => return self.handle_offer(message),
            _ => {}
        }
        self.step(message);
        Ok(())
    }

    fn step(&mut self, message: Message) {
        if let Err(error) = self.raw.step(message) {
            slog::debug!(self.logger, "raft rejected a message"; "error" => %error);
        }
    }

    /// Draws the election timeout for each term and role, because raft-rs's own draw is not reproducible.
    fn settle_timeout(&mut self) {
        let now = (self.raw.raft.term, self.raw.raft.state);
        if now != self.drawn_for {
            self.drawn_for = now;
            self.draws += 1;
            let draw = cairn_types::id::mix(cairn_types::id::mix(self.config.seed ^ self.config.id) ^ self.draws);
            self.timeout = self.config.election_ticks + (draw % self.config.election_ticks as u64) as usize;
        }
        self.raw.raft.set_randomized_election_timeout(self.timeout);
    }

    /// In a cluster that never had a leader, the first member starts an election at once. There is no leader to disrupt.
    fn hasten_first_election(&mut self) {
        let fresh = self.raw.raft.term == 0 && self.raw.raft.leader_id == 0;
        if fresh && self.ticks.is_multiple_of(2) && self.voters().first() == Some(&self.config.id) {
            let _ = self.raw.campaign();
        }
    }

    fn ask_reads(&mut self) {
        let raft = &self.raw.raft;
        let can_answer = match raft.state {
            StateRole::Leader => raft.commit_to_current_term(),
            _ => raft.leader_id != 0,
        };
        while can_answer && let Some(name) = self.reads.next_to_ask() {
            self.raw.read_index(name);
        }
    }

    /// Tags an entry as this member's own, so that its reply can be matched to the ticket.
    fn context(&self, ticket: Ticket) -> Vec<u8> {
        [self.config.id, self.config.seed, ticket].iter().flat_map(|n| n.to_be_bytes()).collect()
    }

    fn ticket_of(&self, entry: &Entry) -> Option<Ticket> {
        let ticket = entry.context.strip_prefix(&self.context(0)[..16])?;
        ticket.try_into().ok().map(u64::from_be_bytes)
    }
}

fn raft_config<S: Store>(config: &NodeConfig, store: &S) -> raft::Config {
    raft::Config {
        id: config.id,
        election_tick: config.election_ticks,
        heartbeat_tick: config.heartbeat_ticks,
        applied: store.applied().index,
        max_size_per_msg: 1 << 20,
        max_inflight_msgs: 256,
        check_quorum: true,
        pre_vote: true,
        batch_append: true,
        max_uncommitted_size: 64 << 20,
        max_committed_size_per_ready: 4 << 20,
        ..raft::Config::default()
    }
}
