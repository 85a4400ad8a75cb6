//! Computes rates from successive replies. It has no clock and does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_proto::meta::{ActivityReport, GetActivityReply, IoCounters, OpCounters, VolumeActivity};
use cairn_types::{OsdId, VolumeId};

use crate::rates::{Activity, Daemon, OpRates, OsdRates, Rates, VolumeRates};

/// Remembers the last two reports of each connected daemon.
#[derive(Default)]
pub struct Tracker {
    has_sampled: bool,
    /// By daemon and incarnation. During a handover, a node has two attach daemons.
    history: BTreeMap<(Daemon, u64), History>,
}

struct History {
    previous: Option<ActivityReport>,
    latest: ActivityReport,
}

impl Tracker {
    /// The rates since the previous reply; `None` for the first. A daemon that was silent meanwhile gets its mean since
    /// its last report.
    pub fn update(&mut self, reply: GetActivityReply) -> Option<Activity> {
        let silent: BTreeSet<Daemon> = reply.silent.iter().map(daemon).collect();
        let mut answered = BTreeMap::new();
        for report in reply.reports {
            let key = (daemon(&report), report.incarnation);
            let history = match answered.remove(&key).or_else(|| self.history.remove(&key)) {
                // A shared poll may be returned twice, and another member may return an older one.
                Some(history) if report.clock_us <= history.latest.clock_us => history,
                known => History { previous: known.map(|history| history.latest), latest: report },
            };
            answered.insert(key, history);
        }

        let (mut activity, mut volumes, mut starting) = (Activity::default(), BTreeMap::new(), BTreeSet::new());
        for ((daemon, _), History { previous, latest }) in &answered {
            match (previous, daemon.osd) {
                (None, _) => drop(starting.insert(daemon.clone())),
                (Some(previous), Some(osd)) => activity.osds.push(osd_rates(osd, previous, latest)),
                (Some(previous), None) => add_volumes(&mut volumes, previous, latest),
            }
        }
        activity.volumes = volumes.into_values().collect();
        activity.total = activity.volumes.iter().map(|volume| volume.rates).sum();
        activity.starting = starting.into_iter().collect();
        let measured = answered.iter().filter(|(_, history)| history.previous.is_some());
        activity.measured = measured.map(|((daemon, _), _)| daemon.clone()).collect();
        activity.measured.dedup();

        self.history.retain(|(daemon, _), _| silent.contains(daemon) && !activity.starting.contains(daemon));
        self.history.append(&mut answered);
        activity.silent = silent.into_iter().collect();
        std::mem::replace(&mut self.has_sampled, true).then_some(activity)
    }
}

fn daemon(report: &ActivityReport) -> Daemon {
    Daemon { osd: report.osd.map(OsdId), host: report.host.clone() }
}

/// The time between two reports of one daemon. It is never zero.
#[derive(Clone, Copy)]
struct Interval {
    seconds: f64,
}

impl Interval {
    fn between(previous: &ActivityReport, latest: &ActivityReport) -> Self {
        Self { seconds: (latest.clock_us - previous.clock_us) as f64 / 1e6 }
    }

    /// A counter that has fallen is taken to have restarted from zero.
    fn rate(self, before: u64, after: u64) -> f64 {
        after.checked_sub(before).unwrap_or(after) as f64 / self.seconds
    }

    fn io(self, before: Option<IoCounters>, after: Option<IoCounters>) -> Rates {
        let (before, after) = (before.unwrap_or_default(), after.unwrap_or_default());
        Rates {
            read: self.op(before.read, after.read),
            write: self.op(before.write, after.write),
            discard: self.op(before.discard, after.discard),
        }
    }

    fn op(self, before: Option<OpCounters>, after: Option<OpCounters>) -> OpRates {
        let (before, after) = (before.unwrap_or_default(), after.unwrap_or_default());
        OpRates {
            iops: self.rate(before.operations, after.operations),
            bytes_per_s: self.rate(before.bytes, after.bytes),
            queue_depth: self.rate(before.latency_us, after.latency_us) / 1e6,
            errors_per_s: self.rate(before.errors, after.errors),
        }
    }
}

