//! Renders the nftables table as one transaction that replaces the old table. No I/O.
//!
//! A connection to a Service address or node port is DNATed to a pod. Replies must return through this node for the
//! translation to be reversed, so connections whose replies would take another path are also masqueraded.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddrV4};

use super::ServiceNetwork;
use super::peers::Peer;
use super::service_view::{Port, Reach, Served, ServiceView};

/// A fixed hash seed keeps session affinity stable across table updates.
const SEED: u32 = 0x0ca1_2700;

/// The longest comment that nft takes has 128 bytes.
const COMMENT: usize = 120;

#[derive(Default)]
struct Table {
    /// Maps a Service's address, protocol and port to its chain.
    addresses: BTreeMap<String, String>,
    /// Protocol and port of nodes.
    ports: BTreeMap<String, String>,
    chains: String,
    /// All backend addresses.
    targets: BTreeSet<Ipv4Addr>,
}

/// The rule that restricts a chain to these source networks and the node itself. Empty if all are allowed.
fn guard(callers: &[String]) -> String {
    if callers.is_empty() {
        return String::new();
    }
    format!("\t\tfib saddr type != local ip saddr != {{ {} }} drop\n", callers.join(", "))
}

impl Table {
    /// Adds a chain that balances over `targets`, and returns its name.
    fn chain(&mut self, service: &Served, port: &Port, targets: &BTreeSet<SocketAddrV4>, guard: &str) -> String {
        let (protocol, port) = (&port.protocol, port.port);
        let name = format!("to-{}", self.addresses.len() + self.ports.len());
        let choice = if service.sticky { "jhash ip saddr" } else { "numgen random" };
        let seed = if service.sticky { format!(" seed {SEED:#x}") } else { String::new() };
        let places: Vec<String> = targets
            .iter()
            .enumerate()
            .map(|(at, target)| format!("{at} : {} . {}", target.ip(), target.port()))
            .collect();
        let mut comment = format!("{}/{}:{port}", service.namespace, service.name);
        comment.truncate(COMMENT);
        let _ = writeln!(
            self.chains,
            "\tchain {name} {{\n{guard}\t\tmeta l4proto {protocol} dnat ip to {choice} mod {}{seed} map {{ {} }} comment \"{comment}\"\n\t}}",
            places.len(),
            places.join(", "),
        );
        self.targets.extend(targets.iter().map(SocketAddrV4::ip));
        name
    }

    fn add(&mut self, service: &Served) {
        let Reach::Address(address) = service.reach else { return };
        for port in &service.ports {
            let (protocol, number) = (port.protocol.as_str(), port.port);
            let key = format!("{address} . {protocol} . {number}");
            // A port without backends gets no chain, so connections are refused at once. For duplicate keys, the first wins.
            if !port.inside.is_empty() && !self.addresses.contains_key(&key) {
                let chain = self.chain(service, port, &port.inside, "");
                self.addresses.insert(key, chain);
            }
            let key = format!("{protocol} . {}", port.node_port);
            if port.node_port != 0 && !port.outside.is_empty() && !self.ports.contains_key(&key) {
                let chain = self.chain(service, port, &port.outside, "");
                self.ports.insert(key, chain);
            }
            for address in &service.balanced {
                let key = format!("{address} . {protocol} . {number}");
                if !port.outside.is_empty() && !self.addresses.contains_key(&key) {
                    let chain = self.chain(service, port, &port.outside, &guard(&service.callers));
                    self.addresses.insert(key, chain);
                }
            }
        }
    }
}

fn elements(of: impl Iterator<Item = String>) -> String {
    let all: Vec<String> = of.collect();
    if all.is_empty() { String::new() } else { format!("\t\telements = {{ {} }}\n", all.join(", ")) }
}

