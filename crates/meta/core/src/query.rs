//! Read-only queries of the state: volumes, pools, nodes, usage, and whether a fence is in effect. For linearizable results,
//! the driver calls them after a Raft read index.

use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::meta::{
    Deletion, GetSnapshotReply, ListSnapshotGroupsReply, ListSnapshotGroupsRequest, ListSnapshotsReply,
    ListSnapshotsRequest, ListVolumeGroupsReply, ListVolumeGroupsRequest, ListVolumesReply, ListVolumesRequest,
    Location, NetworkFence, Node, PoolStatus, Snapshot, SnapshotGroup, SnapshotGroupRef, SnapshotPhase, SnapshotRecord,
    SnapshotRef, Usage, Volume, VolumeGroup, VolumeGroupRef, VolumeRecord, VolumeRef, volume_ref,
};
use cairn_types::map::{ClusterMap, PgConfig, Pool, SnapPhase};
use cairn_types::{Epoch, OsdId, PgId, PoolId, SnapId};

use crate::capacity::available;
use crate::machine::Machine;
use crate::page::{Entry, page};
use crate::pg::is_up;
use crate::plan;
use crate::pool::target_pgs;
use crate::refusal::{Corrupt, Outcome, Refusal};
use crate::state::StateRead;
use crate::{keys, record, snapshot, volume, volume_group};

/// What a fence still waits for. Until it is empty, a generation fenced in that epoch might still be served.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FencePending {
    /// OSDs that are up, are members of the pool's PGs, and have not durably acknowledged the epoch. Down OSDs are not waited
    /// for: they cannot commit a write without an in-sync member that knows the fence.
    pub osds: Vec<OsdId>,
    /// PGs in which no in-sync member has durably acknowledged the epoch. Being marked down does not excuse a member here,
    /// because it may be alive and able to commit.
    pub pgs: Vec<PgId>,
}

impl FencePending {
    /// Whether the fence is in effect: nothing is pending.
    #[must_use]
    pub fn holds(&self) -> bool {
        self.osds.is_empty() && self.pgs.is_empty()
    }
}

/// What a fence that was set in `epoch` still waits for in a pool.
#[must_use]
pub fn fence_pending(map: &ClusterMap, pool: PoolId, epoch: Epoch) -> FencePending {
    let knows = |osd: &OsdId| map.osds.get(osd).is_some_and(|osd| osd.acked_epoch >= epoch);
    let mut late = BTreeSet::new();
    let mut pending = FencePending::default();
    for (id, pg) in pgs_of(map, pool) {
        late.extend(pg.acting.iter().chain(&pg.backfill).filter(|osd| is_up(map, **osd) && !knows(osd)));
        if !pg.isr.iter().any(knows) {
            pending.pgs.push(*id);
        }
    }
    pending.osds = late.into_iter().collect();
    pending
}

/// A volume by id or name. One that is in the trash, or being purged, is gone.
///
/// # Errors
/// When its record cannot be read.
pub fn volume(state: &dyn StateRead, by: &VolumeRef) -> Result<Option<Volume>, Corrupt> {
    Ok(volume::find(state, Some(by))?.map(|record| volume::shown(&record)))
}

/// Like [`volume()`], but a missing volume is a refusal.
///
/// # Errors
/// When there is none, or its record cannot be read.
pub fn required_volume(state: &dyn StateRead, by: Option<&VolumeRef>) -> Outcome<Volume> {
    Ok(volume::shown(&volume::required(state, by)?))
}

/// Volumes in the order of their ids, a page at a time.
///
/// # Errors
/// When the token or the pool is unknown.
pub fn volumes(machine: &Machine, state: &dyn StateRead, request: &ListVolumesRequest) -> Outcome<ListVolumesReply> {
    volumes_of(machine, state, request, None)
}

/// The same, of one owner or of all.
///
/// # Errors
/// When the token or the pool is unknown.
pub fn volumes_of(
    machine: &Machine,
    state: &dyn StateRead,
    request: &ListVolumesRequest,
    owner: Option<&str>,
) -> Outcome<ListVolumesReply> {
    let pool = match request.pool.as_str() {
        "" => None,
        name => {
            let found = machine.map.pools.values().find(|pool| pool.name == name);
            Some(found.ok_or_else(|| Refusal::not_found(format!("there is no pool `{name}`")))?.id)
        }
    };
    let asked = (request.page_token.as_str(), request.page_size);
    let (volumes, next_page_token) = page(state, keys::VOLUMES, asked, |record: VolumeRecord| {
        let shown = volume::shown(&record);
        let has = |(key, value): (&String, &String)| shown.labels.get(key) == Some(value);
        let wanted = !record.deleting
            && !record.retired
            && shown.trashed.is_some() == request.trash
            && pool.is_none_or(|pool| pool.0 == shown.pool)
            && owner.is_none_or(|owner| owner == shown.owner)
            && request.labels.iter().all(has);
        Ok(wanted.then(|| Entry::single(shown.data_id().0, shown)))
    })?;
    Ok(ListVolumesReply { volumes, next_page_token })
}

