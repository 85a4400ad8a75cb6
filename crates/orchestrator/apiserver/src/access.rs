//! RBAC evaluation: the rules that a user has through roles and bindings, and whether they allow a request. These are pure
//! functions of the stored `rbac.authorization.k8s.io/v1` objects.
//!
//! Rules only allow. A request that no rule allows is forbidden, except for the group `system:masters`.

pub(crate) mod defaults;
mod rule;
pub(crate) mod token;

use crate::http::identity::User;
use crate::object::{labels, list, name, namespace, text};
use crate::selector::{Labels, spelled};
pub(crate) use rule::{Attributes, Rule, beyond};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The API group of roles and bindings.
pub(crate) const GROUP: &str = "rbac.authorization.k8s.io";
/// Members of this group bypass RBAC, so that broken roles can be repaired.
const MASTERS: &str = "system:masters";

/// All roles and bindings.
#[derive(Debug, Default)]
pub(crate) struct Policy {
    /// By namespace, which cluster roles do not have, and name.
    roles: BTreeMap<(String, String), Vec<Rule>>,
    bindings: Vec<Binding>,
}

#[derive(Debug)]
struct Binding {
    /// Empty: in the whole cluster.
    namespace: String,
    name: String,
    role: (String, String),
    subjects: Vec<Subject>,
}

#[derive(Debug)]
struct Subject {
    kind: String,
    /// Of a service account.
    namespace: String,
    name: String,
}

impl Subject {
    fn is(&self, user: &User) -> bool {
        match self.kind.as_str() {
            "User" => self.name == user.name,
            "Group" => user.groups.contains(&self.name),
            "ServiceAccount" => token::account_of(&user.name) == Some((self.namespace.as_str(), self.name.as_str())),
            _ => false,
        }
    }
}

impl std::fmt::Display for Subject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.kind.as_str() {
            "ServiceAccount" => write!(f, "ServiceAccount \"{}/{}\"", self.name, self.namespace),
            kind => write!(f, "{kind} {:?}", self.name),
        }
    }
}

impl Binding {
    fn new(binding: &Value) -> Binding {
        let own = namespace(binding);
        let subject = |subject: &Value| {
            let within = Some(text(subject, "/namespace")).filter(|within| !within.is_empty()).unwrap_or(own);
            let [kind, name] = ["/kind", "/name"].map(|field| text(subject, field).to_owned());
            Subject { kind, namespace: within.to_owned(), name }
        };
        Binding {
            namespace: own.to_owned(),
            name: name(binding).to_owned(),
            role: role_of(binding),
            subjects: list(binding, "/subjects").iter().map(subject).collect(),
        }
    }

    /// The reason for allowing a request, in Kubernetes' wording.
    fn reason(&self, subject: &Subject) -> String {
        let (kind, own) = match self.namespace.as_str() {
            "" => ("ClusterRoleBinding", self.name.clone()),
            namespace => ("RoleBinding", format!("{}/{namespace}", self.name)),
        };
        let role = if self.role.0.is_empty() { "ClusterRole" } else { "Role" };
        format!("RBAC: allowed by {kind} {own:?} of {role} {:?} to {subject}", self.role.1)
    }
}

/// Namespace and name of the role that a binding gives.
fn role_of(binding: &Value) -> (String, String) {
    let within = if text(binding, "/roleRef/kind") == "Role" { namespace(binding) } else { "" };
    (within.to_owned(), text(binding, "/roleRef/name").to_owned())
}

impl Policy {
    /// From the stored roles and bindings, of both scopes.
    pub(crate) fn new(roles: &[Value], bindings: &[Value]) -> Policy {
        let key = |role: &Value| (namespace(role).to_owned(), name(role).to_owned());
        Policy {
            roles: roles.iter().map(|role| (key(role), rules_of(role, roles, &mut BTreeSet::new()))).collect(),
            bindings: bindings.iter().map(Binding::new).collect(),
        }
    }

    /// The reason why `user` may do this, or `None` if it is forbidden.
    pub(crate) fn allows(&self, user: &User, asked: &Attributes) -> Option<String> {
        if user.is_master() {
            return Some(format!("the group {MASTERS} may do everything"));
        }
        let namespace = if asked.path.is_empty() { asked.namespace.as_str() } else { "" };
        let allowing = self.held(user, namespace).find(|(_, _, rules)| rules.iter().any(|rule| rule.allows(asked)));
        allowing.map(|(binding, subject, _)| binding.reason(subject))
    }

    /// Every rule that `user` has in a namespace; only those of the whole cluster where it is empty.
    pub(crate) fn rules(&self, user: &User, namespace: &str) -> Vec<Rule> {
        if user.is_master() {
            return vec![Rule::everything()];
        }
        self.held(user, namespace).flat_map(|(_, _, rules)| rules.iter().cloned()).collect()
    }

    /// The rules that a role or binding grants. `None` if the binding's role does not exist.
    pub(crate) fn given(&self, object: &Value) -> Option<Vec<Rule>> {
        if object.get("roleRef").is_some() {
            return self.roles.get(&role_of(object)).cloned();
        }
        let mut rules: Vec<Rule> = list(object, "/rules").iter().map(Rule::new).collect();
        // An aggregating role later gains whatever rules others add to roles with a matching label.
        rules.extend(object.get("aggregationRule").map(|_| Rule::everything()));
        Some(rules)
    }

    fn held<'a>(
        &'a self,
        user: &'a User,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&'a Binding, &'a Subject, &'a [Rule])> {
        let here = self.bindings.iter().filter(move |own| own.namespace.is_empty() || own.namespace == namespace);
        here.filter_map(move |binding| {
            let subject = binding.subjects.iter().find(|subject| subject.is(user))?;
            Some((binding, subject, self.roles.get(&binding.role)?.as_slice()))
        })
    }
}

/// A role's own rules and those of the cluster roles that it aggregates, recursively.
fn rules_of<'a>(role: &'a Value, roles: &'a [Value], seen: &mut BTreeSet<&'a str>) -> Vec<Rule> {
    let mut rules: Vec<Rule> = list(role, "/rules").iter().map(Rule::new).collect();
    seen.insert(name(role));
    for selector in list(role, "/aggregationRule/clusterRoleSelectors") {
        let Ok(wanted) = Labels::parse(&spelled(selector)) else { continue };
        for other in roles.iter().filter(|other| namespace(other).is_empty() && wanted.matches(&labels(other))) {
            if seen.insert(name(other)) {
                rules.extend(rules_of(other, roles, seen));
            }
        }
    }
    rules
}

impl User {
    /// Whether the user bypasses RBAC.
    pub(crate) fn is_master(&self) -> bool {
        self.groups.iter().any(|group| group == MASTERS)
    }
}

#[cfg(test)]
#[path = "access/tests.rs"]
mod tests;
