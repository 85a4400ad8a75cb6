//! The configuration changes that a primary proposes to the metadata service: drop members that stall the PG, add returning
//! members, hand over the primary role when its own disk is slow, or return the role to the preferred primary. Each PG has
//! one proposal in flight at most.
//!
//! From when a proposal is sent until its outcome is certain, both configurations may be in force, so commits and reads must
//! satisfy both in-sync sets (I3). An unknown outcome stays unknown until the configuration has changed, because only then
//! can no copy of the proposal be applied any more.

use cairn_types::map::PgConfig;
use cairn_types::{ConfVersion, Epoch, OsdId};

use super::order::Primary;
use super::{Ctx, Pg};
use crate::Time;
use crate::output::{CasToken, Output, PgChange, PgDecision};
use crate::peers::SLOW_DISK_MS;
use crate::planted::{Bug, planted};

/// Retry delay after a refusal.
const REFUSED_MS: u64 = 500;
/// Retry delay after a refusal to continue without lost members, which needs an administrator.
const REFUSED_SHORT_MS: u64 = 10_000;
/// Retry delay after an unknown outcome.
const UNKNOWN_MS: u64 = 100;

/// How far a proposal has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// To be sent with the next command.
    Wanted,
    Sent(CasToken),
    /// Applied: the map of this epoch brings it.
    Applied(Epoch),
    /// To be sent again: the outcome is unknown.
    Again(Time),
}

/// A compare-and-swap in flight.
#[derive(Debug)]
pub(super) struct Proposal {
    change: PgChange,
    stage: Stage,
    /// The epoch of the map that it was derived from.
    epoch: Epoch,
    /// Some copy of this or an earlier proposal for the same `c` may still be applied.
    doubtful: bool,
    /// The in-sync sets of all proposals for this `c` that may be in force.
    sets: Vec<Vec<OsdId>>,
    /// The PG may have split, by this or an earlier proposal for this `c`.
    splits: bool,
}

impl Proposal {
    pub(super) fn expect_c(&self) -> ConfVersion {
        self.change.expect_c
    }

    /// Whether the PG may have split, so that no entry may be appended.
    pub(super) fn splits(&self) -> bool {
        self.splits
    }
}

impl Pg {
    /// The in-sync sets of every configuration that may be in force.
    pub(super) fn in_force(&self) -> impl Iterator<Item = &[OsdId]> {
        let forgetful = planted(Bug::ForgetUnion);
        let proposed = self.primary.iter().filter_map(|primary| primary.proposal.as_ref()).filter(move |_| !forgetful);
        let proposed = proposed.flat_map(|proposal| proposal.sets.iter().map(Vec::as_slice));
        std::iter::once(self.config.isr.as_slice()).chain(proposed)
    }

    /// The members of all those sets, except this OSD.
    pub(super) fn must_persist(&self) -> Vec<OsdId> {
        let all = self.in_force().flatten().copied().filter(|osd| *osd != self.me);
        all.collect::<std::collections::BTreeSet<_>>().into_iter().collect()
    }

    /// Decides what to propose.
    pub(super) fn advance_proposal(&mut self, ctx: &mut Ctx<'_>) {
        let Some(primary) = &self.primary else { return };
        match &primary.proposal {
            Some(Proposal { stage: Stage::Again(at), .. }) if *at <= ctx.now => {
                self.primary.as_mut().and_then(|p| p.proposal.as_mut()).expect("seen above").stage = Stage::Wanted;
            }
            Some(_) => {}
            None if ctx.now < primary.propose_after => {}
            None => {
                if let Some(change) = self.desired_change(ctx) {
                    let filled = |osd: &&OsdId| self.config.acting.contains(osd) || self.config.backfill.contains(osd);
                    ctx.backfills.ask(change.backfill.iter().filter(|osd| !filled(osd)));
                    let (sets, splits) = (vec![change.isr.clone()], change.split_at.is_some());
                    let proposal =
                        Proposal { change, stage: Stage::Wanted, epoch: ctx.map.epoch, doubtful: false, sets, splits };
                    self.primary.as_mut().expect("seen above").proposal = Some(proposal);
                }
            }
        }
    }

    pub(super) fn as_change(&self, config: PgConfig) -> PgChange {
        let PgConfig { primary, isr, acting, backfill, .. } = config;
        PgChange { pg: self.id, expect_c: self.config.c, primary, isr, acting, backfill, split_at: None }
    }

