//! Keeps one role running: starts its process, records how it ended, and starts it again after a growing delay.

use std::fs::File;
use std::io::Write;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use cairn_identity::CREDENTIALS_ENV;
use cairn_types::security::Role as StorageRole;
use rustix::process::Signal;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::shared_state::SharedState;
use crate::exit_report::ExitReporter;
use crate::logs::{self, ERROR_FILE_VARIABLE, LogMark};
use crate::process::ProcessId;
use crate::roles::{Role, RoleKind};
use crate::state::Running;
use crate::{Layout, disks, security};

/// A process that has run this long counts as started, and its next restart has the shortest delay.
const SETTLED: Duration = Duration::from_secs(10);
/// The longest delay before a restart.
const MAX_DELAY: Duration = Duration::from_secs(30);
/// From SIGTERM to SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two checks of a process that an earlier supervisor started.
const ADOPTED_POLL: Duration = Duration::from_millis(100);
/// For a dead process to leave the kernel's table.
const REAP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a new OSD waits for the one before it to register, and how often it checks.
const ORDER_TIMEOUT: Duration = Duration::from_secs(10);
const ORDER_POLL: Duration = Duration::from_millis(5);
/// A log file beyond this size is rotated when its process starts again.
const MAX_LOG: u64 = 16 << 20;
/// The CSI driver reads snapshots as this node, whatever its own role is.
const NODE_CREDENTIALS_ENV: &str = "CAIRN_NODE_CREDENTIALS";

pub(super) struct Daemon {
    pub(super) name: String,
    /// How the next process is started.
    pub(super) role: watch::Receiver<Role>,
    pub(super) layout: Layout,
    pub(super) binary: PathBuf,
    /// The shortest delay before a restart.
    pub(super) delay: Duration,
    /// The disk of a new OSD that has to register before this one, so that each gets the number that it is named after.
    pub(super) after: Option<PathBuf>,
    pub(super) shared: Arc<SharedState>,
    pub(super) exit_reporter: Arc<ExitReporter>,
    pub(super) stop: CancellationToken,
}

impl Daemon {
    pub(super) async fn run(mut self) {
        let mut delay = self.delay;
        let mut running = self.shared.known(&self.name).unwrap_or_default();
        if running.process.is_none() && self.after.is_some() {
            self.stop.run_until_cancelled(self.format_ahead()).await;
            self.stop.run_until_cancelled(timeout(ORDER_TIMEOUT, self.predecessor_registered())).await;
        }
        while !self.stop.is_cancelled() {
            let started = Instant::now();
            // An adopted process that runs another binary ends because of an upgrade, and needs no backoff.
            let upgraded = running.process.is_some_and(|process| !process.runs_this_binary());
            let role = self.role.borrow_and_update().clone();
            match running.process {
                Some(process) => self.watch_adopted(process, &mut running).await,
                None => self.start_and_watch(role.clone(), &mut running).await,
            }
            running.process = None;
            running.failures = if running.last_error.is_some() { running.failures + 1 } else { 0 };
            self.shared.set(&self.name, &running);
            if self.stop.is_cancelled() {
                return;
            }
            let settled = started.elapsed() >= SETTLED;
            if settled {
                delay = self.delay;
            }
            let why = running.last_error.as_deref().or(running.last_exit.as_deref()).unwrap_or("unknown");
            let pause = if upgraded { Duration::ZERO } else { delay };
            tracing::warn!(
                role = self.name,
                reason = why,
                restart_delay_ms = pause.as_millis() as u64,
                "daemon exited; restarting it"
            );
            // An OSD's exit, seen by its parent, proves its incarnation dead.
            if let Some(address) = role.osd_address() {
                self.stop.run_until_cancelled(self.exit_reporter.report_exit(address)).await;
            }
            tokio::select! {
                () = sleep(pause) => {}
                // A changed command line may fix the failure.
                Ok(()) = self.role.changed(), if running.failures > 1 => {}
                () = self.stop.cancelled() => return,
            }
            if !settled && !upgraded {
                delay = (delay * 2).min(MAX_DELAY);
            }
            running.restarts += 1;
        }
    }

