//! RFC 6902, as lenient as the library behind Kubernetes: `replace` of an absent member adds it, because clients in
//! the field rely on that. This is why no strict crate is used.

use super::{PatchError, Work};
use crate::limits::{Exceeded, MAX_BODY_BYTES, MAX_DEPTH, MAX_VALUES, Size};
use serde_json::Value;

/// As in Kubernetes.
const MAX_OPERATIONS: usize = 10_000;

/// Applies every operation, or none.
pub(crate) fn apply(target: &mut Value, patch: &Value) -> Result<(), PatchError> {
    let Value::Array(operations) = patch else {
        return Err(PatchError::Malformed("a JSON patch must be an array of operations".to_owned()));
    };
    if operations.len() > MAX_OPERATIONS {
        let count = operations.len();
        let why = format!("The allowed maximum operations in a JSON patch is {MAX_OPERATIONS}, got {count}");
        return Err(PatchError::TooLarge(why));
    }
    let mut result = target.clone();
    let mut used = Used::default();
    for operation in operations {
        step(&mut result, operation, &mut used)?;
    }
    *target = result;
    Ok(())
}

/// What the operations so far have used.
#[derive(Default)]
struct Used {
    copied_bytes: usize,
    copied_values: usize,
    work: Work,
}

impl Used {
    fn copy(&mut self, size: Size) -> Result<(), PatchError> {
        self.copied_bytes += size.bytes;
        self.copied_values += size.values;
        if self.copied_bytes <= MAX_BODY_BYTES && self.copied_values <= MAX_VALUES {
            return Ok(());
        }
        Err(PatchError::DoesNotApply(format!(
            "the accumulated size of the copy operations exceeds the limit of {MAX_BODY_BYTES} bytes or {MAX_VALUES} values"
        )))
    }
}

fn levels(path: &str) -> usize {
    path.matches('/').count()
}

/// Checked at each operation, because cloning or dropping a deep intermediate result would overflow the stack.
fn check_depth(path: &str, size: Size) -> Result<(), PatchError> {
    if levels(path) + size.depth <= MAX_DEPTH {
        Ok(())
    } else {
        Err(PatchError::Malformed(Exceeded::Depth.to_string()))
    }
}

fn step(target: &mut Value, operation: &Value, used: &mut Used) -> Result<(), PatchError> {
    let word = |name: &str| {
        operation[name]
            .as_str()
            .ok_or_else(|| PatchError::Malformed(format!("a JSON patch operation needs a string {name:?}")))
    };
    let (op, path) = (word("op")?, word("path")?);
    let value = || {
        operation
            .get("value")
            .cloned()
            .ok_or_else(|| PatchError::Malformed(format!("operation {op:?} needs a \"value\"")))
    };
    let new_value = || {
        let value = value()?;
        check_depth(path, Size::of(&value)).map(|()| value)
    };
    match op {
        "add" => add(target, path, new_value()?, &mut used.work),
        "replace" => match target.pointer_mut(path) {
            Some(slot) => {
                *slot = new_value()?;
                Ok(())
            }
            None => add(target, path, new_value()?, &mut used.work),
        },
        "remove" => remove(target, path, &mut used.work).map(drop),
        "test" => {
            let expected = value()?;
            if target.pointer(path).unwrap_or(&Value::Null) == &expected {
                return Ok(());
            }
            Err(PatchError::DoesNotApply(format!("testing value {path} failed")))
        }
        "move" => {
            let from = word("from")?;
            let moved = remove(target, from, &mut used.work)?;
            if levels(path) > levels(from) {
                let size = Size::of(&moved);
                used.work.add(size.values)?;
                check_depth(path, size)?;
            }
            add(target, path, moved, &mut used.work)
        }
        "copy" => {
            let from = word("from")?;
            let source = target.pointer(from).ok_or_else(|| missing("copy", from))?;
            let size = Size::of(source);
            used.copy(size)?;
            check_depth(path, size)?;
            let copied = source.clone();
            add(target, path, copied, &mut used.work)
        }
        other => Err(PatchError::Malformed(format!("unexpected JSON patch operation {other:?}"))),
    }
}

fn missing(op: &str, path: &str) -> PatchError {
    PatchError::DoesNotApply(format!("{op} operation does not apply: doc is missing path: {path:?}: missing value"))
}

/// The parent of what `path` names, and the last token, unescaped.
fn parent<'a>(target: &'a mut Value, path: &str, op: &str) -> Result<(&'a mut Value, String), PatchError> {
    let (above, last) = path.rsplit_once('/').ok_or_else(|| missing(op, path))?;
    let parent = target.pointer_mut(above).ok_or_else(|| missing(op, path))?;
    Ok((parent, last.replace("~1", "/").replace("~0", "~")))
}

fn add(target: &mut Value, path: &str, value: Value, work: &mut Work) -> Result<(), PatchError> {
    if path.is_empty() {
        *target = value;
        return Ok(());
    }
    match parent(target, path, "add")? {
        (Value::Object(members), last) => drop(members.insert(last, value)),
        (Value::Array(items), last) if last == "-" => items.push(value),
        (Value::Array(items), last) => match last.parse::<usize>() {
            Ok(at) if at <= items.len() => {
                work.add(shift_cost(items.len() - at))?;
                items.insert(at, value);
            }
            _ => {
                return Err(PatchError::DoesNotApply(format!(
                    "add operation does not apply: index {last:?} out of bounds at {path:?}"
                )));
            }
        },
        _ => return Err(missing("add", path)),
    }
    Ok(())
}

/// Steps for moving the entries of a list or map by one place, which is mostly one `memmove`.
fn shift_cost(elements: usize) -> usize {
    elements / 4
}

