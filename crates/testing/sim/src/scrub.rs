//! Orders scrubs as the metadata service would. At the end of every run, a scrub must find nothing on healthy disks.

use std::collections::BTreeSet;

use cairn_osd_core::Transaction;
use cairn_types::scrub::ScrubOutcome;
use cairn_types::{BLOCK_SIZE, ObjectId, OsdId, PgId};

use crate::bus::{Nanos, Node, SECOND};
use crate::check::Check;
use crate::world::World;

/// Timeout for scrubbing all PGs, in seconds.
const SCRUB_TIMEOUT_S: u64 = 60;

impl World {
    /// Scrubs every PG and returns the results. PGs that did not finish are missing from them.
    pub(crate) fn scrub(&mut self, deep: bool) -> Vec<ScrubOutcome> {
        let order = self.bus.now;
        for _ in 0..SCRUB_TIMEOUT_S {
            let done = self.outcomes(order).iter().map(|outcome| outcome.pg).collect::<BTreeSet<_>>();
            let pgs = self.newest_map().pgs.keys().copied().collect::<Vec<_>>();
            for pg in pgs.into_iter().filter(|pg| !done.contains(pg)) {
                self.order_scrub(pg, deep, order);
            }
            let limit = self.bus.now + SECOND;
            if self.until(limit, |world| world.outcomes(order).len() == world.newest_map().pgs.len())
                || self.failure.is_some()
            {
                break;
            }
        }
        let outcomes = self.outcomes(order).into_iter().cloned().collect();
        self.osds.iter_mut().for_each(|osd| osd.scrubbed.clear());
        outcomes
    }

    /// Starts a scrub during the fault phase. It is not awaited and need not finish.
    pub(crate) fn scrub_early(&mut self, deep: bool) {
        for pg in self.newest_map().pgs.keys().copied().collect::<Vec<_>>() {
            self.order_scrub(pg, deep, self.bus.now);
        }
    }

    /// Checks that finished scrubs did not mistake a concurrent write, recovery or deletion for damage.
    pub(crate) fn check_early_scrubs(&mut self) {
        let outcomes = self.osds.iter_mut().flat_map(|osd| std::mem::take(&mut osd.scrubbed)).collect::<Vec<_>>();
        for outcome in outcomes {
            self.bus.stats.sometimes("a scrub that began amid faults ends");
            let is_well = |id: &OsdId| self.osds.iter().any(|osd| osd.id() == Some(*id) && !osd.faulty);
            let damaged = outcome.damaged_count > 0 && self.rotten.is_none();
            if outcome.found.keys().any(is_well) || damaged || outcome.orphan_count > 0 {
                self.fail(Check::Replicas, |_| {
                    format!("a scrub during the fault phase found unexpected damage: {outcome:?}")
                });
            }
        }
    }

    /// Sends the scrub request to the PG's primary.
    fn order_scrub(&mut self, pg: PgId, deep: bool, order: Nanos) {
        for osd in self.osds.iter_mut().filter(|osd| !self.paused.contains_key(&Node::Osd(osd.index))) {
            osd.order_scrub(&mut self.bus, &self.directory, pg, deep, order);
        }
    }

    fn outcomes(&self, order: Nanos) -> Vec<&ScrubOutcome> {
        let mut all = self.osds.iter().flat_map(|osd| &osd.scrubbed).collect::<Vec<_>>();
        all.retain(|outcome| outcome.order == order);
        all.sort_by_key(|outcome| outcome.pg);
        all.dedup_by_key(|outcome| outcome.pg);
        all
    }

    /// Checks that scrubs finish, find bad copies only on faulty disks, repair all of them, and then find nothing.
    pub(crate) fn require_clean_scrubs(&mut self) {
        // Light, deep, and deep again: a repair may itself have gone astray on such a disk, once.
        for (round, deep) in [false, true, true, true].into_iter().enumerate() {
            let outcomes = self.scrub(deep);
            if outcomes.len() < self.newest_map().pgs.len() {
                return self.fail(Check::Liveness, |w| format!("a scrub did not end: {}", w.diagnostics()));
            }
            let faulty = self.osds.iter().filter(|osd| osd.faulty).filter_map(|osd| osd.id()).collect::<BTreeSet<_>>();
            let last = round == 3;
            let is_wrong = |outcome: &&ScrubOutcome| {
                let found = outcome.found.keys().any(|osd| last || !faulty.contains(osd));
                found || outcome.damaged_count > 0 || outcome.orphan_count > 0
            };
            if let Some(outcome) = outcomes.iter().find(is_wrong) {
                return self.fail(Check::Replicas, |_| format!("a scrub found unexpected damage: {outcome:?}"));
            }
            let found = outcomes.iter().flat_map(|outcome| outcome.found.values()).sum::<u64>();
            if found > 0 {
                self.bus.stats.sometimes("a scrub repairs");
            } else if deep {
                break;
            }
        }
    }
}

/// The blocks that a transaction overwrites for recovery or repair.
pub(crate) fn landed(transaction: &Transaction) -> Vec<(ObjectId, u32)> {
    let runs = transaction.content.iter().flat_map(|(object, runs)| runs.iter().map(move |run| (*object, run)));
    let blocks = runs.flat_map(|(object, run)| {
        (run.offset..run.offset + run.len).step_by(BLOCK_SIZE as usize).map(move |at| (object, at))
    });
    blocks.collect()
}
