//! A simulated OSD: the real core, a disk that survives restarts, a local clock, and its calls to the metadata service.
//! It is kept in one file so that each output of the core is executed next to the state that it touches.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairn_osd_core::{
    CasOutcome, CasToken, Config, ConnId, DownEvidence, InspectToken, ListToken, OsdCore, Output, PersistToken,
    PgChange, PgDecision, ReadToken, Time, Transaction,
};
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::{
    self, ChangePgsRequest, CommandReply, Location, OsdReports, RegisterOsdRequest, ReportDownRequest,
    ReportOsdRequest, ReportPurgedRequest,
};
use cairn_types::io::{ClientOp, ReplyBody};
use cairn_types::map::{ClusterMap, PgConfig};
use cairn_types::peer::{EntryOp, LogEntry, PeerMessage, Room};
use cairn_types::scrub::ScrubOutcome;
use cairn_types::{BLOCK_SIZE, Epoch, Feature, Incarnation, ObjectId, OsdId, PgId, RequestId};

use crate::bus::{Body, Bus, Event, MS, Nanos, Node, SECOND};
use crate::caller::Caller;
use crate::check::Violation;
use crate::check::access::Grants;
use crate::check::flush::Synced;
use crate::check::once::Logs;
use crate::encryption;
use crate::engine::Engine;
use crate::faults::Trigger;
use crate::medium::{Done, Image, Medium};
use crate::profile::Profile;
use crate::rng::Rng;

/// Interval for polling the metadata service.
const PULSE: Nanos = 200 * MS;
/// Interval between status reports.
const REPORT: Nanos = SECOND;
/// In some incarnations, an unanswered proposal is abandoned after this long, with an unknown outcome.
const PROPOSAL_TIMEOUT: Nanos = 600 * MS;

/// The purpose of a call to the metadata service.
#[derive(Debug)]
enum Call {
    Register,
    Report,
    Cas(CasToken, Nanos),
    Other,
}

/// Maps OSD ids, which the metadata service assigns, to simulated hosts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Directory {
    pub(crate) index: BTreeMap<OsdId, usize>,
}

/// The identity that is stored on the disk, outside the store.
#[derive(Clone, Copy, Debug, Default)]
struct Identity {
    id: Option<OsdId>,
    incarnation: u64,
}

/// A point-in-time copy of a disk and its identity.
#[derive(Clone, Debug)]
pub(crate) struct DiskImage {
    image: Image,
    identity: Identity,
}

/// A clock that runs at a rate of its own, in millionths, since some instant.
#[derive(Clone, Copy, Debug)]
struct Clock {
    rate: u64,
    since: Nanos,
    /// Its reading at that instant.
    then: u64,
}

impl Clock {
    fn local(&self, now: Nanos) -> Time {
        let passed = u128::from(now.saturating_sub(self.since)) * u128::from(self.rate) / 1_000_000;
        Time(self.then + passed as u64)
    }

    fn global(&self, time: Time) -> Nanos {
        let ahead = u128::from(time.0.saturating_sub(self.then)) * 1_000_000;
        self.since + ahead.div_ceil(u128::from(self.rate)) as u64
    }
}

/// One simulated OSD.
pub(crate) struct OsdHost {
    pub(crate) index: usize,
    pub(crate) uuid: u128,
    pub(crate) boot: u32,
    pub(crate) alive: bool,
    identity: Identity,
    incarnations: BTreeMap<u32, (OsdId, u64)>,
    pub(crate) medium: Medium,
    pub(crate) core: Option<OsdCore>,
    caller: Option<Caller<Call>>,
    clock: Clock,
    /// Offset of its wall clock, in seconds.
    skew: i64,
    timer_serial: u64,
    timer_at: Option<Nanos>,
    pulse_serial: u64,
    conns: BTreeMap<ConnId, (Node, u64)>,
    acked: Epoch,
    next_report: Nanos,
    map_at: Nanos,
    /// A disk operation takes this much longer.
    pub(crate) disk_delay: Nanos,
    gives_up: bool,
    pub(crate) synced: Synced,
    pub(crate) logs: Logs,
    log_entries: usize,
    page: usize,
    lead_back_ms: u64,
    persisting: BTreeMap<u64, Vec<crate::check::flush::Effect>>,
    pub(crate) stopped: bool,
    /// Why its store failed.
    pub(crate) failure: Option<String>,
    /// A disk failure was injected, so the store is expected to fail.
    pub(crate) expects_failure: bool,
    /// A disk fault was injected, so its data may be damaged.
    pub(crate) faulty: bool,
    /// Its log reports always say that no block is missing.
    pub(crate) hides_missing: bool,
    /// Why its disk is unusable or was refused.
    pub(crate) unusable: Option<String>,
    reported_room: Room,
    /// The PG of each received write, according to the newest map it was sent under. A late copy of an older frame names the
    /// parent of a PG that has split since.
    requests: BTreeMap<RequestId, (Epoch, PgId)>,
    /// Writes acknowledged since the last check.
    pub(crate) acks: Vec<(RequestId, PgId, PgConfig)>,
    /// Events since the last check that may trigger a fault, each with the joining OSD.
    pub(crate) moments: Vec<(Trigger, PgId, OsdId)>,
    /// Scrubs that finished since the last check.
    pub(crate) scrubbed: Vec<ScrubOutcome>,
    /// Blocks written by recovery or repair since the last check.
    pub(crate) landed: Vec<(ObjectId, u32)>,
    grants: Grants,
    /// The first violation of access control or encryption since the last check.
    pub(crate) breach: Option<Violation>,
}

