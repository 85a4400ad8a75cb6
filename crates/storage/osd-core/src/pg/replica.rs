//! The replica role. A replica persists, in order, the entries from the primary of its current configuration and acknowledges
//! them. It reports its log end to a new primary, and is recovered after an absence.

use cairn_types::peer::{
    BackfillCursor, LogPoint, LogReport, Logged, Missing, PgCommit, PgMessage, Push, RunContent, StartRecovery,
};
use cairn_types::{ObjectId, OsdId};

use super::{Ctx, Durable, ListFor, Pg, fence, record};
use crate::output::Output;
use crate::planted::{Bug, planted};

/// No more entries are added to a message with this many payload bytes. Even with the largest entry (4 MiB) last it fits in a
/// frame, and many small messages can share a frame.
const MESSAGE_BYTES: usize = 64 << 10;

/// The state of a member that is not the primary.
#[derive(Debug, Default)]
pub(super) struct Replica {
    /// The attempt number of the primary's last query.
    attempt: u64,
    /// The log was aligned in that attempt.
    aligned: bool,
    /// An acknowledgement must be sent to the primary.
    ack_due: bool,
    /// A received entry did not continue the log. The next acknowledgement reports that.
    gap: bool,
    /// Entries that wait for a newer map.
    early: Option<(u64, Vec<Logged>)>,
    /// Set while the old content is being removed, to the step that follows.
    emptying: Option<AfterEmptying>,
    next_push: u64,
    /// Pushes skipped blocks covered by uncommitted entries. This is the position of the last such entry.
    left_to: u64,
}

/// The step that follows the removal of the old content.
#[derive(Debug)]
enum AfterEmptying {
    /// Start a backfill.
    Backfill(Box<StartRecovery>),
    /// Nothing: the PG has moved to other OSDs.
    Nothing,
}

impl Replica {
    /// Whether the primary of this attempt has aligned the log.
    pub(super) fn follows(&self, attempt: u64) -> bool {
        self.aligned && self.attempt == attempt
    }

    /// Whether a primary of the current interval has aligned the log.
    pub(super) fn is_aligned(&self) -> bool {
        self.aligned
    }

    /// Discards the state of the previous primary or interval.
    pub(super) fn forget_primary(&mut self) {
        *self = Self::default();
    }
}

impl Pg {
    /// Handles the primary's query for the log end. The log then stays unchanged until it is aligned.
    pub(super) fn handle_query(&mut self, ctx: &mut Ctx<'_>, from: OsdId, attempt: u64) {
        // Right after a start, the primary does not know yet that this OSD has no space. Its pushes would be dropped.
        if attempt < self.replica.attempt || self.takes_nothing(ctx) {
            return;
        }
        if attempt > self.replica.attempt {
            self.replica = Replica { attempt, ..Replica::default() };
        }
        let open = self.log.after(self.log.commit()).map(|retained| &retained.entry);
        let report = LogReport {
            commit: self.log.commit_point(),
            tail: self.log.points_after(self.log.commit()),
            usable: self.usable && !self.missing.is_backfilling(),
            // Informational. The primary computes a recovery from its own dirty map, which covers whatever an interrupted
            // recovery left, and an in-sync member fetches its bad blocks itself.
            missing: !self.missing.is_empty(),
            filled: if self.usable { self.missing.backfill_progress(open, self.object_size) } else { None },
        };
        ctx.out.send(from, self.id, self.config.c, attempt, PgMessage::LogReport(report));
    }

    /// Handles the primary's request for the end of this log.
    pub(super) fn handle_fetch(&mut self, ctx: &mut Ctx<'_>, from: OsdId, attempt: u64, after: u64, through: u64) {
        if attempt != self.replica.attempt {
            return;
        }
        let mut entries = Vec::new();
        let mut bytes = 0;
        for retained in self.log.after(after).take_while(|retained| retained.entry.version.seq <= through) {
            let Some(logged) = retained.logged() else { break };
            bytes += logged.data.len();
            entries.push(logged);
            if bytes >= MESSAGE_BYTES || entries.len() >= cairn_types::peer::MAX_ENTRIES {
                break;
            }
        }
        ctx.out.send(from, self.id, self.config.c, attempt, PgMessage::LogEntries { entries });
    }

