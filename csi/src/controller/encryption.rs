//! The data keys of a new volume, for a StorageClass with the parameter `encryption`.

use cairn_keys::Provider;
use cairn_proto::meta;
use cairn_types::SnapId;

use super::calls::{Calls, Outcome};
use super::snapshots::by_id;
use crate::error::CsiError;
use crate::keys::{EncryptionError, KeySource};

/// Checks a volume that has the requested name already.
pub(super) fn check_existing(asked: Option<Provider>, volume: &meta::Volume) -> Outcome<()> {
    let differs = match (asked.is_some(), volume.key_id != 0) {
        (true, false) => "it is not encrypted",
        (false, true) => "it is encrypted",
        _ => return Ok(()),
    };
    Err(CsiError::Taken { name: volume.name.clone(), differs: differs.to_owned() })
}

impl Calls {
    /// `key_id` and `envelopes` for `CreateVolumeV2`.
    pub(super) async fn new_keys(
        &self,
        keys: &KeySource,
        asked: Option<Provider>,
        content: Option<&meta::Snapshot>,
    ) -> Outcome<(u64, Vec<meta::KeyEnvelope>)> {
        let (provider, source) = match (asked, content.filter(|snapshot| snapshot.key_id != 0)) {
            (None, None) => return Ok((0, Vec::new())),
            (None, Some(_)) => return Err(EncryptionError::PlainCopy.into()),
            (Some(provider), None) => (provider, None),
            (Some(provider), Some(snapshot)) => {
                let request = meta::GetSnapshotRequest { snapshot: Some(by_id(SnapId(snapshot.id))) };
                (provider, Some(self.meta.get_snapshot(request).await?))
            }
        };
        let wrapped = keys.store().await?.for_new_volume(&self.meta, provider, source.as_ref()).await;
        Ok(wrapped.map_err(EncryptionError::from)?)
    }
}
