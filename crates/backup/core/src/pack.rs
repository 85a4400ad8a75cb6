//! Packs: writes blobs into them, and reads blobs and the trailing index back.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use crate::Error;
use crate::blob::{BlobRef, Cipher, Hash, MAX_CONTENT, PackId, TAG_LEN, compress, decompress};
use crate::environment::{Object, Request, compute};
use crate::family::Family;
use crate::injected::{Bug, injected};

const MAGIC: &[u8; 8] = b"CAIRNBP1";
/// The index's stored length, and the magic.
const TRAILER_LEN: usize = 4 + MAGIC.len();
const MAX_BLOBS: usize = 16_384;
const MAX_INDEX: usize = MAX_BLOBS * BlobRef::LEN;
/// The first request for an index reads this much of the pack's end, which is usually all of it.
const TAIL_LEN: u64 = 16 << 10;
/// Adjacent blobs are read with one request, up to this length.
const MAX_RUN: u64 = 8 << 20;
/// Packs that are being uploaded while the next one is filled.
const UPLOADS: usize = 2;

pub(crate) type Listing = BTreeMap<PackId, Object>;

struct OpenPack {
    id: PackId,
    cipher: Cipher,
    bytes: Vec<u8>,
    index: Vec<u8>,
}

pub(crate) struct PackWriter<'a> {
    family: &'a Family,
    open: Option<OpenPack>,
    uploads: VecDeque<Request<()>>,
    /// Bytes of the blobs so far.
    pub(crate) written: u64,
}

impl<'a> PackWriter<'a> {
    pub(crate) fn new(family: &'a Family) -> Self {
        Self { family, open: None, uploads: VecDeque::new(), written: 0 }
    }

    /// `packed` is the result of [`compress`]. The blob is stored only once [`Self::finish`] has succeeded.
    pub(crate) async fn add(&mut self, hash: Hash, packed: &[u8]) -> Result<BlobRef, Error> {
        let family = self.family;
        let pack = self.open.get_or_insert_with(|| {
            let mut id = [0; 16];
            family.environment.fill_random(&mut id);
            id[..4].copy_from_slice(&family.state.sequence.to_be_bytes());
            let capacity = family.pack_bytes + family.pack_bytes / 32;
            OpenPack {
                id: PackId(id),
                cipher: family.keys.cipher(&id),
                bytes: Vec::with_capacity(capacity),
                index: Vec::new(),
            }
        });
        let blob =
            BlobRef { pack: pack.id, offset: pack.bytes.len() as u32, len: (packed.len() + TAG_LEN) as u32, hash };
        pack.cipher.seal(&mut pack.bytes, &[], packed);
        pack.index.extend(blob.encode());
        self.written += u64::from(blob.len);
        if pack.bytes.len() >= family.pack_bytes || pack.index.len() >= MAX_INDEX {
            self.upload(UPLOADS - 1).await?;
        }
        Ok(blob)
    }

    /// Adds a page or a root, or a chunk that is copied.
    pub(crate) async fn add_content(&mut self, content: Vec<u8>) -> Result<BlobRef, Error> {
        if content.len() > MAX_CONTENT {
            return Err(Error::Limit("the backup's index exceeds 1 GiB; the volume has too much data".to_owned()));
        }
        let keys = Arc::clone(&self.family.keys);
        let (hash, packed) =
            compute(&*self.family.environment, move || (keys.hash(&content), compress(&content))).await?;
        self.add(hash, &packed).await
    }

    /// Starts to upload the open pack, once at most `beside` others are under way.
    async fn upload(&mut self, beside: usize) -> Result<(), Error> {
        self.wait(beside).await?;
        let Some(OpenPack { id, cipher, mut bytes, index }) = self.open.take() else { return Ok(()) };
        let start = bytes.len();
        cipher.seal(&mut bytes, MAGIC, &compress(&index));
        bytes.extend(((bytes.len() - start) as u32).to_le_bytes());
        bytes.extend(MAGIC);
        self.uploads.push_back(self.family.environment.put(self.family.pack_path(id), bytes.into()));
        Ok(())
    }

    async fn wait(&mut self, left: usize) -> Result<(), Error> {
        while self.uploads.len() > left {
            self.uploads.pop_front().expect("it is not empty").await?;
        }
        Ok(())
    }

    pub(crate) async fn finish(mut self) -> Result<u64, Error> {
        self.upload(UPLOADS).await?;
        if !injected(Bug::CommitBeforeUpload) {
            self.wait(0).await?;
        }
        Ok(self.written)
    }
}