    /// Aligns this log with the one that the primary has chosen. Both agree up to `at`.
    pub(super) fn handle_align(&mut self, ctx: &mut Ctx<'_>, attempt: u64, at: LogPoint) {
        if attempt != self.replica.attempt || self.replica.emptying.is_some() {
            return;
        }
        if !self.replica.aligned {
            if !self.log.holds(at) || at.seq() < self.log.commit() {
                return;
            }
            self.rewind(ctx, at.seq());
            self.replica.aligned = true;
        }
        self.replica.ack_due = true;
    }

    /// Handles new entries from the primary.
    pub(super) fn handle_replicate(&mut self, ctx: &mut Ctx<'_>, attempt: u64, commit: u64, mut entries: Vec<Logged>) {
        if attempt != self.replica.attempt || !self.replica.aligned {
            return;
        }
        // A recovering member without space accepts nothing. The primary does not know of that yet.
        if ctx.full && !self.config.isr.contains(&self.me) {
            return;
        }
        let mut end = self.log.end();
        entries.retain(|logged| logged.entry.version.seq > end.seq());
        let mut taken = 0;
        for logged in &entries {
            let seq = logged.entry.version.seq;
            if seq != end.seq() + 1 || logged.entry.prev != end.hash || !self.may_follow(logged, end) {
                self.replica.gap = true;
                break;
            }
            if !logged.data.is_empty() && self.takes_nothing(ctx) {
                break;
            }
            let blind = planted(Bug::NoFenceAtReplica) || planted(Bug::NoFence);
            if seq > commit && !blind && fence::is_fenced(ctx.map, &logged.entry) {
                self.refuse(ctx, attempt, commit, logged.clone());
                break;
            }
            end = logged.entry.point();
            taken += 1;
        }
        // Accepted entries are acknowledged only once they are durable.
        self.replica.ack_due |= taken == 0 || self.replica.gap;
        if taken > 0 {
            entries.truncate(taken);
            self.append(ctx, entries);
        }
        self.follow_commit(commit);
    }

    /// Whether this member is out of space and no commit depends on it; it then waits for space before it catches up. An
    /// in-sync member still accepts entries appended before the primary knew, using reserved space.
    fn takes_nothing(&self, ctx: &Ctx<'_>) -> bool {
        ctx.full && !self.config.isr.contains(&self.me)
    }

    fn may_follow(&self, logged: &Logged, end: LogPoint) -> bool {
        logged.entry.version >= end.version && logged.entry.version.c <= self.config.c && self.is_valid_entry(logged)
    }

    /// Handles an entry whose generation is not valid here: waits for the map, or refuses it permanently.
    fn refuse(&mut self, ctx: &mut Ctx<'_>, attempt: u64, commit: u64, logged: Logged) {
        if logged.entry.epoch > ctx.map.epoch {
            ctx.out.push(Output::NeedMap { epoch: logged.entry.epoch });
            self.replica.early = Some((commit, vec![logged]));
        } else if let Some(primary) = self.config.primary {
            let body = PgMessage::Fenced { seq: logged.entry.version.seq, epoch: ctx.map.epoch };
            ctx.out.send(primary, self.id, self.config.c, attempt, body);
        }
    }

    /// Handles a commit point from the primary.
    pub(crate) fn handle_commit(&mut self, from: OsdId, news: &PgCommit) {
        let fits = news.c == self.config.c && news.attempt == self.replica.attempt && self.replica.aligned;
        if fits && self.config.primary == Some(from) {
            self.follow_commit(news.commit);
        }
    }

    fn follow_commit(&mut self, commit: u64) {
        let commit = commit.min(self.log.end().seq());
        if commit > self.log.commit() {
            self.commit_through(commit);
        }
    }

