//! Sizes, byte rates and counts.

use std::fmt;

use crate::number::Number;

/// Why a text is not a size. Each variant holds the text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SizeError {
    /// It is not a number with a known unit.
    Syntax(String),
    /// The bytes do not fit in 64 bits.
    Overflow(String),
    /// A rate such as `100Mb`, which commonly means bits.
    Bits(String),
}

impl fmt::Display for SizeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Syntax(text) => write!(
                f,
                "`{}` is not a size; write bytes, or a number with Ki, Mi, Gi, Ti, k, M, G or T (10Gi, 1.5Ti)",
                text.escape_debug()
            ),
            Self::Overflow(text) => write!(f, "`{text}` is more than 2^64 bytes; write a smaller size"),
            Self::Bits(text) => write!(f, "`{text}` may mean bits; write bytes per second (50Mi, 50MB/s)"),
        }
    }
}

impl std::error::Error for SizeError {}

/// Parses a byte count. A unit with `i` (Ki, Mi, Gi, Ti, Pi) is binary, and one without (k, M, G, T, P) is decimal, in upper
/// or lower case. A trailing `B` is allowed. A fraction needs a unit, and is rounded up to whole bytes.
///
/// # Errors
/// If the text has another form, or the size does not fit in 64 bits.
pub fn parse_size(text: &str) -> Result<u64, SizeError> {
    let syntax = || SizeError::Syntax(text.to_owned());
    let (number, unit) = Number::split(text.trim()).ok_or_else(syntax)?;
    let unit = unit.to_ascii_lowercase();
    let factor = factor(unit.strip_suffix('b').unwrap_or(&unit)).ok_or_else(syntax)?;
    match number.times(factor) {
        (_, false) if factor == 1 => Err(syntax()),
        (bytes, _) => bytes.try_into().map_err(|_| SizeError::Overflow(text.to_owned())),
    }
}

/// `unit` is in lower case.
fn factor(unit: &str) -> Option<u64> {
    if unit.is_empty() {
        return Some(1);
    }
    let (prefix, base) = unit.strip_suffix('i').map_or((unit, 1000u64), |prefix| (prefix, 1024));
    let power = ["k", "m", "g", "t", "p"].iter().position(|known| *known == prefix)?;
    Some(base.pow(power as u32 + 1))
}

/// Parses the size of an I/O request. As [`parse_size`], but `k`, `K`, `m` and `M` are binary, as in fio: `4k` is 4096.
///
/// # Errors
/// As [`parse_size`].
pub fn parse_block_size(text: &str) -> Result<u64, SizeError> {
    let binary = text.trim().ends_with(['k', 'K', 'm', 'M']).then(|| parse_size(&format!("{}i", text.trim())).ok());
    binary.flatten().map_or_else(|| parse_size(text), Ok)
}

/// Parses bytes per second: a size with an optional `/s`.
///
/// # Errors
/// As [`parse_size`], and for a unit such as `Mb`, which commonly means bits.
pub fn parse_rate(text: &str) -> Result<u64, SizeError> {
    let size = text.trim().strip_suffix("/s").unwrap_or(text.trim());
    let bytes = parse_size(size)?;
    let is_bits = size.ends_with('b') && size.contains(|c: char| c.is_ascii_uppercase());
    if is_bits { Err(SizeError::Bits(text.to_owned())) } else { Ok(bytes) }
}

/// Parses a count such as `500`, `10k` or `1.5M`. `None` if the text is not a whole number that fits in 64 bits.
#[must_use]
pub fn parse_count(text: &str) -> Option<u64> {
    let (number, unit) = Number::split(text.trim().strip_prefix('+').unwrap_or(text.trim()))?;
    let unit = Some(unit.to_ascii_lowercase()).filter(|unit| ["", "k", "m"].contains(&unit.as_str()))?;
    let (count, is_exact) = number.times(factor(&unit)?);
    count.try_into().ok().filter(|_| is_exact)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_with_i_is_binary_and_one_without_is_decimal_in_any_case() {
        for (power, prefix) in (1..).zip(["k", "m", "g", "t", "p"]) {
            for (suffix, base) in [("", 1000u64), ("b", 1000), ("i", 1024), ("ib", 1024)] {
                let (lower, upper) = (format!("{prefix}{suffix}"), prefix.to_uppercase());
                for unit in [lower.to_uppercase(), format!("{upper}{suffix}"), format!(" {lower}"), lower] {
                    assert_eq!(parse_size(&format!("3{unit}")), Ok(3 * base.pow(power)), "{unit}");
                }
            }
        }
        assert_eq!(["4096", "4096B", " 4096\r\n", "4096.0"].map(|text| parse_size(text).unwrap()), [4096; 4]);
    }

    #[test]
    fn fractions_are_exact_and_round_up() {
        let sizes = ["1.5Gi", ".5k", "0.1Ki", "4.35M", "16383.999999999999999Pi"].map(|text| parse_size(text).unwrap());
        assert_eq!(sizes, [3 << 29, 500, 103, 4_350_000, u64::MAX]);
    }

    #[test]
    fn other_texts_are_no_sizes() {
        for wrong in
            ["", "Gi", "10Xi", "1i", "-1", "+1G", "1.5", "1.Gi", "1.2.3G", "1,5Gi", "1e3", "1Gi1Mi", "1Gbit", "١G"]
        {
            assert_eq!(parse_size(wrong), Err(SizeError::Syntax(wrong.into())));
        }
        for large in ["99999999Ti", "16384Pi", "18446744073709551616", &"9".repeat(60)] {
            assert_eq!(parse_size(large), Err(SizeError::Overflow(large.into())));
        }
    }

    #[test]
    fn only_block_sizes_read_decimal_suffixes_as_binary() {
        assert_eq!(["4k", "4K", "4Ki", "4096"].map(|text| parse_block_size(text).unwrap()), [4096; 4]);
        assert_eq!(["1m", "1M", "0.5m"].map(parse_block_size), [Ok(1 << 20), Ok(1 << 20), Ok(1 << 19)]);
        assert_eq!(["4kB", "1G"].map(parse_block_size), [Ok(4000), Ok(1_000_000_000)]);
        assert!(parse_block_size("xk").unwrap_err().to_string().contains("`xk`"));
    }

    #[test]
    fn rates_are_bytes_and_counts_are_whole() {
        assert_eq!(["50Mi", "50 MiB/s", "50mib"].map(|text| parse_rate(text).unwrap()), [50 << 20; 3]);
        assert!(["100Mb", "1Gb/s", "1Mib"].iter().all(|text| matches!(parse_rate(text), Err(SizeError::Bits(_)))));
        assert_eq!(["1500", "+1500", "1.5k", "1.5K"].map(parse_count), [Some(1500); 4]);
        assert_eq!(["", "1.5", "1Ki", "1kB", "-1", "0.0001k"].map(parse_count), [None; 6]);
    }
}
