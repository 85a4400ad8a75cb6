//! Finds a blob by its hash. It takes about 30 bytes for each, which is 126 MB for a TiB of chunks.

use std::collections::BTreeMap;

use crate::blob::{BlobRef, Hash, PackId};

/// A hash table would need up to three times the memory while it grows. These lists grow one at a time.
const SHARDS: usize = 4096;

struct Entry {
    hash: Hash,
    pack: u32,
    offset: u32,
    len: u32,
}

#[derive(Default)]
pub(crate) struct Index {
    /// Each is sorted by hash. Empty until the first insertion.
    shards: Vec<Vec<Entry>>,
    packs: Vec<PackId>,
    pack_numbers: BTreeMap<PackId, u32>,
}

fn shard(hash: &Hash) -> usize {
    usize::from(u16::from_le_bytes([hash[0], hash[1]])) % SHARDS
}

impl Index {
    pub(crate) fn get(&self, hash: &Hash) -> Option<BlobRef> {
        let shard = self.shards.get(shard(hash))?;
        let entry = &shard[shard.binary_search_by(|entry| entry.hash.cmp(hash)).ok()?];
        Some(BlobRef { pack: self.packs[entry.pack as usize], offset: entry.offset, len: entry.len, hash: *hash })
    }

    /// The first location of a hash stays.
    pub(crate) fn insert(&mut self, blob: BlobRef) {
        self.shards.resize_with(SHARDS, Vec::new);
        let shard = &mut self.shards[shard(&blob.hash)];
        let Err(at) = shard.binary_search_by(|entry| entry.hash.cmp(&blob.hash)) else { return };
        let pack = *self.pack_numbers.entry(blob.pack).or_insert_with(|| {
            self.packs.push(blob.pack);
            self.packs.len() as u32 - 1
        });
        if shard.len() == shard.capacity() {
            shard.reserve_exact(4 + shard.len() / 8);
        }
        shard.insert(at, Entry { hash: blob.hash, pack, offset: blob.offset, len: blob.len });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_finds_what_was_inserted_within_32_bytes_for_each() {
        let blob = |number: u32| {
            let hash = *blake3::hash(&number.to_le_bytes()).as_bytes().first_chunk().unwrap();
            BlobRef { pack: PackId([(number / 4096) as u8; 16]), offset: number, len: 1, hash }
        };
        let (mut index, count) = (Index::default(), 200_000);
        (0..count).for_each(|number| index.insert(blob(number)));
        index.insert(BlobRef { len: 2, ..blob(7) });
        assert!((0..count).all(|number| index.get(&blob(number).hash) == Some(blob(number))));
        assert_eq!(index.get(&blob(count).hash), None);
        let bytes = index.shards.iter().map(Vec::capacity).sum::<usize>() * size_of::<Entry>();
        assert!(bytes < 32 * count as usize, "{bytes}");
    }
}
