//! The catalog: a copy of what the targets list, with the removals and holds that the buckets have yet to get.

use std::collections::BTreeSet;

use cairn_proto::backups::{MAX_BATCH, MAX_INFO_BYTES, is_id};
use cairn_proto::meta::{
    BackupInfo, ErrorCode, HoldBackup, ListBackupsReply, ListBackupsRequest, RecordBackups, RemoveBackups,
};
use cairn_types::VolumeId;
use prost::Message;

use super::{keys, restores};
use crate::machine::{ApplyCtx, Machine};
use crate::record;
use crate::refusal::{Corrupt, Outcome, Refusal};
use crate::state::StateRead;

/// The most backups of one target.
const MAX_BACKUPS: u64 = 200_000;
const MAX_FAMILY_LEN: usize = 64;

fn find(state: &dyn StateRead, id: &str) -> Result<Option<BackupInfo>, Corrupt> {
    state.get(&keys::backup_id(id)).map_or(Ok(None), |key| record::load(state, &key))
}

/// The backup with this id.
///
/// # Errors
/// When there is none, or its record cannot be read.
pub fn get(state: &dyn StateRead, id: &str) -> Outcome<BackupInfo> {
    let missing = || {
        let shown: String = id.escape_debug().take(64).collect();
        Refusal::not_found(format!("there is no backup `{shown}`"))
            .remedy("`cairn backup ls` lists them; `cairn backup target sync` finds new ones of other clusters")
    };
    Ok(find(state, id)?.ok_or_else(missing)?)
}

/// A page of backups. A token is the next key in hexadecimal.
///
/// # Errors
/// When the token is invalid, or a record cannot be read.
pub fn list(state: &dyn StateRead, request: &ListBackupsRequest) -> Outcome<ListBackupsReply> {
    let prefix = match request.volume {
        0 => keys::catalog(&request.target, &request.family),
        volume => keys::of_volume(volume),
    };
    let token = &request.page_token;
    let byte = |at: usize| token.get(at..at + 2).and_then(|digits| u8::from_str_radix(digits, 16).ok());
    let from: Option<Vec<u8>> = (0..token.len()).step_by(2).map(byte).collect();
    let from = from.ok_or_else(|| Refusal::invalid("the page token is invalid").remedy("start from the first page"))?;
    let (mut found, mut reply) = (Vec::new(), ListBackupsReply::default());
    state.scan(&from.max(prefix.clone()), false, &mut |key, value| {
        if key.starts_with(&prefix) && found.len() == MAX_BATCH {
            reply.next_page_token = key.iter().map(|byte| format!("{byte:02x}")).collect();
        } else if key.starts_with(&prefix) {
            found.push(if request.volume == 0 { key } else { value }.to_vec());
            return true;
        }
        false
    });
    for key in found {
        reply.backups.extend(record::load::<BackupInfo>(state, &key)?);
    }
    reply.backups.retain(|backup| request.target.is_empty() || backup.target == request.target);
    Ok(reply)
}

/// When the newest backup of a volume that can be restored was taken; 0 if there is none.
fn last_good(state: &dyn StateRead, volume: u64) -> Result<u64, Corrupt> {
    for key in record::keys_under(state, &keys::of_volume(volume)) {
        let found: Option<BackupInfo> = state.get(&key).map_or(Ok(None), |key| record::load(state, &key))?;
        if let Some(good) = found.filter(|backup| backup.damage.is_empty() && !backup.deleting) {
            return Ok(good.created_at_s);
        }
    }
    Ok(0)
}

/// The volumes whose newest backup may have changed.
type Changed = BTreeSet<u64>;

impl Machine {
    fn is_own(&self, backup: &BackupInfo) -> bool {
        backup.cluster == self.map.cluster.to_string()
    }

    /// Replaces the record `old` of a backup with `new`.
    fn replace_backup(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        old: Option<&BackupInfo>,
        new: Option<&BackupInfo>,
        changed: &mut Changed,
    ) {
        for (backup, is_new) in old.map(|old| (old, false)).into_iter().chain(new.map(|new| (new, true))) {
            let (key, is_own) = (keys::backup(&backup.target, &backup.family, &backup.id), self.is_own(backup));
            let mut indexes = vec![keys::backup_id(&backup.id)];
            if is_own && backup.volume != 0 {
                indexes.push(keys::volume_backup(backup.volume, backup.created_at_s, &backup.id));
                changed.insert(backup.volume);
            }
            if is_new {
                indexes.into_iter().for_each(|index| ctx.state.put(index, key.clone()));
                record::store(&mut ctx.state, key, backup);
            } else {
                indexes.into_iter().chain([key]).for_each(|key| ctx.state.delete(key));
            }
            if let Some(target) = self.backups.targets.get_mut(&backup.target) {
                let (status, step) = (target.status.get_or_insert_default(), if is_new { 1 } else { -1 });
                status.backups = status.backups.saturating_add_signed(step);
                if is_own && !backup.damage.is_empty() {
                    status.damaged = status.damaged.saturating_add_signed(step);
                }
            }
        }
    }

    /// Writes the target's counts, and each volume's time of its last good backup.
    fn finish_catalog(&mut self, ctx: &mut ApplyCtx<'_>, target: &str, changed: Changed) -> Outcome<()> {
        if let Some(target) = self.backups.targets.get(target) {
            record::store(&mut ctx.state, keys::target(&target.name), target);
        }
        for id in changed {
            let found = record::volume_known_as(&ctx.state, VolumeId(id))?;
            let Some(mut record) = found.filter(|record| !record.deleting && !record.retired) else { continue };
            record.volume.get_or_insert_default().last_backup_at_s = last_good(&ctx.state, id)?;
            self.write_volume(ctx, &record);
        }
        Ok(())
    }

