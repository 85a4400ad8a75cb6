//! Adjusts a state that was restored from a backup, and restarts its PGs.
//!
//! A backup is older than the disks. Epochs, incarnations, generations and ids issued since must not be reused, so all these
//! counters jump ahead. The backup's in-sync sets may be outdated too, and their members may lack acknowledged writes. So no
//! PG has a primary until every OSD in the backup has registered and reported the configuration of each PG that its disk has
//! seen. Configurations are totally ordered, so the newest reported one was the last in force. It may name OSDs that are
//! newer than the backup; they are awaited like the others, and readmitted under their ids. So every member that was in sync
//! has either reported or been declared lost. `layers` handles data written above snapshots that the backup does not know.
//!
//! All attachments are dropped, because another node may have taken a volume over and written to it since the backup.

mod layers;

use std::collections::BTreeSet;

use bytes::Bytes;
use cairn_proto::meta::{
    ClusterRecord, KvRecord, MemberRecord, MembersRecord, OsdRecord, Pg, PgMemory, RegisterOsdRequest, Restoring,
    VolumeRecord,
};
use cairn_types::map::{PgConfig, Pool};
use cairn_types::{ConfVersion, Incarnation, OsdId, PgId};
use prost::Message;

use crate::machine::{ApplyCtx, Machine};
use crate::pg::elect;
use crate::pool::MAX_PGS;
use crate::refusal::Corrupt;
use crate::{keys, record};

/// How far counters jump: more than any cluster counts between a backup and its loss.
const COUNTER_JUMP: u64 = 1 << 32;
/// The same for the 32-bit ids of pools and OSDs.
const SMALL_COUNTER_JUMP: u32 = 1 << 12;

/// Parameters of a restore.
#[derive(Clone, Debug, Default)]
pub struct Restoration {
    /// The initial members.
    pub members: Vec<(u64, String)>,
    /// The id of the new lineage.
    pub lineage: [u8; 16],
    /// The OSDs that must report their PG configurations; see [`awaited`].
    pub awaited: Vec<u32>,
    /// The OSDs that are permanently lost.
    pub lost: Vec<u32>,
}

/// Whether a record contains the lineage. The lineage is derived from the rest of the state, so such records are written last.
#[must_use]
pub fn has_lineage(key: &[u8]) -> bool {
    key == keys::MEMBERS
}

/// Records that a restored state has even where the backup has none.
#[must_use]
pub fn needed() -> Vec<(Bytes, Bytes)> {
    vec![(Bytes::from_static(keys::KV), Bytes::from(crate::kv::empty_record().encode_to_vec()))]
}

/// The OSD's id, if this is the record of an OSD that must report after the restore.
///
/// # Errors
/// When it cannot be read.
pub fn awaited(key: &[u8], value: &[u8]) -> Result<Option<u32>, Corrupt> {
    if !key.starts_with(keys::OSDS) {
        return Ok(None);
    }
    let osd: OsdRecord = record::decode(key, value)?;
    Ok(osd.osd.map(|osd| osd.id))
}

