//! Quantities: `500m`, `1.5Gi`, `2e3`. Parsed exactly, compared exactly, written in the canonical form, so that two
//! spellings of one amount are one object.
//!
//! Grammar and rounding are those of `resource.Quantity` in k8s.io/apimachinery, with these differences:
//!
//! - A number needs at least one digit. Kubernetes reads `Gi` and `.` as 0.
//! - A decimal exponent beyond 36 or -36 is refused, and so is a number whose digits do not fit in 127 bits.
//! - Every amount is capped at 2^63 - 1. Kubernetes caps only those with a binary suffix.

#![forbid(unsafe_code)]

use std::cmp::Ordering;
use std::fmt;

/// The refusal of Kubernetes for text that is no quantity.
pub const SYNTAX: &str = "quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'";

/// In which family of suffixes a quantity was written, and so is written again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Format {
    Binary,
    Decimal,
    Exponent,
}

/// An exact amount in nanos.
#[derive(Debug, Clone, Copy)]
pub struct Quantity {
    nanos: i128,
    format: Format,
}

const NANO: i128 = 1_000_000_000;
/// The largest amount, in nanos: 2^63 - 1 units.
const LIMIT: i128 = (i64::MAX as i128) * NANO;
const BINARY: [(&str, i128); 6] =
    [("Ei", 1 << 60), ("Pi", 1 << 50), ("Ti", 1 << 40), ("Gi", 1 << 30), ("Mi", 1 << 20), ("Ki", 1 << 10)];
const DECIMAL: [(&str, i32); 10] =
    [("E", 18), ("P", 15), ("T", 12), ("G", 9), ("M", 6), ("k", 3), ("", 0), ("m", -3), ("u", -6), ("n", -9)];

impl Quantity {
    /// The quantity 0.
    pub const ZERO: Quantity = Quantity { nanos: 0, format: Format::Decimal };

    /// A quantity for a number of objects.
    #[must_use]
    pub fn count(things: u32) -> Quantity {
        Quantity { nanos: i128::from(things) * NANO, format: Format::Decimal }
    }

    /// Reads a quantity. Digits beyond nanos are rounded up, amounts beyond 2^63 - 1 are capped.
    #[must_use]
    pub fn parse(text: &str) -> Option<Quantity> {
        let Quantity { nanos, format } = Self::parse_uncapped(text)?;
        Some(Quantity { nanos: nanos.clamp(-LIMIT, LIMIT), format })
    }

    fn parse_uncapped(text: &str) -> Option<Quantity> {
        let (negative, rest) = match text.as_bytes().first()? {
            b'-' => (true, &text[1..]),
            b'+' => (false, &text[1..]),
            _ => (false, text),
        };
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (number, suffix) = rest.split_at(end);
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if (whole.is_empty() && fraction.is_empty()) || fraction.contains('.') || number.len() > 40 {
            return None;
        }
        let (format, multiplier, exponent) = suffix_value(suffix)?;
        let digits: i128 = format!("{whole}{fraction}").parse().ok()?;
        let nanos = scale(digits.checked_mul(multiplier)?, exponent + 9 - fraction.len() as i32);
        Some(Quantity { nanos: if negative { -nanos } else { nanos }, format })
    }

    /// The sum, in the format of the first operand that is not zero.
    #[must_use]
    pub fn plus(self, other: Quantity) -> Quantity {
        let format = if self.nanos == 0 { other.format } else { self.format };
        Quantity { nanos: (self.nanos + other.nanos).min(LIMIT), format }
    }

    /// The difference, which may be negative.
    #[must_use]
    pub fn minus(self, other: Quantity) -> Quantity {
        Quantity { nanos: self.nanos - other.nanos, format: self.format }
    }

    /// The ratio of `self` to `other`.
    #[must_use]
    pub fn times(self, other: Quantity) -> f64 {
        self.nanos as f64 / other.nanos as f64
    }

    /// Whether the amount is above zero.
    #[must_use]
    pub fn is_positive(&self) -> bool {
        self.nanos > 0
    }

    /// Whether the amount is below zero.
    #[must_use]
    pub fn is_negative(&self) -> bool {
        self.nanos < 0
    }
}

/// Parses a quantity as thousandths, rounded away from zero. Surrounding white space is ignored.
#[must_use]
pub fn milli(text: &str) -> Option<i128> {
    Some(divide_away_from_zero(Quantity::parse(text.trim())?.nanos, NANO / 1000))
}

