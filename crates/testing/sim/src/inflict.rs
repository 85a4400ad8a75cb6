//! Injects faults into the world, and undoes them.

use cairn_proto::meta::change_placement_request::Change;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::{ChangePlacementRequest, DownEvidence, ReportDownRequest, SetOsdPlaced, SetPgs};
use cairn_types::map::PgConfig;
use cairn_types::{Incarnation, ObjectId, OsdId, PgId, PoolId, SnapId};

use crate::bus::{Event, MS, Nanos, NetworkFaults, Node, SECOND};
use crate::check::Check;
use crate::client::ClientHost;
use crate::faults::{self, Direction, DiskFault, Fault, Peers, Pick, Step, Trigger};
use crate::meta::MetaHost;
use crate::osd::OsdHost;
use crate::rng::Rng;
use crate::world::{BLOCKS_PER_OBJECT, PGS, Setup, World};

impl World {
    pub(crate) fn choose(&self, pick: Pick) -> usize {
        let map = self.newest_map();
        let config = |index: u32| map.pgs.get(&PgId { pool: PoolId(1), index });
        let id = match pick {
            Pick::Index(index) => return index,
            Pick::PrimaryOf(pg) => config(pg).and_then(|config| config.primary),
            Pick::ReplicaOf(pg) => {
                config(pg).and_then(|config| config.isr.iter().copied().find(|osd| Some(*osd) != config.primary))
            }
            Pick::HotPrimary(volume) => self.hot_group(volume).and_then(|config| config.primary),
            Pick::HotReplica(volume) => self.hot_group(volume).and_then(|config| {
                // Not always the same one.
                let others = config.isr.iter().copied().filter(|osd| Some(*osd) != config.primary).collect::<Vec<_>>();
                others.get((self.bus.now / SECOND) as usize % others.len().max(1)).copied()
            }),
            Pick::HotHeir(volume) => self.hot_group(volume).and_then(|config| {
                let heir = |osd: &&OsdId| config.isr.contains(osd) && Some(**osd) != config.primary;
                config.up.iter().chain(&config.isr).find(heir).copied()
            }),
            Pick::Source | Pick::Joiner => None,
        };
        id.and_then(|id| self.directory.index.get(&id).copied()).unwrap_or(0)
    }

    fn hot_group(&self, volume: usize) -> Option<&PgConfig> {
        self.newest_map().pgs.get(&self.hot_pg(volume)?)
    }

    /// The hot PG of a volume, which gets most of its I/O.
    fn hot_pg(&self, volume: usize) -> Option<PgId> {
        let block = *self.profile.hot.first()?;
        let volume = *self.volumes.get(&volume)?;
        let (pool, index) = (PoolId(1), block / BLOCKS_PER_OBJECT);
        let object = ObjectId { pool, volume, index, snapshot: SnapId::HEAD };
        self.newest_map().pg_of(pool, object.hash()).map(|(pg, _)| pg)
    }

