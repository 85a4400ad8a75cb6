//! The rules for changing a placement group's configuration.
//!
//! A configuration changes in four ways, each raising its version `c` by one:
//! - Its primary proposes a change by compare-and-swap ([`check_change`]). Members join the in-sync set only from `acting`. Slow
//!   members leave it, but never so that fewer than the pool's `min_size` remain. Only members that are down and out may
//!   leave below that, if the primary cannot continue otherwise. Such a PG serves no I/O until others have joined.
//! - An OSD fails ([`without`]). It leaves every set, but the in-sync set only if `min_size` allows. A new primary always
//!   comes from the in-sync set.
//! - An OSD returns ([`elect`]). It becomes the primary of each PG in which it is in sync and no in-sync member was up.
//! - An administrator declares all in-sync members lost. The best remaining copy becomes the in-sync set (`lost`).
//!
//! These rules do not add a returned OSD back. Only the primary knows whether its log and dirty maps reach back far enough,
//! so the primary proposes the OSD as `acting` (catch-up) or as `backfill` (full copy). `up`, the result of placement, is
//! advice to the primary: it changes without a new `c`, and an OSD may join a set only while it is in `up`. Concurrent
//! backfills are limited at both ends (`backfills`).
//!
//! Invariants: the in-sync set is never empty, and a member whose disk may come back never leaves it below `min_size`;
//! `acting` contains the in-sync set; the primary is in it; `interval` is the `c` at which the current primary started.

use std::collections::BTreeSet;

use cairn_proto::meta::{ChangePgsReply, ChangePgsRequest, PgChange, PgOutcome};
use cairn_types::map::{ClusterMap, PgConfig};
use cairn_types::{Incarnation, OsdId, PgId};

use crate::backfills;
use crate::machine::{ApplyCtx, Machine};
use crate::planted::{Bug, planted};
use crate::refusal::{Outcome, Refusal};

/// Whether an OSD is serving, as far as is known.
pub(crate) fn is_up(map: &ClusterMap, osd: OsdId) -> bool {
    map.osds.get(&osd).is_some_and(|o| o.up && o.incarnation > o.dead_through)
}

/// Validates a primary's proposal. Returns the next configuration, or the reason for refusing it.
pub(crate) fn check_change(
    map: &ClusterMap,
    now: &PgConfig,
    min_size: u32,
    reporter: OsdId,
    change: &PgChange,
) -> Result<PgConfig, String> {
    if now.c.0 != change.expect_c {
        return Err(format!("the configuration is {} and not c{}", now.c, change.expect_c));
    }
    if now.primary != Some(reporter) {
        let primary = now.primary.map_or("nobody".to_owned(), |osd| osd.to_string());
        return Err(format!("only the primary may propose, and that is {primary}, not {reporter}"));
    }
    let isr = distinct("the in-sync set", &change.isr)?;
    let acting = distinct("the acting set", &change.acting)?;
    let backfill = distinct("the backfill set", &change.backfill)?;
    let has = |set: &[OsdId], osd: &OsdId| set.contains(osd);

    if isr.is_empty() {
        return Err("the in-sync set would be empty".to_owned());
    }
    let needed = now.isr.iter().find(|osd| !has(&isr, osd) && !map.is_gone(**osd));
    if let Some(osd) = needed.filter(|_| (isr.len() as u32) < min_size) {
        let proposed_len = isr.len();
        return Err(format!(
            "the in-sync set would have {proposed_len} of at least {min_size} members; \
             without {osd}, which is not out for good, no write may be acknowledged"
        ));
    }
    if let Some(osd) = isr.iter().find(|osd| !has(&now.isr, osd) && !has(&now.acting, osd)) {
        return Err(format!("{osd} cannot join the in-sync set: it is not catching up (not in the acting set)"));
    }
    if let Some(osd) = isr.iter().find(|osd| !has(&acting, osd)) {
        return Err(format!("{osd} is in the in-sync set and must be in the acting set"));
    }
    if let Some(osd) = backfill.iter().find(|osd| has(&acting, osd)) {
        return Err(format!("{osd} cannot be in the acting set and backfilled at once"));
    }
    let known = |osd: &OsdId| has(&now.acting, osd) || has(&now.backfill, osd);
    for osd in acting.iter().chain(&backfill).filter(|osd| !known(osd)) {
        if !has(&now.up, osd) {
            return Err(format!("{osd} cannot join: placement does not want this group on it"));
        }
        if !is_up(map, *osd) {
            return Err(format!("{osd} cannot join: it is down"));
        }
    }
    if let Some(osd) = isr.iter().find(|osd| !has(&now.isr, osd) && !is_up(map, **osd)) {
        return Err(format!("{osd} cannot join the in-sync set: it is down"));
    }
    let primary = change.primary.map_or(reporter, OsdId);
    if !has(&isr, &primary) || !is_up(map, primary) {
        return Err(format!("{primary} cannot be the primary: it must be up and in the in-sync set"));
    }
    let c = now.c.next();
    let interval = if primary == reporter { now.interval } else { c };
    Ok(PgConfig { c, interval, primary: Some(primary), isr, acting, backfill, ..now.clone() })
}

