//! Limits on what a request may contain or produce. `docs/design/apiserver.md` lists them with their status codes.

mod parse;
mod yaml;

pub(crate) use parse::{ParseError, json as parse_json, yaml as parse_yaml};

use crate::error::ApiError;
use serde_json::Value;

/// Bytes of a request body, of a YAML body with its aliases expanded, and of what one JSON patch copies. Kubernetes
/// has the same limit for bodies and copies.
pub(crate) const MAX_BODY_BYTES: usize = 3 << 20;
/// Bytes of a stored object: the default request limit of etcd, and that of the metadata service.
pub(crate) const MAX_OBJECT_BYTES: usize = 1536 << 10;
/// Values in one document. A value of two bytes takes about a hundred in memory.
pub(crate) const MAX_VALUES: usize = 400_000;
/// Nested arrays and objects. `serde_json` reads 127, and lists and watch events wrap a stored object in further levels.
pub(crate) const MAX_DEPTH: usize = 100;
/// Elements of a list in a built-in kind.
pub(crate) const MAX_LIST_LEN: usize = 10_000;
/// Requirements in a label selector, and terms in a field selector.
pub(crate) const MAX_SELECTOR_TERMS: usize = 256;
/// Unknown fields, or causes of a failure, that one response names.
pub(crate) const MAX_REPORTED: usize = 100;

/// `serde_json` gives keys with this prefix a meaning of its own, so an object that has one could not be read back.
const RESERVED_KEY: &str = "$serde_json::private::";

/// The limit that a document exceeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Exceeded {
    #[error("the document has more than {0} bytes; split it into several objects")]
    Bytes(usize),
    #[error("the document has more than {MAX_VALUES} values; split it into several objects")]
    Values,
    #[error("exceeded max depth: the document is nested more than {MAX_DEPTH} levels deep")]
    Depth,
    #[error("keys that start with {RESERVED_KEY:?} are reserved; rename the key")]
    ReservedKey,
}

impl From<Exceeded> for ApiError {
    fn from(exceeded: Exceeded) -> ApiError {
        match exceeded {
            Exceeded::Bytes(_) | Exceeded::Values => ApiError::TooLarge(exceeded.to_string()),
            Exceeded::Depth | Exceeded::ReservedKey => ApiError::BadRequest(exceeded.to_string()),
        }
    }
}

/// The size of a JSON value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Size {
    /// At most the length of its JSON text: escapes, commas and all but one byte of a scalar are not counted.
    pub(crate) bytes: usize,
    pub(crate) values: usize,
    /// 0 for a scalar.
    pub(crate) depth: usize,
    has_reserved_key: bool,
}

impl Size {
    pub(crate) fn of(value: &Value) -> Size {
        let mut size = Size::default();
        size.add(value, 0);
        size
    }

    fn add(&mut self, value: &Value, parents: usize) {
        self.values += 1;
        self.bytes += value.as_str().map_or(1, |text| text.len() + 2);
        if value.is_array() || value.is_object() {
            self.depth = self.depth.max(parents + 1);
        }
        for item in value.as_array().into_iter().flatten() {
            self.add(item, parents + 1);
        }
        for (key, member) in value.as_object().into_iter().flatten() {
            self.bytes += key.len() + 3;
            self.has_reserved_key |= key.starts_with(RESERVED_KEY);
            self.add(member, parents + 1);
        }
    }

    /// Checks the limits, each raised to the measure of `allowed` where that is larger.
    pub(crate) fn check(self, max_bytes: usize, allowed: Size) -> Result<(), Exceeded> {
        if self.has_reserved_key && !allowed.has_reserved_key {
            Err(Exceeded::ReservedKey)
        } else if self.depth > MAX_DEPTH.max(allowed.depth) {
            Err(Exceeded::Depth)
        } else if self.values > MAX_VALUES.max(allowed.values) {
            Err(Exceeded::Values)
        } else if self.bytes > max_bytes.max(allowed.bytes) {
            Err(Exceeded::Bytes(max_bytes))
        } else {
            Ok(())
        }
    }
}

/// Checks an object before it is validated and stored. One that is already over a limit may change if it does not grow,
/// so that its finalizers can be removed.
pub(crate) fn check_object(new: &Value, old: Option<&Value>) -> Result<(), Exceeded> {
    let size = Size::of(new);
    size.check(MAX_OBJECT_BYTES, Size::default())
        .or_else(|_| size.check(MAX_OBJECT_BYTES, old.map(Size::of).unwrap_or_default()))
}

/// The first `max` bytes of `text`, or fewer to end on a character boundary.
pub(crate) fn truncated(text: &str, max: usize) -> &str {
    &text[..text.floor_char_boundary(max)]
}

#[cfg(test)]
mod tests;
