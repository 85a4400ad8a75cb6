//! Formats a [`Report`] as lines of text, for the screen and for plain output.

use console::{Alignment, measure_text_width, pad_str, truncate_str};

use super::report::{By, Report, Row};
use crate::output::printable;

const GAP: &str = "  ";
/// On a narrow screen, this many columns stay while the name is shortened, but not below [`MIN_NAME_WIDTH`].
const MAIN_COLUMNS: usize = 7;
const MIN_NAME_WIDTH: usize = 16;
/// The most daemons that a note names.
const MAX_NAMED: usize = 5;
const NONE: &str = "-";

/// A heading, the least width of a number so that columns do not move between samples (0 for text), and a row's cell.
type Column = (&'static str, usize, fn(&Row) -> String);

/// In the order of importance: a narrow screen drops the last ones.
fn columns(report: &Report, wide: bool) -> Vec<Column> {
    let name = match report.by {
        By::Volume => "VOLUME",
        By::Claim => "CLAIM",
        By::Namespace => "NAMESPACE",
        By::Osd => "OSD",
    };
    let mut columns: Vec<Column> = vec![
        (name, 0, |row| row.name.clone()),
        ("R-IOPS", 6, |row| count(row.io.read_iops)),
        ("W-IOPS", 6, |row| count(row.io.write_iops)),
        ("READ/s", 9, |row| bytes(row.io.read_bytes_per_s)),
        ("WRITE/s", 9, |row| bytes(row.io.write_bytes_per_s)),
        ("R-LAT", 7, |row| time(row.io.read_latency_s)),
        ("W-LAT", 7, |row| time(row.io.write_latency_s)),
    ];
    let errors: Column = ("ERR/s", 5, |row| count(row.io.errors_per_s));
    let discards: Column = ("D-IOPS", 6, |row| count(row.io.discard_iops));
    if report.by == By::Osd {
        columns.push(("RECOVERY/s", 9, |row| bytes(row.recovery_bytes_per_s.unwrap_or(0.0))));
        columns.extend([errors, ("HOST", 0, |row| list(&row.hosts))]);
        columns.extend(wide.then_some(discards));
        return columns;
    }
    columns.push(("THROTTLED", 4, |row| format!("{:.0}%", row.throttled_ratio.unwrap_or(0.0) * 100.0)));
    columns.push(("OLDEST", 7, |row| time(row.oldest_request_s)));
    columns.push(("QUEUE", 4, |row| row.in_flight.unwrap_or(0).to_string()));
    columns.push(errors);
    match report.by {
        By::Volume if report.rows.iter().any(|row| row.pvc.is_some()) => columns.push(("CLAIM", 0, claim)),
        By::Claim if wide => columns.push(("VOLUME", 0, |row| list(&row.volumes))),
        By::Namespace => columns.push(("VOLUMES", 4, |row| row.volumes.len().to_string())),
        _ => {}
    }
    if wide {
        columns.extend([discards, ("POOL", 0, |row| list(&row.pools)), ("NODES", 0, |row| list(&row.hosts))]);
    }
    columns
}

/// The heading and one line per row, fitted to `width` as far as possible.
pub(super) fn table(report: &Report, wide: bool, width: usize) -> Vec<String> {
    let columns = columns(report, wide);
    let heading = columns.iter().map(|(heading, ..)| (*heading).to_owned()).collect();
    let cells = |row| columns.iter().map(|(.., cell)| printable(&cell(row))).collect();
    let lines: Vec<Vec<String>> = std::iter::once(heading).chain(report.rows.iter().map(cells)).collect();
    let widest = |at: usize| lines.iter().map(|line| measure_text_width(&line[at])).fold(columns[at].1, usize::max);
    let mut widths: Vec<usize> = (0..columns.len()).map(widest).collect();

    let excess =
        |widths: &[usize]| (widths.iter().sum::<usize>() + GAP.len() * (widths.len() - 1)).saturating_sub(width);
    while excess(&widths) > 0 && widths.len() > MAIN_COLUMNS {
        widths.pop();
    }
    widths[0] = widths[0].saturating_sub(excess(&widths)).max(widths[0].min(MIN_NAME_WIDTH));
    while excess(&widths) > 0 && widths.len() > 1 {
        widths.pop();
    }

    let line = |cells: &Vec<String>| {
        let padded = cells.iter().zip(&widths).zip(&columns).map(|((cell, width), (_, number_width, _))| {
            let alignment = if *number_width == 0 { Alignment::Left } else { Alignment::Right };
            pad_str(&truncate_str(cell, *width, "~"), *width, alignment, None).into_owned()
        });
        padded.collect::<Vec<_>>().join(GAP).trim_end().to_owned()
    };
    lines.iter().map(line).collect()
}

/// The totals, in one line.
pub(super) fn summary(report: &Report) -> String {
    let total = &report.total;
    let part = |iops, bytes_per_s, latency_s: Option<f64>| {
        let latency = latency_s.map(|_| format!(", {}", time(latency_s))).unwrap_or_default();
        format!("{} IOPS, {}/s{latency}", count(iops), bytes(bytes_per_s))
    };
    format!(
        "Read: {}   Write: {}",
        part(total.read_iops, total.read_bytes_per_s, total.read_latency_s),
        part(total.write_iops, total.write_bytes_per_s, total.write_latency_s)
    )
}

/// What the table leaves out, and why.
pub(super) fn notes(report: &Report) -> Vec<String> {
    let mut notes = Vec::new();
    for (what, daemons) in [
        ("Down, unreachable or too old, so not counted", &report.missing),
        ("No answer, so not counted", &report.silent),
        ("Counted from the next sample", &report.starting),
    ] {
        if !daemons.is_empty() {
            let more =
                daemons.len().checked_sub(MAX_NAMED).filter(|more| *more > 0).map(|more| format!(" and {more} more"));
            let named = daemons[..daemons.len().min(MAX_NAMED)].join(", ");
            notes.push(format!("{what}: {}{}", printable(&named), more.unwrap_or_default()));
        }
    }
    if report.unnamed_volumes > 0 {
        notes.push(format!("Volumes whose name and claim could not be looked up: {}", report.unnamed_volumes));
    }
    if report.row_count == 0 && notes.is_empty() {
        notes.push(match report.by {
            By::Volume => "No matching volume is attached.".to_owned(),
            By::Claim | By::Namespace => "No matching volume of a claim is attached.".to_owned(),
            By::Osd => "No OSD reports; see `cairn health` and `cairn upgrade status`.".to_owned(),
        });
    }
    notes
}

fn claim(row: &Row) -> String {
    row.namespace
        .as_ref()
        .zip(row.pvc.as_ref())
        .map_or(NONE.to_owned(), |(namespace, pvc)| format!("{namespace}/{pvc}"))
}

fn list<'a>(items: impl IntoIterator<Item = &'a String>) -> String {
    let items: Vec<&str> = items.into_iter().map(String::as_str).collect();
    if items.is_empty() { NONE.to_owned() } else { items.join(",") }
}

