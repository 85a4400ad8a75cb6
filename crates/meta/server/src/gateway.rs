//! The handle through which the gRPC services reach the driver: proposals, linearizable reads and local reads. Calls are
//! bounded in number and duration, and fail with a reason.

use std::sync::Arc;
use std::time::Duration;

use cairn_meta_core::{Failure, Machine, Refusal, StateRead, version};
use cairn_meta_raft::{Position, Role, StoreError};
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::{Command, CommandError};
use cairn_types::{ClusterVersion, Feature};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::disk::{MemberFile, RocksStore, StateView};

/// Proposals of this member that may wait at once.
const MAX_PROPOSALS: usize = 4096;
/// Reads of this member that may wait at once.
const MAX_READS: usize = 4096;
/// The most concurrent long reads. Each runs on its own thread.
const MAX_LONG_READS: usize = 8;
/// The largest command, in bytes. Same as etcd's limit.
pub(crate) const MAX_COMMAND_BYTES: usize = 1536 << 10;
/// The most members at once, including learners and members that are leaving.
pub(crate) const MAX_MEMBERS: usize = 16;
/// No call waits longer.
pub(crate) const DEADLINE: Duration = Duration::from_secs(8);

pub(crate) type Node = cairn_meta_raft::Node<RocksStore>;

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub(crate) enum CallError {
    /// Too many calls are pending.
    #[error("this metadata member is busy: {waiting} calls are waiting")]
    Busy {
        /// Number of pending calls.
        waiting: usize,
    },
    /// There is no leader.
    #[error("the metadata service has no leader; {reachable} of {members} members reachable")]
    NoLeader {
        /// Members heard from recently, including this one.
        reachable: usize,
        /// Number of voting members.
        members: usize,
    },
    /// Others follow a leader that this member does not hear.
    #[error("this metadata member is cut off from the leader, member {leader}")]
    CutOff {
        /// The leader that the other members report.
        leader: u64,
    },
    /// A proposal was neither seen committed nor refused.
    #[error("the metadata command was proposed but not committed within {waited_s} s; it may still be applied")]
    Unknown {
        /// How long it waited.
        waited_s: u64,
    },
    /// A read was not confirmed by a quorum.
    #[error("the metadata read was not confirmed by a quorum within {waited_s} s")]
    Unconfirmed {
        /// How long it waited.
        waited_s: u64,
    },
    /// The member's own driver did not respond.
    #[error("this metadata member did not answer within {waited_s} s: its disk is very slow or stuck")]
    Stalled {
        /// How long it was waited for.
        waited_s: u64,
    },
    /// The command exceeds the size limit.
    #[error("the metadata request has {bytes} bytes, and the limit is {MAX_COMMAND_BYTES}")]
    TooLarge {
        /// Size of the command.
        bytes: usize,
    },
    /// This member proposed the command as the leader, and has since lost leadership.
    #[error("this metadata member is no longer the leader")]
    Deposed,
    /// The state machine refused the command.
    #[error("{}", .0.message)]
    Refused(CommandError),
    /// The disk failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The member is shutting down.
    #[error("this metadata member is shutting down")]
    Stopping,
}

/// The leadership state, as last published by the driver. Changes rarely.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Leadership {
    pub(crate) role: Role,
    /// This member leads and knows everything that was committed before.
    pub(crate) surely: bool,
    /// The leader that other members follow while this member has none; otherwise 0. Clients should use another member,
    /// because this one may have no leader for as long as the partition lasts.
    pub(crate) cut_off_from: u64,
}

/// The member's log positions, as last published by the driver. Changes with every command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(crate) applied: Position,
    pub(crate) last_index: u64,
    pub(crate) committed: u64,
    /// Log index of the newest checkpoint; 0: there is none.
    pub(crate) checkpoint: u64,
    /// The last log batch that was synced.
    pub(crate) synced: u64,
    /// The cluster version, as applied here.
    pub(crate) version: ClusterVersion,
    /// The version that this member's directory requires; ahead of `version` during a finalize.
    pub(crate) required: ClusterVersion,
}

/// The origin of a proposal, which determines how it is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Proposer {
    /// A client whose command has a session, or is safe to apply more than once.
    Client,
    /// A client without a session. The member's own session makes the command apply once.
    Sessionless,
    /// The leader, acting on its in-memory state. Retried only while this member leads.
    Leader,
}

