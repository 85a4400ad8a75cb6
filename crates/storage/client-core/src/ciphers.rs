//! Which cipher each layer of a volume has, and encryption of the pieces that are written and read.
//!
//! Checksums cover ciphertext, so OSDs verify, scrub and repair without keys. Absent and zero blocks are not encrypted.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use cairn_cipher::Cipher;
use cairn_types::io::{BlockState, ReadData};
use cairn_types::{BLOCK_SIZE, ObjectId, VolumeId};

use crate::op::Config;
use crate::planted::{Bug, planted};

/// The cipher of a volume and of each of its parents, by the id that OSDs know. `None`: that layer's bytes pass unchanged.
///
/// The default is for a volume that is not encrypted. OSDs refuse the data of an encrypted one to such a session.
#[derive(Clone, Debug, Default)]
pub struct Ciphers(pub BTreeMap<VolumeId, Option<Arc<Cipher>>>);

impl Ciphers {
    /// Whether the session tells OSDs that it knows the volume to be encrypted.
    #[must_use]
    pub fn is_for_encrypted(&self) -> bool {
        !self.0.is_empty()
    }

    fn of(&self, volume: VolumeId) -> Option<&Cipher> {
        self.0.get(&volume)?.as_deref()
    }
}

impl Config {
    /// False if the ciphers were made for other layers, for example before the volume moved.
    pub(crate) fn ciphers_match(&self) -> bool {
        let mut layers = self.parents.iter().map(|parent| parent.volume).chain([self.volume]);
        !self.ciphers.is_for_encrypted() || layers.all(|layer| self.ciphers.0.contains_key(&layer))
    }

    /// The bytes to store for whole blocks at `offset` in an object.
    pub(crate) fn encrypt(&self, object: ObjectId, offset: u32, data: Bytes) -> Bytes {
        let Some(cipher) = self.ciphers.of(object.volume) else { return data };
        let mut data = BytesMut::from(data);
        cipher.encrypt(self.block_number(object, offset), &mut data);
        data.freeze()
    }

    /// The content of verified blocks that were read at `offset` in an object of the volume or of a parent.
    pub(crate) fn decrypt(&self, object: ObjectId, offset: u32, read: ReadData) -> ReadData {
        let layer = if planted(Bug::ChildKeyOnParent) { self.volume } else { object.volume };
        let Some(cipher) = self.ciphers.of(layer) else { return read };
        let mut data = BytesMut::from(read.data);
        let blocks = data.chunks_mut(BLOCK_SIZE as usize).zip(&read.blocks);
        for (number, (block, state)) in (self.block_number(object, offset)..).zip(blocks) {
            if matches!(state, BlockState::Data { .. }) || planted(Bug::DecryptZeros) {
                cipher.decrypt(number, block);
            }
        }
        ReadData { data: data.freeze(), blocks: read.blocks }
    }

    fn block_number(&self, object: ObjectId, offset: u32) -> u64 {
        (object.index * u64::from(self.object_size) + u64::from(offset)) / u64::from(BLOCK_SIZE)
    }
}
