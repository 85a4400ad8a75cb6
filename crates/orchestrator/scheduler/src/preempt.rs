//! Preemption: which less important pods must go so that a pod finds room; as few, and as unimportant, as can be.
//!
//! Pods that are going already make room for nothing, so whoever waits for them is told to wait on. Nothing is remembered
//! between the deletion of pods and their end.

use std::cmp::Reverse;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use crate::filter;
use crate::neighbours::Neighbours;
use crate::snapshot::{NodeFacts, Snapshot, priority, requests};
use crate::volumes::{self, Claims};

/// Where room can be made.
#[derive(Debug)]
pub(crate) struct Room {
    pub(crate) node: String,
    /// The pods that must go and are not going yet, the most important one first.
    pub(crate) victims: Vec<Arc<Pod>>,
}

/// The node where it costs least: the least important victims, then the fewest; of equals, the one named before.
pub(crate) fn room(snapshot: &Snapshot, pod: &Pod, claims: &Claims) -> Option<Room> {
    let mut others = snapshot.nodes.values().flat_map(|facts| &facts.pods);
    if !preempts(pod) || !others.any(|other| priority(other) < priority(pod)) {
        return None;
    }
    let named_before = pod.status.as_ref().and_then(|status| status.nominated_node_name.as_deref());
    let mut trial = snapshot.clone();
    let rooms = snapshot.nodes.iter().filter_map(|(node, facts)| {
        let victims = victims(&mut trial, node, pod, claims);
        // Whatever was tried there, the next node is looked at in the cluster as it is.
        trial.nodes.insert(node.clone(), facts.clone());
        victims.map(|victims| Room { node: node.clone(), victims })
    });
    rooms.min_by_key(|room| {
        let most_important = room.victims.first().map(|victim| priority(victim));
        (most_important, room.victims.len(), named_before != Some(room.node.as_str()))
    })
}

fn preempts(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.preemption_policy.as_deref()) != Some("Never")
}

/// Takes every less important pod off the node, and gives back those that fit beside the pod: the important ones first,
/// of equals the small ones first, so that few must go.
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

fn change(trial: &mut Snapshot, node: &str, how: impl FnOnce(&mut NodeFacts)) {
    if let Some(facts) = trial.nodes.get_mut(node) {
        how(facts);
    }
}

/// The largest part of the node that the pod has of anything, in thousandths.
fn share(pod: &Pod, facts: &NodeFacts) -> i128 {
    let shares = requests(pod).into_iter().map(|(name, amount)| amount * 1000 / facts.allocatable(&name).max(1));
    shares.max().unwrap_or(0)
}

/// What is cheap to know is asked first.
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
