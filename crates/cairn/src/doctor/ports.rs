//! Checks that the cluster's ports are free, or held by its own daemons.
//!
//! It reads the kernel's socket tables and binds none of the ports: that could fail the start of a daemon.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;

use cairn_host::{Cluster, readdress};

use super::check::Check;
use super::setup::Setup;

/// Offsets from the base port; see `docs/operating/hardware.md`. `cairn up` takes all of the first range.
const DAEMON_PORTS: RangeInclusive<u16> = 0..=4;
const OSD_PORTS: RangeInclusive<u16> = 10..=73;
pub(super) const MAX_BASE_PORT: u16 = u16::MAX - *OSD_PORTS.end();
const VXLAN_PORT: u16 = 4789;
/// The states in the socket tables of a listening TCP socket, and of a bound UDP socket.
const LISTEN: &str = "0A";
const UNCONNECTED: &str = "07";

const NAME: &str = "ports";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// A daemon of a new cluster.
    NewDaemon,
    /// An OSD that `cairn osd create` may add.
    NewOsd,
    /// A daemon in `cluster.json`.
    Configured,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Holder {
    OwnDaemon,
    /// The name and id of a process.
    Process(String),
    /// Another user's process, one in another PID namespace, or the kernel.
    Hidden,
}

#[derive(Clone)]
pub(super) struct Facts {
    /// The unspecified address stands for any.
    wanted: Vec<(SocketAddr, Purpose)>,
    /// `None` if the socket tables cannot be read.
    listeners: Option<Vec<(SocketAddr, Holder)>>,
    /// The cluster's daemons may run without this user being able to tell.
    own_daemons_hidden: bool,
    /// A new pod network would find its UDP port bound.
    vxlan_taken: bool,
    /// The cause and the remedy, if no interface has the cluster's address.
    missing_address: Option<String>,
}

pub(super) fn gather(setup: &Setup, base_port: u16, address: Option<IpAddr>) -> Facts {
    let (wanted, missing_address) = match setup.cluster() {
        Some(cluster) => (configured(cluster), readdress::missing_address(cluster)),
        None => {
            let missing = address.filter(|address| !readdress::is_local(*address));
            let missing =
                missing.map(|ip| format!("no interface of this host has {ip}; add it, or give another --address"));
            (planned(base_port, address), missing)
        }
    };
    let listeners = sockets("tcp", LISTEN).map(|mut listeners| {
        listeners.retain(|(listener, _)| wanted.iter().any(|(wanted, _)| conflicts(*wanted, *listener)));
        let pids = if listeners.is_empty() { BTreeMap::new() } else { socket_owners() };
        let own: Vec<u32> = setup.state.iter().flat_map(|state| state.live_processes()).map(|one| one.pid).collect();
        let holder = |inode| match pids.get(&inode) {
            Some(pid) if own.contains(pid) => Holder::OwnDaemon,
            Some(pid) => {
                let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
                Holder::Process(format!("{} (pid {pid})", name.trim()))
            }
            None => Holder::Hidden,
        };
        listeners.into_iter().map(|(listener, inode)| (listener, holder(inode))).collect()
    });
    let is_new_node = setup.profile.orchestrator && setup.cluster().is_none() && base_port != 0;
    let is_vxlan = |(socket, _): &(SocketAddr, u64)| socket.port() == VXLAN_PORT;
    Facts {
        wanted,
        listeners,
        own_daemons_hidden: setup.state.is_none(),
        vxlan_taken: is_new_node && sockets("udp", UNCONNECTED).unwrap_or_default().iter().any(is_vxlan),
        missing_address,
    }
}

fn planned(base_port: u16, address: Option<IpAddr>) -> Vec<(SocketAddr, Purpose)> {
    let ip = address.unwrap_or(Ipv6Addr::UNSPECIFIED.into());
    let offsets = DAEMON_PORTS.map(|at| (at, Purpose::NewDaemon)).chain(OSD_PORTS.map(|at| (at, Purpose::NewOsd)));
    offsets
        .filter(|_| base_port != 0)
        .map(|(offset, purpose)| (SocketAddr::new(ip, base_port + offset), purpose))
        .collect()
}

