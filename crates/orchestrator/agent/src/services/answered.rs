//! Configures the load balancer addresses that this node announces.
//!
//! They are added to the loopback interface, so the kernel answers ARP requests for them. A label with the bridge's name
//! distinguishes them from other addresses, including those of other clusters on this machine.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use super::{interface_of, tool};

/// A label has at most 15 bytes, with its interface's name in front.
const NAME: usize = 12;

/// The label of a cluster's addresses.
pub(crate) fn label(bridge: &str) -> String {
    format!("lo:{}", bridge.get(..NAME).unwrap_or(bridge))
}

/// Adds what is missing and takes away what is no longer wanted. `node` is the address of one node among several.
pub(super) async fn keep(bridge: &str, wanted: &BTreeSet<Ipv4Addr>, node: Option<Ipv4Addr>) -> Result<(), String> {
    let label = label(bridge);
    let shown = tool("ip", &["-o", "-4", "address", "show", "dev", "lo", "label", &label], "").await?;
    let present = present(&shown);
    for address in wanted.difference(&present) {
        tool("ip", &["address", "add", &format!("{address}/32"), "dev", "lo", "label", &label], "").await?;
        if let Some(node) = node {
            tokio::spawn(announce(*address, node));
        }
    }
    for address in present.difference(wanted) {
        tool("ip", &["address", "del", &format!("{address}/32"), "dev", "lo"], "").await?;
    }
    Ok(())
}

/// Tells the neighbours that an address is here now (gratuitous ARP, RFC 5227): they may remember another node.
async fn announce(address: Ipv4Addr, node: Ipv4Addr) {
    let told = async {
        let interface = interface_of(node).await?;
        tool("busybox", &["arping", "-U", "-c", "3", "-w", "3", "-I", &interface, &address.to_string()], "").await
    };
    if let Err(error) = told.await {
        tracing::warn!(%address, error, "gratuitous ARP failed; neighbours will find the address when their ARP entries expire");
    }
}

/// From lines such as `1: lo    inet 192.0.2.8/32 scope global lo:cairn7404 ..`.
fn present(shown: &str) -> BTreeSet<Ipv4Addr> {
    let address = |line: &str| line.split_whitespace().nth(3)?.split('/').next()?.parse().ok();
    shown.lines().filter_map(address).collect()
}

#[cfg(test)]
mod tests {
    use super::{BTreeSet, Ipv4Addr, label, present};

    #[test]
    fn addresses_are_found_again_by_their_label() {
        assert_eq!((label("cairn7404").as_str(), label("a-bridge-of-15c").len()), ("lo:cairn7404", 15));
        let shown =
            "1: lo    inet 192.0.2.8/32 scope global lo:cairn7404\\       valid_lft forever preferred_lft forever\n";
        assert_eq!(present(shown), BTreeSet::from([Ipv4Addr::new(192, 0, 2, 8)]));
        assert!(present("").is_empty());
    }
}
