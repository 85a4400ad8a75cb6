//! The cluster map: which OSDs store which data. Each version of it is an epoch, committed through Raft.
//!
//! The map is a plain value. Placement reads it as a pure function; OSDs and clients follow it by watch.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::peer::LogPoint;
use crate::security::{Principal, Security};
use crate::volume::VolumeLimits;
use crate::{
    ClusterVersion, ConfVersion, Epoch, Feature, Generation, Incarnation, OsdId, PgId, PoolId, SnapId, VolumeId,
};

/// What OSDs and clients need to locate data and to reject stale requests.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ClusterMap {
    /// Increases with every change.
    pub epoch: Epoch,
    /// The cluster's id. It never changes.
    pub cluster: Uuid,
    /// The lowest data-path protocol version that is still allowed.
    pub min_protocol: u16,
    /// All OSDs that exist, dead ones too until they are removed.
    pub osds: BTreeMap<OsdId, Osd>,
    /// All pools, by id.
    pub pools: BTreeMap<PoolId, Pool>,
    /// The configuration of every PG of every pool.
    pub pgs: BTreeMap<PgId, PgConfig>,
    /// The fencing state of each volume. A volume without attachments has no valid generations.
    pub volumes: BTreeMap<VolumeId, VolumeFence>,
    /// Cluster-wide settings.
    pub settings: Settings,
    /// Gates new formats and behaviour; see [`Self::allows`].
    #[serde(default)]
    pub cluster_version: ClusterVersion,
    /// Whether connections need TLS, and which certificates are revoked.
    #[serde(default, skip_serializing_if = "Security::is_off")]
    pub security: Security,
}

/// Cluster-wide settings for data movement. Each maintenance flag disables one automatic action until it is unset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// An OSD that stays down stays in placement.
    pub noout: bool,
    /// A PG that has all its copies stays where it is.
    pub norebalance: bool,
    /// An OSD that joins stays out of placement.
    pub noin: bool,
    /// The balancer makes no exceptions by itself.
    pub nobalance: bool,
    /// A pool that has too few PGs for its OSDs keeps them.
    pub noautoscale: bool,
    /// After this many seconds a down OSD is taken out of placement.
    pub down_out_s: u32,
    /// Maximum number of concurrent backfills to one OSD, and from one primary. PGs that have all their copies and are only
    /// being moved get half of this limit.
    pub backfills: u32,
    /// Recovery and rebalancing are throttled when client latency exceeds this many milliseconds.
    pub client_latency_ms: u32,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            noout: false,
            norebalance: false,
            noin: false,
            nobalance: false,
            noautoscale: false,
            down_out_s: 600,
            backfills: 8,
            client_latency_ms: 20,
        }
    }
}

impl Settings {
    /// The backfill limit per OSD. `urgent` selects the limit for PGs that lack a copy.
    #[must_use]
    pub fn fills(&self, urgent: bool) -> u32 {
        if urgent { self.backfills.max(1) } else { (self.backfills / 2).max(1) }
    }

    /// The names of the flags that are set, as the CLI spells them.
    #[must_use]
    pub fn flags(&self) -> Vec<&'static str> {
        let all = [
            (self.noout, "noout"),
            (self.norebalance, "norebalance"),
            (self.noin, "noin"),
            (self.nobalance, "nobalance"),
            (self.noautoscale, "noautoscale"),
        ];
        all.into_iter().filter(|(set, _)| *set).map(|(_, word)| word).collect()
    }
}

/// An OSD's entry in the map.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Osd {
    /// The OSD's id.
    pub id: OsdId,
    /// The identity written on its disk (I16).
    pub uuid: Uuid,
    /// The currently registered incarnation.
    pub incarnation: Incarnation,
    /// The highest incarnation proven dead: it exited, or a later one registered.
    pub dead_through: Incarnation,
    /// Listen addresses, `unix:/path` or `tcp:address:port`. A peer connects to the first one that it can use.
    pub addresses: Vec<String>,
    /// Serving, as far as is known.
    pub up: bool,
    /// Whether the OSD is in placement. If it is out, its data moves to other OSDs.
    pub placed: bool,
    /// Placement weight, 1.0 = 1 TiB, in 1/65536.
    pub weight: u32,
    /// Its position in the failure-domain tree.
    pub location: Location,
    /// "ssd", "hdd", "nvme", ...; pools may ask for one.
    pub device_class: String,
    /// Capacity in bytes.
    pub capacity: u64,
    /// Bytes used, as of its last report.
    pub used: u64,
    /// The newest epoch it has durably acknowledged.
    pub acked_epoch: Epoch,
}

/// Weight of an OSD of 1 TiB.
pub const WEIGHT_ONE: u32 = 1 << 16;

/// The place of an OSD in the failure-domain tree root > zone > rack > host > osd.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Location {
    /// Zone name. The default is "default".
    pub zone: String,
    /// Rack name. The default is "default".
    pub rack: String,
    /// Host name.
    pub host: String,
}