    pub(crate) fn inflict(&mut self, fault: Fault) {
        if self.healed {
            return;
        }
        if self.is_replacing_disk() && !matches!(fault, Fault::Steal { .. } | Fault::Renew { .. }) {
            self.bus.after(300 * MS, Event::Fault(fault));
            return;
        }
        self.bus.say(|| format!("fault: {fault:?}"));
        if !matches!(fault, Fault::Lose { .. } | Fault::Disk { .. } | Fault::Swap { .. } | Fault::When { .. }) {
            *self.bus.stats.faults.entry(fault.kind()).or_default() += 1;
        }
        match fault {
            Fault::Kill { osd, power, back, exited } => {
                let index = self.choose(osd);
                self.kill_osd(index, power, back, exited);
            }
            Fault::Pause { osd, lasts } => {
                let index = self.choose(osd);
                self.pause(Node::Osd(index), lasts);
            }
            Fault::GiveUp { osd } => self.give_up(self.choose(osd)),
            Fault::PauseClient { client, lasts } => self.pause(Node::Client(client), lasts),
            Fault::PauseMember { leader, member, lasts } => {
                let leading = self.metas.iter().position(MetaHost::leads).filter(|_| leader);
                self.pause(Node::Meta(leading.unwrap_or(member)), lasts);
            }
            Fault::KillMember { leader, member, at, back } => {
                let leading = self.metas.iter().position(MetaHost::leads).filter(|_| leader);
                let index = leading.unwrap_or(member);
                if at == Step::Now {
                    self.paused.remove(&Node::Meta(index));
                }
                self.metas[index].doom(&mut self.bus, at, back);
            }
            Fault::Isolate { osd, with, from, direction, lasts } => {
                let index = self.choose(osd);
                let fault = Fault::Isolate { osd: Pick::Index(index), with, from, direction, lasts };
                self.cut(&fault, true);
                self.bus.after(lasts, Event::Undo(fault));
            }
            Fault::Lag { osd, from, direction, delay, lasts } => {
                let fault = Fault::Lag { osd: Pick::Index(self.choose(osd)), from, direction, delay, lasts };
                self.slow_down(&fault, delay);
                self.calm_from = self.calm_from.max(self.bus.now + lasts + delay + 2 * SECOND);
                self.bus.after(lasts, Event::Undo(fault));
            }
            Fault::When { moment, volume, then } => self.pending_triggers.push((moment, volume, *then)),
            Fault::SplitMembers { lasts, .. } => {
                self.cut(&fault, true);
                self.bus.after(lasts, Event::Undo(fault));
            }
            Fault::SlowDisk { osd, delay, lasts } => {
                let index = self.choose(osd);
                self.osds[index].disk_delay = delay;
                self.bus.after(lasts, Event::Undo(Fault::SlowDisk { osd: Pick::Index(index), delay, lasts }));
            }
            Fault::Weather { drop, twice, reorder, delay, delay_max, lasts } => {
                self.bus.network_faults = NetworkFaults { drop, twice, reorder, delay, delay_max };
                self.calm_from = self.calm_from.max(self.bus.now + lasts + delay_max + 2 * SECOND);
                self.bus.after(lasts, Event::Undo(fault));
            }
            Fault::Steal { volume, shared } => {
                let all = &self.clients[..self.options.clients];
                let free = all.iter().position(ClientHost::is_detached);
                if let (Some(client), Some(volume)) = (free, self.volumes.get(&volume)) {
                    self.clients[client].take(&mut self.bus, *volume, shared);
                }
            }
            Fault::Split => {
                let set = SetPgs { pool: "pool".to_owned(), pgs: PGS * 2 };
                let change = ChangePlacementRequest { change: Some(Change::SetPgs(set)), ..Default::default() };
                self.keeper.call(&mut self.bus, Payload::ChangePlacement(change), Setup::Other);
            }
            Fault::Renew { client } => self.clients[client].renew(&mut self.bus),
            Fault::StaleContext { client } => self.clients[client].begin_stale_writes(self.bus.now),
            Fault::Lose { osd } => {
                let index = self.choose(osd);
                // One other in-sync member is enough, even if no PG has a spare copy.
                if self.is_spare(index, 2) {
                    self.lose(index);
                } else {
                    // Retry once the cluster is healthy.
                    self.bus.after(300 * MS, Event::Fault(Fault::Lose { osd }));
                }
            }
            Fault::Disk { osd, what } => {
                let index = self.choose(osd);
                self.inject_disk_fault(index, what);
            }
            Fault::Refuse { osd } => {
                let peer = Node::Osd(self.choose(osd));
                self.bus.forge_refusal(peer);
            }
            Fault::Swap { one, other } => self.swap(one, other),
            Fault::Drift { osd, rate } => {
                let (index, now) = (self.choose(osd), self.bus.now);
                self.osds[index].drift(now, rate);
            }
            Fault::Jump { osd, seconds } => {
                let index = self.choose(osd);
                self.osds[index].jump(seconds);
            }
            Fault::Scrub { deep } => self.scrub_early(deep),
            Fault::Move(change) => self.move_data(&change),
            Fault::Blackout { back } => {
                for index in 0..self.osds.len() {
                    let later = back + self.bus.rng.below(SECOND);
                    self.kill_osd(index, true, later, None);
                }
            }
        }
    }

    /// Whether a lost disk has not yet been replaced in every in-sync set. Another failure now could leave a PG with one
    /// copy, which only an administrator may declare authoritative.
    pub(crate) fn is_replacing_disk(&mut self) -> bool {
        if self.bus.now < self.doubtful {
            return true;
        }
        let Some(id) = self.losing else { return false };
        let counts = self.newest_map().pgs.values().any(|config| config.isr.contains(&id));
        if !counts {
            self.losing = None;
        }
        counts
    }