fn osd_rates(osd: OsdId, previous: &ActivityReport, latest: &ActivityReport) -> OsdRates {
    let interval = Interval::between(previous, latest);
    OsdRates {
        osd,
        host: latest.host.clone(),
        rates: interval.io(previous.io, latest.io),
        recovery_bytes_per_s: interval.rate(previous.recovery_bytes, latest.recovery_bytes),
    }
}

fn add_volumes(volumes: &mut BTreeMap<u64, VolumeRates>, previous: &ActivityReport, latest: &ActivityReport) {
    let interval = Interval::between(previous, latest);
    let earlier: BTreeMap<(u64, u64), &VolumeActivity> =
        previous.volumes.iter().map(|volume| ((volume.volume, volume.incarnation), volume)).collect();
    for after in &latest.volumes {
        // Counters that the previous report lacks have started from zero since.
        let before = earlier.get(&(after.volume, after.incarnation));
        let sum = volumes.entry(after.volume).or_default();
        sum.volume = VolumeId(after.volume);
        // Daemons are visited in the order of their hosts.
        if sum.nodes.last() != Some(&latest.host) {
            sum.nodes.push(latest.host.clone());
        }
        sum.rates = sum.rates + interval.io(before.and_then(|before| before.io), after.io);
        let throttled = interval.rate(before.map_or(0, |before| before.throttled_us), after.throttled_us) / 1e6;
        sum.throttled = sum.throttled.max(throttled.min(1.0));
        sum.in_flight += u64::from(after.in_flight);
        sum.oldest = sum.oldest.max((after.in_flight > 0).then(|| Duration::from_micros(after.oldest_request_us)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `operations` writes of 4 KiB that took `each_us` each.
    fn writes(operations: u64, each_us: u64) -> Option<IoCounters> {
        let write = OpCounters { operations, bytes: operations * 4096, latency_us: operations * each_us, errors: 0 };
        Some(IoCounters { write: Some(write), ..IoCounters::default() })
    }

    fn volume(volume: u64, incarnation: u64, operations: u64) -> VolumeActivity {
        VolumeActivity { volume, incarnation, io: writes(operations, 1000), ..VolumeActivity::default() }
    }

    fn node(host: &str, incarnation: u64, clock_s: u64, volumes: Vec<VolumeActivity>) -> ActivityReport {
        ActivityReport { host: host.into(), incarnation, clock_us: clock_s * 1_000_000, volumes, ..Default::default() }
    }

    fn osd(incarnation: u64, clock_s: u64, operations: u64) -> ActivityReport {
        let report = node("h", incarnation, clock_s, Vec::new());
        ActivityReport { osd: Some(3), io: writes(operations, 500), recovery_bytes: operations * 10, ..report }
    }

    fn after(first: Vec<ActivityReport>) -> Tracker {
        let mut tracker = Tracker::default();
        assert_eq!(tracker.update(GetActivityReply { reports: first, silent: Vec::new() }), None);
        tracker
    }

    fn next(tracker: &mut Tracker, reports: Vec<ActivityReport>) -> Activity {
        tracker.update(GetActivityReply { reports, silent: Vec::new() }).unwrap()
    }

    #[test]
    fn rates_use_each_daemons_own_clock() {
        let mut tracker = after(vec![node("a", 1, 100, vec![volume(7, 1, 50)]), osd(2, 9000, 10)]);
        let activity = next(&mut tracker, vec![node("a", 1, 102, vec![volume(7, 1, 250)]), osd(2, 9004, 410)]);
        assert_eq!((activity.total.iops(), activity.total.bytes_per_s()), (100.0, 409_600.0));
        assert_eq!(activity.total.latency(), Some(Duration::from_millis(1)));
        assert_eq!((activity.total.read.latency(), activity.volumes[0].oldest), (None, None));
        assert_eq!((activity.osd_total().iops(), activity.recovery_bytes_per_s()), (100.0, 1000.0));
    }

    #[test]
    fn a_shared_volume_is_summed_over_its_nodes_with_weighted_latency() {
        let mut tracker = after(vec![node("b", 1, 1, vec![volume(7, 1, 0)]), node("a", 2, 1, vec![volume(7, 5, 0)])]);
        let fast = VolumeActivity { in_flight: 2, oldest_request_us: 30, throttled_us: 250_000, ..volume(7, 1, 300) };
        let slow = VolumeActivity { io: writes(100, 5000), in_flight: 1, oldest_request_us: 90, ..volume(7, 5, 0) };
        let activity = next(&mut tracker, vec![node("b", 1, 2, vec![fast]), node("a", 2, 2, vec![slow])]);
        let [shared] = &activity.volumes[..] else { panic!("{activity:?}") };
        assert_eq!(shared.nodes, ["a", "b"]);
        assert_eq!(
            activity.measured.iter().map(ToString::to_string).collect::<Vec<_>>(),
            ["attach on a", "attach on b"]
        );
        assert_eq!((shared.rates.iops(), shared.rates.latency()), (400.0, Some(Duration::from_millis(2))));
        assert_eq!((shared.throttled, shared.in_flight, shared.oldest), (0.25, 3, Some(Duration::from_micros(90))));
    }

    #[test]
    fn a_restarted_daemon_has_no_rate_for_one_sample() {
        let mut tracker = after(vec![osd(1, 500, 1_000_000)]);
        let restarted = next(&mut tracker, vec![osd(2, 900, 40)]);
        assert!(restarted.osds.is_empty() && restarted.measured.is_empty());
        assert_eq!(restarted.starting[0].to_string(), "osd-3 on h");
        assert_eq!(next(&mut tracker, vec![osd(2, 901, 45)]).osd_total().iops(), 5.0);
    }

    #[test]
    fn new_and_reset_counters_start_from_zero_and_a_detached_volume_is_gone() {
        let mut tracker = after(vec![node("a", 1, 1, vec![volume(1, 1, 5), volume(2, 1, 900), volume(3, 1, 9)])]);
        let activity =
            next(&mut tracker, vec![node("a", 1, 2, vec![volume(1, 2, 10), volume(2, 1, 20), volume(4, 1, 30)])]);
        let found: Vec<_> = activity.volumes.iter().map(|volume| (volume.volume.0, volume.rates.iops())).collect();
        assert_eq!(found, [(1, 10.0), (2, 20.0), (4, 30.0)]);
    }

    #[test]
    fn a_repeated_or_older_report_keeps_the_last_rate() {
        let mut tracker = after(vec![osd(1, 10, 0)]);
        for reports in [vec![osd(1, 12, 20)], vec![osd(1, 12, 20), osd(1, 12, 20)], vec![osd(1, 11, 3)]] {
            assert_eq!(next(&mut tracker, reports).osd_total().iops(), 10.0);
        }
        assert_eq!(next(&mut tracker, vec![osd(1, 13, 21)]).osd_total().iops(), 1.0);
    }

    #[test]
    fn a_silent_daemon_is_unknown_and_then_gets_its_mean_over_the_gap() {
        let mut tracker = after(vec![node("a", 1, 10, vec![volume(7, 1, 0)])]);
        let silent = vec![ActivityReport { host: "a".into(), ..ActivityReport::default() }];
        let activity = tracker.update(GetActivityReply { reports: Vec::new(), silent }).unwrap();
        assert_eq!((activity.volumes.len(), activity.silent[0].to_string()), (0, "attach on a".to_owned()));
        assert_eq!(next(&mut tracker, vec![node("a", 1, 14, vec![volume(7, 1, 40)])]).total.iops(), 10.0);
        assert_eq!(next(&mut tracker, Vec::new()), Activity::default());
        assert!(tracker.history.is_empty(), "a disconnected daemon is forgotten");
    }
}
