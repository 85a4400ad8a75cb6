//! Replaces one process and waits for its successor. The caller has checked that this is safe.

use std::time::Duration;

use cairn_proto::meta::DownEvidence;
use rustix::process::Signal;
use tokio::time::{Instant, sleep, timeout};

use super::daemon::{Before, Daemon, Kind};
use super::guard::View;
use super::{Action, HostUpgrade, OPTIONAL_CALL_TIMEOUT, Step, UpgradeError, members, step};
use crate::logs::LogMark;
use crate::process::ProcessId;
use crate::{Cluster, exit_report};

/// From SIGTERM to SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// For a supervisor to end, and for the next to write the state file.
const SUPERVISOR_TIMEOUT: Duration = Duration::from_secs(30);
/// Between two readiness probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// How long a daemon without a readiness probe of its own must keep running.
const MIN_UPTIME: Duration = Duration::from_millis(500);
/// A daemon has failed when this many of its starts ended.
const FAILED_STARTS: u32 = 2;

/// A daemon's log position and restart count from before it was stopped.
pub(super) struct Watch {
    log: LogMark,
    restarts: u32,
}

pub(super) async fn stop(process: ProcessId) {
    process.stop(STOP_TIMEOUT).await;
}

impl HostUpgrade {
    pub(super) async fn restart_supervisor(
        &self,
        start_supervisor: &dyn Fn() -> Result<(), String>,
    ) -> Result<Step, UpgradeError> {
        let (start, old) = (Instant::now(), self.state()?.live_supervisor());
        let done = |action, process| Ok(step("supervisor", action, process, start, ""));
        if old.is_some_and(|old| self.binary.is_run_by(old)) {
            return done(Action::Unchanged, old);
        }
        if self.options.dry_run {
            return done(Action::WouldRestart, old);
        }
        // Commands that change cluster.json hold this lock while they signal the supervisor. After the timeout the
        // holder is taken to be a supervisor that hangs.
        let lock = async {
            loop {
                match Cluster::try_lock(&self.layout) {
                    Some(lock) => return lock,
                    None => sleep(PROBE_INTERVAL).await,
                }
            }
        };
        let _lock = timeout(self.options.timeout, lock).await;
        if let Some(old) = old {
            // SIGTERM would make it stop every pod, device and daemon.
            old.signal(Signal::KILL);
            if !old.gone_within(SUPERVISOR_TIMEOUT).await {
                return Err(UpgradeError::Supervisor(format!("the previous one (pid {}) does not end", old.pid)));
            }
        }
        let log = LogMark::at_end(&self.layout, "supervisor");
        start_supervisor().map_err(UpgradeError::Supervisor)?;
        let deadline = Instant::now() + SUPERVISOR_TIMEOUT.min(self.options.timeout);
        loop {
            match self.state()?.live_supervisor() {
                Some(new) if self.binary.is_run_by(new) => return done(Action::Restarted, Some(new)),
                Some(new) => {
                    let path = self.binary.path.display();
                    return Err(UpgradeError::Supervisor(format!("pid {} took its place, and is not {path}", new.pid)));
                }
                None if Instant::now() < deadline => sleep(PROBE_INTERVAL).await,
                None => {
                    let error = log.last_error().unwrap_or_else(|| "it logged no error".to_owned());
                    return Err(UpgradeError::Supervisor(format!("{error} (see {})", log.file().display())));
                }
            }
        }
    }

    pub(super) async fn restart_daemon(&self, daemon: &Daemon, view: &View) -> Result<ProcessId, UpgradeError> {
        let watch = self.watch(&daemon.name)?;
        // It may have exited during the safety check.
        let Some(process) = self.outdated(&self.state()?, daemon) else {
            return self.wait_until_ready(daemon, &Before::default(), watch).await;
        };
        let before = daemon.before(&view.map).await;
        if let Kind::Member { id, address } = &daemon.kind
            && *id == view.status.leader_id
            && let Some(successor) = view.answering.iter().find(|voter| *voter != id)
        {
            // If the transfer fails, the others elect a leader after the stop.
            let _ = members::move_leader(address, *successor).await;
        }
        stop(process).await;
        // The other OSDs wait out its read leases unless its exit is reported. The supervisor reports it too, but only
        // polls a process that it has adopted.
        if let (Kind::Osd { address }, Some(osd)) = (&daemon.kind, &before.osd)
            && exit_report::has_no_listener(address).await
        {
            let report = self.client.osd_is_down(None, osd.id, osd.incarnation, DownEvidence::Exited);
            let _ = timeout(OPTIONAL_CALL_TIMEOUT, report).await;
        }
        self.wait_until_ready(daemon, &before, watch).await
    }

    pub(super) fn watch(&self, name: &str) -> Result<Watch, UpgradeError> {
        let restarts = self.state()?.processes.get(name).map_or(0, |running| running.restarts);
        Ok(Watch { log: LogMark::at_end(&self.layout, name), restarts })
    }

    pub(super) async fn wait_until_ready(
        &self,
        daemon: &Daemon,
        before: &Before,
        Watch { log, restarts }: Watch,
    ) -> Result<ProcessId, UpgradeError> {
        let (name, deadline) = (daemon.name.clone(), Instant::now() + self.options.timeout);
        loop {
            let state = self.state()?;
            let running = state.processes.get(&name).cloned().unwrap_or_default();
            let why = match state.live_process(&name) {
                Some(process) if !self.binary.is_run_by(process) => {
                    format!("it does not run {}", self.binary.path.display())
                }
                Some(process) => match self.probe(daemon, before, process).await {
                    Ok(()) => return Ok(process),
                    Err(why) => why,
                },
                None if running.process.is_none() && running.restarts >= restarts + FAILED_STARTS => {
                    let error =
                        running.last_error.or_else(|| log.last_error()).or(running.last_exit).unwrap_or_default();
                    return Err(UpgradeError::Exits { name, error, log: log.file().to_owned() });
                }
                None if state.live_supervisor().is_none() => {
                    return Err(UpgradeError::Supervisor(self.supervisor_exit()));
                }
                None => "it does not run".to_owned(),
            };
            if Instant::now() >= deadline {
                let error = running.last_error.or_else(|| log.last_error());
                let why = error.map_or(why.clone(), |error| format!("{why}; it last logged: {error}"));
                let seconds = self.options.timeout.as_secs();
                return Err(UpgradeError::TimedOut { name, seconds, why, log: log.file().to_owned() });
            }
            sleep(PROBE_INTERVAL).await;
        }
    }

    fn supervisor_exit(&self) -> String {
        let error = LogMark::at(&self.layout, "supervisor", 0).last_error();
        error.map_or("it exited".to_owned(), |error| format!("it exited, and last logged: {error}"))
    }

    async fn probe(&self, daemon: &Daemon, before: &Before, process: ProcessId) -> Result<(), String> {
        daemon.probe(&self.client, before).await?;
        let uptime = if matches!(daemon.kind, Kind::ApiClient(_)) { MIN_UPTIME } else { Duration::ZERO };
        if process.gone_within(uptime).await { Err("it exited".to_owned()) } else { Ok(()) }
    }
}
