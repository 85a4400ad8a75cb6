//! Label arguments: `KEY=VALUE` sets a label and `KEY-` removes one. The metadata service validates keys and values.

use std::collections::BTreeMap;

/// A change to one label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Set(String, String),
    Remove(String),
}

/// Parses `KEY=VALUE`.
///
/// # Errors
/// If the text has no `=`.
pub(crate) fn pair(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or_else(|| format!("`{text}` is not a label; write KEY=VALUE"))?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Parses `KEY=VALUE` or `KEY-`.
///
/// # Errors
/// If the text has neither form.
pub(crate) fn change(text: &str) -> Result<Change, String> {
    match (pair(text), text.strip_suffix('-')) {
        (Ok((key, value)), _) => Ok(Change::Set(key, value)),
        (Err(_), Some(key)) if !key.is_empty() => Ok(Change::Remove(key.to_owned())),
        _ => Err(format!("`{text}` is not a label change; write KEY=VALUE to set a label, or KEY- to remove one")),
    }
}

/// Formats the labels on one line.
pub(crate) fn shown(labels: &BTreeMap<String, String>) -> String {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_set_and_taken_away() {
        let set = |key: &str, value: &str| Ok(Change::Set(key.into(), value.into()));
        assert_eq!(change("tier=gold"), set("tier", "gold"));
        assert_eq!(change("tier="), set("tier", ""));
        assert_eq!(change("a=b=c-"), set("a", "b=c-"), "a value may hold anything");
        assert_eq!(change("tier-"), Ok(Change::Remove("tier".into())));
        for wrong in ["tier", "", "-"] {
            assert!(change(wrong).unwrap_err().contains("KEY-"), "{wrong}");
        }
        assert!(pair("tier").unwrap_err().contains("KEY=VALUE"));
    }
}
