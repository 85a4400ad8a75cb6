//! Schedules the driver's wake-ups for Raft ticks, and counts the ticks that passed while it slept.
//!
//! Ticks are counted from the host's boot, so a leader's heartbeats coincide with the wake-ups of OSDs on the same host
//! (decision 0124). Each member's ticks are offset by a different fraction, because simultaneous candidates would split the
//! vote.

use std::time::Duration;

use tokio::time::Instant;

/// A leader's heartbeat may be this late before a follower misses it.
const MARGIN: Duration = Duration::from_millis(500);

/// The tick schedule of one member.
pub(crate) struct Ticker {
    tick: Duration,
    booted: Instant,
    /// This member's offset; less than a tick.
    early: Duration,
    /// The number of the last tick that was handed out.
    counted: u64,
    spared: u64,
}

impl Ticker {
    pub(crate) fn new(member: u64, tick: Duration, now: Instant, uptime: Duration) -> Self {
        // Steps of 5/13 keep neighbouring numbers far apart.
        let early = tick * (member % 13 * 5 % 13) as u32 / 13;
        let ticker = Self { tick, booted: now.checked_sub(uptime).unwrap_or(now), early, counted: 0, spared: 1 };
        Self { counted: ticker.number(now), ..ticker }
    }

    /// The number of the most recent tick.
    fn number(&self, now: Instant) -> u64 {
        ((now - self.booted + self.early).as_nanos() / self.tick.as_nanos()) as u64
    }

    /// [`MARGIN`] in ticks.
    pub(crate) fn margin(&self) -> usize {
        MARGIN.as_nanos().div_ceil(self.tick.as_nanos()) as usize
    }

    /// The time at which `ticks` more ticks will have passed. For a leader: the next multiple of `ticks`, without the offset.
    pub(crate) fn after(&mut self, ticks: usize, leading: bool) -> Instant {
        let ticks = ticks as u64;
        self.spared = if leading { ticks - self.counted % ticks } else { ticks };
        let due = self.booted + Duration::from_nanos(self.tick.as_nanos() as u64 * (self.counted + self.spared));
        if leading { due } else { due - self.early }
    }

    /// Takes the ticks that have passed. A follower takes them before it handles input, because they count as silence. A
    /// leader that is woken early takes none, because they would trigger an extra heartbeat.
    pub(crate) fn take(&mut self, now: Instant, leading: bool) -> u64 {
        let passed = self.number(now) - self.counted;
        if leading && passed < self.spared {
            return 0;
        }
        self.counted += passed;
        // After a pause of the process, count only the time that the driver meant to wait.
        passed.min(self.spared)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(100);

    #[test]
    fn no_tick_is_lost_but_those_of_a_pause() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut ticker = Ticker::new(0, TICK, start, Duration::ZERO);
        assert_eq!(ticker.after(5, true), at(500));
        assert_eq!([250, 501].map(|ms| ticker.take(at(ms), true)), [0, 5]);
        assert_eq!([750, 790, 810, 9000].map(|ms| ticker.take(at(ms), false)), [2, 0, 1, 5]);
        assert_eq!(ticker.after(1, false), at(9100));
    }

    #[test]
    fn a_leader_falls_into_step_with_its_host_and_a_follower_waits_as_long_as_it_may() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut ticker = Ticker::new(0, TICK, start, Duration::from_millis(7_330));
        assert_eq!([false, true].map(|leading| ticker.after(5, leading)), [at(470), at(170)]);
        assert_eq!(ticker.take(at(170), true), 2);
        assert_eq!(ticker.after(5, true), at(670));
    }

    #[test]
    fn members_of_one_host_tick_apart_and_any_of_them_beats_in_step() {
        let start = Instant::now();
        let mut tickers = [1, 2, 3].map(|member| Ticker::new(member, TICK, start, Duration::ZERO));
        let mut dues = tickers.each_mut().map(|ticker| ticker.after(1, false));
        for (ticker, due) in tickers.iter_mut().zip(dues) {
            assert_eq!([due - TICK / 100, due].map(|now| ticker.take(now, false)), [0, 1]);
            assert_eq!(ticker.after(5, true), start + 5 * TICK);
            assert_eq!(ticker.take(start + 5 * TICK, true), 4);
        }
        dues.sort();
        assert!(dues.windows(2).all(|pair| pair[1] - pair[0] > TICK / 5), "{dues:?}");
    }
}