    /// Whether the disk is expendable: the cluster is healthy, and each of its PGs has `copies` copies.
    fn is_spare(&self, index: usize, copies: usize) -> bool {
        let Some(id) = self.osds[index].id() else { return false };
        let map = self.newest_map();
        // A copy with bad blocks does not count, since only the other copies may have their data.
        let faulty = |osd: &OsdId| self.osds.iter().any(|host| host.id() == Some(*osd) && host.faulty);
        let copies_of = |config: &PgConfig| config.isr.iter().filter(|osd| **osd == id || !faulty(osd)).count();
        let rich = |config: &PgConfig| !config.isr.contains(&id) || copies_of(config) >= copies;
        let works = |osd: &OsdHost| osd.alive && osd.disk_delay == 0;
        let well = self.osds.iter().all(works) && self.paused.is_empty();
        let well = well && !self.bus.any_cut() && self.bus.now >= self.calm_from;
        well && self.metas.iter().all(MetaHost::is_alive) && map.pgs.values().all(rich)
    }

    /// Injects a disk fault that the other copies can repair. Only one disk per run gets bad blocks, and a fault that may
    /// cost a whole disk waits until every PG has a spare copy.
    fn inject_disk_fault(&mut self, index: usize, what: DiskFault) {
        let fault = Fault::Disk { osd: Pick::Index(index), what };
        let mut rng = self.bus.rng.fork(77);
        match what {
            DiskFault::Rot(_) | DiskFault::Unreadable(_) | DiskFault::Misdirected | DiskFault::Dropped => {
                let index = *self.rotten.get_or_insert(index);
                self.osds[index].faulty = true;
                self.osds[index].medium.inject_disk_fault(what, &mut rng);
            }
            DiskFault::WriteError | DiskFault::SyncError => {
                // An OSD that has not opened its store yet would conclude that the disk is unusable.
                if !self.osds[index].alive || self.osds[index].core.is_none() {
                    return;
                }
                self.osds[index].expects_failure = true;
                self.osds[index].medium.inject_disk_fault(what, &mut rng);
            }
            DiskFault::Full(lasts) | DiskFault::Crowded(lasts) => {
                self.osds[index].medium.inject_disk_fault(what, &mut rng);
                self.bus.after(lasts, Event::Undo(fault.clone()));
            }
            DiskFault::Garbled if !self.is_spare(index, self.options.min_size as usize + 1) => {
                return self.bus.after(300 * MS, Event::Fault(fault));
            }
            DiskFault::Garbled => self.garble(index, &mut rng),
            DiskFault::RolledBack(age) if age > 0 => {
                self.images.insert(index, self.osds[index].image());
                let again = Fault::Disk { osd: Pick::Index(index), what: DiskFault::RolledBack(0) };
                self.bus.after(age, Event::Fault(again));
                return;
            }
            DiskFault::RottenLog | DiskFault::RolledBack(_) => {
                if !self.is_spare(index, self.options.min_size as usize + 1) {
                    return;
                }
                let back = self.bus.rng.between(200 * MS, 2 * SECOND);
                self.kill_osd(index, false, back, Some(0));
                self.suspect.insert(index);
                self.osds[index].faulty = true;
                self.doubtful = self.bus.now + back + 4 * SECOND;
                match self.images.remove(&index) {
                    Some(image) if what != DiskFault::RottenLog => self.osds[index].restore(&image),
                    _ => self.osds[index].medium.inject_disk_fault(what, &mut rng),
                }
            }
        }
        *self.bus.stats.faults.entry(fault.kind()).or_default() += 1;
    }

    /// Restarts an OSD with garbled records. The restart mostly goes unnoticed, so it stays in sync or even primary.
    fn garble(&mut self, index: usize, rng: &mut Rng) {
        let (osd, lasts) = (Pick::Index(index), rng.between(10 * MS, 150 * MS));
        if rng.chance(700) {
            self.inflict(Fault::Isolate { osd, with: None, from: Peers::Everybody, direction: Direction::Both, lasts });
        }
        self.kill_osd(index, false, lasts, None);
        self.osds[index].faulty = true;
        self.osds[index].medium.inject_disk_fault(DiskFault::Garbled, rng);
        self.doubtful = self.bus.now + 4 * SECOND;
    }

    fn give_up(&mut self, index: usize) {
        if self.osds[index].core.is_some() && !self.paused.contains_key(&Node::Osd(index)) {
            self.pause(Node::Osd(index), self.options.safety);
            self.given_up = Some(index);
            self.bus.after(3 * SECOND, Event::Undo(Fault::GiveUp { osd: Pick::Index(index) }));
        }
    }

