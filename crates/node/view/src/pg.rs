//! The state of a placement group.

use cairn_types::map::{ClusterMap, PgConfig};
use cairn_types::{OsdId, PgId};

/// Whether a PG serves I/O, and whether it has all its copies. Later variants are worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// All its copies are in sync.
    Active,
    /// It serves I/O with fewer copies than its pool wants.
    Degraded,
    /// It has fewer than `min_size` copies in sync, so I/O waits.
    Held,
    /// It has no primary.
    Inactive,
}

impl Condition {
    /// The condition of a PG in this map.
    #[must_use]
    pub fn of(map: &ClusterMap, pg: PgId, config: &PgConfig) -> Self {
        let pool = map.pools.get(&pg.pool);
        let up = |osd: &OsdId| map.osds.get(osd).is_some_and(|osd| osd.up);
        match config.primary {
            None => Self::Inactive,
            Some(_) if pool.is_none_or(|pool| config.isr.len() < pool.min_size as usize) => Self::Held,
            Some(_) if pool.is_some_and(|pool| config.isr.len() < pool.size as usize) => Self::Degraded,
            Some(_) if !config.isr.iter().all(up) => Self::Degraded,
            Some(_) => Self::Active,
        }
    }

    /// Its word in `cairn pg ls`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Degraded => "degraded",
            Self::Held => "held",
            Self::Inactive => "inactive",
        }
    }
}

/// The PG's condition, followed by `, filling` while a member catches up.
#[must_use]
pub fn state(map: &ClusterMap, pg: PgId, config: &PgConfig) -> String {
    let word = Condition::of(map, pg, config).as_str();
    let is_filling = !config.backfill.is_empty() || config.acting.len() > config.isr.len();
    if is_filling { format!("{word}, filling") } else { word.to_owned() }
}
