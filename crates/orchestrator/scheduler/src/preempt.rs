//! Preemption: picks the fewest, lowest-priority pods to delete so that a pod fits.
//!
//! Pods that are already terminating free their resources at no cost, so a pod that waits for them keeps waiting. No state is
//! kept between a victim's deletion and its exit.

use std::cmp::Reverse;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use crate::filter;
use crate::neighbours::Neighbours;
use crate::snapshot::{NodeInfo, Snapshot, priority, requests};
use crate::volumes::{self, Claims};

/// A node on which preemption would make the pod fit.
#[derive(Debug)]
pub(crate) struct Preemption {
    pub(crate) node: String,
    /// The pods to delete that are not terminating yet, highest priority first.
    pub(crate) victims: Vec<Arc<Pod>>,
}

/// The cheapest node: lowest-priority victims, then fewest victims, then the previously nominated node.
pub(crate) fn preemption(snapshot: &Snapshot, pod: &Pod, claims: &Claims) -> Option<Preemption> {
    let mut others = snapshot.nodes.values().flat_map(|facts| &facts.pods);
    if !preempts(pod) || !others.any(|other| priority(other) < priority(pod)) {
        return None;
    }
    let named_before = pod.status.as_ref().and_then(|status| status.nominated_node_name.as_deref());
    let mut trial = snapshot.clone();
    let candidates = snapshot.nodes.iter().filter_map(|(node, facts)| {
        let victims = victims(&mut trial, node, pod, claims);
        // Undo the trial before evaluating the next node.
        trial.nodes.insert(node.clone(), facts.clone());
        victims.map(|victims| Preemption { node: node.clone(), victims })
    });
    candidates.min_by_key(|preemption| {
        let most_important = preemption.victims.first().map(|victim| priority(victim));
        (most_important, preemption.victims.len(), named_before != Some(preemption.node.as_str()))
    })
}

fn preempts(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.preemption_policy.as_deref()) != Some("Never")
}

/// Removes all lower-priority pods from the node, then adds back those that still fit: highest priority first, then smallest
/// first, to minimize the number of victims.
fn victims(trial: &mut Snapshot, node: &str, pod: &Pod, claims: &Claims) -> Option<Vec<Arc<Pod>>> {
    let facts = trial.nodes.get_mut(node)?;
    let lesser = |other: &&Arc<Pod>| priority(other) < priority(pod);
    let mut lesser: Vec<Arc<Pod>> = facts.pods.iter().filter(lesser).cloned().collect();
    for other in &lesser {
        facts.remove(other);
    }
    lesser.sort_by_cached_key(|other| (Reverse(priority(other)), share(other, facts), other.creation_timestamp()));
    if lesser.is_empty() || !fits(trial, node, pod, claims) {
        return None;
    }
    lesser.retain(|other| other.metadata.deletion_timestamp.is_none());
    lesser.retain(|other| {
        change(trial, node, |facts| facts.add(other));
        let must_go = !fits(trial, node, pod, claims);
        if must_go {
            change(trial, node, |facts| facts.remove(other));
        }
        must_go
    });
    Some(lesser)
}

fn change(trial: &mut Snapshot, node: &str, how: impl FnOnce(&mut NodeInfo)) {
    if let Some(facts) = trial.nodes.get_mut(node) {
        how(facts);
    }
}

/// The largest part of the node that the pod has of anything, in thousandths.
fn share(pod: &Pod, facts: &NodeInfo) -> i128 {
    let shares = requests(pod).into_iter().map(|(name, amount)| amount * 1000 / facts.allocatable(&name).max(1));
    shares.max().unwrap_or(0)
}

/// Runs the cheapest checks first.
fn fits(trial: &Snapshot, node: &str, pod: &Pod, claims: &Claims) -> bool {
    let Some(facts) = trial.nodes.get(node) else { return false };
    filter::rejects(pod, facts)
        .or_else(|| volumes::rejects(trial, pod, claims, facts))
        .or_else(|| Neighbours::of(trial, pod).rejects(&facts.node))
        .is_none()
}

#[cfg(test)]
#[path = "preempt_tests.rs"]
mod tests;
