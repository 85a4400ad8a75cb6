//! The one binary: every role, the administrator's verbs, and a few Kubernetes verbs. Wiring and output; no logic.

#![forbid(unsafe_code)]

mod admin;
mod disk;
mod example;
mod explain;
mod failure;
mod form;
mod kube;
mod locate;
mod manual;
mod output;
mod plugin;
mod ready;
mod replace_classes;
mod roles;
mod size;
mod start;
mod systemd;
mod up;
mod upgrade;
mod wait;

use std::io::Write;
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};

use crate::admin::{
    Gc, GroupVerb, HealthVerb, MetaVerb, NodeVerb, OsdVerb, PgVerb, PoolVerb, SnapshotVerb, Target, TrashVerb,
    VolumeGroupVerb, VolumeVerb,
};
use crate::failure::{Code, Failure, Outcome};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Where a cluster lives when nothing else is said.
pub(crate) const DEFAULT_DIR: &str = "/var/lib/cairn";

#[derive(Parser)]
#[command(
    name = "cairn",
    version = env!("CAIRN_VERSION"),
    about = "Distributed block storage for clusters",
    max_term_width = 100,
    after_help = "Exit codes: 0 done, 1 refused or failed, 2 wrong usage, 3 cluster not reachable, 4 not found, \
                  5 not healthy, 6 not done in time."
)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Start a whole cluster on this host, and wait until it is healthy.
    Up(up::Up),
    /// Make a cluster of several hosts, beginning with this one; prints the command by which others join.
    Init(form::Init),
    /// Make this host part of a cluster.
    Join(form::Join),
    /// Join tokens: create; forget a host that joined.
    Token {
        #[command(subcommand)]
        verb: form::TokenVerb,
    },
    /// Stop a cluster of this host; its data stays.
    Down(up::Down),
    /// Stop a cluster of this host and delete everything of it.
    Reset(up::Reset),
    /// Rolling upgrades: status, host, finalize.
    Upgrade {
        #[command(subcommand)]
        verb: upgrade::UpgradeVerb,
        #[command(flatten)]
        target: Target,
    },
    /// Members, leader, use of space.
    Status {
        /// Wait until the cluster answers.
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        target: Target,
    },
    /// What is wrong, and what to do about it: detail, mute, unmute.
    Health {
        #[command(subcommand)]
        verb: Option<HealthVerb>,
        #[command(flatten)]
        target: Target,
    },
    /// Volumes: create, ls, info, resize, rename, label, set, attach, detach, rm, undelete.
    Volume {
        #[command(subcommand)]
        verb: VolumeVerb,
        #[command(flatten)]
        target: Target,
    },
    /// Snapshots of volumes: create, ls, info, rm.
    Snapshot {
        #[command(subcommand)]
        verb: SnapshotVerb,
        #[command(flatten)]
        target: Target,
    },
    /// Snapshots of several volumes as of one moment.
    SnapshotGroup {
        #[command(subcommand)]
        verb: GroupVerb,
        #[command(flatten)]
        target: Target,
    },
    /// Volumes that belong together: create, ls, set, rm.
    VolumeGroup {
        #[command(subcommand)]
        verb: VolumeGroupVerb,
        #[command(flatten)]
        target: Target,
    },
    /// Deleted volumes that are kept for a while: list, purge.
    Trash {
        #[command(subcommand)]
        verb: TrashVerb,
        #[command(flatten)]
        target: Target,
    },
    /// Pools: create, ls, set, scrub.
    Pool {
        #[command(subcommand)]
        verb: PoolVerb,
        #[command(flatten)]
        target: Target,
    },
    /// Placement groups: ls, query, scrub, schedule.
    Pg {
        #[command(subcommand)]
        verb: PgVerb,
        #[command(flatten)]
        target: Target,
    },
    /// Look for objects in the OSDs that belong to no volume any more, and remove them.
    Gc(Gc),
    /// Measure the cluster through the client library, on a volume that is made for it.
    Bench(admin::Bench),
    /// Nodes: ls, fence, unfence, fences.
    Node {
        #[command(subcommand)]
        verb: NodeVerb,
        #[command(flatten)]
        target: Target,
    },
    /// OSDs: ls, tree, verify, drain, in, out, reweight, replace, remove, moves, balance, set. Without a verb: run one.
    #[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
    Osd {
        #[command(subcommand)]
        verb: Option<OsdVerb>,
        #[command(flatten)]
        role: Option<roles::OsdDaemon>,
    },
    /// Metadata members: ls, add, remove, replace, backup, restore. Without a verb: run one.
    #[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
    Meta {
        #[command(subcommand)]
        verb: Option<MetaVerb>,
        #[command(flatten)]
        role: Option<roles::MetaDaemon>,
    },
    /// Whether a daemon that was just started has taken up its work: meta, osd, attach, keeper. For startup probes.
    Ready {
        #[command(subcommand)]
        daemon: ready::Ready,
    },
    /// Write down the zone and the rack of a Kubernetes node, from its labels.
    Locate(locate::Locate),
    /// The chart's hook: deletes its classes whose immutable fields change, so that Helm can create them again.
    #[command(hide = true)]
    ReplaceClasses(replace_classes::ReplaceClasses),
    /// The disks of a Kubernetes node: ls, add. Use it as `kubectl cairn --node NAME disk`.
    Disk(disk::Disk),
    /// Install this binary as the plugin `kubectl cairn`.
    KubectlPlugin(plugin::Install),
    /// Why a claim, a pod, a volume or a node does not work: the first broken link of what it depends on, and the remedy.
    Explain(explain::Explain),
    /// Print example manifests: `cairn example claim pod | kubectl apply -f -`.
    Example(example::Example),
    /// Print a shell's completion script.
    Completion(manual::Completion),
    /// Print the man page, or write the pages of all commands.
    Man(manual::Man),
    #[command(flatten)]
    Kube(kube::Verb),
    #[command(flatten)]
    Role(roles::Role),
    /// The process behind `up`: keeps a cluster's processes running.
    #[command(hide = true)]
    Supervise(up::Supervise),
}

