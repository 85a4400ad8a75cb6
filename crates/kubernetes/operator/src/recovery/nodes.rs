//! Decides whether a node may be fenced, and when its fence may be lifted. No I/O; time is an argument.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use cairn_proto::meta::{self, DaemonKind, DaemonState, DaemonStatus};
use k8s_openapi::api::core::v1::{Node, NodeCondition};

use super::records::Record;

/// A silent node must be seen lost for this long. Daemons connect to a restarted metadata member within 2 s.
const SILENT_DELAY: Duration = Duration::from_secs(3);
/// The same for a node whose kubelet itself reports NotReady, as it does while the node boots.
const NOT_READY_DELAY: Duration = Duration::from_secs(15);
/// A node that has not rebooted must be Ready and clean for this long. A kubelet reports its volumes every 10 s.
const RETURN_DELAY: Duration = Duration::from_secs(12);
/// A deleted node stays fenced for this long, which outlasts any mount that its kubelet had begun.
const DELETED_DELAY: Duration = Duration::from_secs(300);

/// What Kubernetes says of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Readiness {
    Ready,
    /// Its kubelet reports that it is not ready.
    NotReady,
    /// Its kubelet does not report.
    Silent,
    /// There is no Node object.
    #[default]
    Deleted,
}

pub(super) fn ready_condition(node: &Node) -> Option<&NodeCondition> {
    node.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == "Ready")
}

pub(super) fn readiness(node: Option<&Node>) -> Readiness {
    match node.map(|node| ready_condition(node).map(|ready| ready.status.as_str())) {
        None => Readiness::Deleted,
        Some(Some("True")) => Readiness::Ready,
        Some(Some("Unknown")) => Readiness::Silent,
        Some(_) => Readiness::NotReady,
    }
}

/// What Kubernetes and Cairn know of one node.
#[derive(Clone, Debug, Default)]
pub(super) struct NodeState {
    pub(super) readiness: Readiness,
    /// Changes with each boot. Empty if unknown.
    pub(super) boot_id: String,
    /// From its Node object.
    addresses: BTreeSet<IpAddr>,
    /// Those that its attach daemon registered, by which a fence finds it. `None`: it never registered.
    registered: Option<BTreeSet<IpAddr>>,
    /// One of its OSDs is up, or one of its daemons is connected to the metadata service.
    connected: bool,
    /// The network fence that covers it.
    fenced_by: Option<String>,
}

/// All nodes that either side knows, by name.
pub(super) struct Nodes(BTreeMap<String, NodeState>);

impl Nodes {
    pub(super) fn new<'a>(
        objects: impl IntoIterator<Item = &'a Node>,
        registered: &[meta::Node],
        daemons: &[DaemonStatus],
    ) -> Self {
        let mut nodes = BTreeMap::<String, NodeState>::new();
        for object in objects {
            let node = nodes.entry(object.metadata.name.clone().unwrap_or_default()).or_default();
            node.readiness = readiness(Some(object));
            let Some(status) = &object.status else { continue };
            node.boot_id = status.node_info.as_ref().map(|info| info.boot_id.clone()).unwrap_or_default();
            node.addresses = status.addresses.iter().flatten().filter_map(|one| one.address.parse().ok()).collect();
        }
        for record in registered {
            let node = nodes.entry(record.name.clone()).or_default();
            node.registered = Some(record.addresses.iter().filter_map(|address| address.parse().ok()).collect());
            node.fenced_by = Some(record.fenced_by.clone()).filter(|network| !network.is_empty());
        }
        for daemon in daemons {
            let connected = match daemon.kind() {
                DaemonKind::Osd => daemon.state() != DaemonState::Down,
                DaemonKind::Attach | DaemonKind::Csi => {
                    matches!(daemon.state(), DaemonState::Current | DaemonState::Behind)
                }
                DaemonKind::Meta | DaemonKind::Unspecified => false,
            };
            if let Some(node) = nodes.get_mut(&daemon.host) {
                node.connected |= connected;
            }
        }
        Self(nodes)
    }

    pub(super) fn get(&self, name: &str) -> NodeState {
        self.0.get(name).cloned().unwrap_or_default()
    }

    /// Another live node that has an address in one of these single-address networks.
    fn other_user(&self, name: &str, networks: &[String]) -> Option<&str> {
        let uses = |node: &NodeState| {
            let by_kubernetes = node.addresses.iter().filter(|_| node.readiness == Readiness::Ready);
            let by_cairn = node.registered.iter().flatten().filter(|_| node.connected);
            by_kubernetes.chain(by_cairn).any(|address| networks.contains(&network(*address)))
        };
        self.0.iter().find(|(other, node)| *other != name && uses(node)).map(|(other, _)| other.as_str())
    }

    /// `(missing, all)` if so many nodes are missing that the fault is more likely in the network or the control plane.
    /// Cairn notices a loss sooner than Kubernetes, so nodes that failed together are counted together.
    fn mass_failure(&self) -> Option<(usize, usize)> {
        let all = || self.0.values().filter(|node| node.readiness != Readiness::Deleted && node.registered.is_some());
        let missing = all().filter(|node| node.readiness != Readiness::Ready || !node.connected).count();
        let all = all().count();
        (missing == all || (missing >= 2 && 2 * missing >= all)).then_some((missing, all))
    }
}