pub(crate) struct Proposal {
    pub(crate) command: Command,
    pub(crate) proposer: Proposer,
    pub(crate) deadline: Instant,
    pub(crate) reply: oneshot::Sender<Result<Answer, CallError>>,
}

/// Runs on the driver's thread once the read may execute, or receives the error that prevents it.
type Query = Box<dyn FnOnce(Result<&Node, CallError>) + Send>;

pub(crate) struct Read {
    pub(crate) deadline: Instant,
    pub(crate) query: Query,
}

/// A request from a gRPC service to the driver.
pub(crate) enum Call {
    Propose(Box<Proposal>),
    Read(Read),
    Local(Box<dyn FnOnce(&Node) + Send>),
    UpdateMember(Box<dyn FnOnce(&mut MemberFile) + Send>, oneshot::Sender<()>),
    TransferLeader(u64),
    RequireVersion(ClusterVersion, oneshot::Sender<ClusterVersion>),
}

/// A handle of the member; cheap to clone.
#[derive(Clone)]
pub(crate) struct Gateway {
    calls: mpsc::Sender<Call>,
    leadership: watch::Receiver<Leadership>,
    progress: watch::Receiver<Progress>,
    proposals: Arc<Semaphore>,
    reads: Arc<Semaphore>,
    asides: Arc<Semaphore>,
    turn: Arc<Semaphore>,
    began: Instant,
}

impl Gateway {
    pub(crate) fn new(
        calls: mpsc::Sender<Call>,
        leadership: watch::Receiver<Leadership>,
        progress: watch::Receiver<Progress>,
    ) -> Self {
        let [proposals, reads, asides, turn] =
            [MAX_PROPOSALS, MAX_READS, MAX_LONG_READS, 1].map(|permits| Arc::new(Semaphore::new(permits)));
        Self { calls, leadership, progress, proposals, reads, asides, turn, began: Instant::now() }
    }

    /// The current leadership state.
    pub(crate) fn leadership(&self) -> Leadership {
        *self.leadership.borrow()
    }

    /// Subscribes to leadership changes.
    pub(crate) fn leaderships(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// The member's current log positions.
    pub(crate) fn progress(&self) -> Progress {
        *self.progress.borrow()
    }

    /// Subscribes to the log positions, which change with every command.
    pub(crate) fn progresses(&self) -> watch::Receiver<Progress> {
        self.progress.clone()
    }

    /// The numbers of pending proposals and reads.
    pub(crate) fn waiting(&self) -> (usize, usize) {
        let (proposals, reads) = (self.proposals.available_permits(), self.reads.available_permits());
        (MAX_PROPOSALS - proposals, MAX_READS - reads)
    }

    /// Proposes a command. It is applied once if it has a session, and possibly several times otherwise.
    pub(crate) async fn propose(&self, command: Command) -> Result<Answer, CallError> {
        self.submit(command, Proposer::Client).await
    }

    /// Proposes a decision of the leader. It may be applied several times, and is abandoned if the leader changes.
    pub(crate) async fn propose_as_leader(&self, command: Command) -> Result<Answer, CallError> {
        self.submit(command, Proposer::Leader).await
    }

    /// Proposes a command without a session under the member's own session, so that it is applied once.
    pub(crate) async fn propose_once(&self, command: Command) -> Result<Answer, CallError> {
        self.submit(command, Proposer::Sessionless).await
    }

    async fn submit(&self, command: Command, proposer: Proposer) -> Result<Answer, CallError> {
        let Ok(_permit) = self.proposals.try_acquire() else {
            return Err(CallError::Busy { waiting: MAX_PROPOSALS });
        };
        let bytes = prost::Message::encoded_len(&command);
        if bytes > MAX_COMMAND_BYTES {
            return Err(CallError::TooLarge { bytes });
        }
        if let Some(feature) = command.payload.as_ref().and_then(version::feature_of) {
            self.require_feature(feature).await?;
        }
        let (reply, answer) = oneshot::channel();
        let proposal = Proposal { command, proposer, deadline: Instant::now() + DEADLINE, reply };
        match self.ask(Call::Propose(Box::new(proposal)), answer).await?? {
            Answer::Error(error) => Err(CallError::Refused(error)),
            answer => Ok(answer),
        }
    }

    /// This member may lag behind a finalize, so a quorum is asked before the feature is refused.
    async fn require_feature(&self, feature: Feature) -> Result<(), CallError> {
        if self.progress().version.allows(feature) {
            return Ok(());
        }
        self.query(move |machine, _| Ok(machine.version().require(feature).map_err(Refusal::from)?)).await
    }

    /// Sets the cluster version that this member's directory requires, and returns the resulting one. This build must support
    /// `version`.
    pub(crate) async fn require_version(&self, version: ClusterVersion) -> Result<ClusterVersion, CallError> {
        let (done, answer) = oneshot::channel();
        self.ask(Call::RequireVersion(version, done), answer).await
    }

    /// The driver enforces deadlines. This timeout covers a driver that is blocked on its disk.
    async fn ask<T>(&self, call: Call, answer: oneshot::Receiver<T>) -> Result<T, CallError> {
        let asked = async {
            self.calls.send(call).await.map_err(|_| CallError::Stopping)?;
            answer.await.map_err(|_| CallError::Stopping)
        };
        let limit = DEADLINE + Duration::from_secs(1);
        let stalled = |_| Err(CallError::Stalled { waited_s: limit.as_secs() });
        tokio::time::timeout(limit, asked).await.unwrap_or_else(stalled)
    }

    /// Reads a state that contains everything acknowledged, anywhere, before this call.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Machine, &dyn StateRead) -> T + Send + 'static,
    ) -> Result<T, CallError> {
        self.read_node(move |node| sound(node, read(node.machine(), node.state()))).await?
    }

