//! Whether stopping OSDs or a metadata member would stop I/O. Computed on the client, so it works with any release.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;

use cairn_meta_client::{MetaClient, MetaError};
use cairn_proto::meta::StatusRequest;
use cairn_types::map::ClusterMap;
use cairn_types::{OsdId, PgId};

/// How often the map is fetched before a lagging member counts as an error.
const MAP_ATTEMPTS: usize = 5;

/// A PG that would have fewer in-sync copies than its pool's `min_size`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShortPg {
    /// The PG.
    pub pg: PgId,
    /// Its pool's name.
    pub pool: String,
    /// In-sync copies on the OSDs that stay up.
    pub remaining: u32,
    /// The pool's `min_size`.
    pub min_size: u32,
    /// One of the OSDs to stop serves or recovers it. Otherwise it is below `min_size` either way.
    pub affected: bool,
    /// It has every copy that placement gives it and none to spare, so waiting does not help.
    pub unavoidable: bool,
}

/// Whether an OSD is up and not known to have exited.
#[must_use]
pub fn is_up(map: &ClusterMap, osd: OsdId) -> bool {
    map.osds.get(&osd).is_some_and(|osd| osd.up && osd.incarnation > osd.dead_through)
}

/// The PGs that are below `min_size` once all of `stopping` are stopped.
#[must_use]
pub fn below_min_size(map: &ClusterMap, stopping: &[OsdId]) -> Vec<ShortPg> {
    let mut short = Vec::new();
    for (id, pg) in &map.pgs {
        let Some(pool) = map.pools.get(&id.pool) else { continue };
        let in_sync = pg.isr.iter().filter(|osd| is_up(map, **osd));
        let remaining = in_sync.clone().filter(|osd| !stopping.contains(osd)).count() as u32;
        if remaining >= pool.min_size {
            continue;
        }
        let mut members = pg.isr.iter().chain(&pg.acting).chain(&pg.backfill);
        short.push(ShortPg {
            pg: *id,
            pool: pool.name.clone(),
            remaining,
            min_size: pool.min_size,
            affected: members.any(|osd| stopping.contains(osd) && is_up(map, *osd)),
            unavoidable: pg.up.len() <= pool.min_size as usize && in_sync.count() >= pg.up.len(),
        });
    }
    short
}

/// One phrase per pool: ``3 PGs of pool `default` below min_size 2 (1.0, 1.4, 1.7)``.
#[must_use]
pub fn describe(short: &[ShortPg]) -> String {
    const LISTED: usize = 5;
    let mut pools: BTreeMap<(&str, u32), Vec<PgId>> = BTreeMap::new();
    for pg in short {
        pools.entry((&pg.pool, pg.min_size)).or_default().push(pg.pg);
    }
    let phrases = pools.into_iter().map(|((pool, min_size), pgs)| {
        let mut listed: Vec<String> = pgs.iter().take(LISTED).map(ToString::to_string).collect();
        listed.extend((pgs.len() > LISTED).then(|| "...".to_owned()));
        let noun = if pgs.len() == 1 { "PG" } else { "PGs" };
        format!("{} {noun} of pool `{pool}` below min_size {min_size} ({})", pgs.len(), listed.join(", "))
    });
    phrases.collect::<Vec<_>>().join(" and ")
}

/// Whether a majority of `voters` still answers without `stopping`.
#[must_use]
pub fn keeps_quorum(voters: usize, answering: &[u64], stopping: u64) -> bool {
    answering.iter().filter(|member| **member != stopping).count() > voters / 2
}

/// A map that includes every change committed before this call. A member that is cut off would serve an older one.
///
/// # Errors
/// When the members have no quorum.
pub async fn current_map(client: &MetaClient) -> Result<ClusterMap, MetaError> {
    for _ in 0..MAP_ATTEMPTS {
        // The confirmed read also moves the client to a member that is up to date.
        let epoch = client.status(StatusRequest { confirmed: true }).await?.epoch;
        let map = client.map_once().await?;
        if map.epoch.0 >= epoch {
            return Ok(map);
        }
    }
    Err(MetaError::Unreadable(
        "the metadata members keep answering with an outdated cluster map; see `cairn meta ls`".to_owned(),
    ))
}

