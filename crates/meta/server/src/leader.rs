//! State that only the leader keeps, in memory: lease expiry times, OSD reports, and the other members' progress. A follower
//! forwards calls that need it to the leader. While this member leads, the tasks here turn that state into commands.

mod members;
mod probes;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cairn_proto::meta::command::Payload;
use cairn_proto::meta::{
    BeginMembers, Command, DownEvidence, FinishSnapshot, InitCluster, LeaseExpire, Member, OsdReports,
    ReportDownRequest, ReportOsdReply, ReportOsdRequest,
};
use cairn_proto::meta_raft::raft_client::RaftClient;
use cairn_proto::meta_raft::{LeaseQuestion, LeaseTimes};
use cairn_types::map::{Osd, SnapPhase};
use cairn_types::{Feature, Incarnation, OsdId, SnapId};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Code, Status};
use uuid::Uuid;

use crate::clock;
use crate::gateway::{CallError, DEADLINE, Gateway, Node};
use crate::leases::Leases;
use crate::liveness::{Liveness, OsdMapState};
use crate::maintenance::Maintenance;
use crate::own_credentials::policy_to;
use crate::peers::Peers;
use crate::services::errors;
use members::Pace;

/// Reports of several OSDs share one command: the first waits this long for others, and two commands are at least
/// [`REPORT_BATCH_INTERVAL`] apart. Those that complete a fence go at once.
const REPORT_BATCH_DELAY: Duration = Duration::from_millis(3);
const REPORT_BATCH_INTERVAL: Duration = Duration::from_millis(50);
/// Minimum and maximum interval between checks for silent OSDs, expired leases and other due work.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(400);
const MAX_CHECK_INTERVAL: Duration = Duration::from_millis(600);
/// A snapshot that is not complete after this long is aborted.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for a snapshot whose attached nodes have paused their writes.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(9);
/// Timeout of one call to the leader.
const LEADER_CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The data-path protocol that every OSD of a new cluster must speak.
const MIN_PROTOCOL: u32 = 2;

/// Access to the leader's in-memory state, on this member or another.
#[derive(Clone)]
pub(crate) struct Leader {
    gateway: Gateway,
    peers: Arc<Peers>,
    leases: Arc<Leases>,
    liveness: Arc<Mutex<Liveness>>,
    news: Arc<Notify>,
    hurry: Arc<Notify>,
    pace: Arc<Mutex<Pace>>,
    me: u64,
}

impl Leader {
    pub(crate) fn new(me: u64, gateway: Gateway, peers: Arc<Peers>, leases: Arc<Leases>) -> Self {
        let (liveness, news, pace) = (Arc::default(), Arc::default(), Arc::default());
        Self { gateway, peers, leases, liveness, news, hurry: Arc::default(), pace, me }
    }

    fn liveness(&self) -> MutexGuard<'_, Liveness> {
        self.liveness.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The times of leases, from the leader.
    pub(crate) async fn lease_times(&self, question: LeaseQuestion) -> Result<LeaseTimes, CallError> {
        let here = || self.lease_times_here(question.clone());
        let there = |mut leader: RaftClient<Channel>| {
            let question = question.clone();
            async move { leader.ask_leases(question).await.map(|r| r.into_inner()) }
        };
        self.ask(here, there).await
    }

    /// The times of leases, or `None` if this member is not the leader.
    pub(crate) async fn lease_times_here(&self, question: LeaseQuestion) -> Result<Option<LeaseTimes>, CallError> {
        if !self.gateway.leadership().surely {
            return Ok(None);
        }
        // A deposed leader must not extend leases, so confirm leadership with a quorum first.
        self.gateway.read(|_, _| ()).await?;
        if !self.gateway.leadership().surely {
            return Ok(None);
        }
        let times = self.leases.times(&question.ids, question.renew, Instant::now());
        Ok(Some(LeaseTimes { times }))
    }

    /// Delivers an OSD's report to the leader.
    pub(crate) async fn handle_osd_report(&self, report: ReportOsdRequest) -> Result<ReportOsdReply, CallError> {
        let here = || self.handle_osd_report_here(report);
        self.ask(here, |mut leader: RaftClient<Channel>| async move {
            let reply = leader.report_osd(report).await?.into_inner();
            Ok(ReportOsdReply { leader: self.peers.address(self.gateway.leadership().role.leader), ..reply })
        })
        .await
    }