impl OsdHost {
    pub(crate) fn new(index: usize, rng: &mut Rng, model: bool, profile: &Profile) -> Self {
        let uuid = 0x05d0_0000 + index as u128;
        let medium = new_medium(uuid, rng, model);
        Self {
            index,
            uuid,
            boot: 0,
            alive: false,
            identity: Identity::default(),
            incarnations: BTreeMap::new(),
            medium,
            core: None,
            caller: None,
            clock: Clock { rate: rng.between(976_000, 1_024_000), since: 0, then: rng.below(1_000_000) * MS },
            skew: 0,
            timer_serial: 0,
            timer_at: None,
            pulse_serial: 0,
            conns: BTreeMap::new(),
            acked: Epoch(0),
            next_report: 0,
            map_at: 0,
            disk_delay: 0,
            gives_up: rng.chance(700),
            synced: Synced::default(),
            logs: Logs::default(),
            log_entries: profile.log_entries,
            page: profile.page,
            lead_back_ms: profile.lead_back_ms,
            persisting: BTreeMap::new(),
            stopped: false,
            failure: None,
            expects_failure: false,
            faulty: false,
            hides_missing: false,
            unusable: None,
            reported_room: Room::ForData,
            requests: BTreeMap::new(),
            acks: Vec::new(),
            moments: Vec::new(),
            scrubbed: Vec::new(),
            landed: Vec::new(),
            grants: Grants::default(),
            breach: None,
        }
    }

    fn node(&self) -> Node {
        Node::Osd(self.index)
    }

    /// Installs an empty disk with a new identity for the next start.
    pub(crate) fn replace_disk(&mut self, rng: &mut Rng, model: bool) {
        self.uuid += 0x100;
        self.identity = Identity::default();
        self.synced = Synced::default();
        self.faulty = false;
        self.logs = Logs::default();
        self.medium = new_medium(self.uuid, rng, model);
    }

    pub(crate) fn id(&self) -> Option<OsdId> {
        self.identity.id
    }

    pub(crate) fn incarnation(&self) -> u64 {
        self.identity.incarnation
    }

    /// The OSD id and incarnation of one run of this process, if it registered.
    pub(crate) fn identity_of(&self, boot: u32) -> Option<(OsdId, u64)> {
        self.incarnations.get(&boot).copied()
    }

    fn local(&self, now: Nanos) -> Time {
        self.clock.local(now)
    }

    fn global(&self, time: Time) -> Nanos {
        self.clock.global(time)
    }

    /// From now on its clock runs at this rate.
    pub(crate) fn drift(&mut self, now: Nanos, rate: u64) {
        self.clock = Clock { rate, since: now, then: self.clock.local(now).0 };
    }

    /// Skews its wall clock.
    pub(crate) fn jump(&mut self, seconds: i64) {
        self.skew += seconds;
        if let Some(caller) = &mut self.caller {
            caller.skew = self.skew;
        }
    }

    /// Copies the disk and its identity.
    pub(crate) fn image(&self) -> DiskImage {
        DiskImage { image: self.medium.image(), identity: self.identity }
    }

    /// Rolls the disk back to an older image.
    pub(crate) fn restore(&mut self, image: &DiskImage) {
        self.medium.restore(&image.image);
        self.identity = image.identity;
    }

    /// Swaps the disks and identities of two stopped OSDs.
    pub(crate) fn swap_disks(&mut self, other: &mut Self) {
        std::mem::swap(&mut self.uuid, &mut other.uuid);
        std::mem::swap(&mut self.identity, &mut other.identity);
        std::mem::swap(&mut self.medium, &mut other.medium);
        std::mem::swap(&mut self.synced, &mut other.synced);
        std::mem::swap(&mut self.logs, &mut other.logs);
        std::mem::swap(&mut self.expects_failure, &mut other.expects_failure);
        std::mem::swap(&mut self.faulty, &mut other.faulty);
    }

