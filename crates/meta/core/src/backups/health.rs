//! The health checks of backups and restores.

use cairn_proto::backups::subject;
use cairn_proto::meta::{BackupFailure, BackupPolicy, HealthCheck};
use cairn_types::VolumeId;

use super::{Backups, restores};
use crate::health::{check, counted};
use crate::machine::Machine;
use crate::record;
use crate::state::StateRead;

/// How long a target or a policy may be without a worker, as during a restart.
const WORKER_GRACE_S: u64 = 120;
/// How long a run may be late, as behind a previous one that is still running.
const RUN_GRACE_S: u64 = 3600;

fn age(at_s: u64, now_s: u64) -> String {
    match now_s.saturating_sub(at_s) {
        _ if at_s == 0 => "never".to_owned(),
        seconds @ ..7200 => format!("{} min ago", seconds / 60),
        seconds @ ..172_800 => format!("{} h ago", seconds / 3600),
        seconds => format!("{} days ago", seconds / 86_400),
    }
}

/// `now_s` is the member's clock. A record that cannot be read is left to the next command, which stops the member.
#[must_use]
pub fn checks(machine: &Machine, state: &dyn StateRead, now_s: u64) -> Vec<HealthCheck> {
    let (backups, now_s) = (&machine.backups, now_s.max(machine.clock_s()));
    let all = [failed(backups, state, now_s), overdue(backups, now_s), damaged(backups), restores_failed(state)];
    all.into_iter().flatten().collect()
}

fn failed(backups: &Backups, state: &dyn StateRead, now_s: u64) -> Option<HealthCheck> {
    let errors = backups.targets.values().filter_map(|target| Some((&target.name, &target.status.as_ref()?.error)));
    let mut details: Vec<String> = errors
        .filter(|(_, error)| !error.is_empty())
        .map(|(name, error)| format!("target `{name}`: {error}"))
        .collect();
    let (targets, mut policies) = (details.len(), 0);
    for policy in backups.policies.values() {
        let Some(status) = policy.status.as_ref().filter(|status| status.failed > 0) else { continue };
        let describe = |failure: &BackupFailure| {
            let volume =
                record::volume_known_as(state, VolumeId(failure.volume)).ok().flatten().and_then(|of| of.volume);
            let last = match volume.filter(|_| !policy.target.is_empty()) {
                Some(volume) => format!("its last good backup: {}", age(volume.last_backup_at_s, now_s)),
                None => format!("the last good run: {}", age(status.succeeded_at_s, now_s)),
            };
            format!("policy `{}`: {failure} ({last})", policy.name)
        };
        details.extend(status.failures.iter().map(describe));
        policies += 1;
    }
    let parts = [
        (targets, "backup target has", "backup targets have"),
        (policies, "backup policy has", "backup policies have"),
    ];
    let parts: Vec<String> =
        parts.iter().filter(|part| part.0 > 0).map(|(count, one, many)| counted(*count, one, many)).collect();
    let remedy =
        "fix the cause that `cairn health detail` gives; it is retried, or at once with `cairn backup policy run`";
    (!details.is_empty())
        .then(|| check("BACKUP_FAILED", false, format!("{} failed", parts.join(" and ")), remedy, details))
}

fn overdue(backups: &Backups, now_s: u64) -> Option<HealthCheck> {
    let lacks_worker = |target: &str, since_s: u64| {
        now_s > backups.leases.get(target).map_or(since_s, |lease| lease.renewed_at_s.max(since_s)) + WORKER_GRACE_S
    };
    let idle = backups
        .targets
        .values()
        .filter(|target| lacks_worker(&target.name, target.status.as_ref().map_or(0, |of| of.created_at_s)));
    let mut details: Vec<String> =
        idle.map(|target| format!("no worker runs for the target `{}`", target.name)).collect();
    let late = |policy: &BackupPolicy| {
        let status = policy.status.as_ref().filter(|_| !policy.paused)?;
        let (name, last) = (&policy.name, age(status.succeeded_at_s, now_s));
        if policy.target.is_empty() && lacks_worker("", status.scheduled_s) {
            return Some(format!("no worker runs the policy `{name}` (the last good run: {last})"));
        }
        let is_late = status.next_due_s != 0 && now_s > status.next_due_s.saturating_add(RUN_GRACE_S);
        is_late.then(|| {
            format!("the policy `{name}` was due {} (the last good run: {last})", age(status.next_due_s, now_s))
        })
    };
    details.extend(backups.policies.values().filter_map(late));
    let remedy = "check that a backup worker runs and has the target's secrets, and see `cairn backup job ls`";
    (!details.is_empty())
        .then(|| check("BACKUP_OVERDUE", false, "backups do not run on time".to_owned(), remedy, details))
}

fn damaged(backups: &Backups) -> Option<HealthCheck> {
    let counts = backups.targets.values().filter_map(|target| Some((&target.name, target.status.as_ref()?.damaged)));
    let counts: Vec<_> = counts.filter(|(_, count)| *count > 0).collect();
    let summary =
        counted(counts.iter().map(|(_, count)| *count as usize).sum(), "backup is damaged", "backups are damaged");
    let details: Vec<String> = counts.iter().map(|(name, count)| format!("{count} in the target `{name}`")).collect();
    let remedy = "`cairn backup ls` shows them; back their volumes up again, then verify or delete them";
    (!details.is_empty()).then(|| check("BACKUP_DAMAGED", false, summary, remedy, details))
}

fn restores_failed(state: &dyn StateRead) -> Option<HealthCheck> {
    let volumes = restores::all(state).unwrap_or_default().into_iter().filter(|volume| volume.trashed.is_none());
    let details: Vec<String> = volumes
        .filter_map(|volume| {
            let source = volume.backup_source.as_ref().filter(|source| !source.error.is_empty())?;
            Some(format!("{}, from backup {}: {}", subject(&volume), source.backup, source.error))
        })
        .collect();
    let summary = format!("the restore of {} does not advance", counted(details.len(), "volume", "volumes"));
    let remedy = "fix the cause that `cairn health detail` gives; it is retried";
    (!details.is_empty()).then(|| check("BACKUP_RESTORE_FAILED", false, summary, remedy, details))
}
