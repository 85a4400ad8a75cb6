//! A simulated metadata member: the real sans-io Raft member, its disk, its watchers, and the leader's OSD failure detector.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairn_meta_core::{Event as MetaEvent, Machine, encryption, query, version};
use cairn_meta_raft::{MemoryStore, Node as Raft, NodeConfig, NodeError, Output, Store, membership};
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::{
    Command, DownEvidence, InitCluster, ListSnapshotsRequest, ListVolumesRequest, Parent, ReportDownRequest,
    SecurityPolicy, SnapshotRef, snapshot_ref,
};
use cairn_types::map::ClusterMap;
use cairn_types::{ClusterVersion, Epoch, OsdId, PoolId, SnapId, VolumeId};
use prost::Message as _;

use crate::bus::{Body, Bus, Event, MS, Nanos, Node, SECOND};
use crate::encryption::key_ids;
use crate::faults::Step;
use crate::tenant;

const TICK: Nanos = 100 * MS;
/// The leader considers an OSD silent if it has not reported for this long.
const OSD_SILENCE_TIMEOUT: Nanos = 5 * SECOND;

/// A call that this member has not answered yet.
enum Waiting {
    Ask { from: Node, session: u128, seq: u64 },
    Fence { from: Node, pool: PoolId, epoch: Epoch, ask: u64 },
}

/// The key id and the parent chain of each snapshot.
pub(crate) type Lineage = BTreeMap<SnapId, (u64, Vec<Parent>)>;

/// One simulated metadata member.
pub(crate) struct MetaHost {
    index: usize,
    pub(crate) boot: u32,
    raft: Option<Raft<MemoryStore>>,
    disk: Option<MemoryStore>,
    waiting: BTreeMap<u64, Waiting>,
    tickets: u64,
    watchers: BTreeMap<Node, Epoch>,
    map: Arc<ClusterMap>,
    heard: BTreeMap<OsdId, Nanos>,
    timer: u64,
    /// A scheduled crash: the number of outputs until it happens, and the downtime.
    doom: Option<(u32, Nanos)>,
    /// A scheduled sync failure, which stops the member, with the downtime.
    failing: Option<Nanos>,
    /// The newest cluster version of its build. It is changed only while the member is down.
    pub(crate) supported: ClusterVersion,
    /// The version that it gives a new cluster.
    pub(crate) initial_version: ClusterVersion,
    /// The security policy that it gives a new cluster.
    pub(crate) initial_security: Option<SecurityPolicy>,
}

impl MetaHost {
    pub(crate) fn new(index: usize, members: usize) -> Self {
        let voters = (1..=members as u64).collect::<Vec<_>>();
        let disk = Some(MemoryStore::new(&voters));
        Self {
            index,
            boot: 0,
            raft: None,
            disk,
            waiting: BTreeMap::new(),
            tickets: 0,
            watchers: BTreeMap::new(),
            map: Arc::default(),
            heard: BTreeMap::new(),
            timer: 0,
            doom: None,
            failing: None,
            supported: ClusterVersion::NEWEST,
            initial_version: ClusterVersion::FIRST,
            initial_security: None,
        }
    }

    fn node(&self) -> Node {
        Node::Meta(self.index)
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.raft.is_some()
    }

    pub(crate) fn leads(&self) -> bool {
        self.raft.as_ref().is_some_and(Raft::leads_surely)
    }

    pub(crate) fn machine(&self) -> Option<&Machine> {
        self.raft.as_ref().map(Raft::machine)
    }

    pub(crate) fn required_version(&self) -> ClusterVersion {
        self.raft.as_ref().map(Raft::store).or(self.disk.as_ref()).map(Store::required_version).expect("it has a disk")
    }

    /// The member must be alive.
    pub(crate) fn require_version(&mut self, version: ClusterVersion) -> ClusterVersion {
        self.raft.as_mut().expect("alive").require_version(version).expect("its build supports the version")
    }

    /// The leader's map, including changes that create no epoch, such as each OSD's acknowledged epoch.
    pub(crate) fn knows(&self) -> Option<&ClusterMap> {
        self.raft.as_ref().filter(|raft| raft.leads_surely()).map(|raft| raft.machine().map())
    }