    // --------------------------------------------------------------------------------------------- start and stop

    pub(crate) fn start(&mut self, bus: &mut Bus, members: usize) {
        self.boot += 1;
        self.alive = true;
        self.stopped = false;
        self.timer_at = None;
        bus.set_boot(self.node(), self.boot, true);
        let session = u128::from(bus.rng.next()) << 64 | u128::from(bus.rng.next());
        let mut caller = Caller::new(self.node(), session, members);
        caller.skew = self.skew;
        self.reported_room = Room::ForData;
        let request = RegisterOsdRequest {
            mutation: None,
            uuid: self.uuid.to_be_bytes().to_vec().into(),
            cluster: self.identity.id.map(|_| vec![7; 16]).unwrap_or_default().into(),
            id: self.identity.id.map(|id| id.0),
            last_incarnation: self.identity.incarnation,
            addresses: vec![format!("unix:/sim/{}", self.index)],
            location: Some(Location { zone: "z".into(), rack: "r".into(), host: format!("h{}", self.index) }),
            device_class: "ssd".into(),
            capacity: 1 << 40,
            protocol: 1,
            ..RegisterOsdRequest::default()
        };
        caller.call(bus, Payload::RegisterOsd(request), Call::Register);
        self.caller = Some(caller);
        self.map_at = bus.now;
        self.arm_pulse(bus);
    }

    /// The process ends. What it had not flushed survives a kill, and a power cut only by chance.
    pub(crate) fn kill(&mut self, bus: &mut Bus, power: bool) {
        let mut rng = bus.rng.fork(self.index as u64);
        self.medium.crash(power, &mut rng);
        self.persisting.clear();
        self.alive = false;
        self.core = None;
        self.caller = None;
        self.conns.clear();
        self.grants = Grants::default();
        self.acked = Epoch(0);
        bus.set_boot(self.node(), self.boot, false);
        bus.reset_connections(self.node());
    }

    fn registered(&mut self, bus: &mut Bus, reply: &meta::RegisterOsdReply, directory: &mut Directory) {
        let id = OsdId(reply.id);
        self.identity = Identity { id: Some(id), incarnation: reply.incarnation };
        self.incarnations.insert(self.boot, (id, reply.incarnation));
        directory.index.retain(|_, index| *index != self.index);
        directory.index.insert(id, self.index);
        let config = Config {
            requests_per_pg: 64,
            bytes_in_flight: 4 << 20,
            log_entries: self.log_entries,
            untold_bytes: 32 << 10,
            page: self.page,
            lead_back_ms: self.lead_back_ms,
            ..Config::new(id, Incarnation(reply.incarnation), Epoch(reply.epoch))
        };
        let (epoch, pgs) = match self.medium.load() {
            Ok(found) => found,
            Err(error) => {
                bus.say(|| format!("osd {} cannot open its store: {error}", self.index));
                self.unusable = Some(error);
                return;
            }
        };
        if let Medium::Engine(engine) = &mut self.medium {
            // Differs for each disk and start, and takes nothing from the run's random numbers.
            engine.store().set_secret(self.uuid << 64 | u128::from(reply.incarnation));
        }
        for (pg, loaded) in &pgs {
            let log = loaded.log.iter().map(|entry| (entry.version.seq, entry.request));
            self.logs.found(*pg, log.clone());
            self.synced.found(*pg, loaded.log.first().map_or(loaded.commit, |entry| entry.version.seq - 1), log);
        }
        assert!(epoch <= Epoch(reply.epoch), "an OSD has seen an epoch that no registration follows");
        let (core, damaged) = OsdCore::load(config, bus.rng.next(), self.local(bus.now), epoch, pgs);
        if !damaged.is_empty() {
            assert!(self.faulty, "a healthy disk must load: {damaged:?}");
            bus.stats.sometimes("a damaged group is filled anew");
        }
        let mut core = core;
        self.reported_room = self.medium.room(Room::ForData);
        core.handle_space(self.local(bus.now), self.reported_room);
        self.core = Some(core);
        bus.say(|| format!("osd {} is {id} i{}", self.index, reply.incarnation));
        self.watch(bus);
    }

    // ------------------------------------------------------------------------------------------------------ events

