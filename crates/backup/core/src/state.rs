//! The object that lists a family's backups: its name, and its encoding.

use std::fmt;

use cairn_proto::backup::FamilyState;
use cairn_proto::meta::KeyEnvelope;
use prost::Message;

use crate::Error;
use crate::blob::{Keys, compress, decompress};

const MAGIC: &[u8; 8] = b"CAIRNBS1";
const MAX_STATE: usize = 128 << 20;

/// The name of a state object. The highest one is the family's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Generation {
    /// Of the lease under which it was written.
    pub term: u64,
    /// Rises within a lease.
    pub counter: u64,
}

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:016x}", self.term, self.counter)
    }
}

impl Generation {
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let (term, counter) = name.split_once('-')?;
        let parsed =
            Self { term: u64::from_str_radix(term, 16).ok()?, counter: u64::from_str_radix(counter, 16).ok()? };
        (parsed.to_string() == name).then_some(parsed)
    }
}

/// The path is authenticated, so an old state cannot be given a newer name.
pub(crate) fn encode(path: &str, keys: &Keys, envelope: &KeyEnvelope, salt: [u8; 16], state: &FamilyState) -> Vec<u8> {
    let envelope = envelope.encode_to_vec();
    let mut object = [MAGIC.as_slice(), &salt, &(envelope.len() as u32).to_le_bytes(), &envelope].concat();
    let associated = [&object, path.as_bytes()].concat();
    keys.cipher(&salt).seal(&mut object, &associated, &compress(&state.encode_to_vec()));
    object
}

/// A state object whose header has been read.
pub(crate) struct Sealed<'a> {
    path: &'a str,
    pub(crate) envelope: KeyEnvelope,
    salt: [u8; 16],
    header: &'a [u8],
    body: &'a [u8],
}

impl<'a> Sealed<'a> {
    pub(crate) fn parse(path: &'a str, object: &'a [u8]) -> Result<Self, Error> {
        if object.starts_with(&MAGIC[..7]) && object.get(7).is_some_and(|version| (b'2'..=b'9').contains(version)) {
            return Err(Error::Format(path.to_owned()));
        }
        let parse = || {
            let (salt, rest) = object.strip_prefix(MAGIC)?.split_first_chunk()?;
            let (len, rest) = rest.split_first_chunk()?;
            let (envelope, body) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
            let header = &object[..object.len() - body.len()];
            Some(Self { path, envelope: KeyEnvelope::decode(envelope).ok()?, salt: *salt, header, body })
        };
        parse().ok_or_else(|| Error::damaged(path, "has a damaged header"))
    }

    pub(crate) fn open(&self, keys: &Keys) -> Result<FamilyState, Error> {
        let associated = [self.header, self.path.as_bytes()].concat();
        let packed = keys.cipher(&self.salt).open(self.header.len() as u64, &associated, self.body);
        let state = packed.and_then(|packed| FamilyState::decode(decompress(packed, MAX_STATE)?.as_slice()).ok());
        let is_valid = |state: &FamilyState| {
            (1..=16 << 20).contains(&state.chunk_bytes)
                && (1..=65_536).contains(&state.page_chunks)
                && state.backups.iter().all(|manifest| manifest.info.is_some())
        };
        state.filter(is_valid).ok_or_else(|| Error::damaged(self.path, "is damaged"))
    }
}
