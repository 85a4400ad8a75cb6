//! The scheduling decision for one pod: a node, or the reason why none fits.

use std::cmp::Reverse;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use crate::affinity;
use crate::filter;
use crate::neighbours::Neighbours;
use crate::preempt::{self, Preemption};
use crate::reason::Rejections;
use crate::snapshot::{NodeInfo, Snapshot, requests};
use crate::storage;
use crate::volumes::{self, Claims};

/// What to do with a pod.
#[derive(Debug, PartialEq)]
pub(crate) enum Decision {
    /// Bind it to this node.
    Bind(String),
    /// Its claims wait for a consumer: tell the provisioner this node; the pod is bound once they are.
    SelectNode {
        /// The node.
        node: String,
        /// The claims, as (namespace, name), that do not name it yet.
        claims: Vec<(String, String)>,
    },
    /// Nominate this node; the pod is bound once the preempted pods are gone.
    Preempt {
        /// The node.
        node: String,
        /// The pods to delete. Others may already be terminating.
        victims: Vec<Arc<Pod>>,
        /// Why it has no node yet.
        why: String,
    },
    /// Nothing fits, and this is why.
    Unschedulable(String),
}

/// Decides. The same snapshot and pod always give the same answer.
pub(crate) fn decide(snapshot: &Snapshot, pod: &Pod) -> Decision {
    let claims = volumes::claims(snapshot, pod);
    if let Some(blocker) = claims.blocker {
        return Decision::Unschedulable(blocker);
    }
    if let Some(claim) = volumes::taken_by_another_pod(snapshot, pod) {
        let why = format!("persistentvolumeclaim \"{claim}\" has access mode ReadWriteOncePod and another pod uses it");
        return Decision::Unschedulable(why);
    }
    match choose(snapshot, pod, &claims) {
        Ok(node) if claims.waiting.is_empty() => Decision::Bind(node),
        Ok(node) => {
            let untold = claims.waiting.into_iter().filter(|(_, _, chosen)| chosen.as_ref() != Some(&node));
            let claims = untold.map(|(namespace, name, _)| (namespace, name)).collect();
            Decision::SelectNode { node, claims }
        }
        Err(rejections) => match preempt::preemption(snapshot, pod, &claims) {
            Some(Preemption { node, victims }) => {
                let why = rejections.with_remedy(&format!("preempting lower-priority pods on node {node}"));
                Decision::Preempt { node, victims, why }
            }
            None => Decision::Unschedulable(rejections.sentence()),
        },
    }
}

/// The best node that nothing rejects. A node chosen before for a claim is kept while it fits.
fn choose(snapshot: &Snapshot, pod: &Pod, claims: &Claims) -> Result<String, Rejections> {
    let neighbours = Neighbours::of(snapshot, pod);
    let mut rejections = Rejections::default();
    let mut fitting: Vec<(&String, &NodeInfo)> = Vec::new();
    for (name, facts) in &snapshot.nodes {
        let reason = filter::rejects(pod, facts)
            .or_else(|| volumes::rejects(snapshot, pod, claims, facts))
            .or_else(|| neighbours.rejects(&facts.node));
        match reason {
            Some(reason) => rejections.add(reason),
            None => fitting.push((name, facts)),
        }
    }
    let chosen_before = |name: &String| {
        claims.made_for.contains(name) || claims.waiting.iter().any(|(_, _, chosen)| chosen.as_ref() == Some(name))
    };
    if let Some((name, _)) = fitting.iter().find(|(name, _)| chosen_before(name)) {
        return Ok((*name).clone());
    }
    let best =
        fitting.into_iter().max_by_key(|(name, facts)| (score(snapshot, pod, &neighbours, facts), tie(pod, name)));
    best.map(|(name, _)| name.clone()).ok_or(rejections)
}

/// A node's score for a pod. Fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Score {
    /// The pod's single-node volumes that are already in use there.
    held: usize,
    /// Untolerated PreferNoSchedule taints.
    discouraged: Reverse<usize>,
    /// The weights of the preferences that are met.
    preferred: i64,
    /// Nearby pods that it should be spread away from.
    crowd: Reverse<i64>,
    /// Pods with the same controller, so that one node failure does not take them all.
    siblings: Reverse<usize>,
    /// What is left of what the pod asks for, in thousandths, less the pods that are there.
    free: i128,
}

