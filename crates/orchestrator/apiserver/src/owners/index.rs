//! Finds the member or element that a key of `fieldsV1` names, without searching a list once for each key.

use crate::limits::parse_json;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::LazyLock;

/// Fields in the key of an element, and sets of such fields that one list is indexed by. The server writes one set for
/// each list; a client that writes `managedFields` itself can name any. Keys beyond the limits find nothing.
const MAX_KEY_FIELDS: usize = 16;
const MAX_FIELD_SETS: usize = 4;

/// The value of a key field; a port's protocol defaults to TCP.
pub(super) fn key_value<'a>(item: &'a Value, field: &str) -> &'a Value {
    static TCP: LazyLock<Value> = LazyLock::new(|| "TCP".into());
    item.get(field).unwrap_or(if field == "protocol" { &*TCP } else { &Value::Null })
}

/// The children of one value. Indexes are built at the first look-up that needs them.
pub(super) struct Children<'a> {
    parent: Option<&'a Value>,
    /// For each set of key fields, the first element with given values. `None` stands for the whole element.
    indexes: Vec<(Option<Vec<String>>, Positions<'a>)>,
}

type Positions<'a> = HashMap<Vec<&'a Value>, usize>;

impl<'a> Children<'a> {
    pub(super) fn of(parent: Option<&'a Value>) -> Children<'a> {
        Children { parent, indexes: Vec::new() }
    }

    pub(super) fn get(&mut self, key: &str) -> Option<&'a Value> {
        match self.parent? {
            Value::Object(members) => members.get(key.strip_prefix("f:")?),
            parent => parent.get(self.position(key)?),
        }
    }

    /// Where the element with a key `k:{..}` or `v:..` is, if the parent is a list.
    pub(super) fn position(&mut self, key: &str) -> Option<usize> {
        let items = self.parent?.as_array()?;
        let (kind, text) = key.split_once(':')?;
        let parsed = parse_json(text.as_bytes()).ok()?;
        let (fields, wanted): (Option<Vec<String>>, Vec<&Value>) = match (kind, &parsed) {
            ("k", Value::Object(keys)) if keys.len() <= MAX_KEY_FIELDS => {
                (Some(keys.keys().cloned().collect()), keys.values().collect())
            }
            ("v", value) => (None, vec![value]),
            _ => return None,
        };
        if self.indexes.len() < MAX_FIELD_SETS && self.indexes.iter().all(|(known, _)| *known != fields) {
            let identity = |item: &'a Value| match &fields {
                Some(fields) => fields.iter().map(|field| key_value(item, field)).collect(),
                None => vec![item],
            };
            let positions = items.iter().enumerate().rev().map(|(at, item)| (identity(item), at)).collect();
            self.indexes.push((fields.clone(), positions));
        }
        let (_, positions) = self.indexes.iter().find(|(known, _)| *known == fields)?;
        positions.get(&wanted).copied()
    }
}
