//! The daemons' command lines: turns flags into each library's configuration, and runs it on a runtime.

mod backup;
mod candidate;
mod credentials;
mod maintenance;
mod operator;
mod orchestrator;
mod serve;
mod slot;

use std::net::IpAddr;
use std::path::PathBuf;

use cairn_proto::meta::{AnnounceRequest, DaemonKind};
use cairn_types::map::Location;
use cairn_types::{ClusterVersion, NodeName};
use clap::{Args, Subcommand, ValueEnum};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

use crate::failure::{Code, Failure, Outcome};
use crate::locate::place;
use crate::size;
pub(crate) use credentials::CredentialArgs;
use orchestrator::{Agent, Apiserver, Controllers, Relay, Scheduler, agent, apiserver, controllers, relay, scheduler};
use serve::Daemon;
pub(crate) use serve::stop_on_signals;

/// The daemons. `up` starts them; they can also be started one by one, for example under systemd.
#[derive(Subcommand)]
pub(crate) enum Role {
    /// Run the keeper, which holds the file descriptors of attached devices while the attach daemon restarts.
    Keeper(Keeper),
    /// Run the attach daemon, which exports volumes as block devices on this node.
    Attach(Attach),
    /// Run the CSI driver.
    Csi(Csi),
    /// Run a backup worker, which makes backups and serves them to restoring nodes.
    BackupWorker(backup::BackupWorker),
    /// Run the operator, which recovers from failures and paces maintenance on Kubernetes.
    Operator(operator::Operator),
    /// Run the orchestrator's API server.
    Apiserver(Apiserver),
    /// Run the orchestrator's controllers.
    Controllers(Controllers),
    /// Run the orchestrator's scheduler.
    Scheduler(Scheduler),
    /// Run the orchestrator's node agent.
    Agent(Agent),
    /// Run the relay, which forwards this host's API connections to a healthy API server.
    Relay(Relay),
    /// Freeze and thaw filesystems for one snapshot. The keeper or `attach` starts it.
    #[command(hide = true)]
    FreezeWorker,
    /// Represent a node's OSDs during a drain. The operator starts it.
    #[command(hide = true)]
    OsdGuard(maintenance::OsdGuard),
    /// Report the directories of metadata members on a node. The operator starts it.
    #[command(hide = true)]
    MetaScan(maintenance::MetaScan),
}

/// The flags that all daemons have.
#[derive(Args, Clone)]
pub(crate) struct CommonArgs {
    /// Serve Prometheus metrics on ADDRESS:PORT or unix:/path. Off by default. An address other than loopback needs TLS.
    #[arg(long)]
    metrics: Option<cairn_metrics::Listen>,
    #[command(flatten)]
    credentials: CredentialArgs,
}

