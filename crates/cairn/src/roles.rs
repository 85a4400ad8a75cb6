//! The roles as command lines: from flags to each library's configuration, and a runtime to run it on.

mod candidate;
mod maintenance;
mod operator;
mod orchestrator;
mod slot;

use std::net::IpAddr;
use std::path::PathBuf;

use cairn_proto::meta::{AnnounceRequest, DaemonKind};
use cairn_types::map::Location;
use cairn_types::{ClusterVersion, NodeName};
use clap::{Args, Subcommand, ValueEnum};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

use crate::failure::{Code, Failure, Outcome};
use crate::locate::place;
use crate::size;
use orchestrator::{Agent, Apiserver, Controllers, Relay, Scheduler, agent, apiserver, controllers, relay, scheduler};

/// Long-running roles. `up` starts them; an operator who wants each under systemd starts them one by one.
#[derive(Subcommand)]
pub(crate) enum Role {
    /// Run the keeper: holds the descriptors of attached devices, so that `attach` can be restarted.
    Keeper(Keeper),
    /// Run the node's data daemon: exports volumes as block devices.
    Attach(Attach),
    /// Run the CSI driver.
    Csi(Csi),
    /// Run the operator, which recovers from failures and paces maintenance on Kubernetes.
    Operator(operator::Operator),
    /// Run the API server.
    Apiserver(Apiserver),
    /// Run the controllers.
    Controllers(Controllers),
    /// Run the scheduler.
    Scheduler(Scheduler),
    /// Run the node agent.
    Agent(Agent),
    /// Run the relay: leads everybody on this host to an API server that answers.
    Relay(Relay),
    /// Freeze and thaw filesystems for one snapshot. The keeper or `attach` starts it.
    #[command(hide = true)]
    FreezeWorker,
    /// Stand for a node's OSDs during a drain. The operator starts it.
    #[command(hide = true)]
    OsdGuard(maintenance::OsdGuard),
    /// Report the directories of metadata members on a node. The operator starts it.
    #[command(hide = true)]
    MetaScan(maintenance::MetaScan),
}

/// The page of a long-running role.
#[derive(Args)]
pub(crate) struct Page {
    /// Serve metrics for Prometheus: 127.0.0.1:PORT or unix:/path. Off where not asked for.
    #[arg(long)]
    metrics: Option<cairn_metrics::Listen>,
}

/// Run an OSD.
#[derive(Args)]
pub(crate) struct OsdDaemon {
    /// Serve metrics for Prometheus: 127.0.0.1:PORT or unix:/path. Off where not asked for.
    // Not the flattened `Page`: clap never finds an optional struct present that has another one in it.
    #[arg(long)]
    metrics: Option<cairn_metrics::Listen>,
    /// Its disk: a block device, or a file that is made when it is not there.
    #[arg(long, required_unless_present = "slot")]
    device: Option<PathBuf>,
    /// Instead of --device: its place in an OSD set of the chart, as SET-NUMBER. It waits until the slot has a disk.
    #[arg(long, value_parser = slot::parse, requires = "slots", conflicts_with_all = ["device", "size"])]
    slot: Option<(String, usize)>,
    /// With --slot: the set's disks, as a JSON list of the chart's entries.
    #[arg(long, value_name = "JSON", requires = "slot")]
    slots: Option<String>,
    /// With --slot: the directory that records which disk belongs to which slot.
    #[arg(long, value_name = "DIR", default_value = crate::disk::SLOTS_DIR)]
    slots_dir: PathBuf,
    /// Size of a new file: 10Gi.
    #[arg(long, value_parser = size::parse)]
    size: Option<u64>,
    /// It was formatted before: a blank disk is the wrong one, and stays blank.
    #[arg(long, conflicts_with = "size")]
    formatted: bool,
    /// The metadata members.
    #[arg(long, value_delimiter = ',', required = true)]
    meta: Vec<String>,
    /// Where it listens: unix:/path or tcp:address:port.
    #[arg(long, value_delimiter = ',', required = true)]
    listen: Vec<String>,
    /// The machine it stands on, for placement.
    #[arg(long)]
    host: String,
    /// Its rack, or @FILE that names it.
    #[arg(long, default_value = "default", value_parser = place)]
    rack: String,
    /// Its zone, or @FILE that names it.
    #[arg(long, default_value = "default", value_parser = place)]
    zone: String,
    /// ssd, hdd, nvme, ...
    #[arg(long, default_value = "ssd")]
    device_class: String,
    /// Allow an address that is not loopback: whoever reaches it can do everything.
    #[arg(long)]
    insecure_listen: bool,
    /// Tests only: what the disk does wrong stands in this file.
    #[arg(long, hide = true)]
    inject_disk_faults: Option<PathBuf>,
}

