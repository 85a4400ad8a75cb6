//! Defaults, validation and columns for roles and bindings. They are evaluated in `access`.

use super::columns::{age, column, or_none, wide};
use super::table::PLAIN;
use super::{Column, Resource};
use crate::access::GROUP;
use crate::error::Cause;
use crate::names;
use crate::object::{default, list, name, namespace, text};
use jiff::Timestamp;
use serde_json::{Value, json};

const RIGHTS: Resource = Resource { group: GROUP, name_rule: names::path_segment, ..PLAIN };

pub(super) const ROLE: Resource = Resource {
    kind: "Role",
    plural: "roles",
    singular: "role",
    columns: ROLE_COLUMNS,
    row: role_row,
    validate: validate_role,
    ..RIGHTS
};

pub(super) const CLUSTER_ROLE: Resource =
    Resource { kind: "ClusterRole", plural: "clusterroles", singular: "clusterrole", namespaced: false, ..ROLE };

pub(super) const BINDING: Resource = Resource {
    kind: "RoleBinding",
    plural: "rolebindings",
    singular: "rolebinding",
    columns: BINDING_COLUMNS,
    row: binding_row,
    defaults: default_binding,
    validate: validate_binding,
    validate_update: validate_binding_update,
    ..RIGHTS
};

pub(super) const CLUSTER_BINDING: Resource = Resource {
    kind: "ClusterRoleBinding",
    plural: "clusterrolebindings",
    singular: "clusterrolebinding",
    namespaced: false,
    ..BINDING
};

const ROLE_COLUMNS: &[Column] = &[column("Name"), column("Created At")];
fn role_row(role: &Value, _: Timestamp) -> Vec<Value> {
    vec![json!(name(role)), json!(text(role, "/metadata/creationTimestamp"))]
}

const BINDING_COLUMNS: &[Column] =
    &[column("Name"), column("Role"), column("Age"), wide("Users"), wide("Groups"), wide("ServiceAccounts")];
fn binding_row(binding: &Value, now: Timestamp) -> Vec<Value> {
    let role = format!("{}/{}", text(binding, "/roleRef/kind"), text(binding, "/roleRef/name"));
    let all = |kind: &str| {
        let subjects = list(binding, "/subjects").iter().filter(|subject| subject["kind"] == kind);
        let names = subjects.map(|subject| match text(subject, "/namespace") {
            "" => name_of(subject).to_owned(),
            within => format!("{within}/{}", name_of(subject)),
        });
        or_none(&names.collect::<Vec<_>>().join(", "))
    };
    vec![json!(name(binding)), json!(role), age(binding, now), all("User"), all("Group"), all("ServiceAccount")]
}

fn name_of(subject: &Value) -> &str {
    text(subject, "/name")
}

/// Roles are of this group, and so are users and groups of users.
fn default_binding(binding: &mut Value) {
    if let Some(role) = binding.get_mut("roleRef").and_then(Value::as_object_mut) {
        default(role, "apiGroup", GROUP);
    }
    for subject in binding.get_mut("subjects").and_then(Value::as_array_mut).into_iter().flatten() {
        let account = subject["kind"] == "ServiceAccount";
        if let Some(subject) = subject.as_object_mut().filter(|_| !account) {
            default(subject, "apiGroup", GROUP);
        }
    }
}

/// A rule names verbs, and either resources with their groups or, for the whole cluster, paths.
fn validate_role(role: &Value, causes: &mut Vec<Cause>) {
    for (at, rule) in list(role, "/rules").iter().enumerate() {
        let path = |field: &str| format!("rules[{at}].{field}");
        let has = |field: &str| !list(rule, &format!("/{field}")).is_empty();
        if !has("verbs") {
            causes.push(Cause::required(path("verbs"), "verbs must contain at least one value"));
        }
        if has("nonResourceURLs") {
            let paths = &rule["nonResourceURLs"];
            if !namespace(role).is_empty() {
                let why = "namespaced rules cannot apply to non-resource URLs";
                causes.push(Cause::invalid(path("nonResourceURLs"), paths, why));
            }
            if ["apiGroups", "resources", "resourceNames"].into_iter().any(has) {
                let why = "rules cannot apply to both regular resources and non-resource URLs";
                causes.push(Cause::invalid(path("nonResourceURLs"), paths, why));
            }
            continue;
        }
        for (field, why) in [
            ("apiGroups", "resource rules must supply at least one api group"),
            ("resources", "resource rules must supply at least one resource"),
        ] {
            if !has(field) {
                causes.push(Cause::required(path(field), why));
            }
        }
    }
}