    /// Resumes the OSD once the map declares it dead. Leases of dead OSDs are not waited out, so it must get none before then.
    fn wake_when_dead(&mut self, index: usize) {
        let Some(id) = self.osds[index].id().filter(|_| self.given_up == Some(index)) else { return };
        let incarnation = self.osds[index].incarnation();
        if self.newest_map().is_dead(id, Incarnation(incarnation)) {
            return self.resume(Node::Osd(index));
        }
        self.report_exit(id, incarnation);
        self.bus.after(300 * MS, Event::Undo(Fault::GiveUp { osd: Pick::Index(index) }));
    }

    /// A disk that cannot be opened, or that the metadata service refuses, is wiped and joins as a new one.
    pub(crate) fn give_up_disk(&mut self, index: usize, why: &str) {
        if !self.suspect.remove(&index) {
            return self.fail(Check::Store, |_| format!("osd {index}: {why}"));
        }
        self.bus.stats.sometimes("a damaged or rolled-back disk is refused");
        self.lose(index);
    }

    fn swap(&mut self, one: usize, other: usize) {
        if one == other || !self.osds[one].alive || !self.osds[other].alive {
            return;
        }
        *self.bus.stats.faults.entry("swapped disks").or_default() += 1;
        for index in [one, other] {
            let back = self.bus.rng.between(300 * MS, 2 * SECOND);
            self.kill_osd(index, true, back, Some(0));
            self.epochs.forget(Node::Osd(index));
        }
        let (low, high) = self.osds.split_at_mut(one.max(other));
        low[one.min(other)].swap_disks(&mut high[0]);
        self.rotten = self.rotten.map(|index| match index {
            _ if index == one => other,
            _ if index == other => one,
            _ => index,
        });
        for (index, lone) in [(one, other), (other, one)] {
            if self.suspect.contains(&index) && !self.suspect.contains(&lone) {
                self.suspect.insert(lone);
            }
        }
    }

    fn lose(&mut self, index: usize) {
        // What the disk calls itself may be what it was before it was rolled back; the map knows it by its uuid.
        let known = self.newest_map().osds.values().find(|osd| osd.uuid.as_u128() == self.osds[index].uuid);
        let Some(id) = known.map(|osd| osd.id).or(self.osds[index].id()) else { return };
        *self.bus.stats.faults.entry("loss of a disk").or_default() += 1;
        self.bus.say(|| format!("osd {index} ({id}) loses its disk"));
        self.kill_osd(index, true, 2 * SECOND, Some(0));
        // Data flushed to this disk counted as durable until now.
        self.lost.insert(id, self.osds[index].synced.clone());
        self.losing = Some(id);
        let mut rng = self.bus.rng.fork(99);
        self.osds[index].replace_disk(&mut rng, self.options.model);
        self.epochs.forget(Node::Osd(index));
        let request = SetOsdPlaced { id: id.0, placed: false, weight: None };
        self.keeper.call(&mut self.bus, Payload::SetOsdPlaced(request), Setup::Other);
    }

    pub(crate) fn kill_osd(&mut self, index: usize, power: bool, back: Nanos, exited: Option<Nanos>) {
        if !self.osds[index].alive {
            return;
        }
        self.bus.say(|| format!("osd {index} dies"));
        self.paused.remove(&Node::Osd(index));
        self.given_up.take_if(|osd| *osd == index);
        let (id, incarnation) = (self.osds[index].id(), self.osds[index].incarnation());
        let registered = self.osds[index].core.is_some();
        self.osds[index].kill(&mut self.bus, power);
        self.epochs.restart(Node::Osd(index));
        self.bus.after(back, Event::Restart(Node::Osd(index)));
        if let (Some(_), Some(id), true) = (exited, id, registered) {
            self.report_exit(id, incarnation);
        }
    }

    fn report_exit(&mut self, id: OsdId, incarnation: u64) {
        let request = ReportDownRequest {
            mutation: None,
            reporter: None,
            osd: id.0,
            incarnation,
            evidence: DownEvidence::Exited.into(),
        };
        self.keeper.call(&mut self.bus, Payload::ReportDown(request), Setup::Other);
    }

    /// Injects the faults that were waiting for this event.
    pub(crate) fn fire_triggers(&mut self, moment: Trigger, pg: PgId, source: usize, joiner: OsdId) {
        let Some(joiner) = self.directory.index.get(&joiner).copied() else { return };
        for (awaited, volume, fault) in std::mem::take(&mut self.pending_triggers) {
            if awaited == moment && self.hot_pg(volume) == Some(pg) {
                self.bus.after(0, Event::Fault(fault.aimed(source, joiner)));
            } else {
                self.pending_triggers.push((awaited, volume, fault));
            }
        }
    }