    pub(crate) fn handle_timer(&mut self, bus: &mut Bus, directory: &mut Directory, serial: u64) {
        if serial == self.pulse_serial | 1 << 63 {
            self.pulse(bus);
            self.arm_pulse(bus);
        } else if serial == self.timer_serial {
            self.timer_at = None;
            let now = self.local(bus.now);
            if let Some(core) = &mut self.core {
                core.handle_timeout(now);
            }
        }
        self.drain(bus, directory);
    }

    fn arm_pulse(&mut self, bus: &mut Bus) {
        self.pulse_serial += 1;
        let serial = self.pulse_serial | 1 << 63;
        bus.after(PULSE, Event::Timer { at: self.node(), boot: self.boot, serial });
    }

    /// The daemon's periodic work outside the core: retrying calls, reporting and watching the map.
    fn pulse(&mut self, bus: &mut Bus) {
        let now = self.local(bus.now);
        let room = self.medium.room(self.reported_room);
        if let Some(core) = &mut self.core
            && room != self.reported_room
        {
            if room < std::mem::replace(&mut self.reported_room, room) {
                bus.stats.sometimes("an OSD says that it is full");
            }
            core.handle_space(now, room);
        }
        if self.reported_room < Room::ForData {
            self.medium.look_for_room();
        }
        let Some(caller) = &mut self.caller else { return };
        let limit = if self.gives_up { bus.now.saturating_sub(PROPOSAL_TIMEOUT) } else { 0 };
        for call in caller.abandon(|call| matches!(call, Call::Cas(_, at) if *at < limit)) {
            if let (Call::Cas(token, _), Some(core)) = (call, &mut self.core) {
                bus.stats.sometimes("a proposal's outcome is unknown");
                core.handle_cas(now, token, &CasOutcome::Unknown);
            }
        }
        let caller = self.caller.as_mut().expect("alive");
        caller.tick(bus);
        if self.core.is_some() && bus.now >= self.next_report {
            self.report(bus);
        }
        if bus.now.saturating_sub(self.map_at) > SECOND {
            self.map_at = bus.now;
            self.caller.as_mut().expect("alive").switch_member();
            self.watch(bus);
        }
    }

    fn watch(&mut self, bus: &mut Bus) {
        let since = self.core.as_ref().map_or(Epoch(0), |core| core.map().epoch);
        let member = self.caller.as_ref().expect("alive").member();
        bus.send(self.node(), member, Body::Watch { since });
    }

    fn report(&mut self, bus: &mut Bus) {
        self.next_report = bus.now + REPORT;
        let (Some(core), Some(id)) = (&self.core, self.identity.id) else { return };
        let report = ReportOsdRequest {
            id: id.0,
            incarnation: self.identity.incarnation,
            acked_epoch: self.acked.0,
            used: 0,
            oldest_io_ms: core.oldest_io_ms(self.local(bus.now)),
        };
        let caller = self.caller.as_mut().expect("alive");
        caller.abandon(|call| matches!(call, Call::Report));
        caller.call(bus, Payload::OsdReports(OsdReports { reports: vec![report] }), Call::Report);
    }

    pub(crate) fn handle_disk(&mut self, bus: &mut Bus, directory: &mut Directory, job: u64) {
        self.medium.finish(job);
        self.drain(bus, directory);
    }

    fn take_done(&mut self, bus: &mut Bus, done: Done) {
        let now = self.local(bus.now);
        let Some(core) = &mut self.core else { return };
        match done {
            Done::Persisted(tag) => {
                for effect in self.persisting.remove(&tag).unwrap_or_default() {
                    self.synced.take_in(effect);
                }
                core.handle_persisted(now, PersistToken(tag));
            }
            Done::Read(tag, result) => core.handle_read(now, ReadToken(tag), result),
            Done::Listed(tag, objects) => core.handle_list(now, ListToken(tag), objects),
            Done::Inspected(tag, copies) => core.handle_inspected(now, InspectToken(tag), &copies),
            Done::Failed(error) => {
                bus.say(|| format!("osd {}: its store failed: {error}", self.index));
                bus.stats.sometimes("a store fails");
                self.failure = Some(error);
                self.stopped = true;
            }
        }
    }

    pub(crate) fn handle_refused(&mut self, bus: &mut Bus, directory: &mut Directory, peer: Node) {
        let now = self.local(bus.now);
        if let (Some(core), Some(id)) = (&mut self.core, osd_of(directory, peer)) {
            core.handle_connection_refused(now, id);
        }
        self.drain(bus, directory);
    }

