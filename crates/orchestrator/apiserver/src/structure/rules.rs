//! Whether a value obeys a schema, in the sentences of Kubernetes.

use super::{Place, Structure, says};
use crate::error::Cause;
use crate::limits::MAX_REPORTED;
use crate::object::{list, map, text};
use base64::Engine;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

impl Structure {
    /// Everything in which `object` breaks the schema.
    pub(crate) fn check(&self, object: &Value, causes: &mut Vec<Cause>) {
        self.value(self.schema, object, Place::Top, causes);
    }

    fn holds(&self, schema: &Value, value: &Value, at: Place<'_>) -> bool {
        let mut causes = Vec::new();
        self.value(schema, value, at, &mut causes);
        causes.is_empty()
    }

    fn value(&self, schema: &Value, value: &Value, at: Place<'_>, causes: &mut Vec<Cause>) {
        if causes.len() >= MAX_REPORTED || (value.is_null() && says(schema, "nullable")) {
            return;
        }
        if let Some(wanted) = other_type(schema, value) {
            let is = type_of(value);
            let why = format!("{at} in body must be of type {wanted}: {is:?}");
            causes.push(Cause::invalid(at.to_string(), &json!(is), why));
            return;
        }
        if let Some(allowed) = schema.get("enum").and_then(Value::as_array).filter(|allowed| !allowed.contains(value)) {
            let allowed: Vec<String> = allowed.iter().map(spelled).collect();
            let allowed: Vec<&str> = allowed.iter().map(String::as_str).collect();
            causes.push(Cause::not_supported(at.to_string(), value, &allowed));
        }
        match value {
            Value::String(text) => self.text(schema, text, at, causes),
            Value::Number(_) => number(schema, value, at, causes),
            Value::Array(items) => self.items(schema, items, at, causes),
            Value::Object(members) => self.members(schema, members, at, causes),
            Value::Null | Value::Bool(_) => {}
        }
        self.combined(schema, value, at, causes);
    }

    fn text(&self, schema: &Value, text: &str, at: Place<'_>, causes: &mut Vec<Cause>) {
        let length = text.chars().count() as u64;
        let mut refuse = |why: String| causes.push(Cause::invalid(at.to_string(), &json!(text), why));
        if let Some(least) = schema.get("minLength").and_then(Value::as_u64).filter(|least| length < *least) {
            refuse(format!("{at} in body should be at least {least} chars long"));
        }
        if let Some(most) = schema.get("maxLength").and_then(Value::as_u64).filter(|most| length > *most) {
            refuse(format!("{at} in body should be at most {most} chars long"));
        }
        let pattern = schema.get("pattern").and_then(Value::as_str);
        if let Some(pattern) = pattern.filter(|one| self.patterns.get(*one).is_some_and(|one| !one.is_match(text))) {
            refuse(format!("{at} in body should match '{pattern}'"));
        }
        if let Some(format) = schema.get("format").and_then(Value::as_str).filter(|format| !is_of(format, text)) {
            refuse(format!("{at} in body must be of type {format}: {text:?}"));
        }
    }

    fn items(&self, schema: &Value, items: &[Value], at: Place<'_>, causes: &mut Vec<Cause>) {
        let count = items.len() as u64;
        if let Some(least) = schema.get("minItems").and_then(Value::as_u64).filter(|least| count < *least) {
            let why = format!("{at} in body should have at least {least} items");
            causes.push(Cause::invalid(at.to_string(), &json!(count), why));
        }
        if let Some(most) = schema.get("maxItems").and_then(Value::as_u64).filter(|most| count > *most) {
            let message = format!("Too many: {count}: must have at most {most} items");
            causes.push(Cause { reason: "FieldValueTooMany", message, field: at.to_string() });
        }
        let keys = list(schema, "/x-kubernetes-list-map-keys");
        let identity = |item: &Value| match text(schema, "/x-kubernetes-list-type") {
            "set" => Some(item.clone()),
            "map" => Some(keys.iter().filter_map(Value::as_str).map(|key| (key, item.get(key).cloned())).collect()),
            _ => None,
        };
        let mut seen = BTreeSet::new();
        for (index, item) in items.iter().enumerate() {
            if causes.len() >= MAX_REPORTED {
                break;
            }
            let place = Place::Element(&at, index);
            if let Some(identity) = identity(item)
                && !seen.insert(identity.to_string())
            {
                causes.push(Cause::duplicate(place.to_string(), &identity));
            }
            if let Some(inner) = schema.get("items") {
                self.value(inner, item, place, causes);
            }
        }
    }