    /// Handles an OSD's report. `None`: this member is not the leader.
    pub(crate) async fn handle_osd_report_here(
        &self,
        report: ReportOsdRequest,
    ) -> Result<Option<ReportOsdReply>, CallError> {
        if !self.gateway.leadership().surely {
            return Ok(None);
        }
        let (id, incarnation) = (OsdId(report.id), Incarnation(report.incarnation));
        let known = self.gateway.local(move |machine, _| {
            let map = machine.map();
            let map_state = |osd: &Osd| OsdMapState { up: osd.up, capacity: osd.capacity };
            let alive = map.osds.get(&id).filter(|o| o.incarnation == incarnation && o.dead_through < incarnation);
            (
                map.epoch,
                machine.fenced_at(),
                alive.map(map_state),
                cairn_meta_core::scrub::orders(machine, id, clock::now_s()),
            )
        });
        let (epoch, fenced_at, map_state, scrubs) = known.await?;
        let Some(map_state) = map_state else {
            return Ok(Some(ReportOsdReply { epoch: epoch.0, dead: true, ..ReportOsdReply::default() }));
        };
        if self.liveness().hear(report, map_state, Instant::now()) {
            self.news.notify_one();
            if self.liveness().completes(fenced_at.0, Instant::now()) {
                self.hurry.notify_one();
            }
        }
        Ok(Some(ReportOsdReply { epoch: epoch.0, scrubs, ..ReportOsdReply::default() }))
    }

    /// Runs a call locally if this member leads, and forwards it otherwise. Retries during a leader change.
    async fn ask<T, Here, There>(
        &self,
        mut here: impl FnMut() -> Here,
        there: impl Fn(RaftClient<Channel>) -> There,
    ) -> Result<T, CallError>
    where
        Here: Future<Output = Result<Option<T>, CallError>>,
        There: Future<Output = Result<T, Status>>,
    {
        let deadline = Instant::now() + DEADLINE;
        let mut leaderships = self.gateway.leaderships();
        loop {
            let leader = leaderships.borrow_and_update().role.leader;
            if leader == self.me {
                if let Some(answer) = here().await? {
                    return Ok(answer);
                }
            } else if let Some(channel) = self.peers.channel(leader) {
                match tokio::time::timeout(LEADER_CALL_TIMEOUT, there(RaftClient::new(channel))).await {
                    Ok(Ok(answer)) => return Ok(answer),
                    Ok(Err(status)) if errors::refused(&status).is_some() => {
                        return Err(CallError::Refused(errors::refused(&status).unwrap_or_default()));
                    }
                    Ok(Err(status)) if status.code() == Code::DataLoss => {
                        tracing::warn!(
                            leader, error = %status.message(),
                            "call to the leader failed: the metadata leader has a storage error"
                        );
                    }
                    Ok(Err(_)) | Err(_) => {}
                }
            }
            let cut_off_from = leaderships.borrow().cut_off_from;
            if cut_off_from != 0 {
                return Err(CallError::CutOff { leader: cut_off_from });
            }
            if Instant::now() >= deadline {
                return Err(match leader {
                    0 => self.no_leader(),
                    _ => CallError::Unconfirmed { waited_s: DEADLINE.as_secs() },
                });
            }
            let _ = tokio::time::timeout(Duration::from_millis(100), leaderships.changed()).await;
        }
    }

    pub(crate) fn no_leader(&self) -> CallError {
        let (reachable, members) = (self.peers.reachable(), self.peers.count());
        CallError::NoLeader { reachable, members }
    }

    // ---- while this member leads

