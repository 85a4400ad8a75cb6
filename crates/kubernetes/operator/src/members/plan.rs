//! Decides where each metadata member runs. No I/O.
//!
//! A member's *home* is the node with its directory. A member that starts elsewhere joins as a new one if the others have a
//! quorum, and otherwise waits; it never votes with an outdated directory. So a wrong placement costs time, not data.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::scan::{Found, MemberDirectory};

/// A node, as a place for a member.
#[derive(Clone, Copy, Debug)]
pub(super) struct NodeState {
    pub(super) ready: bool,
    /// It matches `meta.nodeSelector`.
    pub(super) selected: bool,
    /// It is cordoned, or has a lasting taint that members do not tolerate.
    pub(super) cordoned: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PodState {
    /// There is no pod, or the scheduler has not tried it yet.
    Absent,
    Gated,
    /// No node fits the placement that it was given.
    Unschedulable(String),
    /// `ready` implies that the member votes: that is its startup probe.
    Bound {
        node: String,
        ready: bool,
        terminating: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Placement {
    On(String),
    /// On this node, tolerating its taints.
    OnCordoned(String),
    AnyExcept(BTreeSet<String>),
}

impl fmt::Display for Placement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::On(node) => write!(f, "node {node}"),
            Self::OnCordoned(node) => write!(f, "node {node}, although it is cordoned or tainted"),
            Self::AnyExcept(nodes) if nodes.is_empty() => write!(f, "any node"),
            Self::AnyExcept(nodes) => write!(f, "any node except {}", Vec::from_iter(nodes.clone()).join(", ")),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Remove the pod's gate.
    Release(Placement),
    /// Delete the pod: the affinity of a released pod cannot be changed.
    Recreate(Placement),
}

#[derive(Clone, Debug)]
pub(super) struct State {
    /// By pod name; one entry for each replica.
    pub(super) members: BTreeMap<String, PodState>,
    pub(super) nodes: BTreeMap<String, NodeState>,
    /// The node on which each member last voted. An entry outlives its Node, which may register again.
    pub(super) recorded: BTreeMap<String, String>,
    /// There has been no quorum for a while.
    pub(super) stalled: bool,
}

impl State {
    pub(super) fn has_quorum(&self) -> bool {
        let votes = |pod: &&PodState| match pod {
            PodState::Bound { node, ready: true, terminating: false } => self.nodes.contains_key(node),
            _ => false,
        };
        self.members.values().filter(votes).count() > self.members.len() / 2
    }

    /// Only a member that votes is recorded, so a pod that waits on the wrong node changes nothing.
    pub(super) fn update_record(&mut self) {
        for (member, pod) in &self.members {
            if let PodState::Bound { node, ready: true, .. } = pod {
                self.recorded.insert(member.clone(), node.clone());
            }
        }
        if self.has_quorum() {
            self.recorded.retain(|member, _| self.members.contains_key(member));
        }
    }

    pub(super) fn nodes_to_scan(&self) -> BTreeSet<&str> {
        self.nodes.iter().filter(|(_, node)| node.selected && node.ready).map(|(name, _)| name.as_str()).collect()
    }

    /// Whether the record is not enough. A scan that has `begun` stays in use until there is a quorum.
    pub(super) fn needs_scan(&self, begun: bool) -> bool {
        let quorum = self.has_quorum();
        let is_unknown = |member: &String| match self.recorded.get(member) {
            None => true,
            Some(node) => !quorum && !self.nodes.contains_key(node),
        };
        let is_unplaced = |pod: &PodState| matches!(pod, PodState::Gated | PodState::Unschedulable(_));
        self.nodes.values().filter(|node| node.selected).count() > 1
            && (self.stalled
                || (begun && !quorum)
                || self.members.iter().any(|(member, pod)| is_unplaced(pod) && is_unknown(member)))
    }

    /// What to do with each member's pod. `found` is the result of a complete scan, if one was needed.
    pub(super) fn plan(&self, found: Option<&Found>) -> Vec<(String, Action)> {
        let homes = self.homes(found);
        let action = |member: &String, pod: &PodState| {
            let placement = self.placement(member, &homes);
            match (pod, &placement) {
                (PodState::Gated, _) => Some(Action::Release(placement)),
                (PodState::Unschedulable(given), _) if *given != placement.to_string() => {
                    Some(Action::Recreate(placement))
                }
                // With a quorum, a member that is not ready on another node is joining, and must be left alone.
                (
                    PodState::Bound { node, ready: false, terminating: false },
                    Placement::On(home) | Placement::OnCordoned(home),
                ) if self.stalled && node != home && self.nodes[home].ready => Some(Action::Recreate(placement)),
                _ => None,
            }
        };
        self.members.iter().filter_map(|(member, pod)| Some((member.clone(), action(member, pod)?))).collect()
    }

    /// The message of the event about a stall.
    pub(super) fn describe_stall(&self, found: Option<&Found>) -> String {
        let homes = self.homes(found);
        let places = self.members.keys().map(|member| match homes.get(member.as_str()) {
            Some(home) if self.nodes[*home].ready => format!("{member} belongs on {home}"),
            Some(home) => format!("{member} belongs on {home}, which is not ready"),
            None => format!("no node is known to have the directory of {member}"),
        });
        format!(
            "no majority of the metadata members is ready: {}; see their logs, and bring missing nodes back or restore a backup",
            places.collect::<Vec<_>>().join("; ")
        )
    }

    fn placement(&self, member: &str, homes: &BTreeMap<&str, &str>) -> Placement {
        let home = homes.get(member).copied();
        if let Some(name) = home {
            let node = self.nodes[name];
            let is_closed = node.cordoned || !node.selected;
            if node.cordoned && self.stalled {
                return Placement::OnCordoned(name.to_owned());
            }
            if !is_closed || !self.has_quorum() {
                return Placement::On(name.to_owned());
            }
        }
        let others = self.members.iter().filter(|(other, _)| *other != member);
        let taken = others.filter_map(|(other, pod)| match pod {
            PodState::Bound { node, .. } if !self.stalled => Some(node.as_str()),
            _ => homes.get(other.as_str()).copied(),
        });
        let mut taken: BTreeSet<String> = taken.filter(|node| Some(*node) != home).map(str::to_owned).collect();
        // A new member may share a node if there are too few. A replacement waits for a free one: nothing would move it
        // later, and the loss of the shared node would end the quorum.
        let all_taken = self.nodes.iter().all(|(name, node)| !node.selected || node.cordoned || taken.contains(name));
        if all_taken && !self.recorded.contains_key(member) && home.is_none() {
            taken.clear();
        }
        Placement::AnyExcept(taken)
    }

    /// Each member's home, if that Node exists.
    fn homes<'a>(&'a self, found: Option<&'a Found>) -> BTreeMap<&'a str, &'a str> {
        let directories = found.map(|found| self.directories_of_the_cluster(found)).unwrap_or_default();
        let home = |member: &'a String| {
            let recorded = self.recorded.get(member).map(String::as_str);
            let is_trusted = |node: &&str| {
                self.has_quorum()
                    || (self.nodes.contains_key(*node) && found.is_none_or(|found| !found.contains_key(*node)))
            };
            // Member ids only grow, so the highest is that of the latest replacement.
            let copies = directories.iter().filter(|(_, directory)| directory.name == *member);
            let latest = copies.max_by_key(|(_, directory)| directory.member).map(|(node, _)| *node);
            recorded.filter(is_trusted).or(latest).or(recorded).filter(|node| self.nodes.contains_key(*node))
        };
        self.members.keys().filter_map(|member| Some((member.as_str(), home(member)?))).collect()
    }

    /// Nodes may still have directories of an earlier cluster. This cluster is the one that agrees best with the record, and
    /// then the one with the most members. If that does not decide, no directory counts.
    fn directories_of_the_cluster<'a>(&self, found: &'a Found) -> Vec<(&'a str, &'a MemberDirectory)> {
        let mut clusters: BTreeMap<&str, Vec<(&str, &MemberDirectory)>> = BTreeMap::new();
        for (node, directories) in found {
            for directory in directories {
                clusters.entry(&directory.cluster).or_default().push((node, directory));
            }
        }
        let score = |all: &Vec<(&str, &MemberDirectory)>| {
            let agreeing = all.iter().filter(|(node, one)| self.recorded.get(&one.name).is_some_and(|own| own == node));
            (agreeing.count(), all.iter().map(|(_, one)| &one.name).collect::<BTreeSet<_>>().len())
        };
        let mut clusters: Vec<_> = clusters.into_values().collect();
        clusters.sort_by_key(score);
        let best = clusters.pop().unwrap_or_default();
        if clusters.last().is_some_and(|second| score(second) == score(&best)) { Vec::new() } else { best }
    }
}
