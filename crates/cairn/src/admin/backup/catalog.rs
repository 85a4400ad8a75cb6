//! `cairn backup ls|info|rm|hold`, and how a backup is named and printed.

use std::collections::{BTreeMap, BTreeSet};

use cairn_meta_client::MetaClient;
use cairn_proto::backups::{HANDLE_PREFIX, MAX_BATCH};
use cairn_proto::meta::change_backups_request::Change;
use cairn_proto::meta::{self, BackupInfo};
use clap::Args;
use serde_json::{Value, json};

use super::{ago, choose_target, jobs, non_empty, non_zero};
use crate::admin::{labels, report};
use crate::failure::{Failure, Outcome};
use crate::output::{self, Format, or_dash, printable};
use crate::size;

#[derive(Args)]
pub(crate) struct List {
    /// Only those of a volume with this name, or of the claim `pvc/NAMESPACE/NAME`. It need not exist any more.
    volume: Option<String>,
    /// Only those of claims in this namespace.
    #[arg(short, long)]
    namespace: Option<String>,
    /// Only those in this target.
    #[arg(long)]
    target: Option<String>,
    /// Only the newest good backup of each volume.
    #[arg(long)]
    latest: bool,
}

#[derive(Args)]
pub(crate) struct Remove {
    /// The backups' ids.
    #[arg(required = true)]
    backups: Vec<String>,
    /// Show what would be deleted without deleting it.
    #[arg(long)]
    dry_run: bool,
}

#[derive(Args)]
pub(crate) struct Hold {
    /// The backup's id.
    backup: String,
    /// End the hold.
    #[arg(long)]
    release: bool,
    /// Show what would change without changing it.
    #[arg(long)]
    dry_run: bool,
}

/// By its id or its CSI handle.
pub(super) async fn find(client: &MetaClient, text: &str) -> Result<BackupInfo, Failure> {
    Ok(client.get_backup(text.strip_prefix(HANDLE_PREFIX).unwrap_or(text)).await?)
}

/// Whether the backup is of this volume name or `pvc/NAMESPACE/NAME`.
pub(super) fn is_of(backup: &BackupInfo, volume: &str) -> bool {
    backup.volume_name == volume
        || backup.claim.as_ref().is_some_and(|claim| volume == format!("pvc/{}/{}", claim.namespace, claim.name))
}

pub(super) fn is_in(backup: &BackupInfo, namespace: &str) -> bool {
    backup.claim.as_ref().is_some_and(|claim| claim.namespace == namespace)
}

pub(super) fn is_good(backup: &BackupInfo) -> bool {
    backup.damage.is_empty() && !backup.deleting
}

/// Of one target or of all, the oldest first.
pub(super) async fn all(client: &MetaClient, target: Option<&str>) -> Result<Vec<BackupInfo>, Failure> {
    let target = match target {
        Some(name) => choose_target(client, Some(name)).await?.name,
        None => String::new(),
    };
    let mut all = client.all_backups(meta::ListBackupsRequest { target, ..Default::default() }).await?;
    all.sort_by_key(|backup| (backup.created_at_s, backup.snapshot));
    Ok(all)
}

/// What the backup is of, in a message.
pub(super) fn subject(backup: &BackupInfo) -> String {
    printable(&match &backup.claim {
        Some(claim) => format!("claim {}/{}", claim.namespace, claim.name),
        None if backup.volume == 0 => "the metadata".to_owned(),
        None => format!("volume {}", backup.volume_name),
    })
}

fn state(backup: &BackupInfo) -> &'static str {
    match backup {
        BackupInfo { deleting: true, .. } => "deleting",
        _ if !backup.damage.is_empty() => "damaged",
        BackupInfo { held: true, .. } => "held",
        _ => "ok",
    }
}

