//! [`OsdCore`] owns one OSD's placement groups. It routes events to them and holds their shared state and timers.
//!
//! Each event marks the PGs it affects. `poll_output` advances them once all events of an iteration are in, which batches
//! requests. `docs/design/replication.md` defines the invariants I1 to I16, the in-sync set (`isr`) and the acting set.

mod requests;
mod tick;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use cairn_types::io::{ClientRequest, ReadData};
use cairn_types::map::ClusterMap;
use cairn_types::peer::{Heartbeat, HeartbeatReply, PeerMessage, PgStatus, Room};
use cairn_types::scrub::BlockCopy;
use cairn_types::{Epoch, Incarnation, ObjectId, OsdId, PgId};

use crate::Time;
use crate::access::Client;
use crate::backfills::BackfillSlots;
use crate::cleanup::Cleanup;
use crate::outbox::{Outbox, PersistFor};
use crate::output::{
    CasOutcome, CasToken, Config, ConnId, InspectToken, ListToken, LoadedPg, Output, PersistToken, ReadFailure,
    ReadToken, StopReason,
};
use crate::peers::{HEARTBEAT_MS, Peers};
use crate::pg::{Ctx, LoadError, Pg, check_record_versions};

/// Maximum number of buffered peer messages for PGs that are not in the map yet.
const MAX_EARLY: usize = 256;

/// The replication state machine of one OSD. The crate documentation lists what the driver must guarantee.
#[derive(Debug)]
pub struct OsdCore {
    config: Config,
    map: Arc<ClusterMap>,
    pgs: BTreeMap<PgId, Pg>,
    peers: Peers,
    backfills: BackfillSlots,
    cleanup: Cleanup,
    out: Outbox,
    attempt_counter: u64,
    now: Time,
    /// PGs to advance. Unordered, and may contain duplicates.
    touched: Vec<PgId>,
    /// PGs that had a deadline after their last event. The others cost nothing per iteration.
    timed: BTreeSet<PgId>,
    /// Some PG wants to propose a configuration change.
    proposal_wanted: bool,
    next_tick: Option<Time>,
    tick_state: tick::TickState,
    /// Offset of the first tick, so that OSDs that start together do not send heartbeats together.
    phase_ms: u64,
    waiting: VecDeque<(ConnId, ClientRequest, Arc<Client>)>,
    early: VecDeque<(OsdId, Incarnation, PeerMessage)>,
    requested_epoch: Epoch,
    room: Room,
    stopped: bool,
    /// Some PGs are in the middle of a split.
    splitting: bool,
}

impl OsdCore {
    /// Creates the core of an empty OSD.
    #[must_use]
    pub fn new(config: Config, seed: u64, now: Time) -> Self {
        let peers = Peers::new(config.osd, config.incarnation, now);
        Self {
            config,
            map: Arc::default(),
            pgs: BTreeMap::new(),
            peers,
            backfills: BackfillSlots::default(),
            cleanup: Cleanup::default(),
            out: Outbox::default(),
            attempt_counter: 0,
            now,
            touched: Vec::new(),
            timed: BTreeSet::new(),
            proposal_wanted: false,
            next_tick: None,
            tick_state: tick::TickState::default(),
            phase_ms: cairn_types::id::mix(seed) % HEARTBEAT_MS,
            waiting: VecDeque::new(),
            early: VecDeque::new(),
            requested_epoch: Epoch(0),
            room: Room::default(),
            stopped: false,
            splitting: false,
        }
    }

    /// Creates the core from the state that the store loaded. PGs with invalid records stay members without usable content
    /// and will be backfilled; they are returned so that the driver can log them.
    ///
    /// # Panics
    /// On a record of another version, which is not damage: the driver calls [`check_record_versions`] first.
    #[must_use]
    pub fn load(
        config: Config,
        seed: u64,
        now: Time,
        epoch: Epoch,
        pgs: Vec<(PgId, LoadedPg)>,
    ) -> (Self, Vec<(PgId, LoadError)>) {
        let mut core = Self::new(config, seed, now);
        let mut damaged = Vec::new();
        let mut seen = epoch;
        for (id, loaded) in pgs {
            assert_eq!(check_record_versions(id, &loaded.attributes), Ok(()));
            let keys = loaded.attributes.iter().map(|(key, _)| key.clone()).collect();
            let pg = match Pg::load(id, core.config.osd, loaded) {
                Ok((pg, epoch)) => {
                    seen = seen.max(epoch);
                    pg
                }
                Err(error) => {
                    damaged.push((id, error));
                    Pg::unusable(id, core.config.osd, keys)
                }
            };
            core.pgs.insert(id, pg);
        }
        // Nothing is served from a map older than what this disk has seen (I7).
        core.config.registered = core.config.registered.max(seen);
        (core, damaged)
    }

