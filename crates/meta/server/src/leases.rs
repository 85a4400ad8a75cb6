//! Lease timers on the leader's clock. The replicated state holds the leases and their TTLs; expiry times exist only in the
//! leader's memory. A new leader restarts every lease's full TTL, so none expires early.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cairn_proto::meta_raft::LeaseTime;
use tokio::time::Instant;

/// The most leases expired by one command.
const EXPIRED_AT_ONCE: usize = 256;

#[derive(Clone, Copy, Debug)]
struct Lease {
    ttl: Duration,
    ends: Instant,
    /// Its expiry is being proposed. It can no longer be renewed, because the client would be promised time that it does not get.
    ending: bool,
}

#[derive(Default)]
struct State {
    leases: BTreeMap<i64, Lease>,
    by_end: BTreeSet<(Instant, i64)>,
}

impl State {
    fn set(&mut self, id: i64, ttl: Duration, now: Instant) {
        self.remove(id);
        let ends = now + ttl;
        self.leases.insert(id, Lease { ttl, ends, ending: false });
        self.by_end.insert((ends, id));
    }

    fn remove(&mut self, id: i64) {
        if let Some(lease) = self.leases.remove(&id) {
            self.by_end.remove(&(lease.ends, id));
        }
    }
}

/// The leases of the cluster, as this member's state has them. Their times mean something only while it leads.
#[derive(Default)]
pub(crate) struct Leases {
    state: Mutex<State>,
}

impl Leases {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces all leases, after the state was opened or replaced.
    pub(crate) fn replace(&self, all: impl IntoIterator<Item = (i64, i64)>, now: Instant) {
        let mut state = self.lock();
        *state = State::default();
        for (id, ttl_s) in all {
            state.set(id, seconds(ttl_s), now);
        }
    }

    pub(crate) fn granted(&self, id: i64, ttl_s: i64, now: Instant) {
        self.lock().set(id, seconds(ttl_s), now);
    }

    pub(crate) fn ended(&self, id: i64) {
        self.lock().remove(id);
    }

    /// Called when this member becomes the leader: restarts every lease's TTL.
    pub(crate) fn begin(&self, now: Instant) {
        self.lock().leases.values_mut().for_each(|lease| lease.ending = false);
        self.renew_all(now);
    }

    /// Restarts every lease's TTL, except for leases whose expiry is being proposed.
    pub(crate) fn renew_all(&self, now: Instant) {
        let mut state = self.lock();
        let lasting = state.leases.iter().filter(|(_, lease)| !lease.ending);
        let all: Vec<(i64, Duration)> = lasting.map(|(id, lease)| (*id, lease.ttl)).collect();
        for (id, ttl) in all {
            state.set(id, ttl, now);
        }
    }

    /// The times of the leases that exist. With `renew`, their TTLs restart, and expiring leases count as gone.
    pub(crate) fn times(&self, ids: &[i64], renew: bool, now: Instant) -> Vec<LeaseTime> {
        let mut state = self.lock();
        let mut times = Vec::new();
        for id in ids {
            let Some(lease) = state.leases.get(id).copied().filter(|lease| !(renew && lease.ending)) else { continue };
            if renew {
                state.set(*id, lease.ttl, now);
            }
            let left = if renew { lease.ttl } else { lease.ends.saturating_duration_since(now) };
            times.push(LeaseTime { id: *id, granted_s: lease.ttl.as_secs() as i64, left_ms: left.as_millis() as i64 });
        }
        times
    }

    /// A bounded number of expired leases, oldest first. The caller proposes their expiry, and calls again if that fails.
    pub(crate) fn take_expired(&self, now: Instant) -> Vec<i64> {
        let mut state = self.lock();
        let over = state.by_end.iter().take_while(|(ends, _)| *ends <= now);
        let ids: Vec<i64> = over.take(EXPIRED_AT_ONCE).map(|(_, id)| *id).collect();
        for id in &ids {
            if let Some(lease) = state.leases.get_mut(id) {
                lease.ending = true;
            }
        }
        ids
    }
}

fn seconds(ttl_s: i64) -> Duration {
    Duration::from_secs(u64::try_from(ttl_s).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_end_in_their_order_and_renewal_moves_them() {
        let (leases, start) = (Leases::default(), Instant::now());
        leases.replace([(7, 10)], start);
        leases.granted(8, 5, start);
        let after = |s| start + Duration::from_secs(s);
        assert!(leases.take_expired(after(4)).is_empty());
        let times = leases.times(&[8, 99], true, after(4));
        assert_eq!(times, [LeaseTime { id: 8, granted_s: 5, left_ms: 5000 }]);
        assert!(leases.take_expired(after(8)).is_empty());
        assert_eq!(leases.take_expired(after(11)), [8, 7]);
        leases.ended(8);
        assert_eq!(leases.take_expired(after(60)), [7]);
    }

    #[test]
    fn a_lease_that_is_ending_is_promised_no_more_time() {
        let (leases, start) = (Leases::default(), Instant::now());
        leases.replace([(7, 10), (8, 100)], start);
        let after = |s| start + Duration::from_secs(s);
        assert_eq!(leases.take_expired(after(11)), [7]);
        assert_eq!(leases.times(&[7], true, after(11)), []);
        assert_eq!(leases.times(&[7], false, after(11)), [LeaseTime { id: 7, granted_s: 10, left_ms: 0 }]);
        leases.renew_all(after(50));
        assert_eq!(leases.take_expired(after(149)), [7], "a pause saves only what had time left");
        leases.begin(after(60));
        assert!(leases.take_expired(after(69)).is_empty(), "another term does: its end was never written down");
    }
}
