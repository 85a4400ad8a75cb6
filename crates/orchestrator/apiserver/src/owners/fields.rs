//! A set of fields of one object as a tree, in the form that `fieldsV1` has: `f:NAME` a member, `k:{..}` an element
//! of a keyed list, `v:VALUE` an element of a set, `.` the thing itself.

use super::index::{Children, key_value};
use crate::limits::parse_json;
use crate::object::remove_positions;
use crate::schema::{Field, Message, Ownership, Shape};
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, HashSet};

/// A set of fields.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Owned {
    /// The thing itself is in the set.
    itself: bool,
    inner: BTreeMap<String, Owned>,
}

/// Metadata fields that never have an owner.
const UNOWNED: [&str; 9] = [
    "name",
    "namespace",
    "creationTimestamp",
    "selfLink",
    "uid",
    "generation",
    "managedFields",
    "resourceVersion",
    "deletionTimestamp",
];
const MAX_DEPTH: usize = 64;

impl Owned {
    fn leaf() -> Owned {
        Owned { itself: true, inner: BTreeMap::new() }
    }

    /// Whether nothing is in the set.
    pub(super) fn is_empty(&self) -> bool {
        !self.itself && self.inner.is_empty()
    }

    /// From `fieldsV1`.
    pub(super) fn from_json(value: &Value) -> Option<Owned> {
        Owned::read(value.as_object()?, 0)
    }

    fn read(map: &Map<String, Value>, depth: usize) -> Option<Owned> {
        if depth > MAX_DEPTH {
            return None;
        }
        let mut owned =
            Owned { itself: (map.is_empty() && depth > 0) || map.contains_key("."), inner: BTreeMap::new() };
        for (key, value) in map.iter().filter(|(key, _)| *key != ".") {
            owned.inner.insert(key.clone(), Owned::read(value.as_object()?, depth + 1)?);
        }
        Some(owned)
    }

    /// As `fieldsV1`.
    pub(super) fn to_json(&self) -> Value {
        let mut map = Map::new();
        if self.itself && !self.inner.is_empty() {
            map.insert(".".to_owned(), json!({}));
        }
        map.extend(self.inner.iter().map(|(key, inner)| (key.clone(), inner.to_json())));
        Value::Object(map)
    }

    /// Every field that `object` sets, except those that never have an owner.
    pub(super) fn of(message: &Message, object: &Value) -> Owned {
        let mut owned = Owned::default();
        for (key, value) in object.as_object().into_iter().flatten() {
            let Some(field) = message.field(key) else { continue };
            let mut inner = Owned::of_field(field, value);
            if key == "metadata" {
                inner.inner.retain(|key, _| !UNOWNED.contains(&key.trim_start_matches("f:")));
                inner.itself = false;
                if inner.inner.is_empty() {
                    continue;
                }
            }
            owned.inner.insert(format!("f:{key}"), inner);
        }
        owned
    }

    fn of_message(message: &Message, object: &Map<String, Value>) -> Owned {
        let inner = object.iter().filter_map(|(key, value)| {
            message.field(key).map(|field| (format!("f:{key}"), Owned::of_field(field, value)))
        });
        let inner: BTreeMap<String, Owned> = inner.collect();
        Owned { itself: inner.is_empty(), inner }
    }

    fn of_field(field: &Field, value: &Value) -> Owned {
        match (&field.ownership, field.shape, value) {
            (Ownership::Atomic, ..) => Owned::leaf(),
            (Ownership::Keyed(keys), Shape::List, Value::Array(items)) => {
                let element = |item: &Value| {
                    let mut inner = match (field.message(), item) {
                        (Some(message), Value::Object(item)) => Owned::of_message(message, item),
                        _ => Owned::leaf(),
                    };
                    inner.itself = true;
                    (element_key(keys, item), inner)
                };
                let inner: BTreeMap<String, Owned> = items.iter().map(element).collect();
                Owned { itself: inner.is_empty(), inner }
            }
            (Ownership::Set, Shape::List, Value::Array(items)) => {
                let inner: BTreeMap<String, Owned> =
                    items.iter().map(|item| (format!("v:{item}"), Owned::leaf())).collect();
                Owned { itself: inner.is_empty(), inner }
            }
            (_, Shape::Map, Value::Object(entries)) => {
                let inner: BTreeMap<String, Owned> =
                    entries.keys().map(|key| (format!("f:{key}"), Owned::leaf())).collect();
                Owned { itself: inner.is_empty(), inner }
            }
            (_, Shape::One, Value::Object(object)) => match field.message() {
                Some(message) => Owned::of_message(message, object),
                None => Owned::leaf(),
            },
            _ => Owned::leaf(),
        }
    }

    /// Of this set (all of `new`), what `old` has not, or has otherwise.
    pub(super) fn changed(&self, old: &Value, new: &Value) -> Owned {
        self.differing(Some(old), new)
    }

    fn differing(&self, old: Option<&Value>, new: &Value) -> Owned {
        let itself = self.itself && if self.inner.is_empty() { old != Some(new) } else { old.is_none() };
        let mut inner = BTreeMap::new();
        let (mut old, mut new) = (Children::of(old), Children::of(Some(new)));
        for (key, owned) in &self.inner {
            let Some(new) = new.get(key) else { continue };
            let differs = owned.differing(old.get(key), new);
            if !differs.is_empty() {
                inner.insert(key.clone(), differs);
            }
        }
        Owned { itself, inner }
    }

