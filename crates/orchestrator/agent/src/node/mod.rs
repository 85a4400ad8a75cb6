//! Registers the Node, renews its Lease, and writes its status when it changes.
//!
//! The Lease is the only heartbeat. The Node object is not rewritten while nothing changes, so healthy nodes put little load
//! on a large cluster.

pub(crate) mod eviction;
pub(crate) mod machine;
pub(crate) mod object;
mod pressure;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::{Namespace, Node};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference};
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::cri::Runtime;
use crate::pod::merge_patch;
use crate::volumes::InUse;
use machine::Machine;
use object::{Identity, Readiness};
use pressure::FreeResources;

const LEASE_NAMESPACE: &str = "kube-node-lease";
/// Lease renewal interval.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(4);
/// A node is unreachable when its lease is older than this.
const LEASE_SECONDS: i32 = 20;
/// Maximum interval between status writes, even if nothing changes.
const MAX_STATUS_INTERVAL: Duration = Duration::from_secs(300);
const RETRY: Duration = Duration::from_secs(1);

/// Keeps the Node object.
pub(crate) struct Registrar {
    pub(crate) client: Client,
    pub(crate) runtime: Runtime,
    pub(crate) identity: Identity,
    /// Whether the pod network is ready, or why not.
    pub(crate) network: watch::Receiver<Result<(), String>>,
    pub(crate) machine: Machine,
    pub(crate) in_use: InUse,
    /// Where pods' data is.
    pub(crate) root: PathBuf,
    /// The cgroup of all pods.
    pub(crate) cgroup: String,
    /// The Node's uid, once it is registered.
    pub(crate) uid: watch::Sender<Option<String>>,
}

