//! Authorization with the default roles and with custom ones.

use super::{Attributes, GROUP, Policy, Rule, beyond, defaults};
use crate::http::identity::User;
use serde_json::{Value, json};

fn user(name: &str, groups: &[&str]) -> User {
    User { name: name.into(), groups: groups.iter().map(|group| (*group).to_owned()).collect(), ..User::default() }
}

/// `list pods`, `get apps/deployments web`: the group before the slash; parts as `pods:log`.
fn asked(words: &str, namespace: &str) -> Attributes {
    let mut words = words.split(' ');
    let (verb, what) = (words.next().expect("a verb"), words.next().expect("a resource"));
    let (group, resource) = what.split_once('/').unwrap_or(("", what));
    Attributes {
        verb: verb.into(),
        group: group.into(),
        resource: resource.replace(':', "/"),
        namespace: namespace.into(),
        name: words.next().unwrap_or_default().into(),
        path: String::new(),
    }
}

fn binding(name: &str, namespace: &str, role: &str, subject: Value) -> Value {
    let (kind, role) = role.split_once('/').expect("kind and name");
    let mut binding =
        json!({"metadata": {"name": name}, "roleRef": {"kind": kind, "name": role}, "subjects": [subject]});
    if !namespace.is_empty() {
        binding["metadata"]["namespace"] = json!(namespace);
    }
    binding
}

#[test]
fn what_the_usual_roles_allow() {
    let people = ["view", "edit", "admin"];
    let mut bindings = defaults::bindings();
    for role in people {
        bindings.push(binding(role, "team", &format!("ClusterRole/{role}"), json!({"kind": "User", "name": role})));
    }
    let policy = Policy::new(&defaults::roles(), &bindings);
    // In columns: view, edit, admin; a node; an administrator.
    for (deed, expect) in [
        ("list pods", "yes yes yes yes yes"),
        ("get pods:log", "yes yes yes no yes"),
        ("create pods:exec", "no yes yes no yes"),
        ("create pods", "no yes yes yes yes"),
        ("update pods:status", "no no no yes yes"),
        ("delete configmaps", "no yes yes no yes"),
        ("get secrets", "no yes yes yes yes"),
        ("create serviceaccounts:token", "no yes yes yes yes"),
        ("impersonate serviceaccounts", "no yes yes no yes"),
        ("watch apps/deployments", "yes yes yes no yes"),
        ("patch apps/deployments:scale", "no yes yes no yes"),
        ("create batch/jobs", "no yes yes no yes"),
        ("list rbac.authorization.k8s.io/roles", "no no yes no yes"),
        ("create rbac.authorization.k8s.io/rolebindings", "no no yes no yes"),
        ("escalate rbac.authorization.k8s.io/roles", "no no no no yes"),
        ("delete namespaces", "no no no no yes"),
        ("create authorization.k8s.io/selfsubjectaccessreviews", "yes yes yes yes yes"),
        ("create authentication.k8s.io/tokenreviews", "no no no no yes"),
    ] {
        let mut users: Vec<User> = people.iter().map(|name| user(name, &["system:authenticated"])).collect();
        users.push(user("system:node:a", &["system:nodes", "system:authenticated"]));
        users.push(user("root", &["system:masters", "system:authenticated"]));
        let may = |user: &User| if policy.allows(user, &asked(deed, "team")).is_some() { "yes" } else { "no" };
        assert_eq!(users.iter().map(may).collect::<Vec<_>>().join(" "), expect, "{deed}");
    }
    assert_eq!(policy.allows(&user("view", &[]), &asked("list pods", "")), None, "only where the binding is");
    assert_eq!(policy.allows(&user("view", &[]), &asked("list pods", "other")), None);
    let path = |path: &str| Attributes { verb: "get".into(), path: path.into(), ..Attributes::default() };
    let anybody = user("ann", &["system:authenticated"]);
    assert!(
        policy.allows(&anybody, &path("/apis/apps/v1")).is_some() && policy.allows(&anybody, &path("/logs")).is_none()
    );
}