fn distinct(what: &str, osds: &[u32]) -> Result<Vec<OsdId>, String> {
    match osds.iter().collect::<BTreeSet<_>>().len() == osds.len() {
        true => Ok(osds.iter().copied().map(OsdId).collect()),
        false => Err(format!("{what} names an OSD twice")),
    }
}

/// The next primary: the first in-sync member in placement order that is up. `avoid` is chosen only as the last resort.
pub(crate) fn elect(map: &ClusterMap, pg: &PgConfig, avoid: Option<OsdId>) -> Option<OsdId> {
    let may_lead = |osd: &OsdId| pg.isr.contains(osd) || planted(Bug::ElectAnybody);
    let ranked = || pg.up.iter().chain(&pg.acting).filter(|osd| may_lead(osd) && is_up(map, **osd));
    ranked().find(|osd| Some(**osd) != avoid).or_else(|| ranked().next()).copied()
}

/// The configuration after `osd` is gone (the map already says so if it is down), or `None` when nothing changes.
pub(crate) fn without(map: &ClusterMap, now: &PgConfig, min_size: u32, osd: OsdId) -> Option<PgConfig> {
    let mut next = now.clone();
    next.backfill.retain(|member| *member != osd);
    let in_sync = now.isr.contains(&osd);
    if !in_sync || now.isr.len() as u32 > min_size.max(1) {
        next.isr.retain(|member| *member != osd);
        next.acting.retain(|member| *member != osd);
    }
    if now.primary == Some(osd) || now.primary.is_none() {
        next.primary = elect(map, &next, Some(osd));
    }
    renewed(now, next)
}

/// Raises `c` if anything changed, and begins a new interval if the primary did.
fn renewed(now: &PgConfig, mut next: PgConfig) -> Option<PgConfig> {
    if next == *now {
        return None;
    }
    next.c = now.c.next();
    if next.primary != now.primary {
        next.interval = next.c;
    }
    Some(next)
}

impl Machine {
    pub(crate) fn change_pgs(&mut self, ctx: &mut ApplyCtx<'_>, request: ChangePgsRequest) -> Outcome<ChangePgsReply> {
        let reporter = OsdId(request.reporter);
        self.check_alive(reporter, Incarnation(request.incarnation))?;
        self.confirm(ctx, reporter);
        let mut outcomes = Vec::with_capacity(request.changes.len());
        let before = self.map.pgs.len();
        for change in request.changes {
            outcomes.push(self.change_pg(ctx, reporter, change));
        }
        if self.map.pgs.len() != before {
            self.update_pg_counts(ctx);
            let split = ctx.touched.pgs.clone();
            self.place_some(ctx, |id| split.contains(id));
        }
        let applied = outcomes.iter().any(|outcome| outcome.applied);
        let epoch = if applied { self.coming_epoch() } else { self.map.epoch };
        Ok(ChangePgsReply { epoch: epoch.0, outcomes })
    }