/// Run a metadata member.
#[derive(Args)]
pub(crate) struct MetaDaemon {
    /// Serve metrics for Prometheus: 127.0.0.1:PORT or unix:/path. Off where not asked for.
    // Not the flattened `Page`: clap never finds an optional struct present that has another one in it.
    #[arg(long)]
    metrics: Option<cairn_metrics::Listen>,
    /// Its number among the members that a new cluster begins with; otherwise the cluster gives it one.
    #[arg(long, default_value_t = 0)]
    id: u64,
    /// Its directory.
    #[arg(long)]
    dir: PathBuf,
    /// host:port of its one listener.
    #[arg(long)]
    listen: String,
    /// Every member that a new cluster begins with: 1=host:port,2=host:port,... An existing directory goes by what it knows.
    #[arg(long, value_delimiter = ',', value_parser = member)]
    members: Vec<(u64, String)>,
    /// Members of a living cluster that a new directory joins, instead of beginning one.
    #[arg(long, value_delimiter = ',', conflicts_with = "members", group = "others")]
    join: Vec<String>,
    /// Every member's address, this one's (--advertise) among them, where each is started by name with the same list, as
    /// in a Kubernetes StatefulSet: a new directory joins the cluster that they are, or begins it with them.
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["members", "id"], group = "others")]
    peers: Vec<String>,
    /// With --join: take the place of this member, a dead one or one whose directory is lost.
    #[arg(long, requires = "join", default_value_t = 0)]
    replace: u64,
    /// With --join or --peers: the address that the others reach it at, where that is not the one it listens on.
    #[arg(long, requires = "others", default_value = "")]
    advertise: String,
    /// Allow an address that is not loopback: whoever reaches it can do everything.
    #[arg(long)]
    insecure_listen: bool,
}

/// Flags of the keeper.
#[derive(Args)]
pub(crate) struct Keeper {
    #[command(flatten)]
    page: Page,
    /// Its unix socket. If a keeper listens there, this one takes over from it.
    #[arg(long)]
    socket: PathBuf,
    /// After SIGTERM, how many seconds it waits for another keeper to take its descriptors over.
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    handover_timeout: u64,
}

/// Flags of the attach daemon.
#[derive(Args)]
pub(crate) struct Attach {
    #[command(flatten)]
    page: Page,
    /// This node's name.
    #[arg(long)]
    node: String,
    /// Its unix socket.
    #[arg(long)]
    socket: PathBuf,
    /// Its directory.
    #[arg(long)]
    dir: PathBuf,
    /// The keeper's unix socket.
    #[arg(long)]
    keeper_socket: PathBuf,
    /// The metadata members.
    #[arg(long, value_delimiter = ',', required = true)]
    meta: Vec<String>,
    /// An address by which a network fence knows this node, and no other; may be given several times. By default the one
    /// from which it talks to the metadata members, which in a pod is the pod's.
    #[arg(long, value_delimiter = ',')]
    address: Vec<IpAddr>,
    /// Take the devices over from an attach daemon that runs with the same --dir and --socket, and hand them to the next one.
    #[arg(long)]
    take_over: bool,
    /// A unix socket of this process alone, for `cairn ready attach --status-socket`.
    #[arg(long, value_name = "PATH")]
    status_socket: Option<PathBuf>,
    /// In a container: the host's network namespace, such as /host/proc/1/ns/net. The nbd driver needs it before Linux 6.4.
    #[arg(long, value_name = "PATH")]
    host_netns: Option<PathBuf>,
    /// Its rack, or @FILE that names it.
    #[arg(long, default_value = "default", value_parser = place)]
    rack: String,
    /// Its zone, or @FILE that names it.
    #[arg(long, default_value = "default", value_parser = place)]
    zone: String,
}