    /// That of the snapshots in the map, as a client would query it.
    pub(crate) fn lineage(&self) -> Option<Lineage> {
        let raft = self.raft.as_ref().filter(|raft| raft.leads_surely())?;
        let (machine, state) = (raft.machine(), raft.state());
        let ids = machine.map().volumes.values().flat_map(|fence| fence.snapshots.keys().copied());
        let of = |id: SnapId| {
            let by = SnapshotRef { by: Some(snapshot_ref::By::Id(id.0)) };
            let reply = query::snapshot(machine, state, &by).expect("the state can be read")?;
            // The tenant verifies its own snapshots, which are not in the history.
            let snapshot = reply.snapshot.filter(|snapshot| !snapshot.name.starts_with(tenant::PREFIX))?;
            Some((id, (snapshot.key_id, reply.parents)))
        };
        Some(ids.filter_map(of).collect())
    }

    /// A volume that lacks the envelope of a key that it or one of its snapshots needs, and that key.
    pub(crate) fn missing_envelope(&self) -> Option<(VolumeId, u64)> {
        let raft = self.raft.as_ref().filter(|raft| raft.leads_surely())?;
        let (machine, state) = (raft.machine(), raft.state());
        let volumes = query::volumes(machine, state, &ListVolumesRequest::default()).expect("the state can be read");
        let snapshots = query::snapshots(state, &ListSnapshotsRequest::default()).expect("the state can be read");
        let of_snapshots = snapshots.snapshots.into_iter().filter_map(|snapshot| {
            let by = SnapshotRef { by: Some(snapshot_ref::By::Id(snapshot.id)) };
            let reply = query::snapshot(machine, state, &by).expect("the state can be read")?;
            Some((snapshot.data_id(), snapshot.key_id, reply.parents))
        });
        let of_volumes = volumes.volumes.into_iter().map(|volume| (volume.data_id(), volume.key_id, volume.parents));
        of_volumes.chain(of_snapshots).find_map(|(data, own, parents)| {
            let envelopes = encryption::volume_keys(state, data.0).expect("it has a record").envelopes;
            let missing = key_ids(own, &parents).find(|id| envelopes.iter().all(|envelope| envelope.key_id != *id));
            Some((data, missing?))
        })
    }

    /// The newest map this member has applied, for checkers.
    pub(crate) fn map(&self) -> &Arc<ClusterMap> {
        &self.map
    }

