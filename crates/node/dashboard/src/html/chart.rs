//! Line charts as inline SVG. The plot stretches with its card, so its labels are HTML.

use std::fmt::Write;

use cairn_activity::{OpRates, Rates};
use maud::{Markup, html};

use super::{format, unknown};
use crate::data::activity::{HISTORY_S, Live, MAX_AGE_S, now};

const WIDTH: f64 = 600.0;
const HEIGHT: f64 = 200.0;
/// Samples are averaged into at most this many points.
const MAX_POINTS: f64 = 120.0;

#[derive(Clone, Copy)]
enum Unit {
    Iops,
    Throughput,
    Latency,
}

impl Unit {
    fn text(self, value: f64) -> String {
        match self {
            Self::Iops => format::iops(value),
            Self::Throughput => format::throughput(value),
            Self::Latency => format::seconds(value),
        }
    }

    /// The top of the axis: at least `peak`, and round, as is its half.
    fn ceiling(self, peak: f64) -> f64 {
        let round_up = |value: f64| {
            let power = 10f64.powf(value.log10().floor());
            [1.0, 2.0, 3.0, 4.0, 6.0, 8.0]
                .map(|step| step * power)
                .into_iter()
                .find(|top| *top >= value)
                .unwrap_or(10.0 * power)
        };
        match self {
            Self::Iops => round_up(peak.max(10.0)),
            Self::Latency => round_up(peak.max(0.001)),
            Self::Throughput => {
                let peak = peak.max(2048.0);
                let unit = 2f64.powf((peak.log2() / 10.0).floor() * 10.0);
                if peak / unit > 800.0 { unit * 1024.0 } else { unit * round_up(peak / unit) }
            }
        }
    }
}

struct Series {
    name: &'static str,
    /// By Unix time. `None` is unknown.
    points: Vec<(f64, Option<f64>)>,
    /// The current value.
    current: Option<String>,
}

/// The unbroken stretches of a series, as the means of buckets of `step` seconds. Buckets are aligned to the clock, so a
/// line keeps its shape as it scrolls.
fn stretches(points: &[(f64, Option<f64>)], step: f64) -> Vec<Vec<(f64, f64)>> {
    let known = points
        .chunk_by(|a, b| a.1.is_some() && b.1.is_some() && b.0 - a.0 < MAX_AGE_S)
        .filter(|run| run[0].1.is_some());
    let mean = |bucket: &[(f64, Option<f64>)]| {
        (bucket[bucket.len() - 1].0, bucket.iter().filter_map(|point| point.1).sum::<f64>() / bucket.len() as f64)
    };
    known.map(|run| run.chunk_by(|a, b| (a.0 / step).floor() == (b.0 / step).floor()).map(mean).collect()).collect()
}

/// The path of a series' line, and that of the area under it.
fn paths(stretches: &[Vec<(f64, f64)>], (start, window): (f64, f64), top: f64) -> (String, String) {
    let x = |at: f64| ((at - start) / window * WIDTH).clamp(0.0, WIDTH).round();
    let (mut line, mut area) = (String::new(), String::new());
    for stretch in stretches {
        let mut points = String::new();
        for (at, value) in stretch {
            let _ = write!(points, " {},{}", x(*at), (HEIGHT - value / top * HEIGHT).round());
        }
        // `h0` makes a single point visible.
        let _ = write!(line, "M{points}h0");
        let _ = write!(area, "M{},{HEIGHT}{points}V{HEIGHT}Z", x(stretch[0].0));
    }
    (line, area)
}

