//! Durations: one or more numbers with units, largest unit first.

use std::fmt;
use std::time::Duration;

use crate::number::Number;

/// The names of each unit in lower case, shortest first, and its milliseconds.
const UNITS: [(&[&str], u64); 6] = [
    (&["w", "week", "weeks"], 7 * 24 * 3_600_000),
    (&["d", "day", "days"], 24 * 3_600_000),
    (&["h", "hr", "hrs", "hour", "hours"], 3_600_000),
    (&["m", "min", "mins", "minute", "minutes"], 60_000),
    (&["s", "sec", "secs", "second", "seconds"], 1000),
    (&["ms"], 1),
];

/// Why a text is not a duration. Each variant holds the text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DurationError {
    /// It is not numbers with known units, largest first.
    Syntax(String),
    /// It has an `M` that may mean months.
    Months(String),
    /// It is not a whole number of this unit.
    TooPrecise(String, Duration),
    /// It does not fit in 64 bits.
    Overflow(String),
}

impl fmt::Display for DurationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Syntax(text) => write!(
                f,
                "`{}` is not a duration; write a number with s, m, h, d or w (90s, 24h, 1h30m)",
                text.escape_debug()
            ),
            Self::Months(text) => {
                write!(f, "`{text}` may mean minutes or months; write m for minutes, or use d for days")
            }
            Self::TooPrecise(text, unit) => {
                write!(f, "`{text}` is too precise; write a multiple of {}", format_duration(*unit))
            }
            Self::Overflow(text) => write!(f, "`{text}` is too long; write a shorter duration"),
        }
    }
}

impl std::error::Error for DurationError {}

/// Parses a duration such as `90s`, `24H`, `1.5d` or `1h30m` as whole seconds. Only zero needs no unit.
///
/// # Errors
/// If the text has another form, or is not a whole number of seconds that fits in 64 bits.
pub fn parse_period(text: &str) -> Result<u64, DurationError> {
    in_units(text, millis(text, None)?, Duration::from_secs(1))
}

/// As [`parse_period`], but the result is a number of `unit`, and so is a number without a unit.
///
/// # Errors
/// As [`parse_period`].
///
/// # Panics
/// If `unit` is less than a millisecond.
pub fn parse_duration_in(text: &str, unit: Duration) -> Result<u64, DurationError> {
    in_units(text, millis(text, Some(unit))?, unit)
}

/// Parses a duration to the millisecond. A number without a unit is seconds.
///
/// # Errors
/// As [`parse_period`].
pub fn parse_duration(text: &str) -> Result<Duration, DurationError> {
    in_units(text, millis(text, Some(Duration::from_secs(1)))?, Duration::from_millis(1)).map(Duration::from_millis)
}

/// Formats a duration to the millisecond in a form that the parsers accept, such as `1d12h`.
#[must_use]
pub fn format_duration(duration: Duration) -> String {
    let (mut rest, mut text) = (duration.as_millis(), String::new());
    // Retentions and lifetimes read better in days than in weeks.
    for (names, millis) in &UNITS[1..] {
        let count = rest / u128::from(*millis);
        rest %= u128::from(*millis);
        if count > 0 {
            text += &format!("{count}{}", names[0]);
        }
    }
    if text.is_empty() { "0s".to_owned() } else { text }
}

fn in_units(text: &str, millis: u128, unit: Duration) -> Result<u64, DurationError> {
    let count = (millis / unit.as_millis()).try_into().map_err(|_| DurationError::Overflow(text.to_owned()))?;
    let is_whole = millis.is_multiple_of(unit.as_millis());
    if is_whole { Ok(count) } else { Err(DurationError::TooPrecise(text.to_owned(), unit)) }
}

