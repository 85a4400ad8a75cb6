//! `cairn snapshot-group create|ls|info|rm`: snapshots of several volumes at one point in time.

use cairn_csi::handle_scope;
use cairn_meta_client::MetaClient;
use cairn_proto::meta;
use cairn_types::handle::Handle;
use clap::Subcommand;
use serde_json::{Value, json};

use super::{Target, report, snapshot, volume, volume_group};
use crate::failure::{Code, Failure, Outcome};
use crate::output::{self, Format};
use crate::size;

/// Subcommands of `cairn snapshot-group`.
#[derive(Subcommand)]
pub(crate) enum GroupVerb {
    /// Snapshot several volumes at one point in time. They may be in use; their writes pause until all are ready.
    Create {
        /// Group name, unique among snapshot groups. Each snapshot is named NAME.VOLUME.
        name: String,
        /// Volume to include, by name, `id:NUMBER` or `pvc/NAMESPACE/NAME`; give the flag once per volume.
        #[arg(long = "volume", required_unless_present = "volume_group")]
        volumes: Vec<String>,
        /// Include all volumes of this volume group, by name or `id:NUMBER`.
        #[arg(long, conflicts_with = "volumes")]
        volume_group: Option<String>,
        /// Do not flush and freeze mounted filesystems first: the snapshots are crash-consistent.
        #[arg(long)]
        no_freeze: bool,
    },
    /// List snapshot groups.
    Ls,
    /// Show a snapshot group and its snapshots.
    Info {
        /// Snapshot group name, or `id:NUMBER`.
        group: String,
    },
    /// Delete a snapshot group and all its snapshots. Their clones are not affected.
    Rm {
        /// Snapshot group name, or `id:NUMBER`.
        group: String,
        /// Show what would be deleted without deleting it.
        #[arg(long)]
        dry_run: bool,
    },
}

pub(crate) async fn run(verb: GroupVerb, target: &Target) -> Outcome {
    let client = target.connect()?.0;
    match verb {
        GroupVerb::Create { name, volumes, volume_group, no_freeze } => {
            let volumes = volume::references(&client, &volumes).await?;
            let volume_group = volume_group.as_deref().map(volume_group::reference).transpose()?;
            let labels = Default::default();
            let group = Some(meta::CreateSnapshotGroupRequest { mutation: None, name, volumes, labels, volume_group });
            let request = meta::CreateSnapshotGroupV2Request { group, skip_freeze: no_freeze, mutation: None };
            create(&client, request, target.output).await
        }
        GroupVerb::Ls => list(&all(&client).await?, target.output),
        GroupVerb::Info { group } => {
            let group = find(&client, &group).await?;
            info(&group, handle_scope(&client).await?.snapshot(group.id), target.output)
        }
        GroupVerb::Rm { group, dry_run } => remove(&client, &group, dry_run, target.output).await,
    }
}

async fn create(client: &MetaClient, request: meta::CreateSnapshotGroupV2Request, format: Format) -> Outcome {
    let reply = client.create_snapshot_group_v2(request).await?;
    let group = reply.group.ok_or_else(|| Failure::new(Code::Failed, "the reply contains no snapshot group"))?;
    group.snapshots.iter().for_each(snapshot::warn_if_not_frozen);
    if format.is_structured() {
        format.print(&to_json(&group));
        return Ok(());
    }
    let verb = if reply.existed { "exists already" } else { "taken" };
    let names: Vec<&str> = group.snapshots.iter().map(|snapshot| snapshot.name.as_str()).collect();
    println!("group {} {verb}: {}", group.name, names.join(", "));
    Ok(())
}

/// A group by name or `id:NUMBER`.
fn reference(text: &str) -> Result<meta::SnapshotGroupRef, Failure> {
    let by = match text.strip_prefix("id:") {
        Some(id) => meta::snapshot_group_ref::By::Id(super::ids::number(id, "group")?),
        None => meta::snapshot_group_ref::By::Name(text.to_owned()),
    };
    Ok(meta::SnapshotGroupRef { by: Some(by) })
}

async fn find(client: &MetaClient, name: &str) -> Result<meta::SnapshotGroup, Failure> {
    let request = meta::GetSnapshotGroupRequest { group: Some(reference(name)?) };
    let group = client.get_snapshot_group(request).await?.group;
    group.ok_or_else(|| Failure::new(Code::NotFound, format!("there is no snapshot group {name}")))
}

async fn all(client: &MetaClient) -> Result<Vec<meta::SnapshotGroup>, Failure> {
    let mut groups = Vec::new();
    let mut page_token = String::new();
    loop {
        let page = client.list_snapshot_groups(meta::ListSnapshotGroupsRequest { page_size: 100, page_token }).await?;
        groups.extend(page.groups);
        if page.next_page_token.is_empty() {
            return Ok(groups);
        }
        page_token = page.next_page_token;
    }
}

async fn remove(client: &MetaClient, name: &str, dry_run: bool, format: Format) -> Outcome {
    let group = find(client, name).await?;
    let text = if dry_run {
        let line = |snapshot: &meta::Snapshot| {
            let kept = match snapshot.children {
                0 => String::new(),
                children => format!("; its data would stay for {children} clones and snapshots of clones"),
            };
            format!("\n  snapshot {} of volume {}{kept}", snapshot.name, snapshot.volume_name)
        };
        format!("would delete group {}:{}", group.name, group.snapshots.iter().map(line).collect::<String>())
    } else {
        let by = Some(meta::snapshot_group_ref::By::Id(group.id));
        let group_ref = Some(meta::SnapshotGroupRef { by });
        client.delete_snapshot_group(meta::DeleteSnapshotGroupRequest { mutation: None, group: group_ref }).await?;
        format!("group {} deleted, with {} snapshots", group.name, group.snapshots.len())
    };
    report::print(format, to_json(&group), &[report::dry_run(dry_run)], &text);
    Ok(())
}

fn to_json(group: &meta::SnapshotGroup) -> Value {
    json!({
        "id": group.id, "name": group.name, "created_at_s": group.created_at_s,
        "snapshots": group.snapshots.iter().map(snapshot::to_json).collect::<Vec<_>>(),
    })
}

fn list(groups: &[meta::SnapshotGroup], format: Format) -> Outcome {
    if format.is_structured() {
        format.print(&groups.iter().map(to_json).collect::<Vec<_>>());
        return Ok(());
    }
    let rows = groups.iter().map(|group| {
        let volumes: Vec<&str> = group.snapshots.iter().map(|snapshot| snapshot.volume_name.as_str()).collect();
        let bytes = group.snapshots.iter().map(|snapshot| snapshot.size).sum();
        vec![
            group.name.clone(),
            group.id.to_string(),
            volumes.join(","),
            size::show(bytes),
            output::time(group.created_at_s),
        ]
    });
    format.table(&["GROUP", "ID", "VOLUMES"], &["SIZE", "CREATED"], rows);
    Ok(())
}

fn info(group: &meta::SnapshotGroup, handle: Handle, format: Format) -> Outcome {
    if format.is_structured() {
        format.print(&volume::with_handle(to_json(group), handle));
        return Ok(());
    }
    println!("name        {}", group.name);
    println!("id          {}", group.id);
    println!("handle      {handle}");
    for snapshot in &group.snapshots {
        println!(
            "snapshot    {} (id:{}), of {}, {}, {}",
            snapshot.name,
            snapshot.id,
            snapshot.volume_name,
            size::show(snapshot.size),
            snapshot::word(snapshot)
        );
    }
    Ok(())
}
