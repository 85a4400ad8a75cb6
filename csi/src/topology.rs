//! CSI topology of nodes: zone, rack and host from the placement hierarchy.
//!
//! Every node reaches every volume over the network. So no volume is bound to a segment, and a topology requirement is met if
//! any node matches it. It fails only if it names a location without nodes.

use std::collections::{BTreeSet, HashMap};

use cairn_proto::csi::Topology;
use cairn_proto::meta;
use cairn_types::map::Location;

const ZONE: &str = "topology.cairn.dev/zone";
const RACK: &str = "topology.cairn.dev/rack";
const HOST: &str = "topology.cairn.dev/host";
/// The longest value of a segment; Kubernetes makes a label of it.
const MAX_LABEL_LEN: usize = 63;

/// Why a topology requirement cannot be met.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TopologyError {
    #[error(
        "`{}` is not a topology key of this driver, whose keys are {ZONE}, {RACK} and {HOST}; correct `allowedTopologies` of \
         the StorageClass", .0.escape_debug()
    )]
    Key(String),
    #[error(
        "no node is in {wanted}; nodes are in {have}; correct `allowedTopologies` of the StorageClass, or start \
         `cairn attach` there"
    )]
    Nowhere { wanted: String, have: String },
}

/// The segments of a node. All nodes have the same keys: schedulers compare them.
pub(crate) fn of(place: &Location) -> Topology {
    let segments = [(ZONE, &place.zone), (RACK, &place.rack), (HOST, &place.host)];
    Topology { segments: segments.map(|(key, value)| (key.to_owned(), label_value(value))).into() }
}

/// Converts a name to a valid label value: letters, digits, `-`, `_` and `.`, starting and ending with a letter or digit.
fn label_value(name: &str) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.') { c } else { '-' };
    let text: String = name.chars().map(plain).collect();
    let text = text.trim_start_matches(|c: char| !c.is_ascii_alphanumeric());
    let text = text[..text.len().min(MAX_LABEL_LEN)].trim_end_matches(|c: char| !c.is_ascii_alphanumeric());
    if text.is_empty() { "default".to_owned() } else { text.to_owned() }
}

/// Checks that a node is in one of the `wanted` segments. An empty list allows every location.
pub(crate) fn check(wanted: &[Topology], nodes: &[meta::Node]) -> Result<(), TopologyError> {
    let keys = wanted.iter().flat_map(|place| place.segments.keys());
    if let Some(key) = keys.filter(|key| ![ZONE, RACK, HOST].contains(&key.as_str())).min() {
        return Err(TopologyError::Key(key.clone()));
    }
    let there: Vec<Topology> = nodes.iter().map(|node| of(&node.location.clone().unwrap_or_default().into())).collect();
    let is_in = |node: &Topology, place: &Topology| {
        place.segments.iter().all(|(key, value)| node.segments.get(key) == Some(value))
    };
    if wanted.is_empty() || wanted.iter().any(|place| there.iter().any(|node| is_in(node, place))) {
        return Ok(());
    }
    let words = |places: &[Topology], keys: &HashMap<String, String>| {
        let place = |place: &Topology| {
            let segments = place.segments.iter().filter(|(key, _)| keys.contains_key(*key));
            segments.map(|(key, value)| format!("{key}={value}")).collect::<BTreeSet<_>>()
        };
        let places: BTreeSet<_> = places.iter().map(place).collect();
        let places = places.into_iter().map(|place| place.into_iter().collect::<Vec<_>>().join(", "));
        places.take(16).collect::<Vec<_>>().join(" or ")
    };
    let keys = wanted.iter().flat_map(|place| place.segments.clone()).collect();
    let have = if there.is_empty() { "no location yet".to_owned() } else { words(&there, &keys) };
    Err(TopologyError::Nowhere { wanted: words(wanted, &keys), have })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(zone: &str, rack: &str, host: &str) -> meta::Node {
        let location = meta::Location { zone: zone.into(), rack: rack.into(), host: host.into() };
        meta::Node { name: host.into(), location: Some(location), ..meta::Node::default() }
    }

    fn place(segments: &[(&str, &str)]) -> Topology {
        Topology { segments: segments.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect() }
    }

    #[test]
    fn a_node_has_every_key_with_a_value_that_a_label_can_have() {
        let location = Location { zone: "eu west (1)".into(), rack: "_".into(), host: "n".repeat(80) };
        let expected = [(ZONE, "eu-west--1"), (RACK, "default"), (HOST, &"n".repeat(63))];
        assert_eq!(of(&location), place(&expected));
    }

    #[test]
    fn a_volume_is_reached_from_wherever_a_node_stands() {
        let nodes = [node("a", "1", "x"), node("b", "1", "y")];
        let asked = |places: &[Topology]| check(places, &nodes).map_err(|error| error.to_string());
        asked(&[]).unwrap();
        asked(&[place(&[])]).unwrap();
        asked(&[place(&[(ZONE, "b"), (RACK, "1")])]).unwrap();
        // A zone that is to come may be named beside one that there is.
        asked(&[place(&[(ZONE, "c")]), place(&[(ZONE, "a")])]).unwrap();
        let error = asked(&[place(&[(ZONE, "mars")])]).unwrap_err();
        let words = "no node is in topology.cairn.dev/zone=mars; nodes are in topology.cairn.dev/zone=a or \
                     topology.cairn.dev/zone=b; correct";
        assert!(error.starts_with(words), "{error}");
        asked(&[place(&[(ZONE, "a"), (HOST, "y")])]).unwrap_err();
        let error = asked(&[place(&[("topology.kubernetes.io/zone", "a")])]).unwrap_err();
        assert!(
            error.contains("`topology.kubernetes.io/zone` is not a topology key") && error.contains(ZONE),
            "{error}"
        );
        let error = check(&[place(&[(ZONE, "a")])], &[]).unwrap_err().to_string();
        assert!(error.contains("nodes are in no location yet"), "{error}");
    }
}
