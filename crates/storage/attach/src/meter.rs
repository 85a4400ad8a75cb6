//! Counts the requests of one attached volume. A request costs two clock reads and four atomic updates; it takes no lock and
//! allocates nothing. Totals, the number in flight and the oldest request are derived when they are read.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};

/// Upper bounds of the latency buckets, in microseconds. One more bucket has no bound.
pub(crate) const BUCKETS_US: [u64; 11] =
    [100, 250, 500, 1_000, 2_500, 5_000, 10_000, 50_000, 250_000, 1_000_000, 10_000_000];

/// Requests whose start is visible to readers. Further ones are counted as in flight, but are never the oldest.
const SLOTS: usize = 512;
const FREE: u64 = 0;

/// The kind of a request.
#[derive(Clone, Copy, Debug)]
pub enum Op {
    /// A read.
    Read,
    /// A write.
    Write,
    /// A discard or a write of zeros.
    Discard,
}

impl Op {
    /// The values of the `op` label, in the order of [`Reading::ops`].
    pub(crate) const LABELS: [&str; 3] = ["read", "write", "discard"];
}

/// The counters of one attachment.
pub struct Meter {
    created: Instant,
    incarnation: u64,
    ops: [OpCounters; 3],
    /// The start of each request in flight, by [`Self::now`].
    slots: [AtomicU64; SLOTS],
    /// Where the search for a free slot begins. Requests end roughly in order, so that slot is usually free.
    next_slot: AtomicUsize,
    without_slot: AtomicUsize,
    throttled_us: AtomicU64,
}

#[derive(Default)]
struct OpCounters {
    buckets: [AtomicU64; BUCKETS_US.len() + 1],
    bytes: AtomicU64,
    latency_us: AtomicU64,
    errors: AtomicU64,
}

/// A request in flight. If it is dropped without [`Self::end`], it counts as neither an operation nor an error.
pub struct InFlight<'a> {
    meter: &'a Meter,
    began: u64,
    slot: Option<&'a AtomicU64>,
}

/// The values of a [`Meter`] at one moment.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Reading {
    /// Distinguishes the meters of one process.
    pub(crate) incarnation: u64,
    /// By [`Op`].
    pub(crate) ops: [OpReading; 3],
    pub(crate) in_flight: usize,
    /// Zero if nothing is in flight.
    pub(crate) oldest: Duration,
    pub(crate) throttled: Duration,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct OpReading {
    /// Successful requests by latency; not cumulative.
    pub(crate) buckets: [u64; BUCKETS_US.len() + 1],
    pub(crate) bytes: u64,
    pub(crate) latency_us: u64,
    pub(crate) errors: u64,
}

impl OpReading {
    pub(crate) fn operations(&self) -> u64 {
        self.buckets.iter().sum()
    }
}

impl Default for Meter {
    fn default() -> Self {
        static METERS: AtomicU64 = AtomicU64::new(1);
        Self {
            created: Instant::now(),
            incarnation: METERS.fetch_add(1, Relaxed),
            ops: Default::default(),
            slots: [const { AtomicU64::new(FREE) }; SLOTS],
            next_slot: AtomicUsize::new(0),
            without_slot: AtomicUsize::new(0),
            throttled_us: AtomicU64::new(0),
        }
    }
}

impl Meter {
    /// Microseconds since the meter was created; never [`FREE`].
    fn now(&self) -> u64 {
        let elapsed = self.created.elapsed();
        elapsed.as_secs() * 1_000_000 + u64::from(elapsed.subsec_micros()) + 1
    }