    /// Formatting takes most of an OSD's first start, and need not wait for the OSD before it.
    async fn format_ahead(&self) {
        let Some(search) = self.role.borrow().disk.clone() else { return };
        if let Ok(Err(error)) = spawn_blocking(move || search.format_if_new()).await {
            tracing::warn!(
                role = self.name, %error,
                "cannot format a new OSD's backing file in advance; the OSD will try when it starts"
            );
        }
    }

    async fn predecessor_registered(&self) {
        while let Some(disk) = self.after.clone() {
            let contents = spawn_blocking(move || disks::identify(&disk)).await;
            if contents.is_ok_and(|contents| contents.identity().is_some_and(|identity| identity.osd.is_some())) {
                return;
            }
            sleep(ORDER_POLL).await;
        }
    }

    async fn watch_adopted(&self, process: ProcessId, running: &mut Running) {
        tracing::info!(
            role = self.name,
            pid = process.pid,
            "adopting running daemon that an earlier supervisor started"
        );
        let ended = async {
            while process.is_alive() {
                sleep(ADOPTED_POLL).await;
            }
        };
        if self.until_exit(ended, running).await.is_none() {
            return process.stop(STOP_TIMEOUT).await;
        }
        running.last_exit = Some("exited; an earlier supervisor had started it".to_owned());
        running.last_error = logs::take_fatal_error(&self.layout, &self.name);
    }

    async fn start_and_watch(&self, role: Role, running: &mut Running) {
        let mut log = self.open_log();
        let mark = LogMark::at_end(&self.layout, &self.name);
        let mut child = match self.stop.run_until_cancelled(self.spawn(role, log.as_ref())).await {
            None => return,
            Some(Ok(child)) => child,
            Some(Err(error)) => {
                // The state file has the error too.
                let _ = log.as_mut().map(|log| writeln!(log, "{error}"));
                running.last_exit = Some(format!("cannot start: {error}"));
                running.last_error = Some(logs::shortened(&error));
                return;
            }
        };
        (running.process, running.log_offset) = (child.id().and_then(ProcessId::of), mark.offset());
        self.shared.set(&self.name, running);
        if let Some(exit) = self.until_exit(child.wait(), running).await {
            let ended =
                exit.as_ref().map_or_else(|error| format!("cannot be waited for: {error}"), ToString::to_string);
            let error = || logs::take_fatal_error(&self.layout, &self.name).or_else(|| mark.last_error());
            running.last_error = exit.is_ok_and(is_failure).then(|| logs::shortened(&error().unwrap_or(ended.clone())));
            running.last_exit = Some(ended);
        } else if let Some(process) = running.process {
            // The wait reaps it, so that it is seen to be gone.
            let reaper = tokio::spawn(async move { child.wait().await });
            process.stop(STOP_TIMEOUT).await;
            // A dead attach daemon may have a thread that waits for a device it served itself; only the keeper's end
            // frees it, and the keeper is stopped after this.
            let _ = timeout(REAP_TIMEOUT, reaper).await;
        }
    }

    /// `None`: the role is to stop. Earlier failures are forgotten once the process has settled.
    async fn until_exit<T>(&self, exit: impl Future<Output = T>, running: &mut Running) -> Option<T> {
        let mut exit = std::pin::pin!(self.stop.run_until_cancelled(exit));
        if running.failures > 0 {
            if let Ok(outcome) = timeout(SETTLED, &mut exit).await {
                return outcome;
            }
            (running.failures, running.last_error) = (0, None);
            self.shared.set(&self.name, running);
        }
        exit.await
    }

    async fn spawn(&self, mut role: Role, log: Option<&File>) -> Result<Child, String> {
        if let Some(search) = role.disk.take() {
            let (device, _) = spawn_blocking(move || search.locate()).await.map_err(|error| error.to_string())??;
            role.set_device(&device);
        }
        if role.kind == RoleKind::Meta {
            security::ensure_member(&self.layout).await?;
        }
        let output = || log.and_then(|log| log.try_clone().ok()).map_or_else(Stdio::null, Stdio::from);
        let program = role.program.as_ref().unwrap_or(&self.binary);
        let mut command = Command::new(program);
        // Its own process group, so that Ctrl-C at the terminal reaches the supervisor alone.
        command.args(&role.args).stdin(Stdio::null()).stdout(output()).stderr(output()).process_group(0);
        // A variable and not a flag, because release 0.1.0 ignores it.
        match role.credentials {
            Some(own) => command.env(CREDENTIALS_ENV, self.layout.credentials(own)),
            None => command.env_remove(CREDENTIALS_ENV),
        };
        if role.kind == RoleKind::Csi {
            command.env(NODE_CREDENTIALS_ENV, self.layout.credentials(StorageRole::Node));
        }
        if role.program.is_none() {
            logs::take_fatal_error(&self.layout, &self.name);
            command.env(ERROR_FILE_VARIABLE, self.layout.error_file(&self.name));
        }
        command.spawn().map_err(|error| format!("cannot run {}: {error}", program.display()))
    }

