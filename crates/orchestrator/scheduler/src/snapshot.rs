//! The cluster as the scheduler sees it at one moment: plain objects, looked up by name.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass};
use kube::ResourceExt;

use crate::quantity;

/// Everything a decision may depend on.
#[derive(Clone, Default)]
pub(crate) struct Snapshot {
    pub(crate) nodes: BTreeMap<String, NodeInfo>,
    pub(crate) namespaces: BTreeMap<String, Arc<Namespace>>,
    pub(crate) claims: BTreeMap<(String, String), Arc<PersistentVolumeClaim>>,
    pub(crate) volumes: BTreeMap<String, Arc<PersistentVolume>>,
    pub(crate) classes: BTreeMap<String, Arc<StorageClass>>,
    pub(crate) drivers: BTreeMap<String, Arc<CSIDriver>>,
    pub(crate) csi_nodes: BTreeMap<String, Arc<CSINode>>,
    pub(crate) capacities: Vec<Arc<CSIStorageCapacity>>,
}

/// A node, and what runs on it.
#[derive(Clone)]
pub(crate) struct NodeInfo {
    pub(crate) node: Arc<Node>,
    /// Requested by its pods, in thousandths, by resource.
    pub(crate) requested: Resources,
    /// Those that have not ended.
    pub(crate) pods: Vec<Arc<Pod>>,
}

/// Amounts in thousandths by resource name.
pub(crate) type Resources = BTreeMap<String, i128>;

impl Snapshot {
    /// Builds one. A pod counts on the node it is bound to unless it has ended.
    pub(crate) fn new(nodes: Vec<Arc<Node>>, pods: &[Arc<Pod>], assumed: &BTreeMap<String, String>) -> Self {
        let facts = |node| NodeInfo { node, requested: Resources::new(), pods: Vec::new() };
        let nodes = nodes.into_iter().map(|node| (node.name_any(), facts(node))).collect();
        let mut snapshot = Self { nodes, ..Self::default() };
        for pod in pods.iter().filter(|pod| !has_ended(pod)) {
            let bound = node_name(pod).map(str::to_owned);
            let node = bound.or_else(|| pod.uid().and_then(|uid| assumed.get(&uid).cloned()));
            if let Some(facts) = node.and_then(|name| snapshot.nodes.get_mut(&name)) {
                facts.add(pod);
            }
        }
        snapshot
    }
}

impl NodeInfo {
    /// Counts one more pod.
    pub(crate) fn add(&mut self, pod: &Arc<Pod>) {
        for (name, amount) in requests(pod) {
            *self.requested.entry(name).or_default() += amount;
        }
        self.pods.push(Arc::clone(pod));
    }

    /// The opposite of `add`.
    pub(crate) fn remove(&mut self, pod: &Arc<Pod>) {
        for (name, amount) in requests(pod) {
            *self.requested.entry(name).or_default() -= amount;
        }
        self.pods.retain(|other| !Arc::ptr_eq(other, pod));
    }

    /// What the node offers, in thousandths.
    pub(crate) fn allocatable(&self, resource: &str) -> i128 {
        let status = self.node.status.as_ref();
        let offered = status.and_then(|status| status.allocatable.as_ref().or(status.capacity.as_ref()));
        offered.and_then(|offered| offered.get(resource)).map_or(0, |amount| quantity::milli(&amount.0))
    }
}

/// The node a pod is bound to.
pub(crate) fn node_name(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref().filter(|name| !name.is_empty())
}

/// How important a pod is; the API server took it from the pod's class.
pub(crate) fn priority(pod: &Pod) -> i32 {
    pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0)
}

/// Ended pods hold nothing.
pub(crate) fn has_ended(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

/// What a pod asks for: the most that runs at once. An init container ends before the next begins, unless it is a sidecar.
pub(crate) fn requests(pod: &Pod) -> Resources {
    let Some(spec) = &pod.spec else { return Resources::new() };
    let first = spec.init_containers.iter().flatten().map(|one| (one, one.restart_policy.as_deref() == Some("Always")));
    let (mut staying, mut sum) = (Resources::new(), Resources::new());
    for (container, stays) in first.chain(spec.containers.iter().map(|one| (one, true))) {
        for (name, amount) in container_requests(container) {
            let running = staying.get(&name).copied().unwrap_or(0) + amount;
            if stays {
                staying.insert(name.clone(), running);
            }
            let most = sum.entry(name).or_default();
            *most = running.max(*most);
        }
    }
    for (name, amount) in spec.overhead.iter().flatten() {
        *sum.entry(name.clone()).or_default() += quantity::milli(&amount.0);
    }
    sum
}

/// A limit without a request is a request (Kubernetes: defaulting of requests).
fn container_requests(container: &k8s_openapi::api::core::v1::Container) -> Resources {
    let Some(resources) = &container.resources else { return Resources::new() };
    let limits = resources.limits.iter().flatten();
    let requests = resources.requests.iter().flatten();
    limits.chain(requests).map(|(name, amount)| (name.clone(), quantity::milli(&amount.0))).collect()
}

/// The claims a pod mounts, by (namespace, name); a generic ephemeral volume's claim is named after pod and volume.
pub(crate) fn claims_of(pod: &Pod) -> Vec<(String, String)> {
    let namespace = pod.namespace().unwrap_or_default();
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes
        .filter_map(|volume| {
            let direct = volume.persistent_volume_claim.as_ref().map(|claim| claim.claim_name.clone());
            let ephemeral = volume.ephemeral.as_ref().map(|_| format!("{}-{}", pod.name_any(), volume.name));
            direct.or(ephemeral).map(|name| (namespace.clone(), name))
        })
        .collect()
}