    // ------------------------------------------------------------------------------------------------ inputs

    /// Handles a cluster map. Maps older than the current one or than this incarnation's registration are ignored (I7).
    pub fn handle_map(&mut self, now: Time, map: Arc<ClusterMap>) {
        self.now = self.now.max(now);
        if self.stopped || map.epoch <= self.map.epoch || map.epoch < self.config.registered {
            return;
        }
        let Some(own) = map.osds.get(&self.config.osd) else { return self.stop(StopReason::Removed) };
        if own.incarnation > self.config.incarnation || own.dead_through >= self.config.incarnation {
            return self.stop(StopReason::DeclaredDead);
        }
        self.map = map;
        let me = self.config.osd;
        let map = Arc::clone(&self.map);
        self.peers.handle_map(self.now, &map, watched(&map, me));
        self.backfills = BackfillSlots::of(&map, me);
        self.cleanup = Cleanup::of(&map);
        self.follow_map();
        self.out.persist_epoch(self.now, map.epoch);
        if self.pgs.is_empty() {
            self.next_tick = None;
        } else if self.next_tick.is_none() {
            self.next_tick = Some(self.now.plus_ms(self.phase_ms));
        }
        self.replay_deferred();
    }

    /// Replays messages that arrived before the map, or the child PG of a split, that they refer to.
    fn replay_deferred(&mut self) {
        for (from, incarnation, message) in std::mem::take(&mut self.early) {
            self.handle_peer(self.now, from, incarnation, message);
        }
        for (conn, request, client) in std::mem::take(&mut self.waiting) {
            self.handle_request(self.now, conn, request, &client);
        }
    }

    /// Handles a message from another OSD. `incarnation` is the one that the connection is bound to.
    pub fn handle_peer(&mut self, now: Time, from: OsdId, incarnation: Incarnation, message: PeerMessage) {
        self.now = self.now.max(now);
        if self.stopped {
            return;
        }
        let (before, peer_state) = (self.peers.incarnation(from), self.peers.peer_state(self.now, from));
        if !self.peers.handle_heard(self.now, from, incarnation) {
            if !self.map.osds.contains_key(&from) {
                self.keep_early(from, incarnation, message);
            }
            return;
        }
        if before != incarnation {
            self.touch_shared(from);
        }
        match message {
            PeerMessage::Heartbeat(beat) => self.handle_heartbeat(from, &beat),
            PeerMessage::HeartbeatReply(reply) => {
                self.need_map(reply.epoch);
                self.peers.handle_heartbeat_reply(from, &reply, self.map.epoch);
                self.note_heartbeat();
            }
            PeerMessage::Pg { pg, .. } if self.pgs.contains_key(&pg) => {
                self.with(pg, |pg, ctx| pg.handle_peer(ctx, from, incarnation, message));
            }
            PeerMessage::Pg { .. } => self.keep_early(from, incarnation, message),
        }
        // Most heartbeats change nothing, and visiting all PGs would delay the next request.
        if self.peers.peer_state(self.now, from) != peer_state {
            self.touch_shared(from);
        }
    }

    /// A transaction, or an epoch, is durable.
    pub fn handle_persisted(&mut self, now: Time, token: PersistToken) {
        self.now = self.now.max(now);
        match self.out.persisted(token) {
            _ if self.stopped => {}
            Some(PersistFor::Pg(id, durable)) => {
                self.with(id, |pg, ctx| pg.handle_durable(ctx, durable));
                if self.splitting && durable.is_split_step() {
                    self.follow_map();
                    self.replay_deferred();
                }
            }
            Some(PersistFor::Epoch(epoch)) => self.out.push(Output::AckEpoch { epoch }),
            None => {}
        }
    }

    /// Handles a read result: the data of exactly the requested range, with the state of each block.
    pub fn handle_read(&mut self, now: Time, token: ReadToken, result: Result<ReadData, ReadFailure>) {
        self.now = self.now.max(now);
        if let Some((id, what)) = self.out.read_done(self.now, token).filter(|_| !self.stopped) {
            self.with(id, |pg, ctx| pg.handle_read(ctx, what, result));
        }
    }

