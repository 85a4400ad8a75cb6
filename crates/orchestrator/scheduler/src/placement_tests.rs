//! Whole decisions where there are several nodes: ports, siblings, and what storage allows.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::decide::{Decision, decide};
use crate::given::{THREE, cluster, on, pod};
use crate::snapshot::{Snapshot, requests};

fn object<K: DeserializeOwned>(manifest: Value) -> Arc<K> {
    Arc::new(serde_json::from_value(manifest).unwrap())
}

/// The node, or words of the sentence why there is none.
#[track_caller]
fn check(snapshot: &Snapshot, pod: &Pod, expect: &str) {
    match decide(snapshot, pod) {
        Decision::Bind(node) | Decision::SelectNode { node, .. } => assert_eq!(node, expect),
        Decision::Unschedulable(why) | Decision::Preempt { why, .. } => {
            assert!(expect.len() > 1 && why.contains(expect), "{why}")
        }
    }
}

fn user(claim: &str) -> Pod {
    pod(claim, "db", &json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]}))
}

/// With the claims `old`, which is bound, and `new`, which waits for its pod.
fn with_claims(mut snapshot: Snapshot) -> Snapshot {
    let class = json!({"metadata": {"name": "late"}, "provisioner": "d", "volumeBindingMode": "WaitForFirstConsumer"});
    snapshot.classes.insert("late".into(), object(class));
    for (name, volume, phase) in [("old", "pv", "Bound"), ("new", "", "Pending")] {
        let claim = json!({"status": {"phase": phase}, "spec": {"storageClassName": "late", "volumeName": volume,
            "accessModes": ["ReadWriteOnce", "ReadOnlyMany"], "resources": {"requests": {"storage": "2Gi"}}}});
        snapshot.claims.insert(("default".into(), name.into()), object(claim));
    }
    snapshot.volumes.insert("pv".into(), object(json!({"spec": {"csi": {"driver": "d", "volumeHandle": "1"}}})));
    snapshot
}

#[test]
fn a_pod_goes_where_its_volume_was_made_for() {
    for node in ["a", "b", "c"] {
        let mut snapshot = with_claims(cluster(&THREE, &[]));
        let claim = Arc::make_mut(snapshot.claims.get_mut(&("default".into(), "old".into())).unwrap());
        claim.metadata.annotations = Some([(crate::volumes::SELECTED_NODE.to_owned(), node.to_owned())].into());
        check(&snapshot, &user("old"), node);
    }
}

#[test]
fn a_node_has_no_more_volumes_than_their_driver_allows() {
    let mut snapshot = with_claims(cluster(&THREE[..1], &[on("a", user("old"))]));
    for (driver, count, expect) in [("d", 2, "a"), ("other", 1, "a"), ("d", 1, "exceed max volume count")] {
        let limit = json!({"spec": {"drivers": [{"name": driver, "nodeID": "a", "allocatable": {"count": count}}]}});
        snapshot.csi_nodes.insert("a".into(), object(limit));
        check(&snapshot, &user("new"), expect);
        check(&snapshot, &user("old"), "a");
    }
}

#[test]
fn a_volume_is_made_where_there_is_room() {
    let mut snapshot = with_claims(cluster(&THREE, &[]));
    snapshot.drivers.insert("d".into(), object(json!({"spec": {"storageCapacity": true}})));
    for (class, zone, largest) in [("late", "east", "1Gi"), ("other", "east", "9Gi"), ("late", "west", "2Gi")] {
        check(&snapshot, &user("new"), "3 node(s) did not have enough free storage");
        snapshot.capacities.push(object(json!({"storageClassName": class, "capacity": "9Gi",
            "maximumVolumeSize": largest, "nodeTopology": {"matchLabels": {"zone": zone}}})));
    }
    check(&snapshot, &user("new"), "c");
}

#[test]
fn a_pod_joins_who_has_its_volume_and_waits_for_one_that_is_not_seen() {
    let mut snapshot = with_claims(cluster(&THREE, &[on("b", user("old"))]));
    check(&snapshot, &user("old"), "b");
    snapshot.volumes.clear();
    check(&snapshot, &user("old"), "is not seen yet");
}

#[test]
fn a_port_of_a_node_is_given_once() {
    let listening = |port: Value| pod("p", "web", &json!({"containers": [{"name": "c", "ports": [port]}]}));
    let snapshot = cluster(&THREE[..1], &[on("a", listening(json!({"hostPort": 80, "hostIP": "10.0.0.1"})))]);
    check(&snapshot, &listening(json!({"hostPort": 80})), "didn't have free ports");
    check(&snapshot, &listening(json!({"hostPort": 80, "protocol": "UDP"})), "a");
    check(&snapshot, &listening(json!({"hostPort": 80, "hostIP": "10.0.0.2"})), "a");
    check(&snapshot, &listening(json!({"containerPort": 80})), "a");
}

#[test]
fn replicas_part_although_one_node_is_emptier() {
    let mut replica = pod("r", "web", &json!({}));
    replica.metadata.owner_references = serde_json::from_value(json!([{"uid": "set", "controller": true}])).unwrap();
    let large = pod("l", "db", &json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "2"}}}]}));
    check(&cluster(&THREE[..2], &[on("a", replica.clone()), on("b", large)]), &replica, "b");
}

#[test]
fn a_sidecar_counts_beside_what_starts_after_it() {
    let asks = |cpu, policy: Option<&str>| json!({"restartPolicy": policy, "resources": {"requests": {"cpu": cpu}}});
    for (init, expect) in [("1", 3000), ("4", 5000)] {
        let first = [asks("1", Some("Always")), asks(init, None)];
        let pod = pod("p", "web", &json!({"initContainers": first, "containers": [asks("2", None)]}));
        assert_eq!(requests(&pod)["cpu"], expect);
    }
}