    pub(crate) fn handle_reset(&mut self, bus: &mut Bus, directory: &mut Directory, peer: Node) {
        let now = self.local(bus.now);
        if let (Some(core), Some(id)) = (&mut self.core, osd_of(directory, peer)) {
            core.handle_connection_lost(now, id);
        }
        self.drain(bus, directory);
    }

    pub(crate) fn handle_body(
        &mut self,
        bus: &mut Bus,
        directory: &mut Directory,
        from: Node,
        speaker: Option<(OsdId, u64)>,
        body: Body,
    ) {
        let now = self.local(bus.now);
        match body {
            // The peer's identity was fixed when the connection was made.
            Body::Peer { to, message } if Some(to) == self.identity.id => {
                if let (Some(core), Some((id, incarnation))) = (&mut self.core, speaker) {
                    core.handle_peer(now, id, Incarnation(incarnation), *message);
                }
            }
            Body::Dial { osd, link } if Some(osd) == self.identity.id => {
                bus.send(self.node(), from, Body::Dialled { link })
            }
            Body::Request { link, client, request } => {
                let conn = ConnId(match from {
                    Node::Client(index) => link << 16 | index as u64,
                    _ => 0,
                });
                self.conns.insert(conn, (from, link));
                if request.op.is_write() {
                    let sent = self.requests.entry(request.id).or_insert((request.epoch, request.pg));
                    *sent = (*sent).max((request.epoch, request.pg));
                }
                if let Some(core) = &mut self.core {
                    if let ClientOp::Write { data, .. } = &request.op {
                        let checked = encryption::check_ciphertext(core.map(), request.volume, data, "a request");
                        self.breach = self.breach.take().or(checked.err());
                    }
                    self.grants.handle_request(conn, &client, &request);
                    core.handle_request(now, conn, *request, &client);
                }
            }
            Body::Map(map) => self.handle_map(bus, &map),
            Body::Answer { session, seq, reply } => self.handle_answer(bus, directory, session, seq, &reply),
            Body::NotTaken => {
                if let Some(caller) = &mut self.caller {
                    caller.switch_member();
                }
            }
            _ => {}
        }
        self.drain(bus, directory);
    }

    fn handle_map(&mut self, bus: &mut Bus, map: &Arc<ClusterMap>) {
        self.map_at = bus.now;
        let now = self.local(bus.now);
        if let Some(core) = &mut self.core {
            if let Medium::Engine(engine) = &mut self.medium
                && map.allows(Feature::MaskedWal)
            {
                engine.store().convert_log();
            }
            core.handle_map(now, Arc::clone(map));
            self.grants.handle_map(core.map());
            let epoch = core.map().epoch;
            let id = self.identity.id;
            bus.say(|| {
                let configs = map.pgs.iter().map(|(pg, config)| {
                    let isr = config.isr.iter().map(|osd| osd.0).collect::<Vec<_>>();
                    let acting = config.acting.iter().map(|osd| osd.0).collect::<Vec<_>>();
                    format!("{pg}:{} p{} {isr:?}/{acting:?}", config.c, config.primary.map_or(99, |osd| osd.0))
                });
                format!("{id:?} map {epoch} {}", configs.collect::<Vec<_>>().join(" "))
            });
        }
    }

    fn handle_answer(
        &mut self,
        bus: &mut Bus,
        directory: &mut Directory,
        session: u128,
        seq: u64,
        reply: &CommandReply,
    ) {
        let Some(call) = self.caller.as_mut().and_then(|caller| caller.answered(session, seq)) else { return };
        let now = self.local(bus.now);
        match (call, &reply.result) {
            (Call::Register, Some(Answer::RegisterOsd(reply))) => self.registered(bus, reply, directory),
            (Call::Register, Some(Answer::Error(error))) if self.identity.id.is_some() => {
                bus.say(|| format!("osd {} may not return: {}", self.index, error.message));
                self.unusable = Some(error.message.clone());
            }
            (Call::Register, _) => {
                // The cluster has no id yet. Retry as a new call.
                let members = 3;
                self.boot -= 1;
                self.start(bus, members);
            }
            (Call::Cas(token, _), Some(Answer::ChangePgs(reply))) => {
                let decisions = reply.outcomes.iter().filter_map(decision).collect();
                let outcome = CasOutcome::Decided { epoch: Epoch(reply.epoch), decisions };
                bus.say(|| format!("osd {} hears of {token:?}: {outcome:?}", self.index));
                if let Some(core) = &mut self.core {
                    core.handle_cas(now, token, &outcome);
                }
            }
            (Call::Cas(token, _), other) => {
                // Either this incarnation is dead, which the map will show, or the outcome is unknown.
                bus.say(|| format!("osd {}: a proposal was answered with {other:?}", self.index));
                if let Some(core) = &mut self.core {
                    core.handle_cas(now, token, &CasOutcome::Unknown);
                }
            }
            (Call::Report | Call::Other, _) => {}
        }
    }

