//! PG splits. The objects whose next hash bit is set become a child PG. No data moves, because parent and child are key
//! ranges of the same store. Only the log is cut.
//!
//! The primary quiesces: it appends nothing more, waits until its log is committed, and proposes the split at the log's end.
//! So every in-sync member has everything up to that point and nothing after it. Each member, however late it learns of the
//! split, commits its log up to that point and drops it; parent and child both continue from there. Both get the duplicate
//! request table, so that the child does not execute a request again (I6).
//!
//! A member whose log does not end at that point was not in sync. Its copy is useless to both PGs and is deleted.

use cairn_types::map::{Born, PgConfig};
use cairn_types::peer::LogPoint;
use cairn_types::{ConfVersion, ObjectId, PgId};

use super::order::Primary;
use super::{Ctx, Durable, Pg, record};
use crate::Time;
use crate::output::PgChange;
use crate::planted::{Bug, planted};

/// How long writes may be paused while waiting for the log to commit.
const QUIESCE_TIMEOUT_MS: u64 = 250;
/// Initial backoff after a quiesce timeout or a refused split.
const BACKOFF_MS: u64 = 2000;
/// How many times the backoff is doubled at most.
const MAX_BACKOFF_DOUBLINGS: u32 = 5;
/// Maximum number of PGs that one OSD splits at once, because their clients wait meanwhile.
const MAX_CONCURRENT_SPLITS: usize = 4;

/// A short pause of writes, so that the log has a fixed end for the split.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Quiesce {
    since: Option<Time>,
    not_before: Time,
    /// Number of failed attempts.
    failed: u32,
}

impl Quiesce {
    pub(super) fn is_on(self) -> bool {
        self.since.is_some()
    }

    fn end(&mut self, now: Time) {
        let backoff_ms = BACKOFF_MS << self.failed.min(MAX_BACKOFF_DOUBLINGS);
        *self = Self { since: None, not_before: now.plus_ms(backoff_ms), failed: self.failed + 1 };
    }

    /// When the pause times out.
    pub(super) fn deadline(self) -> Option<Time> {
        self.since.map(|since| since.plus_ms(QUIESCE_TIMEOUT_MS))
    }
}

/// A member's progress through a split that the map shows. Each step waits until the previous one is durable, because the
/// store orders transactions only within one PG.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Split {
    #[default]
    Idle,
    /// The parent is being committed up to the split point.
    Clearing { at: LogPoint, complete: bool },
    /// That commit is durable. `complete`: this member's copy is usable for the child.
    Cleared { at: LogPoint, complete: bool },
    /// This is a child PG that is not durable yet.
    NewChild,
}

impl Split {
    pub(super) fn step_is_durable(&mut self) {
        *self = match *self {
            Self::Clearing { at, complete } => Self::Cleared { at, complete },
            Self::Idle | Self::NewChild => Self::Idle,
            cleared @ Self::Cleared { .. } => cleared,
        };
    }
}

impl Pg {
    /// Quiesces the PG if it should split, and gives up after a timeout.
    pub(super) fn advance_split(&mut self, ctx: &mut Ctx<'_>) {
        let wanted = self.should_split(ctx);
        let Some(primary) = &mut self.primary else { return };
        let quiesce = &mut primary.quiesce;
        match quiesce.since {
            // The proposal in flight already pauses writes.
            Some(_) if primary.proposal.as_ref().is_some_and(super::propose::Proposal::splits) => quiesce.end(ctx.now),
            Some(since) if !wanted || ctx.now.ms_since(since) >= QUIESCE_TIMEOUT_MS => {
                quiesce.end(ctx.now);
                self.drain_queue(ctx);
            }
            None if wanted
                && ctx.now >= quiesce.not_before
                && ctx.out.reserve_split(self.id, MAX_CONCURRENT_SPLITS) =>
            {
                quiesce.since = Some(ctx.now);
            }
            Some(_) | None => {}
        }
        if !self.is_about_to_split() {
            ctx.out.release_split(self.id);
        }
    }

