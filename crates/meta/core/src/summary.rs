//! A summary of the cluster's state, for metrics. It only reads.

use cairn_proto::meta::{PoolStatus, Volume, VolumeRecord};
use cairn_types::OsdId;
use cairn_types::map::Pool;

use crate::machine::Machine;
use crate::pg::is_up;
use crate::query::{self, is_active, is_degraded, pgs_of};
use crate::refusal::Corrupt;
use crate::state::StateRead;
use crate::{capacity, keys, plan, record};

/// OSDs, pools and data movement at one moment.
#[derive(Clone, Debug)]
pub struct Summary {
    /// All OSDs, by id.
    pub osds: Vec<OsdSummary>,
    /// All pools, by id.
    pub pools: Vec<PoolSummary>,
    /// PGs that are being recovered or moved.
    pub moving_pgs: u64,
    /// Estimated bytes that backfills have yet to copy.
    pub moving_bytes: u64,
}

/// One OSD.
#[derive(Clone, Debug)]
pub struct OsdSummary {
    /// Its id.
    pub id: OsdId,
    /// Its host.
    pub host: String,
    /// Its device class.
    pub device_class: String,
    /// Whether it is up.
    pub up: bool,
    /// Whether placement uses it.
    pub placed: bool,
    /// Used bytes, as last reported.
    pub used: u64,
    /// Its size in bytes.
    pub capacity: u64,
}

/// One pool.
#[derive(Clone, Debug)]
pub struct PoolSummary {
    /// Its name.
    pub name: String,
    /// What `ListPools` reports.
    pub status: PoolStatus,
    /// Bytes of volume data that can still be written. Unlike `status.available`, it ignores quotas.
    pub free: u64,
    /// Used bytes of the OSDs that it may use. OSDs do not report their use by pool.
    pub raw_used: u64,
    /// Total bytes of those OSDs.
    pub raw_capacity: u64,
    /// The number of its PGs in each state. A PG counts in the first state that applies.
    pub pgs: [(&'static str, u64); 4],
    /// Scrubs of either depth.
    pub light_scrubs: ScrubSummary,
    /// Scrubs that read the data.
    pub deep_scrubs: ScrubSummary,
}

/// The last scrubs of a pool's PGs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubSummary {
    /// When the oldest of them ended, in seconds since 1970.
    pub oldest_s: Option<u64>,
    /// PGs that have had none.
    pub never: u64,
}

impl ScrubSummary {
    fn add(&mut self, ended_s: u64) {
        match ended_s {
            0 => self.never += 1,
            _ => self.oldest_s = Some(self.oldest_s.map_or(ended_s, |oldest| oldest.min(ended_s))),
        }
    }
}

/// Summarizes the map. The cost is linear in the number of PGs.
#[must_use]
pub fn cluster(machine: &Machine) -> Summary {
    let map = machine.map();
    let osds = map.osds.values().map(|osd| OsdSummary {
        id: osd.id,
        host: osd.location.host.clone(),
        device_class: osd.device_class.clone(),
        up: is_up(map, osd.id),
        placed: osd.placed,
        used: osd.used,
        capacity: osd.capacity,
    });
    let pools = map.pools.values().zip(query::pools(machine)).map(|(one, status)| pool(machine, one, status));
    let moves = plan::moves(map);
    Summary {
        osds: osds.collect(),
        pools: pools.collect(),
        moving_pgs: moves.len() as u64,
        moving_bytes: plan::bytes(&moves),
    }
}

fn pool(machine: &Machine, pool: &Pool, status: PoolStatus) -> PoolSummary {
    let map = machine.map();
    let mut pgs = ["inactive", "degraded", "misplaced", "clean"].map(|state| (state, 0));
    let (mut light_scrubs, mut deep_scrubs) = (ScrubSummary::default(), ScrubSummary::default());
    for (id, pg) in pgs_of(map, pool.id) {
        let applies = [!is_active(map, pool, pg), is_degraded(map, pool, pg), plan::is_misplaced(map, pool.size, pg)];
        pgs[applies.iter().position(|applies| *applies).unwrap_or(applies.len())].1 += 1;
        let (light_s, deep_s) = machine.scrubs.last_ended(*id);
        light_scrubs.add(light_s);
        deep_scrubs.add(deep_s);
    }
    PoolSummary {
        name: pool.name.clone(),
        status,
        free: capacity::available(map, pool),
        raw_used: capacity::candidates(map, pool).map(|osd| osd.used).sum(),
        raw_capacity: capacity::candidates(map, pool).map(|osd| osd.capacity).sum(),
        pgs,
        light_scrubs,
        deep_scrubs,
    }
}

/// Visits the first `limit` volumes that are neither deleted nor in the trash. Returns whether there are more.
///
/// # Errors
/// When a record cannot be read.
pub fn each_volume(state: &dyn StateRead, limit: usize, mut visit: impl FnMut(Volume)) -> Result<bool, Corrupt> {
    let mut found = 0;
    record::each(state, keys::VOLUMES, keys::VOLUMES, &mut |_, record: VolumeRecord| {
        let is_live = !record.deleting && !record.retired;
        if let Some(volume) = record.volume.filter(|volume| is_live && volume.trashed.is_none()) {
            found += 1;
            if found <= limit {
                visit(volume);
            }
        }
        Ok(found <= limit)
    })?;
    Ok(found > limit)
}

#[cfg(test)]
mod tests {
    use cairn_proto::meta::Trashed;
    use cairn_types::VolumeId;

    use super::*;
    use crate::state::{MemoryState, Overlay};

    #[test]
    fn the_limit_counts_only_live_volumes() {
        let empty = MemoryState::default();
        let mut state = Overlay::new(&empty);
        for id in 1..=5 {
            let volume = Some(Volume { id, trashed: (id == 2).then(Trashed::default), ..Volume::default() });
            let record = VolumeRecord { volume, deleting: id == 3, ..VolumeRecord::default() };
            record::store(&mut state, keys::volume(VolumeId(id)), &record);
        }
        let visited = |limit| {
            let mut ids = Vec::new();
            (each_volume(&state, limit, |volume| ids.push(volume.id)).unwrap(), ids)
        };
        assert_eq!([visited(2), visited(3)], [(true, vec![1, 4]), (false, vec![1, 4, 5])]);
    }

    #[test]
    fn a_pg_without_a_scrub_is_not_the_oldest() {
        let mut scrubs = ScrubSummary::default();
        [9, 0, 7].into_iter().for_each(|ended_s| scrubs.add(ended_s));
        assert_eq!(scrubs, ScrubSummary { oldest_s: Some(7), never: 1 });
    }
}
