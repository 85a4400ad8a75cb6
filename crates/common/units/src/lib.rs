//! Parsers for the sizes (`10Gi`) and durations (`24h`) in command-line flags and class parameters.
//!
//! Both are a whole number and a unit. The quantity fields of API objects have a wider grammar: see `cairn-quantity`.

#![forbid(unsafe_code)]

use std::fmt;

/// Why a text is not a size. Each variant holds the text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SizeError {
    /// It is not a whole number with a known unit.
    Syntax(String),
    /// The bytes do not fit in 64 bits.
    Overflow(String),
}

impl fmt::Display for SizeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Syntax(text) => {
                write!(f, "`{text}` is not a size; write bytes, or a number with Ki, Mi, Gi, Ti, k, M, G or T (10Gi)")
            }
            Self::Overflow(text) => write!(f, "`{text}` is more than 2^64 bytes"),
        }
    }
}

impl std::error::Error for SizeError {}

/// Parses a byte count with an optional binary (Ki, Mi, Gi, Ti) or decimal (k, M, G, T) suffix. A trailing `B` is
/// allowed.
///
/// # Errors
/// If the text has another form, or the size does not fit in 64 bits.
pub fn parse_size(text: &str) -> Result<u64, SizeError> {
    let syntax = || SizeError::Syntax(text.to_owned());
    let (number, unit) = split(text.strip_suffix('B').unwrap_or(text)).ok_or_else(syntax)?;
    let factor: u64 = match unit {
        "" => 1,
        "Ki" => 1 << 10,
        "Mi" => 1 << 20,
        "Gi" => 1 << 30,
        "Ti" => 1 << 40,
        "k" => 1_000,
        "M" => 1_000_000,
        "G" => 1_000_000_000,
        "T" => 1_000_000_000_000,
        _ => return Err(syntax()),
    };
    number.checked_mul(factor).ok_or_else(|| SizeError::Overflow(text.to_owned()))
}

/// Parses the size of an I/O request. As [`parse_size`], but `k`, `K`, `m` and `M` are binary, as in fio: `4k` is 4096.
///
/// # Errors
/// As [`parse_size`].
pub fn parse_block_size(text: &str) -> Result<u64, SizeError> {
    let binary = |unit: char| Some(format!("{}{}i", text.strip_suffix(unit)?, unit.to_ascii_uppercase()));
    let as_fio = "kKmM".chars().find_map(binary).and_then(|text| parse_size(&text).ok());
    as_fio.map_or_else(|| parse_size(text), Ok)
}

/// The largest unit that a duration may be written in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LargestUnit {
    /// Allows `s`, `m`, `h` and `d`.
    Day,
    /// Also allows `w`.
    Week,
}

/// Parses a duration such as `90s`, `15m`, `24h` or `7d` as seconds. Zero needs no unit. A leading `+` is allowed.
///
/// `None` if the text has another form, or the seconds do not fit in 64 bits.
#[must_use]
pub fn parse_seconds(text: &str, largest: LargestUnit) -> Option<u64> {
    let (number, unit) = split(text.strip_prefix('+').unwrap_or(text))?;
    let factor = match unit {
        "" if number == 0 => 1,
        "s" => 1,
        "m" => 60,
        "h" => 3600,
        "d" => 24 * 3600,
        "w" if largest == LargestUnit::Week => 7 * 24 * 3600,
        _ => return None,
    };
    number.checked_mul(factor)
}

/// Splits a text into its leading whole number and the rest.
fn split(text: &str) -> Option<(u64, &str)> {
    let (digits, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    Some((digits.parse().ok()?, unit))
}

#[cfg(test)]
mod fuzz;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_read_as_people_write_them() {
        assert_eq!(parse_size("10Gi").unwrap(), 10 << 30);
        assert_eq!(parse_size("10GiB").unwrap(), 10 << 30);
        assert_eq!(parse_size("500M").unwrap(), 500_000_000);
        assert_eq!(parse_size("4096").unwrap(), 4096);
        for wrong in ["", "Gi", "10Xi", "-1", "1.5Gi", "99999999Ti"] {
            assert!(parse_size(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn blocks_read_as_in_fio() {
        assert_eq!(["4k", "4K", "4Ki", "4096"].map(|text| parse_block_size(text).unwrap()), [4096; 4]);
        assert_eq!(["1m", "1M"].map(|text| parse_block_size(text).unwrap()), [1 << 20; 2]);
        assert!(parse_block_size("xk").unwrap_err().to_string().contains("`xk`"));
    }

    #[test]
    fn only_block_sizes_read_decimal_suffixes_as_binary() {
        assert_eq!((parse_size("4k"), parse_block_size("4k")), (Ok(4000), Ok(4096)));
        assert_eq!(["4kB", "1G"].map(parse_block_size), [Ok(4000), Ok(1_000_000_000)]);
    }

    #[test]
    fn durations_are_read_as_seconds() {
        for largest in [LargestUnit::Day, LargestUnit::Week] {
            for (text, seconds) in [("0", 0), ("0h", 0), ("90s", 90), ("15m", 900), ("+2h", 7200), ("7d", 604_800)] {
                assert_eq!(parse_seconds(text, largest), Some(seconds), "{text}");
            }
            for wrong in ["", "+", "24", "h", "1.5h", "-1h", "++1h", "1y", "1h ", "1h30m", "18446744073709551615m"] {
                assert_eq!(parse_seconds(wrong, largest), None, "{wrong}");
            }
        }
        assert_eq!(parse_seconds("4w", LargestUnit::Week), Some(4 * 604_800));
        assert_eq!(parse_seconds("4w", LargestUnit::Day), None);
    }
}
