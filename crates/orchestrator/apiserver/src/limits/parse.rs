//! Parses JSON and YAML within the limits. Parsing stops at the first value that exceeds one.

use super::{Exceeded, MAX_BODY_BYTES, MAX_DEPTH, MAX_VALUES, RESERVED_KEY};
use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// Why text is not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ParseError {
    #[error("{0}")]
    Syntax(String),
    #[error(transparent)]
    Exceeded(#[from] Exceeded),
}

pub(crate) fn json(text: &[u8]) -> Result<Value, ParseError> {
    let mut parser = serde_json::Deserializer::from_slice(text);
    let value = build(&mut parser)?;
    parser.end().map_err(|error| ParseError::Syntax(error.to_string()))?;
    Ok(value)
}

/// An alias counts as a copy of its anchor's value.
pub(crate) fn yaml(text: &[u8]) -> Result<Value, ParseError> {
    let text = std::str::from_utf8(text).map_err(|error| ParseError::Syntax(error.to_string()))?;
    super::yaml::check(text)?;
    build(serde_yaml_ng::Deserializer::from_str(text))
}

fn build<'de>(parser: impl Deserializer<'de>) -> Result<Value, ParseError> {
    let mut used = Used::default();
    let built = Builder { used: &mut used, parents: 0 }.deserialize(parser);
    built.map_err(|error| used.exceeded.map_or_else(|| ParseError::Syntax(error.to_string()), ParseError::Exceeded))
}

/// How much of the limits the document has used so far.
#[derive(Default)]
struct Used {
    values: usize,
    /// Of strings and keys.
    bytes: usize,
    exceeded: Option<Exceeded>,
}

impl Used {
    fn require<E: de::Error>(&mut self, holds: bool, limit: Exceeded) -> Result<(), E> {
        if holds {
            return Ok(());
        }
        self.exceeded = Some(limit);
        Err(E::custom(limit))
    }

    fn add_text<E: de::Error>(&mut self, text: &str) -> Result<(), E> {
        self.bytes += text.len();
        self.require(self.bytes <= MAX_BODY_BYTES, Exceeded::Bytes(MAX_BODY_BYTES))
    }
}

struct Builder<'a> {
    used: &'a mut Used,
    parents: usize,
}

impl Builder<'_> {
    fn child(&mut self) -> Builder<'_> {
        Builder { used: self.used, parents: self.parents + 1 }
    }
}

impl<'de> DeserializeSeed<'de> for Builder<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<Value, D::Error> {
        self.used.values += 1;
        self.used.require::<D::Error>(self.used.values <= MAX_VALUES, Exceeded::Values)?;
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Builder<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("any valid JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Value, E> {
        self.used.add_text::<E>(text)?;
        Ok(text.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut source: A) -> Result<Value, A::Error> {
        self.used.require::<A::Error>(self.parents < MAX_DEPTH, Exceeded::Depth)?;
        let mut items = Vec::new();
        while let Some(item) = source.next_element_seed(self.child())? {
            items.push(item);
        }
        Ok(Value::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut source: A) -> Result<Value, A::Error> {
        self.used.require::<A::Error>(self.parents < MAX_DEPTH, Exceeded::Depth)?;
        let mut members = Map::new();
        while let Some(key) = source.next_key::<String>()? {
            self.used.add_text::<A::Error>(&key)?;
            self.used.require::<A::Error>(!key.starts_with(RESERVED_KEY), Exceeded::ReservedKey)?;
            members.insert(key, source.next_value_seed(self.child())?);
        }
        Ok(Value::Object(members))
    }
}
