//! Restarts a host's supervisor and daemons on another binary, one at a time, while volumes stay in use.
//!
//! It relies only on what release 0.1.0 does, so it also rolls back to that release: a supervisor that gets SIGKILL
//! leaves its daemons running, the next supervisor adopts them, and it starts each from its own binary once that exits.
//! No progress is stored. What is left to do follows from the file that each process runs.

mod binary;
mod daemon;
mod error;
mod guard;
mod lease;
mod members;
mod restart;

use std::time::Duration;

use cairn_meta_client::MetaClient;
use cairn_proto::meta::StatusRequest;
use cairn_types::ClusterVersion;
use tokio::time::{Instant, sleep, timeout};

pub use binary::Binary;
use daemon::{Before, Daemon, Kind};
pub use error::UpgradeError;
use guard::View;
use lease::Lease;

use crate::process::ProcessId;
use crate::state::State;
use crate::{Cluster, Layout};

/// How long recovery gets to make the first restart safe. Later restarts wait for [`Options::timeout`].
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two safety checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// For a call whose failure does not stop the upgrade.
const OPTIONAL_CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// How to upgrade.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Make every check and report the steps, but change nothing.
    pub dry_run: bool,
    /// Go on where the cluster has no redundancy for a restart. A degraded cluster is still refused.
    pub allow_downtime: bool,
    /// How long each daemon may take to become ready, and each restart to become safe.
    pub timeout: Duration,
}

/// What was done with a process, or with the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The lease was taken.
    Acquired,
    /// It runs the new binary now, and is ready.
    Restarted,
    /// A dry run would restart it.
    WouldRestart,
    /// It runs the binary already.
    Unchanged,
    /// It is never restarted, or it is an OSD that is down and out.
    Skipped,
}

/// One finished step.
#[derive(Clone, Debug)]
pub struct Step {
    /// `lease`, `supervisor`, or a role's name.
    pub name: String,
    /// What was done.
    pub action: Action,
    /// The process after the step.
    pub pid: Option<u32>,
    /// From the start of the step until the process was ready.
    pub took: Duration,
    /// Empty, or a remark for the administrator.
    pub note: String,
}

/// The upgrade of one host.
pub struct HostUpgrade {
    layout: Layout,
    cluster: Cluster,
    binary: Binary,
    options: Options,
    client: MetaClient,
    lease: Lease,
}

impl HostUpgrade {
    /// Prepares it, without contacting the cluster.
    ///
    /// # Errors
    /// When a member's address is malformed.
    pub fn new(layout: Layout, cluster: Cluster, binary: Binary, options: Options) -> Result<Self, UpgradeError> {
        let client = MetaClient::new(&cluster.meta_endpoints())?;
        let lease = Lease::new(cluster.meta_endpoints(), cluster.node.clone());
        Ok(Self { layout, cluster, binary, options, client, lease })
    }

    /// Runs it. `start_supervisor` starts a supervisor from the new binary. The future may be dropped at any point;
    /// call [`Self::release`] afterwards in every case.
    ///
    /// # Errors
    /// When it is refused or a daemon does not come back. Running it again continues.
    pub async fn run(
        &self,
        start_supervisor: &dyn Fn() -> Result<(), String>,
        report: &mut dyn FnMut(Step),
    ) -> Result<(), UpgradeError> {
        tokio::select! {
            result = self.steps(start_supervisor, report) => result,
            never = self.lease.keep_renewing() => match never {},
        }
    }

    /// Lets the next host begin.
    pub async fn release(&self) {
        self.lease.release().await;
    }

