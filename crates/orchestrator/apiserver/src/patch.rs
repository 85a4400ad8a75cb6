//! JSON patch, merge patch and strategic merge patch. Pure functions.
//!
//! Server-side apply, which also makes objects and remembers who set what, is in `apply`.

mod json;
mod strategic;

pub(crate) use json::apply as json_patch;
pub(crate) use strategic::apply as strategic_merge;

use serde_json::{Map, Value};

/// Why a patch cannot be applied.
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub(crate) enum PatchError {
    /// The patch itself makes no sense.
    #[error("{0}")]
    Malformed(String),
    /// The patch makes sense, but not for this object.
    #[error("{0}")]
    DoesNotApply(String),
    /// The patch has too many operations, or applying it takes too much work.
    #[error("{0}")]
    TooLarge(String),
}

/// Steps that one patch may take. A patch can visit the same large list or map again and again, so the limits on the
/// sizes of patch and object do not bound this.
const MAX_WORK: usize = 16 << 20;

/// The steps taken so far.
#[derive(Default)]
struct Work(usize);

impl Work {
    fn add(&mut self, steps: usize) -> Result<(), PatchError> {
        self.0 += steps;
        if self.0 <= MAX_WORK {
            return Ok(());
        }
        let why = "the patch changes large lists or maps too many times; split it, or replace them whole";
        Err(PatchError::TooLarge(why.to_owned()))
    }
}

/// RFC 7386.
pub(crate) fn merge(target: &mut Value, patch: &Value) {
    let Value::Object(changes) = patch else {
        *target = patch.clone();
        return;
    };
    if !target.is_object() {
        *target = Value::Object(Map::new());
    }
    let members = target.as_object_mut().expect("made an object above");
    // One pass: each single removal would shift all later members.
    if changes.values().any(Value::is_null) {
        members.retain(|key, _| !changes.get(key).is_some_and(Value::is_null));
    }
    for (key, change) in changes.iter().filter(|(_, change)| !change.is_null()) {
        merge(members.entry(key).or_insert(Value::Null), change);
    }
}

#[cfg(test)]
mod tests {
    use super::merge;
    use serde_json::json;

    #[test]
    fn examples_of_rfc_7386() {
        for (target, patch, expect) in [
            (json!({"a": "b"}), json!({"a": "c"}), json!({"a": "c"})),
            (json!({"a": "b"}), json!({"b": "c"}), json!({"a": "b", "b": "c"})),
            (json!({"a": "b"}), json!({"a": null}), json!({})),
            (json!({"a": ["b"]}), json!({"a": "c"}), json!({"a": "c"})),
            (json!({"a": {"b": "c"}}), json!({"a": {"b": "d", "c": null}}), json!({"a": {"b": "d"}})),
            (json!({"a": [{"b": "c"}]}), json!({"a": [1]}), json!({"a": [1]})),
            (json!({"a": "foo"}), json!("bar"), json!("bar")),
            (json!({}), json!({"a": {"bb": {"ccc": null}}}), json!({"a": {"bb": {}}})),
        ] {
            let mut result = target.clone();
            merge(&mut result, &patch);
            assert_eq!(result, expect, "{target} + {patch}");
        }
    }
}
