//! How a PG changes its log and persists it. Every change is one transaction with the log entry, its data, the commit point
//! and the related state.

use std::collections::BTreeSet;

use cairn_types::peer::{EntryOp, LogPoint, Logged, Run, RunContent};
use cairn_types::{BLOCK_SIZE, Epoch, block_checksum};

use super::changed::Changed;
use super::log::RetainedEntry;
use super::record::{self, Membership};
use super::{Ctx, Durable, Pg};
use crate::output::Transaction;
use crate::planted::{Bug, planted};

/// After this long without a transaction, the commit point is stored on its own.
const IDLE_COMMIT_MS: u64 = 200;
/// The same delay while other PGs are being written, because their writes would wait for that extra flush.
const BUSY_COMMIT_MS: u64 = 2000;
/// Number of entries trimmed at once. The write that carries the trim waits for it.
const TRIM_STEP: usize = 32;

impl Pg {
    /// A transaction with the commit point and the pending attribute changes.
    pub(super) fn transaction(&mut self) -> Transaction {
        let mut transaction = Transaction::new(self.id, self.log.commit());
        transaction.attributes = std::mem::take(&mut self.dropped);
        transaction.attributes.extend(self.absents.take_changes());
        transaction.attributes.extend(self.missing.take_changes());
        transaction
    }

    /// Queues a transaction for the store.
    pub(super) fn store(&mut self, ctx: &mut Ctx<'_>, transaction: Transaction, durable: Durable) {
        self.stored_commit = transaction.commit;
        self.stored_at = ctx.now;
        ctx.out.persist(ctx.now, transaction, durable);
    }

    /// The marker that everything appended so far is durable.
    pub(super) fn log_durable(&self) -> Durable {
        Durable { log: Some((self.log.lineage(), self.log.end().seq())), ..Durable::default() }
    }

    /// Appends entries to the log, here and in the store.
    pub(super) fn append(&mut self, ctx: &mut Ctx<'_>, entries: Vec<Logged>) {
        ctx.out.appended_at = ctx.now;
        self.log.reserve(ctx.own.log_entries + 2 * TRIM_STEP);
        for logged in &entries {
            self.log.append(logged.clone());
            self.duplicates.record(&logged.entry);
            self.absents.fold(&logged.entry, self.object_size);
        }
        let mut transaction = self.transaction();
        transaction.append = entries;
        self.trim_into(ctx, &mut transaction);
        let durable = self.log_durable();
        self.store(ctx, transaction, durable);
    }

    /// Truncates the log, here and in the store, and returns the removed entries.
    pub(super) fn rewind(&mut self, ctx: &mut Ctx<'_>, to: u64) -> Vec<RetainedEntry> {
        let cut = self.log.rewind(to);
        if !cut.is_empty() {
            for retained in &cut {
                self.duplicates.forget(&retained.entry);
            }
            // Absent members may still have these entries, and after a restart the log no longer shows them. Without the
            // dirty marks, a member could return with a fenced entry that all others had truncated.
            if !planted(Bug::ForgetCutEntries) {
                self.absents.keep(&cut.iter().map(|retained| retained.entry.op.object()).collect());
            }
            let mut transaction = self.transaction();
            transaction.rewind = Some(to);
            let durable = self.log_durable();
            self.store(ctx, transaction, durable);
        }
        cut
    }

    /// Moves the commit point. The store learns of it with the next record.
    pub(super) fn commit_through(&mut self, seq: u64) {
        let before = self.log.commit();
        self.log.commit_through(seq);
        if !self.missing.is_empty() {
            for retained in self.log.after(before).take((seq - before) as usize) {
                self.missing.written(&retained.entry.op, self.object_size);
            }
        }
        if self.primary.is_none() {
            self.log.drop_data(seq);
        }
    }

    /// Stores the commit point of an idle PG, so that no entry stays pending forever.
    pub(super) fn store_idle_commit(&mut self, ctx: &mut Ctx<'_>) {
        let busy = ctx.now.ms_since(ctx.out.appended_at) < IDLE_COMMIT_MS;
        let limit = if busy { BUSY_COMMIT_MS } else { IDLE_COMMIT_MS };
        if self.stored_commit < self.log.commit() && ctx.now.ms_since(self.stored_at) >= limit {
            let transaction = self.transaction();
            self.store(ctx, transaction, Durable::default());
        }
    }

    /// Stores the commit point at once after large writes. A sequential writer would otherwise leave pending data in each PG.
    pub(super) fn store_large_commit(&mut self, ctx: &mut Ctx<'_>) {
        if self.log.bytes_at_rest(self.stored_commit) >= ctx.own.untold_bytes {
            let transaction = self.transaction();
            self.store(ctx, transaction, Durable::default());
        }
    }