/// Run an OSD.
#[derive(Args)]
pub(crate) struct OsdDaemon {
    /// Serve Prometheus metrics on ADDRESS:PORT or unix:/path. Off by default. An address other than loopback needs TLS.
    // `CommonArgs` is not flattened here: clap never sees an optional struct as present if it contains a flattened one.
    #[arg(long)]
    metrics: Option<cairn_metrics::Listen>,
    /// Block device or file. A file that does not exist is created.
    #[arg(long, required_unless_present = "slot")]
    device: Option<PathBuf>,
    /// Instead of --device: the OSD's slot in one of the chart's OSD sets, as SET-NUMBER. It waits until the slot has a disk.
    #[arg(long, value_parser = slot::parse, requires = "slots", conflicts_with_all = ["device", "size"])]
    slot: Option<(String, usize)>,
    /// With --slot: the set's disks, as a JSON list of the chart's entries.
    #[arg(long, value_name = "JSON", requires = "slot")]
    slots: Option<String>,
    /// With --slot: the directory that records which disk belongs to which slot.
    #[arg(long, value_name = "DIR", default_value = crate::disk::SLOTS_DIR)]
    slots_dir: PathBuf,
    /// Size of a new file, such as 10Gi.
    #[arg(long, value_parser = size::parse)]
    size: Option<u64>,
    /// Require a formatted disk. A blank disk is then treated as the wrong one, and is not formatted.
    #[arg(long, conflicts_with = "size")]
    formatted: bool,
    /// Metadata members as host:port, separated by commas.
    #[arg(long, value_delimiter = ',', required = true)]
    meta: Vec<String>,
    /// Listen addresses: unix:/path or tcp:address:port.
    #[arg(long, value_delimiter = ',', required = true)]
    listen: Vec<String>,
    /// Name of the OSD's host, for placement.
    #[arg(long)]
    host: String,
    /// Rack name, or @FILE to read it from a file.
    #[arg(long, default_value = "default", value_parser = place)]
    rack: String,
    /// Zone name, or @FILE to read it from a file.
    #[arg(long, default_value = "default", value_parser = place)]
    zone: String,
    /// Device class, such as ssd, hdd or nvme.
    #[arg(long, default_value = "ssd")]
    device_class: String,
    /// Allow a non-loopback address without TLS: anyone who reaches it has full access. Not needed once security is enforced.
    #[arg(long)]
    insecure_listen: bool,
    /// Tests only: a file that lists disk faults to inject.
    #[arg(long, hide = true)]
    inject_disk_faults: Option<PathBuf>,
}

/// Run a metadata member.
#[derive(Args)]
pub(crate) struct MetaDaemon {
    /// Serve Prometheus metrics on ADDRESS:PORT or unix:/path. Off by default. An address other than loopback needs TLS.
    // `CommonArgs` is not flattened here: clap never sees an optional struct as present if it contains a flattened one.
    #[arg(long)]
    metrics: Option<cairn_metrics::Listen>,
    /// This member's id in --members. Otherwise the cluster assigns one.
    #[arg(long, default_value_t = 0)]
    id: u64,
    /// Data directory of this member.
    #[arg(long)]
    dir: PathBuf,
    /// Listen address, as host:port.
    #[arg(long)]
    listen: String,
    /// Initial members of a new cluster: 1=host:port,2=host:port,... An existing data directory uses its stored members.
    #[arg(long, value_delimiter = ',', value_parser = member)]
    members: Vec<(u64, String)>,
    /// With a new data directory: join the running cluster that has these members, instead of creating one.
    #[arg(long, value_delimiter = ',', conflicts_with = "members", group = "others")]
    join: Vec<String>,
    /// Addresses of all members, including this one's --advertise address, for members that all start with the same list, as
    /// in a StatefulSet. With a new data directory, the member joins their cluster or creates it with them.
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["members", "id"], group = "others")]
    peers: Vec<String>,
    /// With --join: replace the member with this id, which is dead or has lost its directory.
    #[arg(long, requires = "join", default_value_t = 0)]
    replace: u64,
    /// With --join or --peers: the address at which other members reach this one, if it differs from --listen.
    #[arg(long, requires = "others", default_value = "")]
    advertise: String,
    /// Allow a non-loopback address without TLS: anyone who reaches it has full access. Not needed once security is enforced.
    #[arg(long)]
    insecure_listen: bool,
}

/// Flags of the keeper.
#[derive(Args)]
pub(crate) struct Keeper {
    #[command(flatten)]
    common: CommonArgs,
    /// Unix socket to listen on. If a keeper listens there already, this one takes over from it.
    #[arg(long)]
    socket: PathBuf,
    /// How long to wait after SIGTERM for another keeper to take over the file descriptors.
    #[arg(long, value_name = "DURATION", default_value_t = 0, value_parser = crate::duration::timeout)]
    handover_timeout: u64,
}