    /// Of this set (all of `config`), the leaves that `live` has with another value; `None` if there are none.
    pub(super) fn overwritten(&self, live: &Value, config: &Value) -> Option<Owned> {
        if self.inner.is_empty() {
            return (self.itself && live != config).then(Owned::leaf);
        }
        let (mut live, mut config) = (Children::of(Some(live)), Children::of(Some(config)));
        let inner = self.inner.iter().filter_map(|(key, owned)| {
            owned.overwritten(live.get(key)?, config.get(key)?).map(|leaves| (key.clone(), leaves))
        });
        Some(Owned { itself: false, inner: inner.collect() }).filter(|leaves| !leaves.is_empty())
    }

    /// Adds another set.
    pub(super) fn add(&mut self, other: &Owned) {
        self.itself |= other.itself;
        for (key, owned) in &other.inner {
            self.inner.entry(key.clone()).or_default().add(owned);
        }
    }

    /// Takes another set away.
    pub(super) fn subtract(&mut self, other: &Owned) {
        self.itself &= !other.itself;
        self.inner.retain(|key, owned| {
            if let Some(other) = other.inner.get(key) {
                owned.subtract(other);
            }
            !owned.is_empty()
        });
    }

    /// Keeps what is (in some form) in `present` too.
    pub(super) fn retain_in(&mut self, present: &Owned) {
        self.inner.retain(|key, owned| match present.inner.get(key) {
            None => false,
            Some(present) => {
                // A leaf of `present` is owned whole; a set that goes deeper into it was made of another shape.
                if !present.inner.is_empty() {
                    owned.retain_in(present);
                }
                !owned.is_empty()
            }
        });
    }

    /// Calls `found` with the path of each field that is in both sets.
    pub(super) fn conflicts(&self, theirs: &Owned, found: &mut dyn FnMut(&str)) {
        self.conflicts_at(theirs, &mut String::new(), found);
    }

    /// Walks `theirs`, so that the sets of all managers together take one pass.
    fn conflicts_at(&self, theirs: &Owned, path: &mut String, found: &mut dyn FnMut(&str)) {
        if self.itself && theirs.itself {
            found(path);
        }
        for (key, theirs) in &theirs.inner {
            if let Some(owned) = self.inner.get(key) {
                let at = path.len();
                path.push_str(&spelled(key));
                owned.conflicts_at(theirs, path, found);
                path.truncate(at);
            }
        }
    }

    /// Removes from `object` what is in this set and neither in `kept` (all of `config`) nor in `others`.
    pub(super) fn prune(&self, kept: &Owned, config: Option<&Value>, others: &Owned, object: &mut Value) {
        let nothing = Owned::default();
        let (mut config, mut elements) = (Children::of(config), Children::of(Some(object)));
        let positions: Vec<Option<usize>> = self.inner.keys().map(|key| elements.position(key)).collect();
        let (mut gone_members, mut gone_elements) = (HashSet::new(), HashSet::new());
        for ((key, owned), position) in self.inner.iter().zip(positions) {
            let (name, wanted) = (key.strip_prefix("f:"), config.get(key));
            match (kept.inner.get(key), others.inner.get(key)) {
                // Keep a value that has only unowned fields, such as metadata with a name.
                (None, None) if wanted.is_none() => {
                    gone_members.extend(name);
                    gone_elements.extend(position);
                }
                (kept, others) if !owned.inner.is_empty() => {
                    let child = match position {
                        Some(at) => object.get_mut(at),
                        None => name.and_then(|name| object.get_mut(name)),
                    };
                    if let Some(child) = child {
                        owned.prune(kept.unwrap_or(&nothing), wanted, others.unwrap_or(&nothing), child);
                    }
                }
                _ => {}
            }
        }
        match object {
            Value::Object(members) if !gone_members.is_empty() => {
                members.retain(|name, _| !gone_members.contains(name.as_str()));
            }
            Value::Array(items) if !gone_elements.is_empty() => remove_positions(items, &gone_elements),
            _ => {}
        }
    }
}

/// `k:{"name":"a"}`, with keys in alphabetical order as in Kubernetes.
pub(super) fn element_key(keys: &[&str], item: &Value) -> String {
    let named: BTreeMap<&str, &Value> = keys.iter().map(|key| (*key, key_value(item, key))).collect();
    format!("k:{}", json!(named))
}

/// `.spec`, `[name="a"]`, `["x"]`.
fn spelled(key: &str) -> String {
    if let Some(name) = key.strip_prefix("f:") {
        return format!(".{name}");
    }
    if let Some(Ok(Value::Object(keys))) = key.strip_prefix("k:").map(|keys| parse_json(keys.as_bytes())) {
        let parts: Vec<String> = keys.iter().map(|(key, value)| format!("{key}={value}")).collect();
        return format!("[{}]", parts.join(","));
    }
    format!("[{}]", key.strip_prefix("v:").unwrap_or(key))
}
