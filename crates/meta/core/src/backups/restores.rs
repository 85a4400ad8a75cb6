//! What backups mean for volumes: one that is being restored, and the snapshots that stay as the base of the next backup.
//!
//! A volume with a `backup_source` reads its absent blocks from that backup. Only an exclusive client that can do so may
//! attach it, and nothing may read it by another way, so it has no snapshots and does not move.

use cairn_proto::backups::BASE_LABEL;
use cairn_proto::meta::{
    BackupSource, CreateVolumeReply, CreateVolumeV2Request, DeleteSnapshotGroupRequest, DeleteSnapshotRequest,
    ErrorCode, ReportRestore, Snapshot, SnapshotGroupRef, SnapshotPhase, SnapshotRef, Volume, VolumeRecord,
    snapshot_group_ref, snapshot_ref,
};
use cairn_types::{Feature, SnapId, VolumeId};

use super::{catalog, keys, stored_error};
use crate::attach::superseded;
use crate::capacity::human;
use crate::machine::{ApplyCtx, Machine};
use crate::refusal::{Corrupt, Outcome, Refusal};
use crate::state::StateRead;
use crate::volume::{by_id, data_of, describe_volume, required, shown};
use crate::{record, snapshot, version};

/// The most volumes that are being restored at once.
const MAX_RESTORES: usize = 2048;

/// The volumes that are being restored, with those in the trash.
pub(super) fn all(state: &dyn StateRead) -> Result<Vec<Volume>, Corrupt> {
    let mut volumes = Vec::new();
    for key in record::keys_under(state, keys::RESTORES) {
        let id = record::number_at(state, &key)?.unwrap_or_default();
        volumes.extend(record::volume_known_as(state, VolumeId(id))?.as_ref().map(shown));
    }
    Ok(volumes)
}

/// Refuses to remove `what` while a restore reads it.
pub(super) fn check_unused(state: &dyn StateRead, what: &str, reads: impl Fn(&BackupSource) -> bool) -> Outcome<()> {
    let Some(volume) = all(state)?.into_iter().find(|volume| volume.backup_source.as_ref().is_some_and(&reads)) else {
        return Ok(());
    };
    let remedy =
        if volume.trashed.is_some() { "purge it from the trash first" } else { "wait for that, or delete the volume" };
    Err(Refusal::precondition(format!("volume `{}` is being restored from {what}", volume.name)).remedy(remedy).into())
}

/// Refuses a volume that still reads from a backup.
pub(crate) fn check_restored(record: &VolumeRecord) -> Result<(), Refusal> {
    let Some(volume) = record.volume.as_ref().filter(|volume| volume.backup_source.is_some()) else { return Ok(()) };
    let message = format!("{} is still being restored from backup {}", describe_volume(record), volume.source_backup);
    Err(Refusal::precondition(message).remedy(format!("wait for that: cairn backup wait {}", volume.name)))
}

pub(crate) fn is_base_snapshot(snapshot: &Snapshot) -> bool {
    snapshot.labels.contains_key(BASE_LABEL)
}

/// The snapshots of a volume that only a backup needs, and that can be deleted at once.
fn base_snapshots(state: &dyn StateRead, record: &VolumeRecord) -> Result<Vec<Snapshot>, Corrupt> {
    let mut found = Vec::new();
    if version::of_state(state)?.allows(Feature::Backups) {
        for mark in record.snapshots.iter().filter(|mark| mark.phase() == SnapshotPhase::Ready) {
            let taken = record::snapshot(state, SnapId(mark.id))?.filter(|taken| !taken.retired);
            found.extend(
                taken.as_ref().map(snapshot::shown).filter(|taken| is_base_snapshot(taken) && taken.children == 0),
            );
        }
    }
    Ok(found)
}

/// How many snapshots of a volume keep it from moving or getting a new key.
pub(crate) fn lasting_snapshots(state: &dyn StateRead, record: &VolumeRecord) -> Result<usize, Corrupt> {
    Ok(shown(record).snapshots as usize - base_snapshots(state, record)?.len())
}

impl Machine {
    /// Deletes the bases of a volume that is about to move, and returns its record. Its next backup reads all of it.
    pub(crate) fn drop_base_snapshots(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        record: VolumeRecord,
    ) -> Outcome<VolumeRecord> {
        let bases = base_snapshots(&ctx.state, &record)?;
        if bases.is_empty() {
            return Ok(record);
        }
        // Only a rollback to another member can refuse the deletion of a group, and nothing may be refused after a change.
        for base in bases.iter().filter(|base| base.group != 0) {
            snapshot::group::check_deletable(&ctx.state, base.group)?;
        }
        for base in bases {
            if base.group == 0 {
                let snapshot = Some(SnapshotRef { by: Some(snapshot_ref::By::Id(base.id)) });
                self.delete_snapshot(ctx, &DeleteSnapshotRequest { mutation: None, snapshot })?;
            } else {
                let group = Some(SnapshotGroupRef { by: Some(snapshot_group_ref::By::Id(base.group)) });
                self.delete_snapshot_group(ctx, &DeleteSnapshotGroupRequest { mutation: None, group })?;
            }
        }
        Ok(record::volume(&ctx.state, data_of(&record))?.unwrap_or(record))
    }

