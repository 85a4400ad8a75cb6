//! `up`, `down`, `reset` and the supervisor behind them: a whole cluster on this host for who has the binary.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use cairn_host::logs::LogMark;
use cairn_host::orchestrator::Orchestrator;
use cairn_host::supervisor::{State, StateError};
use cairn_host::{Cluster, ClusterOptions, Layout, pki, reset, roles};
use cairn_proto::meta::HealthCheck;
use clap::Args;
use kube::Api;
use tokio_util::sync::CancellationToken;

use crate::admin::Metadata;
use crate::failure::{Code, Failure, Outcome};
use crate::kube::Scope;
use crate::systemd::{self, Unit};
use crate::{form, kube as verbs, size};

/// What `up` applies when the orchestrator serves: the driver and the default classes.
const MANIFESTS: &str = concat!(
    include_str!("../../../deploy/csi-driver.yaml"),
    "---\n",
    include_str!("../../../examples/storage-class.yaml"),
    "---\n",
    include_str!("../../../examples/snapshot-class.yaml")
);

/// How long each phase of `up` may take before it is a failure.
const PATIENCE: Duration = Duration::from_secs(60);

/// The health warnings that mean that the cluster has not finished starting.
const STARTUP_WARNINGS: [&str; 5] = ["NO_OSDS", "NO_POOLS", "META_DOWN", "OSD_DOWN", "PG_DEGRADED"];

/// Between two checks for a daemon that refuses its data.
const REFUSAL_POLL: Duration = Duration::from_millis(50);

#[derive(Args)]
pub(crate) struct Up {
    /// Where the cluster keeps everything.
    #[arg(long, env = "CAIRN_DIR", default_value = crate::DEFAULT_DIR)]
    dir: PathBuf,
    /// Metadata members: 1, 3 or 5.
    #[arg(long, default_value_t = 3)]
    members: u32,
    /// OSDs, each in a file of its own.
    #[arg(long, default_value_t = 3)]
    osds: u32,
    /// Size of each OSD's file (thin).
    #[arg(long, default_value = "10Gi", value_parser = size::parse)]
    osd_size: u64,
    /// First of the loopback ports to use; 0 takes free ones.
    #[arg(long, default_value_t = 7400)]
    base_port: u16,
    /// This node's name; by default the host name.
    #[arg(long)]
    node: Option<String>,
    /// Only storage: no API server, controllers, scheduler, agent or containers.
    #[arg(long)]
    storage_only: bool,
    /// Addresses for Services of type LoadBalancer: FIRST-LAST or ADDRESS/BITS, or several with commas between, of the
    /// node's own network and nobody else's. May be given at a later start too.
    #[arg(long, conflicts_with = "storage_only")]
    load_balancer_pool: Option<cairn_controllers::Pool>,
    /// Leave provisioning, attaching, growing, snapshots and the driver's registration to the stock CSI sidecars, which you
    /// run yourself. Decided at the first start.
    #[arg(long, conflicts_with = "storage_only")]
    external_csi: bool,
    /// Milliseconds until a process that died is started again.
    #[arg(long, default_value_t = 1000)]
    restart_delay_ms: u64,
    /// Print only the last line.
    #[arg(long)]
    quiet: bool,
}

#[derive(Args)]
pub(crate) struct Down {
    /// The cluster's directory.
    #[arg(long, env = "CAIRN_DIR", default_value = crate::DEFAULT_DIR)]
    dir: PathBuf,
}

#[derive(Args)]
pub(crate) struct Reset {
    /// The cluster's directory.
    #[arg(long, env = "CAIRN_DIR", default_value = crate::DEFAULT_DIR)]
    dir: PathBuf,
    /// Do it: every volume and everything else of this cluster is deleted.
    #[arg(long)]
    yes: bool,
    /// Say what would be deleted; delete nothing.
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
}

#[derive(Args)]
pub(crate) struct Supervise {
    /// The cluster's directory.
    #[arg(long)]
    dir: PathBuf,
}

