//! The full-screen view: its layout and its keys.

use std::pin::pin;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use console::{Alignment, pad_str, style, truncate_str};
use futures::StreamExt;

use super::report::{By, Report, Sample, Selection};
use super::terminal::{Event, Terminal};
use super::{Source, render};
use crate::failure::{Failure, Outcome};
use crate::output::printable;

const KEYS: &str = "v volumes  c claims  n namespaces  o OSDs  s sort  w wide  q quit";
const SHORT_KEYS: &str = "Tab view  s sort  q quit";
/// How much later than its interval a sample may arrive before the screen says so. A failing call takes much longer.
const GRACE: Duration = Duration::from_secs(5);
/// How often the age of an overdue sample is redrawn.
const TICK: Duration = Duration::from_secs(1);

struct Screen {
    selection: Selection,
    wide: bool,
    /// The last successful sample.
    sample: Option<(Instant, Sample)>,
    /// The age from which that sample is marked as old.
    max_age: Duration,
    /// Why the samples since then have failed.
    error: Option<Failure>,
}

/// Runs until the user quits. A failed sample is shown, and the next is tried.
pub(super) async fn run(source: Source, selection: Selection, wide: bool) -> Outcome {
    let failed = || Failure::while_("cannot use the terminal (--count prints plain tables)");
    let mut terminal = Terminal::open().map_err(failed())?;
    let mut screen = Screen { selection, wide, sample: None, max_age: source.interval + GRACE, error: None };
    let mut samples = pin!(futures::stream::unfold(source, async |mut source| Some((source.next(true).await, source))));
    loop {
        let (height, width) = terminal.size();
        terminal.draw(&screen.lines(height, width)).map_err(failed())?;
        let overdue_in = screen.max_age.saturating_sub(screen.age().unwrap_or_default());
        tokio::select! {
            () = tokio::time::sleep(overdue_in.max(TICK)) => {}
            Some(sample) = samples.next() => match sample {
                Ok(sample) => (screen.sample, screen.error) = (Some((Instant::now(), sample)), None),
                Err(error) => screen.error = Some(error),
            },
            event = terminal.next_event() => match event.map_err(failed())? {
                Event::Quit | Event::Key(b'q') => return Ok(()),
                Event::Key(key) => screen.handle_key(key),
                Event::Redraw => {}
            },
        }
    }
}

impl Screen {
    fn age(&self) -> Option<Duration> {
        self.sample.as_ref().map(|(at, _)| at.elapsed())
    }

    fn handle_key(&mut self, key: u8) {
        let Selection { by, sort, .. } = &mut self.selection;
        match key {
            b'v' => *by = By::Volume,
            b'c' => *by = By::Claim,
            b'n' => *by = By::Namespace,
            b'o' => *by = By::Osd,
            b'\t' => *by = following(by),
            b's' => *sort = following(sort),
            b'w' => self.wide = !self.wide,
            _ => {}
        }
    }

    /// At most `height` lines of at most `width` columns. Rows are left out first.
    fn lines(&self, height: usize, width: usize) -> Vec<String> {
        let fit = |line: &str| truncate_str(line, width, "~").into_owned();
        let report = self.sample.as_ref().map(|(_, sample)| Report::new(sample, &self.selection));
        let mut notes = Vec::new();
        let waiting = self.age().filter(|age| *age >= self.max_age).map(|_| "waiting for the metadata members");
        if let Some(cause) = self.error.as_ref().map(|error| &*error.message).or(waiting) {
            let age = self.age().map(|age| format!(" for {} s", age.as_secs()));
            notes.push(format!("Not updated{}: {}", age.unwrap_or_default(), printable(cause)));
        }
        notes.extend(report.iter().flat_map(render::notes));

        let (mut body, mut shown) = (Vec::new(), String::new());
        if let Some(mut report) = report {
            // The title, the summary, an empty line, the heading and the keys.
            report.rows.truncate(height.saturating_sub(5 + notes.len()));
            shown = format!(", {} of {} rows", report.rows.len(), report.row_count);
            let mut table = render::table(&report, self.wide, width).into_iter().map(|line| fit(&line));
            let heading = table.next().unwrap_or_default();
            let heading = style(pad_str(&heading, width, Alignment::Left, None)).reverse().to_string();
            body.extend([fit(&render::summary(&report)), String::new(), heading].into_iter().chain(table));
        } else {
            body.push(fit("Measuring..."));
        }
        let mut lines = vec![style(fit(&(self.title() + &shown))).bold().to_string()];
        lines.extend(body);
        lines.extend(notes.iter().map(|note| style(fit(note)).yellow().to_string()));
        lines.resize(height.saturating_sub(1), String::new());
        lines.push(style(fit(if width < KEYS.len() { SHORT_KEYS } else { KEYS })).dim().to_string());
        lines
    }

    fn title(&self) -> String {
        let Selection { by, sort, pool, namespace, .. } = &self.selection;
        let mut title = format!("cairn top: by {}, sorted by {}", name(by), name(sort));
        for (what, value) in [("pool", pool), ("namespace", namespace)] {
            if let Some(value) = value.as_ref().filter(|_| *by != By::Osd) {
                title += &format!(", {what} {}", printable(value));
            }
        }
        title
    }
}

fn following<T: ValueEnum + PartialEq>(current: &T) -> T {
    T::value_variants()
        .iter()
        .cycle()
        .skip_while(|value| *value != current)
        .nth(1)
        .expect("the cycle is endless")
        .clone()
}

fn name(value: &impl ValueEnum) -> String {
    value.to_possible_value().expect("no value is skipped").get_name().to_owned()
}

#[cfg(test)]
mod tests {
    use cairn_activity::{Activity, VolumeRates};
    use cairn_types::VolumeId;

    use super::*;
    use crate::failure::Code;

    fn screen() -> Screen {
        let volumes = (0..100).map(|id| VolumeRates { volume: VolumeId(id), ..VolumeRates::default() }).collect();
        let activity = Activity { volumes, ..Activity::default() };
        let sample = Some((Instant::now(), Sample { activity, ..Sample::default() }));
        let error = Some(Failure::new(Code::Unreachable, "no member\nanswers"));
        Screen { selection: Selection::default(), wide: false, sample, max_age: Duration::MAX, error }
    }

    #[test]
    fn the_view_fills_any_screen_exactly_and_keeps_old_rows_with_the_error() {
        for (height, width) in [(1, 1), (3, 10), (24, 80), (200, 300)] {
            let lines = screen().lines(height, width);
            assert!(lines.len() == height && lines.iter().all(|line| console::measure_text_width(line) <= width));
        }
        let lines = screen().lines(24, 80);
        assert!(lines[0].contains("17 of 100 rows") && lines[4].starts_with("id:0 "), "{lines:#?}");
        assert!(lines[21].contains("Not updated for ") && lines[21].contains("no member?answers"), "{lines:#?}");
    }

    #[test]
    fn an_overdue_sample_is_marked_before_its_call_fails() {
        let is_marked =
            |max_age| Screen { max_age, error: None, ..screen() }.lines(24, 80).concat().contains("Not updated");
        assert_eq!([Duration::MAX, Duration::ZERO].map(is_marked), [false, true]);
    }

    #[test]
    fn keys_cycle_through_views_and_orders() {
        let mut screen = screen();
        b"o\t\tsssss?".iter().for_each(|key| screen.handle_key(*key));
        assert_eq!(screen.title(), "cairn top: by claim, sorted by throughput");
    }
}
