//! Mutations of a JSON tree.

use rand::Rng;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};

use crate::bytes;

/// Changes one node. Returns false, and changes nothing, if `input` is not JSON.
pub(crate) fn mutate(input: &mut Vec<u8>, donor: &[u8], words: &[&str], rng: &mut SmallRng) -> bool {
    let Ok(mut root) = serde_json::from_slice::<Value>(input) else { return false };
    let mut donor = serde_json::from_slice::<Value>(donor).unwrap_or_default();
    let word = *words.choose(rng).unwrap_or(&"");
    let other = match rng.random_range(0..8) {
        0 => [Value::Null, json!(true), json!(""), json!([]), json!({}), json!(0.5)][rng.random_range(0..6)].take(),
        1 => json!(bytes::boundary(rng).cast_signed()),
        2 | 3 => json!(word),
        _ => random_node(&mut donor, rng).take(),
    };
    match (random_node(&mut root, rng), rng.random_range(0..5)) {
        (Value::Array(items), choice @ 0..4) if !items.is_empty() => {
            let (from, to) = (rng.random_range(0..items.len()), rng.random_range(0..items.len()));
            match choice {
                0 => drop(items.remove(from)),
                1 => items.insert(to, items[from].clone()),
                2 => items.swap(from, to),
                _ => items.insert(to, other),
            }
        }
        (Value::Object(members), 0) if !members.is_empty() => {
            let key = members.keys().nth(rng.random_range(0..members.len())).cloned().unwrap_or_default();
            members.shift_remove(&key);
        }
        (Value::Object(members), 1..4) => match other {
            Value::Object(more) if rng.random() => members.extend(more),
            other => drop(members.insert((*words.choose(rng).unwrap_or(&"")).to_owned(), other)),
        },
        (Value::String(text), 0..3) => {
            let mut changed = text.clone().into_bytes();
            bytes::mutate(&mut changed, word.as_bytes(), words, rng);
            *text = String::from_utf8_lossy(&changed).into_owned();
        }
        (Value::Number(number), 0..4) => {
            *number = (bytes::boundary(rng).cast_signed() >> rng.random_range(0..64)).into()
        }
        (node, _) => *node = other,
    }
    *input = root.to_string().into_bytes();
    true
}

/// Every node is equally likely.
fn random_node<'a>(root: &'a mut Value, rng: &mut SmallRng) -> &'a mut Value {
    let mut skip = rng.random_range(0..count(root));
    nth(root, &mut skip).expect("the index is below the count")
}

fn count(value: &Value) -> usize {
    1 + match value {
        Value::Array(items) => items.iter().map(count).sum(),
        Value::Object(members) => members.values().map(count).sum(),
        _ => 0,
    }
}

fn nth<'a>(value: &'a mut Value, skip: &mut usize) -> Option<&'a mut Value> {
    if *skip == 0 {
        return Some(value);
    }
    *skip -= 1;
    match value {
        Value::Array(items) => items.iter_mut().find_map(|item| nth(item, skip)),
        Value::Object(members) => members.values_mut().find_map(|member| nth(member, skip)),
        _ => None,
    }
}