/// A snapshot by id or name.
///
/// # Errors
/// When several have the name, or its record cannot be read.
pub fn snapshot(machine: &Machine, state: &dyn StateRead, by: &SnapshotRef) -> Outcome<Option<GetSnapshotReply>> {
    let Some(record) = snapshot::find_as(state, Some(by), true)? else { return Ok(None) };
    let shown = snapshot::with_volume_name(state, snapshot::shown(&record))?;
    let object_size = machine.map().pools.get(&PoolId(shown.pool)).map_or(0, |pool| pool.object_size);
    let epoch = machine.map().epoch.0;
    Ok(Some(GetSnapshotReply { snapshot: Some(shown), parents: record.parents, object_size, epoch }))
}

/// A snapshot by id, in any phase, and whether it waits only for a fence.
///
/// # Errors
/// When its record cannot be read.
pub fn snapshot_progress(state: &dyn StateRead, id: SnapId) -> Result<Option<(Snapshot, bool)>, Corrupt> {
    Ok(record::snapshot(state, id)?.map(|record| (snapshot::shown(&record), record.unfenced)))
}

/// A snapshot group by id or name.
///
/// # Errors
/// When a record cannot be read.
pub fn snapshot_group(state: &dyn StateRead, by: &SnapshotGroupRef) -> Result<Option<SnapshotGroup>, Corrupt> {
    snapshot::group::find(state, Some(by))
}

/// A page of snapshot groups, ordered by id.
///
/// # Errors
/// When the page token is invalid.
pub fn snapshot_groups(state: &dyn StateRead, request: &ListSnapshotGroupsRequest) -> Outcome<ListSnapshotGroupsReply> {
    snapshot::group::list(state, request)
}

/// A volume group by id or name.
///
/// # Errors
/// When there is none, or a record cannot be read.
pub fn volume_group(state: &dyn StateRead, by: Option<&VolumeGroupRef>) -> Outcome<VolumeGroup> {
    volume_group::required(state, by)
}

/// A page of volume groups, ordered by id.
///
/// # Errors
/// When the page token is invalid.
pub fn volume_groups(state: &dyn StateRead, request: &ListVolumeGroupsRequest) -> Outcome<ListVolumeGroupsReply> {
    volume_group::list(state, request)
}

/// Snapshots in the order of their ids, of one volume or of all, a page at a time.
///
/// # Errors
/// When the token or the volume is unknown.
pub fn snapshots(state: &dyn StateRead, request: &ListSnapshotsRequest) -> Outcome<ListSnapshotsReply> {
    snapshots_of(state, request, None)
}

/// The same, of one owner or of all.
///
/// # Errors
/// When the token or the volume is unknown.
pub fn snapshots_of(
    state: &dyn StateRead,
    request: &ListSnapshotsRequest,
    owner: Option<&str>,
) -> Outcome<ListSnapshotsReply> {
    let volume = match &request.volume {
        None => None,
        // A deleted volume may still have snapshots.
        Some(VolumeRef { by: Some(volume_ref::By::Id(id)) }) => Some(*id),
        by => Some(volume::shown(&volume::required(state, by.as_ref())?).id),
    };
    let asked = (request.page_token.as_str(), request.page_size);
    let (snapshots, next_page_token) = page(state, keys::SNAPSHOTS, asked, |record: SnapshotRecord| {
        let shown = snapshot::shown(&record);
        let hidden = record.retired || shown.phase() == SnapshotPhase::Going;
        let wanted = !hidden && volume.is_none_or(|volume| volume == shown.volume);
        let wanted = wanted && (owner.is_none() || owner == Some(&crate::access::snapshot_owner(state, &shown)?));
        let shown = wanted.then(|| snapshot::with_volume_name(state, shown)).transpose()?;
        Ok(shown.map(|shown| Entry::single(shown.id, shown)))
    })?;
    Ok(ListSnapshotsReply { snapshots, next_page_token })
}

/// Whether a PG serves reads and writes, as far as the map shows.
pub(crate) fn is_active(map: &ClusterMap, pool: &Pool, pg: &PgConfig) -> bool {
    let living = pg.isr.iter().filter(|osd| is_up(map, **osd)).count();
    living >= pool.min_size as usize && pg.primary.is_some_and(|osd| is_up(map, osd))
}

