//! Numbers as text, with few digits.

use std::time::Duration;

use cairn_view::text;

/// With a comma between thousands.
pub(crate) fn count(number: u64) -> String {
    match number {
        0..1000 => number.to_string(),
        _ => format!("{},{:03}", count(number / 1000), number % 1000),
    }
}

/// `1 volume` or `2 volumes`.
pub(crate) fn counted(number: u64, noun: &str) -> String {
    format!("{} {noun}{}", count(number), if number == 1 { "" } else { "s" })
}

/// One decimal below 10, unless it is zero.
fn short(value: f64) -> String {
    match (value * 10.0).round() {
        tenths if tenths < 100.0 && tenths % 10.0 != 0.0 => format!("{value:.1}"),
        _ => count(value.round() as u64),
    }
}

pub(crate) fn iops(value: f64) -> String {
    short(value)
}

pub(crate) fn throughput(bytes_per_s: f64) -> String {
    format!("{}/s", text::size(bytes_per_s.round() as u64))
}

pub(crate) fn seconds(value: f64) -> String {
    match value {
        ..0.000_999_5 => format!("{} µs", short(value * 1e6)),
        ..0.9995 => format!("{} ms", short(value * 1e3)),
        _ => format!("{} s", short(value)),
    }
}

/// A dash if no request completed.
pub(crate) fn latency(mean: Option<Duration>) -> String {
    mean.map_or_else(|| "–".to_owned(), |mean| seconds(mean.as_secs_f64()))
}

/// 0 if there is no whole.
pub(crate) fn fraction(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { part as f64 / whole as f64 }
}

pub(crate) fn percent(fraction: f64) -> String {
    format!("{}%", short(fraction * 100.0))
}

/// In one unit, for estimates.
pub(crate) fn roughly(seconds: u64) -> String {
    match seconds {
        0..5400 => counted(((seconds + 30) / 60).max(1), "minute"),
        5400..172_800 => counted((seconds + 1800) / 3600, "hour"),
        _ => counted(seconds.saturating_add(43_200) / 86_400, "day"),
    }
}

/// Percent-encodes a value of a query string.
pub(crate) fn url_encoded(text: &str) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_few_digits() {
        assert_eq!([0, 999, 1000, 12_034_005].map(count), ["0", "999", "1,000", "12,034,005"]);
        assert_eq!([0.0, 0.5, 9.96, 1234.5].map(iops), ["0", "0.5", "10", "1,235"]);
        assert_eq!([0.000_25, 0.000_999_9, 0.012_3, 2.5].map(seconds), ["250 µs", "1 ms", "12 ms", "2.5 s"]);
        assert_eq!([1, 600, 7200, 86_400 * 40].map(roughly), ["1 minute", "10 minutes", "2 hours", "40 days"]);
        assert_eq!([percent(fraction(1, 0)), percent(fraction(1, 40))], ["0%", "2.5%"]);
        assert_eq!(url_encoded("a&b=é #"), "a%26b%3D%C3%A9%20%23");
    }
}
