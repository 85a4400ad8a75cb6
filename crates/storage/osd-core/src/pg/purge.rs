//! Volume deletion. The primary scans the PG in key order and removes the deleted volume's objects as ordinary log entries.
//! It reports the PG as purged once all removals are committed. While clients are active, each page waits for the throttle,
//! and its removals delay the next page.

use std::collections::BTreeMap;

use cairn_types::peer::{EntryOp, Logged, ObjectKey};
use cairn_types::{BLOCK_SIZE, ObjectId, VolumeId};

use super::order::Primary;
use super::{Ctx, ListFor, Pg};
use crate::Time;
use crate::output::Output;

/// The report is repeated if the map does not reflect it within this time.
const REPORT_MS: u64 = 5000;
/// A removal changes only index rows. For the throttle, this many count as much as copying one object.
const REMOVALS_PER_COPY: u32 = 64;

/// How far the scan for one deleted volume's objects has come.
#[derive(Debug)]
enum Walk {
    /// Waits for the listing of this number.
    Listing { number: u64 },
    /// Continues after this object once this position is committed.
    After { key: Option<ObjectKey>, committed: u64 },
    /// All removals are in the log, up to this position.
    End { committed: u64 },
}

/// A primary's progress in purging deleted volumes.
#[derive(Debug, Default)]
pub(super) struct Purge {
    walk: Option<(VolumeId, Walk)>,
    reported: BTreeMap<VolumeId, Time>,
}

impl Pg {
    /// Advances the purge.
    pub(super) fn advance_purge(&mut self, ctx: &mut Ctx<'_>) {
        let at_rest = |purge: &Purge| purge.walk.is_none() && purge.reported.is_empty();
        if ctx.cleanup.for_pool(self.id.pool).is_none() && self.primary.as_ref().is_some_and(|p| at_rest(&p.purge)) {
            return;
        }
        let (pool, commit, held) = (self.id.pool, self.log.commit(), self.is_held());
        let (cost, bound_ms) = (self.removal_bytes(), ctx.map.settings.client_latency_ms);
        let Some(primary) = &mut self.primary else { return };
        if !primary.is_active() || primary.cut_above.is_some() || held || primary.is_quiesced() {
            return;
        }
        let purge = &mut primary.purge;
        if purge.walk.is_none() {
            let wanted = ctx.cleanup.for_pool(pool).into_iter().flat_map(|work| &work.purging).copied();
            purge.reported.retain(|volume, _| ctx.map.volumes.contains_key(volume));
            let due =
                |volume: &VolumeId| purge.reported.get(volume).is_none_or(|at| ctx.now.ms_since(*at) >= REPORT_MS);
            purge.walk = wanted.into_iter().find(due).map(|volume| (volume, Walk::After { key: None, committed: 0 }));
        }
        match &mut purge.walk {
            Some((_, walk @ Walk::After { .. })) => {
                let Walk::After { key, committed } = *walk else { return };
                if committed <= commit && ctx.out.throttle.take_spare(ctx.now, cost, bound_ms).is_ok() {
                    let number = ctx.next_attempt();
                    *walk = Walk::Listing { number };
                    ctx.out.list(self.id, key, ctx.own.page, ListFor::Purge { number });
                }
            }
            Some((volume, Walk::End { committed })) if *committed <= commit => {
                let interval = self.config.interval;
                let report = Output::ReportPurged { volume: *volume, pg: self.id, snapshots: Vec::new(), interval };
                ctx.out.push(report);
                purge.reported.insert(*volume, ctx.now);
                purge.walk = None;
            }
            Some((_, Walk::Listing { .. } | Walk::End { .. })) | None => {}
        }
    }

    /// The throttle cost of one removal, or of listing one page.
    fn removal_bytes(&self) -> u32 {
        (self.object_size / REMOVALS_PER_COPY).max(BLOCK_SIZE)
    }

    /// Handles one page of the PG's objects, in key order.
    pub(super) fn purge_listed(&mut self, ctx: &mut Ctx<'_>, number: u64, objects: Vec<ObjectId>) {
        let may = |primary: &Primary| primary.is_active() && primary.cut_above.is_none() && !primary.is_quiesced();
        let active = self.primary.as_deref().is_some_and(may) && !self.is_held();
        let walk = self.primary.as_ref().and_then(|primary| primary.purge.walk.as_ref());
        let Some((volume, Walk::Listing { number: awaited })) = walk else { return };
        if *awaited != number {
            return;
        }
        let volume = *volume;
        if !active {
            self.primary.as_mut().expect("seen above").purge.walk = None;
            return;
        }
        let last = objects.last().copied().map(ObjectKey::new);
        let at_end = objects.len() < ctx.own.page;
        for object in objects.into_iter().filter(|object| object.volume == volume) {
            ctx.out.throttle.charge(self.removal_bytes());
            let entry = self.next_entry(ctx, EntryOp::Remove { object });
            self.append(ctx, vec![Logged { entry, data: bytes::Bytes::new() }]);
        }
        let committed = self.log.end().seq();
        let walk = if at_end { Walk::End { committed } } else { Walk::After { key: last, committed } };
        self.primary.as_mut().expect("seen above").purge.walk = Some((volume, walk));
    }
}
