//! What a schema makes of objects, and what is said of schemas.

use super::{Structure, has_cel_rules, review};
use crate::error::Cause;
use crate::schema::{Field, Ownership};
use serde_json::{Value, json};

fn structure(properties: Value) -> Structure {
    let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": properties}}});
    Structure::new(Box::leak(Box::new(schema)))
}

fn spelled(causes: Vec<Cause>) -> Vec<String> {
    causes.into_iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect()
}

fn check(structure: &Structure, spec: Value) -> Vec<String> {
    let mut causes = Vec::new();
    structure.check(&json!({"spec": spec}), &mut causes);
    spelled(causes)
}

#[test]
fn unknown_fields_go_and_defaults_come() {
    let structure = structure(json!({
        "size": {"type": "integer", "default": 3},
        "note": {"type": "string", "nullable": true, "default": "none"},
        "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true,
            "properties": {"known": {"type": "object"}}},
        "labels": {"type": "object", "additionalProperties": {"type": "string"}},
        "parts": {"type": "array", "items": {"type": "object", "properties": {"name": {"type": "string"},
            "weight": {"type": "integer", "default": 1}}}},
    }));
    let mut object = json!({"apiVersion": "a/v1", "kind": "K", "metadata": {"name": "n"}, "extra": 1,
        "spec": {"size": null, "note": null, "free": {"any": {"thing": 1}, "known": {"gone": 1}},
            "labels": {"a": "b"}, "parts": [{"name": "x", "nmae": "y"}]}});
    let unknown = structure.prune(object.as_object_mut().expect("an object"));
    assert_eq!(
        unknown,
        ["unknown field \"extra\"", "unknown field \"spec.free.known.gone\"", "unknown field \"spec.parts[0].nmae\"",]
    );
    structure.fill(&mut object);
    assert_eq!(
        object,
        json!({"apiVersion": "a/v1", "kind": "K", "metadata": {"name": "n"},
            "spec": {"size": 3, "note": null, "free": {"any": {"thing": 1}, "known": {}}, "labels": {"a": "b"},
                "parts": [{"name": "x", "weight": 1}]}})
    );
}

#[test]
fn every_rule_has_its_sentence() {
    for (schema, value, expect) in [
        (
            json!({"type": "integer"}),
            json!("3"),
            "Invalid value: \"string\": spec.x in body must be of type integer: \"string\"",
        ),
        (
            json!({"type": "integer", "minimum": 1}),
            json!(0),
            "Invalid value: 0: spec.x in body should be greater than or equal to 1",
        ),
        (
            json!({"type": "number", "maximum": 1.5}),
            json!(2),
            "Invalid value: 2: spec.x in body should be less than or equal to 1.5",
        ),
        (
            json!({"type": "string", "enum": ["a", "b"]}),
            json!("c"),
            "Unsupported value: \"c\": supported values: \"a\", \"b\"",
        ),
        (
            json!({"type": "string", "pattern": "^a+$"}),
            json!("ab"),
            "Invalid value: \"ab\": spec.x in body should match '^a+$'",
        ),
        (
            json!({"type": "string", "maxLength": 2}),
            json!("äöü"),
            "Invalid value: \"äöü\": spec.x in body should be at most 2 chars long",
        ),
        (
            json!({"type": "string", "format": "date-time"}),
            json!("soon"),
            "Invalid value: \"soon\": spec.x in body must be of type date-time: \"soon\"",
        ),
        (
            json!({"type": "array", "items": {"type": "string"}, "maxItems": 1}),
            json!(["a", "b"]),
            "Too many: 2: must have at most 1 items",
        ),
        (
            json!({"x-kubernetes-int-or-string": true}),
            json!(true),
            "Invalid value: \"boolean\": spec.x in body must be of type integer,string: \"boolean\"",
        ),
        (
            json!({"type": "object", "oneOf": [{"required": ["a"]}, {"required": ["b"]}]}),
            json!({"a": 1, "b": 1}),
            "Invalid value: \"object\": \"spec.x\" must validate one and only one schema (oneOf). Found several valid",
        ),
    ] {
        assert_eq!(check(&structure(json!({"x": schema})), json!({"x": value})), [format!("spec.x: {expect}")]);
    }
    let nested = structure(json!({"list": {"type": "array", "x-kubernetes-list-type": "map",
        "x-kubernetes-list-map-keys": ["k"], "items": {"type": "object", "required": ["k"],
            "properties": {"k": {"type": "string"}}}}}));
    assert_eq!(
        check(&nested, json!({"list": [{"k": "a"}, {"k": "a"}, {}]})),
        ["spec.list[1]: Duplicate value: {\"k\":\"a\"}", "spec.list[2].k: Required value"]
    );
    assert_eq!(check(&nested, json!({"list": [{"k": "a"}, {"k": "b"}]})), [""; 0]);
}

#[test]
fn authors_are_told() {
    let said = |schema: Value| {
        let mut causes = Vec::new();
        review(&schema, "s", &mut causes);
        causes.into_iter().map(|cause| cause.field).collect::<Vec<_>>()
    };
    let good = json!({"type": "object", "properties": {
        "a": {"type": "object", "properties": {"b": {"type": "string"}}, "oneOf": [{"required": ["b"]}],
            "x-kubernetes-validations": [{"rule": "has(self.b)"}]},
        "c": {"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}]}}});
    assert_eq!(said(good.clone()), [""; 0]);
    assert!(has_cel_rules(&good) && !has_cel_rules(&json!({"type": "object"})));
    assert_eq!(said(json!({})), ["s.type"]);
    let bad = json!({"type": "object", "properties": {"a": {}, "b": {"type": "array"}, "c": {"type": "string", "pattern": "("},
        "d": {"type": "string", "maxLenght": 3}}});
    assert_eq!(
        said(bad),
        ["s.properties[a].type", "s.properties[b].items", "s.properties[c].pattern", "s.properties[d].maxLenght"]
    );
}

#[test]
fn others_see_fields() {
    let structure: &'static Structure = Box::leak(Box::new(structure(json!({
        "tags": {"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "set"}}))));
    let message = structure.message("K");
    let spec = message.field("spec").and_then(Field::message).expect("a message");
    assert_eq!(spec.field("tags").map(|tags| &tags.ownership), Some(&Ownership::Set));
    assert!(message.field("metadata").is_some());
}

#[test]
fn defaults_and_causes_stop_at_their_limits() {
    use crate::limits::{MAX_OBJECT_BYTES, MAX_REPORTED, check_object};
    let text = json!({"type": "string", "default": "x".repeat(MAX_OBJECT_BYTES / 4)});
    let item = json!({"type": "object", "required": ["a"], "properties": {"text": text}});
    let schema = json!({"type": "object", "properties": {"list": {"type": "array", "items": item}}});
    let structure = Structure::new(Box::leak(Box::new(schema)));
    let mut object = json!({"list": vec![json!({}); 6]});
    structure.fill(&mut object);
    assert!(object["list"][5] == json!({}) && check_object(&object, None).is_err());
    let mut causes = Vec::new();
    structure.check(&json!({"list": vec![json!({}); MAX_REPORTED + 1]}), &mut causes);
    assert_eq!(causes.len(), MAX_REPORTED);
}