    // ----------------------------------------------------------------------------------------------------- outputs

    fn drain(&mut self, bus: &mut Bus, directory: &Directory) {
        loop {
            while let Some(output) = self.core.as_mut().and_then(OsdCore::poll_output) {
                self.carry_out(bus, directory, output);
            }
            self.start_jobs(bus);
            let Some(done) = self.medium.take_done() else { break };
            self.take_done(bus, done);
        }
        self.arm(bus);
    }

    fn start_jobs(&mut self, bus: &mut Bus) {
        for (job, is_flush) in self.medium.take_jobs() {
            let base = if is_flush { bus.rng.between(100_000, 900_000) } else { bus.rng.between(20_000, 200_000) };
            bus.stats.flushes += u64::from(is_flush);
            let slow = if self.disk_delay > 0 { bus.rng.between(self.disk_delay / 2, self.disk_delay) } else { 0 };
            bus.after(base + slow, Event::Disk { osd: self.index, boot: self.boot, job });
        }
    }

    fn arm(&mut self, bus: &mut Bus) {
        let Some(due) = self.core.as_mut().and_then(OsdCore::poll_timeout) else { return };
        let at = self.global(due).max(bus.now);
        if self.timer_at.is_none_or(|set| at < set) {
            self.timer_at = Some(at);
            self.timer_serial += 1;
            bus.at(at, Event::Timer { at: self.node(), boot: self.boot, serial: self.timer_serial });
        }
    }

    fn carry_out(&mut self, bus: &mut Bus, directory: &Directory, output: Output) {
        let id = self.identity.id.expect("an OSD with a core has an id");
        match output {
            Output::Persist { token, transaction } => {
                bus.say(|| format!("{id} stores {}", describe(&transaction)));
                if self.orders_zeros(&transaction) && self.reported_room < Room::ForData {
                    bus.stats.sometimes("a full disk takes zeros");
                }
                let checked = encryption::check_transaction(self.core.as_ref().expect("alive").map(), &transaction);
                self.breach = self.breach.take().or(checked.err());
                self.logs.follow(&transaction);
                self.persisting.insert(token.0, crate::check::flush::effects(&transaction));
                self.landed.extend(crate::scrub::landed(&transaction));
                self.medium.submit(token.0, transaction);
            }
            Output::PersistEpoch { token, epoch } => self.medium.submit_epoch(token.0, epoch),
            Output::Read { token, pg, object, offset, len } => self.medium.read(token.0, pg, object, offset, len),
            Output::List { token, pg, after, limit } => {
                let parts = self.core.as_ref().expect("alive").map().parts(pg);
                self.medium.list(token.0, pg, parts, after, limit);
            }
            Output::SendPeer { to, mut message } => {
                if let Some(index) = directory.index.get(&to) {
                    crate::scripts::handle_log_report(bus, &mut message, self.hides_missing);
                    note_peer(bus, &message);
                    let joiner = |moment| if moment == Trigger::Copied { id } else { to };
                    self.moments.extend(beginning(&message).map(|(moment, pg)| (moment, pg, joiner(moment))));
                    bus.send(self.node(), Node::Osd(*index), Body::Peer { to, message: Box::new(message) });
                }
            }
            Output::Reply { conn, reply } => {
                let Some((client, link)) = self.conns.get(&conn).copied() else { return };
                if matches!(reply.result, Ok(ReplyBody::Done)) {
                    bus.stats.sometimes("writes acknowledged");
                    self.acked_write(reply.id);
                }
                match self.grants.check_reply(conn, &reply) {
                    Ok(verdict) if verdict.is_closed => {}
                    Ok(verdict) => {
                        bus.send(self.node(), client, Body::Reply { link, reply, is_denial: verdict.is_denial })
                    }
                    Err(violation) => self.breach = Some(violation),
                }
            }
            Output::ProposePgs { token, changes } => {
                bus.say(|| format!("{id} proposes {token:?} {changes:?}"));
                let joiners = self.joiners(&changes);
                self.moments.extend(joiners);
                for _ in changes.iter().filter(|change| change.split_at.is_some()) {
                    bus.stats.sometimes("a group is ready to split");
                }
                for _ in changes.iter().filter(|change| change.primary != Some(id) && change.isr.contains(&id)) {
                    bus.stats.sometimes("a primary hands over and stays in sync");
                }
                for _ in changes.iter().filter(|change| change.isr.len() == 1) {
                    bus.stats.sometimes("a group goes on without who is lost");
                }
                let changes = changes.iter().map(change).collect();
                let request = ChangePgsRequest {
                    mutation: None,
                    reporter: id.0,
                    incarnation: self.identity.incarnation,
                    changes,
                };
                let caller = self.caller.as_mut().expect("alive");
                caller.call(bus, Payload::ChangePgs(request), Call::Cas(token, bus.now));
            }
            Output::ReportDown { osd, incarnation, evidence } => {
                let evidence = match evidence {
                    DownEvidence::Silent => meta::DownEvidence::Silent,
                    DownEvidence::Refused => meta::DownEvidence::Refused,
                };
                bus.say(|| format!("{id} reports {osd} {evidence:?}"));
                let request = ReportDownRequest {
                    mutation: None,
                    reporter: Some(id.0),
                    osd: osd.0,
                    incarnation: incarnation.0,
                    evidence: evidence.into(),
                };
                self.caller.as_mut().expect("alive").call(bus, Payload::ReportDown(request), Call::Other);
            }
            Output::ReportPurged { volume, pg, snapshots, interval } => {
                if !snapshots.is_empty() && self.reported_room < Room::ForData {
                    bus.stats.sometimes("a full disk joins layers");
                }
                bus.stats.sometimes(if snapshots.is_empty() {
                    "a group is purged"
                } else {
                    self.moments.push((Trigger::Joined, pg, id));
                    "layers of a group are joined"
                });
                let request = ReportPurgedRequest {
                    mutation: None,
                    reporter: id.0,
                    incarnation: self.identity.incarnation,
                    volume: volume.0,
                    pg: Some(pg.into()),
                    snapshots: snapshots.iter().map(|id| id.0).collect(),
                    interval: interval.0,
                };
                self.caller.as_mut().expect("alive").call(bus, Payload::ReportPurged(request), Call::Other);
            }
            Output::Inspect { token, pg, object, offset, len, deep } => {
                self.medium.inspect(token.0, pg, object, (offset, len), deep);
            }
            Output::ReportScrub { outcome } => {
                if let Some(core) = &mut self.core {
                    core.handle_scrub_reported(outcome.pg, outcome.order);
                }
                self.scrubbed.push(*outcome);
            }
            Output::AckEpoch { epoch } => {
                self.acked = self.acked.max(epoch);
                self.report(bus);
            }
            Output::NeedMap { .. } => self.watch(bus),
            Output::Stop { reason } => {
                bus.say(|| format!("{id} stops: {reason}"));
                bus.stats.sometimes("an OSD is told that it is dead");
                self.stopped = true;
            }
        }
    }

