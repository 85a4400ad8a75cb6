//! One run: the cluster, its clients, the faults and the checks, all from one seed.
//!
//! In the safety phase the planned faults are injected under client load. In the liveness phase all faults are healed, and
//! within a bound all PGs must recover, all operations must finish and all data must be readable.
//! The run is kept in one file because the order in which its parts execute is what makes it repeatable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::{
    CreatePoolRequest, CreateVolumeRequest, DeleteSnapshotRequest, DeleteVolumeRequest, Pool, RegisterNodeRequest,
    SnapshotRef, VolumeRef, snapshot_ref, volume_ref,
};
use cairn_types::map::{ClusterMap, SnapPhase};
use cairn_types::{BLOCK_SIZE, OsdId, PgId, SnapId, VolumeId};

use crate::bus::{Body, Bus, Event, MS, Nanos, Node, SECOND};
use crate::caller::Caller;
use crate::check::epochs::Epochs;
use crate::check::flush::{Oracle, Synced};
use crate::check::once::Once;
use crate::check::prefix::Prefix;
use crate::check::states::States;
use crate::check::{Check, Violation};
use crate::client::{BLOCKS, ClientHost, clients_of};
use crate::clones::Clones;
use crate::faults::{Fault, Trigger};
use crate::groups::Groups;
use crate::history::History;
use crate::meta::MetaHost;
use crate::osd::{Directory, DiskImage, OsdHost};
use crate::plan::{self, ALONE, Plan, SHARED};
use crate::profile::Profile;
use crate::rng::Rng;
use crate::security::SecurityAdmin;
use crate::upgrade::Upgrade;
use crate::{Options, Report, encryption, rebalance};

/// Clients write imitations in the seeds that are multiples of this. No random number is drawn for it.
pub(crate) const IMITATE_EVERY: u64 = 8;
const PULSE: Nanos = 200 * MS;
/// Interval at which the checkers inspect an OSD's PG status.
const CHECK_INTERVAL: Nanos = 2 * MS;
pub(crate) const OBJECT_SIZE: u32 = 64 << 10;
pub(crate) const BLOCKS_PER_OBJECT: u64 = OBJECT_SIZE as u64 / BLOCK_SIZE as u64;
pub(crate) const PGS: u32 = 8;
/// Number of volumes. The last one is deleted during the run.
const VOLUMES: usize = 3;
pub(crate) const DOOMED: usize = VOLUMES - 1;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Setup {
    Pool,
    Node,
    Volume(usize),
    Delete,
    Group,
    /// Of this snapshot of this volume.
    Clone(VolumeId, SnapId),
    Grown(VolumeId),
    Security,
    Other,
}

pub(crate) struct World {
    pub(crate) options: Options,
    pub(crate) profile: Profile,
    pub(crate) bus: Bus,
    pub(crate) metas: Vec<MetaHost>,
    pub(crate) osds: Vec<OsdHost>,
    pub(crate) clients: Vec<ClientHost>,
    pub(crate) keeper: Caller<Setup>,
    pub(crate) directory: Directory,
    pub(crate) history: History,
    oracle: Oracle,
    prefix: Prefix,
    once: Once,
    next_check: Vec<Nanos>,
    pub(crate) epochs: Epochs,
    pub(crate) volumes: BTreeMap<usize, VolumeId>,
    pub(crate) lost: BTreeMap<OsdId, Synced>,
    /// A lost disk that is still a member of some PG. No other fault is injected until it has been replaced.
    pub(crate) losing: Option<OsdId>,
    /// The time after which no message affected by a network fault is in flight.
    pub(crate) calm_from: Nanos,
    /// Until this time a disk may turn out to be lost, so other faults are held back.
    pub(crate) doubtful: Nanos,
    /// The one disk whose blocks rot in this run.
    pub(crate) rotten: Option<usize>,
    /// Disks that may turn out to be lost.
    pub(crate) suspect: BTreeSet<usize>,
    pub(crate) images: BTreeMap<usize, DiskImage>,
    /// Paused nodes, with the events deferred for each.
    pub(crate) paused: BTreeMap<Node, Vec<Event>>,
    /// The OSD that is paused until it is declared dead.
    pub(crate) given_up: Option<usize>,
    /// Faults that are waiting for their trigger.
    pub(crate) pending_triggers: Vec<(Trigger, usize, Fault)>,
    setup_done: bool,
    /// Clients write blocks that imitate the structures of each OSD in turn.
    imitates: bool,
    primaries: BTreeMap<PgId, OsdId>,
    /// The cut time of each snapshot, as reported by its client.
    pub(crate) taken: BTreeMap<(VolumeId, SnapId), Nanos>,
    pub(crate) groups: Groups,
    pub(crate) clones: Clones,
    pub(crate) states: States,
    pub(crate) upgrade: Option<Upgrade>,
    pub(crate) security: SecurityAdmin,
    pub(crate) failure: Option<Violation>,
    pub(crate) healed: bool,
}

