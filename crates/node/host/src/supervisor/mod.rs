//! The supervisor: starts a host's daemons in order, restarts those that exit, and reports OSD exits to the metadata service.
//! On SIGTERM or SIGINT it stops them all.
//!
//! Each daemon has an independent task. The state file lists the running processes and is rewritten after each change, for
//! commands, tests and the next supervisor. Daemons of a killed supervisor keep serving with their locks and ports; the next
//! supervisor adopts them, and restarts each when it exits.
//!
//! SIGHUP reloads the configuration. SIGUSR1 also restarts every daemon except the keeper and containerd.

mod daemon;
mod shared_state;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, watch};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::cluster::ClusterError;
use crate::disks::{self, numbering};
use crate::exit_report::ExitReporter;
use crate::roles::{self, Role, RoleKind};
use crate::security::{self, Renewals};
pub use crate::state::{Running, State, StateError};
use crate::{Cluster, Layout, join, members, metrics, quiesce, relocation, runtime};
use daemon::Daemon;
use shared_state::SharedState;

/// Between two checks whether a new OSD has its number. The interval grows with the time that this has taken.
const NUMBER_POLL_MIN: Duration = Duration::from_millis(10);
const NUMBER_POLL_MAX: Duration = Duration::from_secs(1);

/// Why the supervisor cannot run.
#[derive(Debug, thiserror::Error)]
pub enum SuperviseError {
    /// Another one runs already.
    #[error("this cluster is running already (supervisor pid {0}); `cairn down` stops it")]
    AlreadyRunning(u32),
    /// A copy of this directory runs.
    #[error("{0}")]
    RunningCopy(String),
    /// The previous supervisor's state file cannot be read.
    #[error(transparent)]
    PreviousState(#[from] StateError),
    /// The state file cannot be written.
    #[error("cannot write {0}: {1}")]
    State(PathBuf, std::io::Error),
    /// A signal handler cannot be installed.
    #[error("the supervisor cannot listen for signals: {0}")]
    Signal(std::io::Error),
}

/// Updates the configuration before a start: the directory's path, each disk's path and, unless an OSD runs, the OSDs' names.
/// Blocks while it reads the disks.
///
/// # Errors
/// When the configuration cannot be saved. `cluster` can still be started.
pub fn prepare(layout: &Layout, cluster: &mut Cluster, state: &State) -> Result<(), ClusterError> {
    let stopped = cluster.disks.iter().all(|disk| state.live_process(&disk.role_name()).is_none());
    let ids = numbering::survey(layout, cluster);
    let slots = numbering::plan(cluster, &ids, |_| stopped);
    numbering::apply(layout, cluster, &slots, stopped)
}

/// Runs the cluster until `shutdown` (or a signal), then stops everything in the reverse order of its start.
///
/// # Errors
/// When it cannot start; what happens to the processes later is handled, logged and shown in the state file.
pub async fn supervise(
    layout: Layout,
    mut cluster: Cluster,
    binary: PathBuf,
    shutdown: CancellationToken,
) -> Result<(), SuperviseError> {
    let left = State::load(&layout)?.unwrap_or_default();
    if let Some(other) = left.live_supervisor() {
        return Err(SuperviseError::AlreadyRunning(other.pid));
    }
    relocation::check_no_running_copy(&layout, &cluster).await.map_err(SuperviseError::RunningCopy)?;
    stop_on_signals(&shutdown)?;
    // Before the state file names this process, because its readers may send a signal immediately.
    let mut reread = signal(SignalKind::hangup()).map_err(SuperviseError::Signal)?;
    let mut restart = signal(SignalKind::user_defined1()).map_err(SuperviseError::Signal)?;
    let shared = Arc::new(SharedState::new(&layout, left.processes.clone()));
    shared.write()?;
    // `cairn upgrade host` holds the lock while it replaces the supervisor; the next start catches up.
    if let Some(_lock) = Cluster::try_lock(&layout)
        && let Err(error) = prepare(&layout, &mut cluster, &left)
    {
        tracing::error!(%error, "cannot update cluster.json, this host's configuration file");
    }
    // Storage does not depend on containerd, and on a full disk it starts without it.
    if let Some(Err(error)) = cluster.orchestrator.as_ref().map(|part| runtime::settings(&layout, part).write()) {
        tracing::error!(%error, "cannot write containerd's configuration");
    }
    let (changed, reloaded) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    // Shared with its renewal, which notices an enrolment and so ends the plaintext connections.
    let own = security::own(&layout);
    let renewals = Renewals::new(Arc::clone(&own));
    let following = members::follow(layout.clone(), own, Arc::clone(&changed), Arc::clone(&reloaded), shutdown.clone());
    let following = tokio::spawn(following);
    let (tasks, metrics, new_osd_at) = (Vec::new(), metrics::Endpoint::default(), Instant::now());
    let mut host = Supervisor {
        layout,
        cluster,
        binary,
        shared,
        tasks,
        renewals,
        metrics,
        join_server: None,
        new_osd_at,
        shutdown,
    };
    host.start_join_server().await;
    host.start_missing().await;
    loop {
        let has_new_osds = !host.shared.state().unnumbered.is_empty();
        let poll = (host.new_osd_at.elapsed() / 50).clamp(NUMBER_POLL_MIN, NUMBER_POLL_MAX);
        tokio::select! {
            () = host.shutdown.cancelled() => break,
            _ = reread.recv() => host.reread().await,
            _ = restart.recv() => {
                host.restart().await;
                reloaded.notify_one();
            }
            () = changed.notified() => host.reread().await,
            () = tokio::time::sleep(poll), if has_new_osds => host.number_new_osds().await,
        }
    }
    let _ = following.await;
    stop_all(&host.layout, &host.cluster, host.tasks).await;
    if let Some(join_server) = host.join_server {
        join_server.abort();
    }
    host.shared.retire();
    Ok(())
}

/// The configuration, and the tasks of the running daemons.
struct Supervisor {
    layout: Layout,
    cluster: Cluster,
    binary: PathBuf,
    shared: Arc<SharedState>,
    tasks: Vec<Task>,
    renewals: Renewals,
    metrics: metrics::Endpoint,
    join_server: Option<JoinHandle<()>>,
    /// When the last OSD without a number was started.
    new_osd_at: Instant,
    shutdown: CancellationToken,
}

/// The task that keeps one role running.
struct Task {
    name: String,
    kind: RoleKind,
    role: watch::Sender<Role>,
    stop: CancellationToken,
    handle: JoinHandle<()>,
}

impl Supervisor {
    /// Starts the join endpoint if this is the first host.
    async fn start_join_server(&mut self) {
        if let Some(join_server) = self.join_server.take() {
            join_server.abort();
            let _ = join_server.await;
        }
        let Some(network) = self.cluster.network.clone().filter(|network| network.door) else { return };
        let serving = join::serve(self.layout.clone(), network, self.shutdown.clone());
        self.join_server = Some(tokio::spawn(async move {
            if let Err(error) = serving.await {
                tracing::error!(%error);
            }
        }));
    }

