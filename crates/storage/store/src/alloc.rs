//! The free space of the data area, in blocks. It is kept in memory only: a block is free if neither the index nor a pending
//! entry refers to it. Opening the store recomputes it, so it can never disagree with them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// A run of blocks: (first, count).
pub(crate) type Run = (u64, u64);

/// Runs of at least this many blocks (256 KiB) are large. Only those are returned to the host.
pub(crate) const LARGE_RUN: u64 = 64;

/// Free runs, indexed by position and by size.
#[derive(Debug, Default, Clone)]
pub(crate) struct Allocator {
    by_start: BTreeMap<u64, u64>,
    by_len: BTreeSet<(u64, u64)>,
    free: u64,
    /// Blocks in large runs, and the minimum of that since [`Allocator::reset_low_water`].
    large: u64,
    low_water: u64,
}

impl Allocator {
    /// Number of free blocks.
    pub(crate) fn free_blocks(&self) -> u64 {
        self.free
    }

    /// Takes `count` blocks in as few runs as the smallest fitting hole allows; `None` when there are not as many.
    pub(crate) fn take(&mut self, count: u64) -> Option<Vec<Run>> {
        if count > self.free {
            return None;
        }
        let mut out = Vec::new();
        let mut left = count;
        while left > 0 {
            let best = self.by_len.range((left, 0)..).next().or_else(|| self.by_len.last());
            let (len, start) = *best.expect("the free count says that there is a run");
            self.remove(start, len);
            let taken = len.min(left);
            if taken < len {
                self.insert(start + taken, len - taken);
            }
            out.push((start, taken));
            left -= taken;
        }
        self.low_water = self.low_water.min(self.large);
        out.sort_unstable();
        Some(out)
    }

    /// Takes the blocks of `range` that are free, and returns them.
    pub(crate) fn take_range(&mut self, range: Range<u64>) -> Vec<Run> {
        let overlapping: Vec<Run> = self.runs_from(range.start).take_while(|(start, _)| *start < range.end).collect();
        let mut out = Vec::new();
        for (start, len) in overlapping {
            let (first, end) = (start.max(range.start), (start + len).min(range.end));
            self.remove(start, len);
            self.give(start, first - start);
            self.give(end, start + len - end);
            out.push((first, end - first));
        }
        self.low_water = self.low_water.min(self.large);
        out
    }

    /// The runs that end after `block`, in order. The first can start before it.
    pub(crate) fn runs_from(&self, block: u64) -> impl Iterator<Item = Run> + '_ {
        let before = self.by_start.range(..block).next_back().filter(|(start, len)| *start + *len > block);
        before.into_iter().chain(self.by_start.range(block..)).map(|(start, len)| (*start, *len))
    }

    pub(crate) fn largest(&self) -> Option<Run> {
        self.by_len.last().map(|(len, start)| (*start, *len))
    }

    /// Free blocks in large runs.
    pub(crate) fn large_blocks(&self) -> u64 {
        self.large
    }

    /// The minimum of [`Allocator::large_blocks`] since the previous call.
    pub(crate) fn reset_low_water(&mut self) -> u64 {
        std::mem::replace(&mut self.low_water, self.large)
    }

    /// Frees a run. A double free is a bug that would lose data, so it is asserted.
    pub(crate) fn give(&mut self, start: u64, count: u64) {
        if count == 0 {
            return;
        }
        let (mut first, mut end) = (start, start + count);
        if let Some((s, l)) = self.by_start.range(..=start).next_back().map(|(s, l)| (*s, *l)) {
            assert!(s + l <= start, "block {start} is freed twice");
            if s + l == start {
                self.remove(s, l);
                first = s;
            }
        }
        if let Some((s, l)) = self.by_start.range(start..).next().map(|(s, l)| (*s, *l)) {
            assert!(s >= end, "block {s} is freed twice");
            if s == end {
                self.remove(s, l);
                end = s + l;
            }
        }
        self.insert(first, end - first);
    }

    fn insert(&mut self, start: u64, len: u64) {
        self.by_start.insert(start, len);
        self.by_len.insert((len, start));
        self.free += len;
        self.large += if len >= LARGE_RUN { len } else { 0 };
    }

    fn remove(&mut self, start: u64, len: u64) {
        self.by_start.remove(&start);
        self.by_len.remove(&(len, start));
        self.free -= len;
        self.large -= if len >= LARGE_RUN { len } else { 0 };
    }
}

/// A bitmap of the blocks in use, built by walking the index and then turned into free space.
#[derive(Debug)]
pub(crate) struct UsedMap {
    first: u64,
    words: Vec<u64>,
}

