//! The default roles and bindings, with the names and permissions that they have in Kubernetes.
//!
//! Missing ones are created at startup. Rules removed from a default role are restored, unless its annotation
//! `rbac.authorization.kubernetes.io/autoupdate` is false.

use super::GROUP;
use crate::object::{list, map};
use serde_json::{Value, json};

const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";
const READ: &[&str] = &["get", "list", "watch"];
const WRITE: &[&str] = &["create", "delete", "deletecollection", "patch", "update"];
const ALL: &[&str] = &["*"];

/// Verbs, API group, resources.
type Row = (&'static [&'static str], &'static str, &'static [&'static str]);

/// The namespaced resources that a viewer may read.
const CONTENTS: &[(&str, &[&str])] = &[
    (
        "",
        &[
            "configmaps",
            "endpoints",
            "persistentvolumeclaims",
            "pods",
            "replicationcontrollers",
            "serviceaccounts",
            "services",
        ],
    ),
    (
        "apps",
        &[
            "controllerrevisions",
            "daemonsets",
            "deployments",
            "deployments/scale",
            "replicasets",
            "replicasets/scale",
            "statefulsets",
            "statefulsets/scale",
        ],
    ),
    ("autoscaling", &["horizontalpodautoscalers"]),
    ("batch", &["cronjobs", "jobs"]),
    ("discovery.k8s.io", &["endpointslices"]),
    ("groupsnapshot.storage.k8s.io", &["volumegroupsnapshots"]),
    ("networking.k8s.io", &["ingresses", "networkpolicies"]),
    ("policy", &["poddisruptionbudgets"]),
    ("snapshot.storage.k8s.io", &["volumesnapshots"]),
];
const SEEN_ONLY: &[Row] = &[
    (
        READ,
        "",
        &[
            "bindings",
            "events",
            "limitranges",
            "namespaces",
            "namespaces/status",
            "persistentvolumeclaims/status",
            "pods/log",
            "pods/status",
            "resourcequotas",
            "resourcequotas/status",
            "services/status",
        ],
    ),
    (READ, "apps", &["daemonsets/status", "deployments/status", "replicasets/status", "statefulsets/status"]),
    (READ, "autoscaling", &["horizontalpodautoscalers/status"]),
    (READ, "batch", &["cronjobs/status", "jobs/status"]),
    (READ, "networking.k8s.io", &["ingresses/status"]),
    (READ, "policy", &["poddisruptionbudgets/status"]),
    (READ, "snapshot.storage.k8s.io", &["volumesnapshots/status"]),
];
/// A user who may run pods can already act as any service account in the namespace, so this grants that explicitly.
const EDITED: &[Row] = &[
    (READ, "", &["secrets", "pods/attach", "pods/exec", "pods/portforward", "pods/proxy", "services/proxy"]),
    (WRITE, "", &["secrets", "pods/attach", "pods/exec", "pods/portforward", "pods/proxy", "services/proxy"]),
    (&["create"], "", &["pods/eviction", "serviceaccounts/token"]),
    (&["create", "patch", "update"], "", &["events"]),
    (&["impersonate"], "", &["serviceaccounts"]),
];
const ADMINISTERED: &[Row] = &[
    (READ, GROUP, &["rolebindings", "roles"]),
    (WRITE, GROUP, &["rolebindings", "roles"]),
    (&["create"], "authorization.k8s.io", &["localsubjectaccessreviews"]),
];
/// What agents do: their own node, the pods on it and all that these use.
const NODE: &[Row] = &[
    (
        READ,
        "",
        &[
            "configmaps",
            "namespaces",
            "nodes",
            "persistentvolumeclaims",
            "persistentvolumes",
            "pods",
            "secrets",
            "serviceaccounts",
            "services",
        ],
    ),
    (&["create"], "", &["namespaces", "pods/eviction", "serviceaccounts/token"]),
    (&["get", "create", "patch", "update"], "", &["events"]),
    (&["create", "delete", "patch", "update"], "", &["nodes", "pods"]),
    (&["patch", "update"], "", &["nodes/status", "persistentvolumeclaims/status", "pods/status"]),
    (READ, "discovery.k8s.io", &["endpointslices"]),
    (READ, "storage.k8s.io", &["csidrivers", "csinodes", "storageclasses", "volumeattachments"]),
    (&["create", "delete", "patch", "update"], "storage.k8s.io", &["csinodes"]),
    (&["get", "create", "delete", "patch", "update"], "coordination.k8s.io", &["leases"]),
];
const REVIEWS: &[Row] = &[
    (&["create"], "authorization.k8s.io", &["selfsubjectaccessreviews", "selfsubjectrulesreviews"]),
    (&["create"], "authentication.k8s.io", &["selfsubjectreviews"]),
];
const DELEGATION: &[Row] = &[
    (&["create"], "authentication.k8s.io", &["tokenreviews"]),
    (&["create"], "authorization.k8s.io", &["subjectaccessreviews"]),
];
const DISCOVERY: &[&str] = &[
    "/api",
    "/api/*",
    "/apis",
    "/apis/*",
    "/healthz",
    "/livez",
    "/openapi",
    "/openapi/*",
    "/readyz",
    "/version",
    "/version/",
];

fn rule((verbs, group, resources): &Row) -> Value {
    json!({"verbs": verbs, "apiGroups": [group], "resources": resources})
}

fn contents(verbs: &'static [&'static str]) -> impl Iterator<Item = Value> {
    CONTENTS.iter().map(move |(group, resources)| rule(&(verbs, *group, *resources)))
}