/// Validates the role reference and the subjects.
fn validate_binding(binding: &Value, causes: &mut Vec<Cause>) {
    let role = &binding["roleRef"];
    let kinds: &[&str] = if namespace(binding).is_empty() { &["ClusterRole"] } else { &["Role", "ClusterRole"] };
    if text(role, "/apiGroup") != GROUP {
        causes.push(Cause::not_supported("roleRef.apiGroup", &role["apiGroup"], &[GROUP]));
    }
    if !kinds.contains(&text(role, "/kind")) {
        causes.push(Cause::not_supported("roleRef.kind", &role["kind"], kinds));
    }
    if let Err(why) = names::path_segment(text(role, "/name")) {
        causes.push(Cause::invalid("roleRef.name", &role["name"], why));
    }
    for (at, subject) in list(binding, "/subjects").iter().enumerate() {
        let path = |field: &str| format!("subjects[{at}].{field}");
        if name_of(subject).is_empty() {
            causes.push(Cause::required(path("name"), ""));
        }
        let group = match text(subject, "/kind") {
            "ServiceAccount" => {
                if text(subject, "/namespace").is_empty() {
                    causes.push(Cause::required(path("namespace"), ""));
                }
                ""
            }
            "User" | "Group" => GROUP,
            _ => {
                let kinds = ["ServiceAccount", "User", "Group"];
                causes.push(Cause::not_supported(path("kind"), &subject["kind"], &kinds));
                continue;
            }
        };
        if text(subject, "/apiGroup") != group {
            causes.push(Cause::not_supported(path("apiGroup"), &subject["apiGroup"], &[group]));
        }
    }
}

/// Subjects may change. The role may not, because the escalation check was made for it.
fn validate_binding_update(new: &Value, old: &Value, causes: &mut Vec<Cause>) {
    if new["roleRef"] != old["roleRef"] {
        causes.push(Cause::invalid("roleRef", &new["roleRef"], "cannot change roleRef"));
    }
}

#[cfg(test)]
mod tests {
    use super::{binding_row, default_binding, validate_binding, validate_binding_update, validate_role};
    use crate::error::Cause;
    use serde_json::{Value, json};

    fn fields(check: fn(&Value, &mut Vec<Cause>), object: Value) -> Vec<String> {
        let mut causes = Vec::new();
        check(&object, &mut causes);
        causes.into_iter().map(|cause| cause.field).collect()
    }

    #[test]
    fn rules_are_about_resources_or_paths() {
        let good = json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]});
        let paths = json!({"verbs": ["get"], "nonResourceURLs": ["/logs"]});
        assert_eq!(fields(validate_role, json!({"rules": [good, paths]})), Vec::<String>::new());
        assert_eq!(
            fields(validate_role, json!({"metadata": {"namespace": "n"}, "rules": [good, paths, {}]})),
            ["rules[1].nonResourceURLs", "rules[2].verbs", "rules[2].apiGroups", "rules[2].resources"]
        );
    }

    #[test]
    fn bindings_name_a_role_and_somebody() {
        let mut binding = json!({"metadata": {"name": "b", "namespace": "n"}, "roleRef": {"kind": "Role", "name": "r"},
            "subjects": [{"kind": "User", "name": "ann"}, {"kind": "User", "name": "bob"},
                {"kind": "ServiceAccount", "name": "robot", "namespace": "n"}]});
        default_binding(&mut binding);
        assert_eq!(fields(validate_binding, binding.clone()), Vec::<String>::new());
        let cells = binding_row(&binding, jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(cells, ["b", "Role/r", "<unknown>", "ann, bob", "<none>", "n/robot"]);
        let mut causes = Vec::new();
        validate_binding_update(&json!({"roleRef": {"kind": "Role", "name": "other"}}), &binding, &mut causes);
        assert_eq!(causes[0].field, "roleRef");
        let wrong = json!({"roleRef": {"apiGroup": super::GROUP, "kind": "Role", "name": "r"},
            "subjects": [{"kind": "ServiceAccount", "name": "robot"}, {"kind": "Robot", "name": "x"}]});
        assert_eq!(fields(validate_binding, wrong), ["roleRef.kind", "subjects[0].namespace", "subjects[1].kind"]);
    }
}
