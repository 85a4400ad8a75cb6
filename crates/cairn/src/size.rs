//! Parses and formats sizes: `10Gi`, `500M`, `1048576`.

pub(crate) use cairn_units::{parse_block_size as parse_block, parse_size as parse};
pub(crate) use cairn_view::text::size as show;

/// Formats a share such as `12.5%`; `-` if the whole is zero.
pub(crate) fn percent(part: u64, whole: u64) -> String {
    if whole == 0 { "-".to_owned() } else { format!("{:.1}%", part as f64 * 100.0 / whole as f64) }
}
