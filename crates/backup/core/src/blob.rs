//! Blobs, the unit of a pack: how they are named, compressed, encrypted and referred to.

use std::cell::RefCell;
use std::fmt;

use cairn_cipher::DataKey;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use zeroize::Zeroizing;

/// The most bytes of a blob's content. Only the root of a very large backup comes near it.
pub(crate) const MAX_CONTENT: usize = 1 << 30;
pub(crate) const TAG_LEN: usize = 16;
const STORED: u8 = 0;
const ZSTD: u8 = 1;
/// Level 3 stores databases 5 % smaller, at half the speed.
const LEVEL: i32 = 1;

/// The first 128 bits of the keyed BLAKE3 of a blob's content.
pub(crate) type Hash = [u8; 16];

/// The family's sequence number when the pack was begun, and 96 random bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PackId(pub(crate) [u8; 16]);

impl PackId {
    pub(crate) fn sequence(self) -> u32 {
        u32::from_be_bytes(*self.0.first_chunk().expect("an id has 16 bytes"))
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    pub(crate) fn parse(name: &str) -> Option<Self> {
        u128::from_str_radix(name, 16).ok().map(|id| Self(id.to_be_bytes())).filter(|id| id.to_string() == name)
    }
}

impl fmt::Display for PackId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// What a blob contains, and where it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BlobRef {
    pub(crate) pack: PackId,
    pub(crate) offset: u32,
    /// As stored.
    pub(crate) len: u32,
    pub(crate) hash: Hash,
}

impl BlobRef {
    pub(crate) const LEN: usize = 40;

    pub(crate) fn encode(&self) -> Vec<u8> {
        [self.pack.0.as_slice(), &self.offset.to_le_bytes(), &self.len.to_le_bytes(), &self.hash].concat()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (pack, rest) = bytes.split_first_chunk()?;
        let (offset, rest) = rest.split_first_chunk()?;
        let (len, hash) = rest.split_first_chunk()?;
        let (offset, len) = (u32::from_le_bytes(*offset), u32::from_le_bytes(*len));
        Some(Self { pack: PackId(*pack), offset, len, hash: hash.try_into().ok()? })
    }

    pub(crate) fn end(&self) -> u64 {
        u64::from(self.offset) + u64::from(self.len)
    }
}

/// The keys of one family.
pub(crate) struct Keys {
    pub(crate) master: DataKey,
    hash: Zeroizing<[u8; 32]>,
    objects: Zeroizing<[u8; 32]>,
}

impl Keys {
    pub(crate) fn new(master: DataKey) -> Self {
        let derive = |context| Zeroizing::new(blake3::derive_key(context, master.expose()));
        Self { hash: derive("cairn backup 1 hash"), objects: derive("cairn backup 1 objects"), master }
    }

    pub(crate) fn hash(&self, content: &[u8]) -> Hash {
        *blake3::keyed_hash(&self.hash, content).as_bytes().first_chunk().expect("a hash has 32 bytes")
    }

    /// The cipher of the object with this random id. Every object has its own, so offsets can serve as nonces.
    pub(crate) fn cipher(&self, id: &[u8; 16]) -> Cipher {
        let key = Zeroizing::new(*blake3::keyed_hash(&self.objects, id).as_bytes());
        Cipher(LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key.as_slice()).expect("the key has 256 bits")))
    }
}

pub(crate) struct Cipher(LessSafeKey);

fn nonce(offset: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..8].copy_from_slice(&offset.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

impl Cipher {
    /// Appends the ciphertext and the tag to an object.
    pub(crate) fn seal(&self, object: &mut Vec<u8>, associated: &[u8], plain: &[u8]) {
        let offset = object.len();
        object.extend_from_slice(plain);
        let tag = self.0.seal_in_place_separate_tag(nonce(offset as u64), Aad::from(associated), &mut object[offset..]);
        object.extend_from_slice(tag.expect("a blob is far below the limit of AES-GCM").as_ref());
    }

    /// `None` unless `sealed` is what was written at this offset.
    pub(crate) fn open(&self, offset: u64, associated: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let mut plain = sealed.to_vec();
        let len = self.0.open_in_place(nonce(offset), Aad::from(associated), &mut plain).ok()?.len();
        plain.truncate(len);
        Some(plain)
    }
}

/// The content, compressed if that makes it smaller, and a last byte that says which.
pub(crate) fn compress(content: &[u8]) -> Vec<u8> {
    thread_local! {
        static COMPRESSOR: RefCell<zstd::bulk::Compressor<'static>> =
            RefCell::new(zstd::bulk::Compressor::new(LEVEL).expect("the level is valid"));
    }
    let mut packed = Vec::with_capacity(content.len() + 1);
    if COMPRESSOR
        .with_borrow_mut(|zstd| zstd.compress_to_buffer(content, &mut packed))
        .is_ok_and(|len| len < content.len())
    {
        packed.push(ZSTD);
    } else {
        packed.clear();
        packed.extend_from_slice(content);
        packed.push(STORED);
    }
    packed
}

/// `None` if it is malformed, or has more than `limit` bytes of content.
pub(crate) fn decompress(mut packed: Vec<u8>, limit: usize) -> Option<Vec<u8>> {
    match packed.pop()? {
        STORED => (packed.len() <= limit).then_some(packed),
        ZSTD => {
            let len = zstd::zstd_safe::get_frame_content_size(&packed).ok()??;
            zstd::bulk::decompress(&packed, usize::try_from(len).ok().filter(|len| *len <= limit)?).ok()
        }
        _ => None,
    }
}
