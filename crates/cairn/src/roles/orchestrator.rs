//! The orchestrator's daemons: turns their flags into each library's configuration.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use cairn_apiserver::TlsFiles;
use clap::Args;
use ipnet::Ipv4Net;
use tokio_util::sync::CancellationToken;

use super::CommonArgs;
use super::candidate::Candidate;
use crate::failure::{Failure, Outcome};

/// Flags of the API server.
#[derive(Args)]
pub(crate) struct Apiserver {
    #[command(flatten)]
    pub(super) common: CommonArgs,
    /// HTTPS listen address, as address:port.
    #[arg(long)]
    listen: SocketAddr,
    /// Endpoints of the store, which serves etcd's API, separated by commas.
    #[arg(long, value_delimiter = ',', required = true)]
    pub(super) etcd: Vec<String>,
    /// Server certificate file (PEM).
    #[arg(long)]
    cert: PathBuf,
    /// Private key file of --cert (PEM).
    #[arg(long)]
    key: PathBuf,
    /// CA certificate file for verifying clients.
    #[arg(long)]
    client_ca: PathBuf,
    /// Ed25519 key file for signing service account tokens.
    #[arg(long)]
    token_key: PathBuf,
    /// CA certificate file for verifying the agents.
    #[arg(long)]
    agent_ca: PathBuf,
    /// Client certificate file for connections to the agents.
    #[arg(long)]
    agent_cert: PathBuf,
    /// Private key file of --agent-cert.
    #[arg(long)]
    agent_key: PathBuf,
    /// Network for Service cluster IPs. It must not overlap any address of pods, nodes or their peers.
    #[arg(long, default_value_t)]
    service_cidr: cairn_apiserver::Subnet,
    /// Has no effect: this daemon always uses TLS.
    #[arg(long)]
    insecure_listen: bool,
}

/// Flags of the controllers.
#[derive(Args)]
pub(crate) struct Controllers {
    #[command(flatten)]
    candidate: Candidate,
    #[command(flatten)]
    pub(super) common: CommonArgs,
    /// Kubeconfig file for the API server.
    #[arg(long)]
    kubeconfig: PathBuf,
    /// The CSI driver's unix socket.
    #[arg(long, required_unless_present = "external_csi")]
    csi: Option<PathBuf>,
    /// Do not call the driver: leave provisioning, attaching, resizing and snapshots to the standard CSI sidecars.
    #[arg(long, conflicts_with = "csi")]
    external_csi: bool,
    /// Addresses for LoadBalancer Services: FIRST-LAST or ADDRESS/BITS, separated by commas. They must be unused addresses of
    /// the nodes' network.
    #[arg(long)]
    load_balancer_pool: Option<cairn_controllers::Pool>,
}

/// Flags of the scheduler.
#[derive(Args)]
pub(crate) struct Scheduler {
    #[command(flatten)]
    candidate: Candidate,
    #[command(flatten)]
    pub(super) common: CommonArgs,
    /// Kubeconfig file for the API server.
    #[arg(long)]
    kubeconfig: PathBuf,
}

/// Flags of the relay.
#[derive(Args)]
pub(crate) struct Relay {
    #[command(flatten)]
    pub(super) common: CommonArgs,
    /// The cluster's directory on this host.
    #[arg(long)]
    dir: PathBuf,
}

/// Flags of the agent.
#[derive(Args)]
pub(crate) struct Agent {
    #[command(flatten)]
    pub(super) common: CommonArgs,
    /// This node's name.
    #[arg(long)]
    node: String,
    /// Kubeconfig file for the API server.
    #[arg(long)]
    kubeconfig: PathBuf,
    /// The container runtime's unix socket.
    #[arg(long)]
    cri: PathBuf,
    /// The cgroup under which pods run.
    #[arg(long, default_value = "/cairn")]
    cgroup_parent: String,
    /// Directory for pod volumes and the agent's state.
    #[arg(long)]
    root: PathBuf,
    /// Directory in which CSI plugins register.
    #[arg(long)]
    registration_dir: PathBuf,
    /// HTTPS listen address, as address:port.
    #[arg(long)]
    listen: SocketAddr,
    /// IP address reported for the node and its host-network pods; by default that of --listen.
    #[arg(long)]
    node_address: Option<IpAddr>,
    /// This node's pod network, as reported in the Node.
    #[arg(long)]
    pod_cidr: Option<Ipv4Net>,
    /// Pod network of the whole cluster. Pods on other nodes are reached through VXLAN (UDP port 4789).
    #[arg(long, requires = "service_cidr")]
    cluster_cidr: Option<Ipv4Net>,
    /// TCP ports of this node that pods may not connect to, such as 7400,7410-7473.
    #[arg(long, requires = "cluster_cidr")]
    closed_ports: Option<cairn_agent::Ports>,
    /// The API server's --service-cidr. Enables Service routing and cluster DNS on this node.
    #[arg(long, requires_all = ["pod_cidr", "pod_bridge", "pod_gateway"])]
    service_cidr: Option<Ipv4Net>,
    /// With --service-cidr: name of the pod bridge.
    #[arg(long)]
    pod_bridge: Option<String>,
    /// With --service-cidr: address of the pod bridge, where pods reach the cluster DNS.
    #[arg(long)]
    pod_gateway: Option<Ipv4Addr>,
    /// Additional Node label, as KEY=VALUE.
    #[arg(long, value_parser = label)]
    label: Vec<(String, String)>,
    /// Server certificate file (PEM).
    #[arg(long)]
    cert: PathBuf,
    /// Private key file of --cert (PEM).
    #[arg(long)]
    key: PathBuf,
    /// CA certificate file for verifying clients.
    #[arg(long)]
    client_ca: PathBuf,
    /// Has no effect: this daemon always uses TLS.
    #[arg(long)]
    insecure_listen: bool,
}

