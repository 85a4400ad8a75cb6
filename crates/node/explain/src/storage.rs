//! Links of the storage layer: the metadata service, and each pool's OSDs, placement groups and quotas.

use std::collections::BTreeSet;

use cairn_proto::meta::PoolStatus;
use cairn_types::map::{ClusterMap, PgConfig, Pool};
use cairn_types::{OsdId, PgId, PoolId};

use crate::chain::Link;
use crate::input::{Input, Kind, Storage, Subject};
use crate::object::text;
use crate::provision::{human, pool_for};
use crate::start::{Part, start};

pub(crate) fn links(input: &Input, storage: &Storage) -> Vec<Link> {
    let mut links = vec![service(storage)];
    for pool in pools(input, storage).iter().filter_map(|id| storage.map.pools.get(id)) {
        links.push(osds(input, storage, pool));
        links.push(groups(&storage.map, pool));
        links.push(rules(storage, pool));
    }
    links
}

/// The pools of the subject's existing and pending volumes, or all pools if those are unknown.
fn pools(input: &Input, storage: &Storage) -> BTreeSet<PoolId> {
    let known = storage.volumes.iter().map(|volume| PoolId(volume.pool));
    let unmade = input.objects.of(Kind::Claim).iter().filter(|claim| text(claim, "/spec/volumeName").is_empty());
    let coming = unmade.filter_map(|claim| pool_for(input, storage, claim)).map(|pool| pool.id);
    let pools: BTreeSet<PoolId> = known.chain(coming).collect();
    let is_blind = input.objects.is_silent(Kind::Claim) || input.objects.is_silent(Kind::Volume);
    match &input.subject {
        Subject::Claim { .. } | Subject::Pod { .. } if pools.is_empty() && is_blind => {
            storage.map.pools.keys().copied().collect()
        }
        _ => pools,
    }
}

fn service(storage: &Storage) -> Link {
    let (epoch, health) = (storage.map.epoch.0, &storage.health);
    let counting = health.checks.iter().filter(|check| !check.muted && check.severity != "NOTE");
    let codes: Vec<&str> = counting.map(|check| check.code.as_str()).collect();
    let codes = if codes.is_empty() { String::new() } else { format!(" ({})", codes.join(", ")) };
    let fact = format!("answers with map epoch {epoch}; the cluster's health is {}{codes}", health.status);
    Link::healthy("metadata service", fact)
}

pub(crate) fn is_up(map: &ClusterMap, osd: OsdId) -> bool {
    map.osds.get(&osd).is_some_and(|osd| osd.up && osd.incarnation > osd.dead_through)
}

/// Whether a PG serves I/O.
fn is_active(map: &ClusterMap, pool: &Pool, pg: &PgConfig) -> bool {
    live_copies(map, pg) >= pool.min_size as usize && pg.primary.is_some_and(|osd| is_up(map, osd))
}

fn live_copies(map: &ClusterMap, pg: &PgConfig) -> usize {
    pg.isr.iter().filter(|osd| is_up(map, **osd)).count()
}

pub(crate) fn groups_of(map: &ClusterMap, pool: PoolId) -> impl Iterator<Item = (&PgId, &PgConfig)> {
    map.pgs.range(PgId { pool, index: 0 }..=PgId { pool, index: u32::MAX })
}

/// A down OSD breaks this link only if a PG stops serving without it. A full OSD always does.
fn osds(input: &Input, storage: &Storage, pool: &Pool) -> Link {
    let map = &storage.map;
    let what = format!("OSDs of pool {}", pool.name);
    let members: BTreeSet<OsdId> =
        groups_of(map, pool.id).flat_map(|(_, pg)| pg.acting.iter().chain(&pg.up)).copied().collect();
    let idle = groups_of(map, pool.id).filter(|(_, pg)| !is_active(map, pool, pg));
    let mut awaited = idle.filter_map(|(id, pg)| Some((id, pg.isr.iter().find(|osd| !is_up(map, **osd))?)));
    if let Some((pg, osd)) = awaited.next() {
        let host = map.osds.get(osd).map_or("", |osd| osd.location.host.as_str());
        let cause = format!("{osd} on host {host} is down, and placement group {pg} serves no I/O without it");
        return Link::broken(what, cause, start(input, Part::Osd, host));
    }
    let checks = storage.health.checks.iter().filter(|check| check.code == "OSD_FULL");
    let mut full = checks.flat_map(|check| &check.details);
    if let Some(line) = full.find(|line| members.iter().any(|osd| line.starts_with(&format!("{osd} ")))) {
        let trashed = status(storage, pool).is_some_and(|status| status.trashed_bytes > 0);
        let remedy = if trashed { "cairn trash purge --all" } else { "cairn osd create /dev/DISK" };
        return Link::broken(what, format!("{line} and takes no more writes"), remedy);
    }
    let up = members.iter().filter(|osd| is_up(map, **osd)).count();
    Link::healthy(what, format!("{up} of {} are up", members.len()))
}

fn groups(map: &ClusterMap, pool: &Pool) -> Link {
    let what = format!("placement groups of pool {}", pool.name);
    let all = groups_of(map, pool.id).count();
    let mut idle = groups_of(map, pool.id).filter(|(_, pg)| !is_active(map, pool, pg));
    if let Some((id, pg)) = idle.next() {
        let (has, needs) = (live_copies(map, pg), pool.min_size);
        let why = match has < needs as usize {
            true => format!("{has} of the {needs} copies that it needs are in sync, and others are being backfilled"),
            false => "it has no active primary yet".to_owned(),
        };
        let more = idle.count();
        let more = if more == 0 { String::new() } else { format!("; the same applies to {more} more") };
        return Link::broken(what, format!("{id} serves no I/O: {why}{more}"), "cairn osd moves");
    }
    let thin = groups_of(map, pool.id).filter(|(_, pg)| live_copies(map, pg) < pool.size as usize).count();
    let thin = if thin == 0 { String::new() } else { format!(", {thin} degraded") };
    Link::healthy(what, format!("all {all} serve I/O{thin}"))
}

/// Quotas affect only new volumes, so they never break this link.
fn rules(storage: &Storage, pool: &Pool) -> Link {
    let status = status(storage, pool).cloned().unwrap_or_default();
    let quota = match status.rules.unwrap_or_default().quota {
        0 => "no quota".to_owned(),
        quota => format!("{} of its quota of {} used", human(status.provisioned), human(quota)),
    };
    let (copies, domain) = (pool.size, pool.failure_domain.as_str());
    let fact = format!("{copies} copies on different {domain}s, {} volumes, {quota}", status.volumes);
    Link::healthy(format!("pool {}", pool.name), fact)
}

pub(crate) fn status<'a>(storage: &'a Storage, pool: &Pool) -> Option<&'a PoolStatus> {
    storage.pools.iter().find(|status| status.pool.as_ref().is_some_and(|found| found.id == pool.id.0))
}
