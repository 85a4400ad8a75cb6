//! Merging an applied configuration into an object, by the schema's ownership of each field.

use super::fields::element_key;
use crate::object::union;
use crate::schema::{Field, Message, Ownership, Shape};
use serde_json::{Map, Value};
use std::collections::HashMap;

/// Sets in `live` what `config` says.
pub(super) fn merge(message: &Message, live: &mut Value, config: &Value) {
    if !live.is_object() {
        *live = Value::Object(Map::new());
    }
    let (Value::Object(live), Value::Object(config)) = (live, config) else { return };
    for (key, value) in config {
        match message.field(key) {
            Some(field) => merge_field(field, live.entry(key).or_insert(Value::Null), value),
            None => drop(live.insert(key.clone(), value.clone())),
        }
    }
}

fn merge_field(field: &Field, live: &mut Value, config: &Value) {
    match (&field.ownership, field.shape, &mut *live, config) {
        (Ownership::Atomic, ..) => *live = config.clone(),
        (Ownership::Keyed(keys), Shape::List, Value::Array(items), Value::Array(wanted)) => {
            let positions = |items: &[Value]| -> Vec<(String, usize)> {
                items.iter().enumerate().map(|(at, item)| (element_key(keys, item), at)).collect()
            };
            let first: HashMap<String, usize> = positions(items).into_iter().rev().collect();
            // Of several elements with one key only the last is applied, as only the last is owned.
            let last: HashMap<String, usize> = positions(wanted).into_iter().collect();
            for (key, at) in positions(wanted).into_iter().filter(|(key, at)| last[key] == *at) {
                let want = &wanted[at];
                match (first.get(&key).map(|at| &mut items[*at]), field.message()) {
                    (Some(item), Some(message)) => merge(message, item, want),
                    (Some(item), None) => *item = want.clone(),
                    (None, _) => items.push(want.clone()),
                }
            }
        }
        (Ownership::Set, Shape::List, Value::Array(items), Value::Array(wanted)) => union(items, wanted),
        (_, Shape::Map, Value::Object(entries), Value::Object(wanted)) => {
            entries.extend(wanted.iter().map(|(key, value)| (key.clone(), value.clone())));
        }
        (_, Shape::One, Value::Object(_), Value::Object(_)) => match field.message() {
            Some(message) => merge(message, live, config),
            None => *live = config.clone(),
        },
        _ => *live = config.clone(),
    }
}