/// Starts a cluster (or what a stopped one left) and returns when it is healthy.
pub(crate) async fn up(options: Up) -> Outcome {
    let start = Instant::now();
    let say = |line: &str| {
        if !options.quiet {
            println!("{:>6.2} s  {line}", start.elapsed().as_secs_f64());
        }
    };
    let layout = Layout::at(&options.dir).map_err(|error| Failure::new(Code::Failed, error.to_string()))?;
    if let Some(supervisor) = State::running_supervisor(&layout)? {
        let message =
            format!("this cluster is running already (supervisor pid {}); `cairn down` stops it", supervisor.pid);
        return Err(Failure::new(Code::Failed, message));
    }
    let known = Cluster::load(&layout)?;
    if known.map_or(!options.storage_only, |cluster| cluster.orchestrator.is_some()) {
        cairn_host::runtime::check().map_err(|why| Failure::new(Code::Failed, why))?;
    }
    let cluster = decide(&layout, &options)?;
    if options.external_csi && !cluster.orchestrator.as_ref().is_some_and(|part| part.external_csi) {
        let message = "this cluster was made without --external-csi; leave the flag out, or make another with --dir";
        return Err(Failure::new(Code::Failed, message));
    }
    if cluster.network.is_some() {
        return form::resume(&layout, &cluster).await;
    }
    let metadata = Metadata::of_cluster(&cluster)?;
    let ready = async {
        storage(&layout, &metadata, &cluster, &say).await?;
        match &cluster.orchestrator {
            Some(part) => orchestrator(&layout, &cluster, part, &say).await,
            None => Ok(()),
        }
    };
    start_and_wait(&layout, &cluster, ready).await.map_err(|failure| with_log(failure, &layout))?;
    println!("HEALTHY after {:.2} s", start.elapsed().as_secs_f64());
    if !options.quiet {
        next_steps(&layout, &cluster);
    }
    Ok(())
}

fn decide(layout: &Layout, options: &Up) -> Result<Cluster, Failure> {
    let wanted = ClusterOptions {
        members: options.members,
        osds: options.osds,
        osd_size: options.osd_size,
        base_port: options.base_port,
        orchestrator: !options.storage_only,
        node: options.node.clone().unwrap_or_else(host_name),
        restart_delay_ms: options.restart_delay_ms,
        load_balancer_pool: options.load_balancer_pool.as_ref().map(ToString::to_string),
        external_csi: options.external_csi,
    };
    let cluster =
        Cluster::load_or_create(layout, &wanted).map_err(|error| Failure::new(Code::Failed, error.to_string()))?;
    if let Some(orchestrator) = cluster.orchestrator.as_ref().filter(|_| cluster.network.is_none()) {
        pki::ensure(layout, &cluster.node, orchestrator)
            .map_err(|error| Failure::new(Code::Failed, error.to_string()))?;
    }
    Ok(cluster)
}

/// What the machine calls itself.
pub(crate) fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().to_lowercase()
}

/// Starts the supervisor and waits for `ready`. Fails as soon as a daemon exits because of an unsupported version,
/// which no restart cures.
pub(crate) async fn start_and_wait(
    layout: &Layout,
    cluster: &Cluster,
    ready: impl Future<Output = Outcome>,
) -> Outcome {
    let names = roles::all(layout, cluster).into_iter().map(|role| role.name);
    let logs: Vec<(LogMark, String)> = names.map(|name| (LogMark::at_end(layout, &name), name)).collect();
    // The supervisor would refuse this file too, but only in its log.
    State::load(layout)?;
    start_supervisor_from(layout, &std::env::current_exe().map_err(Failure::while_("cannot find this binary"))?)?;
    let refusal = || {
        let state = State::load(layout).ok()??;
        let mut stopped = logs.iter().filter(|(_, name)| state.live_process(name).is_none());
        stopped.find_map(|(log, name)| {
            let error = log.last_error().filter(|error| is_version_refusal(error))?;
            let message = format!("{name} does not start: {error}; `cairn down` stops the other daemons");
            Some(Failure::new(Code::Failed, message))
        })
    };
    let refused = async {
        loop {
            tokio::time::sleep(REFUSAL_POLL).await;
            if let Some(failure) = refusal() {
                return failure;
            }
        }
    };
    tokio::select! {
        outcome = async { ready.await?; osds_started(layout, cluster).await } => outcome?,
        failure = refused => return Err(failure),
    }
    refusal().map_or(Ok(()), Err)
}