    /// Handles a listing result. Fewer objects than requested means that there are no more.
    pub fn handle_list(&mut self, now: Time, token: ListToken, objects: Vec<ObjectId>) {
        self.now = self.now.max(now);
        if let Some((id, what)) = self.out.list_done(token).filter(|_| !self.stopped) {
            self.with(id, |pg, ctx| pg.handle_list(ctx, what, objects));
        }
    }

    /// Handles an inspection result: one entry per block of the requested range, up to the maximum object size.
    pub fn handle_inspected(&mut self, now: Time, token: InspectToken, copies: &[BlockCopy]) {
        self.now = self.now.max(now);
        if let Some((id, what)) = self.out.inspected(token).filter(|_| !self.stopped) {
            self.with(id, |pg, ctx| pg.handle_inspected(ctx, what, copies));
        }
    }

    /// Handles a scrub order. Ignored if this OSD is not the PG's active primary or has already accepted the order. The
    /// metadata service repeats an order until its outcome is reported.
    pub fn handle_scrub(&mut self, now: Time, pg: PgId, deep: bool, order: u64) {
        self.now = self.now.max(now);
        self.with(pg, |pg, _| pg.order_scrub(deep, order));
    }

    /// The metadata service has received the outcome of this scrub order.
    pub fn handle_scrub_reported(&mut self, pg: PgId, order: u64) {
        self.with(pg, |pg, _| pg.scrub_reported(order));
    }

    /// A connection to or from an OSD broke.
    pub fn handle_connection_lost(&mut self, now: Time, osd: OsdId) {
        self.now = self.now.max(now);
        self.peers.handle_lost(self.now, osd);
        self.note_activity();
        // A live peer answers at once, on a new connection.
        self.beat(osd);
    }

    /// A connection to an OSD was refused.
    pub fn handle_connection_refused(&mut self, now: Time, osd: OsdId) {
        self.now = self.now.max(now);
        self.peers.handle_refused(osd);
        self.report_failures();
        self.touch_shared(osd);
    }

    /// Handles the outcome of a proposal.
    pub fn handle_cas(&mut self, now: Time, token: CasToken, outcome: &CasOutcome) {
        self.now = self.now.max(now);
        let Some(pgs) = self.out.proposal_done(token) else { return };
        for id in pgs {
            match outcome {
                CasOutcome::Unknown => self.with(id, |pg, ctx| pg.handle_cas(ctx, token, Epoch(0), None)),
                CasOutcome::Decided { epoch, decisions } => {
                    // A change without a decision is treated as having an unknown outcome.
                    let decision = decisions.iter().find(|decision| decision.pg == id);
                    self.with(id, |pg, ctx| pg.handle_cas(ctx, token, *epoch, decision));
                }
            }
        }
    }

    /// Sets which writes the store has space for.
    pub fn handle_space(&mut self, now: Time, room: Room) {
        self.now = self.now.max(now);
        if std::mem::replace(&mut self.room, room) != room && !self.stopped {
            // Tell peers at once instead of with the next regular heartbeat.
            for osd in self.peers.watched().collect::<Vec<_>>() {
                self.send_heartbeat(osd);
            }
        }
    }

    /// When `handle_timeout` is due; `None` while this OSD has no PGs.
    #[must_use]
    pub fn poll_timeout(&mut self) -> Option<Time> {
        if self.stopped {
            return None;
        }
        let ids = std::mem::take(&mut self.timed);
        let due = ids.into_iter().filter_map(|id| self.with(id, |pg, ctx| pg.deadline(ctx))).min();
        if due.is_some() {
            self.note_activity();
        }
        self.next_tick.into_iter().chain(due).chain(self.out.throttle.due(self.now)).min()
    }

    // ----------------------------------------------------------------------------------------------- outputs

    /// The next output for the driver, if any.
    pub fn poll_output(&mut self) -> Option<Output> {
        loop {
            if let Some(output) = self.out.pop() {
                self.note_output(&output);
                return Some(output);
            }
            if self.touched.is_empty() || self.stopped {
                return None;
            }
            self.touched.sort_unstable();
            self.touched.dedup();
            let round = self.touched.len();
            for at in 0..round {
                let id = self.touched[at];
                self.with(id, |pg, ctx| pg.advance(ctx));
                if let Some(pg) = self.pgs.get(&id) {
                    pg.invariants();
                }
            }
            self.touched.drain(..round);
            if std::mem::take(&mut self.proposal_wanted) {
                self.propose();
            }
        }
    }