/// The level at which two replicas of one object must differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum FailureDomain {
    /// Different daemons are enough: survives a disk, not a machine.
    Osd,
    /// Different machines: the default.
    Host,
    /// Different racks.
    Rack,
    /// Different zones.
    Zone,
}

impl FailureDomain {
    /// The name used in the CLI and in class parameters.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Osd => "osd",
            Self::Host => "host",
            Self::Rack => "rack",
            Self::Zone => "zone",
        }
    }
}

impl std::str::FromStr for FailureDomain {
    type Err = UnknownFailureDomain;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "osd" => Ok(Self::Osd),
            "host" => Ok(Self::Host),
            "rack" => Ok(Self::Rack),
            "zone" => Ok(Self::Zone),
            other => Err(UnknownFailureDomain(other.to_owned())),
        }
    }
}

/// A string that does not name a failure domain.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a failure domain; use one of osd, host, rack, zone")]
pub struct UnknownFailureDomain(pub String);

/// A pool: redundancy and placement shared by many volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// The pool's id.
    pub id: PoolId,
    /// Unique within the cluster.
    pub name: String,
    /// Copies of each object.
    pub size: u32,
    /// Minimum number of in-sync copies that a PG needs to serve I/O.
    pub min_size: u32,
    /// Where copies must differ.
    pub failure_domain: FailureDomain,
    /// Only OSDs of this class, if any is named.
    pub device_class: Option<String>,
    /// Bytes per object, a power of two.
    pub object_size: u32,
    /// PGs, a power of two; splits only double it.
    pub pg_count: u32,
    /// Target for `pg_count`. While it is larger, each PG splits in two when it is ready. `pg_count` doubles once all have split.
    pub pg_target: u32,
}

impl Pool {
    /// Whether a PG split is in progress.
    #[must_use]
    pub fn is_splitting(&self) -> bool {
        self.pg_target > self.pg_count
    }

    /// The number of PGs after the current split completes.
    #[must_use]
    pub fn next_pg_count(&self) -> u32 {
        if self.is_splitting() { self.pg_count * 2 } else { self.pg_count }
    }
}

/// The membership of one PG. It changes only by compare-and-swap in Raft.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PgConfig {
    /// The version of this configuration.
    pub c: ConfVersion,
    /// The `c` at which the present primary's interval began. A request is refused as stale only when it knows
    /// an older interval (I7).
    pub interval: ConfVersion,
    /// The one member that orders writes. None: no member of the in-sync set is up.
    pub primary: Option<OsdId>,
    /// The in-sync set: every member has every acknowledged write.
    pub isr: Vec<OsdId>,
    /// The in-sync set and the members catching up by log or dirty extents: these receive every write.
    pub acting: Vec<OsdId>,
    /// Members that are being backfilled.
    pub backfill: Vec<OsdId>,
    /// The OSDs that placement selects for the PG.
    pub up: Vec<OsdId>,
    /// The PG's origin, if it was split off another PG. It is kept permanently.
    pub born: Option<Born>,
    /// Set after every in-sync member was lost and the PG was restarted from what remained. The log of that configuration's
    /// in-sync set continues from this point, and earlier copies are no longer valid.
    pub anew: Option<LogPoint>,
    /// Complete but out-of-date copies, newest last. They are the fallback if every in-sync member is lost.
    pub older: Vec<OlderCopy>,
}

/// A copy of a PG that used to be in sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct OlderCopy {
    /// The OSD that stores the copy.
    pub osd: OsdId,
    /// Unix time in seconds. The copy lacks the writes made since then.
    pub until_s: u64,
}

/// The origin of a PG that was split off a parent. At the split, the parent had no uncommitted entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Born {
    /// The index of the parent PG, in the same pool.
    pub from: u32,
    /// The first configuration of both after the split.
    pub c: ConfVersion,
    /// The end of the log at the split: everything through it is committed, and on every in-sync member.
    pub at: LogPoint,
}

/// The per-volume state that OSDs check requests against.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeFence {
    /// The pool that holds its objects.
    pub pool: PoolId,
    /// Requests carry one of these or are refused (I8).
    pub generations: BTreeSet<Generation>,
    /// The subset that may only read.
    pub read_only: BTreeSet<Generation>,
    /// The volume is deleted: primaries remove its objects and report each PG purged.
    pub purging: bool,
    /// Its snapshots, including those that are being created or deleted.
    pub snapshots: BTreeMap<SnapId, SnapPhase>,
    /// The minimum snapshot context for writers of a shared volume. It stays even if its snapshot is deleted before a writer
    /// learns of it: otherwise that writer's data would land in a lower layer, hidden by the other writers' data.
    pub context: SnapId,
    /// I/O limits that attached nodes enforce. OSDs ignore them.
    pub limits: VolumeLimits,
    /// The exclusively attached node should migrate the volume to another pool. OSDs ignore this.
    pub moving: bool,
    /// Its data is ciphertext. OSDs refuse reads and writes of a client that does not know this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,
    /// The tenant or backup program that owns it. This and the next two fields are empty while security is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Principal>,
    /// The principal that may use each generation. A program that attached in plaintext has no entry.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub principals: BTreeMap<Generation, Principal>,
    /// The snapshots that a clone reads from, and that its attached clients may therefore read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parents: Vec<(VolumeId, SnapId)>,
}