/// Waits until each OSD has opened its disk or exited. The map may still show it as up from the cluster's last run.
async fn osds_started(layout: &Layout, cluster: &Cluster) -> Outcome {
    for disk in &cluster.disks {
        let name = disk.role_name();
        let exited = || Some(State::load(layout).ok()??.processes.get(&name)?.last_exit.is_some());
        wait(&format!("{name} to open its disk"), async || (disk.is_served().await || exited()?).then_some(())).await?;
    }
    Ok(())
}

/// All failures of a daemon have exit code 1, so only the text tells.
fn is_version_refusal(error: &str) -> bool {
    ["has format version", "this build supports", "newer release", "newer version"]
        .iter()
        .any(|phrase| error.contains(phrase))
}

/// Through the systemd unit if that is set up for this cluster. Otherwise in its own process group and without a
/// terminal, so that it outlives this command.
pub(crate) fn start_supervisor_from(layout: &Layout, binary: &Path) -> Outcome {
    use std::os::unix::process::CommandExt;
    match systemd::unit(binary, layout.root()) {
        Unit::Ours => return systemd::start(),
        Unit::OtherDirectory => eprintln!(
            "warning: this cluster will not start at boot, because cairn.service runs another directory; to change \
             that, set Environment=CAIRN_DIR={} with `systemctl edit cairn`",
            layout.root().display()
        ),
        Unit::Absent => {}
    }
    let log_file = layout.log().join("supervisor.log");
    let log = std::fs::OpenOptions::new().create(true).append(true).open(&log_file);
    let log = log.map_err(Failure::while_(format!("cannot write {}", log_file.display())))?;
    let errors = log.try_clone().map_err(Failure::while_("cannot share the log"))?;
    Command::new(binary)
        .arg("supervise")
        .arg("--dir")
        .arg(layout.root())
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(errors)
        .process_group(0)
        .spawn()
        .map_err(Failure::while_("cannot start the supervisor"))?;
    Ok(())
}

async fn storage(layout: &Layout, metadata: &Metadata, cluster: &Cluster, say: &impl Fn(&str)) -> Outcome {
    let leader = wait("the metadata members to elect a leader", async || {
        metadata.status().await.ok().filter(|status| status.leader_id != 0).map(|status| status.leader_id)
    })
    .await?;
    say(&format!("metadata: member {leader} leads {} members", cluster.members.len()));
    let osds = cluster.disks.len();
    wait("the OSDs to join", async || {
        let map = metadata.map().await.ok()?;
        (map.osds.values().filter(|osd| osd.up).count() >= osds).then_some(())
    })
    .await?;
    say(&format!("storage: {osds} OSDs are up"));
    if metadata.create_default_pool(osds as u32).await? {
        say("storage: made pool `default`; its copies lie on different OSDs of this one host (failure domain osd)");
    }
    let health = wait("the placement groups to become active", async || {
        metadata.health().await.ok().filter(|health| !health.checks.iter().any(delays_startup))
    })
    .await?;
    for check in health.checks.iter().filter(|check| check.severity == "WARN" && !check.muted) {
        eprintln!("warning: {}: {}; {}", check.code, check.summary, check.remedy);
    }
    say("storage: every placement group is active and clean");
    // Or else who attaches a volume at once would be told that nobody answers.
    let socket = layout.socket("attach");
    wait("the attach daemon to answer", async || tokio::net::UnixStream::connect(&socket).await.ok()).await?;
    Ok(())
}