    /// Runs a linearizable query of the state machine. The query may refuse.
    pub(crate) async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Machine, &dyn StateRead) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, CallError> {
        self.read_node(move |node| judged(&node.store().view(), query(node.machine(), node.state()))).await?
    }

    /// Like [`Self::query`], but on the local state, which may be stale.
    pub(crate) async fn query_here<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Machine, &dyn StateRead) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, CallError> {
        self.inspect(move |node| judged(&node.store().view(), query(node.machine(), node.state()))).await?
    }

    /// Runs a long query on a separate thread, on a snapshot of the state. With `linearizable`, the snapshot includes every
    /// acknowledged command; otherwise it is the local state.
    pub(crate) async fn query_on_thread<T: Send + 'static>(
        &self,
        linearizable: bool,
        query: impl FnOnce(&dyn StateRead) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, CallError> {
        let view = match linearizable {
            true => self.read_node(|node| node.store().view()).await?,
            false => self.inspect(|node| node.store().view()).await?,
        };
        let Ok(permit) = tokio::time::timeout(DEADLINE, Arc::clone(&self.asides).acquire_owned()).await else {
            return Err(CallError::Busy { waiting: MAX_LONG_READS });
        };
        let work = move || {
            let _permit = permit;
            let result = view.frozen(query)?;
            judged(&view, result)
        };
        tokio::task::spawn_blocking(work).await.unwrap_or(Err(CallError::Stopping))
    }

    /// A permit for a long read on a separate thread, if one is free.
    pub(crate) fn aside(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.asides).try_acquire_owned().ok()
    }

    /// A linearizable read with access to the whole node.
    pub(crate) async fn read_node<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Node) -> T + Send + 'static,
    ) -> Result<T, CallError> {
        let Ok(_permit) = self.reads.try_acquire() else { return Err(CallError::Busy { waiting: MAX_READS }) };
        let (reply, answer) = oneshot::channel();
        let query = Box::new(move |node: Result<&Node, CallError>| {
            let _ = reply.send(node.map(read));
        });
        let call = Call::Read(Read { deadline: Instant::now() + DEADLINE, query });
        self.ask(call, answer).await?
    }

    /// Reads the local state, which may be stale.
    pub(crate) async fn local<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Machine, &dyn StateRead) -> T + Send + 'static,
    ) -> Result<T, CallError> {
        self.inspect(move |node| sound(node, read(node.machine(), node.state()))).await?
    }

    /// A local read that may be slow. These run one at a time, so the driver handles heartbeats and commands between them.
    pub(crate) async fn local_serialized<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Machine, &dyn StateRead) -> T + Send + 'static,
    ) -> Result<T, CallError> {
        let Ok(_turn) = tokio::time::timeout(DEADLINE, self.turn.acquire()).await else {
            return Err(CallError::Busy { waiting: 1 });
        };
        self.local(read).await
    }

    /// Runs a function on the node, without a quorum check.
    pub(crate) async fn inspect<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Node) -> T + Send + 'static,
    ) -> Result<T, CallError> {
        let (reply, answer) = oneshot::channel();
        let query = Box::new(move |node: &Node| {
            let _ = reply.send(read(node));
        });
        self.ask(Call::Local(query), answer).await
    }

    /// Updates the MEMBER file durably.
    pub(crate) async fn update_member(
        &self,
        change: impl FnOnce(&mut MemberFile) + Send + 'static,
    ) -> Result<(), CallError> {
        let (done, answer) = oneshot::channel();
        self.ask(Call::UpdateMember(Box::new(change), done), answer).await
    }

    /// Returns when this member has had no leader for `limit`, is cut off from the leader that others follow, or has a
    /// driver that is blocked on its disk.
    pub(crate) async fn leader_lost(&self, limit: Duration) {
        tokio::select! {
            () = self.leaderless(limit) => {}
            () = self.stalled(limit) => {}
        }
    }

    async fn leaderless(&self, limit: Duration) {
        let mut leaderships = self.leadership.clone();
        loop {
            if leaderships.wait_for(|l| l.role.leader == 0).await.is_err() {
                return;
            }
            let found = leaderships.wait_for(|l| l.role.leader != 0 || l.cut_off_from != 0);
            match tokio::time::timeout(limit, found).await {
                Ok(Ok(leadership)) if leadership.role.leader != 0 => {}
                _ => return,
            }
        }
    }

    /// Returns when the driver does not respond. It is asked twice, because the first response is also late after a pause of
    /// the whole process.
    async fn stalled(&self, limit: Duration) {
        let asked = || tokio::time::timeout(limit / 2, self.inspect(|_| ()));
        loop {
            // All watchers ask at the same moment, and share one wake-up.
            let round = self.began.elapsed().div_duration_f64(limit).floor() + 1.0;
            tokio::time::sleep_until(self.began + limit.mul_f64(round)).await;
            if asked().await.is_err() && asked().await.is_err() {
                return;
            }
        }
    }

    /// Asks raft to hand leadership over.
    pub(crate) async fn transfer_leader(&self, to: u64) -> Result<(), CallError> {
        self.calls.send(Call::TransferLeader(to)).await.map_err(|_| CallError::Stopping)
    }
}

