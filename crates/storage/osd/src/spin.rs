//! Decides whether the event loop busy-waits for a read. A wake-up costs a large part of a fast disk's time for one block, so
//! the loop spins while a single read is in flight, and backs off on a slower disk (decision 0122).

use std::time::{Duration, Instant};

use cairn_store::IoId;

/// The longest spin.
const MAX_SPIN: Duration = Duration::from_micros(150);

/// After failed spins, the loop sleeps through up to this many reads before it tries again.
const MAX_SKIPPED: u32 = 1023;

/// The awaited read and the backoff state.
#[derive(Debug, Default)]
pub(crate) struct Spin {
    awaited: Option<(IoId, Instant)>,
    /// Reads left to sleep through. `skipped` is the count that was set after the last failed spin.
    skip: u32,
    skipped: u32,
}

impl Spin {
    /// A small read has started, and no other I/O is in flight.
    pub(crate) fn begin(&mut self, id: IoId, now: Instant) {
        match self.skip.checked_sub(1) {
            Some(rest) => self.skip = rest,
            None => self.awaited = Some((id, now + MAX_SPIN)),
        }
    }

    /// Stops spinning because more I/O was submitted; the CPU is better left to other threads.
    pub(crate) fn cancel(&mut self) {
        self.awaited = None;
    }

    /// Notes that an operation has completed.
    pub(crate) fn done(&mut self, id: IoId) {
        if self.awaited.take_if(|(awaited, _)| *awaited == id).is_some() {
            self.skipped = 0;
        }
    }

    /// Whether to poll again instead of sleeping.
    pub(crate) fn should_spin(&mut self, now: impl FnOnce() -> Instant) -> bool {
        if self.awaited.take_if(|(_, until)| now() >= *until).is_some() {
            self.skipped = (2 * self.skipped + 1).min(MAX_SKIPPED);
            self.skip = self.skipped;
        }
        self.awaited.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For how many of so many reads, each of which takes so long, the loop stays awake at first.
    fn spins(spin: &mut Spin, reads: u64, takes: Duration) -> usize {
        let began = Instant::now();
        let spun = |id: &IoId| {
            spin.begin(*id, began);
            let spun = spin.should_spin(|| began);
            assert_eq!(spin.should_spin(|| began + takes), spun && takes < MAX_SPIN);
            spin.done(*id);
            assert!(!spin.should_spin(|| began), "nothing is under way");
            spun
        };
        (0..reads).map(IoId).filter(spun).count()
    }

    #[test]
    fn a_slow_disk_is_slept_through_until_it_is_fast_again() {
        let (mut spin, fast, slow) = (Spin::default(), MAX_SPIN / 2, MAX_SPIN * 2);
        assert_eq!(spins(&mut spin, 100, fast), 100);
        assert!(spins(&mut spin, 10_000, slow) < 20);
        spins(&mut spin, MAX_SKIPPED.into(), fast);
        assert_eq!(spins(&mut spin, 100, fast), 100);
        spins(&mut spin, 1, slow);
        assert_eq!(spins(&mut spin, 100, fast), 99, "one slow read is soon forgotten");
    }

    #[test]
    fn more_work_ends_a_spin_and_says_nothing_of_the_disk() {
        let (mut spin, now) = (Spin::default(), Instant::now());
        spin.begin(IoId(0), now);
        spin.cancel();
        assert!(!spin.should_spin(|| now + MAX_SPIN * 2));
        assert_eq!(spins(&mut spin, 1, Duration::ZERO), 1);
    }
}
