//! How fast this OSD copies for recovery and movement, and deletes, so that clients do not pay for it.
//!
//! While clients work, copying has a rate, and the rate follows what clients feel. It is judged every tenth of a second, by
//! the slowest of their requests: above the bound it is halved; above half the bound it stays; below that it grows,
//! quickly as long as nothing is known of what is too much, and slowly from three quarters of what last was. So it
//! comes near the bound seldom instead of all the time: a bound that one request in a hundred breaks is broken. It begins
//! low for the same reason, nothing grows without a request to show for it, and a pause does not fill a purse that is
//! then spent at once.
//!
//! It never falls below a floor, or an OSD that is always busy would never be emptied. While no client asks for anything
//! there is no rate.

use crate::Time;

/// Bytes per second with which copying begins while clients work.
const INITIAL_RATE: u64 = 8 << 20;
/// It never falls below this, and never counts above that.
const MIN_RATE: u64 = 4 << 20;
const MAX_RATE: u64 = 4 << 30;
/// How long one look at the clients takes.
const WINDOW_MS: u64 = 100;
/// What was not copied for so long may be made up for at once, and no more.
const BURST_MS: u64 = 20;
/// Without a request for so long there are no clients.
const IDLE_MS: u64 = 500;

/// See the file's head.
#[derive(Debug)]
pub(crate) struct Throttle {
    rate: u64,
    /// From here on it grows slowly.
    slow_growth_from: u64,
    /// Bytes that may be copied at once; negative after a piece larger than that.
    budget: i64,
    filled_at: Time,
    window: Time,
    /// The slowest request of this window, if one was done in it.
    slowest_ms: Option<u64>,
    heard: Option<Time>,
    /// Something waits for room, until then.
    waits: Option<Time>,
}

impl Default for Throttle {
    fn default() -> Self {
        let (filled_at, window) = (Time(0), Time(0));
        Self { rate: INITIAL_RATE, slow_growth_from: MAX_RATE, budget: 0, filled_at, window, slowest_ms: None, heard: None, waits: None }
    }
}

impl Throttle {
    /// A client's request that began then is done.
    pub(crate) fn client(&mut self, now: Time, began: Time) {
        self.slowest_ms = self.slowest_ms.max(Some(now.ms_since(began)));
        self.heard = Some(now);
    }

    /// A piece goes on that was begun with room: whoever comes next waits the longer.
    pub(crate) fn charge(&mut self, bytes: u32) {
        self.budget -= i64::from(bytes);
    }

    /// Takes room for a piece. Otherwise: when to ask again.
    pub(crate) fn take(&mut self, now: Time, bytes: u32, bound_ms: u32) -> Result<(), Time> {
        self.take_above(now, bytes, bound_ms, 0)
    }

    /// The same of room that nobody else has wanted for a while: a large deletion must not keep a group short of a copy.
    pub(crate) fn take_spare(&mut self, now: Time, bytes: u32, bound_ms: u32) -> Result<(), Time> {
        self.take_above(now, bytes, bound_ms, BURST_MS / 2)
    }

    fn take_above(&mut self, now: Time, bytes: u32, bound_ms: u32, saved_ms: u64) -> Result<(), Time> {
        self.refill(now, u64::from(bound_ms));
        if self.heard.is_none_or(|at| now.ms_since(at) >= IDLE_MS) {
            // What nobody felt is not paid off when clients are back.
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

    /// When something that was refused may be asked for again.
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
        // Nothing was copied meanwhile: what clients felt then says nothing about copying.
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
        let Err(until) = throttle.take_spare(ms(1000), PIECE, 20) else { panic!("there is no room") };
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
        let Err(until) = throttle.take(ms(1), PIECE, 20) else { panic!("there is no room") };
        assert_eq!(throttle.due(ms(1)), Some(until));
        assert!(throttle.take(until, PIECE, 20).is_ok());
    }
}
