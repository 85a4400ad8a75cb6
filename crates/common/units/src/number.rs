//! The decimal number in front of a unit, without floating point.

/// More digits after the point than this are a syntax error.
const MAX_FRACTION_DIGITS: usize = 18;

/// A number such as `10`, `1.5` or `.5`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Number {
    /// Saturates, which every caller reports as an overflow.
    whole: u128,
    numerator: u128,
    denominator: u128,
}

impl Number {
    /// Splits a text into its leading number and the rest, without the spaces between them.
    pub(crate) fn split(text: &str) -> Option<(Self, &str)> {
        let (number, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if number.is_empty() || number.ends_with('.') || fraction.contains('.') || fraction.len() > MAX_FRACTION_DIGITS
        {
            return None;
        }
        let value = |digits: &str| {
            digits.bytes().fold(0u128, |sum, digit| sum.saturating_mul(10).saturating_add(u128::from(digit - b'0')))
        };
        let denominator = 10u128.pow(fraction.len() as u32);
        Some((Self { whole: value(whole), numerator: value(fraction), denominator }, rest.trim_start_matches(' ')))
    }

    /// The product, rounded up, and whether it is exact. It saturates.
    pub(crate) fn times(self, factor: u64) -> (u128, bool) {
        let fraction = self.numerator * u128::from(factor);
        let product = self.whole.saturating_mul(factor.into()).saturating_add(fraction.div_ceil(self.denominator));
        (product, fraction.is_multiple_of(self.denominator))
    }
}
