//! Documents at each limit are accepted, and those just over it are rejected.

use super::yaml::{MAX_DIGITS, flow_depth_exceeds};
use super::{
    Exceeded, MAX_BODY_BYTES, MAX_DEPTH, MAX_OBJECT_BYTES, MAX_VALUES, ParseError, Size, check_object, parse_json,
    parse_yaml,
};
use serde_json::{Value, json};

fn nested(depth: usize) -> String {
    format!("{}{}", "[".repeat(depth), "]".repeat(depth))
}

fn yaml(text: &str) -> Result<Value, ParseError> {
    parse_yaml(text.as_bytes())
}

#[test]
fn depth_and_values_of_json() {
    assert_eq!(Size::of(&parse_json(nested(MAX_DEPTH).as_bytes()).unwrap()).depth, MAX_DEPTH);
    assert_eq!(parse_json(nested(MAX_DEPTH + 1).as_bytes()), Err(Exceeded::Depth.into()));
    let values = |count: usize| parse_json(format!("[{}0]", "0,".repeat(count - 2)).as_bytes());
    assert_eq!(Size::of(&values(MAX_VALUES).unwrap()).values, MAX_VALUES);
    assert_eq!(values(MAX_VALUES + 1).err(), Some(Exceeded::Values.into()));
}

#[test]
fn a_key_that_the_json_library_interprets_is_rejected() {
    assert_eq!(parse_json(br#"{"$serde_json::private::RawValue": "["}"#), Err(Exceeded::ReservedKey.into()));
    assert_eq!(check_object(&json!({"a": {"$serde_json::private::RawValue": "["}}), None), Err(Exceeded::ReservedKey));
}

#[test]
fn an_alias_counts_as_a_copy() {
    let copies =
        |count: usize| yaml(&format!("- &a {}\n{}", "x".repeat(MAX_BODY_BYTES / 64), "- *a\n".repeat(count - 1)));
    assert_eq!(copies(64).unwrap()[63].as_str().map(str::len), Some(MAX_BODY_BYTES / 64));
    assert_eq!(copies(65).err(), Some(Exceeded::Bytes(MAX_BODY_BYTES).into()));
    let lists = format!("- &a [{}]\n{}", "[],".repeat(999), "- *a\n".repeat(MAX_VALUES / 1000 - 1));
    assert_eq!(yaml(&lists).err(), Some(Exceeded::Values.into()));
    assert_eq!(yaml("&a [*a]"), Err(Exceeded::Depth.into()));
}

#[test]
fn costly_yaml_is_rejected_before_it_is_parsed() {
    let refused = |text: &str| yaml(text).is_err_and(|error| error.to_string().ends_with("send the object as JSON"));
    assert!(yaml(&format!("{} # comment", nested(MAX_DEPTH))).is_ok());
    assert!(refused(&nested(MAX_DEPTH + 1)));
    assert!(refused("%TAG !e! tag:example.com,2000:\n---\na: b"));
    let number = |digits: usize| format!("[&a 0.{}, *a]", "1".repeat(digits));
    assert!(yaml(&number(MAX_DIGITS)).is_ok());
    assert!(refused(&number(MAX_DIGITS + 1)));
}

#[test]
fn a_bracket_that_closes_nothing_does_not_hide_depth() {
    let hidden =
        ["\"]\"", "\"\\\"]\"", "']'", "'a'']'", "a #]\n", "#]\n a", "!<]> a", "{a: ']'}", "&a ']'", "a'b", "a\"b #]\n"];
    for element in hidden.into_iter().chain(["\n\u{feff}']'", "{? ']' : a}", "!!str ']'"]) {
        let text = format!("- '[\"'\n- {}{}", format!("[{element},").repeat(6), "]".repeat(6));
        assert!(serde_yaml_ng::from_str::<serde_yaml_ng::Value>(&text).is_ok(), "{text}");
        assert!(flow_depth_exceeds(&text, 5), "{text}");
    }
}

#[test]
fn ordinary_brackets_do_not_add_up() {
    let item = "- args: [\"a\", 'b]', {c: d}]\n  script: |\n    if [ \"$x\" ]; then echo \"${y[0]}\"; fi # it's [so]\n";
    assert!(!flow_depth_exceeds(&item.repeat(200), 4));
}

#[test]
fn a_stored_object_over_a_limit_may_change_but_not_grow() {
    let deep = |depth| serde_json::from_str::<Value>(&nested(depth)).unwrap();
    assert_eq!(check_object(&deep(MAX_DEPTH + 1), Some(&deep(MAX_DEPTH))), Err(Exceeded::Depth));
    assert_eq!(check_object(&deep(MAX_DEPTH + 1), Some(&deep(MAX_DEPTH + 1))), Ok(()));
    assert_eq!(check_object(&deep(MAX_DEPTH + 2), Some(&deep(MAX_DEPTH + 1))), Err(Exceeded::Depth));
    assert_eq!(check_object(&json!("x".repeat(MAX_OBJECT_BYTES - 2)), None), Ok(()));
    assert_eq!(check_object(&json!("x".repeat(MAX_OBJECT_BYTES - 1)), None), Err(Exceeded::Bytes(MAX_OBJECT_BYTES)));
}
