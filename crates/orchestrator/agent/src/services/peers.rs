//! Reads each Node's address, pod CIDR and the ports that are closed to pods. No I/O.
//!
//! Any client that may write a Node controls these values, and they end up in kernel rules, so only values that parse are used.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;
use std::sync::Arc;

use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;

use crate::names::annotation::CLOSED_PORTS;

/// TCP ports, written `7400,7410-7473`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ports(Vec<(u16, u16)>);

impl FromStr for Ports {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let range = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            Some((first.parse().ok()?, last.parse().ok()?)).filter(|(first, last)| first <= last)
        };
        let ranges: Option<Vec<(u16, u16)>> = text.split(',').map(range).collect();
        ranges
            .map(Self)
            .ok_or_else(|| format!("`{text}` is not a valid port list; use PORT or FIRST-LAST, separated by commas"))
    }
}

impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let range =
            |(first, last): &(u16, u16)| if first == last { first.to_string() } else { format!("{first}-{last}") };
        f.write_str(&self.0.iter().map(range).collect::<Vec<_>>().join(","))
    }
}

/// A node of the pod network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Peer {
    pub(super) address: Ipv4Addr,
    pub(super) pods: Ipv4Net,
    pub(super) closed: Option<Ports>,
}

/// The nodes whose pod CIDR is in `cluster`, including this one. If two have the same CIDR, the younger replaces the older.
pub(super) fn of(mut nodes: Vec<Arc<Node>>, cluster: Ipv4Net) -> Vec<Peer> {
    nodes.sort_by_key(|node| std::cmp::Reverse((node.creation_timestamp(), node.name_any())));
    let mut peers: Vec<Peer> =
        nodes.iter().filter_map(|node| peer(node)).filter(|peer| cluster.contains(&peer.pods)).collect();
    peers.sort_by_key(|peer| peer.pods);
    peers.dedup_by_key(|peer| peer.pods);
    peers
}

fn peer(node: &Node) -> Option<Peer> {
    let internal = node.status.as_ref()?.addresses.iter().flatten().find(|one| one.type_ == "InternalIP")?;
    Some(Peer {
        address: internal.address.parse().ok()?,
        pods: node.spec.as_ref()?.pod_cidr.as_ref()?.parse::<Ipv4Net>().ok()?.trunc(),
        closed: node.annotations().get(CLOSED_PORTS).and_then(|ports| ports.parse().ok()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(day: u8, pods: &str, closed: &str) -> Arc<Node> {
        let node = serde_json::json!({"spec": {"podCIDR": pods},
            "metadata": {"creationTimestamp": format!("2026-01-0{day}T00:00:00Z"), "annotations": {CLOSED_PORTS: closed}},
            "status": {"addresses": [{"type": "InternalIP", "address": format!("192.0.2.{day}")}]}});
        serde_json::from_value(node).unwrap()
    }

    #[test]
    fn nodes_are_believed_within_the_pod_network_only() {
        let nodes = vec![
            node(1, "10.244.1.0/24", "1"),
            node(2, "10.244.1.0/24", "7400,7410-7473"),
            node(3, "0.0.0.0/0", "1"),
            node(4, "10.244.2.0/24", "1 } accept"),
        ];
        let peers = of(nodes, "10.244.0.0/16".parse().unwrap());
        let told = peers.iter().map(|peer| (peer.address.octets()[3], peer.closed.as_ref().map(ToString::to_string)));
        assert_eq!(told.collect::<Vec<_>>(), [(2, Some("7400,7410-7473".to_owned())), (4, None)]);
        assert!("9-1".parse::<Ports>().is_err() && "".parse::<Ports>().is_err());
    }
}
