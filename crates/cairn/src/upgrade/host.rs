//! `cairn upgrade host`: flags and output. The procedure is in `cairn_host::upgrade`.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use cairn_host::supervisor::State;
use cairn_host::upgrade::{Action, Binary, HostUpgrade, Options, Step, UpgradeError};
use clap::Args;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use crate::admin::Target;
use crate::failure::{Code, Failure, Outcome};
use crate::start::start_supervisor_from;
use crate::{systemd, up};

/// The longest `--timeout`, in seconds.
const MAX_TIMEOUT_S: u64 = 7 * 24 * 3600;

/// Flags of `cairn upgrade host`.
#[derive(Args)]
pub(crate) struct Host {
    /// The binary to restart on; by default this one. Name the previous release's binary to roll back.
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Run the checks and list the restarts without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// How long each daemon may take to become ready: 90s, 5m, 1h.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = timeout)]
    timeout: Duration,
    /// Accept a pause where there is no redundancy: fewer than three metadata members, or a pool whose min_size equals
    /// its size. A degraded cluster is still refused.
    #[arg(long)]
    allow_downtime: bool,
}

/// A bare number is seconds, as in the other commands' `--timeout`.
fn timeout(text: &str) -> Result<Duration, String> {
    crate::duration::up_to(MAX_TIMEOUT_S, text).map(Duration::from_secs)
}

pub(crate) async fn run(options: Host, target: &Target) -> Outcome {
    let Host { binary, dry_run, timeout, allow_downtime } = options;
    let start = Instant::now();
    let layout = up::existing(&target.dir)?;
    let cluster = up::described(&layout)?;
    target.install_credentials()?;
    let path = binary.map_or_else(std::env::current_exe, Ok).map_err(Failure::while_("cannot find this binary"))?;
    let binary = Binary::inspect(&path).await?;
    let under_systemd = match State::running_supervisor(&layout)? {
        Some(supervisor) => systemd::runs_supervisor(supervisor.pid, &binary.path)?,
        None => false,
    };
    let start_supervisor = || {
        let started = if under_systemd { systemd::start() } else { start_supervisor_from(&layout, &binary.path) };
        started.map_err(|failure| failure.message)
    };
    let (host, table) = (cluster.node.clone(), !target.output.is_structured());
    let upgrade =
        HostUpgrade::new(layout.clone(), cluster, binary.clone(), Options { dry_run, allow_downtime, timeout })?;

    let mut steps = Vec::new();
    let mut report = |step: Step| {
        if table {
            println!("{:>6.2} s  {}", start.elapsed().as_secs_f64(), line(&step));
        }
        steps.push(step);
    };
    let listen = |kind| signal(kind).map_err(Failure::while_("cannot listen for signals"));
    let (mut interrupt, mut terminate) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    let interrupted = || Err(Failure::new(Code::Failed, "interrupted; repeat this command to continue"));
    let outcome = tokio::select! {
        result = upgrade.run(&start_supervisor, &mut report) => result.map_err(Failure::from),
        _ = interrupt.recv() => interrupted(),
        _ = terminate.recv() => interrupted(),
    };
    upgrade.release().await;

    if !table {
        let step = |step: &Step| {
            let (action, seconds) = (action(step.action), step.took.as_secs_f64());
            json!({"name": step.name, "action": action, "pid": step.pid, "seconds": seconds, "note": step.note})
        };
        target.output.print(&json!({
            "host": host, "binary": binary.path.to_string_lossy(), "build": binary.build, "dry_run": dry_run,
            "steps": steps.iter().map(step).collect::<Vec<_>>(), "seconds": start.elapsed().as_secs_f64(),
            "error": outcome.as_ref().err().map(|failure| &failure.message),
        }));
    } else if outcome.is_ok() {
        let verb = if dry_run { "nothing was changed; without --dry-run host" } else { "host" };
        let runs = if dry_run { "would run" } else { "runs" };
        println!("{verb} `{host}` {runs} {} from {}", binary.build, binary.path.display());
    }
    outcome
}

fn action(action: Action) -> &'static str {
    match action {
        Action::Acquired => "acquired",
        Action::Restarted => "restarted",
        Action::WouldRestart => "would-restart",
        Action::Unchanged => "unchanged",
        Action::Skipped => "skipped",
    }
}

fn line(step: &Step) -> String {
    let what = match step.action {
        Action::Restarted => format!("restarted, ready after {:.2} s", step.took.as_secs_f64()),
        Action::WouldRestart => "would restart".to_owned(),
        Action::Unchanged => "runs this binary already".to_owned(),
        other => action(other).to_owned(),
    };
    let note = if step.note.is_empty() { String::new() } else { format!(" ({})", step.note) };
    format!("{}: {what}{note}", step.name)
}

impl From<UpgradeError> for Failure {
    fn from(error: UpgradeError) -> Self {
        let code = match error {
            UpgradeError::Meta(error) => return error.into(),
            UpgradeError::NotRunning | UpgradeError::Lease(_) => Code::Unreachable,
            UpgradeError::TimedOut { .. } => Code::Unfinished,
            _ => Code::Failed,
        };
        Self::new(code, error.to_string())
    }
}