/// Flags of the CSI driver.
#[derive(Args)]
pub(crate) struct Csi {
    #[command(flatten)]
    page: Page,
    /// Its unix socket.
    #[arg(long)]
    endpoint: PathBuf,
    /// Which half: `controller` runs once per cluster, `node` on every node, `both` where there is one.
    #[arg(long, value_enum, default_value = "both")]
    mode: Half,
    /// This node's name; for the node half.
    #[arg(long, default_value = "")]
    node: String,
    /// The metadata members. The controller half needs them; the node half announces its build to them.
    #[arg(long, value_delimiter = ',')]
    meta: Vec<String>,
    /// The attach daemon's unix socket; for the node half.
    #[arg(long)]
    attach: Option<PathBuf>,
    /// Where it announces itself to the agent (or a kubelet).
    #[arg(long)]
    registration_dir: Option<PathBuf>,
    /// Serve /healthz and /readyz over HTTP on this address, such as 0.0.0.0:9808, for kubelet probes.
    #[arg(long, value_name = "ADDRESS")]
    health: Option<std::net::SocketAddr>,
    /// How often the node half trims each mounted filesystem, such as 12h or 7d; 0 turns it off.
    #[arg(long, env = "CAIRN_TRIM_INTERVAL", default_value = "24h", value_parser = trim_interval)]
    trim_interval: u64,
}

fn trim_interval(text: &str) -> Result<u64, String> {
    cairn_units::parse_seconds(text, cairn_units::LargestUnit::Week)
        .ok_or_else(|| format!("`{text}` is not a duration; write one such as 12h or 7d, or 0 to turn trimming off"))
}

/// The halves of the CSI driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Half {
    /// Makes and deletes volumes and snapshots.
    Controller,
    /// Mounts volumes.
    Node,
    /// Both on one socket.
    Both,
}

