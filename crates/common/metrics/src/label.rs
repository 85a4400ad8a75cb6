//! Escaping of label values. `prometheus-client` writes them as they are, so one quote would make a whole scrape fail.

/// Escapes a label value for the text format. Use it for every value that a user or a peer can choose.
#[must_use]
pub fn escape_label(value: &str) -> String {
    let mut escaped = String::with_capacity(value.len());
    for character in value.chars() {
        match character {
            '\\' => escaped.push_str("\\\\"),
            '"' => escaped.push_str("\\\""),
            '\n' => escaped.push_str("\\n"),
            // The format has no escape for the others, and Prometheus' parser stops at a NUL.
            other if other.is_control() => escaped.push(char::REPLACEMENT_CHARACTER),
            other => escaped.push(other),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::escape_label;

    #[test]
    fn a_value_cannot_end_its_label_or_its_line() {
        assert_eq!(escape_label("pvc-1/é"), "pvc-1/é");
        assert_eq!(escape_label("a\"} 1\nb\\"), r#"a\"} 1\nb\\"#);
        assert_eq!(escape_label("a\0\r"), "a\u{fffd}\u{fffd}");
    }
}
