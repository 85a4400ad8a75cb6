//! Converts a schema into the field descriptions used for ownership, merging and list keys. A type that they cannot express
//! (a list of lists, a map of objects) becomes one atomic value.

use super::{Structure, is_typing};
use crate::object::{list, map, text};
use crate::schema::{self, Field, Kind, Message, Ownership, Shape};
use serde_json::Value;

impl Structure {
    /// The message of the kind called `name`. Its parts stay in memory, as the schema does.
    pub(crate) fn message(&'static self, name: &'static str) -> Message {
        let metadata = schema::message("ObjectMeta").expect("the table has it");
        let mut all = vec![Field::made("metadata", Shape::One, Kind::Message(metadata), Ownership::Default)];
        all.extend(fields(self.schema).into_iter().filter(|field| !is_typing(field.name)));
        Message { name, fields: all, structure: Some(self) }
    }
}

fn fields(schema: &'static Value) -> Vec<Field> {
    map(schema, "/properties").into_iter().flatten().map(|(name, inner)| field(name, inner)).collect()
}

fn field(name: &'static str, schema: &'static Value) -> Field {
    let atomic = text(schema, "/x-kubernetes-map-type") == "atomic";
    let of_map = if atomic { Ownership::Atomic } else { Ownership::Default };
    match (text(schema, "/type"), schema.get("additionalProperties")) {
        ("array", _) => {
            let keys = list(schema, "/x-kubernetes-list-map-keys").iter().filter_map(Value::as_str);
            let ownership = match text(schema, "/x-kubernetes-list-type") {
                "map" => Ownership::Keyed(keys.collect()),
                "set" => Ownership::Set,
                _ => Ownership::Atomic,
            };
            Field::made(name, Shape::List, kind(name, &schema["items"]), ownership)
        }
        ("object", Some(values)) => Field::made(name, Shape::Map, kind(name, values), of_map),
        _ => Field::made(name, Shape::One, kind(name, schema), of_map),
    }
}

fn kind(name: &'static str, schema: &'static Value) -> Kind {
    match text(schema, "/type") {
        "string" => Kind::String,
        "boolean" => Kind::Bool,
        "integer" => Kind::Int64,
        "object" if schema.get("properties").is_some() => {
            Kind::Message(Box::leak(Box::new(Message { name, fields: fields(schema), structure: None })))
        }
        _ => Kind::Json,
    }
}
