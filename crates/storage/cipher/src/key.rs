//! Data keys and their public ids.

use std::collections::BTreeMap;
use std::fmt;

use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

/// Names a data key without revealing it: the first 64 bits of a hash of the key. It is part of the stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub u64);

impl KeyId {
    /// The value of a `key_id` field for data that is not encrypted. No key has this id.
    pub const NONE: Self = Self(0);
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The key that encrypts a volume's blocks. Its memory is overwritten when it is dropped, and `Debug` prints only its id.
#[derive(Clone)]
pub struct DataKey(Zeroizing<[u8; Self::LEN]>);

impl DataKey {
    /// Length in bytes: one AES-256 key for the data, then one for the tweak.
    pub const LEN: usize = 64;

    /// `None` unless there are exactly [`Self::LEN`] bytes.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Some(Self(Zeroizing::new(bytes.try_into().ok()?)))
    }

    /// The secret itself.
    #[must_use]
    pub fn expose(&self) -> &[u8; Self::LEN] {
        &self.0
    }

    /// Its public id.
    #[must_use]
    pub fn id(&self) -> KeyId {
        let digest = Sha256::new().chain_update(b"cairn data key id").chain_update(self.expose()).finalize();
        let first = digest.first_chunk().expect("a digest has 32 bytes");
        KeyId(u64::from_be_bytes(*first).max(1))
    }
}

impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DataKey({})", self.id())
    }
}

/// Data keys by id.
#[derive(Clone, Debug, Default)]
pub struct Keyring(BTreeMap<KeyId, DataKey>);

impl Keyring {
    /// The most keys that one volume can need: its own, and one for each parent of itself or of its snapshots.
    pub const MAX_KEYS: usize = 128;

    /// Adds a key.
    pub fn insert(&mut self, key: DataKey) {
        self.0.insert(key.id(), key);
    }

    /// The key with this id.
    #[must_use]
    pub fn get(&self, id: KeyId) -> Option<&DataKey> {
        self.0.get(&id)
    }

    /// The keys in the order of their ids.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &DataKey> {
        self.0.values()
    }

    /// Whether it has no key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl FromIterator<DataKey> for Keyring {
    fn from_iter<I: IntoIterator<Item = DataKey>>(keys: I) -> Self {
        Self(keys.into_iter().map(|key| (key.id(), key)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_is_stable_and_is_all_that_is_printed() {
        let key = DataKey::from_bytes(&[b'k'; 64]).unwrap();
        // printf 'cairn data key id%s' "$(printf 'k%.0s' $(seq 64))" | sha256sum
        assert_eq!(key.id().to_string(), "3c380abc134cbd2b");
        let keyring = Keyring::from_iter([key]);
        assert!(
            !format!("{keyring:?}").contains("107, 107")
                && format!("{keyring:?}").contains("DataKey(3c380abc134cbd2b)")
        );
        assert!(DataKey::from_bytes(&[0; 63]).is_none() && DataKey::from_bytes(&[0; 65]).is_none());
    }
}
