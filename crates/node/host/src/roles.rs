//! The roles of a cluster on one host, as command lines of the `cairn` binary (and of containerd), and the order in
//! which they start.

use std::path::{Path, PathBuf};

use cairn_types::security::Role as StorageRole;

use crate::cluster::{Member, OsdDisk};
use crate::disks::Search;
use crate::orchestrator::Orchestrator;
use crate::{Cluster, Layout, runtime};

/// The key file of encrypted volumes, in [`Layout::backup`]. No target can have this name.
pub const VOLUME_KEYS: &str = "volume.keys";

/// One process to keep running.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Role {
    /// Unique on this host: `meta-1`, `osd-0`, `attach`, ...
    pub name: String,
    /// The kind of daemon, which determines how its exit is handled.
    pub kind: RoleKind,
    /// The program; `None` is the `cairn` binary itself.
    pub program: Option<PathBuf>,
    /// Its arguments.
    pub args: Vec<String>,
    /// For an OSD: how its disk is found before each start.
    pub disk: Option<Search>,
    /// The role whose credential directory it gets, if it talks to the storage daemons.
    pub credentials: Option<StorageRole>,
}

impl Role {
    /// Where an OSD listens.
    pub(crate) fn osd_address(&self) -> Option<&str> {
        self.value_index("--listen").filter(|_| self.kind == RoleKind::Osd).map(|index| self.args[index].as_str())
    }

    /// Points an OSD at the path where its disk was found.
    pub(crate) fn set_device(&mut self, device: &Path) {
        let index = self.value_index("--device").expect("an OSD has a device");
        self.args[index] = device.display().to_string();
    }

    fn value_index(&self, flag: &str) -> Option<usize> {
        self.args.iter().position(|arg| arg == flag).map(|index| index + 1)
    }
}

/// The kinds of process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RoleKind {
    /// A metadata member.
    Meta,
    /// An object storage daemon. The supervisor reports its exit, which proves its incarnation dead.
    Osd,
    /// Holds device descriptors and does nothing else.
    Keeper,
    /// Exports volumes.
    Attach,
    /// The CSI driver.
    Csi,
    /// The backup worker.
    Backup,
    /// The API server.
    ApiServer,
    /// Forwards this host's API connections to a healthy API server.
    Relay,
    /// The container runtime.
    Containerd,
    /// Controllers and scheduler: clients of the API server.
    Client,
    /// The node agent: a client too, and it needs the pods' images.
    Agent,
}

/// All roles of a cluster, in the order of their start.
#[must_use]
pub fn all(layout: &Layout, cluster: &Cluster) -> Vec<Role> {
    let mut roles = Vec::new();
    let own = |member: &&Member| cluster.own_members.contains(&member.id);
    roles.extend(cluster.members.iter().filter(own).map(|member| meta(layout, cluster, member)));
    roles.extend(cluster.disks.iter().map(|disk| osd(layout, cluster, disk)));
    roles.push(keeper(layout));
    roles.push(attach(layout, cluster));
    roles.push(csi(layout, cluster));
    roles.extend((cluster.trust.is_admin() && layout.backup().is_dir()).then(|| backup_worker(layout, cluster)));
    if let Some(orchestrator) = &cluster.orchestrator {
        roles.extend(orchestrator.control_plane.then(|| apiserver(layout, cluster, orchestrator)));
        roles.extend(orchestrator.relay_port.map(|_| relay(layout)));
        roles.push(containerd(layout, orchestrator));
        if orchestrator.control_plane {
            roles.push(controllers(layout, cluster, orchestrator));
            roles.push(scheduler(layout, cluster));
        }
        roles.push(agent(layout, cluster, orchestrator));
    }
    roles
}

/// Where a role's metrics are read.
#[must_use]
pub fn metrics_socket(layout: &Layout, role: &str) -> PathBuf {
    layout.socket(&format!("{role}.metrics"))
}

/// The address of an OSD that only this host reaches.
#[must_use]
pub(crate) fn osd_socket(layout: &Layout, slot: u32) -> String {
    format!("unix:{}", layout.socket(&format!("osd-{slot}")).display())
}

/// The name of a metadata member's role.
#[must_use]
pub fn member_name(id: u64) -> String {
    format!("meta-{id}")
}

fn meta(layout: &Layout, cluster: &Cluster, member: &Member) -> Role {
    let mut args = Args::of("meta")
        .with("--dir", layout.meta(member.id).display())
        .with("--listen", &member.address)
        .with_insecure_listen(cluster);
    // A host that has only just joined may not have recorded yet that the cluster is formed.
    if cluster.joining.contains(&member.id) {
        let others = cluster.members.iter().filter(|other| other.address != member.address);
        args = args.with("--join", others.map(|other| other.address.as_str()).collect::<Vec<_>>().join(","));
    } else if cluster.formed.is_none() {
        let members: Vec<String> =
            cluster.members.iter().map(|member| format!("{}={}", member.id, member.address)).collect();
        args = args.with("--id", member.id).with("--members", members.join(","));
    }
    args.role_with_metrics(layout, member_name(member.id), RoleKind::Meta)
}

