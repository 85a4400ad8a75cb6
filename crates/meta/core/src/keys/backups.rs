//! The keys of backups.
//!
//! | key | record |
//! |---|---|
//! | `Bc` | `BackupCounters` |
//! | `Bt` name | `BackupTarget` |
//! | `Bp` name | `BackupPolicy` |
//! | `Bl` target | `BackupLease` |
//! | `Bj` id | `BackupJob` |
//! | `Bb` target, 0, family, 0, id | `BackupInfo` |
//! | `Bi` id | the key of that `BackupInfo` |
//! | `Bv` volume, inverted time, id | the same, for this cluster's volumes |
//! | `Br` volume | the volume's id, 8 bytes: it is being restored |

pub(crate) const COUNTERS: &[u8] = b"Bc";
pub(crate) const TARGETS: &[u8] = b"Bt";
pub(crate) const POLICIES: &[u8] = b"Bp";
pub(crate) const LEASES: &[u8] = b"Bl";
pub(crate) const JOBS: &[u8] = b"Bj";
pub(crate) const RESTORES: &[u8] = b"Br";

pub(crate) fn target(name: &str) -> Vec<u8> {
    [TARGETS, name.as_bytes()].concat()
}

pub(crate) fn policy(name: &str) -> Vec<u8> {
    [POLICIES, name.as_bytes()].concat()
}

pub(crate) fn lease(target: &str) -> Vec<u8> {
    [LEASES, target.as_bytes()].concat()
}

pub(crate) fn job(id: u64) -> Vec<u8> {
    [JOBS, &id.to_be_bytes()].concat()
}

/// The prefix of the backups of a family. An empty name stands for all.
pub(crate) fn catalog(target: &str, family: &str) -> Vec<u8> {
    let names = [target, family].into_iter().take_while(|name| !name.is_empty());
    b"Bb".iter().copied().chain(names.flat_map(|name| name.bytes().chain([0]))).collect()
}

pub(crate) fn backup(target: &str, family: &str, id: &str) -> Vec<u8> {
    [&catalog(target, family), id.as_bytes()].concat()
}

pub(crate) fn backup_id(id: &str) -> Vec<u8> {
    [b"Bi", id.as_bytes()].concat()
}

/// The prefix of [`volume_backup`].
pub(crate) fn of_volume(volume: u64) -> Vec<u8> {
    [b"Bv".as_slice(), &volume.to_be_bytes()].concat()
}

pub(crate) fn volume_backup(volume: u64, created_at_s: u64, id: &str) -> Vec<u8> {
    [of_volume(volume).as_slice(), &(!created_at_s).to_be_bytes(), id.as_bytes()].concat()
}

pub(crate) fn restore(volume: u64) -> Vec<u8> {
    [RESTORES, &volume.to_be_bytes()].concat()
}
