//! Decides when the OSDs of a node that has left go out of placement, come back in, or are removed. No I/O.
//!
//! Taking an OSD out deletes nothing until its copies exist elsewhere, and is undone when its node returns.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_availability::is_up;
use cairn_types::OsdId;
use cairn_types::map::{ClusterMap, FailureDomain, Osd, Pool};
use serde::{Deserialize, Serialize};

use super::view::{View, is_clean};

/// An OSD that has been gone for this many seconds is removed. After that its disk would have to be wiped.
const REMOVE_AFTER_S: i64 = 24 * 3600;

/// What is recorded about an OSD, under its uuid.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Entry {
    /// The operator took it out, and so puts it back.
    pub(super) taken_out: bool,
    /// Seconds since 1970.
    pub(super) gone_since: Option<i64>,
}

pub(super) type Entries = BTreeMap<String, Entry>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Move {
    /// With the reason.
    Out(&'static str),
    In,
    Remove,
}

/// The entries to record, and then the changes to make.
pub(super) fn plan(
    view: &View,
    map: &ClusterMap,
    entries: &Entries,
    drained_for: &BTreeMap<&str, Duration>,
    now_s: i64,
) -> (Entries, Vec<(OsdId, Move)>) {
    let placed = map.osds.values().filter(|osd| osd.placed);
    // If most OSDs vanish at once, the cause is not their nodes' end, and the rest could not take their data.
    let most_are_up = placed.clone().filter(|osd| is_up(map, osd.id)).count() * 2 >= placed.count();
    let drained_for_long = |osd: &Osd| {
        let limit = Duration::from_secs(map.settings.down_out_s.into());
        drained_for.get(osd.location.host.as_str()).is_some_and(|time| *time >= limit)
    };
    let why_out = |osd: &Osd| why_gone(view, map, osd).or(drained_for_long(osd).then_some("its node stays drained"));
    let is_whole = || {
        let has_all =
            |id: &cairn_types::PgId, copies| map.pools.get(&id.pool).is_none_or(|pool| copies >= pool.size as usize);
        map.pgs.iter().all(|(id, pg)| is_clean(map, pg) && has_all(id, pg.up.len()))
    };
    let (mut next, mut moves, mut out) = (Entries::new(), Vec::new(), BTreeSet::new());
    for osd in map.osds.values() {
        let uuid = osd.uuid.to_string();
        let mut entry = entries.get(&uuid).copied().unwrap_or_default();
        entry.gone_since = why_gone(view, map, osd).map(|_| entry.gone_since.unwrap_or(now_s));
        let is_back = is_up(map, osd.id) && view.nodes.get(&osd.location.host).is_some_and(|node| !node.cordoned);
        match why_out(osd) {
            _ if is_back && osd.placed => entry.taken_out = false,
            _ if is_back && entry.taken_out => moves.push((osd.id, Move::In)),
            Some(why) if osd.placed && most_are_up && !map.settings.noout => {
                // All of the host's leaving OSDs count, or the data of the first would move to the second.
                let leaves = |other: &Osd| other.location.host == osd.location.host && why_out(other).is_some();
                let fits = |pool: &Pool| {
                    let before = domains(map, pool, |other| !out.contains(&other.id));
                    domains(map, pool, |other| !out.contains(&other.id) && !leaves(other))
                        >= before.min(pool.size as usize)
                };
                if map.pools.values().all(fits) {
                    out.insert(osd.id);
                    entry.taken_out = true;
                    moves.push((osd.id, Move::Out(why)));
                }
            }
            _ if !osd.placed && entry.gone_since.is_some_and(|since| now_s - since >= REMOVE_AFTER_S) && is_whole() => {
                moves.push((osd.id, Move::Remove));
            }
            _ => {}
        }
        if entry != Entry::default() {
            next.insert(uuid, entry);
        }
    }
    (next, moves)
}

/// Why nothing will start this OSD again, if so.
fn why_gone(view: &View, map: &ClusterMap, osd: &Osd) -> Option<&'static str> {
    if is_up(map, osd.id) {
        return None;
    }
    if !view.nodes.contains_key(&osd.location.host) {
        return Some("its Node was deleted");
    }
    // The node was rebuilt under the same name, or has another disk. The new pod may have got the old one's address.
    let pods: Vec<_> = view.osd_pods.iter().filter(|pod| pod.node == osd.location.host).collect();
    let all_run = !view.pods_missing && !pods.is_empty() && pods.iter().all(|pod| pod.ready && !pod.terminating);
    let address_taken = map.osds.values().any(|other| is_up(map, other.id) && other.addresses == osd.addresses);
    (all_run && (address_taken || !pods.iter().any(|pod| pod.runs(osd)))).then_some("its node runs other OSDs now")
}

/// The failure domains that the pool has among the placed OSDs that `counts` holds for.
fn domains(map: &ClusterMap, pool: &Pool, counts: impl Fn(&Osd) -> bool) -> usize {
    let fits = |osd: &&Osd| osd.placed && pool.device_class.as_ref().is_none_or(|class| *class == osd.device_class);
    let domains = map.osds.values().filter(fits).filter(|osd| counts(osd)).map(|osd| {
        let below = |level| pool.failure_domain <= level;
        let place = &osd.location;
        let (rack, host) =
            (below(FailureDomain::Rack).then_some(&place.rack), below(FailureDomain::Host).then_some(&place.host));
        (&place.zone, rack, host, below(FailureDomain::Osd).then_some(osd.id))
    });
    domains.collect::<BTreeSet<_>>().len()
}
