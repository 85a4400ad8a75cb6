//! `cairn up`, `down`, `reset` and `supervise`: starts, stops and deletes the cluster on this host.

mod addresses;
mod flags;
pub(crate) mod metrics;
pub(crate) mod readiness;

use std::path::{Path, PathBuf};
use std::time::Instant;

use cairn_host::process::ProcessId;
use cairn_host::supervisor::{self, State};
use cairn_host::{Cluster, Layout, pki, readdress, relocation, reset, roles};
use cairn_types::{ClusterVersion, Feature};
use clap::Args;
use tokio_util::sync::CancellationToken;

use crate::failure::{Code, Failure, Outcome};
use crate::form;
use crate::start::Start;
use crate::wait::wait;
pub(crate) use flags::Up;

#[derive(Args)]
pub(crate) struct Down {
    /// The cluster's directory on this host.
    #[arg(long, env = "CAIRN_DIR", default_value = crate::DEFAULT_DIR)]
    dir: PathBuf,
}

#[derive(Args)]
pub(crate) struct Reset {
    /// The cluster's directory on this host.
    #[arg(long, env = "CAIRN_DIR", default_value = crate::DEFAULT_DIR)]
    dir: PathBuf,
    /// Confirm the deletion of every volume and all other data in the cluster's directory.
    #[arg(long)]
    yes: bool,
    /// Show what would be deleted without deleting it.
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
}

#[derive(Args)]
pub(crate) struct Supervise {
    /// The cluster's directory on this host.
    #[arg(long)]
    dir: PathBuf,
}

/// Creates or restarts a cluster, and returns when it is healthy.
pub(crate) async fn up(options: Up) -> Outcome {
    let start = Instant::now();
    let say = |line: &str| {
        if !options.quiet {
            println!("{:>6.2} s  {line}", start.elapsed().as_secs_f64());
        }
    };
    let layout = Layout::at(&options.dir).map_err(|error| Failure::new(Code::Failed, error.to_string()))?;
    let state = State::load(&layout)?.unwrap_or_default();
    form::use_own_credentials(&layout);
    if change_only_metrics(&layout, &options, &state).await? {
        return Ok(());
    }
    let cluster = match Cluster::load(&layout)? {
        Some(_) => change(&layout, &options, &state, &say).await?,
        None => create(&layout, &options, &state)?,
    };
    if let Some(orchestrator) = cluster.orchestrator.as_ref().filter(|_| cluster.network.is_none()) {
        pki::ensure(&layout, &cluster.node, orchestrator).map_err(|error| failed(error.to_string()))?;
    }
    let started = match state.live_supervisor() {
        Some(supervisor) => Start::restart(&layout, &cluster, supervisor).await?,
        None => Start::supervisor(&layout, &cluster)?,
    };
    if cluster.network.is_some() {
        return form::resume(&started, &cluster, options.quiet).await;
    }
    let ready = async {
        readiness::storage(&started, &cluster, &say).await?;
        if let Some(part) = &cluster.orchestrator {
            readiness::orchestrator(&started, &cluster, part, &say).await?;
        }
        wait("every daemon to run", async || started.all_run()).await
    };
    started.watch(|_| true, ready).await?;
    println!("HEALTHY after {:.2} s", start.elapsed().as_secs_f64());
    if !options.quiet {
        next_steps(&layout, &cluster);
    }
    Ok(())
}

fn failed(message: String) -> Failure {
    Failure::new(Code::Failed, message)
}

fn running_already(supervisor: ProcessId) -> Failure {
    failed(format!("this cluster is running already (supervisor pid {}); `cairn down` stops it", supervisor.pid))
}

fn create(layout: &Layout, flags: &Up, state: &State) -> Result<Cluster, Failure> {
    if let Some(supervisor) = state.live_supervisor() {
        return Err(running_already(supervisor));
    }
    if !flags.storage_only {
        cairn_host::runtime::check().map_err(failed)?;
    }
    let options = flags.options()?;
    let metrics_listen = flags.metrics.resolve(None, flags.security.unwrap_or_default().into())?;
    form::create_credentials(layout, &options.node, options.orchestrator, flags.security)?;
    let mut cluster = Cluster::create(layout, &options)?;
    if metrics_listen.is_some() {
        cluster.metrics_listen = metrics_listen;
        cluster.save(layout)?;
    }
    // OSD files may remain from a cluster whose `cluster.json` was lost.
    supervisor::prepare(layout, &mut cluster, state)?;
    Ok(cluster)
}

/// Applies `--metrics-listen` to a running host, if the other flags change nothing. Returns whether it has.
async fn change_only_metrics(layout: &Layout, flags: &Up, state: &State) -> Result<bool, Failure> {
    let applies = flags.metrics.is_given() && flags.address.is_none() && flags.meta.is_empty();
    let Some(supervisor) = state.live_supervisor().filter(|_| applies) else { return Ok(false) };
    let lock = Cluster::lock(layout)?;
    let before = described(layout)?;
    let mut cluster = before.clone();
    flags.apply(layout, &mut cluster)?;
    let (old, new) = (before.metrics_listen, cluster.metrics_listen);
    if cluster != (Cluster { metrics_listen: new, ..before }) {
        return Ok(false);
    }
    check_same_binary(supervisor)?;
    cluster.save(layout)?;
    drop(lock);
    metrics::reload(supervisor, old, new).await?;
    println!("{}", metrics::describe(new));
    Ok(true)
}