/// Flags of the attach daemon.
#[derive(Args)]
pub(crate) struct Attach {
    #[command(flatten)]
    common: CommonArgs,
    /// This node's name.
    #[arg(long)]
    node: String,
    /// Unix socket to listen on.
    #[arg(long)]
    socket: PathBuf,
    /// State directory of the attach daemon.
    #[arg(long)]
    dir: PathBuf,
    /// The keeper's unix socket.
    #[arg(long)]
    keeper_socket: PathBuf,
    /// Metadata members as host:port, separated by commas.
    #[arg(long, value_delimiter = ',', required = true)]
    meta: Vec<String>,
    /// IP address that identifies this node, and no other, for network fences. By default the source address of its
    /// connections to the metadata members, which in a pod is the pod's address.
    #[arg(long, value_delimiter = ',')]
    address: Vec<IpAddr>,
    /// Take the devices over from an attach daemon that runs with the same --dir and --socket, and hand them to the next one.
    #[arg(long)]
    take_over: bool,
    /// Unix socket that only this process serves, for `cairn ready attach --status-socket`.
    #[arg(long, value_name = "PATH")]
    status_socket: Option<PathBuf>,
    /// In a container: the host's network namespace, such as /host/proc/1/ns/net. The nbd driver needs it before Linux 6.4.
    #[arg(long, value_name = "PATH")]
    host_netns: Option<PathBuf>,
    /// Rack name, or @FILE to read it from a file.
    #[arg(long, default_value = "default", value_parser = place)]
    rack: String,
    /// Zone name, or @FILE to read it from a file.
    #[arg(long, default_value = "default", value_parser = place)]
    zone: String,
}

/// Flags of the CSI driver.
#[derive(Args)]
pub(crate) struct Csi {
    #[command(flatten)]
    common: CommonArgs,
    /// Unix socket to listen on.
    #[arg(long)]
    endpoint: PathBuf,
    /// CSI services to run: `controller` once per cluster, `node` on every node, or `both` on a single node.
    #[arg(long, value_enum, default_value = "both")]
    mode: CsiMode,
    /// This node's name; required for the node service.
    #[arg(long, default_value = "")]
    node: String,
    /// Metadata members as host:port, separated by commas. Required for the controller service; the node service reports its
    /// build to them.
    #[arg(long, value_delimiter = ',')]
    meta: Vec<String>,
    /// The attach daemon's unix socket; required for the node service.
    #[arg(long)]
    attach: Option<PathBuf>,
    /// Plugin registration directory of the agent or kubelet.
    #[arg(long)]
    registration_dir: Option<PathBuf>,
    /// Serve /healthz and /readyz over HTTP on this address, such as 0.0.0.0:9808, for kubelet probes.
    #[arg(long, value_name = "ADDRESS")]
    health: Option<std::net::SocketAddr>,
    /// Interval at which the node service trims each mounted filesystem, such as 12h or 7d; 0 turns it off.
    #[arg(long, env = "CAIRN_TRIM_INTERVAL", default_value = "24h", value_parser = crate::duration::seconds)]
    trim_interval: u64,
    /// Key file, or mounted Secret, for encrypted volumes whose StorageClass names no Secret. It is read on each use.
    #[arg(long, env = "CAIRN_KEY_FILE", value_name = "PATH")]
    key_file: Option<PathBuf>,
    /// With --mode both: the credential directory of the attach daemon, for the node service. It needs the role `node` to
    /// undo a failed filesystem repair.
    #[arg(long, env = "CAIRN_NODE_CREDENTIALS", value_name = "DIR")]
    node_credentials: Option<PathBuf>,
}

/// Values of `cairn csi --mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum CsiMode {
    /// Creates and deletes volumes and snapshots.
    Controller,
    /// Mounts volumes.
    Node,
    /// Both services on one socket.
    Both,
}

impl Csi {
    /// Checks that each selected service has its required flags.
    fn check(&self) -> Outcome {
        let wanted = [
            (CsiMode::Controller, self.meta.is_empty(), "--meta HOST:PORT,..., the metadata members"),
            (CsiMode::Node, self.node.is_empty(), "--node NAME, the same as the attach daemon's"),
            (CsiMode::Node, self.attach.is_none(), "--attach PATH, the attach daemon's socket"),
        ];
        let lacks =
            |(half, lacking, _): &&(CsiMode, bool, &str)| *lacking && [*half, CsiMode::Both].contains(&self.mode);
        wanted.iter().find(lacks).map_or(Ok(()), |(half, _, what)| {
            let half = if *half == CsiMode::Node { "node" } else { "controller" };
            Err(Failure::new(Code::Failed, format!("the {half} service of the CSI driver needs {what}")))
        })
    }
}