    /// Whether clients are waiting because of a split.
    pub(crate) fn is_about_to_split(&self) -> bool {
        let splits = |primary: &Primary| primary.proposal.as_ref().is_some_and(super::propose::Proposal::splits);
        self.primary.as_deref().is_some_and(|primary| primary.quiesce.is_on() || splits(primary))
    }

    /// Whether the pool needs more PGs, this one has not split yet, and all its copies are complete.
    fn should_split(&self, ctx: &Ctx<'_>) -> bool {
        let Some(pool) = ctx.map.pools.get(&self.id.pool).filter(|pool| pool.is_splitting()) else { return false };
        let child = PgId { index: self.id.index + pool.pg_count, ..self.id };
        let not_split_yet = self.id.index < pool.pg_count && !ctx.map.pgs.contains_key(&child);
        not_split_yet && self.primary.as_deref().is_some_and(|primary| self.is_clean(ctx, primary))
    }

    /// Whether the PG is active and has all its copies, each in sync and responsive.
    pub(super) fn is_clean(&self, ctx: &Ctx<'_>, primary: &Primary) -> bool {
        let PgConfig { isr, acting, backfill, .. } = &self.config;
        let in_sync = |osd: &cairn_types::OsdId| {
            *osd == self.me
                || !ctx.peers.is_down(ctx.now, *osd)
                    && primary.members.get(osd).is_some_and(|member| member.is_streaming() && !member.corrupt)
        };
        let free = primary.proposal.as_ref().is_none_or(super::propose::Proposal::splits);
        let active = primary.is_active() && primary.cut_above.is_none() && free && self.usable;
        let all = isr.len() >= self.size && acting.iter().all(|osd| isr.contains(osd)) && backfill.is_empty();
        active && all && isr.iter().all(in_sync) && self.missing.is_empty()
    }

    /// The split to propose, once the whole log is committed and on every member.
    pub(super) fn split_change(&self) -> Option<PgChange> {
        let primary = self.primary.as_ref().filter(|primary| primary.quiesce.is_on())?;
        let end = self.log.end();
        let settled =
            self.log.commit() == end.seq() && primary.members.values().all(|member| member.acked >= end.seq());
        let settled = settled || planted(Bug::SplitUncommitted);
        settled.then(|| PgChange { split_at: Some(end), ..self.as_change(self.config.clone()) })
    }

    /// Whether an object belongs to this PG.
    pub(super) fn owns_object(&self, object: ObjectId) -> bool {
        object.hash() & u64::from(self.parts - 1) == u64::from(self.id.index)
    }

    /// Completes the split when the new configuration is applied: the parent forgets the child's objects.
    pub(super) fn end_split(&mut self) {
        if std::mem::take(&mut self.split) != Split::Idle {
            let (parts, index) = (u64::from(self.parts), u64::from(self.id.index));
            self.missing.keep_only(|object| object.hash() & (parts - 1) == index);
        }
    }

    /// Whether this OSD's copy came from exactly this split. After a loss of metadata it may come from another, forgotten one.
    pub(crate) fn has_origin(&self, origin: &Born) -> bool {
        self.origin == Some(*origin)
    }

    /// Takes the PG's origin from the map. A copy that came from another split is useless.
    pub(super) fn adopt_origin(&mut self, ctx: &mut Ctx<'_>) -> Option<record::Attribute> {
        let origin = self.config.born.filter(|origin| self.origin != Some(*origin))?;
        if self.origin.replace(origin).is_some() {
            self.invalidate_copy(ctx);
        }
        Some(record::origin(&origin))
    }

    /// Marks this member's copy as unusable. It will be backfilled or deleted.
    fn invalidate_copy(&mut self, ctx: &mut Ctx<'_>) {
        self.step_down(ctx);
        self.replica.forget_primary();
        self.usable = false;
        self.absents.clear();
        // Pending entries must never be applied now, especially not over a child's writes.
        self.rewind(ctx, self.log.commit());
    }

    /// Whether this OSD is in the middle of a split. Earlier messages are obsolete then.
    pub(super) fn is_splitting(&self) -> bool {
        self.split != Split::Idle
    }