/// Splits blobs into runs that one request reads.
pub(crate) fn runs(blobs: &[BlobRef]) -> impl Iterator<Item = &[BlobRef]> {
    blobs.chunk_by(|one, next| {
        one.pack == next.pack
            && one.end() == u64::from(next.offset)
            && u64::from(one.offset) / MAX_RUN == one.end() / MAX_RUN
    })
}

impl Family {
    fn pack_directory(&self) -> String {
        format!("packs/{}", self.name)
    }

    pub(crate) fn pack_path(&self, pack: PackId) -> String {
        format!("{}/{pack}", self.pack_directory())
    }

    /// Objects with other names are not Cairn's, and are left alone.
    pub(crate) async fn list_packs(&self) -> Result<Listing, Error> {
        let named = |object: Object| {
            let id = PackId::parse(object.path.rsplit('/').next()?)?;
            (object.path == self.pack_path(id)).then_some((id, object))
        };
        Ok(self.environment.list(self.pack_directory()).await?.into_iter().filter_map(named).collect())
    }

    async fn read_range(&self, pack: PackId, start: u64, end: u64) -> Result<Bytes, Error> {
        match self.environment.get(self.pack_path(pack), Some(start..end)).await? {
            Some(bytes) if bytes.len() as u64 == end - start => Ok(bytes),
            Some(_) => Err(Error::damaged(self.pack_path(pack), "is truncated")),
            None => Err(Error::damaged(self.pack_path(pack), "is missing")),
        }
    }

    /// The content of one of [`runs`], each blob of at most `limit` bytes.
    pub(crate) async fn read_run(&self, run: &[BlobRef], limit: usize) -> Result<Vec<Bytes>, Error> {
        let (Some(first), Some(last)) = (run.first().copied(), run.last()) else { return Ok(Vec::new()) };
        let path = self.pack_path(first.pack);
        if run.iter().any(|blob| !(TAG_LEN + 1..=limit + TAG_LEN + 1).contains(&(blob.len as usize))) {
            return Err(Error::damaged(path, "is referred to with an invalid length"));
        }
        let stored = self.read_range(first.pack, first.offset.into(), last.end()).await?;
        let (keys, run) = (Arc::clone(&self.keys), run.to_vec());
        let decode = move || {
            let cipher = keys.cipher(&first.pack.0);
            let one = |blob: &BlobRef| {
                let sealed = &stored[(blob.offset - first.offset) as usize..][..blob.len as usize];
                let content = cipher.open(blob.offset.into(), &[], sealed).and_then(|packed| decompress(packed, limit));
                let content = content.filter(|content| keys.hash(content) == blob.hash);
                content
                    .map(Bytes::from)
                    .ok_or_else(|| Error::damaged(&path, format!("is damaged at byte {}", blob.offset)))
            };
            run.iter().map(one).collect()
        };
        compute(&*self.environment, decode).await?
    }

    pub(crate) async fn read_blob(&self, blob: BlobRef, limit: usize) -> Result<Bytes, Error> {
        Ok(self.read_run(&[blob], limit).await?.remove(0))
    }

    /// The blobs of a pack that has `size` bytes.
    pub(crate) async fn read_index(&self, pack: PackId, size: u64) -> Result<Vec<BlobRef>, Error> {
        let damaged = || Error::damaged(self.pack_path(pack), "has a damaged index");
        let end = size.checked_sub(TRAILER_LEN as u64).ok_or_else(damaged)?;
        let mut tail = self.read_range(pack, size.saturating_sub(TAIL_LEN), size).await?;
        let trailer = tail.split_off(tail.len() - TRAILER_LEN);
        let len = u32::from_le_bytes(*trailer.first_chunk().expect("a trailer has 12 bytes")) as usize;
        let start = end
            .checked_sub(len as u64)
            .filter(|_| trailer.ends_with(MAGIC) && len <= 2 * MAX_INDEX)
            .ok_or_else(damaged)?;
        let sealed =
            if len <= tail.len() { tail.slice(tail.len() - len..) } else { self.read_range(pack, start, end).await? };
        let index =
            self.keys.cipher(&pack.0).open(start, MAGIC, &sealed).and_then(|packed| decompress(packed, MAX_INDEX));
        index.and_then(|index| index.chunks(BlobRef::LEN).map(BlobRef::decode).collect()).ok_or_else(damaged)
    }
}