fn osd(layout: &Layout, cluster: &Cluster, disk: &OsdDisk) -> Role {
    let mut args = Args::of("osd")
        .with("--device", disk.device.display())
        .with("--meta", cluster.meta_endpoints().join(","))
        .with("--listen", &disk.listen)
        .with("--host", &cluster.node)
        .with("--rack", &cluster.rack)
        .with("--zone", &cluster.zone)
        .with("--device-class", &disk.device_class)
        .with_insecure_listen(cluster);
    match disk.size.filter(|_| disk.uuid.is_none()) {
        Some(size) => args = args.with("--size", size),
        None => args.0.push("--formatted".to_owned()),
    }
    if let Some(file) = &disk.inject_disk_faults {
        args = args.with("--inject-disk-faults", file.display());
    }
    let role = args.role_with_metrics(layout, disk.role_name(), RoleKind::Osd);
    Role { disk: Some(Search::new(layout, cluster, disk)), ..role }
}

fn keeper(layout: &Layout) -> Role {
    let args = Args::of("keeper").with("--socket", layout.socket("keeper").display());
    args.role_with_metrics(layout, "keeper".into(), RoleKind::Keeper)
}

fn attach(layout: &Layout, cluster: &Cluster) -> Role {
    let args = Args::of("attach")
        .with("--node", &cluster.node)
        .with("--socket", layout.socket("attach").display())
        .with("--dir", layout.attach().display())
        .with("--keeper-socket", layout.socket("keeper").display())
        .with("--rack", &cluster.rack)
        .with("--zone", &cluster.zone)
        .with("--meta", cluster.meta_endpoints().join(","));
    args.role_with_metrics(layout, "attach".into(), RoleKind::Attach)
}

fn csi(layout: &Layout, cluster: &Cluster) -> Role {
    let mut args = Args::of("csi")
        .with("--endpoint", layout.socket("csi").display())
        .with("--node", &cluster.node)
        .with("--meta", cluster.meta_endpoints().join(","))
        .with("--attach", layout.socket("attach").display());
    if !cluster.orchestrator.as_ref().is_some_and(|orchestrator| orchestrator.external_csi) {
        args = args.with("--registration-dir", layout.plugin_registry().display());
    }
    if cluster.trust.is_admin() {
        return args.role_with_metrics(layout, "csi".into(), RoleKind::Csi);
    }
    let role = args.with("--mode", "node").role_with_metrics(layout, "csi".into(), RoleKind::Csi);
    Role { credentials: Some(StorageRole::Node), ..role }
}

fn backup_worker(layout: &Layout, cluster: &Cluster) -> Role {
    let listen = cluster
        .network
        .as_ref()
        .map_or_else(|| "127.0.0.1:0".to_owned(), |network| network.backup_address().to_string());
    let mut args = Args::of("backup-worker")
        .with("--name", &cluster.node)
        .with("--meta", cluster.meta_endpoints().join(","))
        .with("--listen", listen)
        .with("--secrets", layout.backup().display())
        .with("--scratch", layout.backup().display())
        .with("--key-file", layout.backup().join(VOLUME_KEYS).display())
        .with("--issuer", layout.credentials(StorageRole::Admin).display())
        .with_insecure_listen(cluster);
    if cluster.orchestrator.is_some() && layout.kubeconfig().exists() {
        args = args.with("--kubeconfig", layout.kubeconfig().display());
    }
    args.role_with_metrics(layout, "backup-worker".into(), RoleKind::Backup)
}

fn apiserver(layout: &Layout, cluster: &Cluster, orchestrator: &Orchestrator) -> Role {
    let pki = layout.pki();
    // This host's member first, because it is reachable whenever this host is.
    let mut members: Vec<&Member> = cluster.members.iter().collect();
    members.sort_by_key(|member| !cluster.own_members.contains(&member.id));
    let args = Args::of("apiserver")
        .with("--listen", orchestrator.api_address())
        .with_insecure_listen(cluster)
        .with("--etcd", members.iter().map(|member| member.address.as_str()).collect::<Vec<_>>().join(","))
        .with("--cert", pki.join("apiserver.crt").display())
        .with("--key", pki.join("apiserver.key").display())
        .with("--client-ca", pki.join("ca.crt").display())
        .with("--token-key", pki.join(crate::pki::TOKEN_KEY).display())
        .with("--agent-ca", pki.join("ca.crt").display())
        .with("--agent-cert", pki.join("apiserver-agent.crt").display())
        .with("--agent-key", pki.join("apiserver-agent.key").display())
        .with("--service-cidr", orchestrator.networks.services);
    args.role_with_metrics(layout, "apiserver".into(), RoleKind::ApiServer)
}