impl Csi {
    /// Each half must be told whom it asks.
    fn check(&self) -> Outcome {
        let wanted = [
            (Half::Controller, self.meta.is_empty(), "--meta HOST:PORT,..., the metadata members"),
            (Half::Node, self.node.is_empty(), "--node NAME, as the attach daemon has it"),
            (Half::Node, self.attach.is_none(), "--attach PATH, the attach daemon's socket"),
        ];
        let lacks = |(half, lacking, _): &&(Half, bool, &str)| *lacking && [*half, Half::Both].contains(&self.mode);
        wanted.iter().find(lacks).map_or(Ok(()), |(half, _, what)| {
            let half = if *half == Half::Node { "node" } else { "controller" };
            Err(Failure::new(Code::Failed, format!("the {half} half of the CSI driver wants {what}")))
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
    builder.enable_all().build().map_err(Failure::while_("cannot start the runtime"))
}

/// Runs a role until it ends or a signal asks it to.
pub(crate) fn run(role: Role) -> Outcome {
    log_to_stderr();
    match role {
        Role::Keeper(flags) => keeper(flags),
        Role::FreezeWorker => {
            cairn_attach::run_freeze_worker().map_err(Failure::while_("freezing a filesystem failed"))
        }
        Role::Attach(flags) => serve(2, "attach", flags.page.metrics.clone(), |stop| attach(flags, stop)),
        Role::Csi(flags) => {
            flags.check().and_then(|()| serve(1, "csi", flags.page.metrics.clone(), |stop| csi(flags, stop)))
        }
        Role::Operator(flags) => serve(1, "operator", flags.page.metrics.clone(), |stop| operator::run(flags, stop)),
        Role::OsdGuard(flags) => serve(1, "osd-guard", None, |stop| maintenance::guard(flags, stop)),
        Role::MetaScan(flags) => maintenance::scan(&flags),
        Role::Apiserver(flags) => serve(2, "apiserver", flags.page.metrics.clone(), |stop| apiserver(flags, stop)),
        Role::Controllers(flags) => {
            serve(1, "controllers", flags.page.metrics.clone(), |stop| controllers(flags, stop))
        }
        Role::Scheduler(flags) => serve(1, "scheduler", flags.page.metrics.clone(), |stop| scheduler(flags, stop)),
        Role::Relay(flags) => serve(1, "relay", flags.page.metrics.clone(), |stop| relay(flags, stop)),
        Role::Agent(flags) => serve(2, "agent", flags.page.metrics.clone(), |stop| agent(flags, stop)),
    }
}

/// Runs a metadata member.
pub(crate) fn run_meta(flags: MetaDaemon) -> Outcome {
    log_to_stderr();
    // The driver has a thread of its own. With no core to spare, a second one for the doors only passes work back and forth.
    let spare = std::thread::available_parallelism().is_ok_and(|cores| cores.get() > 2);
    serve(if spare { 2 } else { 1 }, "meta", flags.metrics.clone(), |stop| meta(flags, stop))
}

/// Runs an OSD.
pub(crate) fn run_osd(flags: OsdDaemon) -> Outcome {
    log_to_stderr();
    serve(1, "osd", flags.metrics.clone(), |stop| osd(flags, stop))
}

/// A role on its runtime; SIGTERM and SIGINT cancel the token it was given.
fn serve<F: Future<Output = Result<(), E>>, E: std::fmt::Display>(
    threads: usize,
    name: &'static str,
    page: Option<cairn_metrics::Listen>,
    role: impl FnOnce(CancellationToken) -> F,
) -> Outcome {
    allow_open_files();
    let runtime = runtime(threads)?;
    let outcome = runtime.block_on(async {
        let stop = CancellationToken::new();
        if let Some(listen) = page {
            let metrics = cairn_metrics::Metrics::new(name);
            cairn_metrics::install(&metrics);
            let served = metrics.serve(listen, stop.clone());
            // A daemon does its work without its page too.
            tokio::spawn(async move {
                if let Err(error) = served.await {
                    tracing::error!("{error}");
                }
            });
        }
        let signals = stop_on_signals(stop.clone()).map_err(|error| error.to_string())?;
        let outcome = role(stop.clone()).await.map_err(|error| error.to_string());
        stop.cancel();
        signals.abort();
        outcome
    });
    runtime.shutdown_timeout(std::time::Duration::from_secs(1));
    outcome.map_err(|error| {
        tracing::error!("{error}");
        Failure::new(Code::Failed, error)
    })
}

/// As many as the machine lets it have: an attached volume has a socket to every OSD that it uses, and an OSD one to each such
/// client. The usual limit of 1024 is for programs that wait with select(2).
fn allow_open_files() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

pub(crate) fn stop_on_signals(stop: CancellationToken) -> std::io::Result<tokio::task::JoinHandle<()>> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        tracing::info!("asked to stop");
        stop.cancel();
    }))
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
    config.build = env!("CAIRN_VERSION").to_owned();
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

/// One thread, and another for its page where that is asked for: what it keeps never waits for a reader of figures.
fn keeper(flags: Keeper) -> Outcome {
    let stop = cairn_attach::process::stop_signals().map_err(Failure::while_("cannot handle signals"))?;
    if let Some(listen) = flags.page.metrics {
        std::thread::spawn(move || {
            let page = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let served = page.map_err(|error| error.to_string()).and_then(|page| {
                let metrics = cairn_metrics::Metrics::new("keeper");
                page.block_on(metrics.serve(listen, CancellationToken::new())).map_err(|error| error.to_string())
            });
            if let Err(error) = served {
                tracing::error!("{error}");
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
    let config = cairn_csi::Config {
        endpoint: flags.endpoint,
        node: flags.node,
        meta: flags.meta,
        attach: flags.attach.unwrap_or_default(),
        registration_dir: flags.registration_dir,
        health: flags.health,
        trim_interval: std::time::Duration::from_secs(flags.trim_interval),
        mode: match flags.mode {
            Half::Controller => cairn_csi::Mode::Controller,
            Half::Node => cairn_csi::Mode::Node,
            Half::Both => cairn_csi::Mode::Both,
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

    use super::{Attach, Csi, Resource, allow_open_files, getrlimit};

    #[test]
    fn a_daemon_may_open_as_many_files_as_the_machine_lets_it() {
        allow_open_files();
        let limit = getrlimit(Resource::Nofile);
        assert_eq!(limit.current, limit.maximum);
    }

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
