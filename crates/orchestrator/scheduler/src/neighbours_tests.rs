//! Tests of pod affinity and anti-affinity.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::Neighbours;
use crate::given::{THREE, cluster, on, pod};
use crate::snapshot::Snapshot;

/// A pod of `app` that must be near, or away from, pods of `other`.
fn wants(app: &str, affinity: &str, key: &str, other: &str) -> Pod {
    pod("new", app, &json!({"affinity": {affinity: required(&term(key, other))}}))
}

fn term(key: &str, app: &str) -> Value {
    json!({"topologyKey": key, "labelSelector": {"matchLabels": {"app": app}}})
}

fn required(term: &Value) -> Value {
    json!({"requiredDuringSchedulingIgnoredDuringExecution": [term]})
}

fn open(snapshot: &Snapshot, pod: &Pod) -> String {
    let neighbours = Neighbours::of(snapshot, pod);
    let open = snapshot.nodes.iter().filter(|(_, facts)| neighbours.rejects(&facts.node).is_none());
    open.map(|(name, _)| name.as_str()).collect()
}

fn plain(node: &str, app: &str) -> Arc<Pod> {
    on(node, pod(&format!("{app}-{node}"), app, &json!({})))
}

#[test]
fn company_is_sought() {
    let with_db = cluster(&THREE, &[plain("a", "db")]);
    let empty = cluster(&THREE, &[]);
    assert_eq!(open(&with_db, &wants("web", "podAffinity", "zone", "db")), "ab");
    assert_eq!(open(&with_db, &wants("web", "podAffinity", "host", "db")), "a");
    assert_eq!(open(&with_db, &wants("web", "podAffinity", "rack", "db")), "", "no node has that label");
    assert_eq!(open(&empty, &wants("web", "podAffinity", "zone", "db")), "");
    assert_eq!(open(&empty, &wants("db", "podAffinity", "zone", "db")), "abc", "somebody has to be the first");
}

#[test]
fn distance_is_kept_by_both_sides() {
    let with_web = cluster(&THREE, &[plain("a", "web")]);
    assert_eq!(open(&with_web, &wants("web", "podAntiAffinity", "host", "web")), "bc");
    assert_eq!(open(&with_web, &wants("web", "podAntiAffinity", "zone", "web")), "c");
    let loner = on("a", wants("db", "podAntiAffinity", "zone", "web"));
    let with_loner = cluster(&THREE, &[loner]);
    assert_eq!(open(&with_loner, &pod("new", "web", &json!({}))), "c");
    assert_eq!(open(&with_loner, &pod("new", "cache", &json!({}))), "abc");
}

#[test]
fn namespaces_bound_what_is_meant() {
    let mut foreign = pod("db", "db", &json!({}));
    foreign.metadata.namespace = Some("team".into());
    let mut snapshot = cluster(&THREE, &[on("c", foreign)]);
    let team = json!({"metadata": {"name": "team", "labels": {"trusted": "yes"}}});
    snapshot.namespaces.insert("team".into(), Arc::new(serde_json::from_value(team).unwrap()));
    for (field, value, expect) in [
        ("namespaces", json!([]), ""),
        ("namespaces", json!(["team"]), "c"),
        ("namespaceSelector", json!({}), "c"),
        ("namespaceSelector", json!({"matchLabels": {"trusted": "yes"}}), "c"),
        ("namespaceSelector", json!({"matchLabels": {"trusted": "no"}}), ""),
    ] {
        let mut term = term("zone", "db");
        term[field] = value;
        let pod = pod("new", "web", &json!({"affinity": {"podAffinity": required(&term)}}));
        assert_eq!(open(&snapshot, &pod), expect, "{term}");
    }
}

#[test]
fn wishes_have_weights() {
    let snapshot = cluster(&THREE, &[plain("a", "db"), plain("b", "web"), plain("c", "web")]);
    let wish = |weight: i32, key: &str, app: &str| {
        let wish = json!({"weight": weight, "podAffinityTerm": term(key, app)});
        json!({"preferredDuringSchedulingIgnoredDuringExecution": [wish]})
    };
    let affinity = json!({"podAffinity": wish(10, "zone", "db"), "podAntiAffinity": wish(3, "host", "web")});
    let pod = pod("new", "web", &json!({"affinity": affinity}));
    let neighbours = Neighbours::of(&snapshot, &pod);
    let worth: Vec<i64> = snapshot.nodes.values().map(|facts| neighbours.preference(&facts.node)).collect();
    assert_eq!(worth, [10, 7, -3]);
}