    fn desired_change(&self, ctx: &Ctx<'_>) -> Option<PgChange> {
        let primary = self.primary.as_ref().filter(|primary| !self.is_as_placed(ctx, primary))?;
        let changed = self
            .without_failed(ctx)
            .or_else(|| self.with_other_primary(ctx))
            .or_else(|| primary.cut_above.map(|_| self.config.clone()))
            .or_else(|| if primary.is_active() { self.with_joined(ctx) } else { None })
            .or_else(|| self.without_lost(ctx))
            .or_else(|| if primary.is_active() { self.with_returned(ctx) } else { None })
            .or_else(|| if primary.is_active() { self.without_surplus(ctx) } else { None })
            .or_else(|| self.with_preferred_primary(ctx));
        changed.map(|config| self.as_change(config)).or_else(|| self.split_change())
    }

    /// Fast path: all copies are healthy and match the placement, so there is nothing to propose.
    fn is_as_placed(&self, ctx: &Ctx<'_>, primary: &Primary) -> bool {
        let PgConfig { up, isr, .. } = &self.config;
        let placed = up.first() == Some(&self.me) && up.len() == isr.len() && up.iter().all(|osd| isr.contains(osd));
        let well =
            ctx.out.oldest_io_ms(ctx.now) < SLOW_DISK_MS && !primary.members.values().any(|m| m.is_stalled(ctx.now));
        placed && well && !primary.quiesce.is_on() && self.is_clean(ctx, primary)
    }

    /// In-sync members that are down, corrupt or stalled.
    fn failed(&self, ctx: &Ctx<'_>) -> Vec<OsdId> {
        let Some(primary) = &self.primary else { return Vec::new() };
        let failed = |osd: &OsdId| {
            ctx.peers.is_down(ctx.now, *osd)
                || primary.members.get(osd).is_some_and(|m| m.corrupt || m.is_stalled(ctx.now))
        };
        self.config.isr.iter().copied().filter(|osd| *osd != self.me && failed(osd)).collect()
    }

    /// The configuration without its failed members, if enough remain.
    fn without_failed(&self, ctx: &Ctx<'_>) -> Option<PgConfig> {
        let failed = self.failed(ctx);
        let enough = !failed.is_empty() && self.config.isr.len() - failed.len() >= self.min_size;
        enough.then(|| without(&self.config, &failed))
    }

    /// In-sync members whose disks count as lost: down and out in the map, and silent.
    fn lost(&self, ctx: &Ctx<'_>) -> Vec<OsdId> {
        let lost = |osd: &&OsdId| **osd != self.me && ctx.map.is_gone(**osd) && !ctx.peers.is_reachable(ctx.now, **osd);
        self.config.isr.iter().filter(lost).copied().collect()
    }

    /// Drops lost members even though fewer remain than the pool requires. That is safe because the primary, like every
    /// in-sync member, has all acknowledged writes. It appends and answers nothing until others have joined. So it proposes
    /// this only if enough replacements exist and they cannot join otherwise: because it is not active yet, or has
    /// uncommitted entries that block recovery.
    fn without_lost(&self, ctx: &Ctx<'_>) -> Option<PgConfig> {
        let primary = self.primary.as_ref()?;
        let stuck = !primary.is_active() || self.log.commit() < self.log.end().seq();
        let well = self.usable && ctx.out.oldest_io_ms(ctx.now) < SLOW_DISK_MS;
        let lost = self.lost(ctx);
        if lost.is_empty() || !stuck || !well {
            return None;
        }
        let rest = without(&self.config, &lost);
        let wanted = rest.acting.iter().chain(&rest.backfill).chain(&rest.up);
        let there = wanted.filter(|osd| **osd == self.me || self.is_fit(ctx, **osd));
        let enough = there.collect::<std::collections::BTreeSet<_>>().len() >= self.min_size;
        enough.then_some(rest)
    }

    /// Whether an OSD can be recovered or backfilled.
    fn is_fit(&self, ctx: &Ctx<'_>, osd: OsdId) -> bool {
        !ctx.peers.is_down(ctx.now, osd)
            && !ctx.peers.is_full(osd)
            && u64::from(ctx.peers.oldest_io_ms(osd)) < SLOW_DISK_MS
    }

    /// Hands the primary role to another in-sync member if this OSD's disk is slow or its copy is bad.
    fn with_other_primary(&self, ctx: &Ctx<'_>) -> Option<PgConfig> {
        if self.usable && ctx.out.oldest_io_ms(ctx.now) < SLOW_DISK_MS {
            return None;
        }
        let fit = |osd: &&OsdId| {
            **osd != self.me
                && !ctx.peers.is_down(ctx.now, **osd)
                && u64::from(ctx.peers.oldest_io_ms(**osd)) < SLOW_DISK_MS
        };
        let leader = *self.config.isr.iter().find(fit)?;
        let rest = without(&self.config, &[self.me]);
        if rest.isr.len() < self.min_size {
            return self.usable.then(|| PgConfig { primary: Some(leader), ..self.config.clone() });
        }
        Some(PgConfig { primary: Some(leader), ..rest })
    }