    /// The OSDs that these proposals add to in-sync sets, by this OSD's map.
    fn joiners(&self, changes: &[PgChange]) -> Vec<(Trigger, PgId, OsdId)> {
        let pgs = self.core.as_ref().map(|core| &core.map().pgs);
        let joins = |change: &PgChange| {
            let now = pgs.and_then(|pgs| pgs.get(&change.pg));
            let osd = change.isr.iter().find(|osd| now.is_some_and(|now| !now.isr.contains(osd)));
            osd.map(|osd| (Trigger::Joins, change.pg, *osd))
        };
        changes.iter().filter_map(joins).collect()
    }

    /// A scrub is due, if this is the primary.
    pub(crate) fn order_scrub(&mut self, bus: &mut Bus, directory: &Directory, pg: PgId, deep: bool, order: u64) {
        let now = self.local(bus.now);
        if let Some(core) = &mut self.core {
            core.handle_scrub(now, pg, deep, order);
            self.drain(bus, directory);
        }
    }

    /// Whether the transaction has a client's zeroing that this OSD ordered itself.
    fn orders_zeros(&self, transaction: &Transaction) -> bool {
        let config = self.core.as_ref().and_then(|core| core.map().pgs.get(&transaction.pg));
        let is_zero = |entry: &LogEntry| {
            entry.request != RequestId::default() && matches!(entry.op, EntryOp::Zero { unmap: false, .. })
        };
        config.is_some_and(|config| config.primary == self.identity.id)
            && transaction.append.iter().any(|logged| is_zero(&logged.entry))
    }

    /// For the oracle: a write is about to be acknowledged, under this configuration.
    fn acked_write(&mut self, request: RequestId) {
        let Some(((_, pg), core)) = self.requests.get(&request).copied().zip(self.core.as_ref()) else { return };
        if let Some(config) = core.map().pgs.get(&pg) {
            self.acks.push((request, pg, config.clone()));
        }
    }
}

