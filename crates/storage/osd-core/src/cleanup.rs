//! Background deletion work per pool: volumes to purge and snapshots being deleted. It is extracted once per map, because
//! every primary checks it at each step.

use std::collections::{BTreeMap, BTreeSet};

use cairn_types::map::{ClusterMap, SnapPhase};
use cairn_types::{PoolId, SnapId, VolumeId};

/// The deletion work of one pool.
#[derive(Debug, Default)]
pub(crate) struct PoolCleanup {
    /// Deleted volumes whose objects must be removed.
    pub(crate) purging: BTreeSet<VolumeId>,
    /// Snapshots being deleted, of volumes that remain.
    pub(crate) deleting: BTreeMap<VolumeId, BTreeSet<SnapId>>,
}

/// The deletion work of all pools that have any.
#[derive(Debug, Default)]
pub(crate) struct Cleanup(BTreeMap<PoolId, PoolCleanup>);

impl Cleanup {
    /// Extracts the work from a map.
    pub(crate) fn of(map: &ClusterMap) -> Self {
        let mut cleanup = BTreeMap::<PoolId, PoolCleanup>::new();
        for (volume, fence) in &map.volumes {
            if fence.purging {
                cleanup.entry(fence.pool).or_default().purging.insert(*volume);
                continue;
            }
            for (id, _) in fence.snapshots.iter().filter(|(_, phase)| **phase == SnapPhase::Going) {
                cleanup.entry(fence.pool).or_default().deleting.entry(*volume).or_default().insert(*id);
            }
        }
        Self(cleanup)
    }

    /// The work of one pool; `None` if it has none.
    pub(crate) fn for_pool(&self, pool: PoolId) -> Option<&PoolCleanup> {
        self.0.get(&pool)
    }
}

#[cfg(test)]
mod tests {
    use cairn_types::map::VolumeFence;

    use super::*;

    #[test]
    fn a_pool_without_work_has_no_chores() {
        let fence = |pool, purging, phases: &[(u64, SnapPhase)]| VolumeFence {
            pool: PoolId(pool),
            purging,
            snapshots: phases.iter().map(|(id, phase)| (SnapId(*id), *phase)).collect(),
            ..VolumeFence::default()
        };
        let map = ClusterMap {
            volumes: BTreeMap::from([
                (VolumeId(1), fence(1, false, &[(4, SnapPhase::Ready), (5, SnapPhase::Taking)])),
                (VolumeId(2), fence(2, false, &[(6, SnapPhase::Going), (7, SnapPhase::Ready), (8, SnapPhase::Going)])),
                (VolumeId(3), fence(2, true, &[(9, SnapPhase::Going)])),
            ]),
            ..ClusterMap::default()
        };
        let cleanup = Cleanup::of(&map);
        assert!(cleanup.for_pool(PoolId(1)).is_none());
        let work = cleanup.for_pool(PoolId(2)).expect("two of its volumes are at work");
        assert_eq!(work.purging, BTreeSet::from([VolumeId(3)]));
        assert_eq!(work.deleting, BTreeMap::from([(VolumeId(2), BTreeSet::from([SnapId(6), SnapId(8)]))]));
    }
}
