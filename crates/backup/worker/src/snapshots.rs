//! The snapshots of the worker: takes them, and deletes those that no backup needs any more.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_meta_client::{MetaClient, MetaError};
use cairn_proto::backups::{BASE_LABEL, snapshot_name};
use cairn_proto::meta::{self, BackupJob, BackupJobState, BackupState, Snapshot, Volume};
use cairn_types::VolumeId;

use crate::Error;
use crate::error::found;
use crate::session::Session;

/// A snapshot is aborted when its volume is attached or detached meanwhile.
const ATTEMPTS: u32 = 3;
/// How long the snapshot of a failed job stays for a repetition.
const KEPT_AFTER_FAILURE_S: u64 = 24 * 3600;

/// What is snapshotted at one moment: a volume, or the volumes of a group.
pub(crate) struct Unit {
    /// The id and the name.
    pub(crate) group: Option<(u64, String)>,
    pub(crate) volumes: Vec<Volume>,
}

fn volume_ref(id: u64) -> meta::VolumeRef {
    meta::VolumeRef { by: Some(meta::volume_ref::By::Id(id)) }
}

pub(crate) fn snapshot_ref(id: u64) -> Option<meta::SnapshotRef> {
    Some(meta::SnapshotRef { by: Some(meta::snapshot_ref::By::Id(id)) })
}

impl Unit {
    pub(crate) fn single(volume: Volume) -> Self {
        Self { group: None, volumes: vec![volume] }
    }

    pub(crate) async fn of_group(meta: &MetaClient, id: u64) -> Result<Self, MetaError> {
        let group = Some(meta::VolumeGroupRef { by: Some(meta::volume_group_ref::By::Id(id)) });
        let group = meta.get_volume_group(meta::GetVolumeGroupRequest { group }).await?.group.unwrap_or_default();
        Ok(Self { group: Some((id, group.name)), volumes: group.volumes })
    }

    /// Asking again with the same name returns the same snapshots.
    pub(crate) async fn snapshot(
        &self,
        meta: &MetaClient,
        name: &str,
        label: (&str, &str),
        skip_freeze: bool,
    ) -> Result<Vec<Snapshot>, MetaError> {
        let labels = BTreeMap::from([(label.0.to_owned(), label.1.to_owned())]);
        for attempt in 1.. {
            let (labels, mutation) = (labels.clone(), None);
            let taken = if let Some((id, _)) = self.group {
                let volume_group = Some(meta::VolumeGroupRef { by: Some(meta::volume_group_ref::By::Id(id)) });
                let group = meta::CreateSnapshotGroupRequest {
                    name: format!("{name}-{id}"),
                    labels,
                    volume_group,
                    ..Default::default()
                };
                let request = meta::CreateSnapshotGroupV2Request { mutation, group: Some(group), skip_freeze };
                meta.create_snapshot_group_v2(request).await.map(|reply| reply.group.unwrap_or_default().snapshots)
            } else {
                let volume = self.volumes.first().map(|volume| volume_ref(volume.id));
                let snapshot =
                    Some(meta::CreateSnapshotRequest { mutation: None, name: name.to_owned(), volume, labels });
                let request = meta::CreateSnapshotV2Request { mutation, snapshot, name_per_volume: true, skip_freeze };
                meta.create_snapshot_v2(request).await.map(|reply| Vec::from_iter(reply.snapshot))
            };
            match taken {
                Err(error) if !error.is_decided() && attempt < ATTEMPTS => {
                    tokio::time::sleep(Duration::from_secs(1)).await
                }
                taken => return taken,
            }
        }
        unreachable!("the last attempt returns")
    }
}

/// The complete snapshots that have a label, of one volume or of all.
pub(crate) async fn labelled(
    meta: &MetaClient,
    volume: Option<u64>,
    (key, value): (&str, &str),
) -> Result<Vec<Snapshot>, MetaError> {
    let (mut all, mut page_token) = (Vec::new(), String::new());
    loop {
        let request = meta::ListSnapshotsRequest { page_size: 0, page_token, volume: volume.map(volume_ref) };
        let page = found(meta.list_snapshots(request).await)?.unwrap_or_default();
        let is_wanted = |taken: &Snapshot| {
            taken.phase() == meta::SnapshotPhase::Ready && taken.labels.get(key).is_some_and(|has| has == value)
        };
        all.extend(page.snapshots.into_iter().filter(is_wanted));
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return Ok(all);
        }
    }
}