fn rules(rows: &[Row]) -> Vec<Value> {
    rows.iter().map(rule).collect()
}

fn role(name: &str, rules: Vec<Value>) -> Value {
    json!({"apiVersion": format!("{GROUP}/v1"), "kind": "ClusterRole", "metadata": {
        "name": name, "labels": {"kubernetes.io/bootstrapping": "rbac-defaults"}, "annotations": {AUTOUPDATE: "true"},
    }, "rules": rules})
}

/// A role that also has the rules of every role with the label `aggregate-to-NAME`.
fn open(name: &str, rules: Vec<Value>) -> Value {
    let mut role = role(name, rules);
    let label = format!("{GROUP}/aggregate-to-{name}");
    role["aggregationRule"] = json!({"clusterRoleSelectors": [{"matchLabels": {label: "true"}}]});
    role
}

/// Cluster roles.
pub(crate) fn roles() -> Vec<Value> {
    let view = || contents(READ).chain(rules(SEEN_ONLY));
    let edit = || view().chain(contents(WRITE)).chain(rules(EDITED));
    let everything =
        [json!({"verbs": ALL, "apiGroups": ALL, "resources": ALL}), json!({"verbs": ALL, "nonResourceURLs": ALL})];
    vec![
        role("cluster-admin", everything.into()),
        open("admin", edit().chain(rules(ADMINISTERED)).collect()),
        open("edit", edit().collect()),
        open("view", view().collect()),
        role("system:node", rules(NODE)),
        role("system:basic-user", rules(REVIEWS)),
        role("system:auth-delegator", rules(DELEGATION)),
        role("system:discovery", vec![json!({"verbs": ["get"], "nonResourceURLs": DISCOVERY})]),
    ]
}

/// Cluster role bindings.
pub(crate) fn bindings() -> Vec<Value> {
    let pairs = [
        ("cluster-admin", "cluster-admin", super::MASTERS),
        ("system:node", "system:node", "system:nodes"),
        ("system:basic-user", "system:basic-user", "system:authenticated"),
        ("system:discovery", "system:discovery", "system:authenticated"),
    ];
    let binding = |(name, role, group): (&str, &str, &str)| {
        json!({"apiVersion": format!("{GROUP}/v1"), "kind": "ClusterRoleBinding", "metadata": {
            "name": name, "labels": {"kubernetes.io/bootstrapping": "rbac-defaults"}, "annotations": {AUTOUPDATE: "true"},
        }, "subjects": [{"kind": "Group", "apiGroup": GROUP, "name": group}],
            "roleRef": {"apiGroup": GROUP, "kind": "ClusterRole", "name": role}})
    };
    pairs.map(binding).into()
}

/// `there` with the rules or subjects of `wanted` that it lacks.
pub(crate) fn completed(there: &Value, wanted: &Value) -> Value {
    let mut whole = there.clone();
    if map(there, "/metadata/annotations").and_then(|all| all.get(AUTOUPDATE)).is_some_and(|update| update == "false") {
        return whole;
    }
    for part in ["rules", "subjects"] {
        let pointer = format!("/{part}");
        let own = list(there, &pointer);
        let missing = list(wanted, &pointer).iter().filter(|one| !own.contains(one));
        let all: Vec<Value> = own.iter().chain(missing).cloned().collect();
        if all.len() > own.len() {
            whole[part] = json!(all);
        }
    }
    whole
}