pub(super) async fn apiserver(flags: Apiserver, stop: CancellationToken) -> Result<(), cairn_apiserver::Error> {
    let config = cairn_apiserver::Config {
        listen: flags.listen,
        etcd: flags.etcd.iter().map(|member| format!("http://{member}")).collect(),
        tls: TlsFiles { cert: flags.cert, key: flags.key, ca: flags.client_ca },
        token_key: flags.token_key,
        agent: Some(TlsFiles { cert: flags.agent_cert, key: flags.agent_key, ca: flags.agent_ca }),
        services: flags.service_cidr,
    };
    cairn_apiserver::run(config, stop).await
}

pub(super) async fn controllers(flags: Controllers, stop: CancellationToken) -> Outcome {
    let config = cairn_controllers::Config {
        kubeconfig: flags.kubeconfig.clone(),
        csi_socket: flags.csi,
        load_balancer_pool: flags.load_balancer_pool,
    };
    let work = cairn_controllers::run(config, stop.clone());
    flags.candidate.run("cairn-controllers", flags.kubeconfig, &stop, work).await
}

pub(super) async fn scheduler(flags: Scheduler, stop: CancellationToken) -> Outcome {
    let work = cairn_scheduler::run(cairn_scheduler::Config { kubeconfig: flags.kubeconfig.clone() }, stop.clone());
    flags.candidate.run("cairn-scheduler", flags.kubeconfig, &stop, work).await
}

pub(super) async fn relay(flags: Relay, stop: CancellationToken) -> Outcome {
    let layout = crate::up::existing(&flags.dir)?;
    let cluster = crate::up::described(&layout)?;
    cairn_host::relay::run(layout, cluster, stop).await.map_err(Failure::while_("the relay cannot start"))
}

pub(super) async fn agent(flags: Agent, stop: CancellationToken) -> Result<(), cairn_agent::Error> {
    let services = service_network(&flags);
    let config = cairn_agent::Config {
        node_name: flags.node,
        kubeconfig: flags.kubeconfig,
        cri_socket: flags.cri,
        root: flags.root,
        plugin_registry: flags.registration_dir,
        // The API server reaches the agent where it listens.
        node_address: Some(flags.node_address.unwrap_or(flags.listen.ip())),
        listen: flags.listen,
        tls_certificate: flags.cert,
        tls_key: flags.key,
        client_ca: flags.client_ca,
        pod_cidr: flags.pod_cidr.map(|pods| pods.to_string()),
        labels: flags.label.into_iter().collect(),
        cgroup_parent: flags.cgroup_parent,
        cluster_dns: services.iter().map(|network| network.gateway.into()).collect(),
        cluster_domain: "cluster.local".into(),
        services,
    };
    cairn_agent::run(config, stop).await
}

/// Clap ensures that `--service-cidr` comes with the other three flags.
fn service_network(flags: &Agent) -> Option<cairn_agent::ServiceNetwork> {
    Some(cairn_agent::ServiceNetwork {
        services: flags.service_cidr?,
        cluster: flags.cluster_cidr,
        closed: flags.closed_ports.clone(),
        pods: flags.pod_cidr?,
        bridge: flags.pod_bridge.clone()?,
        gateway: flags.pod_gateway?,
    })
}

/// `key=value`.
fn label(text: &str) -> Result<(String, String), String> {
    let pair = text.split_once('=').ok_or_else(|| format!("`{text}` is not a label; write KEY=VALUE"))?;
    Ok((pair.0.to_owned(), pair.1.to_owned()))
}
