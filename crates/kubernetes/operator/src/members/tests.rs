//! Unit tests of the placement of metadata members.

use std::collections::BTreeSet;

use serde_json::from_value;

use super::scan::Found;
use super::*;

fn bound(node: &str, ready: bool) -> PodState {
    PodState::Bound { node: node.to_owned(), ready, terminating: false }
}

/// Nodes `a` to `d`, and members `0`, `1`, ... with these pods and recorded nodes.
fn state(pods: &[PodState], recorded: &[&str]) -> State {
    let node = NodeState { ready: true, selected: true, cordoned: false };
    State {
        members: pods.iter().enumerate().map(|(i, pod)| (i.to_string(), pod.clone())).collect(),
        nodes: ["a", "b", "c", "d"].map(|name| (name.to_owned(), node)).into(),
        recorded: recorded.iter().enumerate().map(|(i, node)| (i.to_string(), (*node).to_owned())).collect(),
        stalled: false,
    }
}

/// A scan of all nodes that found these: node, member name, cluster, member id.
fn found(directories: &[(&str, &str, &str, u64)]) -> Found {
    let mut found: Found = ["a", "b", "c", "d"].map(|node| (node.to_owned(), Vec::new())).into();
    for &(node, name, cluster, member) in directories {
        found.get_mut(node).unwrap().push(MemberDirectory { name: name.into(), cluster: cluster.into(), member });
    }
    found
}

fn plan(state: &State, found: Option<&Found>) -> Vec<String> {
    let line = |(member, action)| match action {
        Action::Release(placement) => format!("{member}: {placement}"),
        Action::Recreate(placement) => format!("{member}: recreate for {placement}"),
    };
    state.plan(found).into_iter().map(line).collect()
}

const GATED: [PodState; 3] = [PodState::Gated, PodState::Gated, PodState::Gated];

#[test]
fn deleted_pods_return_to_their_nodes_without_a_scan() {
    let mut state = state(&GATED, &["c", "a", "d"]);
    state.nodes.get_mut("a").unwrap().ready = false;
    assert!(!state.needs_scan(false));
    assert_eq!(plan(&state, None), ["0: node c", "1: node a", "2: node d"]);
}

#[test]
fn only_a_member_that_votes_is_recorded() {
    let mut state = state(&[bound("d", false), bound("a", true), PodState::Gated], &["a", "b", "c", "d"]);
    state.update_record();
    assert_eq!(Vec::from_iter(state.recorded.values()), ["a", "a", "c", "d"]);
    state.members.insert("0".into(), bound("d", true));
    state.update_record();
    assert_eq!(Vec::from_iter(state.recorded.values()), ["d", "a", "c"], "the fourth was scaled away");
}

#[test]
fn a_member_without_a_record_goes_to_its_latest_directory() {
    // The upgrade from a chart without the operator has deleted the last pod already.
    let upgrade = state(&[bound("a", true), bound("b", true), PodState::Gated], &["a", "b"]);
    let scan =
        found(&[("a", "0", "x", 1), ("b", "1", "x", 2), ("c", "2", "x", 3), ("d", "2", "x", 4), ("c", "2", "old", 9)]);
    assert!(upgrade.needs_scan(false));
    assert_eq!(plan(&upgrade, Some(&scan)), ["2: node d"]);
    assert_eq!(plan(&state(&GATED, &[]), Some(&scan)), ["0: node a", "1: node b", "2: node d"]);

    let mut single = state(&[PodState::Gated], &[]);
    assert_eq!(plan(&single, Some(&found(&[("c", "0", "x", 1)]))), ["0: node c"]);
    assert_eq!(plan(&single, Some(&found(&[("c", "0", "x", 1), ("d", "0", "y", 1)]))), ["0: any node"]);
    single.nodes.retain(|name, _| name == "c");
    assert!(!single.needs_scan(false), "there is no choice");
}

#[test]
fn new_members_avoid_the_others_unless_nodes_are_too_few() {
    assert_eq!(plan(&state(&GATED, &[]), Some(&found(&[]))), ["0: any node", "1: any node", "2: any node"]);
    let mut state = state(&[bound("a", true), PodState::Absent, PodState::Gated], &["a", "b"]);
    assert_eq!(plan(&state, Some(&found(&[]))), ["2: any node except a, b"]);
    state.nodes.retain(|name, _| name.as_str() < "c");
    assert_eq!(plan(&state, Some(&found(&[]))), ["2: any node"]);
}

#[test]
fn a_member_leaves_a_cordoned_or_deleted_node_if_the_others_have_a_quorum() {
    let mut state = state(&[bound("a", true), bound("b", true), PodState::Gated], &["a", "b", "c"]);
    state.nodes.get_mut("c").unwrap().cordoned = true;
    assert_eq!(plan(&state, None), ["2: any node except a, b"]);
    state.nodes.retain(|name, _| name.as_str() < "c");
    assert!(!state.needs_scan(false));
    assert_eq!(plan(&state, None), ["2: any node except a, b"], "it waits for a free node");

    state.members.insert("2".into(), PodState::Unschedulable("any node except a, b".into()));
    assert!(plan(&state, None).is_empty());
    state.members.insert("2".into(), PodState::Unschedulable("node c".into()));
    assert_eq!(plan(&state, None), ["2: recreate for any node except a, b"]);
}

