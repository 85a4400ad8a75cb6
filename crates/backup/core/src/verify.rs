//! Reads backups in full, and records their damage, so that the next backup uploads the affected chunks again.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::stream::{self, StreamExt as _};

use crate::Error;
use crate::backup::Progress;
use crate::blob::{BlobRef, PackId};
use crate::error::unless_damaged;
use crate::family::Family;
use crate::index::Index;
use crate::pack::runs;

/// Chunks that one request reads, and requests at once.
const RUN_CHUNKS: usize = 16;
const WINDOW: usize = 4;

/// What the verification of one backup has found.
#[derive(Debug)]
pub struct Verdict {
    /// The backup.
    pub id: String,
    root: Bytes,
    damaged: BTreeMap<PackId, Error>,
}

impl Verdict {
    /// The first damage; `None` if the backup can be restored.
    #[must_use]
    pub fn damage(&self) -> Option<String> {
        let (first, others) = (self.damaged.values().next()?, self.damaged.len() - 1);
        Some(if others == 0 {
            first.to_string()
        } else {
            format!("{first}, and {others} more objects are damaged or missing")
        })
    }

    fn note<T>(&mut self, pack: PackId, result: Result<T, Error>) -> Result<Option<T>, Error> {
        if let Err(error @ Error::Damaged { .. }) = &result {
            self.damaged.entry(pack).or_insert_with(|| error.clone());
        }
        unless_damaged(result)
    }
}

impl Family {
    /// Reads, decrypts and checks everything that these backups need. A chunk that several have is read once.
    ///
    /// # Errors
    /// When the bucket fails, or a backup is not listed. Damage is a result.
    pub async fn verify(&self, ids: &[String], progress: &Progress) -> Result<Vec<Verdict>, Error> {
        let (mut verdicts, mut checked) = (Vec::new(), Index::default());
        for id in ids {
            let manifest = self.manifest(id).ok_or_else(|| Error::Deleted(id.clone()))?;
            let mut verdict = Verdict { id: id.clone(), root: manifest.root.clone(), damaged: BTreeMap::new() };
            let root = verdict.note(self.root_ref(manifest)?.pack, self.read_root(manifest).await)?.unwrap_or_default();
            let (size, mut done) = (manifest.info.as_ref().map_or(0, |info| info.size), 0);
            let mut advance =
                |to: u64| progress.done.fetch_add(to - std::mem::replace(&mut done, to), Ordering::Relaxed);
            for (index, blob) in root.pages() {
                let page = verdict.note(blob.pack, self.read_page(blob).await)?.unwrap_or_default();
                let mut chunks: Vec<BlobRef> =
                    page.0.into_values().filter(|chunk| checked.get(&chunk.hash) != Some(*chunk)).collect();
                chunks.sort_unstable();
                chunks.dedup();
                let read = |run| async move { (run, self.read_run(run, self.chunk_bytes() as usize).await.map(drop)) };
                let reads: Vec<_> = runs(&chunks).flat_map(|run| run.chunks(RUN_CHUNKS)).map(read).collect();
                let mut reads = stream::iter(reads).buffered(WINDOW);
                while let Some((run, result)) = reads.next().await {
                    if verdict.note(run[0].pack, result)?.is_some() {
                        run.iter().for_each(|chunk| checked.insert(*chunk));
                    }
                    progress.read.fetch_add(run.iter().map(|chunk| u64::from(chunk.len)).sum(), Ordering::Relaxed);
                }
                advance(size.min((index + 1).saturating_mul(self.page_bytes())));
            }
            advance(size);
            verdicts.push(verdict);
        }
        Ok(verdicts)
    }

    /// Applies verdicts, which may be from an earlier state. Other backups that use a damaged pack count as damaged until they
    /// are verified themselves. Publish afterwards.
    ///
    /// # Errors
    /// When the bucket fails.
    pub async fn record(&mut self, verdicts: &[Verdict]) -> Result<(), Error> {
        let is_current =
            |verdict: &&Verdict| self.manifest(&verdict.id).is_some_and(|manifest| manifest.root == verdict.root);
        let verdicts: Vec<&Verdict> = verdicts.iter().filter(is_current).collect();
        let found: BTreeMap<PackId, &Error> =
            verdicts.iter().flat_map(|verdict| &verdict.damaged).map(|(pack, error)| (*pack, error)).collect();
        for at in 0..self.state.backups.len() {
            let manifest = &self.state.backups[at];
            let damage = match verdicts.iter().find(|verdict| verdict.root == manifest.root) {
                Some(verdict) => verdict.damage().unwrap_or_default(),
                None if found.is_empty() => continue,
                None => match self.usage_of(manifest).await {
                    Ok(usage) => match usage.keys().find_map(|pack| found.get(pack)) {
                        Some(error) => format!("it may be affected: {error}"),
                        None => continue,
                    },
                    Err(error @ Error::Damaged { .. }) => error.to_string(),
                    Err(error) => return Err(error),
                },
            };
            self.state.backups[at].info.get_or_insert_default().damage = damage;
        }
        let packs =
            self.damaged_packs().into_iter().chain(found.into_keys()).collect::<std::collections::BTreeSet<_>>();
        self.state.damaged_packs = packs.into_iter().map(|pack| Bytes::copy_from_slice(&pack.0)).collect();
        Ok(())
    }
}
