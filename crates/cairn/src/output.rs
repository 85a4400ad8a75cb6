//! Command output: tables for people, and JSON or YAML for programs.

pub(crate) mod yaml;

use clap::ValueEnum;
use comfy_table::{ContentArrangement, Table, presets};
use serde::Serialize;

/// Values of `--output`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Default)]
pub(crate) enum Format {
    /// Aligned text.
    #[default]
    Table,
    /// Aligned text, with more columns in listings.
    Wide,
    /// One JSON value.
    Json,
    /// One YAML document, with the same keys as JSON.
    Yaml,
}

impl Format {
    /// Whether the output is for programs: JSON or YAML.
    pub(crate) fn is_structured(self) -> bool {
        matches!(self, Self::Json | Self::Yaml)
    }

    /// Prints one value: as YAML for `-o yaml`, and otherwise as JSON.
    pub(crate) fn print(self, value: &impl Serialize) {
        match self {
            Self::Yaml => print!("{}", yaml::document(&serde_json::to_value(value).expect("output is plain data"))),
            _ => json(value),
        }
    }

    /// Prints a table. Each row has a cell for every column of `heading` and then of `wide`; only `-o wide` shows the latter.
    pub(crate) fn table(self, heading: &[&str], wide: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
        let heading = if self == Self::Wide { [heading, wide].concat() } else { heading.to_vec() };
        table(&heading, rows.into_iter().map(|row| row.into_iter().take(heading.len()).collect()));
    }
}

/// Prints an aligned table with a heading and no borders.
pub(crate) fn table(heading: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(heading.iter().copied());
    for row in rows {
        table.add_row(row.iter().map(|cell| printable(cell)));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    println!("{}", table.to_string().lines().map(str::trim_end).collect::<Vec<_>>().join("\n"));
}

/// Replaces control characters, with which stored text could forge a line or drive the terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(char::is_control, "?")
}

/// Formats seconds since 1970 as UTC.
pub(crate) fn time(seconds: u64) -> String {
    let time = i64::try_from(seconds).ok().and_then(|seconds| jiff::Timestamp::from_second(seconds).ok());
    time.map_or_else(|| seconds.to_string(), |time| time.to_string())
}

/// A table cell, with `-` in place of an empty text.
pub(crate) fn or_dash(text: impl Into<String>) -> String {
    Some(text.into()).filter(|text| !text.is_empty()).unwrap_or_else(|| "-".to_owned())
}

/// Aligns rows to `widths`, the column widths of earlier output, and widens those as needed.
pub(crate) fn aligned(lines: &[Vec<String>], widths: &mut Vec<usize>) -> String {
    for line in lines {
        widths.resize(widths.len().max(line.len()), 0);
        for (width, cell) in widths.iter_mut().zip(line) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let mut text = String::new();
    for line in lines {
        let padded = line.iter().zip(&*widths).map(|(cell, width)| format!("{cell:<width$}")).collect::<Vec<_>>();
        text.push_str(padded.join("   ").trim_end());
        text.push('\n');
    }
    text
}

/// Prints one JSON value.
pub(crate) fn json(value: &impl Serialize) {
    println!("{}", serde_json::to_string_pretty(value).expect("what is printed is plain data"));
}

#[cfg(test)]
mod tests {
    use super::aligned;

    #[test]
    fn later_lines_stand_below_earlier_ones() {
        let line = |cells: [&str; 2]| cells.map(str::to_owned).to_vec();
        let mut widths = Vec::new();
        assert_eq!(
            aligned(&[line(["NAME", "STATUS"]), line(["data", "Bound"])], &mut widths),
            "NAME   STATUS\ndata   Bound\n"
        );
        assert_eq!(aligned(&[line(["d", "Lost"])], &mut widths), "d      Lost\n");
    }
}