    fn slow_down(&mut self, fault: &Fault, delay: Nanos) {
        let Fault::Lag { osd: Pick::Index(index), from, direction, .. } = fault else { return };
        let me = Node::Osd(*index);
        for other in self.others(*from, *index) {
            if *direction != Direction::Outbound {
                self.bus.lag(other, me, delay);
            }
            if *direction != Direction::Inbound {
                self.bus.lag(me, other, delay);
            }
        }
    }

    fn others(&self, peers: Peers, index: usize) -> Vec<Node> {
        faults::others(peers, index, self.options.osds, self.options.members, self.options.clients)
    }

    fn cut(&mut self, fault: &Fault, on: bool) {
        let pairs = match fault {
            Fault::Isolate { osd: Pick::Index(index), with, from, direction, .. } => {
                let others = self.others(*from, *index);
                let group = [Some(Node::Osd(*index)), with.map(Node::Client)];
                let outside = |node: &Node| !group.contains(&Some(*node));
                let others = others.into_iter().filter(outside).collect::<Vec<_>>();
                let pairs = group.iter().flatten().flat_map(|me| others.iter().map(|other| (*me, *other, *direction)));
                pairs.collect::<Vec<_>>()
            }
            Fault::SplitMembers { one, other, direction, .. } => {
                vec![(Node::Meta(*one), Node::Meta(*other), *direction)]
            }
            _ => Vec::new(),
        };
        for (me, other, direction) in pairs {
            let directions = match direction {
                Direction::Both => vec![(me, other), (other, me)],
                Direction::Inbound => vec![(other, me)],
                Direction::Outbound => vec![(me, other)],
            };
            for (from, to) in directions {
                if on { self.bus.cut(from, to) } else { self.bus.uncut(from, to) }
            }
        }
    }

    pub(crate) fn undo(&mut self, fault: &Fault) {
        if self.healed {
            return;
        }
        match fault {
            Fault::Isolate { .. } | Fault::SplitMembers { .. } => self.cut(fault, false),
            Fault::GiveUp { osd: Pick::Index(index) } => self.wake_when_dead(*index),
            Fault::Lag { .. } => self.slow_down(fault, 0),
            Fault::SlowDisk { osd: Pick::Index(index), .. } => self.osds[*index].disk_delay = 0,
            Fault::Weather { .. } => self.bus.network_faults = NetworkFaults::default(),
            Fault::Disk { osd: Pick::Index(index), .. } => self.osds[*index].medium.clear_disk_full(),
            _ => {}
        }
    }

    pub(crate) fn restart(&mut self, node: Node) {
        match node {
            Node::Osd(index) if !self.osds[index].alive => {
                self.osds[index].start(&mut self.bus, self.options.members);
            }
            Node::Meta(index) if !self.metas[index].is_alive() => self.metas[index].start(&mut self.bus),
            _ => {}
        }
    }

    fn pause(&mut self, node: Node, lasts: Nanos) {
        if self.bus.boot(node).is_some() && !self.paused.contains_key(&node) {
            self.bus.say(|| format!("{node:?} is paused"));
            self.paused.insert(node, Vec::new());
            self.bus.after(lasts, Event::Resume(node));
        }
    }

    pub(crate) fn resume(&mut self, node: Node) {
        let Some(inbox) = self.paused.remove(&node) else { return };
        self.bus.say(|| format!("{node:?} resumes"));
        self.given_up.take_if(|osd| Node::Osd(*osd) == node);
        match node {
            Node::Meta(index) => self.metas[index].handle_pause(),
            Node::Client(index) => self.clients[index].handle_pause(self.bus.now),
            Node::Osd(_) | Node::Keeper => {}
        }
        inbox.into_iter().for_each(|event| self.handle(event));
    }

    pub(crate) fn heal(&mut self) {
        self.bus.say(|| "everything is healed".to_owned());
        self.healed = true;
        self.bus.uncut_all();
        // Snapshot activity must stop, or some snapshots would always be in progress.
        self.clients.iter_mut().for_each(|client| client.profile.snapshots = 0);
        for index in 0..self.metas.len() {
            self.restart(Node::Meta(index));
        }
        for index in 0..self.osds.len() {
            self.osds[index].disk_delay = 0;
            self.osds[index].medium.clear_disk_full();
            self.restart(Node::Osd(index));
        }
        for node in self.paused.keys().copied().collect::<Vec<_>>() {
            self.resume(node);
        }
    }
}
