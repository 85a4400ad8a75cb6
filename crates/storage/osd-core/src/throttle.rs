//! Throttles recovery, rebalancing and deletion to protect client latency.
//!
//! While clients are active, copying is rate-limited. Every 100 ms the rate is adjusted by the slowest client request:
//! - Above the latency target, the rate is halved.
//! - Above half the target, it stays.
//! - Otherwise it grows: quickly at first, and slowly from three quarters of the last rate that exceeded the target.
//!
//! The rate therefore approaches the target rarely instead of constantly, because even one slow request in a hundred violates
//! it. For the same reason the rate starts low, grows only when a request has completed, and saves up little budget in a
//! pause.
//!
//! The rate has a minimum; otherwise an OSD that is always busy could never be drained. Without client requests there is no
//! limit.

use crate::Time;

/// Initial rate in bytes per second while clients are active.
const INITIAL_RATE: u64 = 8 << 20;
/// Minimum and maximum rate in bytes per second.
const MIN_RATE: u64 = 4 << 20;
const MAX_RATE: u64 = 4 << 30;
/// Interval between rate adjustments.
const WINDOW_MS: u64 = 100;
/// Unused budget accumulates for at most this long.
const BURST_MS: u64 = 20;
/// Clients count as inactive after this long without a request.
const IDLE_MS: u64 = 500;

/// A token bucket whose rate adapts to client latency.
#[derive(Debug)]
pub(crate) struct Throttle {
    rate: u64,
    /// Above this rate, growth is slow.
    slow_growth_from: u64,
    /// Bytes that may be copied now. Negative after a piece larger than the budget.
    budget: i64,
    /// When `budget` was last topped up.
    filled_at: Time,
    /// The start of the current measurement window.
    window: Time,
    /// Latency of the slowest request in this window, if any completed.
    slowest_ms: Option<u64>,
    /// The time of the last client activity.
    heard: Option<Time>,
    /// The earliest time at which a throttled caller may retry.
    waits: Option<Time>,
}

impl Default for Throttle {
    fn default() -> Self {
        let (filled_at, window) = (Time(0), Time(0));
        Self {
            rate: INITIAL_RATE,
            slow_growth_from: MAX_RATE,
            budget: 0,
            filled_at,
            window,
            slowest_ms: None,
            heard: None,
            waits: None,
        }
    }
}

impl Throttle {
    /// Records a completed client request that started at `began`.
    pub(crate) fn client(&mut self, now: Time, began: Time) {
        self.slowest_ms = self.slowest_ms.max(Some(now.ms_since(began)));
        self.heard = Some(now);
    }

    /// Charges more bytes for work that was already admitted. The next caller waits longer.
    pub(crate) fn charge(&mut self, bytes: u32) {
        self.budget -= i64::from(bytes);
    }

    /// Takes budget for a piece, or returns when to retry.
    pub(crate) fn take(&mut self, now: Time, bytes: u32, bound_ms: u32) -> Result<(), Time> {
        self.take_above(now, bytes, bound_ms, 0)
    }

    /// Like `take`, but uses only budget that has been unused for a while, so that a large deletion does not starve recovery.
    pub(crate) fn take_spare(&mut self, now: Time, bytes: u32, bound_ms: u32) -> Result<(), Time> {
        self.take_above(now, bytes, bound_ms, BURST_MS / 2)
    }

    fn take_above(&mut self, now: Time, bytes: u32, bound_ms: u32, saved_ms: u64) -> Result<(), Time> {
        self.refill(now, u64::from(bound_ms));
        if self.heard.is_none_or(|at| now.ms_since(at) >= IDLE_MS) {
            // Debt from a period without clients is not carried over.
            self.budget = self.budget.max(0);
            return Ok(());
        }
        let least = (self.rate * saved_ms / 1000) as i64;
        if self.budget > least {
            self.budget -= i64::from(bytes);
            return Ok(());
        }
        let missing = (least + 1 - self.budget) as u64;
        let until = now.plus_ms((missing * 1000).div_ceil(self.rate).max(1));
        self.waits = Some(self.waits.map_or(until, |at| at.min(until)));
        Err(until)
    }

    /// When a throttled caller may retry.
    pub(crate) fn due(&self, now: Time) -> Option<Time> {
        self.waits.filter(|at| *at > now)
    }

    fn refill(&mut self, now: Time, bound_ms: u64) {
        let since = now.0.saturating_sub(self.filled_at.0);
        let more = u128::from(self.rate) * u128::from(since) / 1_000_000_000;
        let most = (self.rate * BURST_MS / 1000) as i64;
        self.budget = self.budget.saturating_add(i64::try_from(more).unwrap_or(i64::MAX)).min(most);
        self.filled_at = now;
        let waited = self.waits.is_some_and(|at| at <= now);
        if waited {
            self.waits = None;
        }
        let age = now.ms_since(self.window);
        if age < WINDOW_MS {
            return;
        }
        // Nothing was copied in this window, so its latencies say nothing about the rate.
        if age >= IDLE_MS {
            (self.window, self.slowest_ms) = (now, None);
            return;
        }
        self.adjust_rate(bound_ms);
        (self.window, self.slowest_ms) = (now, None);
    }

