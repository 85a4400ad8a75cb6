//! Volumes and snapshots.

use cairn_proto::meta::{Parent, Snapshot, SnapshotPhase, Volume, VolumeLimits};

use crate::text::size;

/// A clone's parent. A volume that is moving between pools also has a parent, which is internal and not shown.
#[must_use]
pub fn parent(volume: &Volume) -> Option<&Parent> {
    volume.parents.first().filter(|_| volume.moves_to != volume.pool_name)
}

/// Whether some of its data is not encrypted with its current key yet.
#[must_use]
pub fn is_rekeying(volume: &Volume) -> bool {
    volume.moves_to == volume.pool_name && volume.parents.first().is_some_and(|old| old.key_id != volume.key_id)
}

/// Formats the limits on one line; empty if there are none.
#[must_use]
pub fn limits(limits: Option<&VolumeLimits>) -> String {
    let limits = limits.copied().unwrap_or_default();
    let iops = (limits.iops > 0).then(|| format!("{} IOPS", limits.iops));
    let bandwidth = (limits.bandwidth > 0).then(|| format!("{}/s", size(limits.bandwidth)));
    let burst = (limits.burst_s > 0).then(|| format!("bursts of {} s", limits.burst_s));
    [iops, bandwidth, burst].into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// A snapshot's state in `cairn snapshot ls`.
#[must_use]
pub fn snapshot_state(snapshot: &Snapshot) -> &'static str {
    match snapshot.phase() {
        SnapshotPhase::Ready => "ready",
        SnapshotPhase::Going => "going",
        SnapshotPhase::Taking | SnapshotPhase::Halting | SnapshotPhase::Unspecified => "being taken",
    }
}