/// A rate below 10 keeps a decimal, so that a rare request does not show as none.
fn count(rate: f64) -> String {
    if rate > 0.0 && rate < 9.95 { format!("{:.1}", rate.max(0.1)) } else { format!("{rate:.0}") }
}

fn bytes(rate: f64) -> String {
    let (mut value, mut units) = (rate, &["B", "KiB", "MiB", "GiB", "TiB"][..]);
    while value >= 999.5 && units.len() > 1 {
        (value, units) = (value / 1024.0, &units[1..]);
    }
    if units[0] == "B" { format!("{value:.0} B") } else { format!("{value:.1} {}", units[0]) }
}

fn time(seconds: Option<f64>) -> String {
    match seconds {
        None => NONE.to_owned(),
        Some(s) if s < 0.009_995 => format!("{:.2} ms", s * 1e3),
        Some(s) if s < 0.099_95 => format!("{:.1} ms", s * 1e3),
        Some(s) if s < 0.999_5 => format!("{:.0} ms", s * 1e3),
        Some(s) if s < 99.95 => format!("{s:.1} s"),
        Some(s) => format!("{s:.0} s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::top::report::Selection;
    use crate::top::report::tests::report;

    #[test]
    fn numbers_are_aligned_and_control_characters_are_replaced() {
        let report = report(&Selection::default());
        let lines = table(&report, false, usize::MAX);
        let expected = [
            "VOLUME  R-IOPS  W-IOPS     READ/s    WRITE/s    R-LAT    W-LAT  THROTTLED   OLDEST  QUEUE  ERR/s  CLAIM",
            "a            0     100        0 B    8.6 MiB        -  5.00 ms         0%        -      0      0  shop/data-a",
        ];
        assert_eq!([&lines[0], &lines[2]], expected);
        assert!(lines[4].ends_with("40.0 s      3      0  mail?[2J/data-c"), "{}", lines[4]);
        assert_eq!(summary(&report), "Read: 0 IOPS, 0 B/s   Write: 401 IOPS, 9.5 MiB/s, 2.24 ms");
        assert_eq!(notes(&report)[0], "No answer, so not counted: attach on n9");
    }

    #[test]
    fn a_note_names_only_the_first_daemons() {
        let notes = notes(&report(&Selection { by: By::Osd, ..Selection::default() }));
        assert!(notes[0].starts_with("Down, ") && notes[0].ends_with("osd-4 on n8 and 2 more"), "{notes:?}");
    }

    #[test]
    fn a_table_fits_any_screen_that_has_space_for_the_name() {
        let mut report = report(&Selection::default());
        report.rows[0].name = "数".repeat(40);
        for width in MIN_NAME_WIDTH..200 {
            assert!(table(&report, true, width).iter().all(|line| measure_text_width(line) <= width), "{width}");
        }
        assert!(table(&report, true, 80)[0].ends_with("W-LAT"));
    }

    #[test]
    fn values_keep_their_width_where_the_unit_changes() {
        assert_eq!([0.0, 0.01, 9.94, 9.96].map(count), ["0", "0.1", "9.9", "10"]);
        assert_eq!([999.0, 1000.0, 1e6, 1.048e6].map(bytes), ["999 B", "1.0 KiB", "976.6 KiB", "1.0 MiB"]);
        assert_eq!([0.009_999, 0.999_9, 500.0].map(|s| time(Some(s))), ["10.0 ms", "1.0 s", "500 s"]);
    }
}
