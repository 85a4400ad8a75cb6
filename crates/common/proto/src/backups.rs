//! The names that the metadata service, the backup worker, the CSI driver and the CLI share for backups.

use cairn_types::id::mix;

use crate::claim::Claim;
use crate::meta;

/// The label of a snapshot that a backup reads. Its value is the target. It stays as the base of the next backup.
pub const BASE_LABEL: &str = "cairn.io/backup-base";
/// The label of a policy's local snapshots. Its value is the policy.
pub const POLICY_LABEL: &str = "cairn.io/backup-policy";
/// The prefix of a backup's id in a CSI snapshot handle.
pub const HANDLE_PREFIX: &str = "backup:";
/// A lease that was not renewed for this long goes to the next worker that asks.
pub const LEASE_TTL_S: u64 = 30;
/// The most failures that a job or a policy lists.
pub const MAX_FAILURES: usize = 20;
/// The most new backups that a job lists.
pub const MAX_LISTED_BACKUPS: usize = 64;
/// The most backups in one request that records, removes or verifies them.
pub const MAX_BATCH: usize = 256;
/// The largest encoded [`meta::BackupInfo`].
pub const MAX_INFO_BYTES: usize = 12 << 10;
/// The largest range of one `BackupReader.Read`.
pub const MAX_READ: u64 = 4 << 20;
/// The largest range of one `BackupReader.Extents`.
pub const MAX_EXTENTS_RANGE: u64 = 256 << 20;

/// The id of a job that must be found again by its name. It is stored, so the function must not change.
#[must_use]
pub fn job_id(name: &str) -> u64 {
    name.bytes().fold(0, |hash, byte| mix(hash ^ u64::from(byte))).max(1)
}

/// The id of the backup that a job makes of a volume; 0 is the metadata service.
#[must_use]
pub fn backup_id(job: u64, volume: u64) -> String {
    format!("{:016x}", mix(mix(job) ^ volume))
}

/// Whether the text has the form of a backup's id.
#[must_use]
pub fn is_id(text: &str) -> bool {
    text.len() == 16 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// The snapshot from which a job backs a volume up. Asking for it again returns the same one.
#[must_use]
pub fn snapshot_request(job: u64, target: &str, volume: u64, skip_freeze: bool) -> meta::CreateSnapshotV2Request {
    let snapshot = meta::CreateSnapshotRequest {
        mutation: None,
        name: snapshot_name(job),
        volume: Some(meta::VolumeRef { by: Some(meta::volume_ref::By::Id(volume)) }),
        labels: [(BASE_LABEL.to_owned(), target.to_owned())].into(),
    };
    meta::CreateSnapshotV2Request { mutation: None, snapshot: Some(snapshot), name_per_volume: true, skip_freeze }
}

/// How the names of a job's snapshots begin.
#[must_use]
pub fn snapshot_name(job: u64) -> String {
    format!("backup-{job:016x}")
}

/// A volume in a message: its claim if it has one.
#[must_use]
pub fn subject(volume: &meta::Volume) -> String {
    Claim::of(&volume.labels).map_or_else(|| format!("volume `{}`", volume.name), |claim| format!("claim {claim}"))
}

impl meta::BackupJob {
    /// Whether it is done or has failed.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        matches!(self.state(), meta::BackupJobState::Done | meta::BackupJobState::Failed)
    }

    /// Its failures as one text.
    #[must_use]
    pub fn error(&self) -> String {
        let Some(progress) = &self.progress else { return String::new() };
        let mut lines: Vec<String> = progress.failures.iter().map(ToString::to_string).collect();
        let unlisted = (progress.failed as usize).saturating_sub(lines.len());
        lines.extend((unlisted > 0).then(|| format!("and {unlisted} more")));
        lines.join("\n")
    }
}

impl std::fmt::Display for meta::BackupFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.subject.is_empty() { f.write_str(&self.error) } else { write!(f, "{}: {}", self.subject, self.error) }
    }
}

impl meta::BackupTarget {
    /// Whether the cluster `own` may change the backups that `cluster` made.
    #[must_use]
    pub fn is_writable(&self, own: &str, cluster: &str) -> bool {
        !self.read_only && (own == cluster || self.adopted_clusters.iter().any(|adopted| adopted == cluster))
    }
}

impl meta::BackupState {
    /// The target with this name.
    #[must_use]
    pub fn target(&self, name: &str) -> Option<&meta::BackupTarget> {
        self.targets.iter().find(|target| target.name == name)
    }

    /// The job with this id.
    #[must_use]
    pub fn job(&self, id: u64) -> Option<&meta::BackupJob> {
        self.jobs.iter().find(|job| job.id == id)
    }

    /// The lease of a target, unless it has expired.
    #[must_use]
    pub fn live_lease(&self, target: &str) -> Option<&meta::BackupLease> {
        self.leases.iter().find(|lease| lease.target == target && lease.is_live(self.now_s))
    }
}

impl meta::BackupLease {
    /// Whether its worker still counts as running.
    #[must_use]
    pub fn is_live(&self, now_s: u64) -> bool {
        !self.released && now_s <= self.renewed_at_s + LEASE_TTL_S
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_stable_and_differ_by_job_and_volume() {
        let ids = [backup_id(1, 2), backup_id(2, 1), backup_id(1, 0), backup_id(job_id("a"), 2)];
        assert!(ids.iter().all(|id| is_id(id) && ids.iter().filter(|other| *other == id).count() == 1));
        assert_eq!(job_id("a"), mix(97));
        assert!(!is_id("ABCDEF0123456789") && !is_id("abc"));
    }
}
