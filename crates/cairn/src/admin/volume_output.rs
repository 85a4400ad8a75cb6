//! Prints volumes, as text and as JSON.

use cairn_csi::handle_scope;
use cairn_keys::KeyId;
use cairn_meta_client::MetaClient;
use cairn_proto::claim::Claim;
use cairn_proto::meta;
use cairn_types::handle::Handle;
use cairn_view::volume::{is_rekeying, parent};
use serde_json::{Value, json};

use super::backup::ago;
use super::{key, labels, limits};
use crate::failure::{Code, Failure, Outcome};
use crate::output::{self, Format, or_dash};
use crate::{duration, size};

/// Labels with this prefix name the claim and the PersistentVolume.
const KUBERNETES_LABELS: &str = "csi.storage.k8s.io/";

pub(super) fn to_json(volume: &meta::Volume) -> Value {
    let attachments: Vec<Value> = volume
        .attachments
        .iter()
        .map(|a| json!({"generation": a.generation, "node": a.node, "mode": a.mode().as_str_name()}))
        .collect();
    let claim = Claim::of(&volume.labels);
    json!({
        "namespace": claim.map(|claim| claim.namespace), "claim": claim.map(|claim| claim.name),
        "id": volume.id, "name": volume.name, "pool": volume.pool_name, "size": volume.size,
        "labels": volume.labels, "attachments": attachments, "published_nodes": volume.published_nodes,
        "created_at_s": volume.created_at_s, "snapshots": volume.snapshots,
        "parent_snapshot": parent(volume).map(|parent| parent.snapshot),
        "moves_to": (!volume.moves_to.is_empty()).then_some(&volume.moves_to),
        "owner": (!volume.owner.is_empty()).then_some(&volume.owner),
        "encrypted": volume.key_id != 0, "key_id": key::id_to_json(volume.key_id),
        "sector_size": volume.sector_bytes(), "limits": limits::to_json(volume.limits.as_ref()),
        "volume_group": (volume.volume_group != 0).then_some(volume.volume_group),
        "retention_s": volume.retention_s, "restoring": (volume.restoring != 0).then_some(volume.restoring),
        "last_backup_at_s": (volume.last_backup_at_s != 0).then_some(volume.last_backup_at_s),
        "source_backup": (!volume.source_backup.is_empty()).then_some(&volume.source_backup),
        "backup_restore": volume.backup_source.as_ref().map(|source| {
            let error = (!source.error.is_empty()).then_some(&source.error);
            json!({"target": source.target, "size": source.size, "restored_through": source.restored_through, "error": error})
        }),
        "deleted_at_s": volume.trashed.map(|trashed| trashed.deleted_at_s),
        "expires_at_s": volume.trashed.map(|trashed| trashed.expires_at_s),
    })
}

/// Adds the CSI handle to the JSON of a volume or a snapshot.
pub(super) fn with_handle(mut object: Value, handle: Handle) -> Value {
    object["handle"] = handle.to_string().into();
    object
}

pub(super) fn one(volume: Option<meta::Volume>, verb: &str, format: Format) -> Outcome {
    let volume = volume.ok_or_else(|| Failure::new(Code::Failed, "the reply contains no volume"))?;
    if format.is_structured() {
        format.print(&to_json(&volume));
    } else {
        println!("volume {} {verb}: {} in pool {}", volume.name, size::show(volume.size), volume.pool_name);
    }
    Ok(())
}