    /// `CreateVolumeV2` with a backup.
    pub(crate) fn restore_backup(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        mut request: CreateVolumeV2Request,
    ) -> Outcome<CreateVolumeReply> {
        let id = std::mem::take(&mut request.backup);
        let wanted = request.volume.get_or_insert_default();
        if let Some(existing) = record::volume_named(&ctx.state, &wanted.name)? {
            let existing = shown(&required(&ctx.state, Some(&by_id(existing.0)))?);
            if existing.source_backup == id {
                return Ok(CreateVolumeReply { volume: Some(existing), existed: true });
            }
            let message = format!("there is a volume `{}` already, and it is not from this backup", existing.name);
            return Err(Refusal::new(ErrorCode::AlreadyExists, message).remedy("choose another name").into());
        }
        let backup = catalog::get(&ctx.state, &id)?;
        self.backups.target(&backup.target)?;
        let refusal = if wanted.source.is_some() || backup.volume == 0 {
            Some(Refusal::invalid("a volume is restored from one backup of a volume, and from nothing else"))
        } else if backup.deleting {
            Some(Refusal::not_found(format!("backup {id} is being deleted")))
        } else if !backup.damage.is_empty() && !request.allow_damaged {
            let remedy = "use another backup, or read what is left of it: cairn backup restore --allow-damaged";
            Some(Refusal::precondition(format!("backup {id} is damaged: {}", backup.damage)).remedy(remedy))
        } else if backup.encrypted && request.key_id == 0 && !request.allow_unencrypted {
            let remedy = "restore it with --encryption, or into a StorageClass with the parameter `encryption`";
            Some(Refusal::invalid(format!("backup {id} is of an encrypted volume")).remedy(remedy))
        } else if wanted.size != 0 && wanted.size < backup.size {
            let message = format!(
                "volume `{}` would have {} and backup {id} has {}",
                wanted.name,
                human(wanted.size),
                human(backup.size)
            );
            Some(Refusal::new(ErrorCode::OutOfRange, message).remedy("ask for at least as much"))
        } else if record::keys_under(&ctx.state, keys::RESTORES).len() >= MAX_RESTORES {
            let message = format!("{MAX_RESTORES} volumes are being restored");
            Some(Refusal::new(ErrorCode::QuotaExceeded, message).remedy("wait for them: cairn backup wait"))
        } else {
            None
        };
        if let Some(refusal) = refusal {
            return Err(refusal.into());
        }
        wanted.size = wanted.size.max(backup.size);
        if request.sector_size == 0 {
            request.sector_size = backup.sector_size;
        }
        let created = self.create_volume_v2(ctx, request)?.volume.unwrap_or_default();
        let mut record = required(&ctx.state, Some(&by_id(created.id)))?;
        let volume = record.volume.get_or_insert_default();
        let source =
            BackupSource { backup: id.clone(), target: backup.target, size: backup.size, ..Default::default() };
        (volume.source_backup, volume.backup_source) = (id, Some(source));
        ctx.state.put(keys::restore(created.id), created.id.to_be_bytes().to_vec());
        self.write_volume(ctx, &record);
        self.backups.touch(ctx);
        Ok(CreateVolumeReply { volume: record.volume, existed: false })
    }

    /// The volume no longer reads from its backup. The caller writes its record if this returns `true`.
    pub(crate) fn end_restore(&mut self, ctx: &mut ApplyCtx<'_>, volume: &mut Volume) -> bool {
        let was_restoring = volume.backup_source.take().is_some();
        if was_restoring {
            ctx.state.delete(keys::restore(volume.id));
            self.backups.touch(ctx);
        }
        was_restoring
    }

    pub(super) fn report_restore(&mut self, ctx: &mut ApplyCtx<'_>, report: &ReportRestore) -> Outcome<()> {
        let mut record = required(&ctx.state, Some(&by_id(report.volume)))?;
        let volume = record.volume.get_or_insert_default();
        let is_attached = volume.attachments.iter().any(|attachment| attachment.generation == report.generation);
        if report.generation != 0 && !is_attached {
            return Err(superseded(&record, report.generation).into());
        }
        if let Some(source) = &mut volume.backup_source {
            source.error = stored_error(&report.error);
            if is_attached {
                source.restored_through = source.restored_through.max(report.restored_through.min(source.size));
            }
            self.write_volume(ctx, &record);
        }
        Ok(())
    }
}
