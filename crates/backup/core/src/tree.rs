//! The index of one backup: a root lists pages, and a page lists the chunks of one range of the volume.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cairn_proto::backup as stored;
use prost::Message;

use crate::Error;
use crate::blob::{BlobRef, MAX_CONTENT, PackId};
use crate::family::Family;

const SLOT_LEN: usize = 4 + BlobRef::LEN;

/// Chunks by their position in the page. A chunk of zeros has no entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Page(pub(crate) BTreeMap<u32, BlobRef>);

impl Page {
    pub(crate) fn encode(&self) -> Vec<u8> {
        self.0.iter().flat_map(|(slot, blob)| slot.to_le_bytes().into_iter().chain(blob.encode())).collect()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let entry = |bytes: &[u8]| {
            let (slot, blob) = bytes.split_first_chunk()?;
            Some((u32::from_le_bytes(*slot), BlobRef::decode(blob)?))
        };
        bytes.chunks(SLOT_LEN).map(entry).collect::<Option<_>>().map(Self)
    }

    /// The bytes that its chunks take in each pack.
    pub(crate) fn usage(&self) -> Vec<(PackId, u32)> {
        let mut usage: BTreeMap<PackId, u32> = BTreeMap::new();
        for blob in self.0.values().collect::<BTreeSet<_>>() {
            let bytes = usage.entry(blob.pack).or_default();
            *bytes = bytes.saturating_add(blob.len);
        }
        usage.into_iter().collect()
    }
}

/// Each page comes with the packs that it refers to, so collection need not read pages.
#[derive(Debug, Default)]
pub(crate) struct Root {
    packs: Vec<PackId>,
    pack_numbers: BTreeMap<PackId, u32>,
    pages: BTreeMap<u64, RootPage>,
}

#[derive(Debug)]
struct RootPage {
    blob: BlobRef,
    /// A position in `Root::packs`, and bytes.
    usage: Vec<(u32, u32)>,
}

impl Root {
    pub(crate) fn set(&mut self, index: u64, blob: BlobRef, usage: impl IntoIterator<Item = (PackId, u32)>) {
        let number = |(pack, bytes)| {
            let number = self.pack_numbers.entry(pack).or_insert_with(|| {
                self.packs.push(pack);
                self.packs.len() as u32 - 1
            });
            (*number, bytes)
        };
        let usage = usage.into_iter().map(number).collect();
        self.pages.insert(index, RootPage { blob, usage });
    }

    pub(crate) fn page(&self, index: u64) -> Option<BlobRef> {
        self.pages.get(&index).map(|page| page.blob)
    }

    pub(crate) fn pages(&self) -> Vec<(u64, BlobRef)> {
        self.pages.iter().map(|(index, page)| (*index, page.blob)).collect()
    }

    /// The packs of a page's chunks, with the bytes in each.
    pub(crate) fn usage(&self, index: u64) -> impl Iterator<Item = (PackId, u32)> + '_ {
        self.pages
            .get(&index)
            .into_iter()
            .flat_map(|page| &page.usage)
            .map(|(pack, bytes)| (self.packs[*pack as usize], *bytes))
    }

    /// Whether the page, or one of its chunks, is in a pack that `chosen` accepts.
    pub(crate) fn touches(&self, index: u64, chosen: impl Fn(PackId) -> bool) -> bool {
        self.page(index).is_some_and(|blob| chosen(blob.pack)) || self.usage(index).any(|(pack, _)| chosen(pack))
    }

    /// The bytes of chunks in each pack. A chunk that several pages have counts several times.
    pub(crate) fn chunk_usage(&self) -> BTreeMap<PackId, u64> {
        let mut total = BTreeMap::new();
        for (pack, bytes) in self.pages.keys().flat_map(|index| self.usage(*index)) {
            *total.entry(pack).or_default() += u64::from(bytes);
        }
        total
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let page = |(index, page): (&u64, &RootPage)| {
            let (packs, bytes) = page.usage.iter().copied().unzip();
            stored::RootPage { index: *index, blob: page.blob.encode().into(), packs, bytes }
        };
        let packs = self.packs.iter().map(|pack| Bytes::copy_from_slice(&pack.0)).collect();
        stored::Root { packs, pages: self.pages.iter().map(page).collect() }.encode_to_vec()
    }

    pub(crate) fn decode(bytes: Bytes) -> Option<Self> {
        let (stored, mut root) = (stored::Root::decode(bytes).ok()?, Self::default());
        for page in stored.pages {
            let used = |(pack, bytes): (&u32, &u32)| Some((PackId::decode(stored.packs.get(*pack as usize)?)?, *bytes));
            let usage: Vec<_> = page.packs.iter().zip(&page.bytes).map(used).collect::<Option<_>>()?;
            root.set(page.index, BlobRef::decode(&page.blob).filter(|_| usage.len() == page.packs.len())?, usage);
        }
        Some(root)
    }
}

impl Family {
    pub(crate) fn root_ref(&self, manifest: &stored::Manifest) -> Result<BlobRef, Error> {
        BlobRef::decode(&manifest.root)
            .ok_or_else(|| Error::damaged(self.state_directory(), "has a backup without a root"))
    }

    pub(crate) async fn read_root(&self, manifest: &stored::Manifest) -> Result<Root, Error> {
        let blob = self.root_ref(manifest)?;
        let root = Root::decode(self.read_blob(blob, MAX_CONTENT).await?);
        root.ok_or_else(|| Error::damaged(self.pack_path(blob.pack), "has an invalid root"))
    }

    pub(crate) async fn read_page(&self, blob: BlobRef) -> Result<Page, Error> {
        let page = Page::decode(&self.read_blob(blob, self.state.page_chunks as usize * SLOT_LEN).await?);
        let page = page.filter(|page| page.0.keys().all(|slot| *slot < self.state.page_chunks));
        page.ok_or_else(|| Error::damaged(self.pack_path(blob.pack), "has an invalid page"))
    }
}
