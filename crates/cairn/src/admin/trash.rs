//! `cairn trash list|purge`: deleted volumes that are still retained. `cairn volume undelete` restores one.

use std::time::{SystemTime, UNIX_EPOCH};

use cairn_meta_client::MetaClient;
use cairn_proto::meta;
use cairn_proto::meta::purge_trash_request::What;
use cairn_types::security::Role;
use clap::Subcommand;
use serde_json::Value;

use super::moving::format_duration;
use super::volume::{all, by_id, name_or_id, to_json};
use super::volume_output::claim_cells;
use super::{Target, claims};
use crate::failure::{Code, Failure, Outcome};
use crate::output::{self, Format};
use crate::security::credentials;
use crate::size;

/// Subcommands of `cairn trash`.
#[derive(Subcommand)]
pub(crate) enum TrashVerb {
    /// List the volumes in the trash and their remaining retention.
    List,
    /// Permanently delete one or all volumes in the trash. This cannot be undone.
    Purge {
        /// The volume's former name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
        #[arg(required_unless_present = "all", conflicts_with = "all")]
        volume: Option<String>,
        /// Purge every volume in the trash.
        #[arg(long)]
        all: bool,
        /// Show what would be deleted without deleting it.
        #[arg(long)]
        dry_run: bool,
    },
}

pub(crate) async fn run(verb: TrashVerb, target: &Target) -> Outcome {
    let client = target.connect()?.0;
    match verb {
        TrashVerb::List => list(&content(&client).await?, target.output),
        TrashVerb::Purge { volume, dry_run: true, .. } => {
            let mut volumes = content(&client).await?;
            if let Some(wanted) = &volume {
                volumes = vec![find(volumes, wanted)?];
            }
            purged(&volumes, "would delete", target.output)
        }
        TrashVerb::Purge { volume: Some(volume), .. } => {
            let what = Some(What::Volume(reference(&client, &volume).await?));
            let reply = client.purge_trash(meta::PurgeTrashRequest { mutation: None, what }).await?;
            purged(&reply.purged, "deleted", target.output)
        }
        TrashVerb::Purge { volume: None, .. } if sees_only_its_own() => {
            let mut volumes = Vec::new();
            for volume in content(&client).await? {
                let request = meta::PurgeTrashRequest { mutation: None, what: Some(What::Volume(by_id(volume.id))) };
                volumes.extend(client.purge_trash(request).await?.purged);
            }
            purged(&volumes, "deleted", target.output)
        }
        TrashVerb::Purge { volume: None, .. } => {
            let mut volumes = Vec::new();
            loop {
                let request = meta::PurgeTrashRequest { mutation: None, what: Some(What::All(true)) };
                let reply = client.purge_trash(request).await?;
                volumes.extend(reply.purged);
                if !reply.more {
                    return purged(&volumes, "deleted", target.output);
                }
            }
        }
    }
}

/// A tenant may not purge the whole trash in one call.
fn sees_only_its_own() -> bool {
    credentials::caller().is_some_and(|caller| caller.role() == Role::Tenant)
}

async fn content(client: &MetaClient) -> Result<Vec<meta::Volume>, Failure> {
    all(client, meta::ListVolumesRequest { trash: true, ..Default::default() }).await
}

/// A trashed volume by former name, id or claim.
pub(super) async fn reference(client: &MetaClient, text: &str) -> Result<meta::VolumeRef, Failure> {
    match text.starts_with(claims::PREFIX) {
        true => Ok(by_id(find(content(client).await?, text)?.id)),
        false => name_or_id(text),
    }
}

/// Finds a trashed volume by former name, id or claim.
fn find(volumes: Vec<meta::Volume>, wanted: &str) -> Result<meta::Volume, Failure> {
    if wanted.starts_with(claims::PREFIX) {
        return claims::select(volumes, wanted, "in the trash; see `cairn trash ls`");
    }
    let by = name_or_id(wanted)?.by;
    let is_meant = |volume: &meta::Volume| match &by {
        Some(meta::volume_ref::By::Id(id)) => volume.id == *id,
        Some(meta::volume_ref::By::Name(name)) => volume.name == *name,
        None => false,
    };
    let mut meant: Vec<meta::Volume> = volumes.into_iter().filter(is_meant).collect();
    match (meant.pop(), meant.is_empty()) {
        (Some(volume), true) => Ok(volume),
        (None, _) => {
            let words = format!("there is no volume {wanted} in the trash; see `cairn trash list`");
            Err(Failure::new(Code::NotFound, words))
        }
        (Some(_), false) => {
            let words = format!("several volumes in the trash were called {wanted}; select one with id:NUMBER");
            Err(Failure::new(Code::Failed, words))
        }
    }
}

fn purged(volumes: &[meta::Volume], verb: &str, format: Format) -> Outcome {
    if format.is_structured() {
        format.print(&volumes.iter().map(to_json).collect::<Vec<Value>>());
        return Ok(());
    }
    for volume in volumes {
        println!("{verb} volume {} (id {}, {}) and its data", volume.name, volume.id, size::show(volume.size));
    }
    if volumes.is_empty() {
        println!("the trash is empty");
    }
    Ok(())
}

/// Formats a trashed volume's remaining retention.
pub(crate) fn left(volume: &meta::Volume) -> String {
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    format_duration(volume.trashed.map_or(0, |trashed| trashed.expires_at_s).saturating_sub(now_s))
}

fn list(volumes: &[meta::Volume], format: Format) -> Outcome {
    if format.is_structured() {
        format.print(&volumes.iter().map(to_json).collect::<Vec<Value>>());
        return Ok(());
    }
    let row = |volume: &meta::Volume| {
        let [namespace, claim] = claim_cells(volume);
        let deleted = output::time(volume.trashed.map_or(0, |trashed| trashed.deleted_at_s));
        let (id, size, pool) = (volume.id.to_string(), size::show(volume.size), volume.pool_name.clone());
        vec![
            volume.name.clone(),
            id,
            size,
            pool,
            left(volume),
            namespace,
            claim,
            deleted,
            super::labels::shown(&volume.labels),
        ]
    };
    let heading = ["VOLUME", "ID", "SIZE", "POOL", "DELETED IN", "NAMESPACE", "CLAIM"];
    format.table(&heading, &["IN TRASH SINCE", "LABELS"], volumes.iter().map(row));
    Ok(())
}