    /// Trims old entries when there are many. State that only they recorded is persisted as attributes.
    fn trim_into(&mut self, ctx: &Ctx<'_>, transaction: &mut Transaction) {
        let keep = ctx.own.log_entries;
        if self.log.committed_kept() <= keep + TRIM_STEP.min(keep / 4) {
            return;
        }
        // Retain entries for a lagging member, but only up to a limit.
        let limit = self.log.commit().saturating_sub(8 * keep as u64);
        let through = (self.log.commit() - keep as u64).min(self.needed_after().max(limit));
        if through <= self.log.base().seq() {
            return;
        }
        let before = self.log.base();
        let gone = self.log.trim(through);
        if self.may_backfill() {
            let entries = gone.iter().map(|retained| &retained.entry);
            self.changed.fold(before, entries, self.log.base(), self.object_size);
        } else {
            self.changed = Changed::default();
        }
        let sessions = gone.iter().map(|retained| retained.entry.request.session).collect::<BTreeSet<_>>();
        let objects = gone.iter().map(|retained| retained.entry.op.object()).collect::<BTreeSet<_>>();
        for session in sessions.into_iter().filter(|_| !planted(Bug::TrimDups)) {
            let row = self.duplicates.session(session, self.log.commit());
            transaction.attributes.push(record::session(session, row.as_ref()));
        }
        if !planted(Bug::TrimDirty) {
            self.absents.keep(&objects);
        }
        transaction.attributes.extend(self.absents.take_changes());
        transaction.attributes.push(record::base(self.log.base()));
        transaction.trim = Some(through);
    }

    /// Whether an OSD is or will be backfilled: it is in the placement, not in sync, and not tracked as absent.
    fn may_backfill(&self) -> bool {
        let config = &self.config;
        let mut all = config.acting.iter().chain(&config.backfill).chain(&config.up);
        all.any(|osd| !config.isr.contains(osd) && self.absents.of(*osd).is_none())
    }

    /// The membership record for the configuration in force.
    pub(super) fn membership(&self, epoch: Epoch) -> record::Attribute {
        record::membership(&Membership {
            c: self.config.c,
            epoch,
            usable: self.usable,
            object_size: self.object_size,
            isr: self.config.isr.clone(),
        })
    }

    /// Validates an entry from another OSD: aligned, inside the object, and with data that matches its checksums. A failure
    /// means corruption in transit, so it is never asserted.
    pub(super) fn is_valid_entry(&self, logged: &Logged) -> bool {
        let (offset, len) = logged.entry.op.range();
        let inside = match &logged.entry.op {
            EntryOp::Remove { .. } => true,
            EntryOp::Write { .. } | EntryOp::Zero { .. } => {
                len > 0
                    && offset.is_multiple_of(BLOCK_SIZE)
                    && len.is_multiple_of(BLOCK_SIZE)
                    && offset.checked_add(len).is_some_and(|end| end <= self.object_size)
            }
        };
        let data = match &logged.entry.op {
            EntryOp::Write { checksums, .. } => checksums_match(&logged.data, checksums),
            EntryOp::Zero { .. } | EntryOp::Remove { .. } => logged.data.is_empty(),
        };
        inside && data && logged.entry.op.object().pool == self.id.pool
    }

    /// Validates a run of content in the same way.
    pub(super) fn is_valid_run(&self, run: &Run) -> bool {
        let inside = run.len > 0
            && run.offset.is_multiple_of(BLOCK_SIZE)
            && run.len.is_multiple_of(BLOCK_SIZE)
            && run.offset.checked_add(run.len).is_some_and(|end| end <= self.object_size);
        inside
            && match &run.content {
                RunContent::Data { data, checksums } => {
                    data.len() == run.len as usize && checksums_match(data, checksums)
                }
                RunContent::Absent | RunContent::Zero => true,
            }
    }

    /// Whether an entry continues the log.
    pub(super) fn continues(&self, logged: &Logged) -> bool {
        let end: LogPoint = self.log.end();
        logged.entry.version.seq == end.seq() + 1
            && logged.entry.prev == end.hash
            && logged.entry.version >= end.version
            && logged.entry.version.c <= self.config.c
    }
}

/// Whether each block of the data matches its checksum.
pub(super) fn checksums_match(data: &[u8], checksums: &[u32]) -> bool {
    data.len() == checksums.len() * BLOCK_SIZE as usize
        && data.chunks(BLOCK_SIZE as usize).zip(checksums).all(|(block, checksum)| block_checksum(block) == *checksum)
}
