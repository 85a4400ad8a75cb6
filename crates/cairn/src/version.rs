//! `cairn version`: the version of this binary and, if the cluster answers quickly, that of the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_proto::meta::UpgradeStatusReply;
use cairn_types::ClusterVersion;
use clap::Args;
use serde_json::json;

use crate::admin::Target;
use crate::failure::{Code, Failure, Outcome};
use crate::upgrade;

const CLUSTER_TIMEOUT: Duration = Duration::from_secs(3);

/// Flags of `cairn version`.
#[derive(Args)]
pub(crate) struct Version {
    /// Do not ask the cluster.
    #[arg(long)]
    client: bool,
    #[command(flatten)]
    target: Target,
}

/// Succeeds without a cluster too, and then says on standard error why its version is missing.
pub(crate) async fn run(options: Version) -> Outcome {
    let Version { client, target } = options;
    let cluster = if client { None } else { ask(&target).await.inspect_err(note_missing_cluster).ok() };
    let (build, supported) = (env!("CAIRN_VERSION"), ClusterVersion::NEWEST.0);
    if target.output.is_structured() {
        let cluster = cluster.map(|status| {
            let builds =
                builds(&status).into_iter().map(|(build, daemons)| json!({"build": build, "daemons": daemons}));
            json!({"cluster_version": status.cluster_version, "builds": builds.collect::<Vec<_>>()})
        });
        let client = json!({"version": env!("CARGO_PKG_VERSION"), "build": build, "supported_version": supported});
        target.output.print(&json!({"client": client, "cluster": cluster}));
        return Ok(());
    }
    println!("client    {build}, supports cluster version {supported}");
    let Some(status) = cluster else { return Ok(()) };
    let builds = builds(&status);
    let is_upgrading = builds.len() > 1 || status.cluster_version < status.target_version;
    let next = if is_upgrading { "; see `cairn upgrade status`" } else { "" };
    println!("cluster   version {}{next}", status.cluster_version);
    for (build, daemons) in builds {
        println!("daemons   {daemons} of {} run {}", status.daemons.len(), crate::output::printable(build));
    }
    Ok(())
}

pub(crate) fn note_missing_cluster(failure: &Failure) {
    eprintln!("the cluster's version is unknown: {failure}");
}

async fn ask(target: &Target) -> Result<UpgradeStatusReply, Failure> {
    let metadata = target.connect()?;
    let silent = format!("it did not answer within {} s; see `cairn status`", CLUSTER_TIMEOUT.as_secs());
    let answer = tokio::time::timeout(CLUSTER_TIMEOUT, upgrade::read_status(&metadata)).await;
    answer.map_err(|_| Failure::new(Code::Unreachable, silent))?
}

/// The number of daemons of each build. A daemon that has not announced its build is left out.
fn builds(status: &UpgradeStatusReply) -> BTreeMap<&str, usize> {
    let mut builds = BTreeMap::new();
    for build in status.daemons.iter().filter_map(upgrade::build_of) {
        *builds.entry(build).or_default() += 1;
    }
    builds
}
