//! Applies a CustomResourceDefinition's schema: prunes unknown fields, sets defaults, and validates, with Kubernetes' messages.
//!
//! The schema is interpreted as the JSON that its author wrote. CEL rules (`x-kubernetes-validations`) are stored but not
//! evaluated; creating a definition that has any returns a warning.

mod author;
mod fields;
mod rules;

pub(crate) use author::{has_cel_rules, review};

use crate::limits::{MAX_OBJECT_BYTES, MAX_REPORTED, Size, truncated};
use crate::object::{list, map};
use regex::Regex;
use serde_json::{Map, Value};
use std::collections::HashMap;
use std::fmt;

/// Bytes of a key in a message. Every message about what lies below the key repeats it.
const MAX_NAME_SHOWN: usize = 512;

/// A schema that was found to be in order, with its patterns compiled.
#[derive(Debug)]
pub(crate) struct Structure {
    schema: &'static Value,
    patterns: HashMap<&'static str, Regex>,
}

/// A place in an object, spelled only where something is wrong with it.
#[derive(Clone, Copy)]
enum Place<'a> {
    Top,
    Member(&'a Place<'a>, &'a str),
    Element(&'a Place<'a>, usize),
}

impl fmt::Display for Place<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Place::Top => Ok(()),
            Place::Member(Place::Top, name) => f.write_str(truncated(name, MAX_NAME_SHOWN)),
            Place::Member(above, name) => write!(f, "{above}.{}", truncated(name, MAX_NAME_SHOWN)),
            Place::Element(above, at) => write!(f, "{above}[{at}]"),
        }
    }
}

/// What every object has, whatever its schema says.
fn is_typing(name: &str) -> bool {
    matches!(name, "apiVersion" | "kind" | "metadata")
}

/// Whether the schema says `true` under `word`.
fn says(schema: &Value, word: &str) -> bool {
    schema.get(word) == Some(&Value::Bool(true))
}

/// The schemas directly inside of one, each with its place.
fn inner(schema: &Value) -> Vec<(String, &Value)> {
    let properties = map(schema, "/properties").into_iter().flatten();
    let mut all: Vec<(String, &Value)> = properties.map(|(name, one)| (format!("properties[{name}]"), one)).collect();
    for word in ["items", "additionalProperties", "not"] {
        all.extend(schema.get(word).filter(|one| one.is_object()).map(|one| (word.to_owned(), one)));
    }
    for word in ["allOf", "anyOf", "oneOf"] {
        let some = list(schema, &format!("/{word}")).iter().enumerate();
        all.extend(some.map(|(at, one)| (format!("{word}[{at}]"), one)));
    }
    all
}

impl Structure {
    /// Of a schema in which [`review`] finds nothing.
    pub(crate) fn new(schema: &'static Value) -> Structure {
        let mut patterns = HashMap::new();
        let mut left = vec![schema];
        while let Some(one) = left.pop() {
            if let Some(pattern) = one.get("pattern").and_then(Value::as_str)
                && let Ok(compiled) = Regex::new(pattern)
            {
                patterns.insert(pattern, compiled);
            }
            left.extend(inner(one).into_iter().map(|(_, one)| one));
        }
        Structure { schema, patterns }
    }

    /// As it was written, for those who read it as documentation.
    pub(crate) fn schema(&self) -> &'static Value {
        self.schema
    }

    /// Takes out what the schema does not know, and says what that was. Metadata is not its business.
    pub(crate) fn prune(&self, object: &mut Map<String, Value>) -> Vec<String> {
        let mut unknown = Vec::new();
        members(self.schema, object, Place::Top, &mut unknown);
        unknown
    }

    /// Sets what is absent and has a default. Stops when the defaults alone make the object too large to be stored.
    pub(crate) fn fill(&self, object: &mut Value) {
        fill(self.schema, object, &mut 0);
    }
}

fn prune(schema: &Value, value: &mut Value, at: Place<'_>, unknown: &mut Vec<String>) {
    match value {
        // Of another type than the schema's: its rules will say so.
        Value::Object(_) if schema.get("type").is_some_and(|of| of != "object") => {}
        Value::Object(object) => members(schema, object, at, unknown),
        Value::Array(items) => {
            let Some(inner) = schema.get("items") else { return };
            for (index, item) in items.iter_mut().enumerate() {
                prune(inner, item, Place::Element(&at, index), unknown);
            }
        }
        _ => {}
    }
}

fn members(schema: &Value, object: &mut Map<String, Value>, at: Place<'_>, unknown: &mut Vec<String>) {
    let typed = matches!(at, Place::Top) || says(schema, "x-kubernetes-embedded-resource");
    let others = schema.get("additionalProperties");
    let open = says(schema, "x-kubernetes-preserve-unknown-fields") || says(schema, "additionalProperties");
    object.retain(|name, value| {
        let own = schema.get("properties").and_then(|all| all.get(name));
        match own.or(others.filter(|others| others.is_object())) {
            _ if typed && is_typing(name) => true,
            // A null that may not be is as good as nothing, so that a default can take its place.
            Some(inner) if own.is_some() && value.is_null() => says(inner, "nullable"),
            Some(inner) => {
                prune(inner, value, Place::Member(&at, name), unknown);
                true
            }
            None if open => true,
            None => {
                if unknown.len() < MAX_REPORTED {
                    unknown.push(format!("unknown field {:?}", Place::Member(&at, name).to_string()));
                }
                false
            }
        }
    });
}

/// `added` counts the bytes of the defaults set so far.
fn fill(schema: &Value, value: &mut Value, added: &mut usize) {
    if *added > MAX_OBJECT_BYTES {
        return;
    }
    match value {
        Value::Object(object) => {
            for (name, inner) in map(schema, "/properties").into_iter().flatten() {
                if let Some(default) = inner.get("default").filter(|_| !object.contains_key(name)) {
                    *added += name.len() + Size::of(default).bytes;
                    object.insert(name.clone(), default.clone());
                }
                if let Some(member) = object.get_mut(name) {
                    fill(inner, member, added);
                }
            }
            if let Some(others) = schema.get("additionalProperties").filter(|others| others.is_object()) {
                object.values_mut().for_each(|member| fill(others, member, added));
            }
        }
        Value::Array(items) => {
            if let Some(inner) = schema.get("items") {
                items.iter_mut().for_each(|item| fill(inner, item, added));
            }
        }
        _ => {}
    }
}

#[cfg(test)]
#[path = "structure_tests.rs"]
mod tests;
