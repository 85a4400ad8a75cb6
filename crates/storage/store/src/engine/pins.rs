//! Blocks pinned by reads in flight. They are neither overwritten by a copy nor reallocated.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;

/// Blocks in one read from the medium at most.
pub(super) const RUN: u64 = 256;

/// The number of reads that pin each run of blocks.
#[derive(Debug, Default)]
pub(super) struct Pins {
    runs: BTreeMap<(u64, u64), u32>,
    blocks: u64,
}

impl Pins {
    pub(super) fn pin(&mut self, run: &Range<u64>) {
        assert!(run.end - run.start <= RUN, "`contains` looks back no further");
        *self.runs.entry((run.start, run.end)).or_default() += 1;
        self.blocks += run.end - run.start;
    }

    pub(super) fn unpin(&mut self, run: &Range<u64>) {
        let Entry::Occupied(mut reads) = self.runs.entry((run.start, run.end)) else { return };
        *reads.get_mut() -= 1;
        if *reads.get() == 0 {
            reads.remove();
        }
        self.blocks -= run.end - run.start;
    }

    pub(super) fn contains(&self, at: u64) -> bool {
        self.runs.range((at.saturating_sub(RUN), 0)..=(at, u64::MAX)).any(|((_, end), _)| at < *end)
    }

    /// An upper bound on the number of pinned blocks.
    pub(super) fn blocks(&self) -> usize {
        self.blocks as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_is_pinned_until_the_last_read_on_it_ends() {
        let mut pins = Pins::default();
        [10..266, 10..266, 20..21].iter().for_each(|run| pins.pin(run));
        pins.unpin(&(10..266));
        assert_eq!([9, 10, 21, 265, 266].map(|at| pins.contains(at)), [false, true, true, true, false]);
        pins.unpin(&(10..266));
        assert_eq!([19, 20, 21].map(|at| pins.contains(at)), [false, true, false]);
    }
}
