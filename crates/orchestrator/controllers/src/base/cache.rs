//! The watch cache: one store per kind, shared by all controllers.
//!
//! A store lags behind recent writes, so decisions based on it must be idempotent. Irreversible actions are checked against
//! the API server first.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, StorageClass, VolumeAttachment};
use kube::ResourceExt;
use kube::runtime::reflector::{ObjectRef, Store};

use crate::base::snapshot_kinds::{VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent};

/// Where nodes renew their leases.
pub(crate) const NODE_LEASES: &str = "kube-node-lease";

/// One store for each kind.
#[derive(Clone)]
pub(crate) struct Cache {
    pub(crate) claims: Store<PersistentVolumeClaim>,
    pub(crate) volumes: Store<PersistentVolume>,
    pub(crate) classes: Store<StorageClass>,
    pub(crate) attachments: Store<VolumeAttachment>,
    pub(crate) pods: Store<Pod>,
    pub(crate) nodes: Store<Node>,
    pub(crate) namespaces: Store<Namespace>,
    pub(crate) drivers: Store<CSIDriver>,
    pub(crate) csi_nodes: Store<CSINode>,
    pub(crate) leases: Store<Lease>,
    pub(crate) replica_sets: Store<ReplicaSet>,
    pub(crate) deployments: Store<Deployment>,
    pub(crate) services: Store<Service>,
    pub(crate) slices: Store<EndpointSlice>,
    pub(crate) snapshots: Store<VolumeSnapshot>,
    pub(crate) contents: Store<VolumeSnapshotContent>,
    pub(crate) snapshot_classes: Store<VolumeSnapshotClass>,
    pub(crate) jobs: Store<Job>,
    pub(crate) cron_jobs: Store<CronJob>,
    pub(crate) daemon_sets: Store<DaemonSet>,
    pub(crate) stateful_sets: Store<StatefulSet>,
    pub(crate) budgets: Store<PodDisruptionBudget>,
}

impl Cache {
    /// Waits for the initial sync of every store. With a partial cache, a controller could delete objects that are in use.
    pub(crate) async fn complete(&self) {
        let stores = (
            self.claims.wait_until_ready(),
            self.volumes.wait_until_ready(),
            self.classes.wait_until_ready(),
            self.attachments.wait_until_ready(),
            self.pods.wait_until_ready(),
            self.nodes.wait_until_ready(),
            self.namespaces.wait_until_ready(),
            self.drivers.wait_until_ready(),
            self.csi_nodes.wait_until_ready(),
            self.leases.wait_until_ready(),
        );
        let (a, b, c, d, e, f, g, h, i, j) = stores;
        let _ = tokio::join!(a, b, c, d, e, f, g, h, i, j);
        let _ = tokio::join!(self.replica_sets.wait_until_ready(), self.deployments.wait_until_ready());
        let _ = tokio::join!(self.services.wait_until_ready(), self.slices.wait_until_ready());
        let (snapshots, contents) = (self.snapshots.wait_until_ready(), self.contents.wait_until_ready());
        let _ = tokio::join!(snapshots, contents, self.snapshot_classes.wait_until_ready());
        let (jobs, cron_jobs) = (self.jobs.wait_until_ready(), self.cron_jobs.wait_until_ready());
        let _ =
            tokio::join!(jobs, cron_jobs, self.daemon_sets.wait_until_ready(), self.stateful_sets.wait_until_ready());
        let _ = self.budgets.wait_until_ready().await;
    }

    pub(crate) fn claim(&self, namespace: &str, name: &str) -> Option<Arc<PersistentVolumeClaim>> {
        self.claims.get(&ObjectRef::new(name).within(namespace))
    }

    pub(crate) fn volume(&self, name: &str) -> Option<Arc<PersistentVolume>> {
        self.volumes.get(&ObjectRef::new(name))
    }

    pub(crate) fn node(&self, name: &str) -> Option<Arc<Node>> {
        self.nodes.get(&ObjectRef::new(name))
    }

    /// A snapshot by its name.
    pub(crate) fn snapshot(&self, namespace: &str, name: &str) -> Option<Arc<VolumeSnapshot>> {
        self.snapshots.get(&ObjectRef::new(name).within(namespace))
    }

    /// A snapshot's content by its name.
    pub(crate) fn content(&self, name: &str) -> Option<Arc<VolumeSnapshotContent>> {
        self.contents.get(&ObjectRef::new(name))
    }

    /// Whether a namespace is terminating. Nothing new is created in it.
    pub(crate) fn is_namespace_terminating(&self, namespace: &str) -> bool {
        let found = self.namespaces.get(&ObjectRef::new(namespace));
        found.is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_some())
    }

    /// Pods that use a claim and have not ended.
    pub(crate) fn users(&self, namespace: &str, claim: &str) -> Vec<Arc<Pod>> {
        let uses = |pod: &Arc<Pod>| {
            pod.metadata.namespace.as_deref() == Some(namespace)
                && !has_ended(pod)
                && claims_of(pod).any(|name| name == claim)
        };
        self.pods.state().into_iter().filter(uses).collect()
    }

    /// The volume that a claim is bound to, if each refers to the other.
    pub(crate) fn volume_of(&self, namespace: &str, claim: &str) -> Option<Arc<PersistentVolume>> {
        let claim = self.claim(namespace, claim)?;
        let volume = self.volume(claim.spec.as_ref()?.volume_name.as_deref()?)?;
        let bound = volume.spec.as_ref()?.claim_ref.as_ref()?.uid == claim.metadata.uid;
        bound.then_some(volume)
    }
}

/// The claims a pod names, those of its ephemeral volumes too.
pub(crate) fn claims_of(pod: &Pod) -> impl Iterator<Item = String> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| {
        let named = volume.persistent_volume_claim.as_ref().map(|source| source.claim_name.clone());
        named.or_else(|| volume.ephemeral.as_ref().map(|_| format!("{}-{}", pod.name_any(), volume.name)))
    })
}

/// Whether a pod has succeeded or failed.
pub(crate) fn has_ended(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

/// The node a pod was placed on.
pub(crate) fn node_of(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref().filter(|name| !name.is_empty())
}
