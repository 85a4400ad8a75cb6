//! Topology spread constraints: keep pods evenly distributed over nodes, zones or other label domains.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, Pod, TopologySpreadConstraint};
use kube::ResourceExt;

use crate::affinity;
use crate::filter;
use crate::reason::Reason;
use crate::selector::means;
use crate::snapshot::{NodeInfo, Snapshot};

/// A pod's constraints, with the pods that count for each.
pub(crate) struct Spread<'a> {
    divisions: Vec<Division<'a>>,
}

/// One constraint.
struct Division<'a> {
    constraint: &'a TopologySpreadConstraint,
    /// Pods that count, by value of the topology key.
    counts: BTreeMap<&'a str, i64>,
    /// 1 if the pod itself will count, else 0.
    own: i64,
}

impl<'a> Spread<'a> {
    /// Counts the pods that are there.
    pub(crate) fn of(snapshot: &'a Snapshot, pod: &'a Pod) -> Self {
        let constraints = pod.spec.iter().flat_map(|spec| spec.topology_spread_constraints.iter().flatten());
        Self { divisions: constraints.map(|constraint| Division::of(snapshot, pod, constraint)).collect() }
    }

    /// Why the pod cannot be on this node: a constraint would be violated.
    pub(crate) fn rejects(&self, node: &Node) -> Option<Reason> {
        self.divisions.iter().filter(|division| division.is_strict()).find_map(|division| division.rejects(node))
    }

    /// The number of matching pods in this node's domains, as a scoring penalty.
    pub(crate) fn crowd(&self, node: &Node) -> i64 {
        self.divisions.iter().filter(|division| !division.is_strict()).map(|division| division.crowd(node)).sum()
    }
}

impl<'a> Division<'a> {
    fn of(snapshot: &'a Snapshot, pod: &'a Pod, constraint: &'a TopologySpreadConstraint) -> Self {
        let counts_for = |other: &Pod| {
            other.metadata.namespace == pod.metadata.namespace
                && other.metadata.deletion_timestamp.is_none()
                && means(constraint.label_selector.as_ref(), constraint.match_label_keys.as_ref(), pod, other)
        };
        let mut counts: BTreeMap<&str, i64> = BTreeMap::new();
        for facts in snapshot.nodes.values().filter(|facts| is_open(constraint, pod, facts)) {
            if let Some(value) = facts.node.labels().get(&constraint.topology_key) {
                let there = facts.pods.iter().filter(|other| counts_for(other)).count();
                *counts.entry(value.as_str()).or_default() += there as i64;
            }
        }
        Self { constraint, counts, own: i64::from(counts_for(pod)) }
    }

    fn is_strict(&self) -> bool {
        self.constraint.when_unsatisfiable == "DoNotSchedule"
    }

    fn rejects(&self, node: &Node) -> Option<Reason> {
        let Some(here) = self.count(node) else { return Some(Reason::NoDomain) };
        (here + self.own - self.least() > i64::from(self.constraint.max_skew)).then_some(Reason::Crowded)
    }

    /// A node outside every domain is the last choice.
    fn crowd(&self, node: &Node) -> i64 {
        self.count(node).unwrap_or_else(|| self.counts.values().max().map_or(0, |most| most + 1))
    }

    fn count(&self, node: &Node) -> Option<i64> {
        let value = node.labels().get(&self.constraint.topology_key)?;
        Some(self.counts.get(value.as_str()).copied().unwrap_or(0))
    }

    /// The emptiest domain; with fewer domains than asked for, those that are missing are the emptiest.
    fn least(&self) -> i64 {
        let wanted = self.constraint.min_domains.unwrap_or(1);
        if (self.counts.len() as i64) < i64::from(wanted) {
            return 0;
        }
        self.counts.values().copied().min().unwrap_or(0)
    }
}

/// Whether a node's domain takes part: by default if the pod's selector and affinity allow the node, whatever its taints.
fn is_open(constraint: &TopologySpreadConstraint, pod: &Pod, facts: &NodeInfo) -> bool {
    let any_labels = constraint.node_affinity_policy.as_deref() == Some("Ignore");
    let any_taints = constraint.node_taints_policy.as_deref() != Some("Honor");
    (any_labels || affinity::satisfied(pod, &facts.node))
        && (any_taints || filter::untolerated(pod, &facts.node).is_none())
}

#[cfg(test)]
#[path = "spread_tests.rs"]
mod tests;