    fn load(&mut self) {
        match Cluster::load(&self.layout) {
            Ok(Some(cluster)) => self.cluster = cluster,
            Ok(None) => tracing::error!("cluster.json is missing; keeping the previous configuration"),
            Err(error) => tracing::error!(%error, "cannot read cluster.json; keeping the previous configuration"),
        }
    }

    /// Applies a changed configuration: starts added daemons, and stops removed members and OSDs. The other daemons get the
    /// change at their next start.
    async fn reread(&mut self) {
        self.load();
        let roles = roles::all(&self.layout, &self.cluster);
        let may_go = |task: &Task| matches!(task.kind, RoleKind::Meta | RoleKind::Osd);
        self.stop_where(|task| may_go(task) && roles.iter().all(|role| role.name != task.name)).await;
        for role in roles {
            if let Some(task) = self.tasks.iter().find(|task| task.name == role.name && *task.role.borrow() != role) {
                task.role.send_replace(role);
            }
        }
        self.start_missing().await;
    }

    /// For new addresses. The keeper holds the devices and containerd the pods, so both outlive it.
    async fn restart(&mut self) {
        self.stop_where(|task| !matches!(task.kind, RoleKind::Keeper | RoleKind::Containerd)).await;
        self.shared.change(|state| state.reloads += 1);
        self.load();
        self.start_join_server().await;
        self.start_missing().await;
    }

    async fn stop_where(&mut self, chosen: impl Fn(&Task) -> bool) {
        let tasks: Vec<Task> = self.tasks.extract_if(.., |task| chosen(task)).collect();
        let names: Vec<String> = tasks.iter().map(|task| task.name.clone()).collect();
        if names.is_empty() {
            return;
        }
        stop_in_order(tasks).await;
        self.shared.change(|state| {
            state.processes.retain(|name, _| !names.contains(name));
            state.unnumbered.retain(|name| !names.contains(name));
        });
    }

