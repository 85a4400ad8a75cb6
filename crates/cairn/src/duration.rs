//! Parsers for the durations in flags, and the form in which a configured duration is shown.

use std::time::Duration;

pub(crate) use cairn_units::parse_period as seconds;
use cairn_units::{DurationError, parse_duration_in};

/// Seconds, for a flag in which a number without a unit means seconds.
pub(crate) fn timeout(text: &str) -> Result<u64, DurationError> {
    parse_duration_in(text, Duration::from_secs(1))
}

/// As [`timeout`], from one second to `max_s`.
pub(crate) fn up_to(max_s: u64, text: &str) -> Result<u64, String> {
    match timeout(text).map_err(|error| error.to_string())? {
        seconds if (1..=max_s).contains(&seconds) => Ok(seconds),
        _ => Err(format!("`{text}` is not a duration from 1s to {}", show(max_s))),
    }
}

/// Whole hours from 1 to `max`, for a flag in which a number without a unit means hours.
pub(crate) fn hours_up_to(max: u64, text: &str) -> Result<u64, String> {
    match parse_duration_in(text, Duration::from_secs(3600)).map_err(|error| error.to_string())? {
        hours if (1..=max).contains(&hours) => Ok(hours),
        _ => Err(format!("`{text}` is not a duration from 1h to {}", show(max * 3600))),
    }
}

/// Milliseconds, for a flag in which a number without a unit means milliseconds.
pub(crate) fn millis(text: &str) -> Result<u64, DurationError> {
    parse_duration_in(text, Duration::from_millis(1))
}

/// A duration to the millisecond. A number without a unit means seconds.
pub(crate) fn interval(text: &str) -> Result<Duration, DurationError> {
    cairn_units::parse_duration(text)
}

/// Formats seconds exactly, and as the flags accept them: `1h30m`.
pub(crate) fn show(seconds: u64) -> String {
    cairn_units::format_duration(Duration::from_secs(seconds))
}
