//! `cairn up --address` and `--meta`: a host's own new address, and the members' new addresses.

use cairn_host::{Cluster, Layout, readdress};
use cairn_proto::meta::StatusRequest;

use super::{Up, readiness};
use crate::admin::Metadata;
use crate::failure::{Code, Failure};
use crate::form;

/// Applies both flags to the configuration in memory. Returns one line for each change.
pub(super) async fn apply(flags: &Up, layout: &Layout, cluster: &mut Cluster) -> Result<Vec<String>, Failure> {
    let mut changes = Vec::new();
    let Some(network) = cluster.network.clone() else { return Ok(changes) };
    if !flags.meta.is_empty() {
        changes.extend(find_members(flags, layout, cluster).await?);
    }
    let address = flags.address.or_else(|| readdress::planned_address(cluster));
    if let Some(address) = address.filter(|address| *address != network.address) {
        let insecure_listen = network.insecure_listen || flags.insecure_listen;
        let mode = form::security_mode(layout)?;
        form::check_exposure(address, insecure_listen, mode)?;
        if !readdress::is_local(address) {
            let message = format!("no interface of this host has the address {address}; add it to one first");
            return Err(Failure::new(Code::Failed, message));
        }
        let is_remote = |member: &str| member.parse().is_ok_and(|at: std::net::SocketAddr| !at.ip().is_loopback());
        let mut others = cluster.members.iter().filter(|member| !cluster.own_members.contains(&member.id));
        if address.is_loopback() && others.any(|member| is_remote(&member.address)) {
            let message = format!("the other hosts cannot reach {address}; name an address that they reach");
            return Err(Failure::new(Code::Failed, message));
        }
        cluster.network = Some(cairn_host::cluster::Network { insecure_listen, ..network.clone() });
        cluster.readdress(address);
        let mut endpoints = cluster.meta_endpoints();
        endpoints.sort();
        if let Some([taken, _]) = endpoints.windows(2).find(|pair| pair[0] == pair[1]) {
            let message = format!("{taken} is another metadata member's address; choose another --address");
            return Err(Failure::new(Code::Failed, message));
        }
        form::warn_if_exposed(address, mode);
        changes.push(format!("this host moves from {} to {address}", network.address));
        if cluster.members.len() == cluster.own_members.len() {
            changes.push(format!("on each other host, run `cairn up --meta {}`", endpoints.join(",")));
        }
    }
    readdress::missing_address(cluster).map_or(Ok(changes), |missing| Err(Failure::new(Code::Failed, missing)))
}

async fn find_members(flags: &Up, layout: &Layout, cluster: &mut Cluster) -> Result<Option<String>, Failure> {
    readiness::certificate(&flags.meta).await?;
    let status = Metadata::at(&flags.meta)?.0.status(StatusRequest { confirmed: true }).await?;
    if let Some(own) = cluster.formed.as_ref().filter(|own| **own != status.cluster_id) {
        let message = format!(
            "{} belongs to cluster {}, and this host to cluster {own}; name a member of this host's cluster",
            flags.meta.join(","),
            status.cluster_id
        );
        return Err(Failure::new(Code::Failed, message));
    }
    let before = cluster.meta_endpoints();
    cluster.follow_members(layout, &status);
    let members = cluster.meta_endpoints();
    Ok((members != before).then(|| format!("the metadata members are at {}", members.join(", "))))
}