    /// Acknowledges the durable position to the primary.
    pub(super) fn advance_replica(&mut self, ctx: &mut Ctx<'_>) {
        if let Some((commit, entries)) = self
            .replica
            .early
            .take_if(|(_, entries)| entries.first().is_some_and(|logged| logged.entry.epoch <= ctx.map.epoch))
        {
            self.handle_replicate(ctx, self.replica.attempt, commit, entries);
        }
        let Some(primary) = self.config.primary else { return };
        let Replica { ack_due, aligned, .. } = self.replica;
        // Do not acknowledge a truncation or a recovery start that a power cut could undo.
        if !ack_due || !aligned || !self.log.is_settled() || self.durable_c < self.config.c {
            return;
        }
        let durable = if planted(Bug::AckBeforeFlush) { self.log.end().seq() } else { self.log.persisted() };
        let persisted = self.log.point_at(durable.max(self.log.base().seq()));
        let persisted = persisted.expect("what is durable is in the log");
        let gap = std::mem::take(&mut self.replica.gap);
        self.replica.ack_due = false;
        let body = PgMessage::Ack { persisted, gap };
        ctx.out.send(primary, self.id, self.config.c, self.replica.attempt, body);
    }

    /// Schedules an acknowledgement because more of the log is durable.
    pub(super) fn note_durable(&mut self) {
        self.replica.ack_due |= self.replica.aligned;
    }

    /// Handles the primary's start of a recovery.
    pub(super) fn handle_start_recovery(&mut self, ctx: &mut Ctx<'_>, attempt: u64, start: StartRecovery) {
        if attempt != self.replica.attempt || self.replica.emptying.is_some() {
            return;
        }
        if self.replica.aligned {
            self.replica.ack_due = true;
            return;
        }
        if start.base.seq() < self.log.commit() {
            return;
        }
        match start.missing {
            Missing::Blocks(_) | Missing::Rest(_) => {
                let at = start.rewind_to;
                let fits = self.log.holds(at) && at.seq() >= self.log.commit() && at.seq() <= start.base.seq();
                let fits = fits && self.missing.is_backfilling() == matches!(start.missing, Missing::Rest(_));
                if fits && self.usable {
                    self.begin_recovery(ctx, start);
                }
            }
            Missing::Everything => {
                self.empty(ctx, AfterEmptying::Backfill(Box::new(start)));
            }
        }
    }

    /// Deletes the local copy of a PG that this OSD has left and that is complete elsewhere.
    pub(super) fn clear_stray(&mut self, ctx: &mut Ctx<'_>) {
        let config = &self.config;
        let up_in_sync = !config.up.is_empty()
            && config.up.len() >= self.size
            && config.up.iter().all(|osd| config.isr.contains(osd))
            && ctx.map.pgs.get(&self.id).is_some_and(|now| now.c == config.c);
        // An earlier incarnation may have stopped halfway through the removal.
        let done = self.cleared || self.replica.emptying.is_some();
        if up_in_sync && !self.is_member() && !done && !config.up.contains(&self.me) {
            self.empty(ctx, AfterEmptying::Nothing);
        }
    }

    fn empty(&mut self, ctx: &mut Ctx<'_>, afterwards: AfterEmptying) {
        self.usable = false;
        self.log.rewind(self.log.commit());
        let mut transaction = self.transaction();
        transaction.rewind = Some(self.log.commit());
        transaction.attributes.push(self.membership(ctx.map.epoch));
        let durable = self.log_durable();
        self.store(ctx, transaction, durable);
        self.replica.emptying = Some(afterwards);
        ctx.out.list(self.id, None, ctx.own.page, ListFor::Empty { attempt: self.replica.attempt });
    }

    /// Removes one page of the old objects, in key order.
    pub(super) fn empty_listed(&mut self, ctx: &mut Ctx<'_>, attempt: u64, objects: Vec<ObjectId>) {
        if attempt != self.replica.attempt || self.replica.emptying.is_none() {
            return;
        }
        if objects.is_empty() {
            match self.replica.emptying.take() {
                Some(AfterEmptying::Backfill(start)) => self.begin_recovery(ctx, *start),
                Some(AfterEmptying::Nothing) => self.cleared = true,
                None => {}
            }
            return;
        }
        let mut transaction = self.transaction();
        transaction.remove = objects;
        self.store(ctx, transaction, Durable { emptied: Some(attempt), ..Durable::default() });
    }

