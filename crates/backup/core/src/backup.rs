//! Makes a backup: reads the chunks that have changed, uploads the unknown ones, and commits the result.
//!
//! A backup refers only to packs that a listed backup uses, or that have the family's current sequence number. The latter are
//! its own, or those of an interrupted attempt. Collection raises the sequence above every pack that it condemns.

use std::collections::BTreeSet;
use std::ops::Range;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use cairn_proto::backup::Manifest;
use cairn_proto::meta::BackupInfo;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};

use crate::Error;
use crate::blob::{BlobRef, Hash, PackId, compress};
use crate::environment::{Lease, compute};
use crate::error::unless_damaged;
use crate::family::Family;
use crate::index::Index;
use crate::injected::{Bug, injected};
use crate::pack::{Listing, PackWriter};
use crate::tree::{Page, Root};

/// The most backups of one family.
const MAX_BACKUPS: usize = 8192;
/// Chunks that are being read or compressed at once.
const CHUNK_WINDOW: usize = 8;
/// Pages whose changes are listed ahead.
const PAGE_WINDOW: usize = 2;
pub(crate) const GET_WINDOW: usize = 16;

/// A snapshot.
pub trait Source: Send + Sync {
    /// In bytes.
    fn size(&self) -> u64;
    /// The parts of a range that may differ from the base's snapshot, or without `since_base` those that may have data.
    fn extents(&self, range: Range<u64>, since_base: bool) -> BoxFuture<'_, Result<Vec<Range<u64>>, Error>>;
    /// Exactly this range.
    fn read(&self, range: Range<u64>) -> BoxFuture<'_, Result<Bytes, Error>>;
}

/// Counters in bytes, which a procedure adds to while it runs.
#[derive(Debug, Default)]
pub struct Progress {
    /// Of the volume's size.
    pub done: AtomicU64,
    /// From the volume, or by a verification from the bucket.
    pub read: AtomicU64,
    /// To the bucket.
    pub uploaded: AtomicU64,
}

/// A backup whose data is in the bucket, and which is not listed yet.
#[derive(Debug)]
pub struct Draft {
    root: BlobRef,
    size: u64,
    data_bytes: u64,
    read_bytes: u64,
    uploaded_bytes: u64,
    incremental: bool,
}

/// What is to be done for one page.
enum Plan {
    /// It is as in the base, or empty in both.
    Keep,
    /// These chunks are read, and replace what the page has.
    Update(Page, BTreeSet<u32>),
}

enum Chunk {
    Zero,
    Known(BlobRef),
    New(Hash, Vec<u8>),
}

struct Upload<'a> {
    family: &'a Family,
    source: &'a dyn Source,
    base: Option<Root>,
    /// The packs that exist and are not known to be damaged.
    sound: BTreeSet<PackId>,
    index: Arc<Mutex<Index>>,
}

fn lock(index: &Mutex<Index>) -> MutexGuard<'_, Index> {
    index.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Family {
    /// Uploads a snapshot. `base` is the backup whose snapshot the source compares with. If that cannot be read, all data is.
    ///
    /// # Errors
    /// [`Error`]. The next attempt uses the packs that were uploaded.
    pub async fn upload(&self, source: &dyn Source, base: Option<&str>, progress: &Progress) -> Result<Draft, Error> {
        if self.state.backups.len() >= MAX_BACKUPS {
            return Err(Error::Limit(format!("the volume and its clones have {MAX_BACKUPS} backups; delete some")));
        }
        let (listing, damaged) = (self.list_packs().await?, self.damaged_packs());
        let sound = listing.keys().copied().filter(|pack| !damaged.contains(pack)).collect();
        let base = match base.and_then(|id| self.manifest(id)) {
            Some(manifest) => unless_damaged(self.read_root(manifest).await)?,
            None => None,
        };
        let upload = Upload { family: self, source, base, sound, index: Arc::default() };
        upload.load_index(&listing).await?;
        upload.run(progress).await
    }

    /// Lists a draft of this value of the family, and publishes the state. `origin` is stored for the caller.
    ///
    /// # Errors
    /// As [`Self::publish`].
    pub async fn commit(
        &mut self,
        draft: Draft,
        info: BackupInfo,
        origin: Bytes,
        lease: &dyn Lease,
    ) -> Result<(), Error> {
        let Draft { root, size, data_bytes, read_bytes, uploaded_bytes, incremental } = draft;
        let info =
            BackupInfo { family: self.name.clone(), size, data_bytes, read_bytes, uploaded_bytes, incremental, ..info };
        self.state.backups.push(Manifest { info: Some(info), root: root.encode().into(), origin });
        self.state.sequence = self.state.sequence.saturating_add(1);
        self.publish(lease).await
    }
}