/// Converts a record of a backup into its restored form.
///
/// # Errors
/// When it cannot be read.
pub fn transform(restoration: &Restoration, key: &[u8], value: &Bytes) -> Result<Bytes, Corrupt> {
    let kind = key.get(..1).unwrap_or_default();
    let transformed = match kind {
        _ if key == keys::CLUSTER => {
            let mut cluster: ClusterRecord = record::decode(key, value)?;
            cluster.epoch += COUNTER_JUMP;
            cluster.next_volume += COUNTER_JUMP;
            // Above every snapshot context, including that of a volume that never had a snapshot.
            cluster.next_snapshot = cluster.next_snapshot.max(1) + COUNTER_JUMP;
            cluster.next_pool += SMALL_COUNTER_JUMP;
            cluster.osds_after_backup = cluster.next_osd;
            cluster.next_osd += SMALL_COUNTER_JUMP;
            let (awaited, lost) = (restoration.awaited.clone(), restoration.lost.clone());
            cluster.lost_with_state.clone_from(&lost);
            cluster.restoring = (!awaited.is_empty()).then_some(Restoring { awaited, lost });
            cluster.encode_to_vec()
        }
        _ if key == keys::MEMBERS => {
            let old: MembersRecord = record::decode(key, value)?;
            restored_members(restoration, &old).encode_to_vec()
        }
        _ if key == keys::KV => {
            let mut kv: KvRecord = record::decode(key, value)?;
            kv.revision += COUNTER_JUMP as i64;
            // Clients that watch or read from a revision issued after the backup must start over.
            kv.compacted = kv.revision;
            kv.encode_to_vec()
        }
        keys::OSDS => {
            let mut osd: OsdRecord = record::decode(key, value)?;
            osd.suspicions.clear();
            if let Some(osd) = &mut osd.osd {
                // All earlier incarnations are dead.
                osd.incarnation += COUNTER_JUMP;
                osd.dead_through = osd.incarnation;
                osd.up = false;
            }
            osd.encode_to_vec()
        }
        keys::PGS => {
            let mut pg: Pg = record::decode(key, value)?;
            pg.primary = None;
            pg.encode_to_vec()
        }
        keys::VOLUMES => {
            let mut volume: VolumeRecord = record::decode(key, value)?;
            volume.next_generation += COUNTER_JUMP;
            let shown = volume.volume.get_or_insert_default();
            // A volume created since an earlier restore may have no context yet, but its id includes that restore's jump.
            let number = shown.data_id().0;
            shown.snap_context = shown.snap_context.max(number - number % COUNTER_JUMP) + COUNTER_JUMP;
            shown.attachments.clear();
            volume.least_context = shown.snap_context;
            // Drop publications too: the volume may have left that node, so it must be published again.
            volume.publications.clear();
            volume.encode_to_vec()
        }
        _ => return Ok(value.clone()),
    };
    Ok(transformed.into())
}

fn restored_members(restoration: &Restoration, old: &MembersRecord) -> MembersRecord {
    let member =
        |(id, address): &(u64, String)| MemberRecord { id: *id, address: address.clone(), ..Default::default() };
    let mut members: Vec<MemberRecord> = restoration.members.iter().map(member).collect();
    members.sort_by_key(|m| m.id);
    let genesis: Vec<u64> = members.iter().map(|m| m.id).collect();
    let next_id = genesis.last().map_or(1, |last| last + 1).max(old.next_id);
    let lineage = restoration.lineage.to_vec().into();
    MembersRecord { members, next_id, genesis, lineage, leaving: Vec::new() }
}

impl Machine {
    /// The OSDs that still have to report after a restore.
    #[must_use]
    pub fn awaited_osds(&self) -> Vec<OsdId> {
        let Some(restoring) = &self.cluster.restoring else { return Vec::new() };
        let named = self.map.pgs.values().flat_map(|pg| &pg.isr);
        let newer = named.filter(|osd| !self.map.osds.contains_key(osd) && !restoring.lost.contains(&osd.0));
        let awaited: BTreeSet<OsdId> = restoring.awaited.iter().copied().map(OsdId).chain(newer.copied()).collect();
        awaited.into_iter().collect()
    }

    /// Whether a disk that the map does not know got its id after the backup. It is then readmitted under that id.
    pub(crate) fn is_newer_than_backup(&self, request: &RegisterOsdRequest) -> bool {
        let from = self.cluster.osds_after_backup;
        let ours = request.cluster[..] == self.map.cluster.as_bytes()[..];
        from != 0 && ours && request.id.is_some_and(|id| (from..from.saturating_add(SMALL_COUNTER_JUMP)).contains(&id))
    }

    /// The incarnation after which such a disk continues, above any that it ever had.
    pub(crate) fn incarnation_floor(last_incarnation: u64) -> Incarnation {
        Incarnation(last_incarnation.saturating_add(COUNTER_JUMP))
    }

    /// Until all OSDs have reported, a PG keeps its known configuration and has no primary.
    pub(crate) fn held_back(&self, id: PgId, next: PgConfig) -> PgConfig {
        match self.map.pgs.get(&id).filter(|_| self.cluster.restoring.is_some()) {
            Some(known) => PgConfig { up: next.up, primary: None, ..known.clone() },
            None => next,
        }
    }

    /// Records the PG configurations that a registering OSD reports. After the last OSD, the PGs restart.
    pub(crate) fn record_pg_configs_on_disk(&mut self, ctx: &mut ApplyCtx<'_>, osd: OsdId, memories: &[PgMemory]) {
        let Some(restoring) = self.cluster.restoring.as_mut() else { return };
        restoring.awaited.retain(|awaited| *awaited != osd.0);
        for memory in memories {
            let id: PgId = memory.pg.unwrap_or_default().into();
            self.recreate_split_pg(ctx, id, memory);
            let Some(known) = self.map.pgs.get(&id).filter(|known| memory.c > known.c.0) else { continue };
            let isr: Vec<OsdId> = memory.isr.iter().copied().map(OsdId).collect();
            let newer =
                PgConfig { c: ConfVersion(memory.c), acting: isr.clone(), isr, backfill: Vec::new(), ..known.clone() };
            self.put_pg(ctx, id, newer);
        }
        if self.awaited_osds().is_empty() {
            self.restart_pgs(ctx);
        }
    }