fn delays_startup(check: &HealthCheck) -> bool {
    !check.muted && (check.severity == "ERROR" || STARTUP_WARNINGS.contains(&check.code.as_str()))
}

/// Waits until this host is a node that takes pods with volumes.
pub(crate) async fn orchestrator(
    layout: &Layout,
    cluster: &Cluster,
    part: &Orchestrator,
    say: &impl Fn(&str),
) -> Outcome {
    let kubeconfig = if part.control_plane { layout.kubeconfig() } else { layout.pki().join("node.kubeconfig") };
    let scope = Scope { namespace: None, kubeconfig: Some(kubeconfig), dir: layout.root().into() };
    let (client, namespace) = verbs::client(&scope).await?;
    wait("the API server to answer", async || client.apiserver_version().await.ok().map(|_| ())).await?;
    say(&format!("orchestrator: the API server answers on {}", part.entrance()));
    let mut lines = Vec::new();
    if part.control_plane {
        verbs::apply_text(&client, &namespace, MANIFESTS, false, &mut |line| lines.push(line)).await?;
    }
    lines.iter().for_each(|line| say(&format!("orchestrator: {line}")));
    // What the API says of the node may be from the cluster's last run; the agent itself is not.
    wait("the agent to serve", async || tokio::net::TcpStream::connect(part.agent_address()).await.ok()).await?;
    let nodes: Api<k8s_openapi::api::core::v1::Node> = Api::all(client.clone());
    let drivers: Api<k8s_openapi::api::storage::v1::CSINode> = Api::all(client);
    wait("the node to become Ready", async || {
        let node = nodes.get(&cluster.node).await.ok()?;
        let conditions = node.status?.conditions.unwrap_or_default();
        conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True").then_some(())
    })
    .await?;
    wait("the CSI driver to register on the node", async || {
        let drivers = drivers.get(&cluster.node).await.ok()?.spec.drivers;
        (part.external_csi || drivers.iter().any(|driver| driver.name == "csi.cairn.dev")).then_some(())
    })
    .await?;
    say(&format!("orchestrator: node {} is Ready", cluster.node));
    Ok(())
}

