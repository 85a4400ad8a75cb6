//! Fuzz target for sizes and durations.

use cairn_fuzz::{Target, rejected};

use crate::{LargestUnit, parse_block_size, parse_seconds, parse_size};

#[test]
fn units() {
    let seeds = ["10Gi", "4k", "1TB", "18446744073709551615", "+24h", "2w"];
    Target::new("units", seeds).words(&["Ki", "Ti", "M", "B", "d", "0", "999999"]).run(|input| {
        let text = cairn_fuzz::text(input)?;
        let (size, block_size) = (parse_size(text), parse_block_size(text));
        let seconds = parse_seconds(text, LargestUnit::Week);
        let Some(value) = block_size.clone().ok().or(seconds) else { return size.map(drop).map_err(rejected) };
        let digits: String = text.chars().filter(char::is_ascii_digit).collect();
        let number: u64 = digits.parse().unwrap();
        assert!(value >= number && value.is_multiple_of(number), "{value} wrapped around");
        assert!(size.is_err() || block_size.ok() >= size.ok());
        Ok(())
    });
}
