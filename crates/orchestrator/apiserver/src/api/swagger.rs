//! OpenAPI v2, made of the v3 documents. kubectl wants it for every manifest of the kind `List`, which is what
//! `get -o yaml` prints, and reads it only as protobuf (field numbers: gnostic's `OpenAPIv2.proto`).
//!
//! Kinds of definitions are any object here: v2 cannot say all that their schemas do, and the server checks them anyway.

use super::openapi;
use crate::http::respond::{self, Body};
use crate::registry::Resource;
use http::Response;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

const PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

/// `GET /openapi/v2`.
pub(super) fn answer(rows: &[&'static Resource], accept: &str) -> Response<Body> {
    let document = document(rows);
    if accept.contains("+protobuf") {
        return respond::of(200, PROTOBUF, respond::whole(encode(&document)));
    }
    respond::json(200, &document)
}

fn document(rows: &[&'static Resource]) -> Value {
    let (defined, own): (Vec<&'static Resource>, Vec<_>) = rows.iter().partition(|row| row.custom.is_some());
    let bases: BTreeSet<String> = own.iter().map(|row| openapi::base(row)).collect();
    let mut definitions = Map::new();
    for newer in bases.iter().filter_map(|base| openapi::document(&own, base)) {
        for (name, schema) in members(&newer["components"]["schemas"]) {
            // A kind may be a part of another group's too, where it is not marked as a kind.
            if !definitions.contains_key(name) || schema.get("x-kubernetes-group-version-kind").is_some() {
                definitions.insert(name.clone(), lowered(schema));
            }
        }
    }
    for Resource { group, version, kind, .. } in defined {
        let named = json!([{"group": group, "version": version, "kind": kind}]);
        let schema = json!({"type": "object", "x-kubernetes-group-version-kind": named});
        definitions.insert(format!("{group}.{version}.{kind}"), schema);
    }
    let info = json!({"title": "Kubernetes", "version": "v1.32.0"});
    json!({"swagger": "2.0", "info": info, "paths": {}, "definitions": definitions})
}

/// A schema of v3 in the words of v2. Clients take a number where a string is asked for, which is all that `oneOf` says here.
fn lowered(schema: &Value) -> Value {
    let reference = |to: &Value| json!(to.as_str().map(|to| to.replace("components/schemas", "definitions")));
    let older = members(schema).map(|(key, value)| match key.as_str() {
        "$ref" => ("$ref", reference(value)),
        "allOf" => ("$ref", reference(&value[0]["$ref"])),
        "oneOf" => ("type", json!("string")),
        key @ ("items" | "additionalProperties") => (key, lowered(value)),
        key @ "properties" => (key, members(value).map(|(name, inner)| (name.as_str(), lowered(inner))).collect()),
        key => (key, value.clone()),
    });
    older.collect()
}

fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn encode(document: &Value) -> Vec<u8> {
    let info = [text(1, &document["info"]["title"]), text(2, &document["info"]["version"])].concat();
    [text(1, &document["swagger"]), field(2, &info), field(8, &[]), field(9, &schemas(&document["definitions"]))]
        .concat()
}

fn schemas(by_name: &Value) -> Vec<u8> {
    members(by_name).map(|(name, one)| field(1, &named(name, &schema(one)))).collect::<Vec<_>>().concat()
}

fn schema(described: &Value) -> Vec<u8> {
    let fields = members(described).map(|(key, value)| match key.as_str() {
        "$ref" => text(1, value),
        "format" => text(2, value),
        "description" => text(4, value),
        "additionalProperties" => field(21, &field(1, &schema(value))),
        "type" => field(22, &text(1, value)),
        "items" => field(23, &field(1, &schema(value))),
        "properties" => field(25, &schemas(value)),
        // Extensions are YAML, which JSON is.
        extension => field(31, &named(extension, &field(2, value.to_string().as_bytes()))),
    });
    fields.collect::<Vec<_>>().concat()
}

fn named(name: &str, value: &[u8]) -> Vec<u8> {
    [field(1, name.as_bytes()), field(2, value)].concat()
}

fn text(number: usize, value: &Value) -> Vec<u8> {
    field(number, value.as_str().unwrap_or_default().as_bytes())
}

/// A field that is delimited by its length, as all are here.
fn field(number: usize, content: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(content.len() + 6);
    for mut varint in [(number << 3) | 2, content.len()] {
        while varint >= 0x80 {
            out.push(varint.to_le_bytes()[0] | 0x80);
            varint >>= 7;
        }
        out.push(varint.to_le_bytes()[0]);
    }
    out.extend_from_slice(content);
    out
}