/// Whether a PG has fewer in-sync copies than its pool wants.
pub(crate) fn is_degraded(map: &ClusterMap, pool: &Pool, pg: &PgConfig) -> bool {
    pg.isr.iter().filter(|osd| is_up(map, **osd)).count() < pool.size as usize
}

/// The PGs of a pool.
pub(crate) fn pgs_of(map: &ClusterMap, pool: PoolId) -> impl Iterator<Item = (&PgId, &PgConfig)> {
    map.pgs.range(PgId { pool, index: 0 }..=PgId { pool, index: u32::MAX })
}

/// Every pool with its usage and the state of its PGs.
#[must_use]
pub fn pools(machine: &Machine) -> Vec<PoolStatus> {
    let map = &machine.map;
    let status = |pool: &Pool| {
        let tally = machine.tallies.get(&pool.id).copied().unwrap_or_default();
        let count = |test: &dyn Fn(&PgConfig) -> bool| pgs_of(map, pool.id).filter(|(_, pg)| test(pg)).count() as u32;
        PoolStatus {
            pool: Some(pool.into()),
            volumes: tally.volumes,
            provisioned: tally.provisioned,
            available: machine.allowed(pool).min(available(map, pool)),
            active_pgs: count(&|pg| is_active(map, pool, pg)),
            degraded_pgs: count(&|pg| is_degraded(map, pool, pg)),
            misplaced_pgs: count(&|pg| plan::is_misplaced(map, pool.size, pg)),
            target_pgs: target_pgs(map, pool),
            rules: Some(machine.rules.get(&pool.id).copied().unwrap_or_default()),
            trashed: tally.trashed,
            trashed_bytes: tally.trashed_bytes,
        }
    };
    map.pools.values().map(status).collect()
}

/// Cluster-wide usage totals.
#[must_use]
pub fn usage(machine: &Machine) -> Usage {
    let placed = || machine.map.osds.values().filter(|osd| osd.placed);
    Usage {
        capacity: placed().map(|osd| osd.capacity).sum(),
        used: placed().map(|osd| osd.used).sum(),
        provisioned: machine.tallies.values().map(|tally| tally.provisioned).sum(),
        volumes: machine.tallies.values().map(|tally| tally.volumes).sum(),
    }
}

/// The number of deleted volumes and snapshots that are still freeing space, and the progress of the first `most`.
///
/// # Errors
/// When a record cannot be read.
pub fn deletions(machine: &Machine, state: &dyn StateRead, most: usize) -> Result<(u64, Vec<Deletion>), Corrupt> {
    let all = machine.volumes_in_transit().flat_map(|(volume, fence)| {
        // The snapshots of a volume that is being purged are purged with it.
        let deleting_marks = fence.snapshots.iter().filter(|(_, phase)| **phase == SnapPhase::Going && !fence.purging);
        let parts = deleting_marks.map(|(snapshot, _)| Some(*snapshot)).chain(fence.purging.then_some(None));
        parts.map(move |snapshot| (*volume, fence.pool, snapshot))
    });
    let mut first = Vec::new();
    for (id, pool, snapshot) in all.clone().take(most) {
        let of = record::volume(state, id)?.unwrap_or_default();
        let (what, done) = match snapshot {
            None => (volume::describe_volume(&of), of.purged.len()),
            Some(id) => {
                let joined = record::snapshot(state, id)?.unwrap_or_default().joined;
                (format!("snapshot {} of {}", id.0, volume::describe_volume(&of)), joined.len())
            }
        };
        first.push(Deletion { what, done_pgs: done as u32, pgs: pgs_of(&machine.map, pool).count() as u32 });
    }
    Ok((all.count() as u64, first))
}

/// The fenced networks, each with the nodes in it.
#[must_use]
pub fn network_fences(machine: &Machine) -> Vec<NetworkFence> {
    machine.shown_fences()
}

/// The nodes that `attach` runs on, with the OSDs on the same host.
#[must_use]
pub fn nodes(machine: &Machine) -> Vec<Node> {
    let fenced = machine.fenced();
    let mut osds: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
    for osd in machine.map.osds.values() {
        osds.entry(&osd.location.host).or_default().push(osd.id.0);
    }
    machine
        .nodes
        .values()
        .map(|node| {
            let host = node.location.as_ref().map_or("", |place: &Location| &place.host);
            Node {
                name: node.name.clone(),
                location: node.location.clone(),
                attached_volumes: machine.index.attachments_of(&node.name),
                osds: osds.get(host).cloned().unwrap_or_default(),
                max_volumes: crate::attach::volume_limit(Some(node)),
                addresses: node.addresses.clone(),
                fenced_by: fenced.get(node.name.as_str()).map_or(String::new(), |(network, _)| network.to_string()),
            }
        })
        .collect()
}
