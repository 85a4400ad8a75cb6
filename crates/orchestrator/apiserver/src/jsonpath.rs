//! JSONPaths, by which a CustomResourceDefinition says where a column, a selectable field or a number of replicas is:
//! `.spec.size`, `.metadata.labels['a.b/c']`, `.status.conditions[?(@.type=="Ready")].status`, `.spec.parts[*].name`.

use serde_json::Value;

/// One step from a value to another inside of it.
#[derive(Debug, Clone, PartialEq)]
enum Step {
    Member(String),
    /// Counted from the end where negative.
    Element(i64),
    Each,
    /// Elements that have this value there; without a value, those that have any.
    Where(Path, Option<Value>),
}

/// A parsed path.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Path(Vec<Step>);

impl Path {
    /// Reads a path. The error says what is wrong.
    pub(crate) fn parse(text: &str) -> Result<Path, String> {
        let mut steps = Vec::new();
        let mut rest = text;
        while !rest.is_empty() {
            let (step, after) = match (rest.strip_prefix('.'), rest.strip_prefix('[')) {
                (Some(after), _) => member(after)?,
                (_, Some(after)) => bracket(after)?,
                _ => return Err(format!("a path begins with '.' or '[', not with {rest:?}")),
            };
            steps.push(step);
            rest = after;
        }
        if steps.is_empty() { Err("a path may not be empty".to_owned()) } else { Ok(Path(steps)) }
    }

    /// The first value that the path leads to.
    pub(crate) fn first<'a>(&self, value: &'a Value) -> Option<&'a Value> {
        find(&self.0, value)
    }

    /// As a JSON pointer, for a path of nothing but members.
    pub(crate) fn pointer(&self) -> Option<String> {
        let member = |step: &Step| match step {
            Step::Member(name) => Some(format!("/{}", name.replace('~', "~0").replace('/', "~1"))),
            _ => None,
        };
        self.0.iter().map(member).collect()
    }
}

fn find<'a>(steps: &[Step], value: &'a Value) -> Option<&'a Value> {
    let Some((step, rest)) = steps.split_first() else { return Some(value) };
    match step {
        Step::Member(name) => find(rest, value.get(name)?),
        Step::Element(at) => {
            let items = value.as_array()?;
            let distance = usize::try_from(at.unsigned_abs()).ok()?;
            let at = if *at < 0 { items.len().checked_sub(distance)? } else { distance };
            find(rest, items.get(at)?)
        }
        Step::Each => match value {
            Value::Array(items) => items.iter().find_map(|item| find(rest, item)),
            Value::Object(members) => members.values().find_map(|member| find(rest, member)),
            _ => None,
        },
        Step::Where(path, wanted) => {
            let fits = |item: &&Value| match (path.first(item), wanted) {
                (found, Some(wanted)) => found == Some(wanted),
                (found, None) => found.is_some(),
            };
            value.as_array()?.iter().filter(fits).find_map(|item| find(rest, item))
        }
    }
}

/// What follows a dot: a name, in which a backslash takes the next character as it is.
fn member(text: &str) -> Result<(Step, &str), String> {
    let (mut name, mut escaped, mut end) = (String::new(), false, text.len());
    for (at, c) in text.char_indices() {
        match c {
            _ if escaped => {
                name.push(c);
                escaped = false;
            }
            '\\' => escaped = true,
            '.' | '[' => {
                end = at;
                break;
            }
            _ => name.push(c),
        }
    }
    match name.as_str() {
        "" => Err("a name is missing after '.'".to_owned()),
        "*" => Ok((Step::Each, &text[end..])),
        _ => Ok((Step::Member(name), &text[end..])),
    }
}

/// What follows an opening bracket, up to the closing one.
fn bracket(text: &str) -> Result<(Step, &str), String> {
    let mut quote = None;
    let closing = text.char_indices().find(|(_, c)| match (quote, *c) {
        (None, ']') => true,
        (None, '\'' | '"') => {
            quote = Some(*c);
            false
        }
        (Some(open), c) if open == c => {
            quote = None;
            false
        }
        _ => false,
    });
    let Some((end, _)) = closing else { return Err("a ']' is missing".to_owned()) };
    let (inside, after) = (text[..end].trim(), &text[end + 1..]);
    let step = if inside == "*" {
        Step::Each
    } else if let Some(name) = quoted(inside) {
        Step::Member(name.to_owned())
    } else if let Some(filter) = inside.strip_prefix("?(").and_then(|rest| rest.strip_suffix(')')) {
        condition(filter.trim())?
    } else {
        let number = inside.parse().map_err(|_| format!("[{inside}] is not an index, name, '*' or filter"))?;
        Step::Element(number)
    };
    Ok((step, after))
}

fn quoted(text: &str) -> Option<&str> {
    let inside = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote).filter(|inside| !inside.contains(quote));
    inside('\'').or_else(|| inside('"'))
}

/// `@.type=="Ready"`, or `@.ready`.
fn condition(text: &str) -> Result<Step, String> {
    let (left, right) = match text.split_once("==") {
        Some((left, right)) => (left.trim(), Some(right.trim())),
        None if text.contains(['<', '>', '!', '=', '&', '|', '~']) => {
            return Err(format!("{text:?}: only == is supported in filters"));
        }
        None => (text, None),
    };
    let path = left.strip_prefix('@').ok_or_else(|| format!("a filter must begin with '@', got {text:?}"))?;
    let wanted = right.map(|right| match quoted(right) {
        Some(text) => Ok(Value::String(text.to_owned())),
        None => crate::limits::parse_json(right.as_bytes())
            .map_err(|_| format!("{right:?} is not a valid value to compare with")),
    });
    Ok(Step::Where(Path::parse(path)?, wanted.transpose()?))
}

#[cfg(test)]
mod tests {
    use super::Path;
    use serde_json::{Value, json};

    #[test]
    fn paths_lead_to_the_first_value() {
        let object = json!({"metadata": {"labels": {"a.b/c": "d"}}, "spec": {"parts": [{"n": 1}, {"n": 2}]},
            "status": {"conditions": [{"type": "Old"}, {"type": "Ready", "status": "True"}]}});
        for (path, expect) in [
            (".spec.parts[1].n", json!(2)),
            (".spec.parts[-1].n", json!(2)),
            (".spec.parts[*].n", json!(1)),
            (".metadata.labels['a.b/c']", json!("d")),
            (r".metadata.labels.a\.b/c", json!("d")),
            (r#".status.conditions[?(@.type=="Ready")].status"#, json!("True")),
            (".status.conditions[?(@.status)].type", json!("Ready")),
            (".spec.parts[7].n", Value::Null),
            (".spec.nothing.at.all", Value::Null),
        ] {
            let parsed = Path::parse(path).expect(path);
            assert_eq!(parsed.first(&object).unwrap_or(&Value::Null), &expect, "{path}");
        }
    }

    #[test]
    fn pointers_and_refusals() {
        assert_eq!(Path::parse(".spec.replicas").expect("a path").pointer().as_deref(), Some("/spec/replicas"));
        assert_eq!(Path::parse(".spec.parts[0]").expect("a path").pointer(), None);
        for bad in ["", "spec", ".spec.", ".a[", ".a[b]", ".a[?(@.b>1)]", ".a[?(b==1)]"] {
            assert!(Path::parse(bad).is_err(), "{bad}");
        }
    }
}