impl World {
    pub(crate) fn new(seed: u64, options: Options) -> Self {
        let mut rng = Rng::new(seed);
        let mut profile = Profile::draw(&mut rng.fork(3));
        profile.writes_until = options.writes_until.unwrap_or(profile.writes_until);
        profile.log_entries = options.log_entries.unwrap_or(profile.log_entries);
        profile.lead_back_ms = options.lead_back_ms.unwrap_or(profile.lead_back_ms);
        profile.shared_snapshots = options.groups;
        profile.missed_maps *= u64::from(options.missed_maps);
        let osds = (0..options.osds).map(|index| OsdHost::new(index, &mut rng, options.model, &profile));
        let osds = osds.collect();
        let bus = Bus::new(rng.fork(1), options.verbose);
        Self {
            bus,
            metas: (0..options.members).map(|index| MetaHost::new(index, options.members)).collect(),
            osds,
            clients: clients_of(&options, &profile),
            profile,
            keeper: Caller::new(Node::Keeper, 0x6b65_6570, options.members),
            directory: Directory::default(),
            history: History::default(),
            oracle: Oracle::default(),
            prefix: Prefix::default(),
            once: Once::default(),
            next_check: vec![0; options.osds],
            epochs: Epochs::default(),
            volumes: BTreeMap::new(),
            lost: BTreeMap::new(),
            losing: None,
            calm_from: 0,
            doubtful: 0,
            rotten: None,
            suspect: BTreeSet::new(),
            images: BTreeMap::new(),
            paused: BTreeMap::new(),
            given_up: None,
            pending_triggers: Vec::new(),
            setup_done: false,
            imitates: false,
            primaries: BTreeMap::new(),
            taken: BTreeMap::new(),
            groups: Groups::default(),
            clones: Clones::default(),
            states: States::default(),
            upgrade: None,
            security: SecurityAdmin::default(),
            failure: None,
            healed: false,
            options,
        }
    }

    /// The whole run.
    pub(crate) fn run(mut self, seed: u64, plan: Option<Plan>) -> Report {
        let drawn = plan.is_none();
        if drawn {
            self.draw_upgrade(seed);
            self.draw_security(seed);
        }
        self.begin();
        let start = plan::START;
        let end = start + self.options.safety;
        self.imitates = drawn && seed.is_multiple_of(IMITATE_EVERY);
        let plan = match plan {
            Some(plan) => plan.into_iter().map(|(at, fault)| (start + at, fault)).collect(),
            None => plan::of_seed(seed, &self.options),
        };
        let doom = Rng::new(seed).fork(4).between(start, end);
        self.bus.at(doom, Event::Doom);
        for (at, fault) in plan {
            self.bus.at(at, Event::Fault(fault));
        }
        if drawn {
            self.draw_extras(seed, start, end);
        }
        self.until(start, |_| false);
        // Exclude the wait for the first leases from the measured latency.
        self.bus.stats.slowest = 0;
        self.until(end, |_| false);
        if drawn {
            self.make_up_faults();
        }
        self.heal();
        self.finish_upgrade();
        self.require_recovered();
        if drawn {
            self.make_up_operations();
        }
        self.sweep();
        let limit = self.bus.now + 20 * SECOND;
        if !self.until(limit, Self::is_swept) {
            self.fail(Check::Liveness, |w| format!("the final read of all data did not finish: {}", w.diagnostics()));
        }
        // Let commit points and idle records settle.
        let rest = self.bus.now + 2 * SECOND;
        self.until(rest, |_| false);
        // Messages in flight at the time of healing may have caused further failovers.
        self.require_recovered();
        self.check_early_scrubs();
        self.require_clean_scrubs();
        self.check_end();
        self.bus.stats.simulated = self.bus.now;
        let trace = self.bus.trace();
        Report { seed, trace, stats: self.bus.stats, failure: self.failure }
    }

    pub(crate) fn require_recovered(&mut self) {
        let limit = self.bus.now + self.options.liveness;
        if !self.until(limit, Self::is_recovered) {
            let seconds = self.options.liveness / SECOND;
            self.fail(Check::Liveness, |w| format!("not recovered {seconds} s after healing: {}", w.diagnostics()));
        }
    }

