//! Derives the Helm chart's values from `values.yaml` and from `values.schema.json`, which refuses all others.

use std::path::Path;

use anyhow::{Context, Result};
use serde_json::Value;

use super::list::{Items, requirement};

pub(super) fn observe(chart: &Path) -> Result<Items> {
    let read = |name| {
        let file = chart.join(name);
        std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))
    };
    let mut items = Items::new();
    add_schema("values", &serde_json::from_str(&read("values.schema.json")?)?, &mut items);
    add_defaults("values", &serde_yaml_ng::from_str(&read("values.yaml")?)?, &mut items);
    Ok(items)
}

/// The values of a schema keyword that has one or several.
fn each(keyword: &Value) -> Vec<String> {
    match keyword {
        Value::Null => Vec::new(),
        Value::Array(several) => several.iter().flat_map(each).collect(),
        Value::String(one) => vec![one.clone()],
        other => vec![other.to_string()],
    }
}

fn add_schema(path: &str, schema: &Value, items: &mut Items) {
    items.insert(path.to_owned());
    items.extend(each(&schema["type"]).iter().map(|kind| format!("{path}: type {kind}")));
    items.extend(each(&schema["enum"]).iter().map(|value| format!("{path}: = {value}")));
    items.extend(each(&schema["required"]).iter().map(|key| requirement(path, key)));
    for (key, property) in schema["properties"].as_object().into_iter().flatten() {
        add_schema(&format!("{path}.{key}"), property, items);
    }
    for (keyword, step) in [("items", "[]"), ("additionalProperties", ".*")] {
        if schema[keyword].is_object() {
            add_schema(&format!("{path}{step}"), &schema[keyword], items);
        }
    }
}

/// A value that loses its default would have to be set by every user.
fn add_defaults(path: &str, value: &Value, items: &mut Items) {
    match value.as_object().filter(|object| !object.is_empty()) {
        Some(object) => object.iter().for_each(|(key, value)| add_defaults(&format!("{path}.{key}"), value, items)),
        None => drop(items.insert(format!("{path}: in values.yaml"))),
    }
}