    pub(crate) fn start(&mut self, bus: &mut Bus) {
        let Some(disk) = self.disk.take() else { return };
        self.boot += 1;
        bus.set_boot(self.node(), self.boot, true);
        let config = NodeConfig {
            checkpoint_entries: 400,
            keep_entries: 60,
            supported_version: self.supported,
            ..NodeConfig::new(self.index as u64 + 1, bus.rng.next())
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        self.raft =
            Some(Raft::open(config, disk, logger).expect("a disk that only forgets what was not synced is sound"));
        self.publish(bus);
        self.drain(bus);
        self.arm(bus);
    }

    /// Kills the member. A random prefix of its unsynced writes survives.
    pub(crate) fn kill(&mut self, bus: &mut Bus) {
        let Some(raft) = self.raft.take() else { return };
        let store = raft.into_store();
        let keep = bus.rng.below(store.unsynced() as u64 + 1) as usize;
        self.disk = Some(store.crash(keep));
        self.waiting.clear();
        self.watchers.clear();
        self.heard.clear();
        // A pending sync failure belongs to the disk, so it survives the restart.
        self.doom = None;
        bus.set_boot(self.node(), self.boot, false);
        bus.reset_connections(self.node());
    }

    /// Resets the failure detector after a pause, during which the member could not receive reports.
    pub(crate) fn handle_pause(&mut self) {
        self.heard.clear();
    }

    /// Schedules a crash at this step, and a restart.
    pub(crate) fn doom(&mut self, bus: &mut Bus, at: Step, back: Nanos) {
        let Some(raft) = &mut self.raft else { return };
        match at {
            Step::Now => self.die(bus, back),
            Step::After(orders) => self.doom = Some((orders, back)),
            Step::Sync => {
                raft.store_mut().fail_next_sync();
                self.failing = Some(back);
            }
        }
    }

    fn die(&mut self, bus: &mut Bus, back: Nanos) {
        self.kill(bus);
        bus.after(back, Event::Restart(self.node()));
    }

    /// Handles the result of a Raft call. After a disk failure the member stops, since its reads may not match the disk.
    fn check<T>(&mut self, bus: &mut Bus, result: Result<T, NodeError>) -> Option<T> {
        match (result, self.failing) {
            (Ok(value), _) => Some(value),
            (Err(NodeError::Store(_)), Some(back)) => {
                bus.stats.sometimes("a metadata member stops because its disk failed");
                self.failing = None;
                self.die(bus, back);
                None
            }
            (Err(error), _) => panic!("a disk that only forgets what was not synced is sound: {error}"),
        }
    }

    fn arm(&mut self, bus: &mut Bus) {
        self.timer += 1;
        bus.after(TICK, Event::Timer { at: self.node(), boot: self.boot, serial: self.timer });
    }

    pub(crate) fn handle_timer(&mut self, bus: &mut Bus, serial: u64) {
        if serial != self.timer {
            return;
        }
        let Some(raft) = &mut self.raft else { return };
        let ticked = raft.handle_tick();
        let (Some(()), Some(raft)) = (self.check(bus, ticked), &self.raft) else { return };
        if raft.leads_surely() && raft.machine().cluster().is_none() {
            let cluster_version = self.require_version(self.initial_version).to_wire();
            let (cluster, security) = (vec![7; 16].into(), self.initial_security.clone());
            let payload = Payload::InitCluster(InitCluster { cluster, min_protocol: 1, cluster_version, security });
            self.propose(bus, payload);
        }
        self.report_silent(bus);
        self.drain(bus);
        self.arm(bus);
    }

    fn propose(&mut self, bus: &Bus, payload: Payload) {
        let now_s = 1_700_000_000 + bus.now / SECOND;
        let command =
            Command { version: version::needed_by(&payload).0, now_s, payload: Some(payload), ..Command::default() };
        self.tickets += 1;
        if let Some(raft) = &mut self.raft {
            // Not taken: the next tick tries again.
            let _ = match membership::conf_change(&command) {
                Some(change) => raft.propose_change(self.tickets, &change, command.encode_to_vec()),
                None => raft.propose(self.tickets, command.encode_to_vec()),
            };
        }
    }

    /// Proposes a command without waiting for its result.
    pub(crate) fn propose_now(&mut self, bus: &mut Bus, payload: Payload) {
        self.propose(bus, payload);
        self.drain(bus);
    }

    fn report_silent(&mut self, bus: &mut Bus) {
        if !self.leads() {
            self.heard.clear();
            return;
        }
        let mut silent = Vec::new();
        for osd in self.map.osds.values().filter(|osd| osd.up) {
            let heard = *self.heard.entry(osd.id).or_insert(bus.now);
            if bus.now - heard > OSD_SILENCE_TIMEOUT {
                silent.push((osd.id, osd.incarnation));
            }
        }
        for (osd, incarnation) in silent {
            bus.stats.sometimes("the leader reports a silent OSD");
            self.heard.insert(osd, bus.now);
            self.propose(
                bus,
                Payload::ReportDown(ReportDownRequest {
                    mutation: None,
                    reporter: None,
                    osd: osd.0,
                    incarnation: incarnation.0,
                    evidence: DownEvidence::Silent.into(),
                }),
            );
        }
    }

    pub(crate) fn handle_body(&mut self, bus: &mut Bus, from: Node, body: Body) {
        if self.raft.is_none() {
            return;
        }
        match body {
            Body::Raft(message) => {
                let Node::Meta(sender) = from else { return };
                let raft = self.raft.as_mut().expect("alive");
                let handled = raft.handle_message(sender as u64 + 1, *message);
                if self.check(bus, handled).is_none() {
                    return;
                }
            }
            Body::Ask { session, seq, command } => self.ask(bus, from, session, seq, command),
            Body::Heard { osd } => {
                self.heard.insert(OsdId(osd), bus.now);
            }
            Body::Watch { since } => {
                self.watchers.insert(from, since);
                self.publish(bus);
            }
            Body::Fence { pool, epoch, ask } => {
                self.tickets += 1;
                self.waiting.insert(self.tickets, Waiting::Fence { from, pool, epoch, ask });
                self.raft.as_mut().expect("alive").read_index(self.tickets);
            }
            _ => {}
        }
        self.drain(bus);
    }

    fn ask(&mut self, bus: &mut Bus, from: Node, session: u128, seq: u64, command: Vec<u8>) {
        if let Ok(Command { payload: Some(Payload::OsdReports(reports)), .. }) = Command::decode(&command[..]) {
            let leader = self.raft.as_ref().map_or(0, |raft| raft.role().leader);
            for report in &reports.reports {
                self.heard.insert(OsdId(report.id), bus.now);
                if leader != 0 && leader != self.index as u64 + 1 {
                    bus.send(self.node(), Node::Meta(leader as usize - 1), Body::Heard { osd: report.id });
                }
            }
        }
        self.tickets += 1;
        match self.raft.as_mut().expect("alive").propose(self.tickets, command) {
            Ok(()) => {
                self.waiting.insert(self.tickets, Waiting::Ask { from, session, seq });
            }
            Err(_) => bus.send(self.node(), from, Body::NotTaken),
        }
    }

    fn drain(&mut self, bus: &mut Bus) {
        let mut map_changed = false;
        loop {
            let Some(raft) = &mut self.raft else { return };
            let polled = raft.poll_output();
            let Some(output) = self.check(bus, polled) else { return };
            let (Some(output), Some(raft)) = (output, &self.raft) else { break };
            match &mut self.doom {
                Some((0, back)) => {
                    let back = *back;
                    return self.die(bus, back);
                }
                Some((orders, _)) => *orders -= 1,
                None => {}
            }
            match output {
                Output::Send { to, message } => {
                    bus.send(self.node(), Node::Meta(to as usize - 1), Body::Raft(Box::new(message)));
                }
                Output::Applied { ticket, applied, .. } => {
                    map_changed |= applied.events.iter().any(|event| matches!(event, MetaEvent::Map(_)));
                    if let Some(Waiting::Ask { from, session, seq }) = ticket.and_then(|t| self.waiting.remove(&t)) {
                        bus.send(self.node(), from, Body::Answer { session, seq, reply: Box::new(applied.reply) });
                    }
                }
                Output::ReadReady { ticket } => {
                    if let Some(Waiting::Fence { from, pool, epoch, ask }) = self.waiting.remove(&ticket) {
                        let map = raft.machine().map();
                        let pending = cairn_meta_core::fence_pending(map, pool, epoch);
                        // Only the condition on in-sync members is needed for safety. Three of four fences use it alone, so
                        // that runs cover replicas that must reject writes from a lagging primary.
                        // The administrator's revocation also ends reads, and needs both.
                        let is_weak = !epoch.0.is_multiple_of(4) && from != Node::Keeper;
                        let holds = pending.holds() || (is_weak && pending.pgs.is_empty());
                        bus.send(self.node(), from, Body::FenceHolds { ask, holds });
                    }
                }
                Output::Role(_) => {}
                Output::StateReplaced { .. } => {
                    bus.stats.sometimes("a member installs a snapshot");
                    map_changed = true;
                }
            }
        }
        if map_changed {
            self.publish(bus);
        }
    }

    /// Sends the map to every watcher that has an older one.
    fn publish(&mut self, bus: &mut Bus) {
        let Some(raft) = &self.raft else { return };
        let map = raft.machine().map();
        if map.epoch != self.map.epoch || self.map.osds.is_empty() {
            self.map = Arc::new(map.clone());
        }
        let node = self.node();
        for (watcher, since) in &mut self.watchers {
            if *since < self.map.epoch {
                *since = self.map.epoch;
                bus.send(node, *watcher, Body::Map(Arc::clone(&self.map)));
            }
        }
    }
}
