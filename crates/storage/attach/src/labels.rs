//! The metric labels of this node's volumes. Unlike the records, they can be read without waiting for the disk.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use cairn_proto::claim::Claim;
use cairn_proto::meta;
use cairn_types::VolumeId;

use crate::record::Records;

/// What identifies a volume to its users.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct VolumeLabels {
    /// The volume's name.
    pub volume: String,
    /// Its pool's name.
    pub pool: String,
    /// The namespace of its claim; empty without a claim.
    pub namespace: String,
    /// The name of its claim; empty without a claim.
    pub pvc: String,
}

impl From<&meta::Volume> for VolumeLabels {
    fn from(volume: &meta::Volume) -> Self {
        let (namespace, pvc) = Claim::of(&volume.labels).map_or(("", ""), |claim| (claim.namespace, claim.name));
        Self {
            volume: volume.name.clone(),
            pool: volume.pool_name.clone(),
            namespace: namespace.into(),
            pvc: pvc.into(),
        }
    }
}

/// The labels of each volume that has a record, and whether that record has an endpoint.
#[derive(Default)]
pub(crate) struct LabelTable(Mutex<BTreeMap<VolumeId, (VolumeLabels, bool)>>);

impl LabelTable {
    fn table(&self) -> MutexGuard<'_, BTreeMap<VolumeId, (VolumeLabels, bool)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds and removes volumes to match the records. A new one has only the name from its record.
    pub(crate) fn follow(&self, records: &Records) {
        let mut table = self.table();
        table.retain(|volume, _| records.contains_key(volume));
        for (volume, record) in records {
            let named = || (VolumeLabels { volume: record.name.clone(), ..VolumeLabels::default() }, false);
            table.entry(*volume).or_insert_with(named).1 = record.endpoint.is_some();
        }
    }

    /// Does nothing if the volume has no record.
    pub(crate) fn set(&self, volume: VolumeId, labels: VolumeLabels) {
        self.table().entry(volume).and_modify(|(known, _)| *known = labels);
    }

    pub(crate) fn exported(&self) -> Vec<(VolumeId, VolumeLabels)> {
        let table = self.table();
        table
            .iter()
            .filter(|(_, (_, exported))| *exported)
            .map(|(volume, (labels, _))| (*volume, labels.clone()))
            .collect()
    }
}