fn remove(target: &mut Value, path: &str, work: &mut Work) -> Result<Value, PatchError> {
    let removed = match parent(target, path, "remove")? {
        (Value::Object(members), last) => {
            work.add(shift_cost(members.len()))?;
            members.shift_remove(&last)
        }
        (Value::Array(items), last) => match last.parse::<usize>() {
            Ok(at) if at < items.len() => {
                work.add(shift_cost(items.len() - at))?;
                Some(items.remove(at))
            }
            _ => None,
        },
        _ => None,
    };
    removed.ok_or_else(|| missing("remove", path))
}

#[cfg(test)]
mod tests {
    use super::{MAX_BODY_BYTES, MAX_DEPTH, MAX_OPERATIONS, MAX_VALUES, PatchError, apply};
    use crate::patch::MAX_WORK;
    use serde_json::{Value, json};

    fn patched(target: Value, patch: Value) -> Result<Value, PatchError> {
        let mut result = target;
        apply(&mut result, &patch).map(|()| result)
    }

    #[test]
    fn operations() {
        for (target, patch, expect) in [
            (json!({"a": 1}), json!([{"op": "add", "path": "/b", "value": 2}]), json!({"a": 1, "b": 2})),
            (json!({"f": ["x"]}), json!([{"op": "add", "path": "/f/-", "value": "y"}]), json!({"f": ["x", "y"]})),
            (json!({"f": ["x"]}), json!([{"op": "add", "path": "/f/0", "value": "y"}]), json!({"f": ["y", "x"]})),
            (
                json!({"f": ["x", "y"]}),
                json!([{"op": "test", "path": "/f/1", "value": "y"}, {"op": "remove", "path": "/f/1"}]),
                json!({"f": ["x"]}),
            ),
            (
                json!({"m": {"a/b": 1}}),
                json!([{"op": "replace", "path": "/m/a~1b", "value": 2}]),
                json!({"m": {"a/b": 2}}),
            ),
            // Absent members may be replaced.
            (json!({}), json!([{"op": "replace", "path": "/status", "value": {}}]), json!({"status": {}})),
            (json!({"a": {"b": 1}}), json!([{"op": "move", "from": "/a/b", "path": "/c"}]), json!({"a": {}, "c": 1})),
            (json!({"a": 1}), json!([{"op": "copy", "from": "/a", "path": "/c"}]), json!({"a": 1, "c": 1})),
            (json!({}), json!([{"op": "test", "path": "/a", "value": null}]), json!({})),
        ] {
            assert_eq!(patched(target, patch), Ok(expect));
        }
    }

    #[test]
    fn failures_change_nothing() {
        let mut target = json!({"a": [1]});
        for patch in [
            json!([{"op": "add", "path": "/b", "value": 1}, {"op": "test", "path": "/a/0", "value": 2}]),
            json!([{"op": "remove", "path": "/nope"}]),
            json!([{"op": "add", "path": "/x/y", "value": 1}]),
            json!([{"op": "add", "path": "/a/5", "value": 1}]),
            json!([{"op": "frob", "path": "/a"}]),
            json!({"op": "add"}),
        ] {
            assert!(apply(&mut target, &patch).is_err(), "{patch}");
            assert_eq!(target, json!({"a": [1]}));
        }
    }

    fn repeated(target: &Value, operation: &Value, times: usize) -> Result<(), PatchError> {
        patched(target.clone(), json!(vec![operation; times])).map(drop)
    }

    #[test]
    fn operations_are_limited() {
        let test = json!({"op": "test", "path": "", "value": 1});
        assert_eq!(repeated(&json!(1), &test, MAX_OPERATIONS), Ok(()));
        assert!(matches!(repeated(&json!(1), &test, MAX_OPERATIONS + 1), Err(PatchError::TooLarge(_))));
    }

    #[test]
    fn copies_are_limited_by_their_accumulated_size() {
        let copy = json!({"op": "copy", "from": "/a", "path": "/b"});
        for source in [json!("x".repeat(MAX_BODY_BYTES / 16 - 2)), json!(vec![0; MAX_VALUES / 16 - 1])] {
            let target = json!({"a": source});
            assert_eq!(repeated(&target, &copy, 16), Ok(()));
            assert!(matches!(repeated(&target, &copy, 17), Err(PatchError::DoesNotApply(_))));
        }
        // Each of these doubles the list: twelve copy 4 MiB in all.
        let (target, double) = (json!(["x".repeat(1024)]), json!({"op": "copy", "from": "", "path": "/-"}));
        assert_eq!(repeated(&target, &double, 11), Ok(()));
        assert!(matches!(repeated(&target, &double, 12), Err(PatchError::DoesNotApply(_))));
    }

    #[test]
    fn no_operation_nests_beyond_the_limit() {
        let nested = |depth| (0..depth).fold(json!(0), |inner, _| json!([inner]));
        let target = json!({"deep": nested(MAX_DEPTH - 1), "flat": [0]});
        for op in ["add", "replace", "copy", "move"] {
            let to = |path| json!({"op": op, "from": "/deep", "path": path, "value": nested(MAX_DEPTH - 1)});
            assert_eq!(repeated(&target, &to("/flat"), 1), Ok(()), "{op}");
            assert!(matches!(repeated(&target, &to("/flat/0"), 1), Err(PatchError::Malformed(_))), "{op}");
        }
    }

    #[test]
    fn repeated_changes_of_a_large_map_are_limited() {
        let target: Value = (0..4 * 4096).map(|at| (at.to_string(), at)).collect();
        let in_place = json!({"op": "move", "from": "/16383", "path": "/16383"});
        assert_eq!(repeated(&target, &in_place, MAX_WORK / 4096), Ok(()));
        assert!(matches!(repeated(&target, &in_place, MAX_WORK / 4096 + 1), Err(PatchError::TooLarge(_))));
    }
}