fn chart(title: &str, unit: Unit, current: Option<String>, series: &[Series]) -> Markup {
    let now = now();
    let times = || series.iter().flat_map(|series| &series.points).map(|point| point.0);
    // While samples arrive, the newest is at the right edge.
    let end = times().next_back().filter(|last| now - last < MAX_AGE_S).unwrap_or(now);
    let covered = times().next().map_or(0.0, |first| end - first);
    // Whole minutes, so that the lines fill the plot from the first minute on.
    let window = (((covered + MAX_AGE_S) / 60.0).floor() * 60.0).clamp(60.0, HISTORY_S);
    let line = |series: &Series| {
        let first = series.points.partition_point(|point| point.0 < end - window);
        stretches(&series.points[first..], window / MAX_POINTS)
    };
    let lines: Vec<_> = series.iter().map(line).collect();
    let peak = lines.iter().flatten().flatten().map(|point| point.1).reduce(f64::max);
    let (top, minutes) = (unit.ceiling(peak.unwrap_or(0.0)), window / 60.0);
    let summary = peak.map_or_else(|| "no data".to_owned(), |peak| format!("peak {}", unit.text(peak)));
    html! {
        section.card.chart {
            header {
                div { h2 { (title) } p.figure { @if let Some(current) = current { (current) } @else { (unknown()) } } }
                @if series.len() > 1 {
                    ul.legend { @for one in series {
                        li class=(one.name) { span { (one.name) } b { (one.current.as_deref().unwrap_or("–")) } }
                    } }
                }
            }
            div.plot {
                @if peak.is_some() {
                    span.top { (unit.text(top)) }
                    span.half { (unit.text(top / 2.0)) }
                } @else {
                    span.blank { "No data" }
                }
                svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" role="img"
                    aria-label={ (title) " over the last " (minutes) " min: " (summary) } {
                    path.grid d={ "M0,0H" (WIDTH) "M0," (HEIGHT / 2.0) "H" (WIDTH) "M0," (HEIGHT) "H" (WIDTH) } {}
                    @for (one, stretches) in series.iter().zip(&lines) {
                        @let (line, area) = paths(stretches, (end - window, window), top);
                        g class=(one.name) { path.area d=(area) {} path.line d=(line) {} }
                    }
                }
            }
            footer { span { (minutes) " min ago" } span { "now" } }
        }
    }
}

/// IOPS, throughput and latency of the subject of `live`.
pub(crate) fn io(live: &Live) -> Markup {
    let now = live.rates();
    let both = |unit: Unit, value: fn(&OpRates) -> Option<f64>| {
        let series = |name, kind: fn(&Rates) -> &OpRates| Series {
            name,
            points: live.history.iter().map(|(at, rates)| (*at, rates.as_ref().map(kind).and_then(value))).collect(),
            current: now.as_ref().map(kind).and_then(value).map(|value| unit.text(value)),
        };
        [series("read", |rates| &rates.read), series("write", |rates| &rates.write)]
    };
    let iops = both(Unit::Iops, |rates| Some(rates.iops));
    let throughput = both(Unit::Throughput, |rates| Some(rates.bytes_per_s));
    let latency = both(Unit::Latency, |rates| rates.latency().map(|mean| mean.as_secs_f64()));
    html! {
        div.charts id="charts" {
            (chart("IOPS", Unit::Iops, now.map(|now| format::iops(now.iops())), &iops))
            (chart("Throughput", Unit::Throughput, now.map(|now| format::throughput(now.bytes_per_s())), &throughput))
            (chart("Mean latency", Unit::Latency, now.map(|now| format::latency(now.latency())), &latency))
        }
        @if let Some(error) = &live.error { p.note id="no-live" { "Live I/O is unknown: " (error) } }
    }
}

/// What all OSDs receive by recovery and backfill.
pub(crate) fn recovery(live: &Live) -> Markup {
    let current = live.latest.as_ref().and(live.recovery.last()).and_then(|last| last.1).map(format::throughput);
    let series = Series { name: "recovery", points: live.recovery.clone(), current: None };
    chart("Recovery and backfill", Unit::Throughput, current, &[series])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_breaks_where_the_value_is_unknown_or_was_not_sampled() {
        let points =
            [(0.0, Some(2.0)), (2.0, Some(4.0)), (4.0, Some(8.0)), (6.0, None), (8.0, Some(1.0)), (60.0, Some(0.0))];
        let found = stretches(&points, 4.0);
        assert_eq!(found, [vec![(2.0, 3.0), (4.0, 8.0)], vec![(8.0, 1.0)], vec![(60.0, 0.0)]]);
        let (line, area) = paths(&found[..2], (0.0, 60.0), 10.0);
        assert_eq!(
            (line.as_str(), area.as_str()),
            ("M 20,140 40,40h0M 80,180h0", "M20,200 20,140 40,40V200ZM80,200 80,180V200Z")
        );
    }

    #[test]
    fn the_axis_ends_at_a_round_value() {
        let top = |unit: Unit, peak| unit.text(unit.ceiling(peak));
        assert_eq!([0.0, 2001.0, 8500.0].map(|peak| top(Unit::Iops, peak)), ["10", "3,000", "10,000"]);
        assert_eq!([0.0, 5e6, 9e5].map(|peak| top(Unit::Throughput, peak)), ["2 KiB/s", "6 MiB/s", "1 MiB/s"]);
        assert_eq!(top(Unit::Latency, 0.017), "20 ms");
    }

    #[test]
    fn without_samples_nothing_reads_as_zero() {
        let page = io(&Live::default()).into_string();
        assert_eq!((page.matches(">unknown<").count(), page.matches("No data").count()), (3, 3));
        assert!(!page.contains(">0"), "{page}");
    }
}
