//! Predicts when the first OSD will be full, from a straight line through the recent use of raw space.

use std::collections::VecDeque;

use cairn_types::map::ClusterMap;

/// OSDs refuse writes from this use on. The health check is `OSD_FULL`.
pub(crate) const FULL: f64 = 0.95;
/// The threshold of `OSD_NEARFULL`.
pub(crate) const NEARLY_FULL: f64 = 0.85;
/// No prediction is made from a shorter history.
pub(crate) const MIN_SPAN_S: u64 = 600;
const MIN_SAMPLES: usize = 5;
const SAMPLE_INTERVAL_S: u64 = 30;
const MAX_SPAN_S: u64 = 7 * 86_400;
/// A prediction reaches at most this many times as far as the history.
const MAX_EXTRAPOLATION: u64 = 200;
/// The share of the variance that the line must explain.
const MIN_FIT: f64 = 0.6;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Outlook {
    /// An OSD is full already.
    Full,
    TooLittleHistory,
    NotGrowing,
    /// Use rises and falls too much for a line.
    Irregular,
    /// Not full within this many seconds, which is as far as the history can tell.
    Beyond(u64),
    /// Full in this many seconds.
    FullIn(u64),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Forecast {
    pub(crate) outlook: Outlook,
    /// The time that the history covers.
    pub(crate) span_s: u64,
    /// The growth of raw use.
    pub(crate) bytes_per_s: f64,
}

/// Raw use by Unix time. Use is a level, so the gaps while no page is open do no harm.
#[derive(Default)]
pub(crate) struct Growth {
    capacity: u64,
    samples: VecDeque<(u64, u64)>,
}

impl Growth {
    pub(crate) fn record(&mut self, now_s: u64, used: u64, capacity: u64) {
        // An OSD that comes or goes changes the use without any write.
        if capacity != self.capacity || self.samples.back().is_some_and(|(at_s, _)| *at_s > now_s) {
            *self = Self { capacity, samples: VecDeque::new() };
        }
        if self.samples.back().is_none_or(|(at_s, _)| now_s - at_s >= SAMPLE_INTERVAL_S) {
            self.samples.push_back((now_s, used));
            self.samples.retain(|(at_s, _)| now_s - at_s <= MAX_SPAN_S);
        }
    }

    /// `headroom` is the result of [`headroom`].
    pub(crate) fn forecast(&self, headroom: f64) -> Forecast {
        let span_s = self.samples.back().zip(self.samples.front()).map_or(0, |(last, first)| last.0 - first.0);
        let (bytes_per_s, fit) = self.line();
        let outlook = if headroom <= 0.0 {
            Outlook::Full
        } else if span_s < MIN_SPAN_S || self.samples.len() < MIN_SAMPLES {
            Outlook::TooLittleHistory
        } else if bytes_per_s <= 0.0 {
            Outlook::NotGrowing
        } else if fit < MIN_FIT {
            Outlook::Irregular
        } else {
            let (left_s, horizon_s) = ((headroom / bytes_per_s) as u64, span_s * MAX_EXTRAPOLATION);
            if left_s > horizon_s { Outlook::Beyond(horizon_s) } else { Outlook::FullIn(left_s) }
        };
        Forecast { outlook, span_s, bytes_per_s }
    }

    /// The slope of the least-squares line, and its coefficient of determination.
    fn line(&self) -> (f64, f64) {
        let Some(&(first_s, first_used)) = self.samples.front() else { return (0.0, 0.0) };
        let points =
            || self.samples.iter().map(|(at_s, used)| ((at_s - first_s) as f64, *used as f64 - first_used as f64));
        let count = self.samples.len() as f64;
        let (mean_x, mean_y) = points().fold((0.0, 0.0), |(sx, sy), (x, y)| (sx + x / count, sy + y / count));
        let (mut xx, mut xy, mut yy) = (0.0, 0.0, 0.0);
        for (x, y) in points().map(|(x, y)| (x - mean_x, y - mean_y)) {
            (xx, xy, yy) = (xx + x * x, xy + x * y, yy + y * y);
        }
        if xx == 0.0 || yy == 0.0 { (0.0, 0.0) } else { (xy / xx, xy * xy / (xx * yy)) }
    }
}

/// The raw bytes that can be added before the first OSD is full, if they are spread by weight. Infinite without OSDs.
pub(crate) fn headroom(map: &ClusterMap) -> f64 {
    let placed = || map.osds.values().filter(|osd| osd.placed && osd.weight > 0 && osd.capacity > 0);
    let total: f64 = placed().map(|osd| f64::from(osd.weight)).sum();
    let each = placed().map(|osd| (osd.capacity as f64 * FULL - osd.used as f64) * total / f64::from(osd.weight));
    each.fold(f64::INFINITY, f64::min)
}

#[cfg(test)]
mod tests {
    use cairn_proto::meta;

    use super::*;

    fn history(minutes: u64, used: impl Fn(u64) -> u64) -> Growth {
        let mut growth = Growth::default();
        (0..=minutes).for_each(|minute| growth.record(1000 + minute * 60, used(minute), 1 << 40));
        growth
    }

    #[test]
    fn steady_growth_is_extrapolated_only_as_far_as_the_history_supports() {
        let growth = history(10, |minute| minute * 60_000);
        let Outlook::FullIn(seconds) = growth.forecast(3_600_000.0).outlook else { panic!() };
        assert!(seconds.abs_diff(3600) <= 1, "{seconds}");
        assert_eq!(growth.forecast(1e12).outlook, Outlook::Beyond(600 * MAX_EXTRAPOLATION));
        assert_eq!(growth.forecast(0.0).outlook, Outlook::Full);
    }

    #[test]
    fn no_date_is_given_without_a_trend() {
        let outlook = |growth: Growth| growth.forecast(1e6).outlook;
        assert_eq!(outlook(Growth::default()), Outlook::TooLittleHistory);
        assert_eq!(outlook(history(9, |minute| minute)), Outlook::TooLittleHistory);
        assert_eq!(outlook(history(20, |_| 5)), Outlook::NotGrowing);
        assert_eq!(outlook(history(20, |minute| 100 - minute)), Outlook::NotGrowing);
        assert_eq!(outlook(history(20, |minute| minute + minute % 2 * 1000)), Outlook::Irregular);
    }

    #[test]
    fn history_restarts_with_a_new_capacity_or_an_earlier_clock_and_is_bounded() {
        for (now_s, capacity) in [(9000, 1), (5, 1 << 40), (9000 + MAX_SPAN_S, 1 << 40)] {
            let mut growth = history(20, |minute| minute);
            growth.record(now_s, 7, capacity);
            assert_eq!(growth.samples, [(now_s, 7)]);
        }
    }

    #[test]
    fn the_fullest_osd_decides() {
        let osd = |id, used, placed| {
            let (uuid, location) = (vec![id as u8; 16].into(), Some(meta::Location::default()));
            meta::Osd { id, uuid, location, placed, weight: 1, capacity: 1000, used, ..Default::default() }
        };
        let osds = vec![osd(1, 100, true), osd(2, 900, true), osd(3, 1000, false)];
        let update = meta::MapUpdate { epoch: 1, full: true, cluster: vec![1; 16].into(), osds, ..Default::default() };
        assert_eq!(headroom(&ClusterMap::try_from(update).unwrap()).round(), 100.0);
        assert_eq!(headroom(&ClusterMap::default()), f64::INFINITY);
    }
}