    /// Whether this member has yet to perform the split that the map shows.
    pub(crate) fn predates_split(&self, origin: &Born) -> bool {
        self.config.c < origin.c
    }

    /// Whether every step so far is durable.
    pub(crate) fn split_step_is_durable(&self) -> bool {
        !matches!(self.split, Split::Clearing { .. } | Split::NewChild)
    }

    /// Step one: stops serving, commits the log up to the split point, and drops it. Returns true once that is durable. Only
    /// then may the child start, because pending entries may touch its objects and must not be applied over its writes.
    pub(crate) fn clear_for_split(&mut self, ctx: &mut Ctx<'_>, origin: &Born) -> bool {
        match self.split {
            Split::Cleared { at, .. } if at == origin.at => return true,
            Split::Clearing { .. } => return false,
            Split::Idle | Split::Cleared { .. } | Split::NewChild => {}
        }
        // Once this OSD says that it has the new map, the new primary relies on it serving nothing under the old one.
        self.step_down(ctx);
        self.replica.forget_primary();
        // Departures from the in-sync set are not tracked across a split, so drop all absent records.
        self.config.isr = ctx.map.pgs.get(&self.id).map(|now| now.isr.clone()).unwrap_or_default();
        self.absents.clear();
        let complete = self.usable && !self.missing.is_backfilling() && self.log.end() == origin.at;
        let complete = complete || planted(Bug::SplitStale);
        let mut trimmed = Vec::new();
        if complete {
            let through = self.log.end().seq();
            self.commit_through(through);
            trimmed = self.log.trim(through);
        } else {
            self.invalidate_copy(ctx);
        }
        let mut transaction = self.transaction();
        // An unread log may have pending entries too. The store never truncates below its own commit point.
        transaction.rewind = self.unread.is_some().then_some(0);
        if !trimmed.is_empty() {
            transaction.trim = Some(self.log.base().seq());
            transaction.attributes.push(record::base(self.log.base()));
            let rows = self.duplicates.snapshot(self.log.commit());
            transaction.attributes.extend(rows.iter().map(|row| record::session(row.session, Some(row))));
        }
        transaction.attributes.push(self.membership(ctx.map.epoch));
        self.store(ctx, transaction, Durable { split: true, ..Durable::default() });
        self.split = Split::Clearing { at: origin.at, complete };
        false
    }

    /// Step two: creates the child from this OSD's copy of the parent. The parent applies the new configuration once the
    /// child is durable.
    pub(crate) fn split_off(&mut self, ctx: &mut Ctx<'_>, id: PgId, origin: &Born) -> Option<Self> {
        let Split::Cleared { complete, .. } = self.split else { return None };
        let mut child = Self::new(id, self.me);
        child.follow_pool(ctx);
        child.config.c = ConfVersion(origin.c.0 - 1);
        child.config.isr = ctx.map.pgs.get(&id).map(|now| now.isr.clone()).unwrap_or_default();
        child.split = Split::NewChild;
        child.origin = Some(*origin);
        child.usable = complete;
        child.touched = true;
        let mut attributes = vec![record::origin(origin)];
        if complete {
            child.log.restart(self.log.base());
            // The child takes over its corrupt blocks that await repair. If the map shows that it has split again, its own
            // children find theirs there.
            let parts = 2 * u64::from(id.index - origin.from);
            child.missing.begin_blocks(self.missing.of(|object| object.hash() % parts == u64::from(id.index)));
            attributes.push(record::base(child.log.base()));
            if !planted(Bug::SplitWithoutDups) {
                let rows = self.duplicates.snapshot(self.log.commit());
                attributes.extend(rows.iter().map(|row| record::session(row.session, Some(row))));
                child.duplicates.replace(rows);
            }
        }
        attributes.push(child.membership(ctx.map.epoch));
        let mut transaction = child.transaction();
        transaction.restart = (child.log.base().seq() > 0).then(|| child.log.base());
        transaction.attributes.extend(attributes);
        let durable = Durable { split: true, ..child.log_durable() };
        child.store(ctx, transaction, durable);
        Some(child)
    }
}
