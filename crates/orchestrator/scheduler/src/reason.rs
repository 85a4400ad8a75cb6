//! Why nodes cannot run a pod, in the words Kubernetes uses, and what to do about it.

use std::collections::BTreeMap;
use std::fmt;

/// What is wrong with one node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason {
    /// Its deletion has begun.
    Leaving,
    /// Cordoned.
    Unschedulable,
    /// Its agent does not say that it is ready.
    NotReady,
    /// A taint that the pod does not tolerate: key and value.
    Taint(String, String),
    /// Selector or affinity want other labels.
    Labels,
    /// It runs as many pods as it may.
    ManyPods,
    /// Too little is left of this resource.
    Lacks(String),
    /// A volume of the pod cannot be used there.
    VolumeElsewhere,
    /// A claim of the pod would get no volume there.
    NoVolume,
    /// The storage that it can reach lacks capacity for a new volume of the pod.
    NoStorage,
    /// It has as many volumes as their driver allows.
    ManyVolumes,
    /// Another pod has a port of the node that this one wants.
    PortTaken,
    /// The pods that this one must be near are elsewhere.
    PodAffinity,
    /// A pod is there that this one keeps away from.
    Avoided,
    /// A pod is there that keeps away from this one.
    Avoids,
    /// It lacks the label by which pods are spread.
    NoDomain,
    /// Enough of the pods that are to be spread are there.
    Crowded,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words = match self {
            Self::Taint(key, value) => return write!(f, "node(s) had untolerated taint {{{key}: {value}}}"),
            Self::Lacks(resource) => return write!(f, "Insufficient {resource}"),
            Self::Leaving => "node(s) were being deleted",
            Self::Unschedulable => "node(s) were unschedulable",
            Self::NotReady => "node(s) were not ready",
            Self::Labels => "node(s) didn't match Pod's node affinity/selector",
            Self::ManyPods => "Too many pods",
            Self::VolumeElsewhere => "node(s) had volume node affinity conflict",
            Self::NoVolume => "node(s) didn't find available persistent volumes to bind",
            Self::NoStorage => "node(s) did not have enough free storage",
            Self::ManyVolumes => "node(s) exceed max volume count",
            Self::PortTaken => "node(s) didn't have free ports for the requested pod ports",
            Self::PodAffinity => "node(s) didn't match pod affinity rules",
            Self::Avoided => "node(s) didn't match pod anti-affinity rules",
            Self::Avoids => "node(s) didn't satisfy existing pods anti-affinity rules",
            Self::NoDomain => "node(s) didn't match pod topology spread constraints (missing required label)",
            Self::Crowded => "node(s) didn't match pod topology spread constraints",
        };
        f.write_str(words)
    }
}

impl Reason {
    fn remedy(&self) -> &'static str {
        match self {
            Self::Leaving => "add a node",
            Self::Unschedulable => "uncordon a node with kubectl uncordon",
            Self::NotReady => "see kubectl describe node for the cause",
            Self::Taint(..) => "tolerate the taint, or remove it from a node",
            Self::Labels => "label a node to match the pod, or relax its selector or affinity",
            Self::ManyPods => "delete pods, or add a node",
            Self::Lacks(_) => "lower the pod's requests, delete pods, or add a node",
            Self::VolumeElsewhere => "let the pod run where its volume is",
            Self::NoVolume => "add a volume, or a class that provisions volumes there",
            Self::NoStorage => "request a smaller volume, or add storage",
            Self::ManyVolumes => "delete pods that have volumes, or add a node",
            Self::PortTaken => "use another hostPort, or a Service instead",
            Self::PodAffinity => {
                "start the pods that its affinity selects, or make the rule preferred instead of required"
            }
            Self::Avoided | Self::Avoids => "add a node, or make the anti-affinity rule preferred instead of required",
            Self::NoDomain => "label the nodes with the topologyKey",
            Self::Crowded => "add a node where there are few of these pods, or raise maxSkew",
        }
    }
}

/// The number of nodes rejected for each reason.
#[derive(Debug, Default)]
pub(crate) struct Rejections {
    reasons: BTreeMap<Reason, usize>,
}

impl Rejections {
    /// Counts one more node.
    pub(crate) fn add(&mut self, reason: Reason) {
        *self.reasons.entry(reason).or_default() += 1;
    }

    /// The message for the user: all causes, and the remedy for the most frequent one.
    pub(crate) fn sentence(&self) -> String {
        let frequent = self.reasons.iter().max_by_key(|(_, count)| **count);
        match frequent {
            Some((reason, _)) => self.with_remedy(reason.remedy()),
            None => "0/0 nodes are available: no node has registered; start a node agent".to_owned(),
        }
    }

    /// The message with a specific remedy.
    pub(crate) fn with_remedy(&self, remedy: &str) -> String {
        let nodes: usize = self.reasons.values().sum();
        let reasons: Vec<String> = self.reasons.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
        format!("0/{nodes} nodes are available: {}; {remedy}", reasons.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_frequent_cause_gets_the_remedy() {
        let mut rejections = Rejections::default();
        assert!(rejections.sentence().contains("no node has registered"));
        for reason in [Reason::Lacks("cpu".into()), Reason::Unschedulable, Reason::Unschedulable] {
            rejections.add(reason);
        }
        let expect = "0/3 nodes are available: 2 node(s) were unschedulable, 1 Insufficient cpu; \
                      uncordon a node with kubectl uncordon";
        assert_eq!(rejections.sentence(), expect);
    }
}