/// Logs to standard error; `CAIRN_LOG` filters.
pub(crate) fn log_to_stderr() {
    let filter = EnvFilter::try_from_env("CAIRN_LOG").unwrap_or_else(|_| EnvFilter::new("info"));
    let terminal = std::io::IsTerminal::is_terminal(&std::io::stderr());
    let logger = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(terminal).with_writer(std::io::stderr);
    // It would report a failed write with `eprintln!`, which panics when the log's filesystem is full.
    logger.log_internal_errors(false).init();
}

/// A runtime with this many worker threads.
pub(crate) fn runtime(threads: usize) -> Result<tokio::runtime::Runtime, Failure> {
    let mut builder = if threads == 1 {
        tokio::runtime::Builder::new_current_thread()
    } else {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.worker_threads(threads);
        builder
    };
    builder.enable_all().build().map_err(Failure::while_("cannot start the runtime for asynchronous I/O"))
}

/// Runs a daemon until it ends or receives a stop signal.
pub(crate) fn run(role: Role) -> Outcome {
    log_to_stderr();
    match role {
        Role::Keeper(flags) => keeper(flags),
        Role::FreezeWorker => {
            cairn_attach::run_freeze_worker().map_err(Failure::while_("freezing a filesystem failed"))
        }
        Role::Attach(flags) => {
            Daemon::new("attach", &flags.common).client_of(&flags.meta).serve(2, |stop| attach(flags, stop))
        }
        Role::Csi(flags) => {
            flags.check()?;
            Daemon::new("csi", &flags.common).client_of(&flags.meta).serve(1, |stop| csi(flags, stop))
        }
        Role::BackupWorker(flags) => {
            backup::lower_priority();
            let threads = std::thread::available_parallelism().map_or(2, |cores| cores.get().clamp(2, 8));
            Daemon::new("backup-worker", &flags.common)
                .client_of(&flags.meta)
                .serve(threads, |stop| backup::run(flags, stop))
        }
        Role::Operator(flags) => {
            Daemon::new("operator", &flags.common).client_of(&flags.meta).serve(1, |stop| operator::run(flags, stop))
        }
        Role::OsdGuard(flags) => {
            let common = CommonArgs { metrics: None, credentials: flags.credentials.clone() };
            Daemon::new("osd-guard", &common).client_of(&flags.meta).serve(1, |stop| maintenance::guard(flags, stop))
        }
        Role::MetaScan(flags) => maintenance::scan(&flags),
        Role::Apiserver(flags) => {
            Daemon::new("apiserver", &flags.common).renewing_at(&flags.etcd).serve(2, |stop| apiserver(flags, stop))
        }
        Role::Controllers(flags) => Daemon::new("controllers", &flags.common).serve(1, |stop| controllers(flags, stop)),
        Role::Scheduler(flags) => Daemon::new("scheduler", &flags.common).serve(1, |stop| scheduler(flags, stop)),
        Role::Relay(flags) => Daemon::new("relay", &flags.common).serve(1, |stop| relay(flags, stop)),
        Role::Agent(flags) => Daemon::new("agent", &flags.common).serve(2, |stop| agent(flags, stop)),
    }
}

/// Runs a metadata member.
pub(crate) fn run_meta(flags: MetaDaemon, credentials: CredentialArgs) -> Outcome {
    log_to_stderr();
    // The driver has its own thread. Without a spare core, a second thread for the gRPC services only adds handoffs.
    let spare = std::thread::available_parallelism().is_ok_and(|cores| cores.get() > 2);
    let daemon = Daemon::new("meta", &CommonArgs { metrics: flags.metrics.clone(), credentials });
    daemon
        .reading_map_at(std::slice::from_ref(&flags.listen))
        .serve(if spare { 2 } else { 1 }, |stop| meta(flags, stop))
}