/// Parses a quantity as whole units, rounded away from zero. Surrounding white space is ignored.
#[must_use]
pub fn units(text: &str) -> Option<i64> {
    i64::try_from(divide_away_from_zero(Quantity::parse(text.trim())?.nanos, NANO)).ok()
}

/// Parses a quantity as whole bytes, rounded up. Surrounding white space is ignored.
///
/// A size is never capped: the result is `None` if it is negative or does not fit in 64 bits.
#[must_use]
pub fn bytes(text: &str) -> Option<u64> {
    u64::try_from(divide_away_from_zero(Quantity::parse_uncapped(text.trim())?.nanos, NANO)).ok()
}

fn suffix_value(suffix: &str) -> Option<(Format, i128, i32)> {
    if let Some((_, power)) = BINARY.iter().find(|(name, _)| *name == suffix) {
        return Some((Format::Binary, *power, 0));
    }
    if let Some((_, exponent)) = DECIMAL.iter().find(|(name, _)| *name == suffix) {
        return Some((Format::Decimal, 1, *exponent));
    }
    let exponent = suffix.strip_prefix(['e', 'E'])?.parse::<i32>().ok()?;
    (exponent.unsigned_abs() <= 36).then_some((Format::Exponent, 1, exponent))
}

/// `value * 10^exponent`, rounded up to a whole number. Saturates on overflow.
fn scale(value: i128, exponent: i32) -> i128 {
    let factor = 10i128.checked_pow(exponent.unsigned_abs());
    match factor {
        _ if exponent >= 0 => value.saturating_mul(factor.unwrap_or(i128::MAX)),
        Some(factor) => divide_away_from_zero(value, factor),
        None => value.signum(),
    }
}

fn divide_away_from_zero(value: i128, divisor: i128) -> i128 {
    value / divisor + (value % divisor).signum()
}

impl PartialEq for Quantity {
    fn eq(&self, other: &Self) -> bool {
        self.nanos == other.nanos
    }
}

impl Eq for Quantity {}

impl PartialOrd for Quantity {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Quantity {
    fn cmp(&self, other: &Self) -> Ordering {
        self.nanos.cmp(&other.nanos)
    }
}

impl fmt::Display for Quantity {
    /// The canonical form: no fraction, the largest suffix that keeps it exact.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.nanos == 0 {
            return f.write_str("0");
        }
        let (sign, size) = (if self.nanos < 0 { "-" } else { "" }, self.nanos.abs());
        if self.format == Format::Binary && size % NANO == 0 && size / NANO >= 1024 {
            let units = size / NANO;
            if let Some((name, power)) = BINARY.iter().find(|(_, power)| units % power == 0) {
                return write!(f, "{sign}{}{name}", units / power);
            }
            return write!(f, "{sign}{units}");
        }
        let exponents: &mut dyn Iterator<Item = &(&str, i32)> = &mut DECIMAL.iter();
        for (name, exponent) in exponents {
            let unit = 10i128.pow((exponent + 9).unsigned_abs());
            if size % unit == 0 {
                return match self.format {
                    Format::Exponent if *exponent != 0 => write!(f, "{sign}{}e{exponent}", size / unit),
                    _ => write!(f, "{sign}{}{name}", size / unit),
                };
            }
        }
        write!(f, "{sign}{size}n")
    }
}

#[cfg(test)]
mod fuzz;

#[cfg(test)]
mod tests {
    use super::*;

    fn canonical(text: &str) -> Option<String> {
        Quantity::parse(text).map(|q| q.to_string())
    }

    #[test]
    fn canonical_forms() {
        for (text, expect) in [
            ("1Gi", "1Gi"),
            ("1024Mi", "1Gi"),
            ("1.5Gi", "1536Mi"),
            ("1000", "1k"),
            ("0.5", "500m"),
            ("500m", "500m"),
            ("1000m", "1"),
            ("0", "0"),
            ("0Gi", "0"),
            ("12e6", "12e6"),
            ("1E3", "1e3"),
            ("1E", "1E"),
            ("512", "512"),
            ("0.0000000001", "1n"),
            ("100Ki", "100Ki"),
            ("1.1", "1100m"),
            ("-3Gi", "-3Gi"),
            ("+2", "2"),
            ("123456789", "123456789"),
            ("0.5Ki", "512"),
            ("10Gi", "10Gi"),
        ] {
            assert_eq!(canonical(text).as_deref(), Some(expect), "{text}");
        }
    }

