//! The `cairn` binary: all daemons, the admin commands and a few Kubernetes commands. Wiring and output only.

#![forbid(unsafe_code)]

mod admin;
mod dashboard;
mod disk;
mod doctor;
mod duration;
mod example;
mod explain;
mod failure;
mod form;
mod kube;
mod locate;
mod manual;
mod output;
mod plugin;
mod pod_identity;
mod ready;
#[cfg(test)]
mod reference;
mod replace_classes;
mod roles;
mod security;
mod size;
mod start;
mod support_bundle;
mod systemd;
mod top;
mod up;
mod upgrade;
mod usage;
mod version;
mod wait;

use std::io::Write;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::admin::{
    Gc, GroupVerb, HealthVerb, KeyFile, KeyVerb, MetaVerb, NodeVerb, OsdVerb, PgVerb, PoolVerb, SnapshotVerb, Target,
    TrashVerb, VolumeGroupVerb, VolumeVerb,
};
use crate::failure::{Code, Failure, Outcome};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Default of `--dir`.
pub(crate) const DEFAULT_DIR: &str = "/var/lib/cairn";

#[derive(Parser)]
#[command(
    name = "cairn",
    version = env!("CAIRN_VERSION"),
    about = "Distributed block storage for clusters",
    max_term_width = usage::help::MAX_WIDTH,
    mut_subcommands = usage::aliases::add,
    after_help =
        "Exit codes: 0 success, 1 refused or failed, 2 usage error, 3 cluster unreachable, 4 not found, 5 unhealthy, \
         6 timed out."
)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Start a single-host cluster, or this host's stopped daemons, and wait until they are ready.
    Up(up::Up),
    /// Create a multi-host cluster on its first host, and print the join command for the other hosts.
    Init(form::Init),
    /// Join this host to an existing cluster.
    Join(form::Join),
    /// Create join tokens, and remove hosts from the list of joined hosts.
    Token {
        #[command(subcommand)]
        verb: form::TokenVerb,
    },
    /// Stop this host's daemons and keep their data.
    Down(up::Down),
    /// Stop this host's daemons and delete the cluster directory with all its data.
    Reset(up::Reset),
    /// Perform and inspect rolling upgrades.
    Upgrade {
        #[command(subcommand)]
        verb: upgrade::UpgradeVerb,
        #[command(flatten)]
        target: Target,
    },
    /// Show the metadata members, the leader and space usage.
    Status {
        /// Wait until the cluster answers.
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Show failing health checks and their remedies. Exits with code 5 if the cluster is unhealthy.
    Health {
        #[command(subcommand)]
        verb: Option<HealthVerb>,
        #[command(flatten)]
        target: Target,
    },
    /// Show raw space by device class, and each pool's provisioned and available space.
    Df(Target),
    /// Show the version of this binary and, if it answers, of the cluster.
    Version(version::Version),
    /// Show live IOPS, throughput and latency by volume, claim or OSD.
    Top(top::Top),
    /// Serve a read-only web dashboard, and print its login link.
    Dashboard(dashboard::Dashboard),
    /// Check that this host can run Cairn, and say what to fix.
    Doctor(doctor::Doctor),
    /// Collect logs, maps and health into one file, without secrets.
    SupportBundle(support_bundle::SupportBundle),
    /// Manage volumes.
    Volume {
        #[command(subcommand)]
        verb: VolumeVerb,
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        keys: KeyFile,
    },
    /// Manage the keys of encrypted volumes.
    Key {
        #[command(subcommand)]
        verb: KeyVerb,
        #[command(flatten)]
        target: Target,
    },
    /// Manage volume snapshots.
    Snapshot {
        #[command(subcommand)]
        verb: SnapshotVerb,
        #[command(flatten)]
        target: Target,
    },
    /// Manage snapshot groups: snapshots of several volumes taken at the same point in time.
    SnapshotGroup {
        #[command(subcommand)]
        verb: GroupVerb,
        #[command(flatten)]
        target: Target,
    },
    /// Manage volume groups: named sets of volumes that can be snapshotted together.
    VolumeGroup {
        #[command(subcommand)]
        verb: VolumeGroupVerb,
        #[command(flatten)]
        target: Target,
    },
    /// Back volumes up to S3 or a directory, on a schedule or now, and restore them.
    Backup {
        #[command(subcommand)]
        verb: Box<admin::BackupVerb>,
        #[command(flatten)]
        target: Target,
    },
    /// List or purge deleted volumes that are still retained.
    Trash {
        #[command(subcommand)]
        verb: TrashVerb,
        #[command(flatten)]
        target: Target,
    },
    /// Manage pools.
    Pool {
        #[command(subcommand)]
        verb: PoolVerb,
        #[command(flatten)]
        target: Target,
    },
    /// Inspect and scrub placement groups (PGs).
    Pg {
        #[command(subcommand)]
        verb: PgVerb,
        #[command(flatten)]
        target: Target,
    },
    /// Find and remove orphans: objects on the OSDs that belong to no known volume.
    Gc(Gc),
    /// Benchmark the cluster through the client library, by default on a temporary volume.
    Bench(admin::Bench),
    /// List nodes and manage network fences.
    Node {
        #[command(subcommand)]
        verb: NodeVerb,
        #[command(flatten)]
        target: Target,
    },
    /// Manage TLS certificates, revocations and the storage CA, and read the audit log.
    Security {
        #[command(subcommand)]
        verb: security::SecurityVerb,
        #[command(flatten)]
        target: Target,
    },
    /// Manage tenants: teams that see and manage only their own volumes, within their pools and quota.
    Tenant {
        #[command(subcommand)]
        verb: admin::TenantVerb,
        #[command(flatten)]
        target: Target,
    },
    /// Manage OSDs. Without a subcommand, run an OSD daemon.
    #[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
    Osd {
        #[command(subcommand)]
        verb: Option<OsdVerb>,
        #[command(flatten)]
        role: Option<roles::OsdDaemon>,
        #[command(flatten)]
        credentials: roles::CredentialArgs,
    },
    /// Manage metadata members. Without a subcommand, run a metadata member.
    #[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
    Meta {
        #[command(subcommand)]
        verb: Option<MetaVerb>,
        #[command(flatten)]
        role: Option<roles::MetaDaemon>,
        #[command(flatten)]
        credentials: roles::CredentialArgs,
    },
    /// Check whether a daemon is ready, for use as a startup probe.
    Ready {
        #[command(subcommand)]
        daemon: ready::Ready,
    },
    /// Write a Kubernetes node's zone and rack labels to files.
    Locate(locate::Locate),
    /// Create the credentials of the chart's pods.
    #[command(hide = true)]
    PodIdentity {
        #[command(subcommand)]
        verb: pod_identity::PodIdentity,
    },
    /// The chart's hook: deletes its classes whose immutable fields change, so that Helm can create them again.
    #[command(hide = true)]
    ReplaceClasses(replace_classes::ReplaceClasses),
    /// List and assign the disks of a Kubernetes node. Run it as `kubectl cairn --node NAME disk`.
    Disk(disk::Disk),
    /// Install this binary as the plugin `kubectl cairn`.
    KubectlPlugin(plugin::Install),
    /// Diagnose a claim, pod, volume or node: show its first broken dependency and the remedy.
    Explain(explain::Explain),
    /// Print example manifests: `cairn example claim pod | kubectl apply -f -`.
    Example(example::Example),
    /// Print a shell completion script.
    Completion(manual::Completion),
    /// Print the man page, or write the pages of all commands.
    Man(manual::Man),
    #[command(flatten)]
    Kube(kube::Verb),
    #[command(flatten)]
    Role(roles::Role),
    /// Run the supervisor, which keeps this host's daemons running. `cairn up` starts it.
    #[command(hide = true)]
    Supervise(up::Supervise),
}

