//! StatefulSet scenarios: a list of pods and the expected next step.

use serde_json::{Value, json};

use super::*;
use crate::base::reconcile::given::object;

/// A set of three at revision `new`, whose pods below the partition have `old`.
fn set(spec: Value) -> Arc<StatefulSet> {
    let mut manifest = json!({"metadata": {"name": "web", "generation": 4}, "spec": {"replicas": 3,
        "selector": {"matchLabels": {"app": "web"}}, "template": {}}});
    for (field, value) in spec.as_object().into_iter().flatten() {
        manifest["spec"][field] = value.clone();
    }
    object(manifest)
}

/// Pods by words: `0 new ready`, `1 old waiting`, `2 new going`, `2 new failed`.
fn pods(line: &str) -> Vec<Arc<Pod>> {
    let pod = |words: &str| {
        let [ordinal, revision, state] = words.split_whitespace().collect::<Vec<_>>()[..] else { panic!("{words}") };
        let phase = if state == "failed" { "Failed" } else { "Running" };
        let ready = json!({"type": "Ready", "status": if matches!(state, "ready" | "going") { "True" } else { "False" },
            "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let mut manifest = json!({"metadata": {"name": format!("web-{ordinal}"),
            "labels": {REVISION: revision}}, "status": {"phase": phase, "conditions": [ready]}});
        if state == "going" {
            manifest["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:10Z");
        }
        object(manifest)
    };
    line.split(',').filter(|words| !words.is_empty()).map(pod).collect()
}

fn inputs<'a>(set: &'a StatefulSet, pods: &'a [Arc<Pod>]) -> Inputs<'a> {
    Inputs { set, pods, current: "old", update: "new", now: "2026-01-01T00:00:05Z".parse().unwrap() }
}

fn next(spec: &Value, line: &str) -> String {
    let (set, pods) = (set(spec.clone()), pods(line));
    let plan = plan(&inputs(&set, &pods));
    let made = plan.create.iter().map(|(ordinal, newest)| format!("+{ordinal}{}", if *newest { "" } else { " old" }));
    let gone = plan.delete.iter().map(|ordinal| format!("-{ordinal}"));
    let wait = plan.requeue_after.iter().map(|wait| format!("{}s", wait.as_secs()));
    made.chain(gone).chain(wait).collect::<Vec<_>>().join(" ")
}

#[test]
fn ordered_sets_take_one_step_at_a_time() {
    let three = json!({});
    for (line, expect) in [
        ("", "+0"),
        ("0 new waiting", ""),
        ("0 new ready", "+1"),
        ("0 new ready,1 new ready,2 new ready", ""),
        ("0 new ready,1 new failed,2 new ready", "-1"),
        ("0 new ready,1 new going,2 new ready", ""),
        ("0 new ready,2 new ready", "+1"),
        ("0 new ready,1 new ready,2 new ready,3 new ready,4 new ready", "-4"),
        ("0 new ready,1 new ready,2 new ready,3 new ready,4 new going", ""),
        ("0 new ready,1 new waiting,2 new ready,3 new ready", ""),
    ] {
        assert_eq!(next(&three, line), expect, "{line}");
    }
    assert_eq!(next(&json!({"ordinals": {"start": 5}}), "4 new ready"), "+5");
    assert_eq!(next(&json!({"minReadySeconds": 8}), "0 new ready"), "3s", "ready for five seconds of eight");
}

#[test]
fn parallel_sets_do_all_at_once() {
    let parallel = json!({"podManagementPolicy": "Parallel"});
    assert_eq!(next(&parallel, ""), "+0 +1 +2");
    assert_eq!(next(&parallel, "0 new waiting,3 new ready,4 new ready"), "+1 +2 -4 -3");
    assert_eq!(next(&parallel, "0 old ready,1 old ready,2 old ready"), "-2", "but one update after the other");
    assert_eq!(next(&parallel, "0 old ready,1 old ready,2 new waiting"), "");
}

#[test]
fn updates_go_from_the_last_to_the_partition() {
    let all = json!({});
    assert_eq!(next(&all, "0 old ready,1 old ready,2 old ready"), "-2");
    assert_eq!(next(&all, "0 old ready,1 old ready,2 new ready"), "-1");
    let part = json!({"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 2}}});
    assert_eq!(next(&part, "0 old ready,1 old ready,2 new ready"), "");
    assert_eq!(next(&part, "0 old ready,2 new ready"), "+1 old");
    let by_hand = json!({"updateStrategy": {"type": "OnDelete"}});
    assert_eq!(next(&by_hand, "0 old ready,1 old ready,2 old ready"), "");
    assert_eq!(next(&by_hand, "0 old ready,1 old ready"), "+2");
}

/// The next template replaces a broken one without a user having to delete its pod.
#[test]
fn a_bad_update_does_not_block_the_next() {
    let all = json!({});
    assert_eq!(next(&all, "0 old ready,1 old ready,2 bad waiting"), "-2");
    assert_eq!(next(&all, "0 bad waiting"), "-0");
    assert_eq!(next(&all, "0 old waiting,1 old ready,2 new waiting"), "", "no second one while one is down");
}

#[test]
fn the_status_is_what_kubectl_waits_for() {
    let set = set(json!({}));
    let told = |line: &str| {
        let pods = pods(line);
        let status = status(&inputs(&set, &pods));
        assert_eq!((status.observed_generation, status.update_revision.as_deref()), (Some(4), Some("new")));
        let counts = [status.replicas, status.ready_replicas.unwrap(), status.updated_replicas.unwrap()];
        (counts, status.current_replicas.unwrap(), status.current_revision.unwrap())
    };
    assert_eq!(told("0 old ready,1 old ready,2 new waiting"), ([3, 2, 1], 2, "old".to_owned()));
    assert_eq!(told("0 old ready,1 old ready,2 old going"), ([3, 3, 0], 2, "old".to_owned()));
    assert_eq!(told("0 new ready,1 new ready,2 new ready"), ([3, 3, 3], 3, "new".to_owned()));
}