pub(super) fn to_json(backup: &BackupInfo) -> Value {
    let claim = backup.claim.as_ref();
    json!({
        "id": backup.id, "handle": format!("{HANDLE_PREFIX}{}", backup.id), "target": non_empty(&backup.target),
        "kind": if backup.volume == 0 { "metadata" } else { "volume" }, "state": state(backup), "cluster": backup.cluster,
        "volume": non_empty(&backup.volume_name), "volume_id": non_zero(backup.volume), "labels": backup.labels,
        "namespace": claim.map(|claim| &claim.namespace), "claim": claim.map(|claim| &claim.name),
        "storage_class": claim.and_then(|claim| non_empty(&claim.storage_class)),
        "size": backup.size, "created_at_s": backup.created_at_s, "policy": non_empty(&backup.policy),
        "group": backup.group.as_ref().map(|group| json!({"name": group.name, "snapshot_group": group.snapshot_group})),
        "encrypted_volume": backup.encrypted, "crash_consistent": backup.crash_consistent, "incremental": backup.incremental,
        "data_bytes": backup.data_bytes, "read_bytes": backup.read_bytes, "uploaded_bytes": backup.uploaded_bytes,
        "held": backup.held, "damage": non_empty(&backup.damage),
    })
}

pub(super) fn print_list(backups: &[BackupInfo], format: Format) {
    if format.is_structured() {
        return format.print(&backups.iter().map(to_json).collect::<Vec<_>>());
    }
    let row = |backup: &BackupInfo| {
        let claim = backup.claim.clone().unwrap_or_default();
        vec![
            backup.id.clone(),
            if backup.volume == 0 { "(metadata)".to_owned() } else { backup.volume_name.clone() },
            or_dash(claim.namespace),
            or_dash(claim.name),
            output::time(backup.created_at_s),
            size::show(backup.size),
            size::show(backup.uploaded_bytes),
            state(backup).to_owned(),
            or_dash(&backup.target),
            or_dash(&backup.policy),
            or_dash(backup.group.clone().unwrap_or_default().name),
            size::show(backup.data_bytes),
            backup.cluster.clone(),
        ]
    };
    let heading = ["BACKUP", "VOLUME", "NAMESPACE", "CLAIM", "TAKEN", "SIZE", "UPLOADED", "STATE"];
    format.table(&heading, &["TARGET", "POLICY", "GROUP", "STORED", "CLUSTER"], backups.iter().map(row));
}

pub(super) async fn list(client: &MetaClient, options: &List, format: Format) -> Outcome {
    let mut backups = all(client, options.target.as_deref()).await?;
    backups.retain(|backup| {
        options.volume.as_ref().is_none_or(|volume| is_of(backup, volume))
            && options.namespace.as_ref().is_none_or(|namespace| is_in(backup, namespace))
    });
    if options.latest {
        let good = backups.iter().filter(|backup| is_good(backup));
        let newest: BTreeMap<_, _> = good.map(|backup| ((&backup.cluster, backup.volume), backup.id.clone())).collect();
        let newest: BTreeSet<String> = newest.into_values().collect();
        backups.retain(|backup| newest.contains(&backup.id));
    }
    print_list(&backups, format);
    Ok(())
}