    /// Runs the leader's background tasks until shutdown.
    pub(crate) async fn run(self, osd_silence: Duration, shutdown: CancellationToken) {
        let work = async {
            tokio::join!(
                self.follow_leadership(),
                self.replicate_reports(),
                self.run_checks(osd_silence),
                self.stay_awake()
            );
        };
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = work => {}
        }
    }

    async fn follow_leadership(&self) {
        let mut leaderships = self.gateway.leaderships();
        let mut led = false;
        loop {
            let leads = leaderships.borrow_and_update().surely;
            if leads && !led {
                self.leases.begin(Instant::now());
                self.liveness().begin(Instant::now());
                self.begin_cluster().await;
            }
            led = leads;
            if leaderships.changed().await.is_err() {
                return;
            }
        }
    }

    /// Initializes a new cluster and records its members. Called repeatedly until both are done.
    async fn begin_cluster(&self) {
        let cluster = self.gateway.local(|machine, _| machine.cluster()).await;
        if cluster == Ok(None) {
            // The newest version, unless a member that has greeted runs an older build.
            let version = self.peers.builds().values().map(|build| build.supported).min().unwrap_or_default();
            if self.gateway.require_version(version).await.is_err() {
                return;
            }
            let name = Uuid::new_v4().as_bytes().to_vec().into();
            let own = self.peers.credentials.as_ref().and_then(|own| own.current().ok()?);
            let payload = Payload::InitCluster(InitCluster {
                cluster: name,
                min_protocol: MIN_PROTOCOL,
                cluster_version: version.to_wire(),
                security: own.filter(|_| version.allows(Feature::MutualTls)).map(|own| policy_to(&own.policy)),
            });
            self.propose_decision("initialize the cluster", payload).await;
        }
        let known = self.gateway.local(|machine, _| !machine.members().members.is_empty()).await;
        if known == Ok(false) {
            let members = self.peers.members().into_iter().filter(|m| !m.learner);
            let members = members.map(|m| Member { id: m.id, address: m.address, ..Member::default() }).collect();
            let lineage = Uuid::new_v4().as_bytes().to_vec().into();
            self.propose_decision("record the members", Payload::BeginMembers(BeginMembers { members, lineage })).await;
        }
    }

    /// Proposes a command as the leader, and returns whether it was applied. It is abandoned if the leader changes.
    async fn propose_decision(&self, what: &str, payload: Payload) -> bool {
        let told = self.gateway.propose_as_leader(command(payload, String::new())).await;
        if let Err(error) = &told {
            tracing::debug!(what, %error, "leader command failed");
        }
        told.is_ok()
    }

    async fn replicate_reports(&self) {
        let mut rested = Instant::now();
        loop {
            self.news.notified().await;
            let _ =
                tokio::time::timeout_at(rested.max(Instant::now() + REPORT_BATCH_DELAY), self.hurry.notified()).await;
            let reports = self.liveness().take_changed(Instant::now());
            if reports.is_empty() || !self.gateway.leadership().surely {
                continue;
            }
            let payload = Payload::OsdReports(OsdReports { reports: reports.clone() });
            if !self.propose_decision("record OSD reports", payload).await {
                self.liveness().requeue(&reports);
                self.news.notify_one();
            }
            rested = Instant::now() + REPORT_BATCH_INTERVAL;
        }
    }

    /// Reads the clock regularly, so that slow work is not mistaken for a pause of the whole process.
    async fn stay_awake(&self) {
        loop {
            self.next_check().await;
            self.notice_pause(Instant::now());
        }
    }

    /// Waits for the next check, which only a leader runs. It shares the wake-up of the heartbeats, unless they are late.
    async fn next_check(&self) {
        if !self.gateway.leadership().surely {
            let _ = self.gateway.leaderships().wait_for(|leadership| leadership.surely).await;
            self.notice_pause(Instant::now());
        }
        let since = Instant::now();
        let beat = async {
            while since.elapsed() < MIN_CHECK_INTERVAL {
                self.peers.next_beat().await;
            }
        };
        let _ = tokio::time::timeout(MAX_CHECK_INTERVAL, beat).await;
    }

    /// Resets the timers after a pause of this process. Another member may have led meanwhile, and received the OSD reports
    /// and lease renewals that this one missed.
    fn notice_pause(&self, now: Instant) {
        let mut liveness = self.liveness();
        if liveness.was_paused(now) {
            liveness.begin(now);
            self.leases.renew_all(now);
        }
    }

    async fn run_checks(&self, osd_silence: Duration) {
        let mut maintenance = Maintenance::default();
        let mut taking = BTreeMap::new();
        let mut seen = CheckState::default();
        let mut probes = JoinSet::new();
        loop {
            self.next_check().await;
            if !self.gateway.leadership().surely {
                continue;
            }
            // Use this one instant for all timeouts, so that a later pause does not count towards them.
            let now = Instant::now();
            self.notice_pause(now);
            let ids = self.leases.take_expired(now);
            if !ids.is_empty() {
                self.propose_decision("expire leases", Payload::LeaseExpire(LeaseExpire { ids })).await;
            }
            if seen.applied != self.gateway.progress().applied.index {
                let Ok(newer) = self.gateway.inspect(CheckState::of).await else { continue };
                seen = newer;
            }
            self.probe_unreported(&seen.up, &mut probes);
            self.report_silent(&seen.up, osd_silence, now).await;
            if let Some(payload) = maintenance.due(&self.gateway).await {
                self.propose_decision("maintain placement and the trash", payload).await;
            }
            if !seen.begun {
                self.begin_cluster().await;
            }
            self.maintain_members().await;
            self.end_forgotten_snapshots(&seen.taking, &mut taking).await;
        }
    }

    /// Aborts snapshots that have been incomplete for so long that their callers have stopped waiting.
    async fn end_forgotten_snapshots(
        &self,
        taking: &BTreeMap<SnapId, Duration>,
        since: &mut BTreeMap<SnapId, Instant>,
    ) {
        since.retain(|id, _| taking.contains_key(id));
        for (&id, &snapshot_timeout) in taking {
            if since.entry(id).or_insert_with(Instant::now).elapsed() > snapshot_timeout {
                let payload = Payload::FinishSnapshot(FinishSnapshot { snapshot: id.0, taken: false });
                self.propose_decision("abort a snapshot", payload).await;
            }
        }
    }

    async fn report_silent(&self, up: &[(u32, u64)], limit: Duration, now: Instant) {
        let silent: Vec<(u32, u64)> = {
            let liveness = self.liveness();
            up.iter().copied().filter(|(id, incarnation)| liveness.is_silent(*id, *incarnation, limit, now)).collect()
        };
        for (osd, incarnation) in silent {
            tracing::warn!(osd, incarnation, timeout = ?limit, "no report from OSD within the timeout; marking it down");
            let evidence = DownEvidence::Silent.into();
            let request = ReportDownRequest { mutation: None, reporter: None, osd, incarnation, evidence };
            self.propose_decision("declare an OSD down", Payload::ReportDown(request)).await;
        }
    }
}