/// Runs an OSD.
pub(crate) fn run_osd(flags: OsdDaemon, credentials: CredentialArgs) -> Outcome {
    log_to_stderr();
    let daemon = Daemon::new("osd", &CommonArgs { metrics: flags.metrics.clone(), credentials });
    daemon.client_of(&flags.meta).serve(1, |stop| osd(flags, stop))
}

/// Tells the members which build this daemon runs, until the process ends.
fn announce(meta: &[String], kind: DaemonKind, host: &str, address: &str) {
    let daemon = AnnounceRequest {
        kind: kind.into(),
        host: host.to_owned(),
        address: address.to_owned(),
        build: env!("CAIRN_VERSION").to_owned(),
        supported_version: ClusterVersion::NEWEST.0,
        conditions: Vec::new(),
    };
    tokio::spawn(cairn_meta_client::announce(meta.to_vec(), daemon));
}

async fn meta(flags: MetaDaemon, stop: CancellationToken) -> Result<(), cairn_meta::Error> {
    let mut config = cairn_meta::Config::new(flags.id, flags.dir, flags.listen, flags.members);
    config.insecure_listen = flags.insecure_listen;
    (config.join, config.replace, config.advertise) = (flags.join, flags.replace, flags.advertise);
    config.peers = flags.peers;
    config.credentials = cairn_identity::installed();
    config.build = env!("CAIRN_VERSION").to_owned();
    crate::pod_identity::serve_pods(&mut config).await;
    cairn_meta::run(config, stop).await
}

async fn osd(flags: OsdDaemon, stop: CancellationToken) -> Outcome {
    let device = match &flags.slot {
        Some((set, index)) => match stop.run_until_cancelled(slot::wait_for_disk(&flags, set, *index)).await {
            Some(device) => device?,
            None => return Ok(()),
        },
        None => flags.device.clone().expect("--device is required without --slot"),
    };
    let config = cairn_osd::Config {
        device,
        size: flags.size,
        formatted: flags.formatted || flags.slot.is_some(),
        meta: flags.meta,
        listen: flags.listen,
        location: Location { zone: flags.zone, rack: flags.rack, host: flags.host },
        device_class: flags.device_class,
        insecure_listen: flags.insecure_listen,
        disk_faults: flags.inject_disk_faults,
    };
    announce(&config.meta, DaemonKind::Osd, &config.location.host, &config.map_address().unwrap_or_default());
    cairn_osd::run(config, stop).await.map_err(|error| Failure::new(Code::Failed, error.to_string()))
}

/// Runs on one thread. Metrics get a second one, so that the keeper never waits for a scrape.
fn keeper(flags: Keeper) -> Outcome {
    let stop = cairn_attach::process::stop_signals().map_err(Failure::while_("cannot handle signals"))?;
    let access = Daemon::new("keeper", &flags.common).install_credentials()?;
    if let Some(listen) = flags.common.metrics {
        std::thread::spawn(move || {
            let page = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let served = page.map_err(|error| error.to_string()).and_then(|page| {
                let metrics =
                    cairn_metrics::Metrics::of_daemon("keeper", env!("CAIRN_VERSION"), access.credentials.clone());
                page.block_on(metrics.serve(listen, access, CancellationToken::new()))
                    .map_err(|error| error.to_string())
            });
            if let Err(error) = served {
                tracing::error!("the metrics endpoint failed; the daemon keeps running: {error}");
            }
        });
    }
    let handover_timeout = std::time::Duration::from_secs(flags.handover_timeout);
    let config = cairn_attach::KeeperConfig { socket: flags.socket, stop: Some(stop), handover_timeout };
    cairn_attach::run_keeper(config).map_err(|error| Failure::new(Code::Failed, error.to_string()))
}