impl Registrar {
    /// Runs until shutdown. The Node is kept, and becomes unreachable when its lease expires.
    pub(crate) async fn run(self, shutdown: CancellationToken) {
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = self.keep() => {}
        }
    }

    async fn keep(&self) {
        let (mut wanted, mut network) = (self.in_use.wanted(), self.network.clone());
        // A restarted agent must not report NotReady just because its first rules are still loading.
        let _ = tokio::time::timeout(HEARTBEAT_INTERVAL, network.wait_for(Result::is_ok)).await;
        let (mut lease_due, mut status_written) = (Instant::now(), None::<Instant>);
        loop {
            let names = wanted.borrow_and_update().clone();
            let result = self.round(&names, &mut lease_due, &mut status_written).await;
            let pause = match result {
                Ok(()) => lease_due.saturating_duration_since(Instant::now()),
                Err(error) => {
                    tracing::warn!(
                        %error, node = self.identity.name,
                        "cannot update the Node object or its Lease in the API server; retrying"
                    );
                    RETRY
                }
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                _ = wanted.changed() => {}
                Ok(()) = network.changed() => {}
            }
        }
    }

    /// One iteration: registers the Node, renews the lease if due, and writes the status if it changed.
    async fn round(
        &self,
        names: &BTreeSet<String>,
        lease_due: &mut Instant,
        status_written: &mut Option<Instant>,
    ) -> Result<(), kube::Error> {
        let nodes: Api<Node> = Api::all(self.client.clone());
        let node = match nodes.get_opt(&self.identity.name).await? {
            Some(node) => self.adopt(&nodes, node).await?,
            None => {
                tracing::info!(node = self.identity.name, "registering the node with the API server");
                nodes.create(&PostParams::default(), &object::node(&self.identity, &self.machine)).await?
            }
        };
        if Instant::now() >= *lease_due {
            self.renew(node.metadata.uid.as_deref().unwrap_or_default()).await?;
            *lease_due = Instant::now() + HEARTBEAT_INTERVAL;
        }
        let old = node.status.clone().unwrap_or_default();
        let in_use = names.iter().cloned().collect();
        let (readiness, resources_left) = (self.readiness().await, FreeResources::measure(&self.root, &self.cgroup));
        let new =
            object::status(&old, &self.identity, &self.machine, &readiness, &resources_left, in_use, Timestamp::now());
        let stale = status_written.is_none_or(|at| at.elapsed() >= MAX_STATUS_INTERVAL);
        if stale || object::differs(&old, &new) {
            if let Some(change) = merge_patch(&json!(old), &json!(new)) {
                let patch = Patch::Merge(json!({"status": change}));
                nodes.patch_status(&self.identity.name, &PatchParams::default(), &patch).await?;
            }
            *status_written = Some(Instant::now());
        }
        self.in_use.confirm(names.clone());
        self.uid.send_if_modified(|uid| {
            let changed = *uid != node.metadata.uid;
            uid.clone_from(&node.metadata.uid);
            changed
        });
        Ok(())
    }

    /// Reapplies the agent's labels and annotations to an existing Node, keeping all others.
    async fn adopt(&self, nodes: &Api<Node>, node: Node) -> Result<Node, kube::Error> {
        let Node { metadata: ours, spec, .. } = object::node(&self.identity, &self.machine);
        // A host that has rejoined may have a different pod CIDR.
        let known = node.spec.as_ref().and_then(|spec| spec.pod_cidr.as_ref());
        let moved = self.identity.pod_cidr.as_ref().is_some_and(|pods| Some(pods) != known);
        let missing = |own: &Option<std::collections::BTreeMap<String, String>>, there: &Option<_>| {
            own.iter().flatten().any(|(key, value)| {
                there.as_ref().and_then(|there: &std::collections::BTreeMap<String, String>| there.get(key))
                    != Some(value)
            })
        };
        if !moved
            && !missing(&ours.labels, &node.metadata.labels)
            && !missing(&ours.annotations, &node.metadata.annotations)
        {
            return Ok(node);
        }
        let patch = json!({"metadata": {"labels": ours.labels, "annotations": ours.annotations}, "spec": spec});
        nodes.patch(&self.identity.name, &PatchParams::default(), &Patch::Merge(patch)).await
    }

    async fn renew(&self, uid: &str) -> Result<(), kube::Error> {
        let leases: Api<Lease> = Api::namespaced(self.client.clone(), LEASE_NAMESPACE);
        let name = &self.identity.name;
        let now = MicroTime(Timestamp::now());
        let patch = Patch::Merge(json!({"spec": {"renewTime": now, "holderIdentity": name}}));
        match leases.patch(name, &PatchParams::default(), &patch).await {
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            other => return other.map(drop),
        }
        let owner = OwnerReference {
            api_version: "v1".into(),
            kind: "Node".into(),
            name: name.clone(),
            uid: uid.to_owned(),
            ..Default::default()
        };
        let lease = Lease {
            metadata: ObjectMeta {
                name: Some(name.clone()),
                namespace: Some(LEASE_NAMESPACE.into()),
                owner_references: Some(vec![owner]),
                ..Default::default()
            },
            spec: Some(LeaseSpec {
                holder_identity: Some(name.clone()),
                lease_duration_seconds: Some(LEASE_SECONDS),
                renew_time: Some(now),
                ..Default::default()
            }),
        };
        match leases.create(&PostParams::default(), &lease).await {
            Err(kube::Error::Api(status)) if status.code == 404 => {
                let namespace = Namespace {
                    metadata: ObjectMeta { name: Some(LEASE_NAMESPACE.into()), ..Default::default() },
                    ..Default::default()
                };
                Api::<Namespace>::all(self.client.clone()).create(&PostParams::default(), &namespace).await?;
                leases.create(&PostParams::default(), &lease).await.map(drop)
            }
            other => other.map(drop),
        }
    }

    /// The node is ready when the runtime and its network are.
    async fn readiness(&self) -> Readiness {
        let no = |message: String| Readiness { ready: false, reason: "KubeletNotReady".into(), message };
        if let Err(why) = &*self.network.borrow() {
            return no(format!("the pod network is not ready: {why}"));
        }
        match self.runtime.conditions().await {
            Err(error) => no(error.to_string()),
            Ok(conditions) => match conditions.into_iter().find(|condition| !condition.status) {
                Some(condition) => {
                    no(format!("{} is false in the container runtime: {}", condition.r#type, condition.message))
                }
                None => {
                    let message = "the container runtime and its network are ready".into();
                    Readiness { ready: true, reason: "KubeletReady".into(), message }
                }
            },
        }
    }
}