/// The whole table.
pub(super) fn table(network: &ServiceNetwork, service_view: &ServiceView, peers: &[Peer]) -> String {
    let ServiceNetwork { bridge, pods, services, .. } = network;
    let mut table = Table::default();
    service_view.services.iter().for_each(|service| table.add(service));
    let verdicts =
        |map: &BTreeMap<String, String>| elements(map.iter().map(|(key, chain)| format!("{key} : goto {chain}")));
    let (addresses, ports) = (verdicts(&table.addresses), verdicts(&table.ports));
    let targets = elements(table.targets.iter().map(ToString::to_string));
    let answered = elements(service_view.answered().iter().map(ToString::to_string));
    let (cluster, overlay) = (network.cluster.unwrap_or(*pods), super::overlay_device(bridge));
    let close = |peer: &Peer| {
        Some(format!("\t\tip daddr {} tcp dport {{ {} }} reject with tcp reset\n", peer.address, peer.closed.as_ref()?))
    };
    // A pod that could send VXLAN packets could spoof any address.
    let tunnel = |peer: &Peer| format!("\t\tip daddr {} udp dport {} drop\n", peer.address, super::overlay::PORT);
    let closed: String = peers.iter().filter_map(close).chain(peers.iter().map(tunnel)).collect();
    let local = network.cluster.map(|_| format!("\t\tfib daddr type local udp dport {} drop\n", super::overlay::PORT));
    let local = local.unwrap_or_default();
    let chains = &table.chains;
    format!(
        r#"table ip {bridge}
delete table ip {bridge}
table ip {bridge} {{
	set targets {{
		type ipv4_addr
{targets}	}}
	set answered {{
		type ipv4_addr
{answered}	}}
	map addresses {{
		type ipv4_addr . inet_proto . inet_service : verdict
{addresses}	}}
	map ports {{
		type inet_proto . inet_service : verdict
{ports}	}}
{chains}	chain lead {{
		ip daddr . meta l4proto . th dport vmap @addresses
		fib daddr type local meta l4proto . th dport vmap @ports
	}}
	chain arriving {{
		type nat hook prerouting priority dstnat; policy accept;
		jump lead
	}}
	chain own {{
		type nat hook output priority -100; policy accept;
		jump lead
	}}
	chain leaving {{
		type nat hook postrouting priority srcnat; policy accept;
		oifname "lo" accept
		# Between two pods of this node the answer would not pass here.
		ct status dnat ip saddr {{ {pods}, 127.0.0.0/8 }} ip daddr {pods} masquerade
		# A pod of another node would answer the caller itself.
		ct status dnat ip saddr != {pods} ip daddr != {pods} ip daddr @targets masquerade
		# Beyond the pod network nobody knows the way back to a pod.
		ip saddr {pods} ip daddr != {cluster} ip daddr != 224.0.0.0/4 masquerade
	}}
	chain loopback {{
		type filter hook prerouting priority raw; policy accept;
		iifname {{ "{bridge}", "{overlay}" }} ip daddr 127.0.0.0/8 drop
	}}
	chain closed {{
{closed}{local}	}}
	chain guarding {{
		type filter hook prerouting priority filter; policy accept;
		iifname {{ "{bridge}", "{overlay}" }} jump closed
		ct status dnat jump closed
	}}
	chain refused {{
		ip daddr {services} meta l4proto tcp reject with tcp reset
		ip daddr {services} reject
	}}
	chain passing {{
		type filter hook forward priority filter; policy accept;
		# The tunnel to another node takes smaller packets than either end of a call knows.
		tcp flags syn tcp option maxseg size set rt mtu
		jump refused
	}}
	chain calling {{
		type filter hook output priority filter; policy accept;
		jump refused
	}}
	chain answering {{
		type filter hook input priority filter; policy accept;
		# Who calls a load balancer and is led to no pod does not mean what else listens on this node.
		ct direction original ip daddr @answered meta l4proto tcp reject with tcp reset
		ct direction original ip daddr @answered meta l4proto {{ udp, sctp }} reject
	}}
}}
"#
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::ServiceNetwork;
    use super::super::service_view::given::service_view;
    use super::table;

    fn network() -> ServiceNetwork {
        ServiceNetwork {
            bridge: "cairn7404".into(),
            gateway: [10, 88, 3, 1].into(),
            pods: "10.88.3.0/24".parse().unwrap(),
            cluster: None,
            services: "10.96.0.0/16".parse().unwrap(),
            closed: None,
        }
    }

    #[test]
    fn callers_are_spread_over_the_pods() {
        let endpoints = [("10.88.3.2", "", "k", true), ("10.88.4.2", "", "other", true)];
        let spec = json!({"clusterIP": "10.96.0.7", "ports": [{"port": 80, "nodePort": 30080}]});
        let rules = table(&network(), &service_view(&[("hello", spec, &endpoints)]), &[]);
        for line in [
            "elements = { 10.88.3.2, 10.88.4.2 }",
            "elements = { 10.96.0.7 . tcp . 80 : goto to-0 }",
            "elements = { tcp . 30080 : goto to-1 }",
            "meta l4proto tcp dnat ip to numgen random mod 2 map { 0 : 10.88.3.2 . 8080, 1 : 10.88.4.2 . 8080 } \
             comment \"n/hello:80\"",
        ] {
            assert!(rules.contains(line), "{line} is not in\n{rules}");
        }
        assert!(rules.starts_with("table ip cairn7404\ndelete table ip cairn7404\ntable ip cairn7404 {\n"));
    }

    #[test]
    fn a_sticky_service_leads_by_the_callers_address() {
        let spec = json!({"clusterIP": "10.96.0.7", "sessionAffinity": "ClientIP", "ports": [{"port": 80}]});
        let rules = table(&network(), &service_view(&[("hello", spec, &[("10.88.3.2", "", "k", true)])]), &[]);
        assert!(
            rules.contains("dnat ip to jhash ip saddr mod 1 seed 0xca12700 map { 0 : 10.88.3.2 . 8080 }"),
            "{rules}"
        );
    }

    #[test]
    fn a_balanced_service_has_an_address_for_some_callers() {
        let ranges = json!(["192.0.2.0/24", "nonsense"]);
        let spec = json!({"clusterIP": "10.96.0.7", "loadBalancerIP": "192.0.2.8", "loadBalancerSourceRanges": ranges,
            "ports": [{"port": 80}]});
        let rules = table(&network(), &service_view(&[("hello", spec, &[("10.88.3.2", "", "k", true)])]), &[]);
        for line in [
            "set answered {\n\t\ttype ipv4_addr\n\t\telements = { 192.0.2.8 }",
            "elements = { 10.96.0.7 . tcp . 80 : goto to-0, 192.0.2.8 . tcp . 80 : goto to-1 }",
            "chain to-0 {\n\t\tmeta l4proto tcp dnat",
            "chain to-1 {\n\t\tfib saddr type != local ip saddr != { 192.0.2.0/24, 0.0.0.0/32 } drop\n\t\tmeta l4proto tcp dnat",
        ] {
            assert!(rules.contains(line), "{line} is not in\n{rules}");
        }
    }

    #[test]
    fn nobody_is_led_to_a_service_without_pods() {
        let spec = json!({"clusterIP": "10.96.0.7", "ports": [{"port": 80, "nodePort": 30080}]});
        let rules = table(&network(), &service_view(&[("hello", spec, &[("10.88.3.2", "", "k", false)])]), &[]);
        assert!(!rules.contains("elements") && !rules.contains("dnat ip to"), "{rules}");
        assert!(rules.contains("ip daddr 10.96.0.0/16 meta l4proto tcp reject with tcp reset"), "{rules}");
    }
}