    /// Adds members to the in-sync set that have all data, are streaming, and have granted their lease (I3). A failed member
    /// that could not be dropped, because too few would have remained, is replaced in the same step.
    fn with_joined(&self, ctx: &Ctx<'_>) -> Option<PgConfig> {
        let primary = self.primary.as_ref()?;
        let failed = self.failed(ctx);
        let (commit, end) = (self.log.commit(), self.log.end().seq());
        let can_join = |osd: &OsdId| {
            primary.members.get(osd).is_some_and(|member| {
                // While a failed member holds back the commit point, having the whole log is enough.
                let settled = if failed.is_empty() || member.acked < end { commit } else { end };
                member.is_streaming()
                    && !member.corrupt
                    && member.acked >= commit
                    && (planted(Bug::JoinEarly)
                        || member.recovery.as_ref().is_some_and(|recovery| recovery.is_whole(settled)))
                    && ctx.peers.holds_lease(ctx.now, *osd)
                    && !ctx.peers.is_down(ctx.now, *osd)
                    && u64::from(ctx.peers.oldest_io_ms(*osd)) < SLOW_DISK_MS
            })
        };
        let outside = primary.members.keys().copied().filter(|osd| !self.config.isr.contains(osd));
        let (filled, caught_up): (Vec<_>, Vec<_>) =
            outside.filter(can_join).partition(|osd| self.config.backfill.contains(osd));
        if filled.is_empty() && caught_up.is_empty() {
            return None;
        }
        let mut config = self.config.clone();
        // A backfilled member first becomes a caught-up acting member, then an in-sync one.
        config.backfill.retain(|osd| !filled.contains(osd));
        config.acting.extend(filled);
        config.isr.extend(caught_up);
        let enough = config.isr.len() - failed.len() >= self.min_size;
        Some(self.swapped(ctx, if enough { without(&config, &failed) } else { config }))
    }

    /// Also drops replaced members if all OSDs of the placement are then in sync: {A, B} becomes {A, C} in one step. This OSD
    /// removes itself separately, in `without_surplus`.
    fn swapped(&self, ctx: &Ctx<'_>, config: PgConfig) -> PgConfig {
        let in_sync = |osd: &OsdId| config.isr.contains(osd) && !ctx.peers.is_down(ctx.now, *osd);
        if config.up.len() < self.size || !config.up.iter().all(in_sync) {
            return config;
        }
        let members = config.acting.iter().chain(&config.backfill);
        let surplus = members.copied().filter(|osd| *osd != self.me && !config.up.contains(osd)).collect::<Vec<_>>();
        without(&config, &surplus)
    }

    /// Adds the reachable OSDs of the placement as members: for delta recovery if their dirty map is known, else for backfill.
    fn with_returned(&self, ctx: &Ctx<'_>) -> Option<PgConfig> {
        let wanted =
            |osd: &&OsdId| **osd != self.me && !super::is_member(&self.config, **osd) && self.is_fit(ctx, **osd);
        let (known, mut new): (Vec<_>, Vec<_>) =
            self.config.up.iter().filter(wanted).copied().partition(|osd| self.absents.of(*osd).is_some());
        // A backfill needs a slot at both ends. PGs that are missing a copy have priority over those that only move.
        let living = self.config.isr.iter().filter(|osd| !ctx.peers.is_down(ctx.now, **osd));
        let urgent = living.count() < self.size;
        new.retain(|osd| ctx.backfills.allow(*osd, urgent));
        if known.is_empty() && new.is_empty() {
            return None;
        }
        let mut config = self.config.clone();
        config.acting.extend(known);
        config.backfill.extend(new);
        Some(config)
    }

    /// Drops the members outside the placement, possibly this OSD, once all OSDs of the placement are in sync and are as many
    /// as the pool requires.
    fn without_surplus(&self, ctx: &Ctx<'_>) -> Option<PgConfig> {
        let up = &self.config.up;
        let in_sync = |osd: &OsdId| self.config.isr.contains(osd) && !ctx.peers.is_down(ctx.now, *osd);
        if up.len() < self.size || !up.iter().all(in_sync) {
            return None;
        }
        let members = self.config.acting.iter().chain(&self.config.backfill).chain(&self.config.isr);
        let surplus = members.copied().filter(|osd| !up.contains(osd)).collect::<Vec<_>>();
        let leader = if surplus.contains(&self.me) { up.first().copied() } else { Some(self.me) };
        (!surplus.is_empty()).then(|| PgConfig { primary: leader, ..without(&self.config, &surplus) })
    }