    /// Records the arrival of a request.
    pub fn begin(&self) -> InFlight<'_> {
        self.begin_at(self.now())
    }

    fn begin_at(&self, began: u64) -> InFlight<'_> {
        let first = self.next_slot.load(Relaxed);
        let take = |slot: &AtomicU64| {
            slot.load(Relaxed) == FREE && slot.compare_exchange(FREE, began, Relaxed, Relaxed).is_ok()
        };
        let taken = (first..first + SLOTS).map(|at| at % SLOTS).find(|at| take(&self.slots[*at]));
        match taken {
            Some(at) => self.next_slot.store(at + 1, Relaxed),
            None => _ = self.without_slot.fetch_add(1, Relaxed),
        }
        InFlight { meter: self, began, slot: taken.map(|at| &self.slots[at]) }
    }

    /// Records the total time for which the volume's limits have held requests back. It never decreases.
    pub(crate) fn set_throttled(&self, total: Duration) {
        self.throttled_us.fetch_max(total.as_micros() as u64, Relaxed);
    }

    pub(crate) fn read(&self) -> Reading {
        self.read_at(self.now())
    }

    fn read_at(&self, now: u64) -> Reading {
        let starts = self.slots.iter().map(|slot| slot.load(Relaxed)).filter(|began| *began != FREE);
        let (with_slot, first) = starts.fold((0, now), |(count, first), began| (count + 1, first.min(began)));
        let ops = self.ops.each_ref().map(|op| OpReading {
            buckets: op.buckets.each_ref().map(|bucket| bucket.load(Relaxed)),
            bytes: op.bytes.load(Relaxed),
            latency_us: op.latency_us.load(Relaxed),
            errors: op.errors.load(Relaxed),
        });
        Reading {
            incarnation: self.incarnation,
            ops,
            in_flight: with_slot + self.without_slot.load(Relaxed),
            oldest: Duration::from_micros(now - first),
            throttled: Duration::from_micros(self.throttled_us.load(Relaxed)),
        }
    }
}

impl InFlight<'_> {
    /// Records the request's result.
    pub fn end(self, op: Op, bytes: u64, succeeded: bool) {
        let now = self.meter.now();
        self.end_at(now, op, bytes, succeeded);
    }

    fn end_at(self, now: u64, op: Op, bytes: u64, succeeded: bool) {
        let counters = &self.meter.ops[op as usize];
        if !succeeded {
            counters.errors.fetch_add(1, Relaxed);
            return;
        }
        let latency_us = now.saturating_sub(self.began);
        counters.buckets[BUCKETS_US.partition_point(|bound| *bound < latency_us)].fetch_add(1, Relaxed);
        counters.bytes.fetch_add(bytes, Relaxed);
        counters.latency_us.fetch_add(latency_us, Relaxed);
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        match self.slot {
            Some(slot) => slot.store(FREE, Relaxed),
            None => _ = self.meter.without_slot.fetch_sub(1, Relaxed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_counted_by_kind_and_latency() {
        let meter = Meter::default();
        for latency_us in [100, 101, 60_000_000] {
            meter.begin_at(1).end_at(1 + latency_us, Op::Write, 4096, true);
        }
        meter.begin_at(1).end_at(5, Op::Read, 512, false);
        drop(meter.begin_at(1));
        let Reading { ops: [read, write, discard], in_flight, oldest, .. } = meter.read();
        assert_eq!(write.buckets, [1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
        assert_eq!((write.operations(), write.bytes, write.latency_us), (3, 3 * 4096, 60_000_201));
        assert_eq!((read, discard), (OpReading { errors: 1, ..OpReading::default() }, OpReading::default()));
        assert_eq!((in_flight, oldest), (0, Duration::ZERO));
    }

    #[test]
    fn a_stuck_request_stays_the_oldest_while_others_pass_and_slots_run_out() {
        let meter = Meter::default();
        let stuck = meter.begin_at(10);
        (0..3 * SLOTS).for_each(|_| meter.begin_at(20).end_at(21, Op::Read, 1, true));
        let waiting: Vec<_> = (0..2 * SLOTS).map(|_| meter.begin_at(70)).collect();
        let seen = || (meter.read_at(100).in_flight, meter.read_at(100).oldest.as_micros());
        assert_eq!(seen(), (2 * SLOTS + 1, 90));
        drop(stuck);
        assert_eq!(seen(), (2 * SLOTS, 30));
        drop(waiting);
        assert_eq!(seen(), (0, 0));
    }

    #[test]
    fn concurrent_requests_are_all_counted() {
        let meter = Meter::default();
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..20_000).for_each(|_| meter.begin().end(Op::Discard, 2, true)));
            }
        });
        let Reading { ops: [.., discard], in_flight, .. } = meter.read();
        assert_eq!((discard.operations(), discard.bytes, in_flight), (80_000, 160_000, 0));
    }
}
