//! The addresses that identify this node for network fencing: its source addresses towards the metadata members, or those
//! that the administrator sets. Not all of its addresses: docker0, virbr0 and kube-ipvs0 have the same ones on every machine,
//! so fencing one node by such an address would fence them all.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::{Mutex, PoisonError};

use tokio::net::lookup_host;

/// Documentation addresses (RFC 5737, RFC 3849), which any default route covers.
const EXTERNAL: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];
/// The discard port. No datagram is actually sent.
const DISCARD_PORT: u16 = 9;

/// The addresses that were last registered with the metadata service.
static REGISTERED: Mutex<Vec<IpAddr>> = Mutex::new(Vec::new());

/// This node's registered addresses; empty before registration.
pub(crate) fn registered() -> Vec<IpAddr> {
    REGISTERED.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// Records the addresses that were registered.
pub(crate) fn set_registered(addresses: &[IpAddr]) {
    addresses.clone_into(&mut REGISTERED.lock().unwrap_or_else(PoisonError::into_inner));
}

/// This node's source addresses towards these members (`host:port`), in order. Empty if none can be resolved and routed to.
pub(crate) async fn source_addresses(members: &[String]) -> Vec<IpAddr> {
    let mut ways = Vec::new();
    for member in members {
        let found = lookup_host(member).await.into_iter().flatten();
        ways.extend(found.filter_map(|there| Some((there.ip().to_canonical(), source(there)?))));
    }
    let outward = EXTERNAL.iter().filter_map(|there| source(SocketAddr::new(*there, DISCARD_PORT)));
    if ways.is_empty() { Vec::new() } else { choose(&ways, outward.collect()) }
}

/// The source address that the kernel would use. Connecting a UDP socket selects it and sends nothing.
fn source(there: SocketAddr) -> Option<IpAddr> {
    let any = if there.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { IpAddr::from(Ipv6Addr::UNSPECIFIED) };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(there).ok()?;
    Some(socket.local_addr().ok()?.ip().to_canonical())
}

/// Chooses from pairs of a member's address and the source address towards it. If both are equal, the member is on this
/// machine, or has a service address that every machine has (kube-ipvs0). That identifies no node, so the source address of
/// the default route is used, if there is one.
fn choose(ways: &[(IpAddr, IpAddr)], outward: Vec<IpAddr>) -> Vec<IpAddr> {
    let elsewhere = ways.iter().filter(|(member, source)| member != source).map(|(_, source)| *source);
    let here = ways.iter().map(|(_, source)| *source);
    let known =
        [elsewhere.collect(), outward, here.clone().collect()].map(|all| all.into_iter().filter(is_unique).collect());
    let first = known.into_iter().find(|some: &BTreeSet<IpAddr>| !some.is_empty());
    // A machine without a network is identified by its loopback address.
    first.unwrap_or_else(|| here.collect()).into_iter().collect()
}

/// Whether the address identifies a single machine.
fn is_unique(address: &IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !address.is_loopback() && !is_link_local
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(ways: &[(&str, &str)], outward: &[&str]) -> Vec<String> {
        let parse = |text: &&str| text.parse::<IpAddr>().unwrap();
        let ways: Vec<_> = ways.iter().map(|(member, source)| (parse(member), parse(source))).collect();
        choose(&ways, outward.iter().map(parse).collect()).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_machine_is_known_by_where_it_talks_to_the_members_from() {
        let others = [("10.0.0.1", "10.0.0.7"), ("10.0.0.2", "10.0.0.7"), ("fd00::1", "fd00::7")];
        assert_eq!(chosen(&others, &["192.0.2.7"]), ["10.0.0.7", "fd00::7"]);
        let one_is_here = [("10.0.0.1", "10.0.0.7"), ("10.0.0.7", "10.0.0.7"), ("127.0.0.1", "127.0.0.1")];
        assert_eq!(chosen(&one_is_here, &["192.0.2.7"]), ["10.0.0.7"]);
    }

    #[test]
    fn addresses_that_every_machine_has_are_not_used() {
        let service = [("10.96.0.50", "10.96.0.50")];
        assert_eq!(chosen(&service, &["10.0.0.7"]), ["10.0.0.7"]);
        assert_eq!(chosen(&[("127.0.0.2", "127.0.0.1")], &["10.0.0.7"]), ["10.0.0.7"]);
        assert_eq!(chosen(&[("fe80::1", "fe80::7")], &["fd00::7"]), ["fd00::7"]);
        assert_eq!(chosen(&[("10.0.0.7", "10.0.0.7")], &[]), ["10.0.0.7"], "it is the only one");
        assert_eq!(chosen(&[("127.0.0.1", "127.0.0.1")], &[]), ["127.0.0.1"], "there is no network");
    }

    #[tokio::test]
    async fn not_every_local_address_is_registered() {
        let here = source_addresses(&["127.0.0.1:7400".to_owned()]).await;
        assert!((1..=2).contains(&here.len()), "at most one of each family: {here:?}");
        assert_eq!(source_addresses(&["nowhere".to_owned()]).await, [] as [IpAddr; 0], "asked again later");
    }
}
