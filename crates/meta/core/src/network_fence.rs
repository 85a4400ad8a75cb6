//! Network fences: address ranges from which no volume may be attached. A node with such an address loses all its attachments
//! in one command, and gets no new ones until the fence is lifted. Its OSDs keep running, because they are not clients.
//!
//! A node is identified by the addresses with which it registered. If a node has attachments but no addresses, it might be in
//! the range, so the request is refused. [`crate::query::fence_pending`] tells whether every OSD has acknowledged a fence. It
//! is checked only for pools in which the fenced nodes lost attachments, so problems in other pools cause no wait.
//!
//! A network with no known node is fenced too, not refused: the fence also applies to nodes that register later, and
//! Kubernetes would retry a refusal forever. The reply lists the nodes of each fence, so the caller can see this case.

use core::net::IpAddr;
use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::meta::{
    ChangeNetworkFencesReply, ChangeNetworkFencesRequest, ErrorCode, HealthCheck, NetworkFence, NodeRecord,
};
use cairn_types::VolumeId;

use crate::attach::PROGRAM;
use crate::health::{counted, note};
use crate::machine::{ApplyCtx, Machine};
use crate::network::Network;
use crate::refusal::{Outcome, Refusal};
use crate::state::StateRead;
use crate::{keys, record};

/// The most network fences.
const MAX_FENCES: usize = 1024;
/// The most addresses by which a node is known.
const MAX_ADDRESSES: usize = 256;

/// A node's addresses as stored. Addresses beyond the limit are dropped, because a refused node could attach nothing.
pub(crate) fn checked_addresses(node: &str, addresses: &[String]) -> Result<Vec<String>, Refusal> {
    let plain = |text: &String| match text.parse::<IpAddr>() {
        Ok(address) => Ok(address.to_canonical().to_string()),
        Err(_) => Err(Refusal::invalid(format!("`{}` is no address of node `{node}`", text.escape_debug()))),
    };
    addresses.iter().take(MAX_ADDRESSES).map(plain).collect()
}

fn addresses(node: &NodeRecord) -> Vec<IpAddr> {
    node.addresses.iter().filter_map(|address| address.parse().ok()).collect()
}

/// The first of these networks that an address of the node lies in, with that address.
fn over(networks: &[Network], node: &NodeRecord) -> Option<(Network, IpAddr)> {
    let addresses = addresses(node);
    let within = |network: &Network| Some((*network, *addresses.iter().find(|address| network.contains(**address))?));
    networks.iter().find_map(within)
}

/// A note, so that a fence is not forgotten. A fence is not a fault.
pub(crate) fn checks(machine: &Machine) -> Option<HealthCheck> {
    let fenced = machine.fenced();
    let details: Vec<String> =
        fenced.iter().map(|(node, (network, address))| format!("{node} at {address}, by {network}")).collect();
    let summary = format!("{} fenced off", counted(details.len(), "node is", "nodes are"));
    let remedy = "let them attach volumes again once they may: cairn node unfence NETWORK";
    (!details.is_empty()).then(|| note("NODE_FENCED", summary, remedy, details))
}

impl Machine {
    /// The node with this name, or the node on which this administrative program runs.
    fn node_behind(&self, holder: &str) -> Option<&NodeRecord> {
        let Some(host) = holder.strip_prefix(PROGRAM) else { return self.nodes.get(holder) };
        let stands_there = |node: &&NodeRecord| node.location.as_ref().is_some_and(|place| place.host == host);
        self.nodes.get(host).or_else(|| self.nodes.values().find(stands_there))
    }

    /// The networks that are fenced off.
    fn networks(&self) -> Vec<Network> {
        self.fences.fences.iter().filter_map(|fence| fence.cidr.parse().ok()).collect()
    }

    /// The fenced nodes, each with the network and its address in it. Call it once for many nodes: there may be a thousand
    /// nodes and a thousand fences.
    pub(crate) fn fenced(&self) -> BTreeMap<&str, (Network, IpAddr)> {
        let networks = self.networks();
        self.nodes.values().filter_map(|node| Some((node.name.as_str(), over(&networks, node)?))).collect()
    }

    pub(crate) fn check_fenced(&self, holder: &str) -> Result<(), Refusal> {
        let node = self.node_behind(holder);
        let Some((network, address)) = node.and_then(|node| over(&self.networks(), node)) else { return Ok(()) };
        let message = format!("node `{holder}` is fenced off: its address {address} is in {network}");
        Err(Refusal::precondition(message).remedy(format!("once it may write again: cairn node unfence {network}")))
    }

    /// Checks the source address of a request. It is the only known address of a program or node that registered none.
    pub(crate) fn check_origin(&self, holder: &str, address: &str) -> Result<(), Refusal> {
        let is_known = self.node_behind(holder).is_some_and(|node| !node.addresses.is_empty());
        let Some(address) = address.parse::<IpAddr>().ok().filter(|_| !is_known) else { return Ok(()) };
        let networks = self.networks();
        let Some(network) = networks.iter().find(|network| network.contains(address)) else { return Ok(()) };
        let message = format!("`{holder}` is fenced off: it asks from {address}, which is in {network}");
        Err(Refusal::precondition(message).remedy(format!("once it may write again: cairn node unfence {network}")))
    }

