//! Reads any range of one backup. It needs no lease, so other clusters can read too.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{Bytes, BytesMut};
use cairn_proto::meta::BackupInfo;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};

use crate::Error;
use crate::backup::GET_WINDOW;
use crate::blob::BlobRef;
use crate::environment::Environment;
use crate::family::Family;
use crate::pack::runs;
use crate::tree::{Page, Root};

/// How many pages are cached, and how many chunks of which only a part was read.
const CACHED: usize = 32;

/// The newest entries first.
struct Cache<V>(Mutex<VecDeque<(BlobRef, V)>>);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<V: Clone> Cache<V> {
    fn get(&self, key: &BlobRef) -> Option<V> {
        let mut entries = lock(&self.0);
        let at = entries.iter().position(|(known, _)| known == key)?;
        let entry = entries.remove(at)?;
        entries.push_front(entry.clone());
        Some(entry.1)
    }

    fn insert(&self, key: BlobRef, value: V) {
        let mut entries = lock(&self.0);
        entries.truncate(CACHED - 1);
        entries.push_front((key, value));
    }
}

/// The backup as one state of its family describes it.
struct View {
    family: Family,
    info: BackupInfo,
    root_ref: BlobRef,
    root: Root,
}

impl View {
    async fn open(environment: Arc<dyn Environment>, name: &str, id: &str) -> Result<Self, Error> {
        // A state is never deleted. Without one this is another bucket, or a directory that is not mounted.
        let absent = || Error::Unavailable(format!("the target has no backups of {name}; check its location"));
        let family = Family::open(environment, name).await?.ok_or_else(absent)?;
        let manifest = family.manifest(id).ok_or_else(|| Error::Deleted(id.to_owned()))?;
        let (info, root_ref) = (manifest.info.clone().unwrap_or_default(), family.root_ref(manifest)?);
        Ok(Self { root: family.read_root(manifest).await?, family, info, root_ref })
    }
}

/// An open backup.
pub struct Reader {
    view: Mutex<Arc<View>>,
    pages: Cache<Arc<Page>>,
    chunks: Cache<Bytes>,
}

impl Reader {
    /// # Errors
    /// [`Error`].
    pub async fn open(environment: Arc<dyn Environment>, family: &str, id: &str) -> Result<Self, Error> {
        let view = match View::open(Arc::clone(&environment), family, id).await {
            // The root may have been moved since the state was read.
            Err(Error::Damaged { .. }) => View::open(environment, family, id).await?,
            view => view?,
        };
        Ok(Self { view: Mutex::new(Arc::new(view)), pages: Cache(Mutex::default()), chunks: Cache(Mutex::default()) })
    }

    /// The backup's description.
    #[must_use]
    pub fn info(&self) -> BackupInfo {
        lock(&self.view).info.clone()
    }

    /// The bytes of a range, which the caller bounds. Beyond the backup's size they are zero.
    ///
    /// # Errors
    /// [`Error`]. Data that cannot be read is never returned as zeros.
    pub async fn read(&self, range: Range<u64>) -> Result<Bytes, Error> {
        loop {
            let view = Arc::clone(&lock(&self.view));
            match self.read_in(&view, range.clone()).await {
                Err(error @ Error::Damaged { .. }) => self.reload(&view, error).await?,
                result => return result,
            }
        }
    }

    /// The parts of a range that have data.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn extents(&self, range: Range<u64>) -> Result<Vec<Range<u64>>, Error> {
        let (view, chunks) = loop {
            let view = Arc::clone(&lock(&self.view));
            match self.chunks_in(&view, &range).await {
                Err(error @ Error::Damaged { .. }) => self.reload(&view, error).await?,
                chunks => break (view, chunks?),
            }
        };
        let mut extents: Vec<Range<u64>> = Vec::new();
        for (start, _) in chunks {
            let end = range.end.min(view.info.size).min(start + view.family.chunk_bytes());
            match extents.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => extents.push(start.max(range.start)..end),
            }
        }
        Ok(extents)
    }

    /// A pack may be gone because collection has moved its blobs. Returns `error` unless the backup has another root now.
    async fn reload(&self, seen: &View, error: Error) -> Result<(), Error> {
        let view = View::open(Arc::clone(&seen.family.environment), &seen.family.name, &seen.info.id).await?;
        if view.root_ref == seen.root_ref {
            return Err(error);
        }
        *lock(&self.view) = Arc::new(view);
        Ok(())
    }

    /// The chunks that overlap a range, each with its first byte.
    async fn chunks_in(&self, view: &View, range: &Range<u64>) -> Result<Vec<(u64, BlobRef)>, Error> {
        let (chunk_bytes, page_bytes) = (view.family.chunk_bytes(), view.family.page_bytes());
        let mut chunks = Vec::new();
        for index in range.start / page_bytes..range.end.min(view.info.size).div_ceil(page_bytes) {
            let Some(blob) = view.root.page(index) else { continue };
            let page = match self.pages.get(&blob) {
                Some(page) => page,
                None => {
                    let page = Arc::new(view.family.read_page(blob).await?);
                    self.pages.insert(blob, Arc::clone(&page));
                    page
                }
            };
            let all = page.0.iter().map(|(slot, chunk)| (index * page_bytes + u64::from(*slot) * chunk_bytes, *chunk));
            chunks.extend(all.filter(|(start, _)| *start < range.end && range.start < start + chunk_bytes));
        }
        Ok(chunks)
    }

    async fn read_in(&self, view: &View, range: Range<u64>) -> Result<Bytes, Error> {
        let mut data = BytesMut::zeroed((range.end - range.start) as usize);
        let mut copy = |start: u64, content: &[u8]| {
            let (from, to) = (start.max(range.start), range.end.min(start + content.len() as u64));
            if from < to {
                data[(from - range.start) as usize..(to - range.start) as usize]
                    .copy_from_slice(&content[(from - start) as usize..(to - start) as usize]);
            }
            to.saturating_sub(from) == content.len() as u64
        };
        let mut wanted = self.chunks_in(view, &range).await?;
        wanted.retain(|(start, blob)| self.chunks.get(blob).map(|content| copy(*start, &content)).is_none());
        let blobs: Vec<BlobRef> = wanted.iter().map(|(_, blob)| *blob).collect();
        let reads: Vec<_> =
            runs(&blobs).map(|run| view.family.read_run(run, view.family.chunk_bytes() as usize)).collect();
        let contents: Vec<Bytes> = stream::iter(reads).buffered(GET_WINDOW).try_concat().await?;
        for ((start, blob), content) in wanted.into_iter().zip(contents) {
            if !copy(start, &content) {
                self.chunks.insert(blob, content);
            }
        }
        Ok(data.freeze())
    }
}
