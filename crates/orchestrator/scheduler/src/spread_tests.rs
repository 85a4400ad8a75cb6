//! Tests of topology spread constraints.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::Spread;
use crate::given::{THREE, cluster, on, pod};

/// A pod of `app` with one constraint over zones, which counts the pods of `web`.
fn spread(app: &str, more: &Value) -> Pod {
    let mut constraint = json!({"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": {"app": "web"}}});
    for (field, value) in more.as_object().unwrap() {
        constraint[field] = value.clone();
    }
    pod("new", app, &json!({"topologySpreadConstraints": [constraint]}))
}

fn open(pods: &[Arc<Pod>], pod: &Pod) -> String {
    let snapshot = cluster(&THREE, pods);
    let spread = Spread::of(&snapshot, pod);
    let open = snapshot.nodes.iter().filter(|(_, facts)| spread.rejects(&facts.node).is_none());
    open.map(|(name, _)| name.as_str()).collect()
}

fn web(nodes: &[&str]) -> Vec<Arc<Pod>> {
    nodes.iter().enumerate().map(|(at, node)| on(node, pod(&at.to_string(), "web", &json!({})))).collect()
}

#[test]
fn no_domain_gets_ahead_of_the_emptiest_by_more_than_the_skew() {
    let none = json!({});
    assert_eq!(open(&[], &spread("web", &none)), "abc");
    assert_eq!(open(&web(&["a"]), &spread("web", &none)), "c");
    assert_eq!(open(&web(&["a", "c"]), &spread("web", &none)), "abc");
    assert_eq!(open(&web(&["a"]), &spread("web", &json!({"maxSkew": 2}))), "abc");
    assert_eq!(open(&web(&["a"]), &spread("other", &none)), "abc", "it does not count itself");
    assert_eq!(open(&web(&["a"]), &spread("web", &json!({"topologyKey": "host"}))), "bc");
    assert_eq!(open(&web(&["a"]), &spread("web", &json!({"topologyKey": "rack"}))), "", "no node has that label");
}

#[test]
fn domains_that_are_missing_are_empty() {
    let pods = web(&["a", "c"]);
    assert_eq!(open(&pods, &spread("web", &json!({"minDomains": 2}))), "abc");
    assert_eq!(open(&pods, &spread("web", &json!({"minDomains": 3}))), "");
}

#[test]
fn only_some_pods_and_nodes_take_part() {
    let everybody = json!({"labelSelector": {}});
    assert_eq!(open(&web(&["a"]), &spread("other", &everybody)), "c");
    let alike = json!({"labelSelector": {}, "matchLabelKeys": ["app"]});
    assert_eq!(open(&web(&["a"]), &spread("other", &alike)), "abc", "pods of the other app do not count");
    let mut going = Pod::clone(&web(&["a"])[0]);
    going.metadata.deletion_timestamp = Some(serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap());
    assert_eq!(open(&[Arc::new(going)], &spread("web", &json!({}))), "abc");
    // Only the east is open to it, so the empty west does not hold it back; its selector keeps it from there.
    let mut eastern = spread("web", &json!({}));
    eastern.spec.as_mut().unwrap().node_selector = Some([("zone".to_owned(), "east".to_owned())].into());
    assert_eq!(open(&web(&["a"]), &eastern), "abc");
}

#[test]
fn a_wish_rejects_nobody() {
    let pods = web(&["a", "b"]);
    let wish = spread("web", &json!({"whenUnsatisfiable": "ScheduleAnyway"}));
    assert_eq!(open(&pods, &wish), "abc");
    let snapshot = cluster(&THREE, &pods);
    let spread = Spread::of(&snapshot, &wish);
    let crowds: Vec<i64> = snapshot.nodes.values().map(|facts| spread.crowd(&facts.node)).collect();
    assert_eq!(crowds, [2, 2, 0]);
}