/// As the metadata service spells the fence of one address.
fn network(address: IpAddr) -> String {
    let address = address.to_canonical();
    format!("{address}/{}", if address.is_ipv4() { 32 } else { 128 })
}

/// What to do about a node that is not Ready and has Cairn volumes.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It is lost, but not for long enough.
    Wait,
    /// Cairn still hears from it.
    Connected,
    MassFailure {
        missing: usize,
        all: usize,
    },
    /// It is lost, and cannot be fenced for this reason. Only volumes that no pod uses may be detached.
    Unfenceable(String),
    /// Fence these networks, and then release its pods.
    Fence(Vec<String>),
}

/// What to do about a fence that the operator made.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Lift {
    Keep,
    /// The node is Ready, and still has volumes of released pods mounted.
    StaleMounts,
    /// Lift it, for this reason.
    Now(String),
}

/// Since when a condition has held for each node without interruption.
#[derive(Default)]
pub(super) struct Timers {
    previous: BTreeMap<(&'static str, String), Instant>,
    current: BTreeMap<(&'static str, String), Instant>,
}

impl Timers {
    /// Begins a reconcile. A condition that the last one did not observe starts again.
    pub(super) fn advance(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }

    fn observe(&mut self, condition: &'static str, node: &str, now: Instant) -> Duration {
        let key = (condition, node.to_owned());
        let since = self.previous.get(&key).copied().unwrap_or(now);
        self.current.insert(key, since);
        now.duration_since(since)
    }
}

/// `name` is not Ready.
pub(super) fn judge(nodes: &Nodes, name: &str, timers: &mut Timers, now: Instant) -> Verdict {
    let node = nodes.get(name);
    // Its volumes are already taken, by an earlier reconcile or by an administrator. Waiting would help no pod.
    if let Some(network) = node.fenced_by {
        return Verdict::Fence(vec![network]);
    }
    if node.connected {
        return Verdict::Connected;
    }
    if let Some((missing, all)) = nodes.mass_failure() {
        return Verdict::MassFailure { missing, all };
    }
    let delay = if node.readiness == Readiness::NotReady { NOT_READY_DELAY } else { SILENT_DELAY };
    if timers.observe("lost", name, now) < delay {
        return Verdict::Wait;
    }
    let networks: Vec<String> = node.registered.into_iter().flatten().map(network).collect();
    match nodes.other_user(name, &networks) {
        Some(other) => Verdict::Unfenceable(format!("node {other} has the same address")),
        None if networks.is_empty() => Verdict::Unfenceable("its attach daemon never registered an address".to_owned()),
        None => Verdict::Fence(networks),
    }
}

/// A fence ends the node's attachments for good; lifting it only allows new ones. So it may be lifted once no released pod
/// can mount a volume again. `stale_mounts`: the node reports Cairn volumes in use that are not attached to it.
pub(super) fn judge_lift(
    nodes: &Nodes,
    (name, record): (&str, &Record),
    stale_mounts: bool,
    timers: &mut Timers,
    now: Instant,
) -> Lift {
    let node = nodes.get(name);
    if let Some(other) = nodes.other_user(name, &record.networks()) {
        return Lift::Now(format!("node {other} has its address now"));
    }
    let rebooted = !record.boot_id.is_empty() && !node.boot_id.is_empty() && record.boot_id != node.boot_id;
    let mut lasted = |condition, delay| timers.observe(condition, name, now) >= delay;
    match node.readiness {
        Readiness::Ready if rebooted => Lift::Now("the node has rebooted and is Ready".to_owned()),
        Readiness::Ready if stale_mounts => Lift::StaleMounts,
        Readiness::Ready if lasted("clean", RETURN_DELAY) => {
            Lift::Now("the node is Ready and has unmounted the volumes of released pods".to_owned())
        }
        Readiness::Deleted if lasted("deleted", DELETED_DELAY) => Lift::Now("the node was deleted".to_owned()),
        _ => Lift::Keep,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::volumes::fixtures::object;

    /// Nodes `n0`, `n1`, ... at 10.0.0.0, 10.0.0.1, ... A letter gives the state of each: `R`eady, `N`otReady, `S`ilent or
    /// `D`eleted, in lower case if Cairn has lost it.
    fn cluster(states: &str) -> Nodes {
        let (mut objects, mut registered, mut daemons) = (Vec::<Node>::new(), Vec::new(), Vec::new());
        for (index, state) in states.chars().enumerate() {
            let (name, address) = (format!("n{index}"), format!("10.0.0.{index}"));
            let ready = [('R', "True"), ('N', "False"), ('S', "Unknown")];
            if let Some((_, status)) = ready.iter().find(|(letter, _)| letter.eq_ignore_ascii_case(&state)) {
                objects.push(object(json!({"metadata": {"name": name}, "status": {
                    "conditions": [{"type": "Ready", "status": status}],
                    "addresses": [{"type": "InternalIP", "address": address}, {"type": "Hostname", "address": name}]}})));
            }
            let state = if state.is_uppercase() { DaemonState::Current } else { DaemonState::Silent };
            daemons.push(daemon(&name, DaemonKind::Attach, state));
            registered.push(meta::Node { name, addresses: vec![address], ..meta::Node::default() });
        }
        Nodes::new(&objects, &registered, &daemons)
    }

    fn daemon(host: &str, kind: DaemonKind, state: DaemonState) -> DaemonStatus {
        DaemonStatus { kind: kind.into(), host: host.to_owned(), state: state.into(), ..DaemonStatus::default() }
    }

    fn edit<'a>(nodes: &'a mut Nodes, name: &str) -> &'a mut NodeState {
        nodes.0.get_mut(name).unwrap()
    }

    /// The last result of reconciles at these seconds.
    fn at<T>(steps: &[(&Nodes, u64)], decide: impl Fn(&Nodes, &mut Timers, Instant) -> T) -> T {
        let (mut timers, start) = (Timers::default(), Instant::now());
        let results = steps.iter().map(|(nodes, after_s)| {
            timers.advance();
            decide(nodes, &mut timers, start + Duration::from_secs(*after_s))
        });
        results.collect::<Vec<_>>().pop().unwrap()
    }

    fn verdict(nodes: &Nodes, after_s: u64) -> Verdict {
        at(&[(nodes, 0), (nodes, after_s)], |nodes, timers, now| judge(nodes, "n0", timers, now))
    }

    fn fence() -> Verdict {
        Verdict::Fence(vec!["10.0.0.0/32".to_owned()])
    }

    #[test]
    fn a_node_is_fenced_only_when_both_sides_have_lost_it_for_a_while() {
        assert_eq!(verdict(&cluster("SRR"), 999), Verdict::Connected);
        assert_eq!([2, 3].map(|after_s| verdict(&cluster("sRR"), after_s)), [Verdict::Wait, fence()]);
        assert_eq!([14, 15].map(|after_s| verdict(&cluster("nRR"), after_s)), [Verdict::Wait, fence()]);
        assert_eq!(verdict(&cluster("dRR"), 3), fence());
    }

    #[test]
    fn a_sign_of_life_restarts_the_delay() {
        let (lost, back) = (cluster("sRR"), cluster("SRR"));
        let steps = [(&lost, 0), (&back, 2), (&lost, 3), (&lost, 5)];
        assert_eq!(at(&steps, |nodes, timers, now| judge(nodes, "n0", timers, now)), Verdict::Wait);
    }

    #[test]
    fn any_daemon_of_the_node_is_a_sign_of_life() {
        let registered = [meta::Node { name: "n".to_owned(), ..meta::Node::default() }];
        let connected = |kind, state| Nodes::new([], &registered, &[daemon("n", kind, state)]).get("n").connected;
        assert!(connected(DaemonKind::Osd, DaemonState::Silent), "an OSD of release 0.1.0 that is up");
        assert!(connected(DaemonKind::Csi, DaemonState::Behind));
        assert!(!connected(DaemonKind::Osd, DaemonState::Down) && !connected(DaemonKind::Attach, DaemonState::Silent));
    }

    #[test]
    fn nothing_is_fenced_when_half_of_the_nodes_are_missing() {
        for states in ["s", "ssR", "sSR", "srR", "ssRR", "sDD", "sssRR"] {
            assert!(matches!(verdict(&cluster(states), 999), Verdict::MassFailure { .. }), "{states}");
        }
        for states in ["sR", "ssRRR", "sddRR", "sssRRRRRR"] {
            assert_eq!(verdict(&cluster(states), 999), fence(), "{states}");
        }
    }

    #[test]
    fn the_pods_of_a_fenced_node_are_released_whatever_else_holds() {
        let mut nodes = cluster("SsR");
        edit(&mut nodes, "n0").fenced_by = Some("10.0.0.0/31".to_owned());
        assert_eq!(verdict(&nodes, 0), Verdict::Fence(vec!["10.0.0.0/31".to_owned()]));
    }

    #[test]
    fn an_address_that_a_live_node_has_is_never_fenced() {
        let address = || BTreeSet::from(["10.0.0.0".parse().unwrap()]);
        let (mut by_kubernetes, mut by_cairn, mut by_dead) = (cluster("sRR"), cluster("sRRD"), cluster("sRRd"));
        edit(&mut by_kubernetes, "n1").addresses = address();
        edit(&mut by_cairn, "n3").registered = Some(address());
        edit(&mut by_dead, "n3").registered = Some(address());
        assert_eq!(verdict(&by_kubernetes, 3), Verdict::Unfenceable("node n1 has the same address".to_owned()));
        assert_eq!(verdict(&by_cairn, 3), Verdict::Unfenceable("node n3 has the same address".to_owned()));
        assert_eq!(verdict(&by_dead, 3), fence());
    }

    #[test]
    fn a_node_without_an_address_cannot_be_fenced() {
        let mut nodes = cluster("sRR");
        edit(&mut nodes, "n0").registered = Some(BTreeSet::new());
        assert!(matches!(verdict(&nodes, 3), Verdict::Unfenceable(_)));
    }

    fn lift(nodes: &Nodes, stale_mounts: bool, after_s: u64) -> Lift {
        let record = Record { boot_id: "first".to_owned(), fences: [("10.0.0.0/32".to_owned(), Some(1))].into() };
        at(&[(nodes, 0), (nodes, after_s)], |nodes, timers, now| {
            judge_lift(nodes, ("n0", &record), stale_mounts, timers, now)
        })
    }

    #[test]
    fn a_fence_stays_until_the_node_is_ready_and_has_unmounted_stale_volumes() {
        for states in ["sRR", "SRR", "NRR"] {
            assert_eq!(lift(&cluster(states), false, 9999), Lift::Keep, "{states}");
        }
        assert_eq!(lift(&cluster("RRR"), true, 9999), Lift::StaleMounts);
        assert_eq!(lift(&cluster("RRR"), false, 11), Lift::Keep);
        assert!(matches!(lift(&cluster("RRR"), false, 12), Lift::Now(_)));
    }

    #[test]
    fn a_reboot_ends_every_stale_pod() {
        let mut nodes = cluster("RRR");
        "first".clone_into(&mut edit(&mut nodes, "n0").boot_id);
        assert_eq!(lift(&nodes, true, 0), Lift::StaleMounts);
        "second".clone_into(&mut edit(&mut nodes, "n0").boot_id);
        assert!(matches!(lift(&nodes, true, 0), Lift::Now(_)));
    }

    #[test]
    fn the_fence_of_a_deleted_node_expires_or_yields_to_the_next_user_of_its_address() {
        let mut nodes = cluster("dRR");
        assert_eq!(lift(&nodes, false, 299), Lift::Keep);
        assert!(matches!(lift(&nodes, false, 300), Lift::Now(_)));
        edit(&mut nodes, "n1").addresses.insert("10.0.0.0".parse().unwrap());
        assert_eq!(lift(&nodes, false, 0), Lift::Now("node n1 has its address now".to_owned()));
    }
}