impl Upload<'_> {
    /// An incremental backup skips the indexes of older packs, whose number grows with the volume and not with the change.
    async fn load_index(&self, listing: &Listing) -> Result<(), Error> {
        let family = self.family;
        let is_current = |pack: &PackId| pack.sequence() == family.state.sequence || injected(Bug::ReuseCondemned);
        let mut packs: BTreeSet<PackId> = self.sound.iter().copied().filter(is_current).collect();
        for manifest in family.state.backups.iter().filter(|_| self.base.is_none()) {
            let root = unless_damaged(family.read_root(manifest).await)?.unwrap_or_default();
            packs.extend(root.chunk_usage().into_keys().filter(|pack| self.sound.contains(pack)));
        }
        let mut indexes =
            stream::iter(packs).map(|pack| family.read_index(pack, listing[&pack].size)).buffered(GET_WINDOW);
        while let Some(blobs) = indexes.next().await {
            let mut index = lock(&self.index);
            unless_damaged(blobs)?.into_iter().flatten().for_each(|blob| index.insert(blob));
        }
        Ok(())
    }

    fn range_of(&self, page: u64) -> Range<u64> {
        let start = page * self.family.page_bytes();
        start..self.source.size().min(start + self.family.page_bytes())
    }

    /// The chunks of a page that [`Source::extents`] touches.
    async fn slots(&self, page: u64, since_base: bool) -> Result<BTreeSet<u32>, Error> {
        let (range, chunk) = (self.range_of(page), self.family.chunk_bytes());
        let extents = self.source.extents(range.clone(), since_base).await?;
        let slots = |extent: Range<u64>| {
            ((extent.start - range.start) / chunk) as u32..(extent.end - range.start).div_ceil(chunk) as u32
        };
        Ok(extents.into_iter().flat_map(slots).collect())
    }

    async fn plan(&self, index: u64) -> Result<Plan, Error> {
        let mut slots = self.slots(index, self.base.is_some()).await?;
        let is_lost = |pack: PackId| !self.sound.contains(&pack) && !injected(Bug::InheritLostPacks);
        if slots.is_empty() && !self.base.as_ref().is_some_and(|base| base.touches(index, is_lost)) {
            return Ok(Plan::Keep);
        }
        let Some(blob) = self.base.as_ref().and_then(|base| base.page(index)) else {
            return Ok(Plan::Update(Page::default(), slots));
        };
        let Some(page) = unless_damaged(self.family.read_page(blob).await)? else {
            return Ok(Plan::Update(Page::default(), self.slots(index, false).await?));
        };
        let mut known = lock(&self.index);
        for (slot, chunk) in &page.0 {
            if is_lost(chunk.pack) {
                slots.insert(*slot);
            } else {
                known.insert(*chunk);
            }
        }
        if !is_lost(blob.pack) {
            known.insert(blob);
        }
        Ok(Plan::Update(page, slots))
    }

    async fn read_chunk(&self, page: u64, slot: u32) -> Result<(u32, Range<u64>, Chunk), Error> {
        let (within, chunk) = (self.range_of(page), self.family.chunk_bytes());
        let start = within.start + u64::from(slot) * chunk;
        let range = start..within.end.min(start + chunk);
        let data = self.source.read(range.clone()).await?;
        let (keys, index) = (Arc::clone(&self.family.keys), Arc::clone(&self.index));
        let classify = move || {
            if data.chunks(512).all(|part| *part == [0; 512][..part.len()]) {
                return Chunk::Zero;
            }
            let hash = keys.hash(&data);
            let known = lock(&index).get(&hash);
            known.map_or_else(|| Chunk::New(hash, compress(&data)), Chunk::Known)
        };
        Ok((slot, range, compute(&*self.family.environment, classify).await?))
    }

    /// Stores a page or a root, unless the same is known.
    async fn store(&self, writer: &mut PackWriter<'_>, content: Vec<u8>) -> Result<BlobRef, Error> {
        let known = lock(&self.index).get(&self.family.keys.hash(&content));
        match known {
            Some(blob) => Ok(blob),
            None => writer.add_content(content).await,
        }
    }

    async fn run(&self, progress: &Progress) -> Result<Draft, Error> {
        let (mut writer, mut root, size) = (PackWriter::new(self.family), Root::default(), self.source.size());
        let (mut read_bytes, mut done) = (0, 0);
        let mut advance = |to: u64| progress.done.fetch_add(to - std::mem::replace(&mut done, to), Ordering::Relaxed);
        let pages = stream::iter(0..size.div_ceil(self.family.page_bytes()));
        let mut plans = pin!(
            pages.map(|index| async move { Ok::<_, Error>((index, self.plan(index).await?)) }).buffered(PAGE_WINDOW)
        );
        while let Some((index, plan)) = plans.try_next().await? {
            let Plan::Update(mut page, slots) = plan else {
                if let Some((base, blob)) = self.base.as_ref().and_then(|base| Some((base, base.page(index)?))) {
                    root.set(index, blob, base.usage(index));
                }
                advance(self.range_of(index).end);
                continue;
            };
            let mut chunks = pin!(stream::iter(slots).map(|slot| self.read_chunk(index, slot)).buffered(CHUNK_WINDOW));
            while let Some((slot, range, chunk)) = chunks.try_next().await? {
                match chunk {
                    Chunk::Zero if injected(Bug::KeepZeroedChunk) => None,
                    Chunk::Zero => page.0.remove(&slot),
                    Chunk::Known(blob) => page.0.insert(slot, blob),
                    Chunk::New(hash, packed) => {
                        page.0.insert(slot, self.add_chunk(&mut writer, hash, &packed, progress).await?)
                    }
                };
                read_bytes += range.end - range.start;
                progress.read.fetch_add(range.end - range.start, Ordering::Relaxed);
                advance(range.end);
            }
            if !page.0.is_empty() {
                root.set(index, self.store(&mut writer, page.encode()).await?, page.usage());
            }
            advance(self.range_of(index).end);
        }
        let data_bytes = root.chunk_usage().values().sum();
        let root = self.store(&mut writer, root.encode()).await?;
        let uploaded_bytes = writer.finish().await?;
        Ok(Draft { root, size, data_bytes, read_bytes, uploaded_bytes, incremental: self.base.is_some() })
    }

    /// The same chunk may have been added since it was looked up.
    async fn add_chunk(
        &self,
        writer: &mut PackWriter<'_>,
        hash: Hash,
        packed: &[u8],
        progress: &Progress,
    ) -> Result<BlobRef, Error> {
        if let Some(blob) = lock(&self.index).get(&hash) {
            return Ok(blob);
        }
        let blob = writer.add(hash, packed).await?;
        lock(&self.index).insert(blob);
        progress.uploaded.fetch_add(blob.len.into(), Ordering::Relaxed);
        Ok(blob)
    }
}