/// Asks every 20 ms until there is an answer.
pub(crate) async fn wait<T>(what: &str, mut ask: impl AsyncFnMut() -> Option<T>) -> Result<T, Failure> {
    let deadline = tokio::time::Instant::now() + PATIENCE;
    loop {
        if let Some(answer) = ask().await {
            return Ok(answer);
        }
        if tokio::time::Instant::now() > deadline {
            let message = format!("waited {} s for {what}", PATIENCE.as_secs());
            return Err(Failure::new(Code::Failed, message));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub(crate) fn with_log(failure: Failure, layout: &Layout) -> Failure {
    let hint = format!("the logs in {} say more", layout.log().display());
    Failure::new(failure.code, format!("{failure}; {hint}"))
}

fn next_steps(layout: &Layout, cluster: &Cluster) {
    let dir = layout.root().display();
    println!("\nNext:");
    println!("  cairn status --dir {dir}");
    println!("  cairn health --dir {dir}");
    if cluster.orchestrator.is_some() {
        println!("  export KUBECONFIG={}", layout.kubeconfig().display());
        println!("  kubectl get nodes          (or: cairn get nodes)");
    }
    let measured = cluster.own_members.first().map_or_else(|| "csi".to_owned(), |id| format!("meta-{id}"));
    let page = roles::metrics_socket(layout, &measured);
    println!("  curl --unix-socket {} http://localhost/metrics      (every role has such a page)", page.display());
    println!("  cairn down --dir {dir}       stops it, and keeps its data");
    println!("  cairn reset --dir {dir} --yes");
}

/// Stops a cluster; its data stays.
pub(crate) async fn down(options: Down) -> Outcome {
    let layout = existing(&options.dir)?;
    let ran = reset::down(&layout).await.map_err(|error| Failure::new(Code::Failed, error.to_string()))?;
    println!("{}", if ran { "stopped" } else { "it did not run" });
    Ok(())
}

/// Stops a cluster and deletes it.
pub(crate) async fn take_away(options: Reset) -> Outcome {
    let layout = existing(&options.dir)?;
    let root = layout.root().display().to_string();
    // A description that cannot be read is no reason to keep it.
    let cluster = Cluster::load(&layout).ok().flatten();
    let outside = cluster.as_ref().map(|cluster| form::disks_outside(&layout, cluster)).unwrap_or_default();
    if !options.yes {
        if cluster.is_some_and(|cluster| cluster.network.is_some()) {
            println!(
                "would stop this host's part of the cluster and remove {root}: its metadata, and its copies of the data"
            );
        } else {
            println!("would stop the cluster in {root}, delete every volume, and remove the directory");
        }
        if options.dry_run {
            return Ok(());
        }
        return Err(Failure::new(Code::Failed, "nothing was deleted; say --yes to do it"));
    }
    reset::reset(&layout).await.map_err(|error| Failure::new(Code::Failed, error.to_string()))?;
    println!("{root} is gone");
    for device in outside {
        println!("{} is left as it is; wipe its first MiB to use it for something else", device.display());
    }
    Ok(())
}

/// The process behind `up`.
pub(crate) async fn supervise(options: Supervise) -> Outcome {
    let layout = existing(&options.dir)?;
    let cluster = described(&layout)?;
    let binary = std::env::current_exe().map_err(Failure::while_("cannot find this binary"))?;
    cairn_host::supervise(layout, cluster, binary, CancellationToken::new())
        .await
        .map_err(|error| Failure::new(Code::Failed, error.to_string()))
}

/// What was decided for this host.
pub(crate) fn described(layout: &Layout) -> Result<Cluster, Failure> {
    let cluster = Cluster::load(layout).map_err(|error| Failure::new(Code::Failed, error.to_string()))?;
    cluster.ok_or_else(|| Failure::new(Code::NotFound, "there is no cluster; `cairn up` or `cairn init` makes one"))
}

/// The layout of a cluster that must be there already.
pub(crate) fn existing(dir: &Path) -> Result<Layout, Failure> {
    if !dir.join("cluster.json").exists() {
        let message = format!("there is no cluster in {}; name its directory with --dir", dir.display());
        return Err(Failure::new(Code::NotFound, message));
    }
    Layout::at(dir).map_err(|error| Failure::new(Code::Failed, error.to_string()))
}

impl From<StateError> for Failure {
    fn from(error: StateError) -> Self {
        Self::new(Code::Failed, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use cairn_types::UnsupportedFormat;

    use super::*;

    #[test]
    fn only_errors_and_startup_warnings_are_waited_for() {
        let check = |code: &str, severity: &str| HealthCheck {
            code: code.into(),
            severity: severity.into(),
            ..HealthCheck::default()
        };
        assert!(delays_startup(&check("PG_DEGRADED", "WARN")) && delays_startup(&check("PG_AVAILABILITY", "ERROR")));
        assert!(
            !delays_startup(&check("UPGRADE_NOT_FINALIZED", "WARN")) && !delays_startup(&check("OSDMAP_FLAGS", "WARN"))
        );
        assert!(!delays_startup(&HealthCheck { muted: true, ..check("OSD_DOWN", "WARN") }));
    }

    #[test]
    fn an_unsupported_format_is_told_from_other_errors() {
        for found in [1, 3] {
            assert!(is_version_refusal(&UnsupportedFormat::check(found, 2..=2, String::new).unwrap_err().to_string()));
        }
        assert!(!is_version_refusal("cannot listen on 127.0.0.1:7400: address in use"));
    }
}