/// The lifecycle phase of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum SnapPhase {
    /// Attached nodes are completing in-flight writes. Their later writes use the snapshot's context.
    Taking,
    /// Quiescing, for a group snapshot or a shared volume. Each attached node completes its in-flight writes and starts no
    /// new ones until this phase ends.
    Halting,
    /// The snapshot contains all writes acknowledged before it. No client writes with an older context any more.
    Ready,
    /// Deleting, on request or because creation failed. The layers before and after it are being merged.
    Going,
}

impl VolumeFence {
    /// The minimum snapshot context of any writer.
    #[must_use]
    pub fn oldest_context(&self) -> SnapId {
        let ready = self.snapshots.iter().rev().find(|(_, phase)| **phase == SnapPhase::Ready);
        ready.map_or(SnapId(0), |(id, _)| *id).max(self.context)
    }

    /// The newest existing or pending snapshot at or before `through`, or 0 if there is none.
    #[must_use]
    pub fn newest_through(&self, through: SnapId) -> SnapId {
        let mut older = self.snapshots.range(..=through).rev();
        older.find(|(_, phase)| **phase != SnapPhase::Going).map_or(SnapId(0), |(id, _)| *id)
    }

    /// The layers that an object may have below a view, lowest first: what was written before the first snapshot, and
    /// what was written after each of them.
    pub fn layers_below(&self, view: SnapId) -> impl Iterator<Item = SnapId> + '_ {
        std::iter::once(SnapId(0)).chain(self.snapshots.range(..view).map(|(id, _)| *id))
    }
}

impl ClusterMap {
    /// Whether the upgrade that enables `feature` is finalized.
    #[must_use]
    pub fn allows(&self, feature: Feature) -> bool {
        self.cluster_version.allows(feature)
    }

    /// The configuration of the PG that an object lies in, with its id.
    ///
    /// `None` when the pool is unknown at this epoch.
    #[must_use]
    pub fn pg_of(&self, pool: PoolId, hash: u64) -> Option<(PgId, &PgConfig)> {
        let of = |count| {
            let pg = PgId { pool, index: pg_index(hash, count) };
            self.pgs.get(&pg).map(|config| (pg, config))
        };
        let pool = self.pools.get(&pool)?;
        // Until the child PG exists, its objects are still in the parent.
        of(pool.next_pg_count()).or_else(|| of(pool.pg_count))
    }

    /// The modulus of this PG: it stores the objects whose hash modulo this value equals the PG's index.
    #[must_use]
    pub fn parts(&self, pg: PgId) -> u32 {
        let Some(pool) = self.pools.get(&pg.pool) else { return 1 };
        let half = PgId { index: pg.index + pool.pg_count, ..pg };
        let is_split = pg.index >= pool.pg_count || self.pgs.contains_key(&half);
        if is_split { pool.next_pg_count() } else { pool.pg_count }
    }

    /// Whether an OSD is both down and out of placement, so the cluster no longer relies on its disk.
    #[must_use]
    pub fn is_gone(&self, osd: OsdId) -> bool {
        self.osds.get(&osd).is_none_or(|osd| !osd.placed && (!osd.up || osd.incarnation <= osd.dead_through))
    }

    /// Whether this incarnation of an OSD is proven dead.
    #[must_use]
    pub fn is_dead(&self, osd: OsdId, incarnation: Incarnation) -> bool {
        self.osds.get(&osd).is_none_or(|o| incarnation <= o.dead_through)
    }
}

/// The PG of a hash: its low bits, so that doubling `pg_count` splits each PG in two.
#[must_use]
pub fn pg_index(hash: u64, pg_count: u32) -> u32 {
    assert!(pg_count.is_power_of_two());
    (hash & u64::from(pg_count - 1)) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubling_the_pgs_splits_each_in_two() {
        for hash in [0u64, 7, 0xdead_beef, u64::MAX] {
            let coarse = pg_index(hash, 16);
            let fine = pg_index(hash, 32);
            assert_eq!(fine % 16, coarse);
        }
    }

    #[test]
    fn an_unknown_failure_domain_names_the_choices() {
        let error = "node".parse::<FailureDomain>().unwrap_err();
        assert_eq!(error.to_string(), "`node` is not a failure domain; use one of osd, host, rack, zone");
    }
}