pub(super) async fn list(client: &MetaClient, volumes: &[meta::Volume], format: Format) -> Outcome {
    if format.is_structured() {
        let scope = handle_scope(client).await?;
        let entry = |volume| with_handle(to_json(volume), scope.volume(volume.id));
        format.print(&volumes.iter().map(entry).collect::<Vec<_>>());
        return Ok(());
    }
    let has_owners = volumes.iter().any(|volume| !volume.owner.is_empty());
    let rows = volumes.iter().map(|volume| {
        let nodes: Vec<&str> = volume.attachments.iter().map(|attachment| attachment.node.as_str()).collect();
        let mut labels = volume.labels.clone();
        if format != Format::Wide && Claim::of(&volume.labels).is_some() {
            labels.retain(|key, _| !key.starts_with(KUBERNETES_LABELS));
        }
        let mut row =
            vec![volume.name.clone(), volume.id.to_string(), size::show(volume.size), volume.pool_name.clone()];
        row.push(or_dash(nodes.join(" ")));
        row.extend(claim_cells(volume));
        row.push(or_dash(labels::shown(&labels)));
        row.extend(has_owners.then(|| or_dash(&volume.owner)));
        row.extend([
            volume.snapshots.to_string(),
            or_dash(parent(volume).map(|parent| format!("id:{}", parent.snapshot)).unwrap_or_default()),
            if volume.key_id == 0 { "no" } else { "yes" }.to_owned(),
            or_dash(limits::shown(volume.limits.as_ref())),
            or_dash(volume.retention_s.map(duration::show).unwrap_or_default()),
            output::time(volume.created_at_s),
            ago(volume.last_backup_at_s),
        ]);
        row
    });
    let mut heading = vec!["VOLUME", "ID", "SIZE", "POOL", "ATTACHED TO", "NAMESPACE", "CLAIM", "LABELS"];
    heading.extend(has_owners.then_some("OWNER"));
    format.table(
        &heading,
        &["SNAPSHOTS", "PARENT", "ENCRYPTED", "LIMITS", "RETENTION", "CREATED", "LAST BACKUP"],
        rows,
    );
    Ok(())
}

/// The cells for the columns NAMESPACE and CLAIM.
pub(super) fn claim_cells(volume: &meta::Volume) -> [String; 2] {
    Claim::of(&volume.labels).map_or(["", ""], |claim| [claim.namespace, claim.name]).map(or_dash)
}

pub(super) fn info(volume: &meta::Volume, handle: Handle, format: Format) -> Outcome {
    if format.is_structured() {
        format.print(&with_handle(to_json(volume), handle));
        return Ok(());
    }
    println!("name        {}", volume.name);
    println!("id          {}", volume.id);
    println!("handle      {handle}");
    println!("size        {} ({} bytes)", size::show(volume.size), volume.size);
    println!("sector size {}", volume.sector_bytes());
    println!("pool        {}", volume.pool_name);
    println!("created     {}", output::time(volume.created_at_s));
    if let Some(claim) = Claim::of(&volume.labels) {
        println!("claim       {claim}");
    }
    if !volume.owner.is_empty() {
        println!("owner       {}", volume.owner);
    }
    if volume.key_id != 0 {
        println!("encryption  AES-256-XTS, data key {}", KeyId(volume.key_id));
    }
    if is_rekeying(volume) {
        println!("rekey       in progress: some data is not encrypted with this key yet");
    } else if !volume.moves_to.is_empty() {
        let left =
            if volume.moves_to == volume.pool_name { ", and is still copying from its previous pool" } else { "" };
        println!("moves to    {}{left}", volume.moves_to);
    }
    println!(
        "published   {}",
        if volume.published_nodes.is_empty() { "-".into() } else { volume.published_nodes.join(" ") }
    );
    println!("snapshots   {}", volume.snapshots);
    if let Some(parent) = parent(volume) {
        println!("clone of    snapshot id:{} of volume id:{}", parent.snapshot, parent.volume);
    }
    if volume.last_backup_at_s != 0 {
        println!("last backup {} ({})", output::time(volume.last_backup_at_s), ago(volume.last_backup_at_s));
    }
    if let Some(source) = &volume.backup_source {
        let copied = size::percent(source.restored_through, source.size);
        println!(
            "restore     from backup {}, {copied} copied{}{}",
            source.backup,
            if source.error.is_empty() { "" } else { ": " },
            source.error
        );
    } else if !volume.source_backup.is_empty() {
        println!("restored    from backup {}", volume.source_backup);
    }
    if volume.restoring != 0 {
        println!("closed      while it is rolled back to snapshot id:{}", volume.restoring);
    }
    for a in &volume.attachments {
        println!("attached    {} under generation {} ({})", a.node, a.generation, a.mode().as_str_name());
    }
    let limits = limits::shown(volume.limits.as_ref());
    if !limits.is_empty() {
        println!("limits      {limits}");
    }
    if let Some(seconds) = volume.retention_s {
        println!("retention   {} in the trash after deletion", duration::show(seconds));
    }
    for (key, value) in &volume.labels {
        println!("label       {key}={value}");
    }
    Ok(())
}