    /// The map this OSD follows.
    #[must_use]
    pub fn map(&self) -> &Arc<ClusterMap> {
        &self.map
    }

    /// Age of the oldest unfinished disk operation, milliseconds: for the report to the metadata service.
    #[must_use]
    pub fn oldest_io_ms(&self, now: Time) -> u64 {
        self.out.oldest_io_ms(now)
    }

    /// The status of each PG that this OSD is a member of or has data of.
    #[must_use]
    pub fn status(&self) -> Vec<PgStatus> {
        self.pgs.values().map(Pg::status).collect()
    }

    /// OSDs that share a PG with this one and that it considers down.
    #[must_use]
    pub fn unreachable(&self) -> Vec<OsdId> {
        self.peers.watched().filter(|osd| self.peers.is_down(self.now, *osd)).collect()
    }

    /// Asserts what must hold between any two events.
    pub fn invariants(&self) {
        self.pgs.values().for_each(Pg::invariants);
    }

    // ----------------------------------------------------------------------------------------------- helpers

    /// Advances the local split of each PG that has split in the map. Returns the PGs that cannot apply the map yet.
    fn split_pgs(&mut self) -> BTreeSet<PgId> {
        let map = Arc::clone(&self.map);
        let mut unready = BTreeSet::new();
        // In ascending order, so that a child PG exists before it is split itself.
        for (id, origin) in map.pgs.iter().filter_map(|(id, config)| Some((*id, config.born.as_ref()?))) {
            let parent = PgId { pool: id.pool, index: origin.from };
            // A PG that is two splits behind performs them one after the other.
            if unready.contains(&parent) {
                unready.insert(id);
                continue;
            }
            if !self.pgs.get(&parent).is_some_and(|pg| pg.predates_split(origin)) {
                continue;
            }
            if let Some(child) = self.pgs.get(&id).filter(|child| child.has_origin(origin)) {
                if !child.split_step_is_durable() {
                    unready.extend([parent, id]);
                }
                continue;
            }
            if !self.with(parent, |pg, ctx| pg.clear_for_split(ctx, origin)) {
                unready.extend([parent, id]);
            } else if !self.pgs.contains_key(&id)
                && let Some(child) = self.with(parent, |pg, ctx| pg.split_off(ctx, id, origin))
            {
                self.pgs.insert(id, child);
                unready.extend([parent, id]);
            }
        }
        unready
    }

    /// Applies the map to each PG that has no split pending.
    fn follow_map(&mut self) {
        let led_pgs = self.led_pgs();
        let unready = self.split_pgs();
        let me = self.config.osd;
        for (id, config) in self.map.pgs.iter().filter(|(id, _)| !unready.contains(id)) {
            if [&config.acting, &config.isr, &config.backfill].iter().any(|set| set.contains(&me)) {
                self.pgs.entry(*id).or_insert_with(|| Pg::new(*id, me));
            }
        }
        for id in self.pgs.keys().copied().filter(|id| !unready.contains(id)).collect::<Vec<_>>() {
            self.with(id, |pg, ctx| pg.handle_map(ctx));
        }
        self.announce_primary_changes(&led_pgs);
        self.splitting = !unready.is_empty();
    }