fn main() -> ExitCode {
    match if plugin::is_invoked() { plugin::run() } else { run(Cli::parse().verb).map(|()| 0) } {
        Ok(code) => ExitCode::from(code),
        Err(failure) => {
            cairn_host::logs::report_fatal_error(&failure.message);
            // `eprintln!` would panic where the log is on a full filesystem.
            let _ = writeln!(std::io::stderr(), "{failure}");
            ExitCode::from(failure.code as u8)
        }
    }
}

fn run(verb: Verb) -> Outcome {
    match verb {
        Verb::Role(role) => roles::run(role),
        Verb::Osd { verb: None, role: Some(role) } => roles::run_osd(role),
        Verb::Meta { verb: None, role: Some(role) } => roles::run_meta(role),
        Verb::Supervise(options) => {
            roles::log_to_stderr();
            roles::runtime(2)?.block_on(up::supervise(options))
        }
        other => {
            sigpipe::reset();
            plugin::stop_with_plugin();
            let target = storage_target(&other).cloned();
            // The first process of a container gets only the signals that it handles.
            let is_init = std::process::id() == 1;
            let work = command(other);
            let work = async { if is_init { until_signal(work).await } else { work.await } };
            roles::runtime(1)?.block_on(work).map_err(|failure| match &target {
                Some(target) if failure.code == Code::Unreachable => admin::explain_outage(failure, target),
                _ => failure,
            })
        }
    }
}

/// Drops the work on SIGTERM or SIGINT, after a second in which it can clean up if it handles them itself.
async fn until_signal<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let stop = tokio_util::sync::CancellationToken::new();
    roles::stop_on_signals(stop.clone()).map_err(Failure::while_("cannot handle signals"))?;
    let stopped = async {
        stop.cancelled().await;
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    };
    tokio::select! {
        outcome = work => outcome,
        () = stopped => Err(Failure::new(Code::Failed, "stopped by a signal")),
    }
}

/// The cluster of a command for volumes or snapshots.
fn storage_target(verb: &Verb) -> Option<&Target> {
    match verb {
        Verb::Volume { target, .. }
        | Verb::Snapshot { target, .. }
        | Verb::SnapshotGroup { target, .. }
        | Verb::VolumeGroup { target, .. }
        | Verb::Trash { target, .. } => Some(target),
        _ => None,
    }
}