fn new_medium(uuid: u128, rng: &mut Rng, model: bool) -> Medium {
    if model { Medium::Model(Box::default()) } else { Medium::Engine(Box::new(Engine::new(uuid, rng))) }
}

fn osd_of(directory: &Directory, node: Node) -> Option<OsdId> {
    let Node::Osd(index) = node else { return None };
    directory.index.iter().rev().find(|(_, i)| **i == index).map(|(id, _)| *id)
}

/// Describes a transaction in one line, for verbose output.
fn describe(transaction: &Transaction) -> String {
    use std::fmt::Write as _;
    let mut line = format!("{} commit {}", transaction.pg, transaction.commit);
    if let Some(to) = transaction.rewind {
        let _ = write!(line, " rewind {to}");
    }
    if let Some(base) = transaction.restart {
        let _ = write!(line, " restart {}", base.version);
    }
    for logged in &transaction.append {
        let (offset, len) = logged.entry.op.range();
        let object = logged.entry.op.object();
        let _ = write!(line, " +{} {object}[{}+{}]", logged.entry.version, offset / 4096, len / 4096);
    }
    for (object, runs) in &transaction.content {
        for run in runs {
            let _ = write!(line, " content {object}[{}+{}]", run.offset / 4096, run.len / 4096);
        }
    }
    line
}

/// The fault trigger that sending this message represents, if any.
fn beginning(message: &PeerMessage) -> Option<(Trigger, PgId)> {
    use cairn_types::peer::{Missing, PgMessage};
    match message {
        PeerMessage::Pg { pg, body: PgMessage::StartRecovery(start), .. } => match start.missing {
            Missing::Everything | Missing::Rest(_) => Some((Trigger::Fills, *pg)),
            Missing::Blocks(_) => Some((Trigger::Returns, *pg)),
        },
        PeerMessage::Pg { pg, body: PgMessage::PushAck { .. }, .. } => Some((Trigger::Copied, *pg)),
        _ => None,
    }
}

fn note_peer(bus: &mut Bus, message: &PeerMessage) {
    use cairn_types::peer::PgMessage;
    let PeerMessage::Pg { pg, c, attempt, body } = message else { return };
    let kind = match body {
        PgMessage::Replicate { .. } => 1,
        PgMessage::Ack { .. } => 2,
        PgMessage::Fenced { .. } => {
            bus.stats.sometimes("a replica refuses a fenced entry");
            3
        }
        PgMessage::QueryLog => 4,
        PgMessage::LogReport(_) => 5,
        PgMessage::FetchLog { .. } => {
            bus.stats.sometimes("a primary fetches a longer log");
            6
        }
        PgMessage::LogEntries { .. } => 7,
        PgMessage::Align { .. } => 8,
        PgMessage::StartRecovery(start) => {
            match &start.missing {
                cairn_types::peer::Missing::Blocks(_) => bus.stats.sometimes("a delta recovery"),
                cairn_types::peer::Missing::Everything => bus.stats.sometimes("a fill from nothing"),
                cairn_types::peer::Missing::Rest(_) => {
                    bus.stats.sometimes("a fill goes on where it was interrupted");
                }
            }
            9
        }
        PgMessage::Push(push) => {
            bus.stats.pushed_blocks += push.runs.iter().map(|run| u64::from(run.len / BLOCK_SIZE)).sum::<u64>();
            10
        }
        PgMessage::PushAck { .. } => 11,
        PgMessage::Pull { .. } => 12,
        PgMessage::PullReply { .. } => 13,
        PgMessage::ScrubAsk(_) => 14,
        PgMessage::ScrubFound(_) => 15,
        PgMessage::Mend(_) => 16,
    };
    bus.note(&[u64::from(pg.index), c.0, *attempt, kind]);
}

fn change(change: &PgChange) -> meta::PgChange {
    let numbers = |set: &[OsdId]| set.iter().map(|osd| osd.0).collect();
    meta::PgChange {
        pg: Some(change.pg.into()),
        expect_c: change.expect_c.0,
        primary: change.primary.map(|osd| osd.0),
        isr: numbers(&change.isr),
        acting: numbers(&change.acting),
        backfill: numbers(&change.backfill),
        split_at: change.split_at.map(Into::into),
    }
}

fn decision(outcome: &meta::PgOutcome) -> Option<PgDecision> {
    let pg: PgId = outcome.pg?.into();
    let now = outcome.now.clone().and_then(|now| <(PgId, PgConfig)>::try_from(now).ok()).map(|(_, now)| now);
    Some(PgDecision { pg, applied: outcome.applied, now: now? })
}