    /// Records the uuids of new OSDs that have registered. One that got another number than expected restarts under it.
    async fn number_new_osds(&mut self) {
        let new = self.shared.state().unnumbered.clone();
        let mut registered = Vec::new();
        for disk in self.cluster.disks.iter().filter(|disk| new.contains(&disk.role_name())) {
            registered.push(has_no_number(disk.device.clone()).await == Some(false));
        }
        let Some(lock) = registered.contains(&true).then(|| Cluster::try_lock(&self.layout)).flatten() else { return };
        self.load();
        let (layout, mut cluster) = (self.layout.clone(), self.cluster.clone());
        let survey = spawn_blocking(move || (numbering::survey(&layout, &mut cluster), cluster));
        let Ok((ids, mut cluster)) = survey.await else { return };
        let names: Vec<String> = cluster.disks.iter().map(|disk| disk.role_name()).collect();
        let slots = numbering::plan(&cluster, &ids, |index| new.contains(&names[index]) && ids[index].is_some());
        let is_renamed = |index: &usize| cluster.disks[*index].slot != slots[*index];
        let renamed: Vec<&String> = (0..names.len()).filter(is_renamed).map(|index| &names[index]).collect();
        self.stop_where(|task| renamed.contains(&&task.name)).await;
        if let Err(error) = numbering::apply(&self.layout, &mut cluster, &slots, false) {
            tracing::error!(%error, "cannot update cluster.json, this host's configuration file");
        }
        drop(lock);
        // While another new OSD has no number, it may still vacate the slot that one of these needs.
        let waiting = registered.contains(&false);
        let is_done = |name: &String| {
            let index = names.iter().position(|other| other == name);
            !waiting || index.is_none_or(|index| ids[index] == Some(slots[index]))
        };
        self.shared.change(|state| state.unnumbered.retain(|name| !is_done(name)));
        self.reread().await;
    }