/// `bare` is the unit of a number that has none.
fn millis(text: &str, bare: Option<Duration>) -> Result<u128, DurationError> {
    let syntax = || DurationError::Syntax(text.to_owned());
    let mut rest = text.trim().strip_prefix('+').unwrap_or(text.trim());
    let (mut total, mut previous) = (0u128, None);
    loop {
        let (number, after) = Number::split(rest).ok_or_else(syntax)?;
        let (name, after) = after.split_at(after.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(after.len()));
        rest = after.trim_start_matches(' ');
        let unit = match UNITS.iter().find(|(names, _)| names.iter().any(|known| known.eq_ignore_ascii_case(name))) {
            // A retention of `1M` that was meant as a month would delete data early. In `1H30M` it can only be minutes.
            Some(_) if name == "M" && previous.is_none() => return Err(DurationError::Months(text.to_owned())),
            Some((_, unit)) if previous.is_none_or(|larger| *unit < larger) => *unit,
            None if name.is_empty() && rest.is_empty() && previous.is_none() => match bare {
                Some(unit) => u64::try_from(unit.as_millis()).unwrap_or(u64::MAX),
                None if number.times(1).0 == 0 => 1,
                None => return Err(syntax()),
            },
            _ => return Err(syntax()),
        };
        let (part, is_exact) = number.times(unit);
        if !is_exact {
            return Err(DurationError::TooPrecise(text.to_owned(), Duration::from_millis(1)));
        }
        (total, previous) = (total.saturating_add(part), Some(unit));
        if rest.is_empty() {
            return Ok(total);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periods_are_read_as_seconds() {
        let cases: [(&[&str], u64); 6] = [
            (&["0", "0h", "0.0"], 0),
            (&["90s", "1m30s", "1.5m", "90000ms", "1 min 30 s"], 90),
            (&["1h30m", "1H30M", "1.5h", "+90m", "1h 30m", " 90 Minutes\n"], 5400),
            (&["24h", "24H", "1d", "1D", "24h0m0s"], 86_400),
            (&["1w", "7 days", "6d24h"], 604_800),
            (&["18446744073709551615s"], u64::MAX),
        ];
        for (texts, seconds) in cases {
            texts.iter().for_each(|text| assert_eq!(parse_period(text), Ok(seconds), "{text}"));
        }
    }

    #[test]
    fn ambiguous_and_malformed_periods_are_refused() {
        for wrong in
            ["", "+", "24", "0.5", "h", "-1h", "++1h", "1y", "1mo", "1h30", "30m1h", "1h1h", "1,5h", "1:30", "1h+1m"]
        {
            assert_eq!(parse_period(wrong), Err(DurationError::Syntax(wrong.into())));
        }
        assert!(["1M", "6M2d"].iter().all(|text| matches!(parse_period(text), Err(DurationError::Months(_)))));
        assert_eq!(parse_period("1.5s").unwrap_err().to_string(), "`1.5s` is too precise; write a multiple of 1s");
        for long in ["18446744073709551615m", &format!("{}w", "9".repeat(60))] {
            assert_eq!(parse_period(long), Err(DurationError::Overflow(long.into())));
        }
    }

    #[test]
    fn a_bare_number_has_the_unit_of_its_flag() {
        let hours = |text| parse_duration_in(text, Duration::from_secs(3600));
        assert_eq!(["48", "+48", "2d"].map(|text| hours(text).unwrap()), [48; 3]);
        assert_eq!(hours("90m").unwrap_err().to_string(), "`90m` is too precise; write a multiple of 1h");
        assert_eq!(["0.5", "500ms", "0.5s"].map(|text| parse_duration(text).unwrap()), [Duration::from_millis(500); 3]);
    }

    #[test]
    fn a_formatted_duration_reads_back() {
        assert_eq!(
            [0, 5400, 30 * 86_400].map(|seconds| format_duration(Duration::from_secs(seconds))),
            ["0s", "1h30m", "30d"]
        );
        for duration in (0..40).map(|power| Duration::from_millis(3u64.pow(power))) {
            assert_eq!(parse_duration(&format_duration(duration)), Ok(duration));
        }
    }
}