    pub(crate) fn fail(&mut self, check: Check, what: impl FnOnce(&Self) -> String) {
        if self.failure.is_none() {
            let what = what(self);
            self.demand(Err(Violation::new(check, what)));
        }
    }

    /// Ends the run at the first violation.
    pub(crate) fn demand(&mut self, result: Result<(), Violation>) {
        if let Err(violation) = result
            && self.failure.is_none()
        {
            self.bus.say(|| format!("FAILED: {violation}"));
            self.failure = Some(violation);
        }
    }

    pub(crate) fn begin(&mut self) {
        for member in &mut self.metas {
            member.start(&mut self.bus);
        }
        for index in 0..self.osds.len() - self.options.late {
            self.bus.after(1500 * MS, Event::Restart(Node::Osd(index)));
        }
        self.bus.set_boot(Node::Keeper, 1, true);
        for client in &mut self.clients {
            client.start(&mut self.bus);
        }
        self.bus.after(PULSE, Event::Timer { at: Node::Keeper, boot: 1, serial: 0 });
    }

    /// Runs until `end` or until `holds` is true, and returns whether it is.
    pub(crate) fn until(&mut self, end: Nanos, holds: impl Fn(&Self) -> bool) -> bool {
        self.bus.at(end, Event::Check);
        let mut next_check = self.bus.now;
        while self.failure.is_none() {
            if self.bus.now >= next_check {
                if holds(self) {
                    return true;
                }
                next_check = self.bus.now + 50 * MS;
            }
            let Some(event) = self.bus.next() else { return false };
            let at_end = matches!(event, Event::Check) && self.bus.now >= end;
            self.handle(event);
            if at_end {
                break;
            }
        }
        self.failure.is_none() && holds(self)
    }

    // ------------------------------------------------------------------------------------------------------ events

    pub(crate) fn handle(&mut self, event: Event) {
        if let Some(inbox) = event.actor().and_then(|node| self.paused.get_mut(&node)) {
            inbox.push(event);
            return;
        }
        match event {
            Event::Deliver { from, from_boot, to, to_boot, body } => self.deliver(from, from_boot, to, to_boot, body),
            Event::Refused { at, boot, peer } if self.bus.boot(at) == Some(boot) => self.refused(at, peer),
            Event::Reset { at, boot, peer } if self.bus.boot(at) == Some(boot) => self.reset(at, peer),
            Event::Timer { at, boot, serial } if self.bus.boot(at) == Some(boot) => self.timer(at, boot, serial),
            Event::Disk { osd, boot, job } if self.osds[osd].boot == boot && self.osds[osd].alive => {
                self.osds[osd].handle_disk(&mut self.bus, &mut self.directory, job);
                self.check_osd(osd);
            }
            Event::Fault(fault) => self.inflict(fault),
            Event::Undo(fault) => self.undo(&fault),
            Event::Restart(node) => self.restart(node),
            Event::Resume(node) => self.resume(node),
            Event::Doom => self.doom(),
            Event::Work { client } => {
                if self.imitates {
                    let osd = &self.osds[(self.bus.stats.begun % self.osds.len() as u64) as usize];
                    self.history.imitator = osd.medium.imitator();
                }
                self.clients[client].handle_work(&mut self.bus, &mut self.history, &self.directory);
            }
            Event::Refused { .. } | Event::Reset { .. } | Event::Timer { .. } | Event::Disk { .. } => {}
            Event::Check => {}
        }
    }

    fn deliver(&mut self, from: Node, from_boot: u32, to: Node, to_boot: u32, body: Body) {
        if self.bus.boot(to) != Some(to_boot) {
            return;
        }
        match to {
            Node::Meta(index) if matches!(from, Node::Meta(sender) if !self.members_may_talk(sender, index)) => {}
            Node::Meta(index) => {
                self.metas[index].handle_body(&mut self.bus, from, body);
                self.poll_quiescing();
            }
            Node::Osd(index) => {
                // A connection belongs to one incarnation of one OSD.
                let speaker = match from {
                    Node::Osd(sender) => self.osds[sender].identity_of(from_boot),
                    _ => None,
                };
                self.osds[index].handle_body(&mut self.bus, &mut self.directory, from, speaker, body);
                self.check_osd(index);
            }
            Node::Client(index) => {
                self.clients[index].handle_body(&mut self.bus, &mut self.history, &self.directory, from, body);
                self.check_client(index);
            }
            Node::Keeper => self.handle_keeper_message(body),
        }
    }