#[cfg(test)]
mod tests {
    use cairn_types::map::{FailureDomain, Location, Osd, PgConfig, Pool};
    use cairn_types::{Epoch, Incarnation, PoolId};

    use super::*;

    fn osds(ids: &[u32]) -> Vec<OsdId> {
        ids.iter().copied().map(OsdId).collect()
    }

    /// Four OSDs, and one PG that placement puts on `up`.
    fn map(min_size: u32, up: &[u32], isr: &[u32], down: &[u32]) -> ClusterMap {
        let mut map = ClusterMap::default();
        for id in 0..4 {
            let osd = Osd {
                id: OsdId(id),
                uuid: uuid::Uuid::nil(),
                incarnation: Incarnation(1),
                dead_through: Incarnation(0),
                addresses: Vec::new(),
                up: !down.contains(&id),
                placed: true,
                weight: 1,
                location: Location { zone: "z".into(), rack: "r".into(), host: "h".into() },
                device_class: "ssd".into(),
                capacity: 0,
                used: 0,
                acked_epoch: Epoch(0),
            };
            map.osds.insert(osd.id, osd);
        }
        let pool = Pool {
            id: PoolId(1),
            name: "p".into(),
            size: up.len() as u32,
            min_size,
            failure_domain: FailureDomain::Osd,
            device_class: None,
            object_size: 4 << 20,
            pg_count: 1,
            pg_target: 1,
        };
        let pg = PgConfig { isr: osds(isr), acting: osds(up), up: osds(up), ..PgConfig::default() };
        map.pgs.insert(PgId { pool: pool.id, index: 0 }, pg);
        map.pools.insert(pool.id, pool);
        map
    }

    /// Remaining copies, affected, unavoidable.
    fn stop(map: &ClusterMap, ids: &[u32]) -> Option<(u32, bool, bool)> {
        below_min_size(map, &osds(ids)).first().map(|pg| (pg.remaining, pg.affected, pg.unavoidable))
    }

    #[test]
    fn only_in_sync_copies_on_osds_that_are_up_count() {
        let clean = map(2, &[0, 1, 2], &[0, 1, 2], &[]);
        assert_eq!([stop(&clean, &[0]), stop(&clean, &[0, 0, 3])], [None, None]);
        assert_eq!(stop(&clean, &[0, 1]), Some((1, true, false)));
        for degraded in [map(2, &[0, 1, 2], &[0, 1], &[]), map(2, &[0, 1, 2], &[0, 1, 2], &[2])] {
            assert_eq!([stop(&degraded, &[0]), stop(&degraded, &[2])], [Some((1, true, false)), None]);
        }
        let inactive = map(2, &[0, 1, 2], &[0], &[1, 2]);
        assert_eq!([stop(&inactive, &[3]), stop(&inactive, &[1])], [Some((1, false, false)); 2]);
        let text = describe(&below_min_size(&clean, &osds(&[0, 1])));
        assert!(text.starts_with("1 PG of pool `p` below min_size 2 ("), "{text}");
    }

    #[test]
    fn downtime_is_unavoidable_only_without_a_spare_copy() {
        assert_eq!(stop(&map(1, &[0], &[0], &[]), &[0]), Some((0, true, true)));
        assert_eq!(stop(&map(2, &[0, 1], &[0, 1], &[]), &[0]), Some((1, true, true)));
        assert_eq!(stop(&map(2, &[0, 1], &[0], &[]), &[0]), Some((0, true, false)), "recovery comes first");
    }

    #[test]
    fn a_quorum_needs_a_majority_of_all_voters() {
        assert!(keeps_quorum(3, &[1, 2, 3], 1) && keeps_quorum(3, &[2, 3], 1) && keeps_quorum(5, &[1, 2, 3, 4], 1));
        assert!(!keeps_quorum(3, &[1, 2], 1) && !keeps_quorum(2, &[1, 2], 1) && !keeps_quorum(1, &[1], 1));
        assert!(!keeps_quorum(4, &[1, 2, 3], 1));
    }
}
