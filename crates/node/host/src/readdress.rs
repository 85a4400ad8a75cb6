//! Changes a host's IP address in its configuration, its certificates and the first host's list of hosts.
//!
//! The rest follows when the daemons start. OSDs and the agent register their addresses, the supervisor updates its
//! members' addresses in the metadata service, and the other hosts read them from there.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use crate::join::{self, Invitations, JoiningHost};
use crate::pki::Credentials;
use crate::{Cluster, Layout};

/// Whether an interface of this host has the address.
#[must_use]
pub fn is_local(address: IpAddr) -> bool {
    !UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrNotAvailable)
}

/// The cause and the remedy, if the host no longer has its configured address.
#[must_use]
pub fn missing_address(cluster: &Cluster) -> Option<String> {
    let address = cluster.network.as_ref().map(|network| network.address).filter(|address| !is_local(*address))?;
    Some(format!(
        "no interface of this host has its address {address}; restore that address, or move the host to another with \
         `cairn up --address NEW_ADDRESS`, which keeps all data"
    ))
}

/// The address that `cairn meta update` gave this host's member, if the host has it and has lost its old one.
#[must_use]
pub fn planned_address(cluster: &Cluster) -> Option<IpAddr> {
    missing_address(cluster)?;
    let own = cluster.members.iter().filter(|member| cluster.own_members.contains(&member.id));
    own.filter_map(|member| member.address.parse().ok()).map(|at: SocketAddr| at.ip()).find(|ip| is_local(*ip))
}

impl Cluster {
    /// Replaces this host's address everywhere in the configuration. All ports stay.
    pub fn readdress(&mut self, address: IpAddr) {
        let Some(network) = &mut self.network else { return };
        network.address = address;
        let moved = |old: &str| Some(SocketAddr::new(address, old.parse::<SocketAddr>().ok()?.port()).to_string());
        for member in self.members.iter_mut().filter(|member| self.own_members.contains(&member.id)) {
            let Some(new) = moved(&member.address) else { continue };
            member.address = new;
            if !self.readdressed.contains(&member.id) {
                self.readdressed.push(member.id);
            }
        }
        for disk in &mut self.disks {
            if let Some(new) = disk.listen.strip_prefix("tcp:").and_then(moved) {
                disk.listen = format!("tcp:{new}");
            }
        }
        if let Some(orchestrator) = &mut self.orchestrator {
            orchestrator.address = address;
        }
    }
}

/// Renews the certificates that name the host's address. `cluster` has the new one. It can be repeated.
///
/// # Errors
/// When another host has the address, or the first host, which has the CA key, cannot be reached.
pub async fn renew_certificates(layout: &Layout, cluster: &Cluster) -> Result<(), String> {
    let Some(network) = &cluster.network else { return Ok(()) };
    let control_plane = cluster.orchestrator.as_ref().is_some_and(|orchestrator| orchestrator.control_plane);
    let host = JoiningHost { node: cluster.node.clone(), address: network.address, control_plane };
    if let Some(orchestrator) = &cluster.orchestrator {
        orchestrator.networks.check(&host.node, host.address)?;
    }
    if network.door {
        let known = join::registered_addresses(layout, cluster).await;
        let change = |list: &mut Invitations| {
            list.follow_moves(&host, &known);
            list.move_host(&host)
        };
        Invitations::change(layout, change).map_err(|error| error.to_string())?;
    }
    let Some(orchestrator) = &cluster.orchestrator else { return Ok(()) };
    let credentials = if network.door {
        Credentials::issue(layout, &host.node, host.address, &orchestrator.networks, control_plane)
            .map_err(|error| error.to_string())?
    } else {
        join::request_certificates(layout, cluster, &host).await?
    };
    credentials.server_certificates().write(layout).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use cairn_proto::meta::{self, StatusReply};

    use super::*;
    use crate::cluster::{Member, Network};
    use crate::orchestrator::{Networks, Orchestrator};

    #[test]
    fn the_new_address_holds_until_the_metadata_service_has_it() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::at(&folder.path().join("c")).unwrap();
        let network = Network { address: [10, 0, 0, 2].into(), base_port: 7400, insecure_listen: true, door: false };
        let networks = Networks { pods: "10.244.0.0/16".parse().unwrap(), services: "10.96.0.0/16".parse().unwrap() };
        let members = [1, 2, 3].map(|id| Member { id, address: format!("10.0.0.{id}:7400") }).to_vec();
        let mut cluster = Cluster::of_host("b".into(), ("z".into(), "r".into()), members, network.clone());
        cluster.orchestrator = Some(Orchestrator::first(&network, networks, None));
        cluster.add_disk(&layout, "/dev/x".into(), "ssd".into(), None).unwrap();
        let status = |cluster: &Cluster| {
            let member = |m: &Member| meta::Member { id: m.id, address: m.address.clone(), ..meta::Member::default() };
            let members = cluster.members.iter().map(member).collect();
            StatusReply { cluster_id: "c".into(), members, ..StatusReply::default() }
        };
        let stale = status(&cluster);

        cluster.readdress([10, 0, 0, 9].into());
        cluster.follow_members(&layout, &stale);
        assert_eq!(cluster.readdressed, [2]);
        assert!(!serde_json::to_string(&cluster).unwrap().contains("10.0.0.2"), "{cluster:?}");
        cluster.follow_members(&layout, &status(&cluster));
        assert!(cluster.readdressed.is_empty());
        assert_eq!(cluster.meta_endpoints(), ["10.0.0.1:7400", "10.0.0.9:7400", "10.0.0.3:7400"]);
    }
}