    fn refused(&mut self, at: Node, peer: Node) {
        match at {
            Node::Osd(index) => {
                self.osds[index].handle_refused(&mut self.bus, &mut self.directory, peer);
                self.check_osd(index);
            }
            Node::Client(index) => {
                self.clients[index].handle_reset(&mut self.bus, &mut self.history, &self.directory, peer);
            }
            _ => {}
        }
    }

    fn reset(&mut self, at: Node, peer: Node) {
        match at {
            Node::Osd(index) => {
                self.osds[index].handle_reset(&mut self.bus, &mut self.directory, peer);
                self.check_osd(index);
            }
            Node::Client(index) => {
                self.clients[index].handle_reset(&mut self.bus, &mut self.history, &self.directory, peer);
            }
            _ => {}
        }
    }

    fn timer(&mut self, at: Node, boot: u32, serial: u64) {
        match at {
            Node::Meta(index) => {
                self.metas[index].handle_timer(&mut self.bus, serial);
                self.follow_failovers(index);
            }
            Node::Osd(index) => {
                self.osds[index].handle_timer(&mut self.bus, &mut self.directory, serial);
                self.check_osd(index);
            }
            Node::Client(index) => {
                self.clients[index].handle_timer(&mut self.bus, &mut self.history, &self.directory, serial);
                self.check_client(index);
            }
            Node::Keeper => {
                self.keeper.tick(&mut self.bus);
                self.set_up();
                self.poll_groups();
                self.poll_clones();
                self.poll_upgrade();
                self.poll_security();
                self.check_envelopes();
                self.update_lineage();
                self.bus.after(PULSE, Event::Timer { at, boot, serial });
            }
        }
    }

    /// Runs the checkers after an OSD has handled an event.
    fn check_osd(&mut self, index: usize) {
        for (moment, pg, joiner) in std::mem::take(&mut self.osds[index].moments) {
            self.fire_triggers(moment, pg, index, joiner);
        }
        let breach = self.osds[index].breach.take();
        self.demand(breach.map_or(Ok(()), Err));
        let acks = std::mem::take(&mut self.osds[index].acks);
        if !acks.is_empty() {
            let lost = self.lost.iter().map(|(id, synced)| (*id, synced));
            let disks: BTreeMap<OsdId, &Synced> =
                lost.chain(self.osds.iter().filter_map(|osd| Some((osd.id()?, &osd.synced)))).collect();
            let newest = self.metas.iter().map(MetaHost::map).max_by_key(|map| map.epoch).expect("there are members");
            let min_size = self.options.min_size as usize;
            let (oracle, osds) = (&mut self.oracle, &self.osds);
            let result = acks.into_iter().try_for_each(|(request, pg, mut config)| {
                // An OSD that knows that the newest configuration excludes it keeps nothing for the previous one.
                if let Some(now) = newest.pgs.get(&pg).filter(|now| now.c > config.c) {
                    let follows = |osd: &OsdHost| {
                        let known = osd.core.as_ref().and_then(|core| core.map().pgs.get(&pg).map(|config| config.c));
                        known.is_some_and(|c| c >= now.c)
                    };
                    let left = |id: &OsdId| osds.iter().any(|osd| osd.id() == Some(*id) && follows(osd));
                    config.isr.retain(|id| now.isr.contains(id) || !left(id));
                }
                let configs = [Some(&config), newest.pgs.get(&pg)];
                let configs = configs.into_iter().flatten().collect::<Vec<_>>();
                oracle.acked(request, pg, &configs, min_size, &disks)
            });
            self.demand(result);
        }
        if let Some(why) = self.osds[index].unusable.take() {
            return self.give_up_disk(index, &why);
        }
        if self.osds[index].failure.is_none() && !self.osds[index].stopped && self.bus.now < self.next_check[index] {
            return;
        }
        self.next_check[index] = self.bus.now + CHECK_INTERVAL;
        let host = &self.osds[index];
        let Some(core) = &host.core else { return };
        let (node, epoch) = (Node::Osd(index), core.map().epoch);
        let (prefix, once, epochs) = (&mut self.prefix, &mut self.once, &mut self.epochs);
        let result = epochs.saw(node, epoch).and(core.status().iter().try_for_each(|status| {
            epochs.takes_part(node, status.pg, status.c)?;
            once.committed(status.pg, status.committed, &host.logs)?;
            prefix.committed(status.pg, status.committed)
        }));
        self.demand(result);
        if let Some(failure) = self.osds[index].failure.take() {
            if std::mem::take(&mut self.osds[index].expects_failure) {
                self.bus.stats.sometimes("an OSD stops because its disk failed");
            } else {
                self.fail(Check::Store, |_| format!("osd {index}: {failure}"));
            }
        }
        if self.osds[index].stopped {
            self.osds[index].kill(&mut self.bus, false);
            self.epochs.restart(Node::Osd(index));
            self.bus.after(300 * MS, Event::Restart(Node::Osd(index)));
        }
    }

