//! `cairn upgrade status`: which build each daemon runs, and what the next step is.

use cairn_proto::meta::{DaemonKind, DaemonState, DaemonStatus, UpgradeStatusReply};
use cairn_types::{ClusterVersion, Feature};
use serde_json::json;

use crate::admin::{Metadata, Target};
use crate::failure::{Failure, Outcome};
use crate::output::{self, Format};

pub(super) async fn run(target: &Target) -> Outcome {
    let status = read(&target.connect()?).await?;
    match target.output {
        Format::Json | Format::Yaml => target.output.print(&to_json(&status)),
        Format::Table | Format::Wide => print(&status),
    }
    Ok(())
}

pub(crate) async fn read(metadata: &Metadata) -> Result<UpgradeStatusReply, Failure> {
    match metadata.0.upgrade_status().await {
        Err(error) if error.code() == tonic::Code::Unimplemented => of_first_release(metadata).await,
        status => Ok(status?),
    }
}

/// No member collects announcements yet, so only the members' own build is known.
async fn of_first_release(metadata: &Metadata) -> Result<UpgradeStatusReply, Failure> {
    let row = |kind: DaemonKind, name: String, host: String, state: DaemonState, blocks_finalize: bool| DaemonStatus {
        supported_version: u32::from(state == DaemonState::Behind),
        kind: kind.into(),
        state: state.into(),
        build: String::new(),
        name,
        host,
        blocks_finalize,
    };
    let mut daemons = Vec::new();
    for member in metadata.status().await?.members {
        let state = if member.healthy { DaemonState::Behind } else { DaemonState::Down };
        daemons.push(row(DaemonKind::Meta, format!("meta-{}", member.id), member.address, state, true));
    }
    for osd in metadata.map().await?.osds.into_values() {
        let state = if osd.up { DaemonState::Silent } else { DaemonState::Down };
        daemons.push(row(DaemonKind::Osd, osd.id.to_string(), osd.location.host, state, osd.up));
    }
    for node in metadata.nodes().await? {
        daemons.push(row(DaemonKind::Attach, "attach".to_owned(), node, DaemonState::Silent, false));
    }
    let (cluster_version, target_version) = (ClusterVersion::FIRST.0, ClusterVersion::NEWEST.0);
    Ok(UpgradeStatusReply { cluster_version, target_version, daemons, finalize_started: false })
}

fn state(daemon: &DaemonStatus) -> &'static str {
    match daemon.state() {
        DaemonState::Current => "current",
        DaemonState::Behind => "behind",
        DaemonState::Down => "down",
        DaemonState::Silent | DaemonState::Unspecified => "silent",
    }
}

fn kind(daemon: &DaemonStatus) -> &'static str {
    match daemon.kind() {
        DaemonKind::Meta => "meta",
        DaemonKind::Osd => "osd",
        DaemonKind::Attach => "attach",
        DaemonKind::Csi => "csi",
        DaemonKind::Unspecified => "unknown",
    }
}

pub(crate) fn build(daemon: &DaemonStatus) -> Option<&str> {
    match daemon.build.as_str() {
        "" => (daemon.state() == DaemonState::Behind).then_some("0.1.0"),
        build => Some(build),
    }
}

fn blocking(status: &UpgradeStatusReply) -> usize {
    status.daemons.iter().filter(|daemon| daemon.blocks_finalize).count()
}

fn to_json(status: &UpgradeStatusReply) -> serde_json::Value {
    let daemon = |daemon: &DaemonStatus| {
        json!({
            "kind": kind(daemon),
            "name": daemon.name,
            "host": daemon.host,
            "build": build(daemon),
            "supported_version": (daemon.supported_version != 0).then_some(daemon.supported_version),
            "state": state(daemon),
            "blocks_finalize": daemon.blocks_finalize,
        })
    };
    let feature = |feature: &Feature| {
        json!({
            "name": feature.name(),
            "description": feature.description(),
            "cluster_version": feature.version(),
            "enabled": ClusterVersion(status.cluster_version).allows(*feature),
        })
    };
    let finalized = status.cluster_version >= status.target_version;
    json!({
        "cluster_version": status.cluster_version,
        "target_version": status.target_version,
        "finalized": finalized,
        "ready_to_finalize": !finalized && blocking(status) == 0,
        "finalize_started": status.finalize_started,
        "daemons": status.daemons.iter().map(daemon).collect::<Vec<_>>(),
        "features": Feature::ALL.iter().map(feature).collect::<Vec<_>>(),
    })
}

fn print(status: &UpgradeStatusReply) {
    let (cluster, target) = (status.cluster_version, status.target_version);
    println!("Cluster version {cluster}; the newest supported is {target}.\n");
    let row = |daemon: &DaemonStatus| {
        let supports =
            if daemon.supported_version == 0 { "-".to_owned() } else { daemon.supported_version.to_string() };
        let host = if daemon.host.is_empty() { "-" } else { &daemon.host };
        [&daemon.name, host, build(daemon).unwrap_or("-"), &supports, state(daemon)].map(str::to_owned).to_vec()
    };
    output::table(&["DAEMON", "HOST", "BUILD", "SUPPORTS", "STATE"], status.daemons.iter().map(row));
    println!();
    if status.daemons.iter().any(|daemon| daemon.state() == DaemonState::Silent) {
        println!("silent: the daemon has not announced its build. It runs release 0.1.0, or it does not run.");
    }
    if cluster >= target {
        return println!("There is nothing to finalize.");
    }
    for feature in Feature::ALL.iter().filter(|feature| !ClusterVersion(cluster).allows(**feature)) {
        println!("Waiting for finalize: {}.", feature.description());
    }
    if status.finalize_started {
        println!(
            "A finalize was interrupted. Run it again, or run `cairn upgrade finalize --abort` before a rollback."
        );
    }
    match blocking(status) {
        0 => println!("Next: `cairn upgrade finalize`. Until then you can roll back."),
        count => {
            println!("Next: upgrade or start {count} more of these daemons (`cairn upgrade host`, or `helm upgrade`).")
        }
    }
}