#[test]
fn without_a_quorum_a_member_waits_for_its_cordoned_node_and_then_ignores_the_cordon() {
    let mut state = state(&[PodState::Gated], &["c"]);
    state.nodes.get_mut("c").unwrap().cordoned = true;
    assert_eq!(plan(&state, None), ["0: node c"]);
    state.members.insert("0".into(), PodState::Unschedulable("node c".into()));
    state.stalled = true;
    assert_eq!(plan(&state, None), ["0: recreate for node c, although it is cordoned or tainted"]);
}

#[test]
fn a_stall_corrects_an_outdated_record() {
    let mut state = state(&[bound("a", false), bound("b", false), bound("c", false)], &["a", "b", "c"]);
    let mut scan = found(&[("a", "0", "x", 1), ("b", "1", "x", 2), ("d", "1", "x", 4), ("b", "2", "x", 5)]);
    assert!(!state.needs_scan(false) && plan(&state, Some(&scan)).is_empty());
    state.stalled = true;
    assert!(state.needs_scan(false));
    assert_eq!(plan(&state, Some(&scan)), ["1: recreate for node d", "2: recreate for node b"]);
    scan.remove("c");
    assert_eq!(plan(&state, Some(&scan)), ["1: recreate for node d"], "the recorded node was not scanned");
    state.nodes.get_mut("c").unwrap().ready = false;
    assert!(state.describe_stall(Some(&scan)).contains("2 belongs on c, which is not ready"));
}

#[test]
fn directories_are_found_on_renamed_nodes() {
    let state = state(&GATED, &["old-a", "old-b", "old-c"]);
    assert!(state.needs_scan(false));
    let scan = found(&[("d", "0", "x", 1), ("a", "1", "x", 2)]);
    assert_eq!(plan(&state, Some(&scan)), ["0: node d", "1: node a", "2: any node except a, d"]);
}

#[test]
fn a_scan_is_complete_when_every_node_has_reported_failed_or_timed_out() {
    let pod = |node: &str, at: i64, phase: &str, message: Option<&str>| -> Pod {
        let state = message.map_or(json!({}), |text| json!({"terminated": {"exitCode": 0, "message": text}}));
        let container =
            json!({"name": "scan", "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": state});
        from_value(json!({
            "metadata": {"creationTimestamp": Timestamp::from_second(at).unwrap().to_string()},
            "spec": {"nodeName": node, "containers": []},
            "status": {"phase": phase, "containerStatuses": [container]},
        }))
        .unwrap()
    };
    let pods = [
        pod("a", 0, "Succeeded", Some(r#"[{"name": "0", "cluster": "x", "member": 7}]"#)),
        pod("b", 0, "Succeeded", Some("[{")),
        pod("c", 10, "Pending", None),
    ];
    let at = |second, nodes: &[&'static str]| {
        Scans::of(pods.iter(), &BTreeSet::from_iter(nodes.iter().copied()), Timestamp::from_second(second).unwrap())
    };
    assert!(!at(99, &["a", "b", "c"]).complete);
    let done = at(100, &["a", "b", "c"]);
    assert!(done.complete && done.found.len() == 1 && done.found["a"][0].member == 7);
    let later = at(600, &["a", "b", "c", "d"]);
    assert!(!later.complete && later.found.is_empty() && later.expired.len() == 2);
    assert_eq!(later.to_start, ["a", "b", "d"]);
}

#[test]
fn the_patch_only_adds_to_what_the_pod_has() {
    let zone = json!([{"key": "zone", "operator": "Exists"}]);
    let required = |terms| {
        let selector = json!({"nodeSelectorTerms": terms});
        json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": selector}})
    };
    let pod: Pod = from_value(json!({"spec": {
        "containers": [],
        "schedulingGates": [{"name": GATE}, {"name": "other"}],
        "tolerations": [{"key": "had"}],
        "affinity": required(json!([{"matchExpressions": zone}])),
    }}))
    .unwrap();
    let patch = &release_patch(&pod, &Placement::OnCordoned("a".into()), &[])["spec"];
    let fields = json!([{"key": "metadata.name", "operator": "In", "values": ["a"]}]);
    assert_eq!(patch["affinity"], required(json!([{"matchExpressions": zone, "matchFields": fields}])));
    assert_eq!(patch["schedulingGates"], json!([{"name": "other"}]));
    assert_eq!(
        [&patch["tolerations"][0]["key"], &patch["tolerations"][1]["key"]],
        ["had", "node.kubernetes.io/unschedulable"]
    );
    assert!(release_patch(&pod, &Placement::AnyExcept(BTreeSet::new()), &[])["spec"].get("affinity").is_none());
}

#[test]
fn a_rebooting_node_is_not_cordoned_but_one_with_a_foreign_taint_is() {
    let spec =
        from_value(json!({"containers": [], "tolerations": [{"key": "control-plane", "operator": "Exists"}]})).unwrap();
    let cordoned = |key| {
        node_state(&from_value(json!({"spec": {"taints": [{"key": key, "effect": "NoSchedule"}]}})).unwrap(), &spec)
            .cordoned
    };
    assert_eq!(["node.kubernetes.io/unreachable", "control-plane", "gpu"].map(cordoned), [false, false, true]);
}
