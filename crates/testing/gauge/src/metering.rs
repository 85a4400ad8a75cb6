//! What the per-volume metrics add to each request in the attach daemon.

use std::collections::VecDeque;
use std::hint::black_box;

use cairn_attach::meter::{Meter, Op};
use divan::Bencher;

/// The argument is the queue depth. 1024 is more than the meter has slots for.
#[divan::bench(args = [1, 64, 1024])]
fn volume_meter(bencher: Bencher, depth: usize) {
    let meter = Meter::default();
    let mut in_flight: VecDeque<_> = (0..depth).map(|_| meter.begin()).collect();
    bencher.bench_local(|| {
        in_flight.pop_front().expect("the depth is not zero").end(Op::Read, black_box(4096), true);
        in_flight.push_back(meter.begin());
    });
}