    pub(super) fn record_backups(&mut self, ctx: &mut ApplyCtx<'_>, request: RecordBackups) -> Outcome<()> {
        self.backups.check_lease(&request.target, request.term)?;
        let count = self.backups.target(&request.target)?.status.as_ref().map_or(0, |status| status.backups);
        let is_valid = |backup: &BackupInfo| {
            is_id(&backup.id)
                && backup.encoded_len() <= MAX_INFO_BYTES
                && (1..=MAX_FAMILY_LEN).contains(&backup.family.len())
                && !backup.family.contains('\0')
        };
        if request.put.len().max(request.remove.len()) > MAX_BATCH || !request.put.iter().all(is_valid) {
            let message =
                format!("a request records at most {MAX_BATCH} backups of at most {MAX_INFO_BYTES} bytes each");
            return Err(Refusal::invalid(message).into());
        }
        if count >= MAX_BACKUPS && request.put.len() > request.remove.len() {
            let message = format!("the target `{}` has {MAX_BACKUPS} backups", request.target);
            return Err(Refusal::new(ErrorCode::QuotaExceeded, message)
                .remedy("delete some, or add another target")
                .into());
        }
        let mut changed = Changed::new();
        for id in &request.remove {
            let old = find(&ctx.state, id)?.filter(|old| old.target == request.target);
            self.replace_backup(ctx, old.as_ref(), None, &mut changed);
        }
        for mut new in request.put {
            let old = find(&ctx.state, &new.id)?;
            (new.target, new.deleting) = (request.target.clone(), old.as_ref().is_some_and(|old| old.deleting));
            match &old {
                // A copy of a bucket has the same ids. The target that listed a backup first keeps it.
                Some(old) if old.target != new.target => continue,
                Some(old) if old.hold_changed_at_s > new.hold_changed_at_s => {
                    (new.held, new.hold_changed_at_s) = (old.held, old.hold_changed_at_s);
                }
                _ => {}
            }
            new.deleting &= !new.held;
            self.replace_backup(ctx, old.as_ref(), Some(&new), &mut changed);
        }
        self.finish_catalog(ctx, &request.target, changed)
    }

    /// Removes a batch of a target's records. Returns whether more are left.
    pub(super) fn forget_backups(&mut self, ctx: &mut ApplyCtx<'_>, target: &str) -> Outcome<bool> {
        let page = list(&ctx.state, &ListBackupsRequest { target: target.to_owned(), ..Default::default() })?;
        let mut changed = Changed::new();
        page.backups.iter().for_each(|old| self.replace_backup(ctx, Some(old), None, &mut changed));
        self.finish_catalog(ctx, target, changed)?;
        Ok(!page.next_page_token.is_empty())
    }

    fn writable_backup(&self, state: &dyn StateRead, id: &str) -> Outcome<BackupInfo> {
        let backup = get(state, id)?;
        self.backups.writable_target(&backup.target)?;
        if self.backups.target(&backup.target)?.is_writable(&self.map.cluster.to_string(), &backup.cluster) {
            return Ok(backup);
        }
        let (target, cluster) = (&backup.target, backup.cluster.escape_debug());
        Err(Refusal::precondition(format!("backup {id} belongs to the cluster {cluster}"))
            .remedy(format!(
                "change it there; if that cluster is gone for good: cairn backup target adopt {target} {cluster}"
            ))
            .into())
    }

    pub(super) fn remove_backups(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        RemoveBackups { ids, dry_run }: &RemoveBackups,
    ) -> Outcome<()> {
        if ids.len() > MAX_BATCH {
            return Err(Refusal::invalid(format!("a request removes at most {MAX_BATCH} backups")).into());
        }
        let unique: BTreeSet<&String> = ids.iter().collect();
        let all = unique.iter().map(|id| self.writable_backup(&ctx.state, id)).collect::<Outcome<Vec<_>>>()?;
        if let Some(held) = all.iter().find(|backup| backup.held) {
            let remedy = format!("release it first: cairn backup hold --release {}", held.id);
            return Err(Refusal::precondition(format!("backup {} is held", held.id)).remedy(remedy).into());
        }
        restores::check_unused(&ctx.state, "the backup", |source| unique.contains(&source.backup))?;
        for old in all.into_iter().filter(|_| !dry_run) {
            let mut changed = Changed::new();
            self.replace_backup(ctx, Some(&old), Some(&BackupInfo { deleting: true, ..old.clone() }), &mut changed);
            self.finish_catalog(ctx, &old.target, changed)?;
        }
        Ok(())
    }

    pub(super) fn hold_backup(&mut self, ctx: &mut ApplyCtx<'_>, request: &HoldBackup) -> Outcome<()> {
        let old = self.writable_backup(&ctx.state, &request.id)?;
        if old.deleting {
            return Err(Refusal::precondition(format!("backup {} is being deleted", old.id)).into());
        }
        let hold_changed_at_s = ctx.now_s.max(old.hold_changed_at_s.saturating_add(1));
        let new = BackupInfo { held: request.held, hold_changed_at_s, ..old.clone() };
        self.replace_backup(ctx, Some(&old), Some(&new), &mut Changed::new());
        Ok(())
    }
}