    /// All fences, each with the nodes that it blocks.
    pub(crate) fn shown_fences(&self) -> Vec<NetworkFence> {
        let nodes: Vec<_> = self.nodes.values().map(|node| (&node.name, addresses(node))).collect();
        let with_nodes = |fence: &NetworkFence| {
            let network: Option<Network> = fence.cidr.parse().ok();
            let within = |address: &IpAddr| network.is_some_and(|network| network.contains(*address));
            let kept_off = nodes.iter().filter(|(_, addresses)| addresses.iter().any(within));
            NetworkFence { nodes: kept_off.map(|(name, _)| (*name).clone()).collect(), ..fence.clone() }
        };
        self.fences.fences.iter().map(with_nodes).collect()
    }

    /// For each pool, the epoch in which nodes in these networks last lost an attachment in it.
    fn taken_within(&self, networks: &[Network]) -> BTreeMap<u32, u64> {
        let is_meant = |name: &String| self.nodes.get(name).is_some_and(|node| over(networks, node).is_some());
        let mut taken = BTreeMap::new();
        let meant = self.fences.taken.iter().filter(|(name, _)| is_meant(name));
        for (pool, epoch) in meant.flat_map(|(_, taken)| &taken.epochs) {
            let latest = taken.entry(*pool).or_default();
            *latest = (*epoch).max(*latest);
        }
        taken
    }

    pub(crate) fn change_network_fences(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: &ChangeNetworkFencesRequest,
    ) -> Outcome<ChangeNetworkFencesReply> {
        let parse = |texts: &[String]| texts.iter().map(|text| text.parse::<Network>()).collect::<Result<Vec<_>, _>>();
        let (fence, lift) = (parse(&request.fence)?, parse(&request.lift)?);
        if let Some(both) = fence.iter().find(|network| lift.contains(network)) {
            return Err(Refusal::invalid(format!("{both} is to be fenced and not to be fenced")).into());
        }
        let mut fences = self.fences.fences.clone();
        fences.retain(|there| !lift.iter().any(|network| network.to_string() == there.cidr));
        for cidr in fence.iter().map(Network::to_string) {
            if !fences.iter().any(|there| there.cidr == cidr) {
                fences.push(NetworkFence { cidr, since_s: ctx.now_s, nodes: Vec::new() });
            }
        }
        if fences.len() > MAX_FENCES {
            let message = format!("there would be {} network fences, and there can be {MAX_FENCES}", fences.len());
            return Err(Refusal::new(ErrorCode::QuotaExceeded, message)
                .remedy("fence larger blocks, or lift some")
                .into());
        }
        if !fence.is_empty() {
            self.check_located(&ctx.state)?;
        }
        if fences != self.fences.fences {
            self.fences.fences = fences;
            self.take_from_fenced(ctx)?;
        }
        Ok(ChangeNetworkFencesReply { fences: self.shown_fences(), taken: self.taken_within(&fence) })
    }

    /// Removes the attachments of fenced nodes, and stores the fences.
    pub(crate) fn take_from_fenced(&mut self, ctx: &mut ApplyCtx<'_>) -> Outcome<()> {
        let fenced: BTreeSet<String> = self.fenced().into_keys().map(str::to_owned).collect();
        for id in self.held() {
            // Read volumes one by one: aborting a group snapshot changes other volumes.
            let mut volume = record::volume(&ctx.state, id)?.unwrap_or_default();
            let shown = volume.volume.get_or_insert_default();
            let (pool, mut losers) = (shown.pool, Vec::new());
            shown.attachments.retain(|holder| {
                let loser = self.node_behind(&holder.node).filter(|node| fenced.contains(&node.name));
                losers.extend(loser.map(|node| node.name.clone()));
                loser.is_none()
            });
            if losers.is_empty() {
                continue;
            }
            self.write_attachments(ctx, &volume)?;
            let epoch = self.coming_epoch().0;
            for node in losers {
                self.fences.taken.entry(node).or_default().epochs.insert(pool, epoch);
            }
        }
        record::store(&mut ctx.state, keys::NETWORK_FENCES.to_vec(), &self.fences);
        Ok(())
    }

    /// The volumes that are attached.
    pub(crate) fn held(&self) -> Vec<VolumeId> {
        let held = self.map.volumes.iter().filter(|(_, fence)| !fence.generations.is_empty());
        held.map(|(id, _)| *id).collect()
    }

    fn check_located(&self, state: &dyn StateRead) -> Outcome<()> {
        for id in self.held() {
            let volume = record::volume(state, id)?.unwrap_or_default().volume.unwrap_or_default();
            let unlocated = |holder: &&str| self.node_behind(holder).is_none_or(|node| node.addresses.is_empty());
            if let Some(node) = volume.attachments.iter().map(|holder| holder.node.as_str()).find(unlocated) {
                let message = format!(
                    "node `{node}` holds volume `{}` and has not said its addresses, so that it may be one of those that \
                     are to be fenced; nothing was fenced",
                    volume.name
                );
                let first = if node.starts_with(PROGRAM) {
                    "wait until that program has ended"
                } else {
                    "start `cairn attach` anew on it"
                };
                let remedy = format!("{first}, or take the volume over: cairn volume attach --steal");
                return Err(Refusal::precondition(message).remedy(remedy).into());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_with_very_many_addresses_is_known_by_the_first() {
        let all: Vec<String> = (0..1000_u32).map(|n| IpAddr::from(n.to_be_bytes()).to_string()).collect();
        assert_eq!(checked_addresses("n1", &all).unwrap(), all[..MAX_ADDRESSES]);
    }
}