#[test]
fn the_reason_names_binding_role_and_subject() {
    let role = json!({"metadata": {"name": "reader", "namespace": "team"},
        "rules": [{"verbs": ["get"], "apiGroups": [""], "resources": ["configmaps", "*/status"], "resourceNames": ["a"]}]});
    let robot = json!({"kind": "ServiceAccount", "name": "robot"});
    let policy = Policy::new(&[role], &[binding("robots", "team", "Role/reader", robot)]);
    let robot = user("system:serviceaccount:team:robot", &[]);
    assert_eq!(
        policy.allows(&robot, &asked("get configmaps a", "team")).as_deref(),
        Some(r#"RBAC: allowed by RoleBinding "robots/team" of Role "reader" to ServiceAccount "robot/team""#)
    );
    assert!(policy.allows(&robot, &asked("get pods:status a", "team")).is_some());
    for refused in ["get configmaps b", "get configmaps", "list configmaps a", "get pods a"] {
        assert_eq!(policy.allows(&robot, &asked(refused, "team")), None, "{refused}");
    }
    assert_eq!(
        policy.allows(&user("system:serviceaccount:other:robot", &[]), &asked("get configmaps a", "team")),
        None
    );
}

#[test]
fn roles_gather_the_rules_of_others() {
    let label = |to: &str| json!({format!("{GROUP}/aggregate-to-{to}"): "true"});
    let mut roles = defaults::roles();
    roles.push(json!({"metadata": {"name": "backups", "labels": label("view")},
        "rules": [{"verbs": ["get"], "apiGroups": ["example.com"], "resources": ["backups"]}]}));
    // In a circle: each is gathered once.
    roles.push(json!({"metadata": {"name": "circle", "labels": label("view")},
        "aggregationRule": {"clusterRoleSelectors": [{"matchLabels": label("view")}]}}));
    let policy = Policy::new(&roles, &[binding("b", "", "ClusterRole/view", json!({"kind": "Group", "name": "all"}))]);
    assert!(policy.allows(&user("ann", &["all"]), &asked("get example.com/backups", "")).is_some());
}

#[test]
fn nobody_gives_what_he_does_not_have() {
    let rules = |rules: Value| rules.as_array().expect("rules").iter().map(Rule::new).collect::<Vec<_>>();
    let held = rules(json!([
        {"verbs": ["get", "list"], "apiGroups": [""], "resources": ["pods", "secrets"]},
        {"verbs": ["update"], "apiGroups": [""], "resources": ["secrets"], "resourceNames": ["own"]},
        {"verbs": ["get"], "nonResourceURLs": ["/logs/*"]},
    ]));
    let lacking = |rule: Value| beyond(&held, &rules(json!([rule])));
    for fine in [
        json!({"verbs": ["list", "get"], "apiGroups": [""], "resources": ["secrets"], "resourceNames": ["x"]}),
        json!({"verbs": ["update"], "apiGroups": [""], "resources": ["secrets"], "resourceNames": ["own"]}),
        json!({"verbs": ["get"], "nonResourceURLs": ["/logs/a", "/logs/*"]}),
    ] {
        assert_eq!(lacking(fine.clone()), None, "{fine}");
    }
    for (more, right) in [
        (
            json!({"verbs": ["get", "delete"], "apiGroups": [""], "resources": ["pods"]}),
            r#"{APIGroups:[""], Resources:["pods"], Verbs:["delete"]}"#,
        ),
        (
            json!({"verbs": ["update"], "apiGroups": [""], "resources": ["secrets"]}),
            r#"{APIGroups:[""], Resources:["secrets"], Verbs:["update"]}"#,
        ),
        (
            json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}),
            r#"{APIGroups:["*"], Resources:["*"], Verbs:["*"]}"#,
        ),
        (json!({"verbs": ["get"], "nonResourceURLs": ["*"]}), r#"{NonResourceURLs:["*"], Verbs:["get"]}"#),
    ] {
        assert_eq!(lacking(more).as_deref(), Some(right));
    }
    assert_eq!(beyond(&[Rule::everything()], &held), None);
    let names: Vec<String> = (0..200).map(|name| name.to_string()).collect();
    let vast = json!({"verbs": names, "apiGroups": names, "resources": names});
    assert!(lacking(vast).is_some_and(|why| why.starts_with("more than")));
}

#[test]
fn lost_rules_come_back_unless_told_otherwise() {
    let wanted = defaults::roles().remove(0);
    let mut poor = wanted.clone();
    poor["rules"] = json!([wanted["rules"][1], {"verbs": ["x"], "nonResourceURLs": ["/own"]}]);
    let whole = defaults::completed(&poor, &wanted);
    assert_eq!(whole["rules"].as_array().map(Vec::len), Some(3), "what was added stays");
    assert_eq!(defaults::completed(&whole, &wanted), whole);
    poor["metadata"]["annotations"]["rbac.authorization.kubernetes.io/autoupdate"] = json!("false");
    assert_eq!(defaults::completed(&poor, &wanted), poor);
}
