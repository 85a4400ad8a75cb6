//! Matches one RBAC rule against one request.

use crate::object::list;
use serde_json::{Value, json};

/// A request's authorization attributes, for either a resource or a non-resource path.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Attributes {
    /// `get`, `list`, `create`, ...
    pub(crate) verb: String,
    /// Empty for core.
    pub(crate) group: String,
    /// `pods`, `pods/log`.
    pub(crate) resource: String,
    /// Empty: all of them, or the cluster itself.
    pub(crate) namespace: String,
    /// Empty: any object.
    pub(crate) name: String,
    /// Empty where it is about objects.
    pub(crate) path: String,
}

impl std::fmt::Display for Attributes {
    /// The second half of "User "x" cannot ..".
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Attributes { verb, group, resource, namespace, path, .. } = self;
        if !path.is_empty() {
            return write!(f, "{verb} path {path:?}");
        }
        write!(f, "{verb} resource {resource:?} in API group {group:?} ")?;
        match namespace.as_str() {
            "" => f.write_str("at the cluster scope"),
            _ => write!(f, "in the namespace {namespace:?}"),
        }
    }
}

/// A `PolicyRule`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Rule {
    verbs: Vec<String>,
    groups: Vec<String>,
    resources: Vec<String>,
    /// None: every object.
    names: Vec<String>,
    paths: Vec<String>,
}

/// Maximum number of individual permissions that the escalation check compares.
const RIGHTS: usize = 10_000;

impl Rule {
    /// From its JSON.
    pub(crate) fn new(rule: &Value) -> Rule {
        let all = |field: &str| list(rule, field).iter().filter_map(Value::as_str).map(str::to_owned).collect();
        Rule {
            verbs: all("/verbs"),
            groups: all("/apiGroups"),
            resources: all("/resources"),
            names: all("/resourceNames"),
            paths: all("/nonResourceURLs"),
        }
    }

    /// Every verb on everything.
    pub(crate) fn everything() -> Rule {
        let any = || vec!["*".to_owned()];
        Rule { verbs: any(), groups: any(), resources: any(), names: Vec::new(), paths: any() }
    }

    /// Whether it allows a request.
    pub(crate) fn allows(&self, asked: &Attributes) -> bool {
        if !has(&self.verbs, &asked.verb) {
            return false;
        }
        if !asked.path.is_empty() {
            return self.paths.iter().any(|own| reaches(own, &asked.path));
        }
        has(&self.groups, &asked.group)
            && self.resources.iter().any(|own| covers(own, &asked.resource))
            && (self.names.is_empty() || self.names.contains(&asked.name))
    }

    /// The half about objects, as `SelfSubjectRulesReview` has it.
    pub(crate) fn on_resources(&self) -> Option<Value> {
        let mut rule = json!({"verbs": self.verbs, "apiGroups": self.groups, "resources": self.resources});
        if !self.names.is_empty() {
            rule["resourceNames"] = json!(self.names);
        }
        (!self.resources.is_empty()).then_some(rule)
    }

    /// The half about paths.
    pub(crate) fn on_paths(&self) -> Option<Value> {
        (!self.paths.is_empty()).then(|| json!({"verbs": self.verbs, "nonResourceURLs": self.paths}))
    }

    /// How many single rights it lists: one verb on one resource or path, by one name or any.
    fn size(&self) -> usize {
        let objects = self.groups.len().saturating_mul(self.resources.len()).saturating_mul(self.names.len().max(1));
        self.verbs.len().saturating_mul(objects.saturating_add(self.paths.len()))
    }

    /// Each of them, one at a time: every right holds copies of strings that may be long.
    fn rights(&self) -> impl Iterator<Item = Attributes> {
        static ANY: [String; 1] = [String::new()];
        let names = if self.names.is_empty() { &ANY[..] } else { &self.names[..] };
        self.verbs.iter().flat_map(move |verb| {
            let right = move || Attributes { verb: verb.clone(), ..Attributes::default() };
            let kinds = self.groups.iter().flat_map(|group| self.resources.iter().map(move |kind| (group, kind)));
            let on_objects = kinds.flat_map(move |(group, resource)| {
                names.iter().map(move |name| Attributes {
                    group: group.clone(),
                    resource: resource.clone(),
                    name: name.clone(),
                    ..right()
                })
            });
            self.paths.iter().map(move |path| Attributes { path: path.clone(), ..right() }).chain(on_objects)
        })
    }
}

/// Describes the first permission of `wanted` that no rule in `held` covers.
pub(crate) fn beyond(held: &[Rule], wanted: &[Rule]) -> Option<String> {
    if wanted.iter().map(Rule::size).fold(0, usize::saturating_add) > RIGHTS {
        return Some(format!("more than {RIGHTS} individual permissions in one object; split it into several objects"));
    }
    let mut rights = wanted.iter().flat_map(Rule::rights);
    let Attributes { verb, group, resource, name, path, .. } =
        rights.find(|right| !held.iter().any(|own| own.allows(right)))?;
    if !path.is_empty() {
        return Some(format!("{{NonResourceURLs:[{path:?}], Verbs:[{verb:?}]}}"));
    }
    let names = if name.is_empty() { String::new() } else { format!("ResourceNames:[{name:?}], ") };
    Some(format!("{{APIGroups:[{group:?}], Resources:[{resource:?}], {names}Verbs:[{verb:?}]}}"))
}

fn has(own: &[String], wanted: &str) -> bool {
    own.iter().any(|own| own == "*" || own == wanted)
}

/// `*` is every resource with its parts, `*/scale` that part of every one.
fn covers(own: &str, resource: &str) -> bool {
    let part = || own.strip_prefix("*/").is_some_and(|part| resource.split_once('/').is_some_and(|(_, of)| of == part));
    own == "*" || own == resource || part()
}

/// A star at the end is everything below.
fn reaches(own: &str, path: &str) -> bool {
    own == path || own.strip_suffix('*').is_some_and(|start| path.starts_with(start))
}
