//! OSDs that are permanently lost with their disks. A PG waits for its in-sync members, and would wait forever if all of them
//! were lost. So an administrator can declare them lost. The PG then continues from the best remaining copy, and later writes
//! are lost.
//!
//! The configurations show which copy is best: a member that left the in-sync set has everything written until then. Its OSD
//! registers a new incarnation and reports the layers on its disk, because snapshots may have been deleted since, and data
//! written above them would be invisible (`restore`). It then becomes the only member and the primary. It backfills the
//! others from scratch, because their data may include the lost writes (decision 0103).

use std::collections::BTreeSet;

use cairn_proto::meta::{LoseOsds, PgRescue};
use cairn_types::map::{OlderCopy, Osd, PgConfig};
use cairn_types::peer::LogPoint;
use cairn_types::{OsdId, PgId, Version};

use crate::machine::{ApplyCtx, Machine};
use crate::pg::is_up;
use crate::refusal::Refusal;

/// An upper bound on the entries that a PG can order per second. A log that restarts at this rate times the clock is above
/// every earlier position on any member.
const ENTRIES_A_SECOND: u64 = 1 << 30;

impl Machine {
    /// The OSDs outside the in-sync set that still have a complete older copy under configuration `next`. A backfill target
    /// loses its copy. Once all OSDs that placement wants are in sync, the others delete theirs.
    pub(crate) fn older_copies(&self, now_s: u64, id: PgId, next: &PgConfig) -> Vec<OlderCopy> {
        let size = self.map.pools.get(&id.pool).map_or(1, |pool| pool.size as usize);
        if next.up.len() >= size && next.up.iter().all(|osd| next.isr.contains(osd)) {
            return Vec::new();
        }
        let Some(now) = self.map.pgs.get(&id) else { return next.older.clone() };
        // A member that finished its backfill is catching up, and is about to join the in-sync set.
        let filled = now.backfill.iter().filter(|osd| next.acting.contains(osd));
        let fresh = now.isr.iter().chain(filled).map(|osd| OlderCopy { osd: *osd, until_s: now_s });
        let lacks = |copy: &OlderCopy| !next.isr.contains(&copy.osd) && !next.backfill.contains(&copy.osd);
        next.older.iter().copied().chain(fresh).filter(lacks).collect()
    }

    /// Whether an OSD has the last copy of a PG and has not become its primary yet.
    pub(crate) fn is_to_rescue(&self, osd: OsdId) -> bool {
        self.map.pgs.values().any(|pg| pg.isr == [osd] && pg.anew.is_some_and(|at| at.version.c == pg.c))
    }

    pub(crate) fn lose_osds(&mut self, ctx: &mut ApplyCtx<'_>, request: &LoseOsds) -> Result<Vec<PgRescue>, Refusal> {
        let lost: BTreeSet<OsdId> = request.ids.iter().copied().map(OsdId).collect();
        self.check_permanently_lost(&lost)?;
        let rescues = self.rescues(&lost)?;
        for osd in lost.iter().filter_map(|id| self.map.osds.get(id)).cloned().collect::<Vec<_>>() {
            // Keep it out of placement, in case it does come back.
            self.notes.entry(osd.id).or_default().out_by_itself = false;
            self.write_osd(ctx, Osd { up: false, placed: false, dead_through: osd.incarnation, ..osd });
        }
        for id in rescues.iter().map(|rescue| OsdId(rescue.osd)).collect::<BTreeSet<_>>() {
            let osd = self.map.osds[&id].clone();
            self.declare_down(ctx, Osd { dead_through: osd.incarnation, ..osd });
        }
        self.place_pgs(ctx);
        for rescue in &rescues {
            let id: PgId = rescue.pg.unwrap_or_default().into();
            let now = self.map.pgs[&id].clone();
            let (c, left) = (now.c.next(), vec![OsdId(rescue.osd)]);
            let version = Version { c, seq: ctx.now_s.saturating_mul(ENTRIES_A_SECOND) };
            let next = PgConfig {
                c,
                interval: c,
                primary: None,
                isr: left.clone(),
                acting: left,
                backfill: Vec::new(),
                anew: Some(LogPoint { version, hash: 0 }),
                ..now
            };
            self.write_pg(ctx, id, next);
        }
        Ok(rescues)
    }

    fn check_permanently_lost(&self, lost: &BTreeSet<OsdId>) -> Result<(), Refusal> {
        if lost.is_empty() {
            return Err(Refusal::invalid("the request names no OSD"));
        }
        if self.cluster.restoring.is_some() {
            let message =
                "the metadata came from a backup, and OSDs are awaited: nobody knows yet who had what in sync";
            return Err(Refusal::precondition(message).remedy("cairn health names them, and says what to do"));
        }
        // After a restore a PG may wait for OSDs that the map does not have.
        let is_named = |id: &OsdId| self.map.pgs.values().any(|pg| pg.isr.contains(id));
        if let Some(id) = lost.iter().find(|id| !self.map.osds.contains_key(id) && !is_named(id)) {
            return Err(Refusal::not_found(format!("there is no {id}")));
        }
        if let Some(id) = lost.iter().find(|id| is_up(&self.map, **id)) {
            let remedy = format!("if its disk is to go, drain it first: cairn osd drain {} --wait", id.0);
            return Err(Refusal::precondition(format!("{id} is up, and not lost")).remedy(remedy));
        }
        Ok(())
    }

    /// The PGs whose in-sync members are all lost, with the best remaining copy of each.
    fn rescues(&self, lost: &BTreeSet<OsdId>) -> Result<Vec<PgRescue>, Refusal> {
        let mut rescues = Vec::new();
        let orphaned = |pg: &PgConfig| !pg.isr.is_empty() && pg.isr.iter().all(|osd| lost.contains(osd));
        for (id, pg) in self.map.pgs.iter().filter(|(_, pg)| orphaned(pg)) {
            let older = pg.older.iter().rev().find(|copy| is_up(&self.map, copy.osd)).copied();
            let Some(left) = older.or_else(|| self.remains(pg)) else {
                let message = format!("no OSD is up that placement group {id} could go on with");
                return Err(Refusal::precondition(message).remedy("start one, or add one: cairn osd create DEVICE"));
            };
            let since = pg.isr.iter().filter_map(|osd| self.notes.get(osd)).map(|notes| notes.down_since_s);
            rescues.push(PgRescue {
                pg: Some((*id).into()),
                lost: pg.isr.iter().map(|osd| osd.0).collect(),
                since_s: since.max().unwrap_or(0),
                osd: left.osd.0,
                until_s: left.until_s,
            });
        }
        Ok(rescues)
    }

    /// The fallback without a complete copy: a backfill target has part of the data; any other OSD starts empty.
    fn remains(&self, pg: &PgConfig) -> Option<OlderCopy> {
        let placed = self.map.osds.values().filter(|osd| osd.placed).map(|osd| &osd.id);
        let mut others = pg.backfill.iter().chain(&pg.up).chain(placed);
        others.find(|osd| is_up(&self.map, **osd)).map(|osd| OlderCopy { osd: *osd, until_s: 0 })
    }
}
