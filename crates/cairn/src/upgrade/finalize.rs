//! `cairn upgrade finalize`: checks the daemons, backs up the metadata, and raises the cluster version.

use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use cairn_proto::meta::{FinalizeReply, FinalizeRequest};
use cairn_types::{ClusterVersion, Feature};
use clap::Args;
use serde_json::json;

use crate::admin::{Metadata, Target};
use crate::failure::{Code, Failure, Outcome};
use crate::output::Format;

/// Daemons announce themselves to a restarted member within 2 s, so a refusal is believed only after this long.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

#[derive(Args)]
pub(crate) struct Finalize {
    /// Check that every daemon is ready, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Where to write the metadata backup that is taken first. By default a new file in the cluster's directory, or in
    /// the current directory if this host has no cluster.
    #[arg(long, value_name = "FILE")]
    backup: Option<PathBuf>,
    /// Do not wait for the attach daemon and the CSI plugin of this node. May be given several times.
    #[arg(long, value_name = "NAME")]
    ignore_node: Vec<String>,
    /// Undo a finalize that failed part way, so that the previous release can run again.
    #[arg(long, conflicts_with_all = ["dry_run", "backup", "ignore_node"])]
    abort: bool,
}

pub(super) async fn run(options: Finalize, target: &Target) -> Outcome {
    let metadata = target.connect()?;
    if options.abort {
        return abort(&metadata, target).await;
    }
    let request = |dry_run| FinalizeRequest { dry_run, ignore_nodes: options.ignore_node.clone() };
    let (mut reply, mut backup) = (finalize(&metadata, request(true)).await?, None);
    if !options.dry_run && reply.previous_version < reply.cluster_version {
        let file = options.backup.clone().unwrap_or_else(|| default_backup(target, reply.previous_version));
        metadata.write_backup(&file).await.map_err(|failure| {
            Failure::new(
                failure.code,
                format!("nothing was finalized, because the backup failed: {failure}; use --backup FILE"),
            )
        })?;
        // A repeated call may find the version raised already.
        reply.cluster_version = finalize(&metadata, request(false)).await?.cluster_version;
        backup = Some(file);
    }
    let (previous, now) = (ClusterVersion(reply.previous_version), ClusterVersion(reply.cluster_version));
    let enabled = Feature::ALL.iter().filter(|feature| now.allows(**feature) && !previous.allows(**feature));
    if target.output.is_structured() {
        let enabled: Vec<&str> = enabled.map(|feature| feature.name()).collect();
        target.output.print(&json!({
            "previous_version": previous,
            "cluster_version": now,
            "dry_run": options.dry_run,
            "backup": backup,
            "enabled": enabled,
        }));
        return Ok(());
    }
    match backup {
        Some(file) => {
            println!("Metadata backup: {}\nThe cluster is now at version {now}. This enables:", file.display())
        }
        None if previous == now => println!("The cluster is at version {now}; there is nothing to finalize."),
        None => println!(
            "Every daemon is ready. Finalize would raise the cluster from version {previous} to {now}, and enable:"
        ),
    }
    enabled.for_each(|feature| println!("  {}", feature.description()));
    Ok(())
}

async fn finalize(metadata: &Metadata, request: FinalizeRequest) -> Result<FinalizeReply, Failure> {
    let start = Instant::now();
    loop {
        match metadata.0.finalize_upgrade(request.clone()).await {
            Err(error) if error.is_decided() && start.elapsed() < ANNOUNCE_TIMEOUT => {
                tokio::time::sleep(RETRY_PAUSE).await
            }
            Err(error) if error.is_decided() || request.dry_run => return Err(error.into()),
            Err(error) => {
                let message = format!("{error}; run `cairn upgrade status` to see whether the upgrade is finalized");
                return Err(Failure::new(Code::Unreachable, message));
            }
            Ok(reply) => return Ok(reply),
        }
    }
}

fn default_backup(target: &Target, version: u32) -> PathBuf {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
    let name = format!("metadata-v{version}-{now}.backup");
    if target.dir.join("cluster.json").exists() { target.dir.join(name) } else { name.into() }
}

async fn abort(metadata: &Metadata, target: &Target) -> Outcome {
    let version = metadata.0.abort_finalize().await?.cluster_version;
    match target.output {
        Format::Json | Format::Yaml => target.output.print(&json!({"cluster_version": version, "aborted": true})),
        Format::Table | Format::Wide => {
            println!("The cluster stays at version {version}, and every member can be rolled back.")
        }
    }
    Ok(())
}