fn check_same_binary(supervisor: ProcessId) -> Outcome {
    let message = "this host runs another binary; run `cairn upgrade host` or `cairn down`, then repeat this command";
    if supervisor.runs_this_binary() { Ok(()) } else { Err(failed(message.to_owned())) }
}

/// Applies the flags to an existing cluster. Everything is checked before anything is written.
async fn change(layout: &Layout, flags: &Up, state: &State, say: &impl Fn(&str)) -> Result<Cluster, Failure> {
    let _lock = Cluster::lock(layout)?;
    let before = described(layout)?;
    let mut cluster = before.clone();
    let mut changes = flags.apply(layout, &mut cluster)?;
    let moves = addresses::apply(flags, layout, &mut cluster).await?;
    match state.live_supervisor() {
        Some(supervisor) if moves.is_empty() => return Err(running_already(supervisor)),
        Some(supervisor) => check_same_binary(supervisor)?,
        None if moves.is_empty() || state.live_processes().next().is_none() => {}
        None => return Err(failed("daemons run without a supervisor; `cairn down`, then repeat this command".into())),
    }
    relocation::check_no_running_copy(layout, &before).await.map_err(failed)?;
    if cluster.orchestrator.is_some() {
        cairn_host::runtime::check().map_err(failed)?;
    }
    if cluster.network != before.network {
        readdress::renew_certificates(layout, &cluster).await.map_err(failed)?;
    }
    for (old, disk) in before.disks.iter().zip(&cluster.disks).filter(|(old, disk)| old.size != disk.size) {
        form::grow_file(layout, &before, old, disk.size.unwrap_or(0))?;
        if !before.cluster_version.is_some_and(|version| ClusterVersion(version).allows(Feature::GrowingOsds)) {
            changes.push(format!("{} uses the added space once the upgrade is finalized", disk.role_name()));
        }
    }
    if cluster != before {
        cluster.save(layout)?;
    }
    changes.iter().for_each(|change| say(&format!("changed: {change}")));
    moves.iter().for_each(|line| println!("{line}"));
    // On a full filesystem the cluster still starts.
    if let Err(error) = supervisor::prepare(layout, &mut cluster, state) {
        eprintln!("warning: {error}");
    }
    Ok(cluster)
}

/// The machine's host name.
pub(crate) fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().to_lowercase()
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
    println!(
        "  curl --unix-socket {} http://localhost/metrics      (every daemon has a metrics socket)",
        page.display()
    );
    println!("  cairn down --dir {dir}       stops it, and keeps its data");
}

/// Stops a cluster; its data stays.
pub(crate) async fn down(options: Down) -> Outcome {
    let layout = existing(&options.dir)?;
    let ran = reset::down(&layout).await.map_err(|error| Failure::new(Code::Failed, error.to_string()))?;
    println!("{}", if ran { "stopped" } else { "it did not run" });
    Ok(())
}

/// Stops a cluster and deletes it.
pub(crate) async fn delete_cluster(options: Reset) -> Outcome {
    let layout = existing(&options.dir)?;
    let root = layout.root().display().to_string();
    // An unreadable `cluster.json` does not prevent the reset.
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
        return Err(Failure::new(Code::Failed, "nothing was deleted; pass --yes to confirm"));
    }
    reset::reset(&layout).await.map_err(|error| Failure::new(Code::Failed, error.to_string()))?;
    println!("{root} is gone");
    for device in outside {
        println!("{} is left unchanged; wipe its first MiB to use it for something else", device.display());
    }
    Ok(())
}

/// Runs the supervisor that `up` starts.
pub(crate) async fn supervise(options: Supervise) -> Outcome {
    let layout = existing(&options.dir)?;
    let cluster = described(&layout)?;
    let binary = std::env::current_exe().map_err(Failure::while_("cannot find this binary"))?;
    cairn_host::supervise(layout, cluster, binary, CancellationToken::new())
        .await
        .map_err(|error| Failure::new(Code::Failed, error.to_string()))
}

/// Loads this host's configuration, which must exist.
pub(crate) fn described(layout: &Layout) -> Result<Cluster, Failure> {
    let cluster = Cluster::load(layout).map_err(|error| Failure::new(Code::Failed, error.to_string()))?;
    cluster.ok_or_else(|| Failure::new(Code::NotFound, "there is no cluster; `cairn up` or `cairn init` creates one"))
}

/// The layout of an existing cluster.
pub(crate) fn existing(dir: &Path) -> Result<Layout, Failure> {
    if !dir.join("cluster.json").exists() {
        let message = format!("there is no cluster in {}; name its directory with --dir", dir.display());
        return Err(Failure::new(Code::NotFound, message));
    }
    Layout::at(dir).map_err(|error| Failure::new(Code::Failed, error.to_string()))
}
