//! Returns free space to the host in the background: holes in a thin file, discards on a block device.
//!
//! The driver's calls of [`Store::trim`] divide time into rounds. Each round has a budget, and one extent is trimmed at
//! a time. A trim is safe because of three rules:
//! - It takes its blocks from the allocator, so no read, copy, record or durable checkpoint refers to them.
//! - They stay out of the allocator until it completes. In a file they return only after they were written ahead again.
//! - It starts only while both superblocks hold the same checkpoint, so the older copy does not refer to them either.

use std::ops::Range;

use super::{Purpose, Store, checkpoint};
use crate::alloc::{LARGE_RUN, Run};
use crate::io::IoOp;

/// Rounds for which space of a file must stay unused before it is punched. Overwrites soon reuse what they free.
const UNUSED_ROUNDS: usize = 4;
/// Blocks in one extent at most: 16 MiB. A filesystem holds up other I/O to the file while it punches.
const EXTENT_MAX: u64 = 4096;
/// Blocks that an extent costs of the budget at least, which limits the number of calls.
const EXTENT_COST: u64 = 1024;
/// Blocks in the budget of a round: 1 GiB, or 128 MiB if the previous round wrote a record.
const IDLE_BUDGET: u64 = 256 << 10;
const BUSY_BUDGET: u64 = 32 << 10;
/// Freed blocks (4 MiB) for which a checkpoint is forced if none comes by itself.
const QUARANTINE_MIN: usize = 1024;
/// Free runs that one step of the sweep examines at most.
const SWEEP_RUNS: usize = 4096;

/// The state of returning free space to the host.
#[derive(Debug, Default)]
pub(super) struct Trim {
    /// The low-water mark of the allocator in each of the last rounds.
    low_water: [u64; UNUSED_ROUNDS],
    /// Blocks left in this round.
    budget: u64,
    in_flight: bool,
    /// Blocks of the hole that is being punched.
    punching: u64,
    /// The next lsn when this round began.
    lsn: u64,
    /// Rounds for which freed blocks have waited for a checkpoint.
    quarantine_rounds: usize,
    /// The part of a block device whose free blocks may not have been discarded.
    sweep: Range<u64>,
}

impl Trim {
    pub(super) fn has_budget(&self) -> bool {
        self.budget > 0
    }

    pub(super) fn punching(&self) -> u64 {
        self.punching
    }

    pub(super) fn checkpointed(&mut self) {
        self.quarantine_rounds = 0;
    }

    /// Adds blocks of a device to the sweep.
    pub(super) fn discard_later(&mut self, blocks: Range<u64>) {
        let Range { start, end } = self.sweep;
        self.sweep = if start < end { start.min(blocks.start)..end.max(blocks.end) } else { blocks };
    }
}

impl Store {
    /// Whether there is space that [`Store::trim`] may return to the host.
    #[must_use]
    pub fn wants_trim(&self) -> bool {
        let pending = if self.discards { !self.trim.sweep.is_empty() } else { self.surplus_blocks() >= LARGE_RUN };
        pending || self.quarantined_blocks() >= QUARANTINE_MIN
    }

    /// Begins a round of returning free space to the host. Call it every few seconds while [`Store::wants_trim`], and
    /// never for a file that must stay fully allocated.
    pub fn trim(&mut self) {
        let busy = std::mem::replace(&mut self.trim.lsn, self.ring.next_lsn) != self.ring.next_lsn;
        self.trim.low_water.rotate_left(1);
        self.trim.low_water[UNUSED_ROUNDS - 1] = self.free.reset_low_water();
        let waits = self.quarantined_blocks() >= QUARANTINE_MIN;
        self.trim.quarantine_rounds = if waits { self.trim.quarantine_rounds + 1 } else { 0 };
        self.checkpoint_wanted |= self.trim.quarantine_rounds >= UNUSED_ROUNDS;
        let limit = if busy { BUSY_BUDGET } else { IDLE_BUDGET };
        let unused = self.trim.low_water.into_iter().min().unwrap_or(0).saturating_sub(self.prewrite_limit());
        let pending = match self.discards {
            true if self.trim.sweep.is_empty() => 0,
            true => limit,
            false => unused.min(limit),
        };
        self.trim.budget = if pending >= LARGE_RUN { pending } else { 0 };
    }

    fn quarantined_blocks(&self) -> usize {
        self.quarantine.len() + self.checkpoint.as_ref().map_or(0, checkpoint::Run::quarantined)
    }

    /// Blocks of a file beyond what writing ahead keeps ready. Only large runs count, so that long writes find some.
    fn surplus_blocks(&self) -> u64 {
        self.free.large_blocks().saturating_sub(self.prewrite_limit())
    }

    pub(super) fn issue_trim(&mut self) {
        if !self.trim.has_budget() || self.trim.in_flight || !self.copies_agree {
            return;
        }
        let extent = if self.discards { self.next_discard() } else { self.next_punch() };
        let Some((start, count)) = extent else {
            self.trim.budget = 0;
            return;
        };
        assert_eq!(self.free.take_range(start..start + count), [(start, count)], "only free blocks are trimmed");
        self.trim.budget = self.trim.budget.saturating_sub(count.max(EXTENT_COST));
        self.trim.in_flight = true;
        if self.discards {
            self.discarding += count;
        } else {
            self.trim.punching = count;
        }
        self.issue(IoOp::Discard { offset: start * 4096, len: count * 4096 }, Purpose::Trim { start, count });
    }

    /// The end of the largest free run.
    fn next_punch(&self) -> Option<Run> {
        let (start, len) = self.free.largest()?;
        let count = len.min(EXTENT_MAX).min(self.trim.budget).min(self.surplus_blocks());
        (count >= LARGE_RUN).then_some((start + len - count, count))
    }

    /// The next large free run of the sweep, which moves past it.
    fn next_discard(&mut self) -> Option<Run> {
        // Writes and checkpoints must not have to wait for the extent.
        let limit = (self.free.free_blocks().saturating_sub(self.reserve_blocks()) / 2).min(EXTENT_MAX);
        let sweep = &mut self.trim.sweep;
        let mut runs = self.free.runs_from(sweep.start);
        for _ in 0..SWEEP_RUNS {
            let Some((start, len)) = runs.next().filter(|(start, _)| *start < sweep.end && limit >= LARGE_RUN) else {
                sweep.start = sweep.end;
                break;
            };
            let (first, end) = (start.max(sweep.start), (start + len).min(sweep.end));
            if len >= LARGE_RUN && first < end {
                sweep.start = end.min(first + limit);
                return Some((first, sweep.start - first));
            }
            sweep.start = end;
        }
        None
    }

    /// A trim that failed may have been carried out in part, so the result makes no difference.
    pub(super) fn trimmed(&mut self, start: u64, count: u64) {
        self.trim.in_flight = false;
        if self.discards {
            return self.discarded(start, count);
        }
        self.trim.punching = 0;
        self.prewrite.holes.give(start, count);
        self.prewrite_may_retry();
        self.wake();
    }
}