/// A result is valid only if every read behind it succeeded.
fn sound<T>(node: &Node, result: T) -> Result<T, CallError> {
    node.store().view().failure().map_or(Ok(result), |failure| Err(failure.into()))
}

fn judged<T>(view: &StateView, result: Result<T, Failure>) -> Result<T, CallError> {
    if let Err(Failure::Corrupt(corrupt)) = &result {
        view.mark_corrupt(&corrupt.to_string());
    }
    if let Some(failure) = view.failure() {
        return Err(failure.into());
    }
    result.map_err(|failure| match failure {
        Failure::Refused(refusal) => refusal.into(),
        Failure::Corrupt(_) => CallError::Stopping,
    })
}

impl From<Refusal> for CallError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);

    /// As the driver left it that follows a leader.
    fn led() -> (Gateway, mpsc::Receiver<Call>, (watch::Sender<Leadership>, watch::Sender<Progress>)) {
        let (to_driver, calls) = mpsc::channel(8);
        let role = Role { leader: 1, ..Role::default() };
        let (leadership, leaderships) = watch::channel(Leadership { role, ..Leadership::default() });
        let (progress, progresses) = watch::channel(Progress::default());
        (Gateway::new(to_driver, leaderships, progresses), calls, (leadership, progress))
    }

    #[tokio::test(start_paused = true)]
    async fn long_looks_reach_the_driver_one_at_a_time() {
        let (gateway, calls, _said) = led();
        let all = futures::future::join_all((0..5).map(|_| gateway.local_serialized(|_, _| ())));
        assert!(tokio::time::timeout(TIMEOUT, all).await.is_err());
        assert_eq!(calls.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_driver_that_hangs_knows_no_leader() {
        let (gateway, _calls, _said) = led();
        let lost = tokio::time::timeout(TIMEOUT * 3, gateway.leader_lost(TIMEOUT));
        lost.await.expect("whoever watches here has to ask another member");
    }

    #[tokio::test(start_paused = true)]
    async fn one_that_turns_does() {
        let (gateway, mut calls, _said) = led();
        tokio::spawn(async move { while calls.recv().await.is_some() {} });
        let lost = tokio::time::timeout(TIMEOUT * 20, gateway.leader_lost(TIMEOUT));
        assert!(lost.await.is_err());
    }
}
