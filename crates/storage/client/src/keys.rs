//! Matches data keys to the layers of an encrypted volume or snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairn_cipher::{Cipher, KeyId, Keyring};
use cairn_client_core::Ciphers;
use cairn_proto::meta;
use cairn_types::VolumeId;

/// What a session needs to read and write a volume that may be encrypted. The default suits one that is not.
///
/// It is valid for the volume's location and parents at the time. Make a new one after a pool move or a rekey.
#[derive(Clone, Debug, Default)]
pub struct Keys(pub(crate) Ciphers);

/// A keyring lacks the key of one layer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{subject} is encrypted, and its data key {id} was not supplied")]
#[non_exhaustive]
pub struct MissingKey {
    /// The volume or snapshot, as a noun phrase.
    pub subject: String,
    /// The key that is needed.
    pub id: KeyId,
}

type Layers = Vec<(VolumeId, KeyId)>;

fn layers(own: VolumeId, key_id: u64, parents: &[meta::Parent]) -> Layers {
    let parents = parents.iter().map(|parent| (VolumeId(parent.volume), KeyId(parent.key_id)));
    parents.chain([(own, KeyId(key_id))]).collect()
}

impl Keys {
    /// For a volume as an attach reply describes it.
    ///
    /// # Errors
    /// [`MissingKey`].
    pub fn of_volume(volume: &meta::Volume, keyring: &Keyring) -> Result<Self, MissingKey> {
        Self::of_layers(layers(volume.data_id(), volume.key_id, &volume.parents), keyring)
            .map_err(|id| MissingKey { subject: format!("volume `{}`", volume.name), id })
    }

    /// For a snapshot.
    ///
    /// # Errors
    /// [`MissingKey`].
    pub fn of_snapshot(reply: &meta::GetSnapshotReply, keyring: &Keyring) -> Result<Self, MissingKey> {
        let Some(snapshot) = &reply.snapshot else { return Ok(Self::default()) };
        Self::of_layers(layers(snapshot.data_id(), snapshot.key_id, &reply.parents), keyring)
            .map_err(|id| MissingKey { subject: format!("snapshot `{}`", snapshot.name), id })
    }

    /// For flattening or moving a volume without its key. Reads return ciphertext, and only copy-up and discard are safe.
    /// `None` if the layers have different keys, so that ciphertext cannot be copied between them.
    #[must_use]
    pub fn for_copy_up(volume: &meta::Volume) -> Option<Self> {
        let layers = layers(volume.data_id(), volume.key_id, &volume.parents);
        if layers.iter().any(|(_, id)| id.0 != volume.key_id) {
            return None;
        }
        let encrypted = layers.into_iter().filter(|(_, id)| *id != KeyId::NONE);
        Some(Self(Ciphers(encrypted.map(|(layer, _)| (layer, None)).collect())))
    }

    fn of_layers(layers: Layers, keyring: &Keyring) -> Result<Self, KeyId> {
        if layers.iter().all(|(_, id)| *id == KeyId::NONE) {
            return Ok(Self::default());
        }
        let mut expanded: BTreeMap<KeyId, Option<Arc<Cipher>>> = BTreeMap::from([(KeyId::NONE, None)]);
        let mut ciphers = Ciphers::default();
        for (layer, id) in layers {
            let cipher = match expanded.get(&id) {
                Some(cipher) => cipher.clone(),
                None => Some(Arc::new(Cipher::new(keyring.get(id).ok_or(id)?))),
            };
            expanded.insert(id, cipher.clone());
            ciphers.0.insert(layer, cipher);
        }
        Ok(Self(ciphers))
    }
}

#[cfg(test)]
mod tests {
    use cairn_cipher::DataKey;

    use super::*;

    fn clone_of(own: KeyId, parent: KeyId) -> meta::Volume {
        let parents = vec![meta::Parent { volume: 1, key_id: parent.0, ..meta::Parent::default() }];
        meta::Volume { id: 2, name: "db".into(), key_id: own.0, parents, ..meta::Volume::default() }
    }

    fn encrypted_layers(keys: &Keys) -> Vec<(u64, bool)> {
        keys.0.0.iter().map(|(layer, cipher)| (layer.0, cipher.is_some())).collect()
    }

    #[test]
    fn every_encrypted_layer_needs_its_key() {
        let [old, new] = [1, 2].map(|byte| DataKey::from_bytes(&[byte; 64]).unwrap());
        let keyring = Keyring::from_iter([new.clone()]);
        let of_plain = Keys::of_volume(&clone_of(new.id(), KeyId::NONE), &keyring).unwrap();
        assert_eq!(encrypted_layers(&of_plain), [(1, false), (2, true)]);
        let missing = Keys::of_volume(&clone_of(new.id(), old.id()), &keyring).unwrap_err().to_string();
        assert_eq!(missing, format!("volume `db` is encrypted, and its data key {} was not supplied", old.id()));
        assert!(!Keys::of_volume(&clone_of(KeyId::NONE, KeyId::NONE), &keyring).unwrap().0.is_for_encrypted());
    }

    #[test]
    fn ciphertext_is_copied_only_between_layers_with_the_same_key() {
        let layers =
            |own, parent| Keys::for_copy_up(&clone_of(KeyId(own), KeyId(parent))).map(|keys| encrypted_layers(&keys));
        assert_eq!(layers(7, 7), Some(vec![(1, false), (2, false)]));
        assert_eq!(layers(0, 0), Some(vec![]));
        assert_eq!([layers(7, 0), layers(7, 8)], [None, None]);
    }
}
