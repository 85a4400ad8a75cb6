//! In-memory indexes for frequent queries that would otherwise scan all PGs or volumes. `writes` keeps them consistent with
//! the map, and they are rebuilt when the state is opened.

use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::meta::VolumeRecord;
use cairn_types::map::{PgConfig, SnapPhase, VolumeFence};
use cairn_types::{OsdId, PgId, VolumeId};

use crate::machine::Machine;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Index {
    pgs: BTreeMap<OsdId, BTreeSet<PgId>>,
    in_transit: BTreeSet<VolumeId>,
    /// The number of attachments of each node.
    attachments: BTreeMap<String, u64>,
}

impl Index {
    pub(crate) fn note_pg(&mut self, id: PgId, before: Option<&PgConfig>, now: &PgConfig) {
        for osd in before.into_iter().flat_map(members) {
            if self.pgs.get_mut(osd).is_some_and(|pgs| pgs.remove(&id) && pgs.is_empty()) {
                self.pgs.remove(osd);
            }
        }
        for osd in members(now) {
            self.pgs.entry(*osd).or_default().insert(id);
        }
    }

    pub(crate) fn note_fence(&mut self, id: VolumeId, now: Option<&VolumeFence>) {
        match now.is_some_and(|fence| fence.purging || fence.snapshots.values().any(|phase| *phase != SnapPhase::Ready))
        {
            true => self.in_transit.insert(id),
            false => self.in_transit.remove(&id),
        };
    }

    /// Counts a record's attachments in (1) or out (-1).
    pub(crate) fn count_attachments(&mut self, record: &VolumeRecord, by: i64) {
        for attachment in record.volume.iter().flat_map(|volume| &volume.attachments) {
            match self.attachments_of(&attachment.node).saturating_add_signed(by) {
                0 => self.attachments.remove(&attachment.node),
                count => self.attachments.insert(attachment.node.clone(), count),
            };
        }
    }

    pub(crate) fn attachments_of(&self, node: &str) -> u64 {
        self.attachments.get(node).copied().unwrap_or(0)
    }
}

fn members(pg: &PgConfig) -> impl Iterator<Item = &OsdId> {
    pg.isr.iter().chain(&pg.acting).chain(&pg.backfill)
}

impl Machine {
    /// Volumes that are being purged, or have a snapshot that is being taken or deleted.
    pub fn volumes_in_transit(&self) -> impl Iterator<Item = (&VolumeId, &VolumeFence)> + Clone {
        self.index.in_transit.iter().filter_map(|id| self.map.volumes.get_key_value(id))
    }

    /// Whether two machines have equal indexes. Always true for a machine and one that is opened on its state.
    #[must_use]
    pub fn is_indexed_as(&self, other: &Self) -> bool {
        self.index == other.index
    }

    /// The PGs of which an OSD is a member: in sync, catching up, or backfilling.
    pub(crate) fn pgs_on(&self, osd: OsdId) -> impl Iterator<Item = (&PgId, &PgConfig)> {
        self.index.pgs.get(&osd).into_iter().flatten().map(|id| (id, &self.map.pgs[id]))
    }
}
