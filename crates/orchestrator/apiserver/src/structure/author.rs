//! Validates that a schema is structural: everything has a type, and only supported keywords are used.

use super::{inner, says};
use crate::error::Cause;
use crate::object::{list, text};
use regex::Regex;
use serde_json::Value;

const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];
/// The supported keywords, including those that are only documentation.
const WORDS: [&str; 37] = [
    "additionalProperties",
    "allOf",
    "anyOf",
    "default",
    "description",
    "enum",
    "example",
    "exclusiveMaximum",
    "exclusiveMinimum",
    "externalDocs",
    "format",
    "items",
    "maxItems",
    "maxLength",
    "maxProperties",
    "maximum",
    "minItems",
    "minLength",
    "minProperties",
    "minimum",
    "multipleOf",
    "not",
    "nullable",
    "oneOf",
    "pattern",
    "properties",
    "required",
    "title",
    "type",
    "uniqueItems",
    "x-kubernetes-embedded-resource",
    "x-kubernetes-int-or-string",
    "x-kubernetes-list-map-keys",
    "x-kubernetes-list-type",
    "x-kubernetes-map-type",
    "x-kubernetes-preserve-unknown-fields",
    "x-kubernetes-validations",
];

/// Everything that is wrong with the schema of a kind.
pub(crate) fn review(schema: &Value, path: &str, causes: &mut Vec<Cause>) {
    if schema.get("type").is_none_or(|of| of != "object") {
        causes.push(Cause::invalid(format!("{path}.type"), &schema["type"], "must be object at the root"));
        return;
    }
    one(schema, path, true, causes);
}

/// Whether a schema has rules in CEL, which are kept and not evaluated.
pub(crate) fn has_cel_rules(schema: &Value) -> bool {
    schema.get("x-kubernetes-validations").is_some() || inner(schema).into_iter().any(|(_, one)| has_cel_rules(one))
}

/// One schema and all inside of it. Below `allOf`, `anyOf`, `oneOf` and `not` only rules stand, `typed` is false.
fn one(schema: &Value, path: &str, typed: bool, causes: &mut Vec<Cause>) {
    for word in schema.as_object().into_iter().flatten().map(|(word, _)| word) {
        if !WORDS.contains(&word.as_str()) {
            causes.push(Cause::forbidden(format!("{path}.{word}"), "not allowed in a structural schema"));
        }
    }
    if says(schema, "uniqueItems") {
        let why = "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        causes.push(Cause::forbidden(format!("{path}.uniqueItems"), why));
    }
    if let Some(pattern) = schema.get("pattern")
        && let Err(error) = Regex::new(pattern.as_str().unwrap_or_default())
    {
        let why = format!("must be a valid regular expression, but isn't: {error}");
        causes.push(Cause::invalid(format!("{path}.pattern"), pattern, why));
    }
    if typed {
        types(schema, path, causes);
    }
    for (place, inner) in inner(schema) {
        let rules = ["not", "allOf", "anyOf", "oneOf"].iter().any(|word| place.starts_with(word));
        one(inner, &format!("{path}.{place}"), typed && !rules, causes);
    }
}

fn types(schema: &Value, path: &str, causes: &mut Vec<Cause>) {
    let free = says(schema, "x-kubernetes-preserve-unknown-fields") || says(schema, "x-kubernetes-int-or-string");
    match schema.get("type") {
        None if free => {}
        None => causes.push(Cause::required(format!("{path}.type"), "must not be empty for specified object fields")),
        Some(of) if !TYPES.contains(&of.as_str().unwrap_or_default()) => {
            causes.push(Cause::not_supported(format!("{path}.type"), of, &TYPES));
        }
        Some(_) => {}
    }
    if text(schema, "/type") == "array" && !schema.get("items").is_some_and(Value::is_object) {
        causes.push(Cause::required(format!("{path}.items"), "must be a schema"));
    }
    if schema.get("properties").is_some() && schema.get("additionalProperties").is_some() {
        let why = "additionalProperties and properties are mutual exclusive";
        causes.push(Cause::forbidden(format!("{path}.additionalProperties"), why));
    }
    let keyed = text(schema, "/x-kubernetes-list-type") == "map";
    if keyed && list(schema, "/x-kubernetes-list-map-keys").is_empty() {
        let why = "must not be empty if x-kubernetes-list-type is map";
        causes.push(Cause::required(format!("{path}.x-kubernetes-list-map-keys"), why));
    }
}
