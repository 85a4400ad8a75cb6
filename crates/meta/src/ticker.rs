//! When the driver wakes for raft's ticks, and how many have passed by then. Raft counts the same time as if each had woken it.

use std::time::Duration;

use tokio::time::Instant;

/// A leader's heartbeat may be this late before anybody misses it.
const MARGIN: Duration = Duration::from_millis(500);

/// See the file's head.
pub(crate) struct Ticker {
    tick: Duration,
    /// Ticks are handed out through here.
    counted: Instant,
    spared: u32,
}

impl Ticker {
    pub(crate) fn new(tick: Duration, now: Instant) -> Self {
        Self { tick, counted: now, spared: 1 }
    }

    /// [`MARGIN`] in ticks.
    pub(crate) fn margin(&self) -> usize {
        MARGIN.as_nanos().div_ceil(self.tick.as_nanos()) as usize
    }

    /// When so many will have passed.
    pub(crate) fn after(&mut self, ticks: usize) -> Instant {
        self.spared = ticks as u32;
        self.counted + self.tick * self.spared
    }

    /// Those that have passed. A follower takes them before it hears anything, for they were silence until then. A leader that
    /// is woken early takes none: they would cost a heartbeat.
    pub(crate) fn take(&mut self, now: Instant, leading: bool) -> u32 {
        let passed = (now - self.counted).div_duration_f64(self.tick) as u32;
        if passed > self.spared {
            // After a pause of the process no more time went by than was waited for.
            self.counted = now;
            return self.spared;
        }
        let taken = if leading && passed < self.spared { 0 } else { passed };
        self.counted += self.tick * taken;
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_tick_is_lost_but_those_of_a_pause() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut ticker = Ticker::new(Duration::from_millis(100), start);
        assert_eq!(ticker.after(5), at(500));
        assert_eq!([250, 501].map(|ms| ticker.take(at(ms), true)), [0, 5]);
        assert_eq!([750, 790, 810, 9000].map(|ms| ticker.take(at(ms), false)), [2, 0, 1, 5]);
        assert_eq!(ticker.after(1), at(9100));
    }
}
