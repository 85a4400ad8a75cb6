//! Decides which guard pods exist, and whether one may be evicted. No I/O.
//!
//! A drain skips DaemonSet pods, so a guard pod stands for each node's OSDs. A node without a running guard counts as
//! stopped. The budget is an absolute `minAvailable`: the number of guards, or one less if every guarded node is ok to stop.
//! An eviction uses that allowance up in the API server, so concurrent drains and a stopped operator let only one through.

use std::collections::{BTreeMap, BTreeSet};

use cairn_availability::{below_min_size, is_up};
use cairn_types::OsdId;
use cairn_types::map::ClusterMap;

use super::view::{Guard, GuardPhase, View, osds_where};

/// The most node names in a message.
const LISTED: usize = 5;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Budget {
    /// To be written before any guard is created.
    pub(super) min_available: i32,
    /// Why no guard may be evicted.
    pub(super) blocked: Option<String>,
    /// Nodes that get a guard.
    pub(super) create: Vec<String>,
    /// Names of guards.
    pub(super) delete: Vec<String>,
}

/// `map` is `None` while the metadata service has no quorum. `restarting`: OSD pods are about to be deleted.
pub(super) fn plan(view: &View, map: Option<&ClusterMap>, restarting: bool) -> Budget {
    let in_use = map.map(hosts_in_use);
    let all_served = map.is_some_and(|map| below_min_size(map, &[]).is_empty());
    let is_used = |node: &str| in_use.as_ref().is_some_and(|hosts| hosts.contains(node));
    let with_pods: BTreeSet<&str> = view.osd_pods.iter().map(|pod| pod.node.as_str()).collect();
    let is_wanted = |node: &str| {
        view.nodes.get(node).is_some_and(|state| state.ready && !state.cordoned)
            && (with_pods.contains(node) || is_used(node))
    };
    let is_obsolete = |guard: &&Guard| {
        let succeeds = |other: &Guard| other.node == guard.node && other.current && other.phase == GuardPhase::Running;
        guard.phase == GuardPhase::Ended
            || !view.nodes.contains_key(&guard.node)
            || (!guard.current && (guard.phase == GuardPhase::Pending || view.guards.iter().any(succeeds)))
            // A dead or emptied node can be drained without the budget, as long as no PG waits for a lost copy.
            || (all_served && !is_used(&guard.node) && !is_wanted(&guard.node))
    };
    let live = view.guards.iter().filter(|guard| guard.phase != GuardPhase::Terminating);
    let delete: Vec<String> = live.clone().filter(is_obsolete).map(|guard| guard.name.clone()).collect();
    let has_guard: BTreeSet<&String> =
        view.guards.iter().filter(|guard| guard.current).map(|guard| &guard.node).collect();
    let create: Vec<String> =
        view.nodes.keys().filter(|node| is_wanted(node) && !has_guard.contains(node)).cloned().collect();

    let stopping = restarting || view.osd_pods.iter().any(|pod| pod.terminating && view.is_ready(&pod.node));
    let blocked = match map {
        None => Some("the metadata service does not answer".to_owned()),
        Some(map) => shortage(view, map)
            .or_else(|| stopping.then(|| "OSD pods are restarting".to_owned()))
            .or_else(|| (!create.is_empty() || !delete.is_empty()).then(|| "guard pods are being replaced".to_owned())),
    };
    let guards = live.count() + create.len();
    Budget { min_available: guards.saturating_sub(usize::from(blocked.is_none())) as i32, blocked, create, delete }
}

/// The hosts that have an in-sync copy, or can get one.
fn hosts_in_use(map: &ClusterMap) -> BTreeSet<&str> {
    let in_sync: BTreeSet<OsdId> = map.pgs.values().flat_map(|pg| pg.isr.iter().copied()).collect();
    let used = map.osds.values().filter(|osd| in_sync.contains(&osd.id) || (osd.placed && is_up(map, osd.id)));
    used.map(|osd| osd.location.host.as_str()).collect()
}

/// Why `ok-to-stop` refuses the unguarded nodes together with one guarded node, if it does for any.
fn shortage(view: &View, map: &ClusterMap) -> Option<String> {
    let stopped = osds_where(map, |osd| !view.is_guarded(&osd.location.host));
    // One pass finds the node: calling `below_min_size` for each would cost nodes times PGs.
    let (pool, host) = map.pgs.iter().find_map(|(id, pg)| {
        let pool = map.pools.get(&id.pool)?;
        let mut copies: BTreeMap<&str, u32> = BTreeMap::new();
        for osd in pg.isr.iter().filter(|osd| is_up(map, **osd) && stopped.binary_search(osd).is_err()) {
            *copies.entry(&map.osds[osd].location.host).or_default() += 1;
        }
        let (host, most) =
            copies.iter().max_by_key(|(_, count)| **count).map_or((None, 0), |(host, n)| (Some(*host), *n));
        (copies.values().sum::<u32>() - most < pool.min_size).then_some((pool, host))
    })?;
    let mut why = format!("PGs of pool `{}` would be below min_size {}", pool.name, pool.min_size);
    why.extend(host.map(|host| format!(" without node {host}")));
    let away = map.osds.values().filter(|osd| osd.placed && (stopped.contains(&osd.id) || !is_up(map, osd.id)));
    let away: BTreeSet<&str> = away.map(|osd| osd.location.host.as_str()).collect();
    if !away.is_empty() {
        why += &format!("; drained, unguarded or down: {}", Vec::from_iter(away.into_iter().take(LISTED)).join(", "));
    }
    Some(why + "; see `cairn health`")
}
