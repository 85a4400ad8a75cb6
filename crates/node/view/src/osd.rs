//! OSDs: state, weight and place in the tree.

use std::collections::BTreeMap;

use cairn_types::map::{ClusterMap, Osd, WEIGHT_ONE};

/// Its weight; 1.0 corresponds to one TiB.
#[must_use]
pub fn weight(osd: &Osd) -> f64 {
    f64::from(osd.weight) / f64::from(WEIGHT_ONE)
}

/// Such as `up, in` or `down, out`.
#[must_use]
pub fn state(osd: &Osd) -> String {
    format!("{}, {}", if osd.up { "up" } else { "down" }, if osd.placed { "in" } else { "out" })
}

/// The OSDs by zone, rack and host.
#[must_use]
pub fn by_host(map: &ClusterMap) -> BTreeMap<(&str, &str, &str), Vec<&Osd>> {
    let mut hosts = BTreeMap::<_, Vec<_>>::new();
    for osd in map.osds.values() {
        let place = (osd.location.zone.as_str(), osd.location.rack.as_str(), osd.location.host.as_str());
        hosts.entry(place).or_default().push(osd);
    }
    hosts
}
