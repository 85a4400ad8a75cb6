//! Strategic merge patch: lists of objects are merged by a key that the schema names, lists of primitives as sets,
//! and directives delete, replace and order. What `kubectl apply` and `kubectl edit` send.

use super::{PatchError, Work};
use crate::limits::Size;
use crate::object::{remove_positions, union};
use crate::schema::{Field, Merge, Message, Shape};
use serde_json::{Map, Value};
use std::collections::{BTreeMap, HashMap, HashSet};

const DIRECTIVE: &str = "$patch";
const ORDER: &str = "$setElementOrder/";
const DELETE_PRIMITIVES: &str = "$deleteFromPrimitiveList/";
const RETAIN: &str = "$retainKeys";
const MAX_DEPTH: usize = 64;

/// Applies `patch` to an object of `message`.
pub(crate) fn apply(message: &Message, target: &mut Value, patch: &Value) -> Result<(), PatchError> {
    let Value::Object(changes) = patch else {
        return Err(PatchError::Malformed("a strategic merge patch must be an object".to_owned()));
    };
    if !target.is_object() {
        *target = Value::Object(Map::new());
    }
    let members = target.as_object_mut().expect("made an object above");
    object(Some(message), members, changes, 0, &mut Work::default())
}

fn malformed<T>(what: impl Into<String>) -> Result<T, PatchError> {
    Err(PatchError::Malformed(what.into()))
}

fn object(
    message: Option<&Message>,
    target: &mut Map<String, Value>,
    patch: &Map<String, Value>,
    depth: usize,
    work: &mut Work,
) -> Result<(), PatchError> {
    if depth > MAX_DEPTH {
        return malformed("the patch is nested too deeply");
    }
    match patch.get(DIRECTIVE).map(|directive| directive.as_str().unwrap_or_default()) {
        None | Some("merge") => {}
        Some("replace") => {
            target.clear();
            target.extend(
                patch.iter().filter(|(key, _)| *key != DIRECTIVE).map(|(key, value)| (key.clone(), value.clone())),
            );
            return Ok(());
        }
        Some("delete") => {
            target.clear();
            return Ok(());
        }
        Some(other) => return malformed(format!("unknown patch type found: {other}")),
    }
    if let Some(retained) = patch.get(RETAIN) {
        let Some(retained) = retained.as_array() else { return malformed("$retainKeys must be a list of keys") };
        let retained: HashSet<&str> = retained.iter().filter_map(Value::as_str).collect();
        retain(target, work, |key| retained.contains(key))?;
    }
    let mut removed = HashSet::new();
    for (key, change) in patch {
        if key == DIRECTIVE || key == RETAIN || key.starts_with(ORDER) {
            continue;
        }
        if let Some(list) = key.strip_prefix(DELETE_PRIMITIVES) {
            let Some(gone) = change.as_array() else { return malformed(format!("{key} must be a list")) };
            if let Some(Value::Array(items)) = target.get_mut(list) {
                visit(items, work)?;
                let gone: HashSet<&Value> = gone.iter().collect();
                items.retain(|item| !gone.contains(item));
            }
        } else if change.is_null() || change[DIRECTIVE] == "delete" {
            removed.insert(key.as_str());
        } else {
            let field = message.and_then(|message| message.field(key));
            let slot = target.entry(key).or_insert(Value::Null);
            member(field, slot, change, patch.get(&format!("{ORDER}{key}")), depth, work)?;
        }
    }
    if !removed.is_empty() {
        retain(target, work, |key| !removed.contains(key))?;
    }
    // An order may come alone, or with nothing but deletions.
    for (key, order) in patch.iter().filter_map(|(key, order)| key.strip_prefix(ORDER).map(|list| (list, order))) {
        if patch.contains_key(key) {
            continue;
        }
        let merge = message.and_then(|message| message.field(key)).map_or(Merge::Replace, |field| field.merge);
        if let (Some(Value::Array(items)), Some(order)) = (target.get_mut(key), order.as_array()) {
            visit(items, work)?;
            sort(items, order, merge, &[]);
        }
    }
    Ok(())
}

/// Counts one pass over a list, which may hash or clone all of it.
fn visit(items: &[Value], work: &mut Work) -> Result<(), PatchError> {
    work.add(items.iter().map(Size::of).map(|size| size.bytes + size.values).sum())
}

fn retain(members: &mut Map<String, Value>, work: &mut Work, keep: impl Fn(&str) -> bool) -> Result<(), PatchError> {
    work.add(members.keys().map(|key| key.len() + 1).sum())?;
    members.retain(|key, _| keep(key));
    Ok(())
}