/// The part of the state that the periodic check needs. Cached, so the driver is not woken while nothing is applied.
#[derive(Default)]
struct CheckState {
    applied: u64,
    /// The cluster is initialized and its members are recorded.
    begun: bool,
    /// The OSDs that are up, each with its incarnation.
    up: Vec<(u32, u64)>,
    /// Incomplete snapshots, each with its timeout.
    taking: BTreeMap<SnapId, Duration>,
}

impl CheckState {
    fn of(node: &Node) -> Self {
        let machine = node.machine();
        let snapshots = machine.volumes_in_transit().flat_map(|(_, fence)| &fence.snapshots);
        Self {
            applied: node.applied().index,
            begun: machine.cluster().is_some() && !machine.members().members.is_empty(),
            up: machine.map().osds.values().filter(|osd| osd.up).map(|osd| (osd.id.0, osd.incarnation.0)).collect(),
            taking: snapshots.filter_map(|(id, phase)| Some((*id, snapshot_timeout(*phase)?))).collect(),
        }
    }
}

/// The timeout of a snapshot in this phase.
fn snapshot_timeout(phase: SnapPhase) -> Option<Duration> {
    match phase {
        SnapPhase::Taking => Some(SNAPSHOT_TIMEOUT),
        SnapPhase::Halting => Some(QUIESCE_TIMEOUT),
        SnapPhase::Ready | SnapPhase::Going => None,
    }
}

/// A command with this payload and the present time; without a session.
pub(crate) fn command(payload: Payload, request_id: String) -> Command {
    Command {
        version: cairn_meta_core::version::needed_by(&payload).0,
        request_id,
        now_s: clock::now_s(),
        payload: Some(payload),
        ..Command::default()
    }
}