    /// A daemon runs without a log rather than not at all.
    fn open_log(&self) -> Option<File> {
        let file = self.layout.log_file(&self.name);
        if std::fs::metadata(&file).is_ok_and(|metadata| metadata.len() > MAX_LOG) {
            let _ = std::fs::rename(&file, file.with_extension("old.log"));
        }
        let opened = File::options().create(true).append(true).open(&file);
        opened
            .inspect_err(
                |error| tracing::warn!(role = self.name, %error, "cannot open the daemon's log; it runs without one"),
            )
            .ok()
    }
}

/// A process that was stopped or killed from outside has no error of its own.
fn is_failure(status: ExitStatus) -> bool {
    let from_outside = [Signal::KILL, Signal::TERM, Signal::INT].map(|signal| Some(signal.as_raw()));
    !status.success() && !from_outside.contains(&status.signal())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::State;

    fn daemon(layout: &Layout, shared: &Arc<SharedState>, script: &str) -> Daemon {
        let (name, args) = ("csi".to_owned(), vec!["-c".to_owned(), script.to_owned()]);
        let role = Role { name: name.clone(), kind: RoleKind::Csi, program: None, args, disk: None, credentials: None };
        Daemon {
            name,
            role: watch::channel(role).1,
            layout: layout.clone(),
            binary: "sh".into(),
            delay: Duration::from_millis(1),
            after: None,
            shared: Arc::clone(shared),
            exit_reporter: Arc::new(ExitReporter::new(layout, Vec::new())),
            stop: CancellationToken::new(),
        }
    }

    async fn until(layout: &Layout, done: impl Fn(&Running) -> bool) -> Running {
        loop {
            let running = State::load(layout).unwrap().and_then(|state| state.processes.get("csi").cloned());
            if let Some(running) = running.filter(&done) {
                return running;
            }
            sleep(Duration::from_millis(5)).await;
        }
    }

    #[tokio::test]
    async fn what_an_earlier_supervisor_left_running_is_started_again_when_it_has_ended() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::at(&folder.path().join("c")).unwrap();
        let mut earlier = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let process = ProcessId::of(earlier.id());
        let left = [("csi".to_owned(), Running { process, restarts: 4, ..Running::default() })];
        let shared = Arc::new(SharedState::new(&layout, left.into()));
        shared.write().unwrap();
        let daemon = daemon(&layout, &shared, "exec sleep 60");
        let (stop, kept) = (daemon.stop.clone(), tokio::spawn(daemon.run()));
        tokio::task::yield_now().await;
        assert_eq!(shared.known("csi").unwrap().process, process, "nothing is started beside it");
        earlier.kill().unwrap();
        earlier.wait().unwrap();
        let next = until(&layout, |running| running.process.is_some() && running.process != process).await;
        assert_eq!(next.restarts, 5);
        stop.cancel();
        kept.await.unwrap();
        assert!(!next.process.unwrap().is_alive());
    }

    #[tokio::test]
    async fn a_daemons_error_is_recorded_although_its_log_cannot_be_written() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::at(&folder.path().join("c")).unwrap();
        std::os::unix::fs::symlink("/dev/full", layout.log_file("csi")).unwrap();
        let shared = Arc::new(SharedState::new(&layout, [].into()));
        let daemon = daemon(&layout, &shared, "printf 'no space left' 1<>$CAIRN_ERROR_FILE; exit 1");
        let (stop, kept) = (daemon.stop.clone(), tokio::spawn(daemon.run()));
        let failing = until(&layout, |running| running.failures >= 2).await;
        assert_eq!(failing.last_error.as_deref(), Some("no space left"));
        stop.cancel();
        kept.await.unwrap();
    }
}
