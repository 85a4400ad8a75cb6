//! Extra activity in a random run, on top of its fault plan: PG splits, data moves and scrubs by an administrator, a tenant,
//! and two rare faults. Each occurs in a fraction of runs and has its own random stream, so it does not perturb the others. A
//! run with too few operations or faults is extended.

use crate::bus::{Event, MS, Nanos, SECOND};
use crate::client::ClientHost;
use crate::faults::{Direction, DiskFault, Fault, Peers, Pick};
use crate::rebalance::Move;
use crate::report::Effort;
use crate::rng::Rng;
use crate::security::Security;
use crate::tenant::Tenant;
use crate::world::{PGS, World};

impl World {
    /// Schedules all extra activity between `start` and `end`.
    pub(crate) fn draw_extras(&mut self, seed: u64, start: Nanos, end: Nanos) {
        self.draw_split(seed, start, end);
        self.draw_moves(seed, start, end);
        self.draw_rare(seed, start, end);
        let mut dice = Rng::new(seed).fork(7);
        for _ in 0..if dice.chance(120) { 3 } else { 0 } {
            self.bus.at(dice.between(start, end), Event::Fault(Fault::Scrub { deep: dice.chance(600) }));
        }
        let mut dice = Rng::new(seed).fork(8);
        // Its moves and clones are where access control and encryption are most likely to fail.
        if dice.chance(if self.profile.security == Security::Off { 150 } else { 400 }) {
            let mut client = ClientHost::new(self.clients.len(), self.options.members, self.profile.clone());
            client.tenant = Some(Tenant::new(dice, client.index, &self.options, &self.profile));
            client.start(&mut self.bus);
            self.clients.push(client);
        }
    }

    fn draw_split(&mut self, seed: u64, start: Nanos, end: Nanos) {
        let mut dice = Rng::new(seed).fork(5);
        if dice.below(3) == 0 {
            let at = dice.between(start, end);
            self.bus.at(at, Event::Fault(Fault::Split));
            if dice.chance(500) {
                // One OSD misses the split, and has less or more data than the others by then.
                let (before, lasts) = (dice.between(20 * MS, 3 * SECOND), dice.between(3 * SECOND, 9 * SECOND));
                let osd = if dice.chance(500) { Pick::HotReplica(0) } else { Pick::HotPrimary(0) };
                let direction = *dice.pick(&[Direction::Both, Direction::Outbound]);
                let cut = Fault::Isolate { osd, with: None, from: Peers::Everybody, direction, lasts };
                self.bus.at(at.saturating_sub(before).max(start), Event::Fault(cut));
            }
        }
    }

    /// Schedules the rare faults, early enough to finish before the cluster is healed.
    fn draw_rare(&mut self, seed: u64, start: Nanos, end: Nanos) {
        let mut dice = Rng::new(seed).fork(9);
        if dice.chance(80) {
            let osd = *dice.pick(&[Pick::HotPrimary(0), Pick::HotPrimary(1), Pick::HotReplica(0), Pick::HotHeir(1)]);
            let fault =
                if dice.chance(600) { Fault::Disk { osd, what: DiskFault::Garbled } } else { Fault::GiveUp { osd } };
            self.bus.at(dice.between(start, (start + end) / 2), Event::Fault(fault));
        }
    }

    /// Schedules data moves. They affect one OSD only, so that enough OSDs remain for every copy.
    fn draw_moves(&mut self, seed: u64, start: Nanos, end: Nanos) {
        let mut dice = Rng::new(seed).fork(6);
        if !dice.chance(120) {
            return;
        }
        let osd = Pick::Index(dice.below(self.options.osds as u64) as usize);
        let weigh = Move::Weigh(osd, 1 << dice.between(13, 18));
        let moves = if dice.chance(600) { [Move::Out(osd), Move::In(osd)] } else { [weigh, Move::Balance] };
        let mut at = dice.between(start, end);
        for change in moves {
            self.bus.at(at, Event::Fault(Fault::Move(change)));
            at += dice.between(50 * MS, 6 * SECOND);
        }
    }

    /// Adds faults if the run had too few: safety limits may have suppressed some, and a script may have caused no failover.
    pub(crate) fn make_up_faults(&mut self) {
        let enough = |world: &Self| {
            let effort = world.bus.stats.effort();
            effort.faults >= Effort::LEAST.faults && effort.failovers >= Effort::LEAST.failovers
        };
        for round in 0..4 * PGS {
            if enough(self) || self.failure.is_some() {
                return;
            }
            let osd = Pick::PrimaryOf(round % PGS);
            self.inflict(Fault::Kill { osd, power: true, back: SECOND, exited: Some(5 * MS) });
            self.until(self.bus.now + 2 * SECOND, enough);
        }
    }

    /// Extends the run if clients were stalled for most of it. The reads of the final sweep count as operations.
    pub(crate) fn make_up_operations(&mut self) {
        let enough = |world: &Self| {
            let last = world.clients.iter().filter(|client| !client.views).map(ClientHost::blocks).sum::<u64>();
            world.bus.stats.ops + last >= Effort::LEAST.operations
        };
        if !enough(self) {
            self.until(self.bus.now + self.options.liveness, enough);
        }
    }
}
