//! Backfill reservations: limits on concurrent backfills at the receiving OSD and at the sending primary.
//!
//! Reservations are part of the map, not messages. A PG whose configuration lists an OSD under `backfill` holds one slot at
//! that OSD and one at its primary. The compare-and-swap that adds the member takes both, and the one that promotes or drops
//! the member releases both. So no PG holds one slot while it waits for the other, and a crash leaks none.

use std::collections::BTreeSet;

use cairn_types::map::{ClusterMap, PgConfig};
use cairn_types::{OsdId, PgId};

use crate::machine::Machine;
use crate::pg::is_up;

/// Whether a PG lacks a copy. Such a PG has priority over PGs that only move.
fn is_urgent(map: &ClusterMap, id: PgId, pg: &PgConfig) -> bool {
    let size = map.pools.get(&id.pool).map_or(0, |pool| pool.size as usize);
    pg.isr.iter().filter(|osd| is_up(map, **osd)).count() < size
}

/// Refuses a change that starts more backfills than allowed.
pub(crate) fn check(
    machine: &Machine,
    (id, now): (PgId, &PgConfig),
    next: &PgConfig,
    primary: OsdId,
) -> Result<(), String> {
    let map = machine.map();
    let before: BTreeSet<&OsdId> = now.backfill.iter().chain(&now.acting).collect();
    let added: Vec<OsdId> = next.backfill.iter().filter(|osd| !before.contains(osd)).copied().collect();
    if added.is_empty() {
        return Ok(());
    }
    let urgent = is_urgent(map, id, now);
    if map.settings.norebalance && !urgent {
        return Err("it has all its copies, and norebalance is set".to_owned());
    }
    let most = map.settings.fills(urgent) as usize;
    // A PG without a primary backfills nothing.
    let fills = |pg: &PgConfig| pg.primary.is_some() && !pg.backfill.is_empty();
    let filling = |osd| machine.pgs_on(osd).filter(|(other, pg)| **other != id && fills(pg));
    if filling(primary).filter(|(_, pg)| pg.primary == Some(primary)).count() >= most {
        return Err(format!("{primary} fills {most} groups already"));
    }
    match added.iter().find(|osd| filling(**osd).filter(|(_, pg)| pg.backfill.contains(osd)).count() >= most) {
        Some(osd) => Err(format!("{osd} is being filled by {most} groups already")),
        None => Ok(()),
    }
}
