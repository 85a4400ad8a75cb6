//! The OSD's counters for `cairn top`. They exist whether or not the process serves metrics.

use std::sync::atomic::{AtomicU64, Ordering};

use cairn_proto::meta::{ActivityReport, IoCounters, OpCounters};
use cairn_types::OsdId;
use cairn_types::io::Refusal;

use crate::metrics::Work;

/// Only the event loop changes them; any thread may read them.
#[derive(Default)]
pub(crate) struct Counters {
    read: Op,
    write: Op,
    discard: Op,
    recovery_bytes: Counter,
}

#[derive(Default)]
struct Op {
    operations: Counter,
    bytes: Counter,
    latency_us: Counter,
    errors: Counter,
}

/// It has one writer, so an addition needs no locked instruction.
#[derive(Default)]
struct Counter(AtomicU64);

impl Counter {
    fn add(&self, amount: u64) {
        self.0.store(self.get().wrapping_add(amount), Ordering::Relaxed);
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Counters {
    /// Counts a reply. A refusal that makes the client retry is neither an operation nor an error.
    pub(crate) fn done(&self, work: Work, nanos: u64, refusal: Option<&Refusal>) {
        let op = match work.op {
            "read" => &self.read,
            "write" => &self.write,
            "discard" | "zero" => &self.discard,
            _ => return,
        };
        match refusal {
            None => {
                op.operations.add(1);
                op.bytes.add(work.bytes);
                op.latency_us.add((nanos + 500) / 1000);
            }
            Some(Refusal::NotPrimary { .. } | Refusal::StaleMap { .. } | Refusal::Busy | Refusal::NoSpace) => {}
            Some(_) => op.errors.add(1),
        }
    }

    pub(crate) fn recovered(&self, bytes: u64) {
        self.recovery_bytes.add(bytes);
    }

    pub(crate) fn report(&self, osd: OsdId, host: &str) -> ActivityReport {
        let [read, write, discard] = [&self.read, &self.write, &self.discard].map(|op| {
            let [operations, bytes, latency_us, errors] =
                [&op.operations, &op.bytes, &op.latency_us, &op.errors].map(Counter::get);
            Some(OpCounters { operations, bytes, latency_us, errors })
        });
        ActivityReport {
            host: host.to_owned(),
            osd: Some(osd.0),
            io: Some(IoCounters { read, write, discard }),
            recovery_bytes: self.recovery_bytes.get(),
            ..ActivityReport::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_final_refusal_is_an_error() {
        let counters = Counters::default();
        for refusal in [None, Some(Refusal::Busy), Some(Refusal::Fenced), None] {
            counters.done(Work { op: "zero", bytes: 4096 }, 1_600, refusal.as_ref());
        }
        let io = counters.report(OsdId(1), "h").io.unwrap();
        assert_eq!(io.discard, Some(OpCounters { operations: 2, bytes: 8192, latency_us: 4, errors: 1 }));
        assert_eq!(io.write, Some(OpCounters::default()));
    }
}