async fn attach(flags: Attach, stop: CancellationToken) -> Result<(), cairn_attach::Error> {
    announce(&flags.meta, DaemonKind::Attach, &flags.node, "");
    let config = cairn_attach::Config {
        node: NodeName(flags.node.clone()),
        socket: flags.socket,
        dir: flags.dir,
        keeper_socket: flags.keeper_socket,
        meta: flags.meta,
        location: Location { zone: flags.zone, rack: flags.rack, host: flags.node },
        addresses: flags.address,
        take_over: flags.take_over,
        status_socket: flags.status_socket,
        host_netns: flags.host_netns,
    };
    cairn_attach::run(config, stop).await
}

async fn csi(flags: Csi, stop: CancellationToken) -> Result<(), cairn_csi::Error> {
    announce(&flags.meta, DaemonKind::Csi, &flags.node, "");
    let node_credentials = flags.node_credentials.as_deref().map(cairn_identity::Credentials::unloaded);
    if let Some(credentials) = node_credentials.clone().filter(|_| !flags.meta.is_empty()) {
        tokio::spawn(cairn_meta_client::renewal::keep_renewed(flags.meta.clone(), credentials, None));
    }
    let config = cairn_csi::Config {
        node_credentials,
        endpoint: flags.endpoint,
        node: flags.node,
        meta: flags.meta,
        attach: flags.attach.unwrap_or_default(),
        registration_dir: flags.registration_dir,
        health: flags.health,
        trim_interval: std::time::Duration::from_secs(flags.trim_interval),
        key_file: flags.key_file,
        mode: match flags.mode {
            CsiMode::Controller => cairn_csi::Mode::Controller,
            CsiMode::Node => cairn_csi::Mode::Node,
            CsiMode::Both => cairn_csi::Mode::Both,
        },
    };
    cairn_csi::run(config, stop).await
}

/// `1=host:port`.
pub(crate) fn member(text: &str) -> Result<(u64, String), String> {
    let wrong = || format!("`{text}` is not a member; write NUMBER=HOST:PORT");
    let (id, address) = text.split_once('=').ok_or_else(wrong)?;
    Ok((id.parse().map_err(|_| wrong())?, address.to_owned()))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::{Attach, Csi};

    #[derive(Parser)]
    struct Driver {
        #[command(flatten)]
        flags: Csi,
    }

    #[derive(Parser)]
    struct Node {
        #[command(flatten)]
        flags: Attach,
    }

    fn lacks(flags: &str) -> Option<String> {
        let words = "csi --endpoint /csi.sock ".split(' ').chain(flags.split(' ')).filter(|word| !word.is_empty());
        let driver = Driver::try_parse_from(words).unwrap_or_else(|error| panic!("{error}"));
        driver.flags.check().err().map(|failure| failure.to_string())
    }

    #[test]
    fn each_half_of_the_driver_wants_its_own_flags_only() {
        assert_eq!(lacks("--mode controller --meta meta-0:7400"), None);
        assert_eq!(lacks("--mode node --node n1 --attach /attach.sock"), None);
        assert!(lacks("--mode node --node n1").is_some_and(|text| text.contains("--attach PATH")));
        assert!(lacks("--node n1 --attach /attach.sock").is_some_and(|text| text.contains("--meta HOST:PORT")));
    }

    #[test]
    fn a_pod_says_where_its_node_is_and_what_it_does_not_know_is_the_default() {
        let words =
            "attach --node n --socket /s --dir /d --keeper-socket /k --meta m:1 --zone= --address=10.0.0.7,fd00::7";
        let flags = Node::try_parse_from(words.split(' ')).unwrap_or_else(|error| panic!("{error}")).flags;
        assert_eq!((flags.zone.as_str(), flags.rack.as_str()), ("default", "default"));
        assert_eq!(flags.address.iter().map(ToString::to_string).collect::<Vec<_>>(), ["10.0.0.7", "fd00::7"]);
    }
}
