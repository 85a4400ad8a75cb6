//! Pod affinity and anti-affinity, both required and preferred.
//!
//! A domain is the set of nodes that have the same value for a term's topology key.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Affinity, Node, Pod, PodAffinityTerm};
use kube::ResourceExt;

use crate::reason::Reason;
use crate::selector::{is_same, means, selects};
use crate::snapshot::Snapshot;
use crate::spread::Spread;

/// A topology key and one of its values.
type Domain<'a> = (&'a str, &'a str);

/// A pod's affinity constraints, computed once for all nodes.
pub(crate) struct Neighbours<'a> {
    /// The topology keys of its required affinity terms.
    near: Vec<&'a str>,
    /// The domains that have pods matching those terms.
    company: BTreeSet<Domain<'a>>,
    /// It is the first of a set of pods with affinity to each other.
    first: bool,
    /// Domains excluded by its anti-affinity.
    avoided: BTreeSet<Domain<'a>>,
    /// Domains excluded by other pods' anti-affinity.
    avoiding: BTreeSet<Domain<'a>>,
    /// Preferred terms: weight and matching domains.
    liked: Vec<(i64, BTreeSet<Domain<'a>>)>,
    spread: Spread<'a>,
}

impl<'a> Neighbours<'a> {
    /// Looks at every pod that has a node.
    pub(crate) fn of(snapshot: &'a Snapshot, pod: &'a Pod) -> Self {
        let terms = near(pod);
        let meets_all = |other: &Pod| terms.iter().all(|term| is_meant(snapshot, pod, term, other));
        let mut company = BTreeSet::new();
        if !terms.is_empty() {
            for (node, _) in residents(snapshot).filter(|(_, other)| meets_all(other)) {
                company.extend(terms.iter().filter_map(|term| domain(&term.topology_key, node)));
            }
        }
        let mut avoiding = BTreeSet::new();
        for (node, other) in residents(snapshot) {
            let terms = away(other).iter().filter(|term| is_meant(snapshot, other, term, pod));
            avoiding.extend(terms.filter_map(|term| domain(&term.topology_key, node)));
        }
        let places = |term: &'a PodAffinityTerm| -> BTreeSet<Domain<'a>> {
            let meant = residents(snapshot).filter(|(_, other)| is_meant(snapshot, pod, term, other));
            meant.filter_map(|(node, _)| domain(&term.topology_key, node)).collect()
        };
        Self {
            near: terms.iter().map(|term| term.topology_key.as_str()).collect(),
            first: company.is_empty() && meets_all(pod),
            company,
            avoided: away(pod).iter().flat_map(places).collect(),
            avoiding,
            liked: preferred(pod).into_iter().map(|(weight, term)| (weight, places(term))).collect(),
            spread: Spread::of(snapshot, pod),
        }
    }

    /// Why the pod cannot be on this node because of where others are.
    pub(crate) fn rejects(&self, node: &Node) -> Option<Reason> {
        let has_company = |key: &&str| domain(key, node).is_some_and(|here| self.first || self.company.contains(&here));
        if !self.near.iter().all(has_company) {
            return Some(Reason::PodAffinity);
        }
        if self.avoided.iter().any(|there| is_in(node, there)) {
            return Some(Reason::Avoided);
        }
        if self.avoiding.iter().any(|there| is_in(node, there)) {
            return Some(Reason::Avoids);
        }
        self.spread.rejects(node)
    }

    /// The weights of the preferences that the node meets; those for staying away count against it.
    pub(crate) fn preference(&self, node: &Node) -> i64 {
        let met = self.liked.iter().filter(|(_, places)| places.iter().any(|there| is_in(node, there)));
        met.map(|(weight, _)| weight).sum()
    }

    /// The node's scoring penalty from the pod's topology spread constraints.
    pub(crate) fn crowd(&self, node: &Node) -> i64 {
        self.spread.crowd(node)
    }
}

/// Every pod that has a node, with it.
fn residents(snapshot: &Snapshot) -> impl Iterator<Item = (&Node, &Pod)> {
    snapshot.nodes.values().flat_map(|facts| facts.pods.iter().map(move |pod| (facts.node.as_ref(), pod.as_ref())))
}

fn domain<'a>(key: &'a str, node: &'a Node) -> Option<Domain<'a>> {
    node.labels().get(key).map(|value| (key, value.as_str()))
}

fn is_in(node: &Node, (key, value): &Domain<'_>) -> bool {
    node.labels().get(*key).is_some_and(|has| has == value)
}

fn affinity(pod: &Pod) -> Option<&Affinity> {
    pod.spec.as_ref()?.affinity.as_ref()
}

fn near(pod: &Pod) -> &[PodAffinityTerm] {
    let affinity = affinity(pod).and_then(|affinity| affinity.pod_affinity.as_ref());
    let required = affinity.and_then(|a| a.required_during_scheduling_ignored_during_execution.as_deref());
    required.unwrap_or_default()
}

fn away(pod: &Pod) -> &[PodAffinityTerm] {
    let affinity = affinity(pod).and_then(|affinity| affinity.pod_anti_affinity.as_ref());
    let required = affinity.and_then(|a| a.required_during_scheduling_ignored_during_execution.as_deref());
    required.unwrap_or_default()
}

fn preferred(pod: &Pod) -> Vec<(i64, &PodAffinityTerm)> {
    let near = affinity(pod).and_then(|affinity| affinity.pod_affinity.as_ref());
    let near = near.and_then(|a| a.preferred_during_scheduling_ignored_during_execution.as_ref());
    let away = affinity(pod).and_then(|affinity| affinity.pod_anti_affinity.as_ref());
    let away = away.and_then(|a| a.preferred_during_scheduling_ignored_during_execution.as_ref());
    let near = near.into_iter().flatten().map(|one| (i64::from(one.weight), &one.pod_affinity_term));
    let away = away.into_iter().flatten().map(|one| (-i64::from(one.weight), &one.pod_affinity_term));
    near.chain(away).collect()
}

/// Whether a term of `owner` matches `other`.
fn is_meant(snapshot: &Snapshot, owner: &Pod, term: &PodAffinityTerm, other: &Pod) -> bool {
    is_in_scope(snapshot, owner, term, other)
        && means(term.label_selector.as_ref(), term.match_label_keys.as_ref(), owner, other)
        && !term.mismatch_label_keys.iter().flatten().any(|key| is_same(key, owner, other))
}

/// Namespaces are named, selected, or else the owner's own.
fn is_in_scope(snapshot: &Snapshot, owner: &Pod, term: &PodAffinityTerm, other: &Pod) -> bool {
    let named = term.namespaces.as_deref().unwrap_or_default();
    if named.is_empty() && term.namespace_selector.is_none() {
        return owner.metadata.namespace == other.metadata.namespace;
    }
    let Some(namespace) = &other.metadata.namespace else { return false };
    let selected = term.namespace_selector.as_ref().zip(snapshot.namespaces.get(namespace));
    named.contains(namespace) || selected.is_some_and(|(selector, found)| selects(selector, found.labels()))
}

#[cfg(test)]
#[path = "neighbours_tests.rs"]
mod tests;
