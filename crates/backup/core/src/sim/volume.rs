//! The snapshots that the simulation backs up.

use std::ops::Range;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, ready};
use rand::Rng as _;
use rand::rngs::SmallRng;

use crate::{Error, Geometry, Source};

const BLOCK: usize = 64;
const CHUNK: usize = 4 * BLOCK;
pub(super) const GEOMETRY: Geometry = Geometry { chunk_bytes: CHUNK as u32, page_chunks: 4, pack_bytes: 4 * CHUNK };

pub(super) struct Snapshot {
    pub(super) content: Bytes,
    pub(super) base: Bytes,
}

impl Source for Snapshot {
    fn size(&self) -> u64 {
        self.content.len() as u64
    }

    fn extents(&self, range: Range<u64>, since_base: bool) -> BoxFuture<'_, Result<Vec<Range<u64>>, Error>> {
        let differs = |at: &u64| {
            let block = *at as usize..*at as usize + BLOCK;
            self.content[block.clone()] != *self.base.get(block).filter(|_| since_base).unwrap_or(&[0; BLOCK])
        };
        ready(Ok(range.step_by(BLOCK).filter(differs).map(|at| at..at + BLOCK as u64).collect())).boxed()
    }

    fn read(&self, range: Range<u64>) -> BoxFuture<'_, Result<Bytes, Error>> {
        ready(Ok(self.content.slice(range.start as usize..range.end as usize))).boxed()
    }
}

/// Writes, discards and grows. Chunks come from a small set, so that deleted ones return.
pub(super) fn changed(content: &[u8], random: &mut SmallRng) -> Bytes {
    let mut content = content.to_vec();
    content.resize(content.len().max(13 * CHUNK) + BLOCK * usize::from(random.random_ratio(1, 6)), 0);
    for _ in 0..random.random_range(0..8) {
        let at = random.random_range(0..content.len() / CHUNK) * CHUNK;
        match random.random_range(0..6) {
            0 => content[at..at + CHUNK].fill(0),
            1 => content.rchunks_mut(BLOCK).nth(random.random_range(0..8)).unwrap().fill(random.random()),
            _ => {
                let kind = [random.random_range(0..24_u8)];
                blake3::Hasher::new().update(&kind).finalize_xof().fill(&mut content[at..at + CHUNK]);
            }
        }
    }
    content.into()
}