    fn check_client(&mut self, index: usize) {
        if self.volumes.len() == VOLUMES {
            self.clients[index].serve_tenant(&mut self.bus, &mut self.history, &self.directory, self.healed);
        }
        if let Some(breach) = self.clients[index].breach.take() {
            self.fail(Check::Access, |_| format!("client {index}: {breach}"));
        }
        if let Some(failure) = self.clients[index].failure.take() {
            self.fail(Check::Client, |_| format!("client {index}: {failure}"));
        }
        for (volume, snapshot, at) in std::mem::take(&mut self.clients[index].taken) {
            self.taken.insert((volume, snapshot), at);
        }
        let unchanged = std::mem::take(&mut self.clients[index].unchanged);
        if self.states.note(unchanged) {
            self.bus.stats.sometimes("what changed between two snapshots is asked");
        }
        for (block, view, value) in std::mem::take(&mut self.clients[index].viewed) {
            self.states.see(block, view, value);
            match self.moment_of(block.0, view) {
                Some(at) => self.history.held(block, value, at),
                None => {
                    self.fail(Check::Client, |_| format!("{view} is complete although no client reported it ready"))
                }
            }
        }
        if std::mem::take(&mut self.clients[index].took_over)
            && let Some(volume) = self.clients[index].volume
        {
            let (shared, generation) = (self.clients[index].shared, self.clients[index].generation);
            let mut over = std::mem::take(&mut self.clients[index].orphans);
            for (_, other) in self.clients.iter_mut().enumerate().filter(|(other, _)| *other != index) {
                over.extend(other.supersede(volume, shared, generation));
            }
            over.into_iter().for_each(|(block, at)| self.history.close(block, at, self.bus.now));
        }
    }

    fn follow_failovers(&mut self, member: usize) {
        let map = Arc::clone(self.metas[member].map());
        self.demand(rebalance::check(&map, &self.options));
        // Ignore maps of lagging members, and handovers by a primary that stays in sync.
        let map = Arc::clone(self.newest_map());
        for (pg, config) in &map.pgs {
            let Some(primary) = config.primary else { continue };
            if let Some(before) = self.primaries.insert(*pg, primary)
                && before != primary
                && !(config.isr.contains(&before) && map.osds.get(&before).is_some_and(|osd| osd.up))
            {
                self.bus.stats.failovers += 1;
            }
        }
    }

    /// Gives the snapshot reader the parent chains of the snapshots.
    pub(crate) fn update_lineage(&mut self) {
        if let Some(lineage) = self.metas.iter().find_map(MetaHost::lineage) {
            self.clients[self.options.clients].lineage = lineage;
        }
    }

    // ------------------------------------------------------------------------------------------------------- setup

    pub(crate) fn newest_map(&self) -> &Arc<ClusterMap> {
        let maps = self.metas.iter().map(MetaHost::map);
        maps.max_by_key(|map| map.epoch).expect("there are members")
    }

    /// Makes pool, nodes and volumes once enough OSDs are there.
    fn set_up(&mut self) {
        if self.setup_done || self.newest_map().osds.len() < self.osds.len() - self.options.late {
            return;
        }
        self.setup_done = true;
        let pool = Pool {
            name: "pool".into(),
            size: self.options.size,
            min_size: self.options.min_size,
            failure_domain: "osd".into(),
            object_size: OBJECT_SIZE,
            pg_count: PGS,
            ..Pool::default()
        };
        let request = CreatePoolRequest { mutation: None, pool: Some(pool), allow_degraded: false, expected_osds: 0 };
        self.keeper.call(&mut self.bus, Payload::CreatePool(request), Setup::Pool);
        for index in 0..self.clients.len() {
            let request = RegisterNodeRequest {
                mutation: None,
                name: format!("node{index}"),
                location: None,
                ..Default::default()
            };
            self.keeper.call(&mut self.bus, Payload::RegisterNode(request), Setup::Node);
        }
    }

