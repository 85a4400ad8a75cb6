//! Measures how long a Lease has gone without renewal, on the observer's clock.
//!
//! A Lease's timestamp is only compared with its previous value, so hosts need not have synchronized clocks. A new observer
//! gives every Lease a full duration.

use std::time::{Duration, Instant};

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::jiff::Timestamp;

/// The term of a Lease that names none, or is not there yet: a kubelet's.
const DEFAULT_LEASE_DURATION: Duration = Duration::from_secs(40);

/// The last renewal that was seen of one Lease, and when.
#[derive(Clone, Debug, Default)]
pub struct Heartbeat(Option<(Option<Timestamp>, Instant)>);

impl Heartbeat {
    /// Observes the Lease and returns the time until it expires; zero if it has expired.
    pub fn left(&mut self, lease: Option<&Lease>, now: Instant) -> Duration {
        let spec = lease.and_then(|lease| lease.spec.as_ref());
        let renewed = spec.and_then(|spec| spec.renew_time.as_ref()).map(|time| time.0);
        let since = self.0.filter(|(known, _)| *known == renewed).map_or(now, |(_, since)| since);
        self.0 = Some((renewed, since));
        let term = spec.and_then(|spec| u64::try_from(spec.lease_duration_seconds?).ok());
        term.map_or(DEFAULT_LEASE_DURATION, Duration::from_secs).saturating_sub(now.duration_since(since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_term_runs_from_when_the_renewal_was_seen_whatever_time_it_names() {
        let (mut heartbeat, start) = (Heartbeat::default(), Instant::now());
        let mut left = |year: u32, after_s: u64| {
            let spec =
                serde_json::json!({"renewTime": format!("{year}-01-01T00:00:00.000000Z"), "leaseDurationSeconds": 20});
            let lease = Lease { spec: serde_json::from_value(spec).unwrap(), ..Lease::default() };
            heartbeat.left(Some(&lease), start + Duration::from_secs(after_s)).as_secs()
        };
        assert_eq!([left(1999, 0), left(1999, 15), left(1999, 25)], [20, 5, 0]);
        assert_eq!([left(2999, 30), left(2999, 50), left(1998, 51)], [20, 0, 20]);
    }
}