    fn members(&self, schema: &Value, members: &Map<String, Value>, at: Place<'_>, causes: &mut Vec<Cause>) {
        let required = list(schema, "/required").iter().filter_map(Value::as_str);
        for name in required.filter(|name| !members.contains_key(*name)).take(MAX_REPORTED) {
            causes.push(Cause::required(Place::Member(&at, name).to_string(), ""));
        }
        let count = members.len() as u64;
        if let Some(least) = schema.get("minProperties").and_then(Value::as_u64).filter(|least| count < *least) {
            let why = format!("{at} in body should have at least {least} properties");
            causes.push(Cause::invalid(at.to_string(), &json!(count), why));
        }
        if let Some(most) = schema.get("maxProperties").and_then(Value::as_u64).filter(|most| count > *most) {
            let message = format!("Too many: {count}: must have at most {most} items");
            causes.push(Cause { reason: "FieldValueTooMany", message, field: at.to_string() });
        }
        let properties = map(schema, "/properties");
        let others = schema.get("additionalProperties").filter(|others| others.is_object());
        for (name, member) in members {
            if let Some(inner) = properties.and_then(|all| all.get(name)).or(others) {
                self.value(inner, member, Place::Member(&at, name), causes);
            }
        }
    }

    fn combined(&self, schema: &Value, value: &Value, at: Place<'_>, causes: &mut Vec<Cause>) {
        let fitting = |word: &str| {
            let all = schema.get(word).and_then(Value::as_array)?;
            Some(all.iter().filter(|one| self.holds(one, value, at)).count())
        };
        let mut refuse = |why: String| {
            let shown = if value.is_object() || value.is_array() { json!(type_of(value)) } else { value.clone() };
            causes.push(Cause::invalid(at.to_string(), &shown, why));
        };
        if fitting("anyOf") == Some(0) {
            refuse(format!("{:?} must validate at least one schema (anyOf)", at.to_string()));
        }
        if let Some(count) = fitting("oneOf").filter(|count| *count != 1) {
            let found = if count == 0 { "none" } else { "several" };
            refuse(format!("{:?} must validate one and only one schema (oneOf). Found {found} valid", at.to_string()));
        }
        if schema.get("not").is_some_and(|not| self.holds(not, value, at)) {
            refuse(format!("{:?} must not validate the schema (not)", at.to_string()));
        }
        for one in list(schema, "/allOf") {
            self.value(one, value, at, causes);
        }
    }
}

/// The type that the schema wants, where the value is of another one.
fn other_type<'a>(schema: &'a Value, value: &Value) -> Option<&'a str> {
    if says(schema, "x-kubernetes-int-or-string") {
        return (!value.is_string() && !is_whole(value)).then_some("integer,string");
    }
    let wanted = schema.get("type").and_then(Value::as_str)?;
    let fits = match wanted {
        "integer" => is_whole(value),
        "number" => value.is_number(),
        other => other == type_of(value),
    };
    (!fits).then_some(wanted)
}

fn is_whole(value: &Value) -> bool {
    value.is_i64() || value.is_u64() || value.as_f64().is_some_and(|number| number.fract() == 0.0)
}

fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) if is_whole(value) => "integer",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

fn spelled(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn number(schema: &Value, value: &Value, at: Place<'_>, causes: &mut Vec<Cause>) {
    let is = value.as_f64().unwrap_or_default();
    let limit = |word: &str| schema.get(word).and_then(Value::as_f64);
    let mut refuse = |why: String| causes.push(Cause::invalid(at.to_string(), value, why));
    if let Some(least) = limit("minimum") {
        let strict = says(schema, "exclusiveMinimum");
        if is < least || (strict && is <= least) {
            let words = if strict { "greater than" } else { "greater than or equal to" };
            refuse(format!("{at} in body should be {words} {least}"));
        }
    }
    if let Some(most) = limit("maximum") {
        let strict = says(schema, "exclusiveMaximum");
        if is > most || (strict && is >= most) {
            let words = if strict { "less than" } else { "less than or equal to" };
            refuse(format!("{at} in body should be {words} {most}"));
        }
    }
    if let Some(step) = limit("multipleOf").filter(|step| *step > 0.0 && (is / step).fract() != 0.0) {
        refuse(format!("{at} in body should be a multiple of {step}"));
    }
    if text(schema, "/format") == "int32" && value.as_i64().is_none_or(|number| i32::try_from(number).is_err()) {
        refuse(format!("{at} in body must be of type integer with format int32"));
    }
}

/// Whether text is of a format. Those that are not known here hold anything, as in Kubernetes.
fn is_of(format: &str, text: &str) -> bool {
    match format {
        "date-time" => text.parse::<jiff::Timestamp>().is_ok(),
        "date" => text.parse::<jiff::civil::Date>().is_ok(),
        "byte" => base64::engine::general_purpose::STANDARD.decode(text).is_ok(),
        "ipv4" => text.parse::<Ipv4Addr>().is_ok(),
        "ipv6" => text.parse::<Ipv6Addr>().is_ok(),
        "uuid" => uuid::Uuid::parse_str(text).is_ok(),
        _ => true,
    }
}
