//! One pod network across nodes: a VXLAN device (RFC 7348), and a route through it to the pods of each other node.
//!
//! Nothing is learnt and nothing flooded. A node's device has the first address of its pods' network, and a hardware address
//! made of that, so its Node says all that the others need. The device stays when the agent ends.

use std::collections::BTreeSet;

use ipnet::Ipv4Net;

use super::peers::Peer;
use super::{ServiceNetwork, hardware_address, interface_of, set, tool};

/// IANA's UDP port, and our network's number on it.
pub(super) const PORT: u16 = 4789;
const VNI: u32 = 0xca12;

/// The device that belongs to a bridge. A name has at most 15 bytes.
pub(crate) fn device(bridge: &str) -> String {
    format!("{}v", bridge.get(..14).unwrap_or(bridge))
}

/// Makes the kernel route to `peers`, this node among them. `routed` are those that it took last.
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
    // A node without pods leads callers on too, also those of a node port on 127.0.0.1.
    set("ip_forward")?;
    set(&format!("conf/{device}/route_localnet"))?;
    let mut routes = vec![
        format!("address replace {}/32 dev {device}", own.pods.addr()),
        format!("link set {device} up"),
        // A call needs a route before the rules lead it elsewhere, also on a node that has no default one.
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
