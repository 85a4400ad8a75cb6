//! Which fences the operator made. They are kept in a ConfigMap, because a Node object can be deleted while it is fenced.
//!
//! A fence is recorded before it is made and forgotten after it is lifted, so no restart leaves one without an owner.

use std::collections::BTreeMap;

use cairn_proto::meta::NetworkFence;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::PostParams;
use serde::{Deserialize, Serialize};

use crate::Error;

const CONFIG_MAP: &str = "cairn-operator-fences";

/// The fences of one node; stored as JSON under the node's name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Record {
    /// The node's boot ID when it was fenced.
    pub(super) boot_id: String,
    /// By network: the fence's creation time in the metadata service, once it has been seen there.
    pub(super) fences: BTreeMap<String, Option<u64>>,
}

impl Record {
    pub(super) fn networks(&self) -> Vec<String> {
        self.fences.keys().cloned().collect()
    }
}

/// Records by node name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Records(pub(super) BTreeMap<String, Record>);

impl Records {
    /// Adds those of `networks` that are not fenced yet. The others belong to an administrator or are already recorded.
    pub(super) fn claim(&mut self, node: &str, boot_id: &str, networks: &[String], existing: &[NetworkFence]) {
        for network in networks.iter().filter(|network| existing.iter().all(|fence| fence.cidr != **network)) {
            self.0.entry(node.to_owned()).or_default().fences.insert(network.clone(), None);
        }
        // A node that is lost again before its fence was lifted may have rebooted in between.
        if let Some(record) = self.0.get_mut(node).filter(|_| !boot_id.is_empty()) {
            boot_id.clone_into(&mut record.boot_id);
        }
    }

    /// Forgets fences that do not exist, and those that an administrator has lifted and made again.
    pub(super) fn sync(&mut self, existing: &[NetworkFence]) {
        self.0.retain(|_, record| {
            record.fences.retain(|network, since_s| {
                let fence = existing.iter().find(|fence| fence.cidr == *network);
                fence.is_some_and(|fence| *since_s.get_or_insert(fence.since_s) == fence.since_s)
            });
            !record.fences.is_empty()
        });
    }

    /// An entry that cannot be read is dropped; its fence is then left to the administrator.
    fn decode(data: &BTreeMap<String, String>) -> Self {
        let decode = |(node, text): (&String, &String)| {
            let record = serde_json::from_str(text);
            let record = record.inspect_err(|error| {
                tracing::warn!(
                    node, %error,
                    "ignoring an unreadable fence record in the operator's ConfigMap; the operator will not lift this fence"
                );
            });
            Some((node.clone(), record.ok()?))
        };
        Self(data.iter().filter_map(decode).collect())
    }

    fn encode(&self) -> BTreeMap<String, String> {
        let encode = |record| serde_json::to_string(record).expect("a record is plain data");
        self.0.iter().map(|(node, record)| (node.clone(), encode(record))).collect()
    }
}

/// The ConfigMap, as this leader last read or wrote it.
pub(super) struct RecordStore {
    api: Api<ConfigMap>,
    cached: Option<(ConfigMap, Records)>,
}

impl RecordStore {
    pub(super) fn new(api: Api<ConfigMap>) -> Self {
        Self { api, cached: None }
    }

    pub(super) async fn load(&mut self) -> Result<Records, Error> {
        if let Some((_, records)) = &self.cached {
            return Ok(records.clone());
        }
        let object = self.api.get_opt(CONFIG_MAP).await?.unwrap_or_default();
        let records = object.data.as_ref().map(Records::decode).unwrap_or_default();
        self.cached = Some((object, records.clone()));
        Ok(records)
    }

    /// Fails if the ConfigMap has changed since it was loaded. After a failure the next `load` reads it again.
    pub(super) async fn save(&mut self, records: &Records) -> Result<(), Error> {
        if self.cached.as_ref().is_some_and(|(_, stored)| stored == records) {
            return Ok(());
        }
        let mut object = self.cached.take().map(|(object, _)| object).unwrap_or_default();
        object.data = Some(records.encode());
        let written = match object.metadata.name.replace(CONFIG_MAP.to_owned()) {
            Some(_) => self.api.replace(CONFIG_MAP, &PostParams::default(), &object).await?,
            None => self.api.create(&PostParams::default(), &object).await?,
        };
        self.cached = Some((written, records.clone()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NETWORK: &str = "10.0.0.7/32";

    fn fence(since_s: u64) -> [NetworkFence; 1] {
        [NetworkFence { cidr: NETWORK.to_owned(), since_s, nodes: Vec::new() }]
    }

    fn claimed(existing: &[NetworkFence]) -> Records {
        let mut records = Records::default();
        records.claim("n", "boot", &[NETWORK.to_owned()], existing);
        records
    }

    #[test]
    fn an_administrators_fence_is_never_claimed() {
        assert_eq!(claimed(&fence(5)), Records::default());
    }

    #[test]
    fn a_restart_between_record_and_fence_leaves_nothing_and_one_after_the_fence_keeps_it() {
        let (mut before, mut after) = (claimed(&[]), Records::decode(&claimed(&[]).encode()));
        before.sync(&[]);
        after.sync(&fence(5));
        assert_eq!(before, Records::default());
        assert_eq!(after.encode()["n"], r#"{"bootId":"boot","fences":{"10.0.0.7/32":5}}"#);
    }

    #[test]
    fn a_fence_that_was_lifted_and_made_again_is_the_administrators() {
        let mut records = claimed(&[]);
        records.sync(&fence(5));
        records.sync(&fence(9));
        assert_eq!(records, Records::default());
    }

    #[test]
    fn a_second_loss_records_the_second_boot() {
        let mut records = claimed(&[]);
        records.claim("n", "second", &[NETWORK.to_owned()], &fence(5));
        assert_eq!(records.0["n"].boot_id, "second");
    }

    #[test]
    fn an_unreadable_entry_does_not_hide_the_others() {
        let mut data = claimed(&[]).encode();
        data.insert("edited".to_owned(), "{".to_owned());
        assert_eq!(Records::decode(&data), claimed(&[]));
    }
}