    async fn steps(
        &self,
        start_supervisor: &dyn Fn() -> Result<(), String>,
        report: &mut dyn FnMut(Step),
    ) -> Result<(), UpgradeError> {
        let state = self.state()?;
        let mut daemons = daemon::all(&self.layout, &self.cluster);
        if state.live_supervisor().is_none() && daemons.iter().all(|daemon| state.live_process(&daemon.name).is_none())
        {
            return Err(UpgradeError::NotRunning);
        }
        // A daemon that failed in an earlier run comes back only under another supervisor, so that must not wait for it.
        let unready = if self.is_half_done(&state, &daemons) { self.unready(&daemons).await } else { Vec::new() };
        let repairing = !unready.is_empty();
        let is_failed_member =
            |daemon: &&Daemon| matches!(daemon.kind, Kind::Member { .. }) && unready.contains(&daemon.name);
        let failed_members: Vec<&Daemon> = daemons.iter().filter(is_failed_member).collect();
        if !failed_members.is_empty() && !self.options.dry_run && !self.has_quorum().await {
            self.regain_quorum(&failed_members, start_supervisor, report).await?;
        }

        let status = self.client.status(StatusRequest { confirmed: true }).await?;
        self.binary.check_supports(ClusterVersion::from_wire(status.cluster_version))?;
        self.check_not_finalizing().await?;
        if self.options.dry_run {
            self.lease.check_free().await?;
        } else {
            let start = Instant::now();
            self.lease.hold().await?;
            report(step("lease", Action::Acquired, None, start, "no other host restarts until this command ends"));
        }
        let is_leader = |daemon: &Daemon| matches!(daemon.kind, Kind::Member { id, .. } if id == status.leader_id);
        if let Some(leader) = daemons.iter().position(is_leader) {
            let later =
                daemons[leader..].iter().take_while(|daemon| matches!(daemon.kind, Kind::Member { .. })).count();
            daemons[leader..leader + later].rotate_left(1);
        }
        daemons.sort_by_key(|daemon| !unready.contains(&daemon.name));

        let state = self.state()?;
        let outdated = daemons.iter().filter(|daemon| self.outdated(&state, daemon).is_some());
        let first: Vec<&Daemon> = outdated.filter(|daemon| !repairing || unready.contains(&daemon.name)).collect();
        let view = self.wait_until_safe(&first, PREFLIGHT_TIMEOUT.min(self.options.timeout)).await?;
        report(self.restart_supervisor(start_supervisor).await?);
        for daemon in &daemons {
            report(self.upgrade_daemon(daemon, &view).await?);
        }
        Ok(())
    }

    async fn upgrade_daemon(&self, daemon: &Daemon, preflight: &View) -> Result<Step, UpgradeError> {
        let (start, state, name) = (Instant::now(), self.state()?, daemon.name.as_str());
        let process = state.live_process(name);
        if matches!(daemon.kind, Kind::Kept) {
            return Ok(step(name, Action::Skipped, process, start, "it keeps running across upgrades"));
        }
        let outdated = self.outdated(&state, daemon).is_some();
        if !outdated && daemon.osd(&preflight.map).is_some_and(|osd| preflight.map.is_gone(osd.id)) {
            return Ok(step(name, Action::Skipped, process, start, "it is down and out"));
        }
        if self.options.dry_run {
            let action = if outdated || process.is_none() { Action::WouldRestart } else { Action::Unchanged };
            let note = if outdated { downtime_note(preflight, daemon) } else { "" };
            return Ok(step(name, action, process, start, note));
        }
        if !outdated {
            let ready = self.wait_until_ready(daemon, &Before::default(), self.watch(name)?).await?;
            let action = if process == Some(ready) { Action::Unchanged } else { Action::Restarted };
            return Ok(step(name, action, Some(ready), start, ""));
        }
        let view = self.wait_until_safe(&[daemon], self.options.timeout).await?;
        let ready = self.restart_daemon(daemon, &view).await?;
        Ok(step(name, Action::Restarted, Some(ready), start, downtime_note(&view, daemon)))
    }

