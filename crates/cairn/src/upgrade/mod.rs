//! `cairn upgrade`: rolling upgrades. `docs/operating/upgrading.md` has the procedure.

mod finalize;
mod host;
mod status;

use cairn_types::ClusterVersion;
use clap::Subcommand;

use crate::admin::Target;
use crate::failure::Outcome;

pub(crate) use status::{build as build_of, read as read_status};

#[derive(Subcommand)]
pub(crate) enum UpgradeVerb {
    /// Show the cluster version, the build of each daemon, and which daemons are behind.
    Status,
    /// Restart this host's daemons on a new binary, one at a time, while the cluster keeps serving.
    Host(host::Host),
    /// Raise the cluster version and enable the new features. There is no rollback afterwards.
    Finalize(finalize::Finalize),
    /// Print the newest cluster version that this binary supports.
    #[command(hide = true)]
    SupportedVersion,
}

pub(crate) async fn run(verb: UpgradeVerb, target: &Target) -> Outcome {
    match verb {
        UpgradeVerb::Status => status::run(target).await,
        UpgradeVerb::Host(options) => host::run(options, target).await,
        UpgradeVerb::Finalize(options) => finalize::run(options, target).await,
        UpgradeVerb::SupportedVersion => {
            println!("{}", ClusterVersion::NEWEST);
            Ok(())
        }
    }
}
