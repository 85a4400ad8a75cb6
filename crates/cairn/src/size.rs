//! Parses and formats sizes: `10Gi`, `500M`, `1048576`.

pub(crate) use cairn_units::{parse_block_size as parse_block, parse_size as parse};

/// Formats bytes in the largest binary unit that gives a value of at least 1.
pub(crate) fn show(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    if unit == 0 || value.fract() == 0.0 {
        format!("{value:.0} {}", UNITS[unit])
    } else {
        format!("{value:.1} {}", UNITS[unit])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_show_with_the_largest_unit() {
        assert_eq!(show(10 << 30), "10 GiB");
        assert_eq!(show(1_600), "1.6 KiB");
        assert_eq!(show(0), "0 B");
    }
}
