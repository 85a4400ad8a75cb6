//! Fuzz target for sizes and durations.

use std::time::Duration;

use cairn_fuzz::{Target, rejected};

use crate::{format_duration, parse_block_size, parse_count, parse_period, parse_rate, parse_size};

#[test]
fn units() {
    let seeds = ["10Gi", "4k", "1.5TB", "50 MiB/s", "18446744073709551615", "+24h", "2w", "1h30m"];
    Target::new("units", seeds).words(&["Ki", "Ti", "M", "B", "d", "ms", ".", "0", "999999"]).run(|input| {
        let text = cairn_fuzz::text(input)?;
        let (size, seconds) = (parse_size(text), parse_period(text));
        let values = [size.clone().ok(), parse_block_size(text).ok(), parse_rate(text).ok(), parse_count(text)];
        let digits: String = text.trim().trim_start_matches('+').chars().take_while(char::is_ascii_digit).collect();
        for value in values.into_iter().flatten() {
            assert!(digits.is_empty() || value >= digits.parse().unwrap(), "{value} wrapped around");
        }
        assert!(size.is_err() || values[1] >= values[0]);
        let Ok(seconds) = seconds else { return size.or(parse_rate(text)).map(drop).map_err(rejected) };
        assert_eq!(parse_period(&format_duration(Duration::from_secs(seconds))), Ok(seconds));
        Ok(())
    });
}