fn member(
    field: Option<&Field>,
    slot: &mut Value,
    change: &Value,
    order: Option<&Value>,
    depth: usize,
    work: &mut Work,
) -> Result<(), PatchError> {
    match change {
        Value::Object(changes) => {
            let inner = field.filter(|field| field.shape == Shape::One).and_then(Field::message);
            if !slot.is_object() {
                *slot = Value::Object(Map::new());
            }
            object(inner, slot.as_object_mut().expect("made an object above"), changes, depth + 1, work)
        }
        Value::Array(changes) => {
            if !slot.is_array() {
                *slot = Value::Array(Vec::new());
            }
            list(field, slot.as_array_mut().expect("made an array above"), changes, order, depth, work)
        }
        scalar => {
            *slot = scalar.clone();
            Ok(())
        }
    }
}

fn list(
    field: Option<&Field>,
    items: &mut Vec<Value>,
    changes: &[Value],
    order: Option<&Value>,
    depth: usize,
    work: &mut Work,
) -> Result<(), PatchError> {
    visit(items, work)?;
    let merge = field.map_or(Merge::Replace, |field| field.merge);
    let order = order.and_then(Value::as_array);
    let before = if order.is_some() { items.clone() } else { Vec::new() };
    match merge {
        Merge::Replace => *items = changes.to_vec(),
        Merge::Primitives => union(items, changes),
        Merge::ByKey(key) => {
            let replaces =
                |change: &Value| change[DIRECTIVE] == "replace" && change.as_object().is_some_and(|c| c.len() == 1);
            if changes.iter().any(replaces) {
                *items = changes.iter().filter(|change| !replaces(change)).cloned().collect();
            } else {
                elements(field.and_then(Field::message), key, items, changes, depth, work)?;
            }
        }
    }
    if let Some(order) = order {
        sort(items, order, merge, &before);
    }
    Ok(())
}

/// A change goes to the first element with its key. A deletion removes all of them.
fn elements(
    inner: Option<&Message>,
    key: &str,
    items: &mut Vec<Value>,
    changes: &[Value],
    depth: usize,
    work: &mut Work,
) -> Result<(), PatchError> {
    let mut positions: HashMap<Value, Vec<usize>> = HashMap::new();
    for (at, value) in items.iter().enumerate().filter_map(|(at, item)| Some((at, item.get(key)?))) {
        positions.entry(value.clone()).or_default().push(at);
    }
    let mut deleted = HashSet::new();
    for change in changes {
        let Value::Object(members) = change else {
            return malformed(format!("an element of a list merged by {key:?} must be an object"));
        };
        let Some(wanted) = members.get(key) else {
            return malformed(format!("map: {change} does not contain declared merge key: {key}"));
        };
        if change[DIRECTIVE] == "delete" {
            deleted.extend(positions.remove(wanted).unwrap_or_default());
            continue;
        }
        let at = positions.entry(wanted.clone()).or_insert_with(|| {
            items.push(Value::Object(Map::new()));
            vec![items.len() - 1]
        })[0];
        let slot = items[at].as_object_mut().expect("only objects have a merge key");
        object(inner, slot, members, depth + 1, work)?;
    }
    remove_positions(items, &deleted);
    Ok(())
}

fn identity(item: &Value, merge: Merge) -> Option<&Value> {
    match merge {
        Merge::ByKey(key) => item.get(key),
        _ => Some(item),
    }
}

/// The first position of each identity.
fn first_positions(items: &[Value], merge: Merge) -> HashMap<&Value, usize> {
    items.iter().enumerate().rev().filter_map(|(at, item)| Some((identity(item, merge)?, at))).collect()
}

/// Elements named in `order` come in that order; each other keeps its place after the one it followed in `before`.
fn sort(items: &mut Vec<Value>, order: &[Value], merge: Merge, before: &[Value]) {
    let (ranks, places) = (first_positions(order, merge), first_positions(before, merge));
    let find = |positions: &HashMap<&Value, usize>, at: usize| positions.get(identity(&items[at], merge)?).copied();
    let mut sequence: Vec<usize> = (0..items.len()).collect();
    sequence.sort_by_cached_key(|at| find(&ranks, *at).unwrap_or(usize::MAX));

    // A linked list of positions in `items`. `head` stands before its first element.
    let head = items.len();
    let (mut next, mut tail) = (vec![None; head + 1], head);
    // Linked elements by their place in `before`.
    let mut linked = BTreeMap::new();
    for at in sequence {
        let place = find(&places, at);
        let after = match place.filter(|_| find(&ranks, at).is_none()) {
            Some(0) => head,
            Some(place) => linked.range(..place).next_back().map_or(tail, |(_, earlier)| *earlier),
            None => tail,
        };
        next[at] = next[after].replace(at);
        if after == tail {
            tail = at;
        }
        if let Some(place) = place {
            linked.entry(place).or_insert(at);
        }
    }
    let sorted = std::iter::successors(next[head], |at| next[*at]).map(|at| items[at].take()).collect();
    *items = sorted;
}

#[cfg(test)]
#[path = "strategic_tests.rs"]
mod tests;
