//! Sums periods of time, so that another thread can read the sum while one is running.

use std::time::{Duration, Instant};

#[derive(Debug, Default)]
pub(crate) struct Stopwatch {
    ended: Duration,
    running_since: Option<Instant>,
}

impl Stopwatch {
    pub(crate) fn start(&mut self) {
        self.running_since.get_or_insert_with(Instant::now);
    }

    pub(crate) fn stop(&mut self) {
        *self = Self { ended: self.total(), running_since: None };
    }

    pub(crate) fn total(&self) -> Duration {
        self.ended + self.running_since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}
