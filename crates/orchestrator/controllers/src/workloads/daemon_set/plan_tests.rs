//! Daemon sets on three nodes: what is made, replaced and counted.

use serde_json::{Value, json};

use super::*;
use crate::base::reconcile::given::object;

fn now() -> Timestamp {
    "2026-01-01T01:00:00Z".parse().unwrap()
}

fn set(more: Value) -> Arc<DaemonSet> {
    let mut spec = json!({"selector": {}, "template": {"spec": {"containers": []}}});
    for (key, value) in more.as_object().unwrap() {
        spec[key] = value.clone();
    }
    object(json!({"metadata": {"name": "d", "namespace": "ns", "uid": "u", "generation": 4}, "spec": spec}))
}

fn nodes() -> Vec<Arc<Node>> {
    ["c", "a", "b"].into_iter().map(|name| object(json!({"metadata": {"name": name}}))).collect()
}

/// A pod on a node: `fresh` after the template that the set has, ready or not.
fn pod(node: &str, fresh: bool, ready: bool) -> Arc<Pod> {
    let revision = if fresh { revision(&set(json!({})).spec.as_ref().unwrap().template) } else { "old".to_owned() };
    let ready = json!({"type": "Ready", "status": if ready { "True" } else { "False" },
        "lastTransitionTime": "2026-01-01T00:59:50Z"});
    object(json!({"metadata": {"name": format!("d-{node}"), "uid": node, "labels": {REVISION: revision},
            "creationTimestamp": "2026-01-01T00:59:00Z"},
        "spec": {"nodeName": node, "containers": []}, "status": {"phase": "Running", "conditions": [ready]}}))
}

fn planned(set: &DaemonSet, pods: &[Arc<Pod>]) -> Plan {
    plan(set, &nodes(), pods, now()).expect("the set is not being deleted")
}

fn removed(plan: &Plan) -> Vec<String> {
    plan.remove.iter().map(|pod| pod.name_any()).collect()
}

#[test]
fn each_node_gets_one() {
    let first = planned(&set(json!({})), &[]);
    assert_eq!((first.make, first.status.desired_number_scheduled), (vec!["a".into(), "b".into(), "c".into()], 3));
    assert_eq!((first.status.number_unavailable, first.status.observed_generation), (Some(3), Some(4)));

    let all = [pod("a", true, true), pod("b", true, true), pod("c", true, false)];
    let plan_ = planned(&set(json!({})), &all);
    assert!(plan_.make.is_empty() && plan_.remove.is_empty(), "{plan_:?}");
    let status = plan_.status;
    assert_eq!((status.current_number_scheduled, status.number_ready, status.number_available), (3, 2, Some(2)));
    assert_eq!(status.updated_number_scheduled, Some(3));
}

#[test]
fn a_pod_that_waits_for_its_node_counts_there() {
    let mut waiting = Pod::clone(&pod("a", true, false));
    let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["b"]}]});
    let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}});
    waiting.spec = serde_json::from_value(json!({"containers": [], "affinity": {"nodeAffinity": required}})).unwrap();
    assert_eq!(planned(&set(json!({})), &[Arc::new(waiting)]).make, ["a", "c"]);
}

#[test]
fn what_belongs_nowhere_goes() {
    let elsewhere = set(json!({"template": {"spec": {"containers": [], "nodeSelector": {"zone": "x"}}}}));
    let plan_ = planned(&elsewhere, &[pod("a", true, true), pod("gone", true, true)]);
    assert_eq!(removed(&plan_), ["d-a", "d-gone"]);
    assert_eq!((plan_.status.number_misscheduled, plan_.status.desired_number_scheduled), (1, 0));
}

#[test]
fn pods_are_replaced_as_fast_as_the_set_allows() {
    let rolling = |most: Value| {
        set(json!({"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": most}}}))
    };
    let old = [pod("a", false, true), pod("b", false, true), pod("c", false, true)];
    assert_eq!(removed(&planned(&rolling(json!(1)), &old)), ["d-a"]);
    assert_eq!(removed(&planned(&rolling(json!("34%")), &old)), ["d-a", "d-b"]);
    let begun = [pod("a", true, false), pod("b", false, true), pod("c", false, true)];
    assert!(removed(&planned(&rolling(json!(1)), &begun)).is_empty(), "the new one does not work yet");
    let broken = [pod("a", true, true), pod("b", false, false), pod("c", false, true)];
    assert_eq!(removed(&planned(&rolling(json!(1)), &broken)), ["d-b"], "one that serves nobody costs nothing");
    assert!(removed(&planned(&set(json!({"updateStrategy": {"type": "OnDelete"}})), &old)).is_empty());
}

#[test]
fn with_a_surge_the_old_pod_stays_until_the_new_one_works() {
    let surging = set(json!({"updateStrategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}}));
    let step = |on_a: &[Arc<Pod>]| {
        let plan = planned(&surging, &[on_a, &[pod("b", false, true), pod("c", false, true)]].concat());
        let removed: Vec<_> = plan.remove.iter().map(|pod| pod.labels()[REVISION].clone()).collect();
        (plan.make.concat(), removed.concat(), plan.status.number_ready)
    };
    assert_eq!(step(&[pod("a", false, true)]), ("a".into(), String::new(), 3));
    assert_eq!(step(&[pod("a", false, true), pod("a", true, false)]), (String::new(), String::new(), 3));
    assert_eq!(step(&[pod("a", false, true), pod("a", true, true)]), ("b".into(), "old".into(), 3));
    let mut deleted = Pod::clone(&pod("a", true, true));
    deleted.metadata.deletion_timestamp = deleted.metadata.creation_timestamp.clone();
    assert_eq!(step(&[Arc::new(deleted)]), ("ab".into(), String::new(), 2), "it is replaced while it terminates");
}

#[test]
fn ready_for_long_enough_is_what_counts() {
    let careful = set(json!({"minReadySeconds": 15}));
    let plan_ = planned(&careful, &[pod("a", true, true), pod("b", true, true), pod("c", true, true)]);
    assert_eq!((plan_.status.number_ready, plan_.status.number_available), (3, Some(0)));
    assert_eq!(plan_.again, Some(Duration::from_secs(5)));
}

#[test]
fn a_failed_pod_is_replaced_after_a_while() {
    let mut failed = Pod::clone(&pod("a", true, false));
    failed.status.as_mut().unwrap().phase = Some("Failed".to_owned());
    assert_eq!(removed(&planned(&set(json!({})), &[Arc::new(failed.clone())])), ["d-a"]);
    failed.metadata.creation_timestamp =
        Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time("2026-01-01T00:59:57Z".parse().unwrap()));
    let plan_ = planned(&set(json!({})), &[Arc::new(failed)]);
    assert_eq!((removed(&plan_).len(), plan_.again), (0, Some(Duration::from_secs(7))));
}