fn configured(cluster: &Cluster) -> Vec<(SocketAddr, Purpose)> {
    let members = cluster.members.iter().filter(|member| cluster.own_members.contains(&member.id));
    let osds = cluster.disks.iter().filter_map(|disk| disk.listen.strip_prefix("tcp:"));
    let texts = members.map(|member| member.address.as_str()).chain(osds);
    let mut addresses: Vec<SocketAddr> = texts.filter_map(|text| text.parse().ok()).collect();
    addresses.extend(cluster.network.as_ref().filter(|network| network.door).map(|network| network.join_address()));
    addresses.extend(cluster.metrics_listen);
    if let Some(node) = &cluster.orchestrator {
        addresses.extend(node.control_plane.then(|| node.api_address()));
        addresses.push(node.agent_address());
        addresses.extend(node.relay_port.map(|_| node.api_endpoint()));
    }
    addresses.into_iter().map(|address| (address, Purpose::Configured)).collect()
}

/// The local address and inode of each socket in this state.
fn sockets(protocol: &str, state: &str) -> Option<Vec<(SocketAddr, u64)>> {
    let read = |suffix: &str| std::fs::read_to_string(format!("/proc/net/{protocol}{suffix}"));
    let table = read("").ok()? + &read("6").unwrap_or_default();
    Some(table.lines().filter_map(|line| parse_socket(line, state)).collect())
}

/// The kernel prints an address as 32-bit words in the machine's byte order.
fn parse_socket(line: &str, state: &str) -> Option<(SocketAddr, u64)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let (ip, port) = fields.get(1).filter(|_| fields.get(3) == Some(&state))?.split_once(':')?;
    let word = |index: usize| Some(u32::from_str_radix(ip.get(index * 8..index * 8 + 8)?, 16).ok()?.to_ne_bytes());
    let ip = match ip.len() {
        8 => IpAddr::from(Ipv4Addr::from(word(0)?)),
        _ => IpAddr::from(<[u8; 16]>::try_from([word(0)?, word(1)?, word(2)?, word(3)?].concat()).ok()?).to_canonical(),
    };
    Some((SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?), fields.get(9)?.parse().ok()?))
}

/// Process ids by socket inode, for the processes that this user may inspect.
fn socket_owners() -> BTreeMap<u64, u32> {
    let mut owners = BTreeMap::new();
    for process in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(pid) = process.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        for descriptor in std::fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten() {
            let target = std::fs::read_link(descriptor.path()).unwrap_or_default();
            let inode =
                target.to_str().and_then(|target| target.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok());
            owners.extend(inode.map(|inode: u64| (inode, pid)));
        }
    }
    owners
}

/// The unspecified IPv6 address covers IPv4 too, as it does by default.
fn conflicts(a: SocketAddr, b: SocketAddr) -> bool {
    let covers = |a: IpAddr, b: IpAddr| a == b || (a.is_unspecified() && (a.is_ipv6() || b.is_ipv4()));
    a.port() == b.port() && (covers(a.ip(), b.ip()) || covers(b.ip(), a.ip()))
}

pub(super) fn judge(facts: &Facts) -> Vec<Check> {
    let Some(listeners) = &facts.listeners else {
        return vec![Check::warning(NAME, "cannot read /proc/net/tcp", "mount /proc")];
    };
    let (mut checks, mut own, mut hidden) = (Vec::new(), 0, Vec::new());
    for (wanted, purpose) in &facts.wanted {
        match listeners.iter().find(|(listener, _)| conflicts(*wanted, *listener)) {
            None => {}
            Some((_, Holder::OwnDaemon)) => own += 1,
            Some((_, Holder::Hidden)) if facts.own_daemons_hidden => hidden.push(wanted.port()),
            Some((listener, holder)) => checks.push(taken(*listener, holder, *purpose)),
        }
    }
    if !hidden.is_empty() {
        let finding = format!("{} in use, probably by this host's cluster", ranges(hidden));
        checks.push(Check::warning(NAME, finding, "run this again with sudo"));
    }
    if checks.is_empty() && !facts.wanted.is_empty() {
        let ports = ranges(facts.wanted.iter().map(|(wanted, _)| wanted.port()).collect());
        let finding = match own {
            0 => format!("{ports} free"),
            _ if own == facts.wanted.len() => format!("{ports} held by this host's cluster"),
            _ => format!("{ports} free, or held by this host's cluster"),
        };
        checks.push(Check::ok(NAME, finding));
    }
    if facts.vxlan_taken {
        let finding = "in use, and the pod network between hosts needs it";
        let remedy = "remove the other overlay network (`ip -d link show type vxlan`), or run no pods on this host";
        checks.push(Check::warning(NAME, finding, remedy).about(format!("{VXLAN_PORT}/udp")));
    }
    if let Some(missing) = &facts.missing_address {
        let (finding, remedy) = missing.split_once("; ").unwrap_or((missing, "restore the address"));
        checks.push(Check::failed("address", finding, remedy));
    }
    checks
}