    /// Runs `event` on a PG with its context, and records whether the PG must be advanced.
    fn with<R: Default>(&mut self, id: PgId, event: impl FnOnce(&mut Pg, &mut Ctx<'_>) -> R) -> R {
        let Some(pg) = self.pgs.get_mut(&id) else { return R::default() };
        let mut ctx = Ctx {
            now: self.now,
            own: &self.config,
            map: &self.map,
            peers: &self.peers,
            backfills: &mut self.backfills,
            cleanup: &self.cleanup,
            out: &mut self.out,
            room: self.room,
            full: self.room < Room::ForData,
            attempt_counter: &mut self.attempt_counter,
        };
        let result = event(pg, &mut ctx);
        if pg.deadline(&ctx).is_some() {
            self.timed.insert(id);
        }
        self.proposal_wanted |= pg.wanted_change().is_some();
        if pg.is_touched() {
            self.touched.push(id);
        }
        result
    }

    fn handle_heartbeat(&mut self, from: OsdId, beat: &Heartbeat) {
        self.need_map(beat.epoch);
        if beat.room != self.peers.room(from) {
            self.note_activity();
        }
        let own = HeartbeatReply {
            echo: 0,
            echo_incarnation: Incarnation(0),
            epoch: self.map.epoch,
            lease: false,
            oldest_io_ms: self.out.oldest_io_ms(self.now) as u32,
            room: self.room,
        };
        let reply = self.peers.handle_heartbeat(self.now, from, beat, own);
        self.out.push(Output::SendPeer { to: from, message: PeerMessage::HeartbeatReply(reply) });
        for news in &beat.commits {
            self.with(news.pg, |pg, _| pg.handle_commit(from, news));
        }
        self.note_heartbeat();
    }

    fn beat(&mut self, osd: OsdId) {
        if !self.stopped && self.peers.watched().any(|other| other == osd) {
            self.send_heartbeat(osd);
        }
    }

    /// The PGs of which this OSD is the primary.
    fn led_pgs(&self) -> BTreeSet<PgId> {
        self.pgs.iter().filter(|(_, pg)| pg.is_primary()).map(|(id, _)| *id).collect()
    }

    /// Sends heartbeats at once when a PG's primary changes, so that a planned handover does not wait for the next tick. The
    /// old primary shows that it has the new map. The new primary requests leases, and contacts the OSDs that may still hold
    /// a lease from it.
    fn announce_primary_changes(&mut self, led_pgs: &BTreeSet<PgId>) {
        let now = self.led_pgs();
        let lost = led_pgs.difference(&now).filter_map(|id| self.map.pgs.get(id)?.primary);
        let got =
            now.difference(led_pgs).filter_map(|id| self.pgs.get(id)).flat_map(|pg| pg.others().chain(pg.awaited()));
        for osd in lost.chain(got).filter(|osd| *osd != self.config.osd).collect::<BTreeSet<_>>() {
            self.send_heartbeat(osd);
        }
    }

    fn send_heartbeat(&mut self, osd: OsdId) {
        let want_lease = self.pgs.values().any(|pg| pg.wants_lease_of(osd));
        let commits = self.pgs.values_mut().filter_map(|pg| pg.commit_update(osd)).collect();
        let beat = Heartbeat {
            sent_at: self.now.0,
            epoch: self.map.epoch,
            want_lease,
            oldest_io_ms: self.out.oldest_io_ms(self.now) as u32,
            room: self.room,
            commits,
        };
        self.out.push(Output::SendPeer { to: osd, message: PeerMessage::Heartbeat(beat) });
    }

    fn report_failures(&mut self) {
        for (osd, incarnation, evidence) in self.peers.reports_due(self.now) {
            self.out.push(Output::ReportDown { osd, incarnation, evidence });
        }
    }

    /// Proposes all pending PG configuration changes as one command.
    fn propose(&mut self) {
        let changes = self.pgs.values().filter_map(Pg::wanted_change).collect::<Vec<_>>();
        if changes.is_empty() {
            return;
        }
        let ids = changes.iter().map(|change| change.pg).collect::<Vec<_>>();
        let token = self.out.propose(changes);
        for id in ids {
            self.with(id, |pg, _| pg.note_proposed(token));
        }
    }

    fn touch_shared(&mut self, osd: OsdId) {
        let concerns = |pg: &Pg| pg.others().chain(pg.awaited()).any(|other| other == osd);
        let shared = self.pgs.iter().filter(|(_, pg)| pg.is_primary() && concerns(pg));
        self.touched.extend(shared.map(|(id, _)| *id));
    }

    fn need_map(&mut self, epoch: Epoch) {
        if epoch > self.map.epoch && epoch > self.requested_epoch {
            self.requested_epoch = epoch;
            self.out.push(Output::NeedMap { epoch });
        }
    }

    fn keep_early(&mut self, from: OsdId, incarnation: Incarnation, message: PeerMessage) {
        if matches!(message, PeerMessage::Pg { .. }) && self.early.len() < MAX_EARLY {
            self.early.push_back((from, incarnation, message));
        }
    }

    fn stop(&mut self, reason: StopReason) {
        self.stopped = true;
        self.out.push(Output::Stop { reason });
    }
}

/// The OSDs that share a PG with `me`, or may join a PG of which it is the primary.
fn watched(map: &ClusterMap, me: OsdId) -> BTreeSet<OsdId> {
    let mut all = BTreeSet::new();
    for config in map.pgs.values() {
        let members = config.acting.iter().chain(&config.isr).chain(&config.backfill);
        if members.clone().any(|osd| *osd == me) {
            all.extend(members.copied());
            all.extend(config.up.iter().filter(|_| config.primary == Some(me)).copied());
        }
    }
    all
}
