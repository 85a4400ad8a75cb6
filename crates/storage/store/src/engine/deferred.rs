//! Deferred writes: committed data that is only in the log and must still be copied to its final location. Only the newest
//! version of a block is copied, and a block pinned by a read waits for that read. Each waiting block has its own allocation,
//! so that the memory held equals the memory counted.
//!
//! Deferring helps when a block or its neighbours are written again. A write far from all recent ones is copied at once.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::pins::Pins;
use super::{Delta, Purpose, Store};
use crate::io::{IoOp, Pieces};

/// Blocks in one write at most.
const RUN: u64 = 256;
/// One write may be in flight per this many deferrable bytes, with a minimum of four, so that a checkpoint can copy them all
/// before the log is full.
const BYTES_PER_WRITE: usize = 16 << 10;

/// Size in blocks of a region. Blocks in one region count as neighbours.
const REGION: u64 = 16;

/// A committed block that is not at its final location yet.
#[derive(Debug)]
struct Waiting {
    data: Bytes,
    epoch: u64,
    /// `Some` while the data is being written; holds any newer version.
    writing: Option<Option<(Bytes, u64)>>,
}

/// The deferred blocks, by device block number.
#[derive(Debug, Default)]
pub(super) struct Deferred {
    blocks: BTreeMap<u64, Waiting>,
    /// How many versions of each epoch there are.
    epochs: BTreeMap<u64, usize>,
    /// Number of writes in flight, and of their blocks.
    in_flight: usize,
    leaving: usize,
    /// The device block at which the search for the next write starts.
    cursor: u64,
    /// Recently written regions, direct-mapped by region number. Empty during replay, when all blocks must wait.
    recent_regions: Vec<u64>,
}

impl Deferred {
    /// Enables immediate copies, and sets how many bytes may be deferred.
    pub(super) fn begin(&mut self, bytes: usize) {
        self.recent_regions = vec![u64::MAX; bytes.div_ceil(4096)];
    }

    /// Records a write to these blocks. Returns whether no recent write was near them.
    fn is_isolated(&mut self, first: u64, last: u64) -> bool {
        let slots = self.recent_regions.len() as u64;
        if slots == 0 {
            return false;
        }
        let is_recent = |at: u64| self.recent_regions[(at / REGION % slots) as usize] == at / REGION;
        let lone = ![first.saturating_sub(REGION), first, last].into_iter().any(is_recent);
        self.recent_regions[(last / REGION % slots) as usize] = last / REGION;
        lone
    }

    pub(super) fn put(&mut self, at: u64, data: Bytes, epoch: u64) {
        *self.epochs.entry(epoch).or_default() += 1;
        match self.blocks.get_mut(&at) {
            None => {
                self.blocks.insert(at, Waiting { data, epoch, writing: None });
            }
            Some(waiting) => {
                let old = match &mut waiting.writing {
                    Some(next) => next.replace((data, epoch)).map(|(_, epoch)| epoch),
                    None => {
                        waiting.data = data;
                        Some(std::mem::replace(&mut waiting.epoch, epoch))
                    }
                };
                if let Some(old) = old {
                    self.drop_epoch(old);
                }
            }
        }
    }

    /// Drops the deferred data of a block that was freed.
    pub(super) fn forget(&mut self, at: u64) {
        let Some(waiting) = self.blocks.get_mut(&at) else { return };
        let epoch = match &mut waiting.writing {
            Some(next) => next.take().map(|(_, epoch)| epoch),
            None => self.blocks.remove(&at).map(|waiting| waiting.epoch),
        };
        if let Some(epoch) = epoch {
            self.drop_epoch(epoch);
        }
    }

    /// The newest data of a block, if it has not reached its final location yet.
    pub(super) fn get(&self, at: u64) -> Option<&Bytes> {
        let waiting = self.blocks.get(&at)?;
        match &waiting.writing {
            Some(Some((data, _))) => Some(data),
            _ => Some(&waiting.data),
        }
    }

    pub(super) fn contains(&self, at: u64) -> bool {
        self.blocks.contains_key(&at)
    }

    /// How many versions of this epoch or earlier ones wait.
    pub(super) fn through(&self, epoch: u64) -> usize {
        self.epochs.range(..=epoch).map(|(_, count)| count).sum()
    }

    pub(super) fn bytes(&self) -> usize {
        self.blocks.len() * 4096
    }

    fn drop_epoch(&mut self, epoch: u64) {
        if let Some(count) = self.epochs.get_mut(&epoch) {
            *count -= 1;
            if *count == 0 {
                self.epochs.remove(&epoch);
            }
        }
    }

