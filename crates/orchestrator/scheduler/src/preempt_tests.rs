//! Tests of the choice of preemption victims and node.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::preemption;
use crate::decide::{Decision, decide};
use crate::given::{THREE, cluster, on, pod};
use crate::volumes::Claims;

const ONE: [(&str, &str); 1] = [("a", "east")];

fn wants(name: &str, priority: i32, cpu: &str) -> Pod {
    let containers = json!([{"name": "c", "resources": {"requests": {"cpu": cpu}}}]);
    pod(name, "any", &json!({"priority": priority, "containers": containers}))
}

/// The node and the victims, in words; nodes have four cores.
fn made(nodes: &[(&str, &str)], pods: &[Arc<Pod>], pod: &Pod) -> Option<String> {
    let preemption = preemption(&cluster(nodes, pods), pod, &Claims::default())?;
    let victims: Vec<&str> = preemption.victims.iter().filter_map(|victim| victim.metadata.name.as_deref()).collect();
    Some(format!("{}: {}", preemption.node, victims.join(" ")))
}

#[test]
fn the_least_important_go_and_few_of_them() {
    let urgent = wants("urgent", 10, "2");
    let pods = [on("a", wants("some", 5, "2")), on("a", wants("none", 0, "2"))];
    assert_eq!(made(&ONE, &pods, &urgent).as_deref(), Some("a: none"));
    let pods = [on("a", wants("x", 0, "1")), on("a", wants("large", 0, "2")), on("a", wants("y", 0, "1"))];
    assert_eq!(made(&ONE, &pods, &urgent).as_deref(), Some("a: large"));
}

#[test]
fn the_node_is_chosen_where_it_costs_least() {
    let urgent = wants("urgent", 10, "4");
    let mut pods = vec![on("a", wants("five", 5, "4")), on("b", wants("x", 1, "2")), on("b", wants("y", 1, "2"))];
    assert_eq!(made(&THREE[..2], &pods, &urgent).as_deref(), Some("b: x y"));
    pods.push(on("c", wants("one", 1, "4")));
    assert_eq!(made(&THREE, &pods, &urgent).as_deref(), Some("c: one"));
}

#[test]
fn not_everybody_makes_others_go() {
    let pods = [on("a", wants("there", 5, "4"))];
    assert_eq!(made(&ONE, &pods, &wants("equal", 5, "1")), None);
    let mut patient = wants("patient", 10, "1");
    patient.spec.as_mut().unwrap().preemption_policy = Some("Never".into());
    assert_eq!(made(&ONE, &pods, &patient), None);
    assert_eq!(made(&ONE, &pods, &wants("huge", 10, "5")), None, "it would not help");
}

#[test]
fn who_is_going_already_is_waited_for() {
    let mut going = wants("going", 5, "4");
    going.metadata.deletion_timestamp = Some(serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap());
    let pods = [on("a", wants("there", 0, "4")), on("b", going)];
    assert_eq!(made(&THREE[..2], &pods, &wants("urgent", 10, "1")).as_deref(), Some("b: "));
}

#[test]
fn the_sentence_says_what_is_done() {
    let there = on("a", wants("there", 0, "4"));
    let expect = Decision::Preempt {
        node: "a".into(),
        victims: vec![Arc::clone(&there)],
        why: "0/1 nodes are available: 1 Insufficient cpu; preempting lower-priority pods on node a".into(),
    };
    assert_eq!(decide(&cluster(&ONE, &[there]), &wants("urgent", 10, "1")), expect);
}

#[test]
fn distance_is_made_too() {
    let mut loner = wants("loner", 10, "1");
    let term = json!({"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "any"}}});
    let affinity = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    loner.spec.as_mut().unwrap().affinity = Some(serde_json::from_value(affinity).unwrap());
    let pods = [on("a", wants("there", 0, "1"))];
    assert_eq!(made(&ONE, &pods, &loner).as_deref(), Some("a: there"));
}
