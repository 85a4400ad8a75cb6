//! Applies a newer map to a PG: this OSD's role in the new configuration, and the members that left or joined.
//!
//! Configurations are taken only from whole maps, never from a proposal's outcome, because the map also has the generations
//! that were valid when the configuration was made (I8).

use cairn_types::io::Refusal;
use cairn_types::map::PgConfig;
use cairn_types::peer::LogPoint;
use cairn_types::{ConfVersion, OsdId};

use super::{Ctx, Durable, Pg, record};
use crate::output::Transaction;
use crate::planted::{Bug, planted};

impl Pg {
    /// Applies the OSD's current map.
    pub(crate) fn handle_map(&mut self, ctx: &mut Ctx<'_>) {
        self.follow_pool(ctx);
        self.touched = true;
        let config = ctx.map.pgs.get(&self.id).cloned();
        match config {
            Some(config) if config.c > self.config.c || self.is_newly_loaded(&config) => self.adopt(ctx, config),
            Some(config) if config.c == self.config.c => {
                if self.config.up != config.up {
                    (self.config.up, self.steady_since) = (config.up, ctx.now);
                }
            }
            // The PG no longer exists, or the map has lost changes. Serve nothing of it.
            _ => self.step_down(ctx),
        }
        self.follow_fences(ctx);
    }

    /// After a start, the configuration's version is known but its contents are not.
    fn is_newly_loaded(&self, config: &PgConfig) -> bool {
        config.c == self.config.c && self.config.acting.is_empty() && !config.acting.is_empty()
    }

    fn adopt(&mut self, ctx: &mut Ctx<'_>, config: PgConfig) {
        let old = std::mem::replace(&mut self.config, config);
        self.steady_since = ctx.now;
        self.end_split();
        self.forget_inspection();
        self.cleared &= !self.is_member();
        self.note_departures(&old);
        let origin = self.adopt_origin(ctx);
        let begun = self.adopt_local_copy(&old);
        let mut transaction = begun.unwrap_or_else(|| self.transaction());
        transaction.attributes.extend(origin);
        transaction.attributes.push(self.membership(ctx.map.epoch));
        let log = transaction.restart.and(self.log_durable().log);
        let durable = Durable { c: Some(self.config.c), log, ..Durable::default() };
        self.store(ctx, transaction, durable);
        if self.config.primary == Some(self.me) {
            self.lead(ctx);
        } else {
            self.step_down(ctx);
            if self.config.primary != old.primary || self.config.interval != old.interval {
                self.replica.forget_primary();
            }
        }
        for (from, incarnation, message) in std::mem::take(&mut self.parked) {
            if incarnation >= ctx.peers.incarnation(from) {
                self.handle_peer(ctx, from, incarnation, message);
            }
        }
    }

    /// Makes this member's copy authoritative after all in-sync members were lost. That includes uncommitted entries, and
    /// stale data if it was recovering. Its log restarts at a point that no other copy has, so every returning member is
    /// backfilled, whatever lost data it may still have.
    fn adopt_local_copy(&mut self, old: &PgConfig) -> Option<Transaction> {
        // A member that joined the in-sync set since then has seen that configuration or a later one. If the records were
        // invalid, the local content is unknown.
        let readable = self.unread.is_none() && (self.usable || old.c > ConfVersion(0));
        let chosen = |at: &LogPoint| readable && old.c < at.version.c && self.config.isr.contains(&self.me);
        let mut at = self.config.anew.filter(chosen)?;
        let end = self.log.end().seq();
        at.version.seq = at.seq().max(end);
        self.missing.begin_blocks(Vec::new());
        self.commit_through(end);
        self.log.restart(at);
        self.absents.clear();
        self.usable = true;
        let mut transaction = self.transaction();
        transaction.restart = Some(at);
        transaction.attributes.push(record::base(at));
        let rows = self.duplicates.snapshot(at.seq());
        transaction.attributes.extend(rows.iter().map(|row| record::session(row.session, Some(row))));
        Some(transaction)
    }

    /// Starts tracking members that left the in-sync set, and stops tracking those that are in it.
    fn note_departures(&mut self, old: &PgConfig) {
        if !self.config.isr.contains(&self.me) {
            self.absents.clear();
            return;
        }
        let mut anchor: Vec<LogPoint> = vec![self.log.commit_point()];
        anchor.extend(self.log.points_after(self.log.commit()));
        // A member that was replaced deletes its copy, so there is nothing to track.
        let config = &self.config;
        let up_in_sync = !config.up.is_empty() && config.up.iter().all(|osd| config.isr.contains(osd));
        let of_use = |osd: &&OsdId| !up_in_sync || config.up.contains(osd);
        let left = old.isr.iter().filter(|osd| **osd != self.me && !config.isr.contains(osd));
        for osd in left.filter(of_use) {
            let open = self.log.after(self.log.commit()).map(|retained| &retained.entry);
            let open = open.filter(|_| !planted(Bug::ForgetOpenEntries));
            self.absents.depart(*osd, anchor.clone(), open, self.object_size);
        }
        for osd in &self.config.isr {
            self.absents.forget(*osd);
        }
    }

    /// Gives up the primary role, if this OSD has it, and redirects waiting clients.
    pub(super) fn step_down(&mut self, ctx: &mut Ctx<'_>) {
        let refusal = Refusal::NotPrimary { epoch: ctx.map.epoch };
        for read in self.repair.forget() {
            ctx.out.reply(read.conn, read.request.id, Err(refusal));
        }
        self.drop_scrub(ctx);
        let Some(primary) = self.primary.take() else { return };
        for (conn, id) in primary.abandon(ctx.out) {
            ctx.out.reply(conn, id, Err(refusal));
        }
        self.log.drop_data(self.log.commit());
        self.replica.forget_primary();
    }
}