fn main() -> ExitCode {
    match if plugin::is_invoked() { plugin::run() } else { run(parse()).map(|()| 0) } {
        Ok(code) => ExitCode::from(code),
        Err(failure) => {
            cairn_host::logs::report_fatal_error(&failure.message);
            // `eprintln!` would panic where the log is on a full filesystem.
            let _ = writeln!(std::io::stderr(), "{failure}");
            ExitCode::from(failure.code as u8)
        }
    }
}

/// Exits after printing help or a usage error.
fn parse() -> Verb {
    let mut cli = usage::help::grouped(Cli::command());
    let matches = cli.try_get_matches_from_mut(std::env::args_os()).unwrap_or_else(|error| {
        let args: Vec<String> = std::env::args_os().skip(1).map(|arg| arg.to_string_lossy().into_owned()).collect();
        usage::tips::add(error, "cairn", &args).exit()
    });
    for warning in usage::bare_sizes::warnings(&cli, &matches) {
        let _ = writeln!(std::io::stderr(), "{warning}");
    }
    Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.format(&mut cli).exit()).verb
}

fn run(verb: Verb) -> Outcome {
    match verb {
        Verb::Role(role) => roles::run(role),
        Verb::Osd { verb: None, role: Some(role), credentials } => roles::run_osd(role, credentials),
        Verb::Meta { verb: None, role: Some(role), credentials } => roles::run_meta(role, credentials),
        Verb::Supervise(options) => {
            roles::log_to_stderr();
            roles::runtime(2)?.block_on(up::supervise(options))
        }
        other => {
            sigpipe::reset();
            pod_identity::loan::receive()?;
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

/// The cluster options of a command that names volumes or snapshots.
fn storage_target(verb: &Verb) -> Option<&Target> {
    match verb {
        Verb::Volume { target, .. }
        | Verb::Snapshot { target, .. }
        | Verb::SnapshotGroup { target, .. }
        | Verb::VolumeGroup { target, .. }
        | Verb::Tenant { target, .. }
        | Verb::Trash { target, .. } => Some(target),
        _ => None,
    }
}

/// Runs a command that is not a daemon.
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
        Verb::Reset(options) => up::delete_cluster(options).await,
        Verb::Upgrade { verb, target } => upgrade::run(verb, &target).await,
        Verb::Status { wait, target } => admin::status(&target, wait).await,
        Verb::Health { verb, target } => admin::health(verb, &target).await,
        Verb::Df(target) => admin::df(&target).await,
        Verb::Version(options) => version::run(options).await,
        Verb::Top(options) => top::run(options).await,
        Verb::Dashboard(options) => dashboard::run(options).await,
        Verb::Doctor(options) => doctor::run(options).await,
        Verb::SupportBundle(options) => support_bundle::run(options).await,
        Verb::Volume { verb, target, keys } => admin::volume(verb, &target, &keys).await,
        Verb::Key { verb, target } => admin::key(verb, &target).await,
        Verb::Snapshot { verb, target } => admin::snapshot(verb, &target).await,
        Verb::SnapshotGroup { verb, target } => admin::snapshot_group(verb, &target).await,
        Verb::VolumeGroup { verb, target } => admin::volume_group(verb, &target).await,
        Verb::Backup { verb, target } => admin::backup(*verb, &target).await,
        Verb::Trash { verb, target } => admin::trash(verb, &target).await,
        Verb::Pool { verb, target } => admin::pool(verb, &target).await,
        Verb::Pg { verb, target } => admin::pg(verb, &target).await,
        Verb::Bench(options) => admin::bench(options).await,
        Verb::Gc(options) => admin::gc(options).await,
        Verb::Node { verb, target } => admin::node(verb, &target).await,
        Verb::Security { verb, target } => security::run(verb, &target).await,
        Verb::Tenant { verb, target } => admin::tenant(verb, &target).await,
        Verb::Osd { verb: Some(verb), .. } => admin::osd(verb).await,
        Verb::Meta { verb: Some(verb), .. } => admin::meta(verb).await,
        Verb::Locate(flags) => locate::run(flags).await,
        Verb::PodIdentity { verb } => pod_identity::run(verb).await,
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
        assert!(matches!(cli.verb, Verb::Osd { verb: None, role: Some(_), .. }));
    }

    #[test]
    fn a_metadata_member_runs_where_no_verb_is_named() {
        let line = "cairn meta --dir d --listen h:1 --join h:2,h:3";
        let cli = Cli::try_parse_from(line.split(' ')).unwrap();
        assert!(matches!(cli.verb, Verb::Meta { verb: None, role: Some(_), .. }));
        let cli = Cli::try_parse_from(["cairn", "meta", "replace", "2", "h:4", "--dry-run"]).unwrap();
        assert!(matches!(cli.verb, Verb::Meta { verb: Some(MetaVerb::Replace { id: 2, dry_run: true, .. }), .. }));
    }

    #[test]
    fn a_wrong_flag_is_answered_with_the_right_one() {
        let error = Cli::try_parse_from(["cairn", "volume", "create", "v", "--sise", "1Gi"]).err().unwrap();
        assert!(error.to_string().contains("--size"), "{error}");
    }
}
