//! One pod network across nodes: a VXLAN device (RFC 7348), and a route through it to the pods of each other node.
//!
//! There is no learning or flooding. A node's device has the first address of its pod CIDR and a MAC address derived from it,
//! so the Node object has all that other nodes need. The device survives the agent.

use std::collections::BTreeSet;

use ipnet::Ipv4Net;

use super::peers::Peer;
use super::{ServiceNetwork, hardware_address, interface_of, set, tool};

/// The IANA VXLAN port, and our VNI.
pub(super) const PORT: u16 = 4789;
const VNI: u32 = 0xca12;

/// The device that belongs to a bridge. A name has at most 15 bytes.
pub(crate) fn device(bridge: &str) -> String {
    format!("{}v", bridge.get(..14).unwrap_or(bridge))
}

/// Installs routes to `peers`, which includes this node. `routed` holds the peers last installed.
pub(super) async fn keep(network: &ServiceNetwork, peers: &[Peer], routed: &mut Vec<Peer>) -> Result<(), String> {
    let Some(own) = peers.iter().find(|peer| peer.pods == network.pods) else { return Ok(()) };
    let device = device(&network.bridge);
    let shown = match tool("ip", &["-4", "route", "show", "dev", &device], "").await {
        Ok(shown) => shown,
        Err(_) => create(&device, own).await?,
    };
    let present: BTreeSet<Ipv4Net> = shown.lines().filter_map(|line| line.split(' ').next()?.parse().ok()).collect();
    let others = || peers.iter().filter(|peer| *peer != own);
    let wanted: BTreeSet<Ipv4Net> = others().map(|peer| peer.pods).chain([network.services]).collect();
    if present == wanted && routed == peers {
        return Ok(());
    }
    // A node without pods also forwards Service traffic, including from a node port on 127.0.0.1.
    set("ip_forward")?;
    set(&format!("conf/{device}/route_localnet"))?;
    let mut routes = vec![
        format!("address replace {}/32 dev {device}", own.pods.addr()),
        format!("link set {device} up"),
        // A connection needs a route before the rules can redirect it, even on a node without a default route.
        format!("route replace {} dev {device}", network.services),
    ];
    routes.extend(present.difference(&wanted).map(|gone| format!("route del {gone} dev {device}")));
    let mut tunnels = Vec::new();
    for Peer { address, pods, .. } in others() {
        let (end, hardware) = (pods.addr(), hardware_address(pods.addr()));
        routes.push(format!("neighbour replace {end} lladdr {hardware} dev {device} nud permanent"));
        routes.push(format!("route replace {pods} via {end} dev {device} onlink"));
        tunnels.push(format!("fdb replace {hardware} dev {device} dst {address}"));
    }
    tool("ip", &["-force", "-batch", "-"], &routes.join("\n")).await?;
    tool("bridge", &["-force", "-batch", "-"], &tunnels.join("\n")).await?;
    peers.clone_into(routed);
    Ok(())
}

/// On the interface that has the node's address, from whose MTU the kernel takes the device's.
async fn create(device: &str, own: &Peer) -> Result<String, String> {
    let (hardware, address) = (hardware_address(own.pods.addr()), own.address);
    let below = interface_of(address).await?;
    let link = format!("link add {device} address {hardware} type vxlan id {VNI} dstport {PORT}");
    tool("ip", &["-batch", "-"], &format!("{link} local {address} dev {below} nolearning")).await
}
