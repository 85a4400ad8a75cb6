//! The orchestrator section of a host's configuration: its ports, the pod and Service networks, and whether the control plane
//! runs here. No I/O.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::ClusterOptions;
use crate::cluster::{Member, Network};

/// Prefix length of one node's pod network.
const NODE_BITS: u8 = 24;

/// Offsets from the host's base port.
const API_PORT: u16 = 2;
const AGENT_PORT: u16 = 3;
const RELAY_PORT: u16 = 4;

/// The orchestrator on one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Orchestrator {
    /// Where the API server and the agent listen.
    pub address: IpAddr,
    /// The API server's port; part of the bridge's name too.
    pub api_port: u16,
    /// The agent's port.
    pub agent_port: u16,
    /// The relay's loopback port; only in a multi-host cluster.
    pub relay_port: Option<u16>,
    /// Whether an API server, controllers and a scheduler run here.
    pub control_plane: bool,
    /// This node's pod network.
    pub pods: Ipv4Net,
    /// The cluster-wide networks.
    pub networks: Networks,
    /// See [`ClusterOptions`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load_balancer_pool: Option<String>,
    /// See [`ClusterOptions`].
    #[serde(default)]
    pub external_csi: bool,
}

/// The cluster-wide networks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Networks {
    /// The pod network; each node gets a /24 of it.
    pub pods: Ipv4Net,
    /// The network for Service cluster IPs.
    pub services: Ipv4Net,
}

impl Networks {
    /// Checks that a host with this name and address can be a node.
    ///
    /// # Errors
    /// The cause and the remedy.
    pub fn check(&self, node: &str, address: IpAddr) -> Result<(), String> {
        let Self { pods, services } = self;
        let address = match address {
            IpAddr::V4(address) if !address.is_loopback() => address,
            _ => {
                return Err(format!(
                    "a node needs an IPv4 address that other hosts can reach, not {address}; pass --address"
                ));
            }
        };
        for (flag, network) in [("--pod-cidr", pods), ("--service-cidr", services)] {
            if network.trunc() != *network || !(8..=NODE_BITS).contains(&network.prefix_len()) {
                return Err(format!(
                    "{flag} {network}: write a network's first address, and a prefix length of 8 to {NODE_BITS} bits"
                ));
            }
            if network.contains(&address) {
                return Err(format!("this host's address {address} is in {flag} {network}; one of them must change"));
            }
        }
        if pods.contains(services) || services.contains(pods) {
            return Err(format!("--pod-cidr {pods} and --service-cidr {services} overlap; choose another for one"));
        }
        let is_label = |label: &str| {
            let fits = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
            !label.is_empty() && label.chars().all(fits) && label.trim_matches('-') == label
        };
        if !node.split('.').all(is_label) {
            return Err(format!(
                "`{node}` is not a valid Node name, which must be a lower-case DNS name; choose another with --node"
            ));
        }
        Ok(())
    }

    /// The pod networks that nodes may get, in order.
    pub(crate) fn shares(&self) -> impl Iterator<Item = Ipv4Net> {
        self.pods.subnets(NODE_BITS).into_iter().flatten()
    }
}

impl Orchestrator {
    /// For a single-host cluster. Clusters on one machine differ in their ports, from which their networks are derived.
    pub(crate) fn single_host(api_port: u16, agent_port: u16, options: &ClusterOptions) -> Self {
        let networks = networks_by_port(api_port);
        Self {
            address: Ipv4Addr::LOCALHOST.into(),
            api_port,
            agent_port,
            relay_port: None,
            control_plane: true,
            pods: networks.pods,
            networks,
            load_balancer_pool: options.load_balancer_pool.clone(),
            external_csi: options.external_csi,
        }
    }

    /// For the first host of a multi-host cluster.
    #[must_use]
    pub fn first(network: &Network, networks: Networks, load_balancer_pool: Option<String>) -> Self {
        Self {
            address: network.address,
            api_port: network.base_port + API_PORT,
            agent_port: network.base_port + AGENT_PORT,
            relay_port: Some(network.base_port + RELAY_PORT),
            control_plane: true,
            pods: Ipv4Net::new_assert(networks.pods.network(), NODE_BITS),
            networks,
            load_balancer_pool,
            external_csi: false,
        }
    }

    /// The API server's address.
    #[must_use]
    pub fn api_address(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.api_port)
    }

    /// The agent's address.
    #[must_use]
    pub fn agent_address(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.agent_port)
    }

    /// The API address for clients on this host: the relay's if there is one.
    #[must_use]
    pub fn api_endpoint(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.relay_port.unwrap_or(self.api_port)).into()
    }

    /// Candidate API servers in the order in which this host tries them: its own, then those on the metadata members' hosts.
    /// Each node starts at a different one.
    pub(crate) fn api_servers(&self, members: &[Member]) -> Vec<SocketAddr> {
        let beside = |member: &Member| {
            let address: SocketAddr = member.address.parse().ok()?;
            Some(SocketAddr::new(address.ip(), address.port().checked_add(API_PORT)?))
        };
        let mut others: Vec<SocketAddr> =
            members.iter().filter_map(beside).filter(|one| *one != self.api_address()).collect();
        let offset = usize::from(self.pods.addr().octets()[2]) % others.len().max(1);
        others.rotate_left(offset);
        self.control_plane.then(|| self.api_address()).into_iter().chain(others).collect()
    }
}

fn networks_by_port(port: u16) -> Networks {
    let network =
        |second: u16, third: u16| Ipv4Net::new_assert(Ipv4Addr::new(10, second as u8, third as u8, 0), NODE_BITS);
    Networks { pods: network(64 + port % 128, port / 128), services: network(192 + port % 64, port / 64) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn clusters_side_by_side_have_other_networks() {
        let all: BTreeSet<Ipv4Net> =
            (7400..8400).map(networks_by_port).flat_map(|one| [one.pods, one.services]).collect();
        assert_eq!(all.len(), 2000);
    }

    #[test]
    fn what_cannot_be_a_node_is_told_why() {
        let check = |pods: &str, node: &str, address: &str| {
            let networks = Networks { pods: pods.parse().unwrap(), services: "10.96.0.0/16".parse().unwrap() };
            networks.check(node, address.parse().unwrap())
        };
        check("10.244.0.0/16", "a-1.example", "192.0.2.1").unwrap();
        for (pods, node, address, words) in [
            ("10.244.0.0/16", "a", "127.0.0.1", "--address"),
            ("10.244.0.0/16", "a", "fd00::1", "IPv4"),
            ("10.244.0.0/25", "a", "192.0.2.1", "8 to 24"),
            ("10.244.0.0/16", "a", "10.96.0.9", "is in --service-cidr"),
            ("10.0.0.0/8", "a", "192.0.2.1", "overlap"),
            ("10.244.0.0/16", "A_1", "192.0.2.1", "--node"),
        ] {
            assert!(check(pods, node, address).unwrap_err().contains(words), "{words}");
        }
    }
}
