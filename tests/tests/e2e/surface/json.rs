//! Turns the JSON output of commands into key paths with types.
//!
//! The paths of all runs of a command are merged. A key that is null in every run has the type `any`, which every later
//! type satisfies.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::list::Items;

/// Objects whose keys are data. Their keys appear as `*`.
const MAPS: &[&str] = &[".labels"];

/// Values that are filled or empty depending on timing or placement, as the start of a command and the end of a path.
/// The key is checked, and its content is not.
const VOLATILE: &[(&str, &str)] = &[
    ("backup", ".failures"),
    ("backup restore", ".manifests"),
    ("backup restore", ".volume.attachments"),
    ("backup restore", ".volume.backup_restore"),
    ("gc", ".volumes"),
    ("osd", ".notes"),
    ("osd balance", ".moves"),
    ("osd lost", ".has_all_until_s"),
    ("osd moves", ".moves"),
    ("osd remove", ".moves"),
    ("pg", ".backfill"),
    ("pg", ".scrub.light"),
    ("pg", ".scrub.ordered"),
    ("pg query", ".older"),
    ("pool set", ".moves"),
    ("pool set", ".notes"),
    ("top", ".missing"),
    ("top", ".oldest_request_s"),
    ("top", "_latency_s"),
    ("top", ".silent"),
    ("top", ".starting"),
];

/// The types seen for each `COMMAND: PATH`.
#[derive(Default)]
pub(super) struct Keys(BTreeMap<String, BTreeSet<&'static str>>);

impl Keys {
    pub(super) fn add(&mut self, command: &str, output: &Value) {
        self.add_at(command, "", output);
    }

    fn add_at(&mut self, command: &str, path: &str, value: &Value) {
        let volatile = VOLATILE.iter().any(|(start, end)| command.starts_with(start) && path.ends_with(end));
        let kind = match value {
            Value::Array(_) => Some("array"),
            _ if volatile => None,
            Value::Null => None,
            Value::Bool(_) => Some("boolean"),
            Value::Number(number) => Some(if number.is_f64() { "float" } else { "integer" }),
            Value::String(_) => Some("string"),
            Value::Object(_) => Some("object"),
        };
        self.0.entry(format!("{command}: {}", if path.is_empty() { "." } else { path })).or_default().extend(kind);
        match value {
            _ if volatile => {}
            Value::Array(elements) => elements.iter().for_each(|one| self.add_at(command, &format!("{path}[]"), one)),
            Value::Object(object) => {
                let is_map = MAPS.iter().any(|end| path.ends_with(end));
                for (key, value) in object {
                    self.add_at(command, &format!("{path}.{}", if is_map { "*" } else { key }), value);
                }
            }
            _ => {}
        }
    }

    pub(super) fn items(&self, stored: &Items) -> Items {
        let mut items = Items::new();
        for (path, kinds) in &self.0 {
            items.extend(kinds.iter().map(|kind| format!("{path} {kind}")));
            items.extend(Some(format!("{path} any")).filter(|any| kinds.is_empty() || stored.contains(any)));
        }
        items
    }
}

#[test]
fn paths_do_not_depend_on_data() {
    let items = |outputs: &[Value], stored: &[&str]| {
        let mut keys = Keys::default();
        outputs.iter().for_each(|output| keys.add("pg ls", output));
        Vec::from_iter(keys.items(&stored.iter().map(|item| (*item).to_owned()).collect()))
    };
    let full = json!({"labels": {"a": "b"}, "backfill": [1], "primary": 2});
    let sparse = json!({"labels": {"c": "d"}, "backfill": [], "primary": null});
    let expected = [". object", ".backfill array", ".labels object", ".labels.* string", ".primary integer"];
    assert_eq!(items(&[full, sparse], &[]), expected.map(|item| format!("pg ls: {item}")));

    let any = "pg ls: .primary any";
    assert_eq!(items(&[json!({"primary": null})], &[]), ["pg ls: . object", any]);
    assert_eq!(items(&[json!({"primary": 2})], &[any]), ["pg ls: . object", any, "pg ls: .primary integer"]);
    assert_eq!(items(&[json!({})], &[any]), ["pg ls: . object"]);
}