fn score(snapshot: &Snapshot, pod: &Pod, neighbours: &Neighbours<'_>, facts: &NodeInfo) -> Score {
    let mut wanted = requests(pod);
    for resource in ["cpu", "memory"] {
        wanted.entry(resource.to_owned()).or_default();
    }
    let free = wanted.iter().map(|(name, amount)| {
        let offered = facts.allocatable(name);
        let used = facts.requested.get(name).copied().unwrap_or(0) + amount;
        if offered > 0 { (offered - used).max(0) * 1000 / offered } else { 0 }
    });
    Score {
        held: storage::held(snapshot, pod, facts),
        discouraged: Reverse(filter::discouraging(pod, &facts.node)),
        preferred: affinity::preference(pod, &facts.node) + neighbours.preference(&facts.node),
        crowd: Reverse(neighbours.crowd(&facts.node)),
        siblings: Reverse(siblings(pod, facts)),
        free: free.sum::<i128>() - facts.pods.len() as i128,
    }
}

fn siblings(pod: &Pod, facts: &NodeInfo) -> usize {
    let Some(maker) = pod.owner_references().iter().find(|owner| owner.controller == Some(true)) else { return 0 };
    let staying = facts.pods.iter().filter(|other| other.metadata.deletion_timestamp.is_none());
    staying.filter(|other| other.owner_references().iter().any(|owner| owner.uid == maker.uid)).count()
}

