//! Moves the live blobs out of packs that are mostly unused, and gives the backups new pages and roots.

use std::collections::{BTreeMap, BTreeSet};

use futures::stream::{self, StreamExt as _};

use crate::Error;
use crate::backup::GET_WINDOW;
use crate::blob::{BlobRef, PackId};
use crate::error::unless_damaged;
use crate::family::Family;
use crate::pack::{Listing, PackWriter, runs};
use crate::tree::{Page, Root};

/// The most packs that one collection rewrites.
const MAX_PACKS: usize = 512;
/// Repacking reads many pages, so it waits until it may free this part of the family.
const WORTHWHILE_PART: u64 = 10;

/// The new location of each chunk and page that has moved or changed.
type Moved = BTreeMap<BlobRef, BlobRef>;

impl Family {
    /// `used` has the most bytes that one backup uses of each pack. Returns whether any backup has changed. A family with
    /// damage stays as it is.
    pub(crate) async fn repack(&mut self, listing: &Listing, used: &BTreeMap<PackId, u64>) -> Result<bool, Error> {
        let size = |pack: &PackId| listing.get(pack).map_or(0, |object| object.size);
        let mut candidates: Vec<PackId> =
            used.iter().filter(|(pack, bytes)| **bytes < size(pack) / 2).map(|(pack, _)| *pack).collect();
        let gain: u64 = candidates.iter().map(|pack| size(pack) - used[pack]).sum();
        if gain <= used.keys().map(size).sum::<u64>() / WORTHWHILE_PART
            || self.backups().any(|backup| !backup.damage.is_empty())
        {
            return Ok(false);
        }
        // Several backups together may use most of a candidate. Such packs must not keep the others waiting.
        let mut random = [0; 4];
        self.environment.fill_random(&mut random);
        let first = u32::from_le_bytes(random) as usize % candidates.len();
        candidates.rotate_left(first);
        candidates.truncate(MAX_PACKS);
        let Some(mut live) = unless_damaged(self.live_chunks(&candidates).await)? else { return Ok(false) };
        live.retain(|pack, chunks| chunks.iter().map(|chunk| u64::from(chunk.len)).sum::<u64>() < size(pack) / 2);
        if live.is_empty() {
            return Ok(false);
        }
        let Some(roots) = unless_damaged(self.rewrite(&live).await)? else { return Ok(false) };
        for (manifest, root) in self.state.backups.iter_mut().zip(roots) {
            manifest.root = root.encode().into();
        }
        Ok(true)
    }

    async fn live_chunks(&self, packs: &[PackId]) -> Result<BTreeMap<PackId, BTreeSet<BlobRef>>, Error> {
        let mut live: BTreeMap<PackId, BTreeSet<BlobRef>> = packs.iter().map(|pack| (*pack, BTreeSet::new())).collect();
        let mut seen = BTreeSet::new();
        for manifest in &self.state.backups {
            let root = self.read_root(manifest).await?;
            let mut wanted = root.pages();
            wanted.retain(|(index, blob)| {
                root.usage(*index).any(|(pack, _)| live.contains_key(&pack)) && seen.insert(*blob)
            });
            let mut pages = stream::iter(wanted).map(|(_, blob)| self.read_page(blob)).buffered(GET_WINDOW);
            while let Some(page) = pages.next().await {
                for chunk in page?.0.into_values() {
                    live.get_mut(&chunk.pack).map(|chunks| chunks.insert(chunk));
                }
            }
        }
        Ok(live)
    }

    /// Returns the root of each backup.
    async fn rewrite(&self, live: &BTreeMap<PackId, BTreeSet<BlobRef>>) -> Result<Vec<BlobRef>, Error> {
        let (mut writer, mut moved) = (PackWriter::new(self), Moved::new());
        let chunks: Vec<BlobRef> = live.values().flatten().copied().collect();
        for run in runs(&chunks).collect::<Vec<_>>() {
            // Compressed chunks can be many times larger once they are read.
            for part in run.chunks(32) {
                for (old, content) in part.iter().zip(self.read_run(part, self.chunk_bytes() as usize).await?) {
                    moved.insert(*old, writer.add_content(content.into()).await?);
                }
            }
        }
        let is_emptied = |pack: PackId| live.contains_key(&pack);
        let mut roots = Vec::new();
        for manifest in &self.state.backups {
            let (old_ref, old, mut new) = (self.root_ref(manifest)?, self.read_root(manifest).await?, Root::default());
            let (changed, kept): (Vec<_>, Vec<_>) =
                old.pages().into_iter().partition(|(index, _)| old.touches(*index, is_emptied));
            if changed.is_empty() && !is_emptied(old_ref.pack) {
                roots.push(old_ref);
                continue;
            }
            kept.into_iter().for_each(|(index, blob)| new.set(index, blob, old.usage(index)));
            let read = |(index, blob): (u64, BlobRef)| async move { (index, blob, self.read_page(blob).await) };
            let mut pages = stream::iter(changed).map(read).buffered(GET_WINDOW);
            while let Some((index, blob, page)) = pages.next().await {
                let page = Page(
                    page?.0.into_iter().map(|(slot, chunk)| (slot, *moved.get(&chunk).unwrap_or(&chunk))).collect(),
                );
                let rewritten = match moved.get(&blob) {
                    Some(known) => *known,
                    None => writer.add_content(page.encode()).await?,
                };
                moved.insert(blob, rewritten);
                new.set(index, rewritten, page.usage());
            }
            roots.push(writer.add_content(new.encode()).await?);
        }
        writer.finish().await?;
        Ok(roots)
    }
}