    fn change_pg(&mut self, ctx: &mut ApplyCtx<'_>, reporter: OsdId, change: PgChange) -> PgOutcome {
        let id: PgId = change.pg.unwrap_or_default().into();
        let (Some(now), Some(pool)) = (self.map.pgs.get(&id), self.map.pools.get(&id.pool)) else {
            let refused = format!("there is no placement group {id}");
            return PgOutcome { pg: change.pg, applied: false, now: None, refused };
        };
        if let Some(at) = change.split_at {
            return self.split_pg(ctx, (id, now.clone()), reporter, (&change, at.into()));
        }
        let judged = check_change(&self.map, now, pool.min_size, reporter, &change)
            .and_then(|next| backfills::check(self, (id, now), &next, reporter).map(|()| next));
        let judged = judged.and_then(|next| self.check_lost(now, pool.min_size, next));
        let judged = judged.and_then(|next| self.check_handover(reporter, next, ctx.now_s));
        match judged {
            Ok(next) => {
                let now = Some((id, &next).into());
                self.write_pg(ctx, id, next);
                PgOutcome { pg: change.pg, applied: true, now, refused: String::new() }
            }
            Err(refused) => PgOutcome { pg: change.pg, applied: false, now: Some((id, now).into()), refused },
        }
    }

    /// Refuses a handover to a member that cannot reach another in-sync member, if the old primary stays in sync. The new
    /// primary could not serve, or only with one copy fewer. The old primary cannot detect this, because it reaches both.
    fn check_handover(&self, reporter: OsdId, next: PgConfig, now_s: u64) -> Result<PgConfig, String> {
        let Some(heir) = next.primary.filter(|heir| *heir != reporter && next.isr.contains(&reporter)) else {
            return Ok(next);
        };
        match next.isr.iter().find(|other| **other != reporter && self.have_lost_each_other(heir, **other, now_s)) {
            Some(other) => Err(format!("{heir} cannot be the primary: it and {other} do not hear each other")),
            None => Ok(next),
        }
    }

    /// Takes an OSD out of every PG that `concerns` holds for.
    pub(crate) fn leave_pgs(&mut self, ctx: &mut ApplyCtx<'_>, osd: OsdId, concerns: impl Fn(&PgConfig) -> bool) {
        let mut changes = Vec::new();
        for (id, pg) in self.pgs_on(osd).filter(|(_, pg)| concerns(pg)) {
            let min_size = self.map.pools.get(&id.pool).map_or(1, |pool| pool.min_size);
            changes.extend(without(&self.map, pg, min_size, osd).map(|next| (*id, next)));
        }
        for (id, next) in changes {
            self.write_pg(ctx, id, next);
        }
    }

    /// Handles a new incarnation of an OSD: PGs that it led start a new interval, and PGs that waited for it get it as primary.
    pub(crate) fn restart_pg_intervals(&mut self, ctx: &mut ApplyCtx<'_>, osd: OsdId) {
        let mut changes = Vec::new();
        for (id, pg) in self.pgs_on(osd).filter(|(_, pg)| pg.isr.contains(&osd)) {
            if pg.primary.is_some_and(|primary| primary != osd) {
                continue;
            }
            let c = pg.c.next();
            let primary = elect(&self.map, pg, Some(osd));
            changes.push((*id, PgConfig { c, interval: c, primary, ..pg.clone() }));
        }
        for (id, next) in changes {
            self.write_pg(ctx, id, next);
        }
    }

    /// Handles an OSD that is up again in the same incarnation: PGs without a primary may get one now.
    pub(crate) fn elect_missing_primaries(&mut self, ctx: &mut ApplyCtx<'_>, osd: OsdId) {
        let mut changes = Vec::new();
        for (id, pg) in self.pgs_on(osd).filter(|(_, pg)| pg.primary.is_none() && pg.isr.contains(&osd)) {
            let next = PgConfig { primary: elect(&self.map, pg, None), ..pg.clone() };
            changes.extend(renewed(pg, next).map(|next| (*id, next)));
        }
        for (id, next) in changes {
            self.write_pg(ctx, id, next);
        }
    }

    /// Checks that `incarnation` is the OSD's current one and is not dead.
    pub(crate) fn check_alive(&self, id: OsdId, incarnation: Incarnation) -> Result<(), Refusal> {
        let Some(osd) = self.map.osds.get(&id) else {
            return Err(Refusal::not_found(format!("there is no {id}")));
        };
        if incarnation != osd.incarnation || incarnation <= osd.dead_through {
            let message = format!(
                "{id} speaks as {incarnation}, but its present incarnation is {} and {} and below are dead",
                osd.incarnation, osd.dead_through
            );
            return Err(Refusal::precondition(message).remedy("the OSD must stop and register anew"));
        }
        Ok(())
    }
}
