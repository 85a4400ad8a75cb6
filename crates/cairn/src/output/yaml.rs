//! Writes a JSON value as block-style YAML.
//!
//! `serde_yaml_ng` leaves strings such as `off`, `no` and `12:30` unquoted. kubectl, Ansible and PyYAML follow YAML 1.1
//! and read those as booleans and numbers, so this writer quotes every string that is not plainly text.

use serde_json::Value;

/// One YAML document without the `---` marker, ending in a newline.
pub(crate) fn document(value: &Value) -> String {
    lines(value).join("\n") + "\n"
}

fn lines(value: &Value) -> Vec<String> {
    let mut out = Vec::new();
    match value {
        Value::Array(items) if !items.is_empty() => {
            for item in items {
                let marked = |(at, line)| format!("{} {line}", if at == 0 { '-' } else { ' ' });
                out.extend(lines(item).into_iter().enumerate().map(marked));
            }
        }
        Value::Object(fields) if !fields.is_empty() => {
            for (key, value) in fields {
                let (key, inner) = (string(key), lines(value));
                let indent = match value {
                    Value::Array(items) if !items.is_empty() => "",
                    Value::Object(fields) if !fields.is_empty() => "  ",
                    _ => {
                        out.push(format!("{key}: {}", inner[0]));
                        continue;
                    }
                };
                out.push(format!("{key}:"));
                out.extend(inner.into_iter().map(|line| format!("{indent}{line}")));
            }
        }
        Value::String(text) => out.push(string(text)),
        // YAML 1.1 reads an exponent without a decimal point as a string. `Display` for f64 writes no exponent.
        Value::Number(number) if number.to_string().contains('e') => {
            let digits = number.as_f64().unwrap_or_default().to_string();
            out.push(if digits.contains('.') { digits } else { digits + ".0" });
        }
        other => out.push(other.to_string()),
    }
    out
}

fn string(text: &str) -> String {
    const KEYWORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];
    let is_plain = text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || " -_./@,;()=+%:".contains(c))
        && !text.ends_with([' ', ':'])
        && !text.contains(": ")
        && !KEYWORDS.iter().any(|word| text.eq_ignore_ascii_case(word));
    if is_plain {
        return text.to_owned();
    }
    // A JSON string is a YAML string, except for the characters that YAML forbids or reads as line breaks.
    let escaped = |c: char| match c {
        '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}' => {
            format!("\\u{:04x}", u32::from(c))
        }
        _ => c.to_string(),
    };
    Value::from(text).to_string().chars().map(escaped).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn yaml_reads_back_as_the_same_value() {
        let texts =
            ["", " a", "a ", "a: b", "a #b", "a:", "- a", "~", "007", "1e3", "*x", "a\nb", "\u{85}\u{2028}", "é\"'\\"];
        let value = json!({
            "texts": texts, "keys": texts.iter().map(|text| json!({*text: 1})).collect::<Vec<_>>(),
            "nested": [[1, [2]], [], {}, {"a": {"b": [{"c": null, "d": true}]}}], "numbers": [u64::MAX, -1, 0.5, 1e-7, 1e21],
        });
        for value in [value, json!([]), json!(null), json!("text")] {
            assert_eq!(serde_yaml_ng::from_str::<Value>(&document(&value)).unwrap(), value);
        }
    }

    #[test]
    fn strings_that_yaml_1_1_reads_as_other_types_are_quoted() {
        let value = json!(["off", "No", "y", "12:30", "2026-01-02", "1_000", "pvc/shop/data"]);
        let expected = "- \"off\"\n- \"No\"\n- \"y\"\n- \"12:30\"\n- \"2026-01-02\"\n- \"1_000\"\n- pvc/shop/data\n";
        assert_eq!(document(&value), expected);
    }
}