    /// Recreates a PG that was split off after the backup as soon as one disk reports it. No other PG has its objects.
    fn recreate_split_pg(&mut self, ctx: &mut ApplyCtx<'_>, id: PgId, memory: &PgMemory) {
        let Some(pool) = self.map.pools.get(&id.pool).filter(|_| id.index < MAX_PGS).cloned() else { return };
        let Some(born) = memory.born.filter(|_| !self.map.pgs.contains_key(&id)) else { return };
        let pg_target = (id.index + 1).next_power_of_two().max(pool.pg_target);
        self.write_pool(ctx, Pool { pg_target, ..pool });
        self.put_pg(ctx, id, PgConfig { born: Some(born.into()), ..PgConfig::default() });
    }

    /// Adds PGs that no disk reports but that must have existed, because later splits exist. No other PG has their objects,
    /// so no OSD may serve those as if they had never been written.
    fn keep_places_of_lost_halves(&mut self, ctx: &mut ApplyCtx<'_>, restoring: &Restoring) {
        let mut lost: Vec<OsdId> = restoring.lost.iter().copied().map(OsdId).collect();
        if lost.is_empty() {
            // Its data was on disks that no report mentions.
            lost.push(OsdId(u32::MAX));
        }
        let pools: Vec<Pool> = self.map.pools.values().cloned().collect();
        for pool in pools {
            let id = |index| PgId { pool: pool.id, index };
            let last = self.map.pgs.range(id(0)..=id(u32::MAX)).next_back().map_or(0, |(id, _)| id.index);
            for index in pool.pg_count..(last + 1).next_power_of_two() / 2 {
                if !self.map.pgs.contains_key(&id(index)) {
                    self.put_pg(ctx, id(index), PgConfig { isr: lost.clone(), ..PgConfig::default() });
                }
            }
        }
    }

    /// Checks a change that drops OSDs which were lost together with the metadata. If they are enough to have formed an
    /// in-sync set of their own since the backup, they may have had writes that no other OSD knows of.
    pub(crate) fn check_lost(&self, now: &PgConfig, min_size: u32, next: PgConfig) -> Result<PgConfig, String> {
        let lost = &self.cluster.lost_with_state;
        let without = now.isr.iter().find(|osd| !next.isr.contains(osd) && lost.contains(&osd.0));
        match without.filter(|_| (next.isr.len() as u32) < min_size && lost.len() as u32 >= min_size) {
            Some(osd) => Err(format!(
                "{osd} was lost with the metadata and {} others: together they may have newer writes than anybody else",
                lost.len() - 1
            )),
            None => Ok(next),
        }
    }

    /// Stops waiting for an OSD that will never return.
    pub(crate) fn stop_awaiting(&mut self, ctx: &mut ApplyCtx<'_>, osd: OsdId) {
        if self.cluster.restoring.is_some() {
            self.cluster.lost_with_state.push(osd.0);
        }
        self.record_pg_configs_on_disk(ctx, osd, &[]);
    }

    fn restart_pgs(&mut self, ctx: &mut ApplyCtx<'_>) {
        let restoring = self.cluster.restoring.take().unwrap_or_default();
        self.update_pg_counts(ctx);
        self.keep_places_of_lost_halves(ctx, &restoring);
        self.update_pg_counts(ctx);
        let pgs: Vec<(PgId, PgConfig)> = self.map.pgs.iter().map(|(id, pg)| (*id, pg.clone())).collect();
        for (id, pg) in pgs.into_iter().filter(|(_, pg)| !pg.isr.is_empty()) {
            // Never reuse a configuration version that was issued after the backup.
            let c = ConfVersion(pg.c.0 + COUNTER_JUMP);
            let mut next = PgConfig { c, interval: c, acting: pg.isr.clone(), backfill: Vec::new(), ..pg };
            next.primary = elect(&self.map, &next, None);
            self.put_pg(ctx, id, next);
        }
        // The split-off PGs that only the disks knew.
        self.place_pgs(ctx);
    }
}