/// Deletes a snapshot, with its group if it has one.
pub(crate) async fn delete(meta: &MetaClient, snapshot: &Snapshot) -> Result<(), MetaError> {
    if snapshot.group == 0 {
        return meta
            .delete_snapshot(meta::DeleteSnapshotRequest { mutation: None, snapshot: snapshot_ref(snapshot.id) })
            .await
            .map(drop);
    }
    let group = Some(meta::SnapshotGroupRef { by: Some(meta::snapshot_group_ref::By::Id(snapshot.group)) });
    meta.delete_snapshot_group(meta::DeleteSnapshotGroupRequest { mutation: None, group }).await.map(drop)
}

/// Deletes the snapshots that were kept for incremental backups to a target that has been removed.
///
/// # Errors
/// [`MetaError`].
pub async fn delete_base_snapshots(meta: &MetaClient, target: &str) -> Result<(), MetaError> {
    for snapshot in labelled(meta, None, (BASE_LABEL, target)).await? {
        delete(meta, &snapshot).await?;
    }
    Ok(())
}

/// Whether the job is under way, or has failed and may be repeated.
fn needs_snapshots(state: &BackupState, job: &BackupJob) -> bool {
    let is_replaced = !job.policy.is_empty()
        && state.jobs.iter().any(|later| later.policy == job.policy && later.created_at_s > job.created_at_s);
    !job.has_ended()
        || (job.state() == BackupJobState::Failed
            && !is_replaced
            && state.now_s < job.finished_at_s + KEPT_AFTER_FAILURE_S)
}

impl Session {
    /// Keeps the snapshot of each volume's newest backup, and those that a job needs. `unit` limits it to some volumes.
    pub(crate) async fn sweep_snapshots(&self, unit: Option<&Unit>) -> Result<(), Error> {
        let (meta, label) = (self.meta(), (BASE_LABEL, self.target()));
        // In this order: a snapshot is taken while its job is open, and the job ends after its backup is in the catalog.
        let mut snapshots = if unit.is_none() { labelled(meta, None, label).await? } else { Vec::new() };
        for volume in unit.iter().flat_map(|unit| &unit.volumes) {
            snapshots.extend(labelled(meta, Some(volume.id), label).await?);
        }
        let state = meta.backup_state().await?;
        let needed: Vec<String> =
            state.jobs.iter().filter(|job| needs_snapshots(&state, job)).map(|job| snapshot_name(job.id)).collect();
        let mut newest = BTreeSet::new();
        for volume in snapshots.iter().map(|snapshot| snapshot.volume).collect::<BTreeSet<_>>() {
            if found(meta.volume(VolumeId(volume)).await)?.is_some() {
                let request =
                    meta::ListBackupsRequest { target: self.target().to_owned(), volume, ..Default::default() };
                newest.extend(
                    meta.all_backups(request)
                        .await?
                        .iter()
                        .filter(|backup| !backup.deleting)
                        .map(|backup| backup.snapshot)
                        .max(),
                );
            }
        }
        let is_kept = |snapshot: &Snapshot| {
            newest.contains(&snapshot.id) || needed.iter().any(|name| snapshot.name.starts_with(name))
        };
        let kept_groups: BTreeSet<u64> =
            snapshots.iter().filter(|snapshot| is_kept(snapshot)).map(|snapshot| snapshot.group).collect();
        // A part of the volumes does not tell whether the other members of a group need it.
        let may_lack_members = unit.is_some_and(|unit| unit.group.is_none());
        for snapshot in snapshots.iter().filter(|snapshot| !is_kept(snapshot)) {
            if snapshot.group == 0 || !(may_lack_members || kept_groups.contains(&snapshot.group)) {
                delete(meta, snapshot).await?;
            }
        }
        Ok(())
    }
}