fn taken(listener: SocketAddr, holder: &Holder, purpose: Purpose) -> Check {
    let holder = if let Holder::Process(name) = holder { name } else { "another process" };
    let finding = format!("{holder} listens on {listener}");
    let remedy = "stop that process, or choose other ports with --base-port";
    let check = match purpose {
        Purpose::NewDaemon => Check::failed(NAME, finding, remedy),
        Purpose::NewOsd => Check::warning(NAME, format!("{finding}, which an OSD may need"), remedy),
        Purpose::Configured => Check::failed(NAME, finding, "stop that process; this cluster's ports are fixed"),
    };
    check.about(format!("{}/tcp", listener.port()))
}

/// Such as `TCP 7400-7404, 7410`.
fn ranges(mut ports: Vec<u16>) -> String {
    ports.sort_unstable();
    let range = |run: &[u16]| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    };
    format!("TCP {}", ports.chunk_by(|a, b| b - a <= 1).map(range).collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use super::super::check::Status;
    use super::*;

    fn facts(address: Option<&str>, listener: &str, holder: Holder) -> Facts {
        Facts {
            wanted: planned(7400, address.map(|address| address.parse().unwrap())),
            listeners: Some(vec![(listener.parse().unwrap(), holder)]),
            own_daemons_hidden: false,
            vxlan_taken: false,
            missing_address: None,
        }
    }

    #[test]
    fn the_socket_table_shows_a_real_listener_and_its_process() {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let (_, inode) = sockets("tcp", LISTEN).unwrap().into_iter().find(|(found, _)| *found == address).unwrap();
        assert!(socket_owners().contains_key(&inode));
        let line = |ip: &str| format!("0: {ip}:1CE8 0:0000 0A 0:0 00:0 0 0 0 77 1");
        let one = format!("{:024}{:08X}", 0, u32::from_ne_bytes([0, 0, 0, 1]));
        assert_eq!(parse_socket(&line(&one), LISTEN), Some(("[::1]:7400".parse().unwrap(), 77)));
        assert_eq!([parse_socket(&line(&one), UNCONNECTED), parse_socket(&line("123"), LISTEN)], [None, None]);
    }

    #[test]
    fn a_listener_conflicts_only_on_the_same_or_every_address() {
        let verdict =
            |address, listener| judge(&facts(address, listener, Holder::Process("nc (pid 7)".into()))).remove(0);
        verdict(None, "127.0.0.1:7405").assert(Status::Ok, "TCP 7400-7404, 7410-7473 free");
        verdict(None, "127.0.0.1:7404").assert(Status::Failed, "nc (pid 7)");
        verdict(None, "127.0.0.1:7473").assert(Status::Warning, "an OSD may need");
        verdict(Some("192.0.2.1"), "127.0.0.1:7400").assert(Status::Ok, "free");
        verdict(Some("192.0.2.1"), "[::]:7400").assert(Status::Failed, "--base-port");
        verdict(Some("2001:db8::1"), "0.0.0.0:7400").assert(Status::Ok, "free");
        assert!(planned(0, None).is_empty() && planned(MAX_BASE_PORT, None).len() == 69);
    }

    #[test]
    fn the_ports_of_an_installed_cluster_may_be_its_own() {
        let wanted = vec![("127.0.0.1:7400".parse().unwrap(), Purpose::Configured)];
        let held_by = |holder| Facts { wanted: wanted.clone(), ..facts(None, "127.0.0.1:7400", holder) };
        judge(&held_by(Holder::OwnDaemon))[0].assert(Status::Ok, "TCP 7400 held by this host's cluster");
        judge(&held_by(Holder::Hidden))[0].assert(Status::Failed, "ports are fixed");
        judge(&Facts { own_daemons_hidden: true, ..held_by(Holder::Hidden) })[0].assert(Status::Warning, "sudo");
        judge(&Facts { listeners: None, ..held_by(Holder::Hidden) })[0].assert(Status::Warning, "cannot read");
        let missing_address = Some("gone; restore it".to_owned());
        let checks = judge(&Facts { vxlan_taken: true, missing_address, ..held_by(Holder::OwnDaemon) });
        checks[1].assert(Status::Warning, "overlay");
        checks[2].assert(Status::Failed, "restore it");
    }
}