pub(super) async fn info(client: &MetaClient, id: &str, format: Format) -> Outcome {
    let backup = find(client, id).await?;
    if format.is_structured() {
        format.print(&to_json(&backup));
        return Ok(());
    }
    let (claim, when) = (
        backup.claim.clone().unwrap_or_default(),
        |has: bool, text: &str| if has { text.to_owned() } else { String::new() },
    );
    let read = format!("{}{}", size::show(backup.read_bytes), when(backup.incremental, ", only the changed blocks"));
    let lines = [
        ("id", backup.id.clone()),
        ("handle", format!("{HANDLE_PREFIX}{}", backup.id)),
        ("of", subject(&backup)),
        (
            "volume",
            when(backup.volume != 0, &format!("{} (id {}, pool {})", backup.volume_name, backup.volume, backup.pool)),
        ),
        ("class", claim.storage_class),
        ("access", format!("{}{}", claim.access_modes.join(", "), when(claim.block, ", raw block"))),
        ("cluster", backup.cluster.clone()),
        ("target", backup.target.clone()),
        ("policy", backup.policy.clone()),
        ("group", backup.group.clone().unwrap_or_default().name),
        ("taken", format!("{} ({})", output::time(backup.created_at_s), ago(backup.created_at_s))),
        ("freeze", when(backup.crash_consistent, "failed; the backup is crash-consistent")),
        ("encryption", when(backup.encrypted, "the volume was encrypted")),
        ("size", format!("{} ({} bytes)", size::show(backup.size), backup.size)),
        ("read", read),
        ("uploaded", size::show(backup.uploaded_bytes)),
        ("stored", format!("{}, which it may share with other backups", size::show(backup.data_bytes))),
        ("labels", labels::shown(&backup.labels)),
        ("state", state(&backup).to_owned()),
        ("damage", backup.damage.clone()),
    ];
    lines
        .iter()
        .filter(|(_, value)| !value.is_empty())
        .for_each(|(name, value)| println!("{name:<12}{}", printable(value)));
    Ok(())
}

/// Waits until the bucket has the change of these backups.
async fn write_through(client: &MetaClient, backups: &[BackupInfo]) -> Outcome {
    let mut families: BTreeMap<&String, BTreeSet<String>> = BTreeMap::new();
    for backup in backups {
        families.entry(&backup.target).or_default().insert(backup.family.clone());
    }
    for (target, families) in families {
        let job =
            meta::BackupJob { families: Vec::from_iter(families), ..jobs::new(meta::BackupJobKind::Sync, target) };
        let later = |failure: Failure| {
            Failure::new(
                failure.code,
                format!("{failure}\nthe change is recorded, and a worker will write it to the target"),
            )
        };
        jobs::complete(client, job, "").await.map_err(later)?;
    }
    Ok(())
}

pub(super) async fn remove(client: &MetaClient, options: &Remove, format: Format) -> Outcome {
    let mut backups = Vec::new();
    for id in &options.backups {
        backups.push(find(client, id).await?);
    }
    for batch in backups.chunks(MAX_BATCH) {
        let (ids, dry_run) = (batch.iter().map(|backup| backup.id.clone()).collect(), options.dry_run);
        client.change_backups(Change::RemoveBackups(meta::RemoveBackups { ids, dry_run })).await?;
        if !dry_run {
            write_through(client, batch).await?;
        }
    }
    let verb = if options.dry_run { "would delete" } else { "deleted" };
    let line = |backup: &BackupInfo| {
        format!("{verb} backup {} of {}, taken {}", backup.id, subject(backup), output::time(backup.created_at_s))
    };
    let (object, text) = (
        json!({"backups": backups.iter().map(to_json).collect::<Vec<_>>()}),
        backups.iter().map(line).collect::<Vec<_>>(),
    );
    report::print(format, object, &[report::dry_run(options.dry_run)], &text.join("\n"));
    Ok(())
}

pub(super) async fn hold(client: &MetaClient, options: &Hold, format: Format) -> Outcome {
    let backup = BackupInfo { held: !options.release, ..find(client, &options.backup).await? };
    if !options.dry_run {
        let hold = meta::HoldBackup { id: backup.id.clone(), held: backup.held };
        client.change_backups(Change::HoldBackup(hold)).await?;
        write_through(client, std::slice::from_ref(&backup)).await?;
    }
    let (verb, state) =
        (if options.dry_run { "would be" } else { "is" }, if backup.held { "held" } else { "released" });
    let text = format!("backup {} of {} {verb} {state}", backup.id, subject(&backup));
    report::print(format, to_json(&backup), &[report::dry_run(options.dry_run)], &text);
    Ok(())
}