    fn handle_keeper_message(&mut self, body: Body) {
        let (session, seq, reply) = match body {
            Body::Answer { session, seq, reply } => (session, seq, reply),
            Body::NotTaken => return self.keeper.switch_member(),
            Body::FenceHolds { holds: true, .. } => return self.handle_revocation_fence(),
            _ => return,
        };
        match (self.keeper.answered(session, seq), reply.result) {
            (Some(Setup::Pool), Some(Answer::CreatePool(_))) => {
                for index in 0..VOLUMES {
                    let blocks = if index == ALONE.0 { self.profile.blocks } else { BLOCKS };
                    let request = CreateVolumeRequest {
                        name: format!("volume{index}"),
                        pool: "pool".into(),
                        size: blocks * u64::from(BLOCK_SIZE),
                        ..Default::default()
                    };
                    let key_id =
                        if self.profile.encrypts && self.bus.rng.chance(700) { 1 + 10 * index as u64 } else { 0 };
                    self.keeper.call(&mut self.bus, encryption::creation(request, key_id, 0..0), Setup::Volume(index));
                }
            }
            (Some(Setup::Volume(index)), Some(Answer::CreateVolume(reply))) => {
                let volume = VolumeId(reply.volume.map_or(0, |volume| volume.id));
                self.volumes.insert(index, volume);
                if index == SHARED.0 {
                    SHARED.1.iter().for_each(|client| self.clients[*client].take(&mut self.bus, volume, true));
                } else {
                    self.clients[index].take(&mut self.bus, volume, false);
                }
            }
            (Some(Setup::Delete), Some(Answer::DeleteVolume(_))) if self.doomed_has_snapshots() => {
                self.bus.after(SECOND, Event::Doom);
            }
            (Some(Setup::Delete), Some(Answer::Error(_))) => {
                // Still attached: the detach is in flight.
                self.bus.after(SECOND, Event::Doom);
            }
            (Some(Setup::Group), Some(Answer::CreateSnapshotGroup(reply))) => {
                self.bus.stats.sometimes("a group of snapshots is begun");
                // Delete it before every client has learned that it is complete.
                let short_lived = self.profile.missed_maps > 0 && self.bus.rng.chance(500);
                self.groups.taken(reply.group, short_lived);
            }
            (Some(Setup::Security), answer) => self.handle_security_answer(answer),
            (Some(Setup::Group), _) => self.groups.taken(None, false),
            (Some(Setup::Clone(parent, snapshot)), answer) => self.cloned(parent, snapshot, answer),
            (Some(Setup::Grown(volume)), Some(Answer::ResizeVolume(reply))) => {
                let size = reply.volume.map_or(0, |volume| volume.size);
                self.clients.iter_mut().for_each(|client| client.grow(volume, size));
            }
            (Some(what @ (Setup::Pool | Setup::Volume(_))), other) => {
                self.fail(Check::Client, |_| format!("{what:?} was refused: {other:?}"));
            }
            _ => {}
        }
    }

    fn doomed_has_snapshots(&self) -> bool {
        let fence = self.volumes.get(&DOOMED).and_then(|volume| self.newest_map().volumes.get(volume));
        fence.is_some_and(|fence| !fence.purging)
    }

    /// Detaches the last volume, and deletes it with its snapshots.
    fn doom(&mut self) {
        let Some(volume) = self.volumes.get(&DOOMED).copied() else { return };
        let fence = self.newest_map().volumes.get(&volume);
        let stays = |(id, phase): (&SnapId, &SnapPhase)| (*phase != SnapPhase::Going).then_some(*id);
        let snapshots =
            fence.into_iter().flat_map(|fence| fence.snapshots.iter().filter_map(stays)).collect::<Vec<_>>();
        for snapshot in snapshots {
            let by = Some(snapshot_ref::By::Id(snapshot.0));
            let request = DeleteSnapshotRequest { mutation: None, snapshot: Some(SnapshotRef { by }) };
            self.keeper.call(&mut self.bus, Payload::DeleteSnapshot(request), Setup::Other);
        }
        if let Some(holder) = self.clients.iter_mut().find(|client| client.volume == Some(volume)) {
            holder.release(&mut self.bus);
        }
        let volume = Some(VolumeRef { by: Some(volume_ref::By::Id(volume.0)) });
        let request = DeleteVolumeRequest { volume, ..Default::default() };
        self.keeper.call(&mut self.bus, Payload::DeleteVolume(request), Setup::Delete);
    }
}
