//! Snapshot names. A name is unique either in the cluster, as CSI requires, or only within its volume. Each kind has its
//! own index. A reference is `VOLUME@NAME`, or `NAME` where only one snapshot has it.

use cairn_proto::meta::{Snapshot, SnapshotRecord};
use cairn_types::{SnapId, VolumeId};

use super::{referenced_record, shown, with_volume_name};
use crate::refusal::{Corrupt, Outcome, Refusal};
use crate::state::StateRead;
use crate::{keys, record};

/// The most candidates that an error message lists.
const LISTED: usize = 5;
/// The longest reference that can name anything: two names and the `@`.
const MAX_REFERENCE_BYTES: usize = 2 * 128 + 1;

/// Where a snapshot's name is indexed.
pub(super) fn key(record: &SnapshotRecord) -> Vec<u8> {
    let snapshot = shown(record);
    match record.name_per_volume {
        true => keys::volume_snapshot_name(&snapshot.name, VolumeId(snapshot.volume)),
        false => keys::snapshot_name(&snapshot.name),
    }
}

fn at(state: &dyn StateRead, key: &[u8]) -> Result<Option<Snapshot>, Corrupt> {
    record::number_at(state, key)?.map(|id| Ok(shown(&referenced_record(state, SnapId(id))?))).transpose()
}

/// The snapshot whose name is unique in the cluster.
pub(super) fn in_cluster(state: &dyn StateRead, name: &str) -> Result<Option<Snapshot>, Corrupt> {
    at(state, &keys::snapshot_name(name))
}

/// The snapshot of this volume that has the name, in either index.
pub(super) fn of_volume(state: &dyn StateRead, volume: VolumeId, name: &str) -> Result<Option<Snapshot>, Corrupt> {
    match at(state, &keys::volume_snapshot_name(name, volume))? {
        Some(found) => Ok(Some(found)),
        None => Ok(in_cluster(state, name)?.filter(|snapshot| snapshot.volume == volume.0)),
    }
}

/// The first snapshots that have the name and pass the filter: one more than an error message lists.
fn candidates(state: &dyn StateRead, name: &str, wanted: impl Fn(&Snapshot) -> bool) -> Result<Vec<Snapshot>, Corrupt> {
    let mut found = Vec::new();
    let per_volume = record::keys_under(state, &keys::volume_snapshot_names(name));
    for key in std::iter::once(keys::snapshot_name(name).into()).chain(per_volume) {
        let snapshot = at(state, &key)?.map(|snapshot| with_volume_name(state, snapshot)).transpose()?;
        found.extend(snapshot.filter(|snapshot| snapshot.name == name && wanted(snapshot)));
        if found.len() > LISTED {
            break;
        }
    }
    Ok(found)
}

/// Any snapshot that has the name. If the name is unique in the cluster, the result has the volume's name from when the
/// snapshot was taken: it appears in a refusal, whose text must stay the same when an old Raft log is replayed.
pub(super) fn any(state: &dyn StateRead, name: &str) -> Result<Option<Snapshot>, Corrupt> {
    match in_cluster(state, name)? {
        Some(found) => Ok(Some(found)),
        None => Ok(candidates(state, name, |_| true)?.into_iter().next()),
    }
}

/// The snapshot that has exactly this name.
pub(super) fn plain(state: &dyn StateRead, name: &str) -> Outcome<Option<SnapId>> {
    only(name, &candidates(state, name, |_| true)?)
}

/// The snapshot that `VOLUME@NAME` means. Both names may contain `@`, so every split is tried.
pub(super) fn qualified(state: &dyn StateRead, reference: &str) -> Outcome<Option<SnapId>> {
    if reference.len() > MAX_REFERENCE_BYTES {
        return Ok(None);
    }
    let mut found = Vec::new();
    for (index, _) in reference.match_indices('@') {
        let (volume, name) = (&reference[..index], &reference[index + 1..]);
        match record::volume_named(state, volume)? {
            Some(id) => found.extend(of_volume(state, id, name)?),
            // Snapshots outlive their volume.
            None => found.extend(candidates(state, name, |snapshot| snapshot.volume_name == volume)?),
        }
    }
    only(reference, &found)
}

fn only(reference: &str, found: &[Snapshot]) -> Outcome<Option<SnapId>> {
    if found.len() <= 1 {
        return Ok(found.first().map(|snapshot| SnapId(snapshot.id)));
    }
    let choice = |snapshot: &Snapshot| format!("{}@{} (id:{})", snapshot.volume_name, snapshot.name, snapshot.id);
    let choices: Vec<String> = found.iter().take(LISTED).map(choice).collect();
    let more = if found.len() > LISTED { ", or another from `cairn snapshot ls`" } else { "" };
    let refusal = Refusal::precondition(format!("several snapshots are called `{reference}`"));
    Err(refusal.remedy(format!("say which: {}{more}", choices.join(", "))).into())
}
