//! Snapshots that are backups. A VolumeSnapshotClass with `backupTarget` makes them, and their handle is `backup:ID` in every
//! cluster that has the target.

use cairn_proto::backups::{HANDLE_PREFIX, backup_id, is_id, job_id, snapshot_request};
use cairn_proto::meta::change_backups_request::Change;
use cairn_proto::{csi, meta};
use cairn_types::{Feature, VolumeId};

use super::calls::{Calls, Outcome, signed};
use super::{restore_size, snapshots};
use crate::error::CsiError;

/// The id in a backup's handle.
pub(super) fn id_in(handle: &str) -> Option<&str> {
    handle.strip_prefix(HANDLE_PREFIX).filter(|id| is_id(id))
}

/// The backup that a new volume is to be restored from.
pub(super) fn named_by(source: Option<&csi::volume_content_source::Type>) -> Option<&str> {
    match source? {
        csi::volume_content_source::Type::Snapshot(snapshot) => id_in(&snapshot.snapshot_id),
        csi::volume_content_source::Type::Volume(_) => None,
    }
}

/// The backup as the snapshot that it was made from, for the checks that a clone gets too.
pub(super) fn as_snapshot(backup: &meta::BackupInfo) -> meta::Snapshot {
    let meta::BackupInfo { size, sector_size, created_at_s, volume_name, labels, .. } = backup.clone();
    meta::Snapshot { size, sector_size, created_at_s, volume_name, labels, ..Default::default() }
}

impl Calls {
    /// `None` if there is none, or it is being deleted.
    pub(super) async fn backup(&self, id: &str) -> Outcome<Option<meta::BackupInfo>> {
        self.meta.require_feature(Feature::Backups).await?;
        match self.meta.get_backup(id).await {
            Err(error) if error.is_not_found() => Ok(None),
            found => Ok(Some(found?).filter(|backup| !backup.deleting)),
        }
    }

    async fn shown_backup(
        &self,
        id: &str,
        volume: u64,
        cluster: &str,
        of: &meta::Snapshot,
        ready_to_use: bool,
    ) -> Outcome<csi::Snapshot> {
        let scope = self.handles.scope().await?;
        Ok(csi::Snapshot {
            size_bytes: signed(restore_size::of_snapshot(of)),
            snapshot_id: format!("{HANDLE_PREFIX}{id}"),
            source_volume_id: match cluster == scope.cluster().to_string() {
                true => scope.volume(volume).to_string(),
                false => format!("{cluster}-{volume}"),
            },
            creation_time: Some(snapshots::at(of.created_at_s)),
            ready_to_use,
            group_snapshot_id: String::new(),
        })
    }

    /// A complete backup as a CSI snapshot.
    pub(super) async fn backup_as_snapshot(&self, id: &str) -> Outcome<Option<csi::Snapshot>> {
        let Some(backup) = self.backup(id).await?.filter(|backup| backup.volume != 0) else { return Ok(None) };
        self.shown_backup(id, backup.volume, &backup.cluster, &as_snapshot(&backup), true).await.map(Some)
    }

    /// Cuts the snapshot, and starts its upload. The caller repeats the call until the snapshot is ready.
    pub(super) async fn create_backup(
        &self,
        name: &str,
        volume: VolumeId,
        target: &str,
        skip_freeze: bool,
    ) -> Outcome<csi::Snapshot> {
        let cluster = self.handles.scope().await?.cluster().to_string();
        let job = job_id(&format!("{cluster} csi {name}"));
        let id = backup_id(job, volume.0);
        if let Some(complete) = self.backup_as_snapshot(&id).await? {
            return Ok(complete);
        }
        let failure =
            self.meta.backup_state().await?.job(job).map(meta::BackupJob::error).filter(|error| !error.is_empty());
        let (kind, volumes) = (meta::BackupJobKind::BackUp.into(), vec![volume.0]);
        let request =
            meta::BackupJob { id: job, target: target.to_owned(), kind, volumes, skip_freeze, ..Default::default() };
        // The job comes first, because the worker deletes a snapshot that belongs to none.
        if self.meta.submit_backup_job(request).await?.has_ended() {
            let deleted = || {
                CsiError::Backup("it was made, and has been deleted since; create another VolumeSnapshot".to_owned())
            };
            return self.backup_as_snapshot(&id).await?.ok_or_else(deleted);
        }
        let taken = self.meta.create_snapshot_v2(snapshot_request(job, target, volume.0, skip_freeze)).await?.snapshot;
        if let Some(error) = failure {
            return Err(CsiError::Backup(format!("{error}; it is being repeated")));
        }
        let labels = self.volume(volume).await?.labels;
        self.shown_backup(
            &id,
            volume.0,
            &cluster,
            &meta::Snapshot { labels, ..taken.ok_or(CsiError::Unreadable("snapshot"))? },
            false,
        )
        .await
    }

    /// Also stops a backup that is not complete. A worker removes the backup from the bucket.
    pub(super) async fn delete_backup(&self, id: &str) -> Outcome<()> {
        self.meta.require_feature(Feature::Backups).await?;
        let makes_it = |job: &meta::BackupJob| matches!(job.volumes[..], [volume] if backup_id(job.id, volume) == id);
        let unfinished = self
            .meta
            .backup_state()
            .await?
            .jobs
            .into_iter()
            .filter(|job| job.state() != meta::BackupJobState::Done)
            .find(makes_it);
        if let Some(job) = &unfinished {
            self.meta.change_backups(Change::CancelJob(job.id)).await?;
        }
        let Some(backup) = self.backup(id).await? else { return Ok(()) };
        self.meta
            .change_backups(Change::RemoveBackups(meta::RemoveBackups { ids: vec![backup.id], dry_run: false }))
            .await?;
        let (kind, families) = (meta::BackupJobKind::Sync.into(), vec![backup.family]);
        let sync = meta::BackupJob {
            id: job_id(&format!("remove {id}")),
            target: backup.target,
            kind,
            families,
            ..Default::default()
        };
        // Without it the worker's next periodic sync does the same.
        drop(self.meta.submit_backup_job(sync).await);
        Ok(())
    }
}
