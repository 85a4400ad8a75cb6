//! The data movement that is still pending according to the map, with estimates of bytes and time.
//!
//! A PG is settled once all OSDs in its placement are in sync and it has no other members. Sizes are estimates: each OSD
//! reports its total usage, which is divided among its PGs.

use std::collections::BTreeMap;

use cairn_proto::meta::{ChangePlacementReply, PgMove};
use cairn_types::map::{ClusterMap, PgConfig};
use cairn_types::{OsdId, PgId};

use crate::machine::Machine;
use crate::pg::is_up;

/// The assumed recovery rate of one OSD in each direction, in bytes per second.
const BYTES_S: u64 = 64 << 20;

/// Whether a PG lies where placement wants it.
pub(crate) fn is_settled(pg: &PgConfig) -> bool {
    let all_in = pg.up.iter().all(|osd| pg.isr.contains(osd));
    all_in && pg.acting.iter().chain(&pg.backfill).all(|osd| pg.up.contains(osd))
}

/// Whether a PG has all its copies, but not where placement wants them.
pub(crate) fn is_misplaced(map: &ClusterMap, size: u32, pg: &PgConfig) -> bool {
    !is_settled(pg) && pg.isr.iter().filter(|osd| is_up(map, **osd)).count() >= size as usize
}

/// About how many bytes one copy of each PG has.
pub(crate) fn sizes(map: &ClusterMap) -> BTreeMap<PgId, u64> {
    let mut held: BTreeMap<OsdId, u64> = BTreeMap::new();
    for osd in map.pgs.values().flat_map(|pg| &pg.isr) {
        *held.entry(*osd).or_default() += 1;
    }
    let part = |osd: &OsdId| map.osds.get(osd).map_or(0, |known| known.used / held[osd]);
    map.pgs.iter().map(|(id, pg)| (*id, pg.isr.iter().map(part).max().unwrap_or(0))).collect()
}

/// The PGs that are not where they belong.
pub(crate) fn moves(map: &ClusterMap) -> Vec<PgMove> {
    let sizes = sizes(map);
    let unsettled = map.pgs.iter().filter(|(_, pg)| !is_settled(pg) && !pg.isr.is_empty());
    unsettled.map(|(id, pg)| one_move(map, *id, pg, sizes[id])).collect()
}

fn one_move(map: &ClusterMap, id: PgId, pg: &PgConfig, size: u64) -> PgMove {
    let to: Vec<OsdId> = pg.up.iter().filter(|osd| !pg.isr.contains(osd)).copied().collect();
    let from = pg.isr.iter().chain(pg.acting.iter().filter(|osd| !pg.isr.contains(osd)));
    // A member that catches up from the log copies only what changed, and that amount is unknown here.
    let copied = to.iter().filter(|osd| !pg.acting.contains(osd)).count() as u64;
    PgMove {
        pg: Some(id.into()),
        to: to.iter().map(|osd| osd.0).collect(),
        from: from.filter(|osd| !pg.up.contains(osd)).map(|osd| osd.0).collect(),
        bytes: size * copied,
        copies: pg.isr.iter().filter(|osd| is_up(map, **osd)).count() as u32,
        wanted: map.pools.get(&id.pool).map_or(0, |pool| pool.size),
    }
}

/// Seconds that these moves take, if each OSD takes in and gives out at the assumed rate.
fn eta_s(map: &ClusterMap, moves: &[PgMove]) -> u64 {
    let (mut taken, mut given): (BTreeMap<u32, u64>, BTreeMap<u32, u64>) = Default::default();
    for one in moves.iter().filter(|one| !one.to.is_empty()) {
        for osd in &one.to {
            *taken.entry(*osd).or_default() += one.bytes / one.to.len() as u64;
        }
        let id: PgId = one.pg.unwrap_or_default().into();
        if let Some(primary) = map.pgs.get(&id).and_then(|pg| pg.primary) {
            *given.entry(primary.0).or_default() += one.bytes;
        }
    }
    taken.values().chain(given.values()).max().map_or(0, |bytes| bytes.div_ceil(BYTES_S))
}