    async fn start_missing(&mut self) {
        self.renewals.update(&self.layout, &self.cluster);
        self.metrics.update(&self.layout, &self.cluster).await;
        let exit_reporter = Arc::new(ExitReporter::new(&self.layout, self.cluster.meta_endpoints()));
        let mut last_new_disk = None;
        for role in roles::all(&self.layout, &self.cluster) {
            if self.tasks.iter().any(|task| task.name == role.name) {
                continue;
            }
            wait_for_dependencies(role.kind, &self.cluster, &self.shared, &self.shutdown).await;
            if let (RoleKind::Agent, Some(orchestrator)) = (role.kind, &self.cluster.orchestrator) {
                // A pod whose image is missing would ask a registry for it.
                prepare_images(runtime::settings(&self.layout, orchestrator)).await;
            }
            if self.shutdown.is_cancelled() {
                return;
            }
            let (name, kind, stop, mut after) = (role.name.clone(), role.kind, CancellationToken::new(), None);
            // A disk without a uuid is a file that its OSD has yet to make.
            if let Some(disk) = self.cluster.disks.iter().find(|disk| disk.role_name() == name)
                && has_no_number(disk.device.clone()).await.unwrap_or(disk.uuid.is_none())
            {
                after = last_new_disk.replace(disk.device.clone());
                self.new_osd_at = Instant::now();
                self.shared.change(|state| state.unnumbered.push(name.clone()));
            }
            let (role, receiver) = watch::channel(role);
            let daemon = Daemon {
                name: name.clone(),
                role: receiver,
                layout: self.layout.clone(),
                binary: self.binary.clone(),
                delay: restart_delay(kind, Duration::from_millis(self.cluster.restart_delay_ms)),
                after,
                shared: Arc::clone(&self.shared),
                exit_reporter: Arc::clone(&exit_reporter),
                stop: stop.clone(),
            };
            self.tasks.push(Task { name, kind, role, stop, handle: tokio::spawn(daemon.run()) });
        }
    }
}

/// Whether the OSD on a disk has never registered. `None`: the disk holds no OSD.
async fn has_no_number(device: PathBuf) -> Option<bool> {
    Some(spawn_blocking(move || disks::identify(&device)).await.ok()?.identity()?.osd.is_none())
}

async fn prepare_images(settings: cairn_agent::containerd::Settings) {
    if let Err(error) = runtime::import_images(&settings).await {
        tracing::error!(error, "pods cannot start: their images could not be prepared");
    }
}

/// Stops the API clients first, so that they recreate nothing; then removes pods and devices; then stops the rest.
async fn stop_all(layout: &Layout, cluster: &Cluster, tasks: Vec<Task>) {
    let (clients, rest) = tasks.into_iter().partition(|task| task.kind >= RoleKind::Client);
    stop_group(clients).await;
    quiesce::pods_and_devices(layout, cluster).await;
    stop_in_order(rest).await;
}

/// Kind by kind, in the reverse order of their start.
async fn stop_in_order(mut tasks: Vec<Task>) {
    while let Some(last) = tasks.iter().map(|task| task.kind).max() {
        stop_group(tasks.extract_if(.., |task| task.kind == last).collect()).await;
    }
}

async fn stop_group(group: Vec<Task>) {
    for task in &group {
        task.stop.cancel();
    }
    for task in group {
        if task.handle.await.is_err() {
            tracing::error!(role = task.name, "a daemon's supervision task panicked");
        }
    }
}

fn stop_on_signals(shutdown: &CancellationToken) -> Result<(), SuperviseError> {
    for kind in [SignalKind::terminate(), SignalKind::interrupt()] {
        let mut signals = signal(kind).map_err(SuperviseError::Signal)?;
        let shutdown = shutdown.clone();
        tokio::spawn(async move {
            signals.recv().await;
            shutdown.cancel();
        });
    }
    Ok(())
}

/// Waits for a daemon's dependencies. Every daemon retries by itself; this only avoids errors in the logs.
async fn wait_for_dependencies(kind: RoleKind, cluster: &Cluster, shared: &SharedState, shutdown: &CancellationToken) {
    let addresses = match kind {
        RoleKind::Meta | RoleKind::Keeper | RoleKind::Relay | RoleKind::Containerd => return,
        RoleKind::Osd | RoleKind::Attach | RoleKind::Csi | RoleKind::Backup | RoleKind::ApiServer => {
            own_members(cluster)
        }
        RoleKind::Client | RoleKind::Agent => {
            cluster.orchestrator.iter().map(|orchestrator| orchestrator.api_endpoint().to_string()).collect()
        }
    };
    // Each later role would wait for a failing member again, and meanwhile no signal is handled.
    let member_failed = || {
        let failed = |id: &u64| shared.known(&roles::member_name(*id)).is_some_and(|running| running.failures > 0);
        cluster.own_members.iter().any(failed)
    };
    let all_listen = async {
        for address in addresses {
            while tokio::net::TcpStream::connect(&address).await.is_err() && !member_failed() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    };
    tokio::select! {
        () = all_listen => {}
        () = tokio::time::sleep(Duration::from_secs(10)) => {}
        () = shutdown.cancelled() => {}
    }
}

/// The metadata members of this host; those of others may not have joined yet.
fn own_members(cluster: &Cluster) -> Vec<String> {
    let own = cluster.members.iter().filter(|member| cluster.own_members.contains(&member.id));
    own.map(|member| member.address.clone()).collect()
}

/// The attach daemon restarts immediately, because its devices wait for it. Other daemons have peers that take over.
fn restart_delay(kind: RoleKind, asked: Duration) -> Duration {
    if kind == RoleKind::Attach { asked.min(Duration::from_millis(20)) } else { asked }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process;
    use crate::state::FORMAT;

    #[tokio::test]
    async fn a_state_file_of_another_format_stops_a_second_supervisor_and_a_reset() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::at(&folder.path().join("c")).unwrap();
        let newer = format!(r#"{{"format": 99, "boot": "{}", "processes": []}}"#, process::boot());
        std::fs::write(layout.state_file(), &newer).unwrap();
        let address = [127, 0, 0, 1].into();
        let network = crate::cluster::Network { address, base_port: 0, insecure_listen: false, door: false };
        let cluster = Cluster::of_host("a".into(), ("z".into(), "r".into()), Vec::new(), network);
        let stopped = CancellationToken::new();
        stopped.cancel();
        let error = supervise(layout.clone(), cluster, PathBuf::new(), stopped).await.unwrap_err();
        crate::format::assert_names_versions(error, FORMAT);
        crate::format::assert_names_versions(crate::reset::down(&layout).await.unwrap_err(), FORMAT);
        crate::format::assert_names_versions(crate::reset::reset(&layout).await.unwrap_err(), FORMAT);
        assert_eq!(std::fs::read_to_string(layout.state_file()).unwrap(), newer);
    }
}
