//! The Kubernetes objects that concern OSDs, reduced to what the decisions need. No I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairn_availability::is_up;
use cairn_types::OsdId;
use cairn_types::map::{ClusterMap, Osd, PgConfig};
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::ResourceExt;

use crate::maintenance::{Template, component, has_condition, node_is_cordoned, node_is_ready, node_of, phase};

/// The label by which a DaemonSet tells the revision of a pod.
const REVISION: &str = "controller-revision-hash";

#[derive(Clone, Copy, Debug)]
pub(super) struct NodeState {
    pub(super) ready: bool,
    pub(super) cordoned: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct OsdPod {
    pub(super) name: String,
    pub(super) node: String,
    pub(super) ip: String,
    /// Its OSDs have started and caught up.
    pub(super) ready: bool,
    pub(super) terminating: bool,
    /// Its DaemonSet has a newer template, and leaves the restart to the operator.
    pub(super) outdated: bool,
}

impl OsdPod {
    /// Whether the OSD last registered from this pod's address.
    pub(super) fn runs(&self, osd: &Osd) -> bool {
        let is_own = |address: &String| {
            let ip = address.strip_prefix("tcp:").and_then(|rest| rest.rsplit_once(':'));
            ip.is_some_and(|(ip, _)| ip.trim_matches(['[', ']']) == self.ip)
        };
        osd.location.host == self.node && osd.addresses.iter().any(is_own)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GuardPhase {
    /// An eviction ignores the budget for a pod in this phase.
    Pending,
    Running,
    Ended,
    Terminating,
}

#[derive(Clone, Debug)]
pub(super) struct Guard {
    pub(super) name: String,
    pub(super) node: String,
    pub(super) phase: GuardPhase,
    /// It was made from the present template.
    pub(super) current: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct View {
    pub(super) nodes: BTreeMap<String, NodeState>,
    pub(super) osd_pods: Vec<OsdPod>,
    /// A DaemonSet has yet to create a pod.
    pub(super) pods_missing: bool,
    /// Drain protection is on.
    pub(super) protected: bool,
    pub(super) guards: Vec<Guard>,
}

impl View {
    pub(super) fn of(
        nodes: &[Arc<Node>],
        pods: &[Arc<Pod>],
        sets: &[DaemonSet],
        revisions: &[ControllerRevision],
        template: Option<&Template>,
    ) -> Self {
        let state = |node: &Node| NodeState { ready: node_is_ready(node), cordoned: node_is_cordoned(node) };
        let nodes = nodes.iter().map(|node| (node.name_any(), state(node))).collect();
        let mut view = Self { nodes, protected: template.is_some(), ..Self::default() };
        for set in sets {
            let own = revisions.iter().filter(|revision| awaits_restarts(set) && is_owned_by(*revision, set));
            let wanted =
                own.max_by_key(|revision| revision.revision).and_then(|revision| revision.labels().get(REVISION));
            let before = view.osd_pods.len();
            view.osd_pods.extend(pods.iter().filter(|pod| is_owned_by(pod.as_ref(), set)).filter_map(|pod| {
                Some(OsdPod {
                    name: pod.name_any(),
                    node: node_of(pod)?.to_owned(),
                    ip: pod.status.as_ref().and_then(|status| status.pod_ip.clone()).unwrap_or_default(),
                    ready: has_condition(pod, "Ready", "True"),
                    terminating: pod.metadata.deletion_timestamp.is_some(),
                    outdated: wanted.is_some_and(|hash| pod.labels().get(REVISION) != Some(hash)),
                })
            }));
            let desired = set.status.as_ref().map_or(0, |status| status.desired_number_scheduled);
            view.pods_missing |= !is_observed(set) || view.osd_pods.len() - before < desired as usize;
        }
        view.osd_pods.sort_by(|a, b| (&a.node, &a.name).cmp(&(&b.node, &b.name)));
        for pod in pods.iter().filter(|pod| component(pod) == "guard") {
            let (name, node) = (pod.name_any(), node_of(pod).unwrap_or_default().to_owned());
            let phase = match phase(pod) {
                _ if pod.metadata.deletion_timestamp.is_some() => GuardPhase::Terminating,
                "Running" => GuardPhase::Running,
                "Succeeded" | "Failed" => GuardPhase::Ended,
                _ => GuardPhase::Pending,
            };
            let current = template.is_some_and(|template| template.name_on(&node) == name);
            view.guards.push(Guard { name, node, phase, current });
        }
        view
    }

    pub(super) fn is_ready(&self, node: &str) -> bool {
        self.nodes.get(node).is_some_and(|node| node.ready)
    }

    /// Whether a drain of the node would have to pass the budget.
    pub(super) fn is_guarded(&self, node: &str) -> bool {
        self.nodes.contains_key(node)
            && self.guards.iter().any(|guard| guard.node == node && guard.phase == GuardPhase::Running)
    }

    /// Whether the node may be switched off at any moment, although its OSDs still run.
    pub(super) fn is_drained(&self, node: &str) -> bool {
        self.protected && self.nodes.get(node).is_some_and(|node| node.cordoned) && !self.is_guarded(node)
    }
}

/// Whether the DaemonSet has outdated pods that it does not restart itself.
pub(super) fn awaits_restarts(set: &DaemonSet) -> bool {
    let strategy = set.spec.as_ref().and_then(|spec| spec.update_strategy.as_ref()?.type_.as_deref());
    let behind =
        set.status.iter().any(|status| status.updated_number_scheduled.unwrap_or(0) < status.current_number_scheduled);
    strategy == Some("OnDelete") && is_observed(set) && behind
}

/// Whether the status and the revisions reflect the DaemonSet's spec.
fn is_observed(set: &DaemonSet) -> bool {
    set.status.as_ref().is_some_and(|status| status.observed_generation == set.metadata.generation)
}

fn is_owned_by(object: &impl ResourceExt, set: &DaemonSet) -> bool {
    object.owner_references().iter().any(|owner| Some(&owner.uid) == set.metadata.uid.as_ref())
}

/// The OSDs that `chosen` holds for.
pub(super) fn osds_where(map: &ClusterMap, chosen: impl Fn(&Osd) -> bool) -> Vec<OsdId> {
    map.osds.values().filter(|osd| chosen(osd)).map(|osd| osd.id).collect()
}

/// Whether every OSD that placement gives the PG is up and in sync.
pub(super) fn is_clean(map: &ClusterMap, pg: &PgConfig) -> bool {
    pg.up.iter().all(|osd| pg.isr.contains(osd) && is_up(map, *osd))
}