    /// Lists the next page after a removal is durable.
    pub(super) fn empty_more(&mut self, ctx: &mut Ctx<'_>, attempt: u64) {
        if attempt == self.replica.attempt && self.replica.emptying.is_some() {
            ctx.out.list(self.id, None, ctx.own.page, ListFor::Empty { attempt });
        }
    }

    /// In one transaction, restarts the log at the base and stores the missing set and the primary's tables.
    fn begin_recovery(&mut self, ctx: &mut Ctx<'_>, start: StartRecovery) {
        let rewind = self.log.end().seq() > start.rewind_to.seq();
        let mut attributes = Vec::new();
        let known = self.duplicates.replace(if planted(Bug::LoseDups) { Vec::new() } else { start.dups.clone() });
        attributes.extend(known.into_iter().map(|session| record::session(session, None)));
        attributes.extend(start.dups.iter().map(|row| record::session(row.session, Some(row))));
        self.absents.replace(start.absent);
        self.log.restart(start.base);
        match start.missing {
            Missing::Blocks(blocks) => self.missing.begin_blocks(blocks),
            Missing::Everything => self.missing.begin_backfill(),
            Missing::Rest(blocks) => self.missing.resume_backfill(blocks),
        }
        self.usable = true;
        self.drop_unread();
        attributes.push(record::base(start.base));
        attributes.push(self.membership(ctx.map.epoch));
        let mut transaction = self.transaction();
        transaction.rewind = rewind.then(|| start.rewind_to.seq());
        transaction.restart = Some(start.base);
        transaction.attributes.extend(attributes);
        let durable = self.log_durable();
        self.store(ctx, transaction, durable);
        self.replica.aligned = true;
        self.replica.next_push = 0;
    }

    /// Handles pushed content. Pushes are accepted in order, and apply only to blocks that are still missing.
    pub(super) fn handle_push(&mut self, ctx: &mut Ctx<'_>, attempt: u64, push: Push) {
        let early = push.id > self.replica.next_push && !planted(Bug::PushGap);
        if attempt != self.replica.attempt || !self.replica.aligned || early {
            return;
        }
        // Drop the push without an acknowledgement. The primary learns that this OSD is full, and restarts when it has space.
        if self.takes_nothing(ctx) && push.runs.iter().any(|run| !matches!(run.content, RunContent::Absent)) {
            return;
        }
        if !push.runs.iter().all(|run| self.is_valid_run(run)) {
            return;
        }
        // Once the backfill has ended, this member would not notice that truncating such an entry leaves a block missing. The
        // primary resends the push.
        if push.cursor == Some(BackfillCursor::End) && self.replica.left_to > self.log.commit() {
            return;
        }
        let again = push.id < self.replica.next_push;
        self.replica.next_push = self.replica.next_push.max(push.id + 1);
        let mut content = Vec::new();
        if !again {
            let object = push.object;
            let open = push.runs.iter().filter_map(|run| self.log.touched_by(object, run.offset, run.len)).max();
            self.replica.left_to = self.replica.left_to.max(open.unwrap_or(0));
            let covered = |at| self.log.touched_by(object, at, cairn_types::BLOCK_SIZE).is_some();
            content = self.missing.landing(object, &push.runs, covered);
            self.missing.landed(object, &content);
            match push.cursor {
                Some(BackfillCursor::Through(key)) => self.missing.filled(Some(key)),
                Some(BackfillCursor::End) => self.missing.filled(None),
                None => {}
            }
        }
        let mut transaction = self.transaction();
        if !content.is_empty() {
            transaction.content.push((push.object, content));
        }
        let through = self.replica.next_push - 1;
        self.store(ctx, transaction, Durable { push: Some((attempt, through)), ..Durable::default() });
    }

    /// A push is durable here.
    pub(super) fn push_durable(&mut self, ctx: &mut Ctx<'_>, attempt: u64, id: u64) {
        if let Some(primary) = self.config.primary.filter(|_| attempt == self.replica.attempt) {
            ctx.out.send(primary, self.id, self.config.c, attempt, PgMessage::PushAck { id });
        }
    }
}