/// Breaks ties in an order that differs from pod to pod, to spread the load.
fn tie(pod: &Pod, node: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (pod.uid(), node).hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use k8s_openapi::api::core::v1::Node;
    use serde_json::json;

    use super::*;

    fn node(name: &str, cpu: &str) -> Arc<Node> {
        let value = json!({
            "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
            "status": {
                "allocatable": {"cpu": cpu, "memory": "4Gi", "pods": "10"},
                "conditions": [{"type": "Ready", "status": "True"}],
            },
        });
        Arc::new(serde_json::from_value(value).unwrap())
    }

    fn pod(spec: serde_json::Value) -> Pod {
        let value = json!({"metadata": {"name": "p", "namespace": "default", "uid": "u"}, "spec": spec});
        serde_json::from_value(value).unwrap()
    }

    fn wants(cpu: &str) -> Pod {
        pod(json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]}))
    }

    fn snapshot(nodes: &[Arc<Node>]) -> Snapshot {
        Snapshot::new(nodes.to_vec(), &[], &BTreeMap::new())
    }

    #[test]
    fn a_pod_goes_where_it_fits() {
        let snapshot = snapshot(&[node("small", "1"), node("large", "4")]);
        assert_eq!(decide(&snapshot, &wants("2")), Decision::Bind("large".into()));
    }

    #[test]
    fn why_not_is_one_sentence() {
        let snapshot = snapshot(&[node("a", "1"), node("b", "1")]);
        let why = "0/2 nodes are available: 2 Insufficient cpu; lower the pod's requests, delete pods, or add a node";
        assert_eq!(decide(&snapshot, &wants("2")), Decision::Unschedulable(why.into()));
        let Decision::Unschedulable(why) = decide(&Snapshot::default(), &wants("1")) else {
            panic!("there is no node")
        };
        assert!(why.contains("no node has registered"));
    }

    #[test]
    fn pods_that_are_there_count() {
        let mut running = wants("3");
        running.spec.as_mut().unwrap().node_name = Some("a".into());
        let nodes = vec![node("a", "4"), node("b", "4")];
        let snapshot = Snapshot::new(nodes, &[Arc::new(running)], &BTreeMap::new());
        assert_eq!(decide(&snapshot, &wants("2")), Decision::Bind("b".into()));
    }

    #[test]
    fn a_missing_claim_is_named() {
        let pod = pod(json!({
            "containers": [{"name": "c"}],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "gone"}}],
        }));
        let Decision::Unschedulable(why) = decide(&snapshot(&[node("a", "1")]), &pod) else {
            panic!("it has no claim")
        };
        assert!(why.contains("\"gone\" not found"), "{why}");
    }

    /// Two nodes, and a claim `d` whose class makes volumes where `allowed` says, once a pod uses it.
    fn late(provisioner: &str, allowed: serde_json::Value) -> Snapshot {
        let mut snapshot = snapshot(&[node("a", "1"), node("b", "1")]);
        let claim = json!({"metadata": {"name": "d", "namespace": "default"}, "spec": {"storageClassName": "late"}});
        let class = json!({
            "metadata": {"name": "late"}, "provisioner": provisioner, "volumeBindingMode": "WaitForFirstConsumer",
            "allowedTopologies": allowed,
        });
        snapshot.claims.insert(("default".into(), "d".into()), Arc::new(serde_json::from_value(claim).unwrap()));
        snapshot.classes.insert("late".into(), Arc::new(serde_json::from_value(class).unwrap()));
        snapshot
    }

    /// Adds a volume that can be used on one node only.
    fn add_local(snapshot: &mut Snapshot, node: &str) {
        let here = json!([{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]);
        let volume = json!({"metadata": {"name": "local"}, "spec": {
            "storageClassName": "late",
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": here}]}},
        }});
        snapshot.volumes.insert("local".into(), Arc::new(serde_json::from_value(volume).unwrap()));
    }

    fn uses_the_claim() -> Pod {
        let volume = |name: &str| json!({"name": name, "persistentVolumeClaim": {"claimName": "d"}});
        pod(json!({"containers": [{"name": "c"}], "volumes": [volume("v"), volume("again")]}))
    }

    fn selected(node: &str) -> Decision {
        Decision::SelectNode { node: node.into(), claims: vec![("default".into(), "d".into())] }
    }

    fn no_volumes() -> Decision {
        let why = "0/2 nodes are available: 2 node(s) didn't find available persistent volumes to bind; add a volume, or \
                   a class that provisions volumes there";
        Decision::Unschedulable(why.into())
    }

    #[test]
    fn a_claim_that_waits_for_its_consumer_gets_a_node_that_its_class_allows() {
        let only = |node: &str| {
            let host = json!({"key": "kubernetes.io/hostname", "values": ["elsewhere", node]});
            let nowhere = json!({"key": "zone", "values": ["a"]});
            json!([{}, {"matchLabelExpressions": [host, nowhere]}, {"matchLabelExpressions": [host]}])
        };
        assert!(matches!(decide(&late("p", json!([])), &uses_the_claim()), Decision::SelectNode { .. }));
        assert_eq!(decide(&late("p", only("a")), &uses_the_claim()), selected("a"));
        assert_eq!(decide(&late("p", only("b")), &uses_the_claim()), selected("b"));
        assert_eq!(decide(&late("p", only("c")), &uses_the_claim()), no_volumes());
        assert_eq!(decide(&late("p", json!([{}])), &uses_the_claim()), no_volumes());
    }

    #[test]
    fn a_claim_that_waits_for_its_consumer_gets_a_node_with_a_volume() {
        let by_hand = "kubernetes.io/no-provisioner";
        assert_eq!(decide(&late(by_hand, json!([])), &uses_the_claim()), no_volumes());
        for node in ["a", "b"] {
            // What exists is used wherever it is; the class only says where more may be made.
            for (provisioner, allowed) in [(by_hand, json!([])), ("p", json!([{}]))] {
                let mut snapshot = late(provisioner, allowed);
                add_local(&mut snapshot, node);
                assert_eq!(decide(&snapshot, &uses_the_claim()), selected(node));
            }
        }
    }

    #[test]
    fn a_pod_goes_where_its_volume_can_be_used() {
        let nowhere = "0/2 nodes are available: 2 node(s) had volume node affinity conflict; let the pod run where its \
                       volume is";
        let cases = [
            ("a", Decision::Bind("a".into())),
            ("b", Decision::Bind("b".into())),
            ("c", Decision::Unschedulable(nowhere.into())),
        ];
        for (node, expected) in cases {
            let mut snapshot = late("p", json!([]));
            add_local(&mut snapshot, node);
            let bound = json!({"metadata": {"name": "d", "namespace": "default"}, "status": {"phase": "Bound"},
                "spec": {"storageClassName": "late", "volumeName": "local"}});
            snapshot.claims.insert(("default".into(), "d".into()), Arc::new(serde_json::from_value(bound).unwrap()));
            assert_eq!(decide(&snapshot, &uses_the_claim()), expected);
        }
    }
}