    /// Returns the primary role to the first OSD of the placement. The primary serves all reads, so an OSD that was away
    /// would otherwise never get its share again. This is delayed, because an OSD that just returned may fail again, and it
    /// waits for a scrub or split, which would have to restart.
    fn with_preferred_primary(&self, ctx: &Ctx<'_>) -> Option<PgConfig> {
        let first = *self.config.up.first().filter(|first| **first != self.me && self.config.isr.contains(first))?;
        let stood = ctx.now.ms_since(self.steady_since) >= ctx.own.lead_back_ms;
        let allowed = !ctx.map.settings.nobalance && !ctx.map.settings.norebalance;
        let busy = self.scrub.is_unfinished() || ctx.map.pools.get(&self.id.pool)?.is_splitting();
        let ready = stood && allowed && !busy && self.is_fit(ctx, first) && self.is_clean(ctx, self.primary.as_ref()?);
        ready.then(|| PgConfig { primary: Some(first), ..self.config.clone() })
    }

    /// Whether a member cannot be recovered now. One without free space is unfit, and receives no entries meanwhile.
    pub(super) fn is_unfit(&self, ctx: &Ctx<'_>, osd: OsdId) -> bool {
        ctx.peers.is_full(osd) && !self.config.isr.contains(&osd)
    }

    /// The proposal to be sent now, if there is one.
    pub(crate) fn wanted_change(&self) -> Option<PgChange> {
        let proposal = self.primary.as_ref()?.proposal.as_ref()?;
        (proposal.stage == Stage::Wanted).then(|| proposal.change.clone())
    }

    /// Records that the proposal was sent.
    pub(crate) fn note_proposed(&mut self, token: CasToken) {
        if let Some(proposal) = self.primary.as_mut().and_then(|primary| primary.proposal.as_mut()) {
            proposal.stage = Stage::Sent(token);
        }
    }

    /// Handles the proposal's outcome. `None` means unknown.
    pub(crate) fn handle_cas(
        &mut self,
        ctx: &mut Ctx<'_>,
        token: CasToken,
        epoch: Epoch,
        decision: Option<&PgDecision>,
    ) {
        self.touched = true;
        let (now, config) = (ctx.now, self.config.clone());
        let Some(primary) = &mut self.primary else { return };
        let Some(proposal) = primary.proposal.as_mut().filter(|p| p.stage == Stage::Sent(token)) else { return };
        match decision {
            None if planted(Bug::UnknownIsFailed) => {
                primary.proposal = None;
                primary.propose_after = now.plus_ms(REFUSED_MS);
            }
            None => {
                proposal.doubtful = true;
                proposal.stage = Stage::Again(now.plus_ms(UNKNOWN_MS));
            }
            Some(decision) if decision.applied || decision.now.c > proposal.change.expect_c => {
                proposal.stage = Stage::Applied(epoch);
                ctx.out.push(Output::NeedMap { epoch });
            }
            Some(_) if proposal.doubtful => {
                // An earlier copy may still be applied. Any new configuration, even an identical one, invalidates it.
                let PgConfig { primary: leader, isr, acting, backfill, .. } = config;
                proposal.sets.push(isr.clone());
                let (pg, expect_c) = (self.id, self.config.c);
                proposal.change = PgChange { pg, expect_c, primary: leader, isr, acting, backfill, split_at: None };
                proposal.stage = Stage::Again(now.plus_ms(REFUSED_MS));
            }
            // Other PGs took the backfill slots first. The newer map shows that, and a later one will show a free slot.
            Some(_) if epoch > proposal.epoch && proposal.change.backfill.len() > config.backfill.len() => {
                primary.proposal = None;
            }
            Some(_) => {
                let short = proposal.change.isr.len() < self.min_size;
                self.steady_since = now;
                primary.proposal = None;
                primary.propose_after = now.plus_ms(if short { REFUSED_SHORT_MS } else { REFUSED_MS });
            }
        }
    }

    /// When a proposal is due again.
    pub(super) fn proposal_deadline(&self) -> Option<Time> {
        match self.primary.as_ref()?.proposal.as_ref()?.stage {
            Stage::Again(at) => Some(at),
            Stage::Wanted | Stage::Sent(_) | Stage::Applied(_) => None,
        }
    }
}

/// A configuration without these members.
fn without(config: &PgConfig, gone: &[OsdId]) -> PgConfig {
    let rest = |set: &[OsdId]| set.iter().copied().filter(|osd| !gone.contains(osd)).collect::<Vec<_>>();
    PgConfig {
        isr: rest(&config.isr),
        acting: rest(&config.acting),
        backfill: rest(&config.backfill),
        ..config.clone()
    }
}
