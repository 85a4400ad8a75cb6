//! Encrypted volumes, in some runs: the real cipher under keys that follow from their ids, so that no KMS is needed.

use std::sync::Arc;

use cairn_cipher::{Cipher, DataKey};
use cairn_client_core::Ciphers;
use cairn_osd_core::Transaction;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::{CreateVolumeRequest, CreateVolumeV2Request, KeyEnvelope, Parent};
use cairn_types::id::mix;
use cairn_types::map::ClusterMap;
use cairn_types::peer::RunContent;
use cairn_types::{BLOCK_SIZE, VolumeId};

use crate::check::{Check, Violation};
use crate::history::value_of;
use crate::meta::MetaHost;
use crate::world::World;

/// The ids of the keys of a volume's or snapshot's encrypted layers.
pub(crate) fn key_ids(own: u64, parents: &[Parent]) -> impl Iterator<Item = u64> + '_ {
    parents.iter().map(|parent| parent.key_id).chain([own]).filter(|id| *id != 0)
}

pub(crate) fn envelope(key_id: u64) -> KeyEnvelope {
    let wrapped = key_id.to_be_bytes().to_vec().into();
    KeyEnvelope { key_id, provider: "secret".into(), wrapping_key: "simulated".into(), version: 1, wrapped }
}

/// Creates a volume with its own key, or with `key_id` 0 as its source is. `inherited` has the keys of the source's layers.
pub(crate) fn creation(volume: CreateVolumeRequest, key_id: u64, inherited: impl Iterator<Item = u64>) -> Payload {
    if key_id == 0 {
        return Payload::CreateVolume(volume);
    }
    let envelopes = inherited.chain([key_id]).map(envelope).collect();
    Payload::CreateVolumeV2(CreateVolumeV2Request { volume: Some(volume), key_id, envelopes, ..Default::default() })
}

/// The ciphers of a session.
pub(crate) fn ciphers(volume: VolumeId, key_id: u64, parents: &[Parent]) -> Ciphers {
    if key_id == 0 {
        return Ciphers::default();
    }
    let cipher = |id: u64| {
        let bytes: Vec<u8> = (0..8).flat_map(|word| mix(mix(id) ^ word).to_le_bytes()).collect();
        Arc::new(Cipher::new(&DataKey::from_bytes(&bytes).expect("8 words are a key")))
    };
    let layers = parents.iter().map(|parent| (VolumeId(parent.volume), parent.key_id)).chain([(volume, key_id)]);
    Ciphers(layers.map(|(layer, id)| (layer, (id != 0).then(|| cipher(id)))).collect())
}

/// Every block that a client writes repeats one value, which ciphertext never does.
pub(crate) fn check_ciphertext(map: &ClusterMap, volume: VolumeId, data: &[u8], place: &str) -> Result<(), Violation> {
    if !map.volumes.get(&volume).is_some_and(|fence| fence.encrypted) {
        return Ok(());
    }
    match data.chunks(BLOCK_SIZE as usize).find_map(value_of) {
        Some(value) => {
            Err(Violation::new(Check::Encryption, format!("{place} has value {value} of {volume} in plaintext")))
        }
        None => Ok(()),
    }
}

/// Checks what an OSD stores: its own and replicated entries, and what recovery, repair and joins copy.
pub(crate) fn check_transaction(map: &ClusterMap, transaction: &Transaction) -> Result<(), Violation> {
    for logged in &transaction.append {
        check_ciphertext(map, logged.entry.volume(), &logged.data, "a log entry")?;
    }
    for (object, runs) in &transaction.content {
        for run in runs {
            if let RunContent::Data { data, .. } = &run.content {
                check_ciphertext(map, object.volume, data, "a disk")?;
            }
        }
    }
    Ok(())
}

impl World {
    pub(crate) fn check_envelopes(&mut self) {
        if self.profile.encrypts
            && let Some((volume, key_id)) = self.metas.iter().find_map(MetaHost::missing_envelope)
        {
            self.fail(Check::Encryption, |_| format!("{volume} has no envelope for its key {key_id}"));
        }
    }
}