fn relay(layout: &Layout) -> Role {
    Args::of("relay").with("--dir", layout.root().display()).role_with_metrics(layout, "relay".into(), RoleKind::Relay)
}

fn containerd(layout: &Layout, orchestrator: &Orchestrator) -> Role {
    let (program, args) = runtime::settings(layout, orchestrator).command();
    Role { program: Some(program.into()), ..Args(args).role("containerd".into(), RoleKind::Containerd) }
}

fn controllers(layout: &Layout, cluster: &Cluster, orchestrator: &Orchestrator) -> Role {
    let mut args = Args::of("controllers")
        .with_leader_election(cluster)
        .with("--kubeconfig", layout.pki().join("controllers.kubeconfig").display());
    match orchestrator.external_csi {
        true => args.0.push("--external-csi".to_owned()),
        false => args = args.with("--csi", layout.socket("csi").display()),
    }
    if let Some(pool) = &orchestrator.load_balancer_pool {
        args = args.with("--load-balancer-pool", pool);
    }
    args.role_with_metrics(layout, "controllers".into(), RoleKind::Client)
}

fn scheduler(layout: &Layout, cluster: &Cluster) -> Role {
    Args::of("scheduler")
        .with_leader_election(cluster)
        .with("--kubeconfig", layout.pki().join("scheduler.kubeconfig").display())
        .role_with_metrics(layout, "scheduler".into(), RoleKind::Client)
}

fn agent(layout: &Layout, cluster: &Cluster, orchestrator: &Orchestrator) -> Role {
    let pki = layout.pki();
    let settings = runtime::settings(layout, orchestrator);
    let mut args = Args::of("agent")
        .with("--node", &cluster.node)
        .with("--kubeconfig", pki.join("node.kubeconfig").display())
        .with("--cri", settings.socket().display())
        .with("--cgroup-parent", &settings.cgroup_parent)
        .with("--root", layout.agent().display())
        .with("--registration-dir", layout.plugin_registry().display())
        .with("--listen", orchestrator.agent_address())
        .with("--pod-cidr", settings.pods())
        .with("--pod-bridge", &settings.bridge)
        .with("--pod-gateway", settings.gateway())
        .with("--service-cidr", orchestrator.networks.services)
        .with("--cert", pki.join("agent.crt").display())
        .with("--key", pki.join("agent.key").display())
        .with("--client-ca", pki.join("agent-clients-ca.crt").display())
        .with_insecure_listen(cluster);
    if let Some(network) = &cluster.network {
        args = args.with("--cluster-cidr", orchestrator.networks.pods).with("--closed-ports", network.storage_ports());
        args = args.with("--label", format!("topology.kubernetes.io/zone={}", cluster.zone));
    }
    if orchestrator.control_plane {
        args = args.with("--label", "node-role.kubernetes.io/control-plane=");
    }
    args.role_with_metrics(layout, "agent".into(), RoleKind::Agent)
}

struct Args(Vec<String>);

impl Args {
    fn of(verb: &str) -> Self {
        Self(vec![verb.to_owned()])
    }

    fn with(mut self, flag: &str, value: impl std::fmt::Display) -> Self {
        self.0.push(flag.to_owned());
        self.0.push(value.to_string());
        self
    }

    /// Adds the metrics socket that every Cairn daemon has.
    fn role_with_metrics(self, layout: &Layout, name: String, kind: RoleKind) -> Role {
        let socket = metrics_socket(layout, &name);
        self.with("--metrics", format!("unix:{}", socket.display())).role(name, kind)
    }

    fn with_leader_election(self, cluster: &Cluster) -> Self {
        if cluster.network.is_some() { self.with("--leader-elect", &cluster.node) } else { self }
    }

    /// The API server and the agent always use TLS, but those of release 0.1.0 need the flag too.
    fn with_insecure_listen(mut self, cluster: &Cluster) -> Self {
        if cluster.network.as_ref().is_some_and(|network| network.insecure_listen) {
            self.0.push("--insecure-listen".to_owned());
        }
        self
    }

    fn role(self, name: String, kind: RoleKind) -> Role {
        let credentials = match kind {
            RoleKind::Meta => Some(StorageRole::Meta),
            RoleKind::Osd => Some(StorageRole::Osd),
            RoleKind::Attach => Some(StorageRole::Node),
            RoleKind::Csi => Some(StorageRole::CsiController),
            RoleKind::Backup => Some(StorageRole::BackupWorker),
            RoleKind::ApiServer => Some(StorageRole::ApiServer),
            RoleKind::Keeper | RoleKind::Relay | RoleKind::Containerd | RoleKind::Client | RoleKind::Agent => None,
        };
        Role { name, kind, program: None, args: self.0, disk: None, credentials }
    }
}
