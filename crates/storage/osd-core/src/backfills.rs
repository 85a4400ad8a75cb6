//! Backfill reservations according to the map: how many PGs are being backfilled to each OSD, and by this OSD as primary.
//!
//! A PG that lists an OSD in `backfill` takes one slot on that OSD and one on its primary. The metadata service refuses a
//! proposal that exceeds the limit; counting here only avoids proposals that would be refused.

use std::collections::BTreeMap;

use cairn_types::OsdId;
use cairn_types::map::ClusterMap;

/// Backfill slots in use, and their limits.
#[derive(Debug, Default)]
pub(crate) struct BackfillSlots {
    /// Number of PGs being backfilled to each OSD.
    at: BTreeMap<OsdId, u32>,
    /// Number of PGs that this OSD backfills as their primary.
    led_pgs: u32,
    /// The slot limit for backfills of PGs that lack a copy.
    urgent: u32,
    /// The slot limit for all other backfills, which only move data.
    moving: u32,
    /// The cluster flag of this name: only urgent backfills may start.
    norebalance: bool,
}

impl BackfillSlots {
    /// Counts the slots in use in `map`. `me` is this OSD.
    pub(crate) fn of(map: &ClusterMap, me: OsdId) -> Self {
        let settings = &map.settings;
        let mut backfills = Self {
            urgent: settings.fills(true),
            moving: settings.fills(false),
            norebalance: settings.norebalance,
            ..Self::default()
        };
        // A PG without a primary is not backfilling.
        for config in map.pgs.values().filter(|config| config.primary.is_some() && !config.backfill.is_empty()) {
            backfills.led_pgs += u32::from(config.primary == Some(me));
            for osd in &config.backfill {
                *backfills.at.entry(*osd).or_default() += 1;
            }
        }
        backfills
    }

    /// Whether a PG may propose a backfill to this OSD. `urgent` means that the PG is missing a copy.
    pub(crate) fn allow(&self, osd: OsdId, urgent: bool) -> bool {
        let max = if urgent { self.urgent } else { self.moving };
        (urgent || !self.norebalance) && self.led_pgs < max && self.at.get(&osd).copied().unwrap_or(0) < max
    }

    /// Records a proposed backfill. It counts as granted until the next map.
    pub(crate) fn ask<'a>(&mut self, osds: impl Iterator<Item = &'a OsdId>) {
        let mut any = false;
        for osd in osds {
            *self.at.entry(*osd).or_default() += 1;
            any = true;
        }
        self.led_pgs += u32::from(any);
    }
}

#[cfg(test)]
mod tests {
    use cairn_types::map::{PgConfig, Settings};
    use cairn_types::{PgId, PoolId};

    use super::*;

    fn map(backfills: u32, filling: &[(u32, u32)]) -> ClusterMap {
        let pg = |(index, (primary, osd)): (usize, &(u32, u32))| {
            let config =
                PgConfig { primary: Some(OsdId(*primary)), backfill: vec![OsdId(*osd)], ..PgConfig::default() };
            (PgId { pool: PoolId(1), index: index as u32 }, config)
        };
        let settings = Settings { backfills, ..Settings::default() };
        ClusterMap { pgs: filling.iter().enumerate().map(pg).collect(), settings, ..ClusterMap::default() }
    }

    #[test]
    fn both_ends_are_bounded_and_what_lacks_a_copy_comes_first() {
        let mut backfills = BackfillSlots::of(&map(4, &[(1, 5), (1, 6)]), OsdId(1));
        assert!(!backfills.allow(OsdId(7), false), "it leads two fills, half of what is allowed in need");
        assert!(backfills.allow(OsdId(7), true));
        backfills.ask([OsdId(7)].iter());
        backfills.ask([OsdId(7)].iter());
        assert!(!backfills.allow(OsdId(8), true), "what was asked for counts");
        let backfills = BackfillSlots::of(&map(4, &[(2, 5), (3, 5), (4, 5), (2, 5)]), OsdId(1));
        assert!(!backfills.allow(OsdId(5), true) && backfills.allow(OsdId(6), true));
    }

    #[test]
    fn norebalance_holds_what_has_all_its_copies_and_nothing_else() {
        let mut map = map(4, &[]);
        map.settings.norebalance = true;
        let backfills = BackfillSlots::of(&map, OsdId(1));
        assert!(!backfills.allow(OsdId(5), false) && backfills.allow(OsdId(5), true));
    }
}