    #[test]
    fn refused() {
        for text in ["", "Gi", "1GiB", "1 Gi", "1.2.3", "abc", "1e", "1e99999", "--1", "."] {
            assert_eq!(canonical(text), None, "{text}");
        }
    }

    #[test]
    fn ordered() {
        let q = |text| Quantity::parse(text).expect(text);
        assert!(q("1Gi") > q("1G"));
        assert_eq!(q("1024Mi"), q("1Gi"));
    }

    #[test]
    fn added_and_taken_away() {
        let q = |text| Quantity::parse(text).expect(text);
        assert_eq!(q("512Mi").plus(q("1Gi")).to_string(), "1536Mi");
        assert_eq!(Quantity::ZERO.plus(q("1Gi")).to_string(), "1Gi");
        assert_eq!(q("1").minus(q("250m")).to_string(), "750m");
        assert!(q("1").minus(q("2")).is_negative());
        assert_eq!(Quantity::count(1000).to_string(), "1k");
        assert_eq!(q("1Gi").times(q("512Mi")).to_string(), "2");
    }

    #[test]
    fn bytes_are_read_in_every_notation() {
        for (text, expected) in [
            ("0", Some(0)),
            ("1073741824", Some(1 << 30)),
            ("1Gi", Some(1 << 30)),
            ("1.5Gi", Some(3 << 29)),
            (".5Ki", Some(512)),
            ("1G", Some(1_000_000_000)),
            ("1e3", Some(1000)),
            ("1500m", Some(2)),
            ("8Ei", Some(1 << 63)),
            ("16Ei", None),
            ("", None),
            ("Gi", None),
            ("-1Gi", None),
            ("1GiB", None),
            ("1.2.3", None),
        ] {
            assert_eq!(bytes(text), expected, "{text}");
        }
    }

    #[test]
    fn thousandths_and_units_are_read() {
        for (text, expected) in [
            ("1", Some(1000)),
            ("500m", Some(500)),
            ("0.5", Some(500)),
            ("1.5Gi", Some(1_610_612_736_000)),
            ("2e3", Some(2_000_000)),
            ("1E", Some(1_000_000_000_000_000_000_000)),
            ("1n", Some(1)),
            ("", None),
            ("ten", None),
            ("1.x", None),
            ("5Qi", None),
        ] {
            assert_eq!(milli(text), expected, "{text}");
        }
        assert_eq!(units("1Ki"), Some(1024));
        assert_eq!(units("1m"), Some(1));
    }

    #[test]
    fn negative_exponents_and_small_suffixes_are_read() {
        for text in ["500e-3", "5E-1", "0.05e+1", "500000u", "500000000n", ".5", "500.m", " 500m "] {
            assert_eq!((milli(text), units(text), bytes(text)), (Some(500), Some(1), Some(1)), "{text}");
        }
    }

    #[test]
    fn rounding_is_away_from_zero() {
        assert_eq!(["1001u", "-1001u", "1e-36", "0e-36"].map(milli), [2, -2, 1, 0].map(Some));
        assert_eq!(["1.1", "-1.1"].map(units), [Some(2), Some(-2)]);
        assert_eq!(bytes("-1n"), None);
        assert_eq!(canonical("-0.9n").as_deref(), Some("-1n"));
    }

    #[test]
    fn huge_amounts_are_capped_or_refused() {
        for text in ["8Ei", "10E", "1e36", "99999999999999999999999999999999999999e36"] {
            assert_eq!((units(text), units(&format!("-{text}"))), (Some(i64::MAX), Some(-i64::MAX)), "{text}");
        }
        assert_eq!((bytes("1e36"), bytes("0e36")), (None, Some(0)));
        for text in ["1e2147483647", "1e-2147483648", "1e99999999999999999999", &"9".repeat(100_000)] {
            assert_eq!((milli(text), units(text), bytes(text)), (None, None, None));
        }
    }

    #[test]
    fn no_short_text_panics_and_canonical_forms_read_back() {
        const PARTS: [&str; 15] =
            ["", "-", "+", "0", "1", "36", "2147483648", "99999999999999999999", ".", "e", "E", "i", "Ki", "n", "é"];
        for index in 0..PARTS.len().pow(5) {
            let text: String = (0..5).map(|place| PARTS[index / PARTS.len().pow(place) % PARTS.len()]).collect();
            let _ = bytes(&text);
            if let Some(quantity) = Quantity::parse(&text) {
                assert_eq!(Quantity::parse(&quantity.to_string()), Some(quantity), "{text}");
                assert!(milli(&text).is_some() && units(&text).is_some(), "{text}");
            }
        }
    }
}