    /// Waits until each of `daemons` could be restarted by itself, with the lease still held.
    async fn wait_until_safe(&self, daemons: &[&Daemon], limit: Duration) -> Result<View, UpgradeError> {
        let deadline = Instant::now() + limit;
        loop {
            match self.check_safe(daemons).await {
                Err(UpgradeError::Unsafe { .. } | UpgradeError::Lease(_) | UpgradeError::Meta(_))
                    if Instant::now() < deadline => {}
                result => return result,
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn check_safe(&self, daemons: &[&Daemon]) -> Result<View, UpgradeError> {
        if !self.options.dry_run {
            self.lease.hold().await?;
        }
        let view = View::fetch(&self.client, daemons).await?;
        self.binary.check_supports(ClusterVersion::from_wire(view.status.cluster_version))?;
        for daemon in daemons {
            match view.check(daemon) {
                Err(UpgradeError::NeedsDowntime(_)) if self.options.allow_downtime => {}
                result => result?,
            }
        }
        Ok(view)
    }

    /// Members that have prepared a finalize refuse an older binary, although the cluster version is unchanged.
    async fn check_not_finalizing(&self) -> Result<(), UpgradeError> {
        // Members of release 0.1.0 do not have the call, and do not finalize.
        let Ok(Ok(status)) = timeout(OPTIONAL_CALL_TIMEOUT, self.client.upgrade_status()).await else { return Ok(()) };
        let target = ClusterVersion::from_wire(status.target_version);
        if status.finalize_started && self.binary.supported < target {
            return Err(UpgradeError::Finalizing(self.binary.path.clone(), target));
        }
        Ok(())
    }

    /// Whether an earlier run stopped part way to a binary other than ours.
    fn is_half_done(&self, state: &State, daemons: &[Daemon]) -> bool {
        let Some(supervisor) = state.live_supervisor() else { return true };
        let restartable = daemons.iter().filter(|daemon| !matches!(daemon.kind, Kind::Kept));
        let mut processes = restartable.filter_map(|daemon| state.live_process(&daemon.name));
        !self.binary.is_run_by(supervisor) && processes.any(|process| process.executable() != supervisor.executable())
    }

    /// The names of the members and OSDs that do not serve.
    async fn unready(&self, daemons: &[Daemon]) -> Vec<String> {
        let map = timeout(OPTIONAL_CALL_TIMEOUT, cairn_availability::current_map(&self.client)).await;
        let map = map.ok().and_then(Result::ok);
        let mut unready = Vec::new();
        for daemon in daemons {
            let serves = match (&daemon.kind, &map) {
                (Kind::Member { address, .. }, _) => members::confirmed_status(address).await.is_ok(),
                (Kind::Osd { .. }, Some(map)) => daemon.osd(map).is_none_or(|osd| osd.up || !osd.placed),
                _ => true,
            };
            unready.extend((!serves).then(|| daemon.name.clone()));
        }
        unready
    }

    async fn has_quorum(&self) -> bool {
        self.client.status(StatusRequest { confirmed: true }).await.is_ok()
    }

    /// Without a quorum there is no lease, and no quorum to break: this host's members restart on the new binary.
    async fn regain_quorum(
        &self,
        failed_members: &[&Daemon],
        start_supervisor: &dyn Fn() -> Result<(), String>,
        report: &mut dyn FnMut(Step),
    ) -> Result<(), UpgradeError> {
        // A member answers this from its own state. If none does, a binary that is too old refuses the data itself.
        if let Ok(Ok(status)) = timeout(OPTIONAL_CALL_TIMEOUT, self.client.status(StatusRequest::default())).await {
            self.binary.check_supports(ClusterVersion::from_wire(status.cluster_version))?;
        }
        let note = "the metadata service has no quorum, so no lease is held".to_owned();
        report(Step { note, ..self.restart_supervisor(start_supervisor).await? });
        let mut waiting = Vec::new();
        for daemon in failed_members {
            waiting.push((daemon, Instant::now(), self.watch(&daemon.name)?));
            if let Some(process) = self.outdated(&self.state()?, daemon) {
                restart::stop(process).await;
            }
        }
        for (daemon, start, watch) in waiting {
            let ready = self.wait_until_ready(daemon, &Before::default(), watch).await?;
            report(step(&daemon.name, Action::Restarted, Some(ready), start, ""));
        }
        Ok(())
    }

    /// The daemon's process, if it has to be stopped.
    fn outdated(&self, state: &State, daemon: &Daemon) -> Option<ProcessId> {
        let process = state.live_process(&daemon.name)?;
        (!matches!(daemon.kind, Kind::Kept) && !self.binary.is_run_by(process)).then_some(process)
    }

    fn state(&self) -> Result<State, UpgradeError> {
        State::load(&self.layout)?.ok_or(UpgradeError::NotRunning)
    }
}

fn step(name: &str, action: Action, process: Option<ProcessId>, start: Instant, note: &str) -> Step {
    Step {
        name: name.to_owned(),
        action,
        pid: process.map(|process| process.pid),
        took: start.elapsed(),
        note: note.to_owned(),
    }
}

fn downtime_note(view: &View, daemon: &Daemon) -> &'static str {
    match view.check(daemon) {
        Err(UpgradeError::NeedsDowntime(_)) => "with downtime",
        _ => "",
    }
}
