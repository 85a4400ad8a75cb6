//! The `secret` provider: numbered wrapping keys from a key file or a Kubernetes Secret, and AES-256-GCM.
//!
//! `KeyEnvelope.wrapped` is the format byte, a random 12-byte nonce, the encrypted data key, and the 16-byte tag. The associated
//! data is `cairn key envelope`, the format byte, the key id (8 bytes) and the version (4 bytes), both big-endian.
//! `KeyEnvelope.wrapping_key` is a fingerprint, which tells one file's `key-1` from another's.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use cairn_cipher::{DataKey, KeyId};
use cairn_proto::meta::KeyEnvelope;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};
use ring::digest::{Context, SHA256};
use ring::rand::{SecureRandom, SystemRandom};
use zeroize::Zeroizing;

use crate::KeyError;
use crate::entries::{self, Entries};

pub(crate) const NAME: &str = "secret";
pub(crate) const KEY_LEN: usize = 32;
const FORMAT: u8 = 1;

pub(crate) fn random<const N: usize>() -> Result<Zeroizing<[u8; N]>, KeyError> {
    let mut bytes = Zeroizing::new([0; N]);
    SystemRandom::new().fill(bytes.as_mut_slice()).map_err(|_| KeyError::Random)?;
    Ok(bytes)
}

struct WrappingKey(Zeroizing<[u8; KEY_LEN]>);

impl WrappingKey {
    fn parse(version: u32, text: &str) -> Result<Self, String> {
        let bad = |what: &str| {
            format!("`key-{version}` {what}; a key is 32 random bytes in base64 (openssl rand -base64 32)")
        };
        let bytes =
            Zeroizing::new(STANDARD_NO_PAD.decode(text.trim_end_matches('=')).map_err(|_| bad("is not base64"))?);
        let key = bytes.as_slice().try_into().map_err(|_| bad(&format!("has {} bytes", bytes.len())))?;
        Ok(Self(Zeroizing::new(key)))
    }

    fn cipher(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, self.0.as_slice()).expect("the key has 256 bits"))
    }

    fn fingerprint(&self) -> String {
        let mut hash = Context::new(&SHA256);
        hash.update(b"cairn wrapping key id");
        hash.update(self.0.as_slice());
        format!("{:08x}", u32::from_be_bytes(*hash.finish().as_ref().first_chunk().expect("a digest has 32 bytes")))
    }
}

fn associated_data(id: KeyId, version: u32) -> Aad<Vec<u8>> {
    Aad::from([b"cairn key envelope".as_slice(), &[FORMAT], &id.0.to_be_bytes(), &version.to_be_bytes()].concat())
}

/// The `key-N` entries. There may be none.
pub(crate) struct WrappingKeys {
    keys: BTreeMap<u32, WrappingKey>,
    /// The version that wraps new envelopes. `None` only without keys.
    current: Option<u32>,
}

impl WrappingKeys {
    pub(crate) fn parse(entries: &Entries) -> Result<Self, String> {
        let keys = entries.keys().map(|(version, text)| Ok((version, WrappingKey::parse(version, text)?)));
        let keys: BTreeMap<u32, WrappingKey> = keys.collect::<Result<_, String>>()?;
        let Some(text) = entries.get("current") else {
            return Ok(Self { current: keys.keys().next_back().copied(), keys });
        };
        match entries::version(text.strip_prefix("key-").unwrap_or(text)) {
            Some(version) if keys.contains_key(&version) => Ok(Self { keys, current: Some(version) }),
            Some(version) => {
                Err(format!("`current` names `key-{version}`, which is missing; add it or remove `current`"))
            }
            None => Err("`current` is not the number of a key; write for example current=2".to_owned()),
        }
    }

    pub(crate) fn current(&self) -> Option<u32> {
        self.current
    }

    pub(crate) fn wrap(&self, key: &DataKey, origin: &str) -> Result<KeyEnvelope, KeyError> {
        let missing = "provider `secret` needs a wrapping key; add `key-1` with 32 random bytes in base64";
        let version = self.current.ok_or_else(|| KeyError::invalid(origin, missing))?;
        let (wrapping, nonce) = (&self.keys[&version], *random::<NONCE_LEN>()?);
        let mut sealed = *key.expose();
        let tag = wrapping
            .cipher()
            .seal_in_place_separate_tag(
                Nonce::assume_unique_for_key(nonce),
                associated_data(key.id(), version),
                &mut sealed,
            )
            .expect("a data key is far below the length limit of GCM");
        Ok(KeyEnvelope {
            key_id: key.id().0,
            provider: NAME.to_owned(),
            wrapping_key: wrapping.fingerprint(),
            version,
            wrapped: [[FORMAT].as_slice(), &nonce, &sealed, tag.as_ref()].concat().into(),
        })
    }

    pub(crate) fn unwrap(&self, envelope: &KeyEnvelope, origin: &str) -> Result<DataKey, KeyError> {
        let (id, version) = (KeyId(envelope.key_id), envelope.version);
        let bad = |problem: &str| KeyError::BadEnvelope { id, problem: problem.to_owned() };
        let damaged = || bad("is damaged; a metadata backup may have an intact one");
        let (format, rest) = envelope.wrapped.split_first().ok_or_else(damaged)?;
        if *format != FORMAT {
            return Err(bad(&format!(
                "has format {format}, and this release reads format {FORMAT}; upgrade Cairn here"
            )));
        }
        let parts =
            rest.split_first_chunk::<NONCE_LEN>().filter(|(_, sealed)| sealed.len() == DataKey::LEN + MAX_TAG_LEN);
        let (nonce, sealed) = parts.ok_or_else(damaged)?;
        let missing = || KeyError::MissingVersion { origin: origin.to_owned(), version, id };
        let wrapping = self.keys.get(&version).ok_or_else(missing)?;
        let mut buffer = Zeroizing::new(sealed.to_vec());
        let nonce = Nonce::assume_unique_for_key(*nonce);
        match wrapping.cipher().open_in_place(nonce, associated_data(id, version), buffer.as_mut_slice()) {
            Ok(plain) => DataKey::from_bytes(plain).ok_or_else(damaged),
            Err(_) if wrapping.fingerprint() == envelope.wrapping_key => Err(damaged()),
            Err(_) => Err(KeyError::WrongKey { wrapping_key: format!("`key-{version}` of {origin}"), id }),
        }
    }
}