    fn adjust_rate(&mut self, bound_ms: u64) {
        let Some(slowest_ms) = self.slowest_ms else { return };
        if slowest_ms > bound_ms {
            self.slow_growth_from = self.rate / 4 * 3;
            self.rate = (self.rate / 2).max(MIN_RATE);
        } else if slowest_ms <= bound_ms / 2 {
            let step = if self.rate < self.slow_growth_from { self.rate / 4 } else { self.rate / 64 };
            self.rate = (self.rate + step).min(MAX_RATE);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE: u32 = 512 << 10;

    fn ms(ms: u64) -> Time {
        Time(1_000_000_000 + ms * 1_000_000)
    }

    /// Copies whatever it is allowed for so long, while each request of a client takes what `latency` makes of the rate.
    fn copied(throttle: &mut Throttle, from: u64, lasts: u64, latency: impl Fn(u64) -> u64) -> u64 {
        let mut bytes = 0;
        for at in from..from + lasts {
            let mut now = 0;
            while now < 1 << 30 && throttle.take(ms(at), PIECE, 20).is_ok() {
                now += u64::from(PIECE);
            }
            bytes += now;
            let took = latency(throttle.rate);
            throttle.client(ms(at), ms(at.saturating_sub(took)));
        }
        bytes
    }

    #[test]
    fn without_clients_nothing_is_held_back() {
        let mut throttle = Throttle::default();
        assert!((0..10_000).all(|_| throttle.take(ms(0), PIECE, 20).is_ok()));
    }

    #[test]
    fn what_was_done_without_clients_is_not_owed_later() {
        let mut throttle = Throttle::default();
        for _ in 0..10_000 {
            assert!(throttle.take(ms(0), PIECE, 20).is_ok());
            throttle.charge(PIECE);
        }
        throttle.client(ms(1), ms(1));
        assert!(throttle.take(ms(100), PIECE, 20).is_ok());
    }

    #[test]
    fn copying_comes_before_what_takes_spare_room() {
        let mut throttle = Throttle::default();
        copied(&mut throttle, 0, 10, |_| 15);
        for at in 10..1000 {
            assert!(throttle.take_spare(ms(at), PIECE, 20).is_err());
            copied(&mut throttle, at, 1, |_| 15);
        }
        let Err(until) = throttle.take_spare(ms(1000), PIECE, 20) else { panic!("the budget is used up") };
        assert!(throttle.take_spare(until, PIECE, 20).is_ok());
    }

    #[test]
    fn it_settles_below_what_makes_clients_wait() {
        let mut throttle = Throttle::default();
        // A disk that takes 100 MB/s beside clients, and makes them wait for 50 ms above that.
        let latency = |rate| if rate > 100_000_000 { 50 } else { 1 };
        copied(&mut throttle, 0, 2000, latency);
        let bytes = copied(&mut throttle, 2000, 10_000, latency) / 10;
        assert!((40_000_000..110_000_000).contains(&bytes), "{bytes} bytes a second");
    }

    #[test]
    fn near_the_bound_it_stays() {
        let mut throttle = Throttle::default();
        // Within the bound, but only just.
        let latency = |rate| if rate > 50_000_000 { 15 } else { 1 };
        copied(&mut throttle, 0, 5000, latency);
        let rate = throttle.rate;
        assert!((50_000_001..63_000_000).contains(&rate), "{rate} bytes a second");
        copied(&mut throttle, 5000, 5000, latency);
        assert_eq!(throttle.rate, rate, "neither faster nor slower");
    }

    #[test]
    fn clients_seldom_feel_where_the_bound_is() {
        let mut throttle = Throttle::default();
        let felt = std::cell::Cell::new(0);
        let latency = |rate| {
            let slow = rate > 100_000_000;
            felt.set(felt.get() + u32::from(slow));
            if slow { 50 } else { 1 }
        };
        copied(&mut throttle, 0, 2000, latency);
        felt.set(0);
        let bytes = copied(&mut throttle, 2000, 20_000, latency) / 20;
        assert!(felt.get() <= 20 * 100, "{} of 20000 requests were slow", felt.get());
        assert!(bytes > 60_000_000, "{bytes} bytes a second");
    }

    #[test]
    fn after_a_pause_copying_begins_no_faster() {
        let mut throttle = Throttle::default();
        throttle.client(ms(0), ms(0));
        while throttle.take(ms(1), PIECE, 20).is_ok() {}
        // Clients are heard of meanwhile, and nothing is copied.
        throttle.client(ms(10_000), ms(10_000));
        let at_once = (0..100).take_while(|_| throttle.take(ms(10_000), PIECE, 20).is_ok()).count();
        assert_eq!(at_once, 1);
    }

    #[test]
    fn clients_that_always_wait_do_not_stop_it() {
        let mut throttle = Throttle::default();
        copied(&mut throttle, 0, 2000, |_| 500);
        let bytes = copied(&mut throttle, 2000, 10_000, |_| 500) / 10;
        assert!((MIN_RATE / 2..MIN_RATE * 2).contains(&bytes), "{bytes} bytes a second");
    }

    #[test]
    fn whoever_is_refused_knows_when_to_ask_again() {
        let mut throttle = Throttle::default();
        throttle.client(ms(0), ms(0));
        while throttle.take(ms(1), PIECE, 20).is_ok() {}
        let Err(until) = throttle.take(ms(1), PIECE, 20) else { panic!("the budget is used up") };
        assert_eq!(throttle.due(ms(1)), Some(until));
        assert!(throttle.take(until, PIECE, 20).is_ok());
    }
}
