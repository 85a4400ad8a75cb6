//! `cairn backup`: backups of volumes, their targets and policies, and restores.
//!
//! The commands talk only to the metadata service, and a worker does the work. Only `bucket` reads a target itself.

mod bucket;
mod catalog;
mod claims;
mod host;
mod jobs;
mod policy;
mod restore;
mod target;

use cairn_meta_client::MetaClient;
use cairn_proto::meta;
use cairn_types::Feature;
use clap::Subcommand;

use super::Target;
use crate::failure::{Code, Failure, Outcome};

/// Subcommands of `cairn backup`.
#[derive(Subcommand)]
pub(crate) enum BackupVerb {
    /// Back up volumes, a volume group or the metadata now.
    Create(jobs::Create),
    /// List backups, the oldest first.
    Ls(catalog::List),
    /// Show one backup.
    Info {
        /// The backup's id.
        backup: String,
    },
    /// Create volumes from backups, and their claims. They can be used at once, while their data is copied.
    Restore(restore::Restore),
    /// Wait until volumes that are being restored no longer need their backups.
    Wait(restore::Wait),
    /// Read backups in full and check them. The next backup uploads damaged data again.
    Verify(jobs::Verify),
    /// Delete backups. Any one can be deleted; `gc` frees the space that no other uses.
    Rm(catalog::Remove),
    /// Keep a backup from being deleted, by a policy or by hand.
    Hold(catalog::Hold),
    /// Free the space of deleted backups now. It also runs once a day.
    Gc(jobs::Collect),
    /// Manage targets: the buckets and directories that hold backups.
    Target {
        #[command(subcommand)]
        verb: target::TargetVerb,
    },
    /// Manage policies: schedules and retention for backups and local snapshots.
    Policy {
        #[command(subcommand)]
        verb: policy::PolicyVerb,
    },
    /// List or cancel the jobs of the backup workers.
    Job {
        #[command(subcommand)]
        verb: jobs::JobVerb,
    },
    /// Read a bucket or a directory without a cluster.
    Bucket {
        #[command(subcommand)]
        verb: bucket::BucketVerb,
    },
}

pub(crate) async fn run(verb: BackupVerb, target: &Target) -> Outcome {
    let format = target.output;
    if let BackupVerb::Bucket { verb } = verb {
        return bucket::run(verb, format).await;
    }
    super::ids::learn_cluster(target).await?;
    let client = &target.connect()?.0;
    client.require_feature(Feature::Backups).await?;
    match verb {
        BackupVerb::Create(options) => jobs::create(client, options, format).await,
        BackupVerb::Ls(options) => catalog::list(client, &options, format).await,
        BackupVerb::Info { backup } => catalog::info(client, &backup, format).await,
        BackupVerb::Restore(options) => restore::run(client, &options, target).await,
        BackupVerb::Wait(options) => restore::wait(client, &options, format).await,
        BackupVerb::Verify(options) => jobs::verify(client, options, format).await,
        BackupVerb::Rm(options) => catalog::remove(client, &options, format).await,
        BackupVerb::Hold(options) => catalog::hold(client, &options, format).await,
        BackupVerb::Gc(options) => jobs::collect(client, options, format).await,
        BackupVerb::Target { verb } => target::run(client, verb, target).await,
        BackupVerb::Policy { verb } => policy::run(client, verb, target).await,
        BackupVerb::Job { verb } => jobs::run(client, verb, format).await,
        BackupVerb::Bucket { .. } => unreachable!("handled above"),
    }
}

fn failed(message: impl ToString) -> Failure {
    Failure::new(Code::Failed, message.to_string())
}

/// The target with this name, or else the only one.
async fn choose_target(client: &MetaClient, name: Option<&str>) -> Result<meta::BackupTarget, Failure> {
    let mut targets = client.backup_state().await?.targets;
    let names = targets.iter().map(|target| target.name.clone()).collect::<Vec<_>>().join(", ");
    targets.retain(|target| name.is_none_or(|name| name == target.name));
    let missing = |message: String| Err(Failure::new(Code::NotFound, message));
    match (targets.pop(), name) {
        (Some(target), _) if targets.is_empty() => Ok(target),
        (Some(_), _) => Err(failed(format!("there are several backup targets; name one of {names}"))),
        (None, Some(name)) if !names.is_empty() => {
            missing(format!("there is no backup target `{name}`; there are {names}"))
        }
        (None, _) => missing("there is no backup target; add one with `cairn backup target add`".to_owned()),
    }
}

/// A time as its age, such as `3h ago`.
pub(super) fn ago(at_s: u64) -> String {
    let age_s = cairn_identity::now_s().saturating_sub(at_s);
    let unit = [86_400, 3600, 60].into_iter().find(|unit| age_s >= 2 * unit).unwrap_or(1);
    if at_s == 0 { "never".to_owned() } else { format!("{} ago", crate::duration::show((age_s / unit * unit).max(1))) }
}

/// For JSON: null for an empty text.
fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// For JSON: null for a time that is not set.
fn non_zero(number: u64) -> Option<u64> {
    Some(number).filter(|number| *number != 0)
}