impl UsedMap {
    /// An empty map of the blocks `first .. first + count`.
    pub(crate) fn new(first: u64, count: u64) -> Self {
        Self { first, words: vec![0; count.div_ceil(64) as usize] }
    }

    /// Marks a block; false when it lies outside or is marked already.
    #[must_use]
    pub(crate) fn mark(&mut self, block: u64) -> bool {
        let Some(i) = block.checked_sub(self.first) else { return false };
        let Some(word) = self.words.get_mut((i / 64) as usize) else { return false };
        let bit = 1 << (i % 64);
        let fresh = *word & bit == 0;
        *word |= bit;
        fresh
    }

    pub(crate) fn is_used(&self, block: u64) -> bool {
        block
            .checked_sub(self.first)
            .and_then(|i| self.words.get((i / 64) as usize).map(|word| word >> (i % 64) & 1 == 1))
            .unwrap_or(false)
    }

    /// The highest marked block.
    pub(crate) fn highest(&self) -> Option<u64> {
        let word = self.words.iter().rposition(|word| *word != 0)?;
        Some(self.first + word as u64 * 64 + 63 - u64::from(self.words[word].leading_zeros()))
    }

    /// The unmarked blocks below `end` as free space.
    pub(crate) fn free_below(&self, end: u64) -> Allocator {
        let mut free = Allocator::default();
        let mut start = self.next(self.first, end, false);
        while start < end {
            let stop = self.next(start, end, true);
            free.give(start, stop - start);
            start = self.next(stop, end, false);
        }
        free
    }

    /// The first block at or after `from` whose state equals `used`; `end` if there is none before it.
    fn next(&self, from: u64, end: u64, used: bool) -> u64 {
        let mut block = from;
        while block < end {
            let i = block - self.first;
            let word = self.words.get((i / 64) as usize).copied().unwrap_or(u64::MAX);
            let wanted = (if used { word } else { !word }) >> (i % 64);
            if wanted != 0 {
                return (block + u64::from(wanted.trailing_zeros())).min(end);
            }
            block += 64 - i % 64;
        }
        end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_comes_back_whole() {
        let mut free = Allocator::default();
        free.give(100, 1000);
        let a = free.take(10).unwrap();
        let b = free.take(20).unwrap();
        let c = free.take(5).unwrap();
        assert_eq!((a.as_slice(), b.as_slice()), (&[(100, 10)][..], &[(110, 20)][..]));
        b.iter().for_each(|(s, l)| free.give(*s, *l));
        assert_eq!(free.take(20).unwrap(), [(110, 20)], "the hole that fits is taken first");
        for (s, l) in a.into_iter().chain(c).chain([(110, 20)]) {
            free.give(s, l);
        }
        assert_eq!(free.free_blocks(), 1000);
        assert_eq!(free.take(1000).unwrap(), [(100, 1000)]);
        assert!(free.take(1).is_none());
    }

    #[test]
    fn fragments_serve_a_large_request() {
        let mut free = Allocator::default();
        for i in 0..10 {
            free.give(i * 10, 5);
        }
        let runs = free.take(12).unwrap();
        assert_eq!(runs.iter().map(|(_, l)| l).sum::<u64>(), 12);
        assert_eq!(free.free_blocks(), 38);
    }

    #[test]
    fn a_range_takes_only_its_free_blocks() {
        let mut free = Allocator::default();
        [(0, 100), (110, 10), (200, 100)].into_iter().for_each(|(start, len)| free.give(start, len));
        assert_eq!((free.reset_low_water(), free.large_blocks()), (0, 200));
        assert_eq!(free.take_range(90..250), [(90, 10), (110, 10), (200, 50)]);
        assert_eq!(free.take_range(90..250), []);
        assert_eq!(free.runs_from(89).collect::<Vec<_>>(), [(0, 90), (250, 50)]);
        free.give(90, 160);
        assert_eq!((free.reset_low_water(), free.large_blocks(), free.largest()), (90, 300, Some((0, 300))));
    }

    #[test]
    #[should_panic(expected = "freed twice")]
    fn freeing_twice_is_a_bug() {
        let mut free = Allocator::default();
        free.give(0, 10);
        free.give(5, 1);
    }

    #[test]
    fn the_used_map_knows_the_rest() {
        let mut used = UsedMap::new(256, 1000);
        assert!(used.mark(256) && used.mark(300) && !used.mark(300) && !used.mark(10_000));
        assert_eq!(used.highest(), Some(300));
        let mut free = used.free_below(400);
        assert_eq!(free.free_blocks(), 144 - 2);
        assert_eq!(free.take(99).unwrap(), [(301, 99)]);
    }
}