/// The total bytes to copy.
pub(crate) fn bytes(moves: &[PgMove]) -> u64 {
    moves.iter().map(|one| one.bytes).sum()
}

impl Machine {
    /// The largest deviation of an OSD from its share of a pool's PG copies, over all pools, in thousandths.
    pub(crate) fn spread_permille(&self) -> u32 {
        let spread = |pool: &cairn_types::map::Pool| self.spread(&self.placer(pool), pool).permille;
        self.map.pools.values().map(spread).max().unwrap_or(0)
    }

    /// The pending movement as one reply. `listed`: include each PG.
    pub(crate) fn pending_moves(&self, listed: bool) -> ChangePlacementReply {
        let (moves, spread) = (moves(&self.map), self.spread_permille());
        ChangePlacementReply {
            epoch: self.map.epoch.0,
            bytes_before: bytes(&moves),
            bytes: bytes(&moves),
            eta_s: eta_s(&self.map, &moves),
            notes: self.notes_on(&moves),
            spread_before: spread,
            spread,
            exceptions: self.exceptions.len() as u32,
            to_come: self.to_come(),
            moves: if listed { moves } else { Vec::new() },
            rescues: Vec::new(),
        }
    }

    /// The number of PGs that pending splits will add.
    fn to_come(&self) -> u32 {
        let wanted: u32 = self.map.pools.values().map(|pool| pool.pg_target).sum();
        wanted.saturating_sub(self.map.pgs.len() as u32)
    }

    /// Notes on the pending movement, for the administrator.
    fn notes_on(&self, moves: &[PgMove]) -> Vec<String> {
        let mut notes = Vec::new();
        let short = moves.iter().filter(|one| one.copies < one.wanted).count();
        let stuck = moves.iter().filter(|one| one.to.is_empty() && !self.is_whole_elsewhere(one)).count();
        if moves.iter().any(|one| !one.to.is_empty()) && short == 0 {
            notes.push("every placement group keeps all its copies while it moves".to_owned());
        }
        if short > 0 {
            notes.push(format!("{} fewer copies than wanted until filled", has(short)));
        }
        if stuck > 0 {
            notes.push(format!("{} nowhere to go: copies stay where they are until there is room", has(stuck)));
        }
        if self.map.settings.norebalance && moves.len() > short {
            notes.push("norebalance is set: whole placement groups stay where they are until it is unset".to_owned());
        }
        for (id, rules) in self.rules.iter().filter(|(_, rules)| rules.min_size > 0) {
            let name = self.map.pools.get(id).map_or("", |pool| &pool.name);
            let wait = "once every placement group has so many copies in sync";
            notes.push(format!("min_size of pool {name} becomes {} {wait}", rules.min_size));
        }
        for pool in self.map.pools.values().filter(|pool| pool.is_splitting()) {
            let wait = |pg: &PgConfig| {
                let behind = pg.acting.iter().chain(&pg.backfill).any(|osd| !pg.isr.contains(osd));
                behind || pg.isr.len() < pool.size as usize
            };
            let whole = |id: &PgId| id.pool == pool.id && id.index < pool.pg_count;
            let undivided = |id: &PgId| !self.map.pgs.contains_key(&PgId { index: id.index + pool.pg_count, ..*id });
            let held = self.map.pgs.iter().filter(|(id, pg)| whole(id) && undivided(id) && wait(pg));
            let held: Vec<String> = held.map(|(id, _)| id.to_string()).collect();
            if let Some(first) = held.first() {
                let (count, name) = (held.len(), &pool.name);
                let words = format!("of pool {name}, {count} cannot split before all their copies are whole ({first}");
                notes.push(if count > 1 { format!("{words} and others)") } else { format!("{words})") });
            }
        }
        notes
    }

    /// Whether placement found as many places as the pool wants copies.
    fn is_whole_elsewhere(&self, one: &PgMove) -> bool {
        let id: PgId = one.pg.unwrap_or_default().into();
        self.map.pgs.get(&id).is_some_and(|pg| pg.up.len() >= one.wanted as usize)
    }
}

fn has(n: usize) -> String {
    if n == 1 { "1 placement group has".to_owned() } else { format!("{n} placement groups have") }
}
