//! Stops or removes a cluster on this host: stops the daemons, cleans up after crashes, and deletes the directory.

use std::path::PathBuf;
use std::time::Duration;

use cairn_agent::containerd;
use rustix::process::Signal;

use crate::cluster::ClusterError;
use crate::logs::LogMark;
use crate::state::{State, StateError};
use crate::{Cluster, Layout, mounts, quiesce, relocation, runtime};

/// How long an orderly stop may take.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);

/// Why a stop or reset is incomplete.
#[derive(Debug, thiserror::Error)]
pub enum ResetError {
    /// Users of these mounts would get I/O errors and lose unsynced data.
    #[error("volumes are mounted on this host, so nothing was stopped; first run: umount {}", listed(.0))]
    Mounted(Vec<PathBuf>),
    /// The supervisor did not end.
    #[error(
        "the supervisor (pid {0}) did not stop within {limit} s; still running: {1}; it keeps trying, and this command \
         can be repeated",
        limit = STOP_TIMEOUT.as_secs()
    )]
    StillRunning(u32, String),
    /// Daemons outlived SIGKILL.
    #[error("daemons are still running after SIGKILL, probably blocked in I/O (see `dmesg`): {0}")]
    Unkillable(String),
    /// It is not known what runs.
    #[error(transparent)]
    State(#[from] StateError),
    /// Another release wrote the configuration, and may have created things that this one would leave behind.
    #[error(transparent)]
    Unsupported(cairn_types::UnsupportedFormat),
    /// Files are left.
    #[error("cannot delete {0}: {1}")]
    Files(PathBuf, std::io::Error),
    /// Devices are left.
    #[error("cannot remove the volumes' devices: {0}")]
    Devices(#[from] cairn_attach::Error),
    /// Parts of the container runtime are left.
    #[error("cannot clean up after the container runtime: {}", .0.join("; "))]
    Containers(Vec<String>),
}

fn listed(points: &[PathBuf]) -> String {
    points.iter().map(|point| point.display().to_string()).collect::<Vec<_>>().join(" ")
}

/// Stops a cluster and keeps its data. Returns whether it was running.
///
/// # Errors
/// When volumes are mounted outside of its pods, or the supervisor does not end.
pub async fn down(layout: &Layout) -> Result<bool, ResetError> {
    let mounted = quiesce::mounted_by_others(layout).await;
    if !mounted.is_empty() {
        return Err(ResetError::Mounted(mounted));
    }
    stop(layout).await
}

async fn stop(layout: &Layout) -> Result<bool, ResetError> {
    let Some(state) = State::load(layout)? else { return Ok(false) };
    let ran = state.live_processes().next().is_some();
    if let Some(supervisor) = state.live_supervisor() {
        let log = LogMark::at_end(layout, "supervisor");
        supervisor.signal(Signal::TERM);
        if !supervisor.gone_within(STOP_TIMEOUT).await {
            let mut left = still_running(layout, &State::load(layout)?.unwrap_or(state));
            left.push(described("the supervisor", &log));
            return Err(ResetError::StillRunning(supervisor.pid, left.join(", ")));
        }
    }
    // A supervisor that was killed leaves its children; the state file knows them.
    let orphans: Vec<_> = state.processes.values().filter_map(|role| role.process).collect();
    for orphan in orphans.iter().filter(|process| process.is_alive()) {
        orphan.signal(Signal::TERM);
    }
    for orphan in orphans {
        orphan.stop(Duration::from_secs(5)).await;
    }
    let left = still_running(layout, &state);
    if left.is_empty() { Ok(ran) } else { Err(ResetError::Unkillable(left.join(", "))) }
}

fn still_running(layout: &Layout, state: &State) -> Vec<String> {
    let live = state.processes.iter().filter(|(name, _)| state.live_process(name).is_some());
    live.map(|(name, running)| described(name, &LogMark::at(layout, name, running.log_offset))).collect()
}

fn described(name: &str, log: &LogMark) -> String {
    log.last_error().map_or_else(|| name.to_owned(), |error| format!("{name} (last logged: {error})"))
}

/// Retries, because a killed daemon may take a moment to finish its last I/O and exit.
async fn remove_devices(layout: &Layout) -> Result<(), cairn_attach::Error> {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
    loop {
        let outcome = cairn_attach::teardown(&layout.attach(), &layout.socket("keeper")).await;
        match outcome {
            Err(cairn_attach::Error::AlreadyRunning(_)) if tokio::time::Instant::now() < deadline => {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            outcome => return outcome,
        }
    }
}

/// Stops a cluster and deletes all its data.
///
/// # Errors
/// When something cannot be removed; the error names it.
pub async fn reset(layout: &Layout) -> Result<(), ResetError> {
    if let Err(ClusterError::Unsupported(error)) = Cluster::load(layout) {
        return Err(ResetError::Unsupported(error));
    }
    stop(layout).await?;
    let mut left = Vec::new();
    if let Ok(Some(cluster)) = Cluster::load(layout)
        && let Some(orchestrator) = &cluster.orchestrator
        // The bridge, the rules and the cgroups are named after the ports, so a running copy of the directory has them.
        && !relocation::is_local_listener(&orchestrator.agent_address().to_string())
    {
        left = containerd::sweep(&runtime::settings(layout, orchestrator));
    }
    let root = layout.root();
    // Filesystems on our devices first, then the devices, then whatever else is mounted here.
    mounts::beneath(&layout.agent()).iter().for_each(|point| mounts::unmount(point));
    remove_devices(layout).await?;
    mounts::beneath(root).iter().for_each(|point| mounts::unmount(point));
    if !left.is_empty() {
        return Err(ResetError::Containers(left));
    }
    match std::fs::remove_dir_all(root) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(ResetError::Files(root.into(), error)),
        _ => Ok(()),
    }
}