    /// The next run of adjacent blocks to write, in circular order. Its first block is of this epoch or an earlier one.
    fn next_run(&mut self, pins: &Pins, through: u64) -> Option<(u64, Pieces)> {
        let ready = |(at, waiting): &(&u64, &Waiting)| {
            waiting.epoch <= through && waiting.writing.is_none() && !pins.contains(**at)
        };
        let after = self.blocks.range(self.cursor..).find(ready);
        let start = *after.or_else(|| self.blocks.range(..self.cursor).find(ready))?.0;
        let pieces = self.take_run(start, pins);
        self.cursor = start + pieces.len() as u64;
        Some((start, pieces))
    }

    /// The blocks from this one on that may be written now.
    fn take_run(&mut self, start: u64, pins: &Pins) -> Pieces {
        let mut pieces = Pieces::new();
        for at in start..start + RUN {
            match self.blocks.get_mut(&at) {
                Some(waiting) if waiting.writing.is_none() && !pins.contains(at) => {
                    waiting.writing = Some(None);
                    pieces.push(waiting.data.clone());
                }
                _ => break,
            }
        }
        pieces
    }

    fn written(&mut self, at: u64) {
        let Some(waiting) = self.blocks.get_mut(&at) else { return };
        let done = waiting.epoch;
        match waiting.writing.take().flatten() {
            Some((data, epoch)) => (waiting.data, waiting.epoch) = (data, epoch),
            None => {
                self.blocks.remove(&at);
            }
        }
        self.drop_epoch(done);
    }
}

impl Store {
    /// Defers the inline data of an applied change.
    pub(super) fn defer(&mut self, delta: &Delta) {
        let inline = delta.changes.iter().filter(|change| change.inline);
        let blocks = inline.filter_map(|change| Some((change.to.at()?, change.data.as_ref()?)));
        let places = blocks.clone().map(|(at, _)| at);
        let (Some(first), Some(last)) = (places.clone().next(), places.clone().next_back()) else { return };
        let is_free = |at| !self.deferred.contains(at) && !self.pins.contains(at);
        let one_write = places.zip(first..).all(|(at, next)| at == next && at - first < RUN && is_free(at));
        let at_once = self.deferred.is_isolated(first, last) && one_write && self.may_copy();
        for (at, data) in blocks {
            // Copy the block: it may wait for long, and a slice would keep its whole frame in memory.
            let data = if at_once { data.clone() } else { self.pool.copy(data) };
            self.deferred.put(at, data, self.epoch);
        }
        if at_once {
            let pieces = self.deferred.take_run(first, &self.pins);
            self.issue_copy(first, pieces);
        }
    }

    /// Issues copies when too much is deferred or a checkpoint waits for them.
    pub(super) fn issue_deferred(&mut self) {
        // Batch a few copies, so that they share a system call and an interrupt.
        let mut slack = self.config.deferred_max / 32;
        while self.may_copy() {
            let Some((start, pieces)) = self.next_copy(std::mem::take(&mut slack)) else { break };
            self.issue_copy(start, pieces);
        }
    }

    fn may_copy(&self) -> bool {
        self.deferred.in_flight < (self.config.deferred_max / BYTES_PER_WRITE).max(4)
    }

    fn issue_copy(&mut self, start: u64, pieces: Pieces) {
        self.deferred.in_flight += 1;
        self.deferred.leaving += pieces.len();
        let blocks = start..start + pieces.len() as u64;
        self.issue(IoOp::Write { offset: start * 4096, pieces, fua: false }, Purpose::Deferred { blocks });
    }

    /// Copies in flight count as done, so that a few writes cause as many copies instead of a burst.
    fn next_copy(&mut self, slack: usize) -> Option<(u64, Pieces)> {
        let deferred = &mut self.deferred;
        let over = deferred.bytes() > self.config.deferred_max + slack + deferred.leaving * 4096;
        if let Some(run) = &self.checkpoint {
            let (left, spared) = (deferred.through(run.epoch()), run.spared_copies(self.ring.written));
            if (left > spared + deferred.leaving || (over && left > 0))
                && let Some(copy) = deferred.next_run(&self.pins, run.epoch())
            {
                return Some(copy);
            }
        }
        if over { deferred.next_run(&self.pins, u64::MAX) } else { None }
    }

    pub(super) fn deferred_written(&mut self, blocks: Range<u64>) {
        self.deferred.in_flight -= 1;
        self.deferred.leaving -= (blocks.end - blocks.start) as usize;
        blocks.for_each(|at| self.deferred.written(at));
    }
}