/// Commands that ask, print and end.
async fn command(verb: Verb) -> Outcome {
    if let Some(target) = storage_target(&verb) {
        admin::ids::learn_cluster(target).await?;
    }
    match verb {
        Verb::Up(options) => up::up(options).await,
        Verb::Init(options) => form::init(options).await,
        Verb::Join(options) => form::join(options).await,
        Verb::Token { verb } => form::token(verb).await,
        Verb::Down(options) => up::down(options).await,
        Verb::Reset(options) => up::take_away(options).await,
        Verb::Upgrade { verb, target } => upgrade::run(verb, &target).await,
        Verb::Status { wait, target } => admin::status(&target, wait).await,
        Verb::Health { verb, target } => admin::health(verb, &target).await,
        Verb::Volume { verb, target } => admin::volume(verb, &target).await,
        Verb::Snapshot { verb, target } => admin::snapshot(verb, &target).await,
        Verb::SnapshotGroup { verb, target } => admin::snapshot_group(verb, &target).await,
        Verb::VolumeGroup { verb, target } => admin::volume_group(verb, &target).await,
        Verb::Trash { verb, target } => admin::trash(verb, &target).await,
        Verb::Pool { verb, target } => admin::pool(verb, &target).await,
        Verb::Pg { verb, target } => admin::pg(verb, &target).await,
        Verb::Bench(options) => admin::bench(options).await,
        Verb::Gc(options) => admin::gc(options).await,
        Verb::Node { verb, target } => admin::node(verb, &target).await,
        Verb::Osd { verb: Some(verb), .. } => admin::osd(verb).await,
        Verb::Meta { verb: Some(verb), .. } => admin::meta(verb).await,
        Verb::Locate(flags) => locate::run(flags).await,
        Verb::Disk(options) => disk::run(options),
        Verb::KubectlPlugin(options) => plugin::install(&options),
        Verb::Ready { daemon } => ready::run(daemon).await,
        Verb::ReplaceClasses(flags) => replace_classes::run(flags).await,
        Verb::Explain(asked) => explain::run(asked).await,
        Verb::Example(options) => example::run(&options),
        Verb::Completion(options) => manual::completion(&options, Cli::command()),
        Verb::Man(options) => manual::man(&options, Cli::command()),
        Verb::Kube(verb) => kube::run(verb).await,
        Verb::Osd { .. } | Verb::Meta { .. } | Verb::Role(_) | Verb::Supervise(_) => unreachable!("handled by `run`"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_version_names_the_release_and_the_commit() {
        let version = Cli::command().render_version();
        let commit = version.strip_prefix(concat!("cairn ", env!("CARGO_PKG_VERSION"), " (commit "));
        assert!(commit.is_some_and(|commit| commit.len() > "1234567)".len()), "{version}");
    }

    #[test]
    fn a_role_and_a_noun_share_a_word() {
        let cli = Cli::try_parse_from(["cairn", "osd", "tree", "-o", "json"]).unwrap();
        assert!(matches!(cli.verb, Verb::Osd { verb: Some(OsdVerb::Tree(_)), .. }));
    }

    #[test]
    fn an_osd_runs_where_no_verb_is_named() {
        let line = "cairn osd --device /d --meta h:1,h:2 --listen unix:/s --host n";
        let cli = Cli::try_parse_from(line.split(' ')).unwrap();
        assert!(matches!(cli.verb, Verb::Osd { verb: None, role: Some(_) }));
    }

    #[test]
    fn a_metadata_member_runs_where_no_verb_is_named() {
        let line = "cairn meta --dir d --listen h:1 --join h:2,h:3";
        let cli = Cli::try_parse_from(line.split(' ')).unwrap();
        assert!(matches!(cli.verb, Verb::Meta { verb: None, role: Some(_) }));
        let cli = Cli::try_parse_from(["cairn", "meta", "replace", "2", "h:4", "--dry-run"]).unwrap();
        assert!(matches!(cli.verb, Verb::Meta { verb: Some(MetaVerb::Replace { id: 2, dry_run: true, .. }), .. }));
    }

    #[test]
    fn a_wrong_flag_is_answered_with_the_right_one() {
        let error = Cli::try_parse_from(["cairn", "volume", "create", "v", "--sise", "1Gi"]).err().unwrap();
        assert!(error.to_string().contains("--size"), "{error}");
    }
}
