//! Sends pods away while the node is short of memory or disk: one at a time, and each only after the Node has said so, so
//! that whoever makes another in its place is led elsewhere.
//!
//! A pod leaves by its status alone: once that says that it failed, its worker stops it and takes its volumes away.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ContainerStatus, Node, Pod};
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt as _};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::object::has_condition;
use super::pressure::{Room, Supply, Tenant, first_to_leave};
use crate::directory::Directory;
use crate::pod::Shared;
use crate::quantity;
use crate::report::about;

/// Between two looks.
const PERIOD: Duration = Duration::from_secs(10);
/// Pods from this priority on keep the cluster itself alive.
const CRITICAL: i32 = 2_000_000_000;
/// The reason by which everybody knows such a pod.
const EVICTED: &str = "Evicted";

/// See the module's words.
pub(crate) struct Relief {
    pub(crate) context: Shared,
    pub(crate) pods: Directory,
    /// Where pods' data is.
    pub(crate) root: PathBuf,
}

impl Relief {
    /// Until told to stop.
    pub(crate) async fn run(self, shutdown: CancellationToken) {
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = self.keep() => {}
        }
    }

    async fn keep(&self) {
        loop {
            tokio::time::sleep(PERIOD).await;
            let room = Room::look(&self.root);
            for supply in Supply::ALL {
                if room.is_short(supply, false)
                    && let Err(error) = self.relieve(supply).await
                {
                    tracing::warn!(%error, resource = supply.resource(), "the node is short, and no pod could be evicted");
                }
            }
        }
    }

    async fn relieve(&self, short: Supply) -> Result<(), kube::Error> {
        let nodes: Api<Node> = Api::all(self.context.client.clone());
        let node = nodes.get(&self.context.node.name).await?;
        let said = has_condition(&node.status.unwrap_or_default(), short.condition());
        let mut pods = self.pods.all();
        if !said || pods.iter().any(|pod| is_leaving(pod)) {
            return Ok(());
        }
        pods.retain(|pod| may_leave(pod));
        let mut tenants = Vec::new();
        for pod in pods {
            let (used, asked) = (self.used(&pod, short).await, asked(&pod, short));
            let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
            tenants.push(Tenant { pod, priority, used, asked });
        }
        match first_to_leave(tenants) {
            Some(tenant) => self.evict(&tenant, short).await,
            None => Ok(()),
        }
    }

    /// Bytes that a pod would give back.
    async fn used(&self, pod: &Pod, supply: Supply) -> u64 {
        let mut used = 0;
        let ids = containers(pod).filter_map(|container| container.container_id.as_deref()?.split_once("://"));
        let ids: Vec<&str> = ids.map(|(_, id)| id).collect();
        for id in ids {
            // One that has just ended uses nothing.
            let Ok(Some(stats)) = self.context.runtime.stats(id).await else { continue };
            let bytes = match supply {
                Supply::Memory => stats.memory.and_then(|memory| memory.working_set_bytes),
                Supply::Disk => stats.writable_layer.and_then(|layer| layer.used_bytes),
            };
            used += bytes.map_or(0, |bytes| bytes.value);
        }
        if supply == Supply::Disk {
            used += self.context.volumes.scratch_bytes(pod).await;
        }
        used
    }

    async fn evict(&self, tenant: &Tenant<Arc<Pod>>, short: Supply) -> Result<(), kube::Error> {
        let pod = &tenant.pod;
        let mib = |bytes: u64| bytes >> 20;
        let message = format!(
            "The node was low on resource: {}. The pod used {}Mi of it, and had asked for {}Mi.",
            short.resource(),
            mib(tenant.used),
            mib(tenant.asked)
        );
        let pods: Api<Pod> = Api::namespaced(self.context.client.clone(), &pod.namespace().unwrap_or_default());
        let meta = json!({"uid": pod.uid(), "resourceVersion": pod.resource_version()});
        let status = json!({"phase": "Failed", "reason": EVICTED, "message": message});
        let patch = Patch::Merge(json!({"metadata": meta, "status": status}));
        match pods.patch_status(&pod.name_any(), &PatchParams::default(), &patch).await {
            Ok(_) => {
                tracing::warn!(pod = pod.name_any(), "evicted: {message}");
                self.context.events.warning(about(pod, None), EVICTED, message);
                Ok(())
            }
            // It changed or went meanwhile: the next look sees it as it is.
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

fn containers(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let status = pod.status.iter();
    status.flat_map(|status| status.init_container_statuses.iter().chain(&status.container_statuses).flatten())
}

fn runs(pod: &Pod) -> bool {
    containers(pod).any(|container| container.state.as_ref().is_some_and(|state| state.running.is_some()))
}

/// Whether a pod was sent away and still uses what it had.
fn is_leaving(pod: &Pod) -> bool {
    pod.status.as_ref().and_then(|status| status.reason.as_deref()) == Some(EVICTED) && runs(pod)
}

/// Whether it helps to send a pod away. A DaemonSet's would be back at once.
fn may_leave(pod: &Pod) -> bool {
    let daemon = pod.owner_references().iter().any(|owner| owner.controller == Some(true) && owner.kind == "DaemonSet");
    let critical = pod.spec.as_ref().and_then(|spec| spec.priority).is_some_and(|priority| priority >= CRITICAL);
    pod.metadata.deletion_timestamp.is_none() && runs(pod) && !daemon && !critical
}

/// Bytes that a pod's containers asked for.
fn asked(pod: &Pod, supply: Supply) -> u64 {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let requests = containers.filter_map(|container| container.resources.as_ref()?.requests.as_ref());
    let amounts = requests.filter_map(|requests| quantity::units(requests.get(supply.resource())?));
    amounts.filter_map(|amount| u64::try_from(amount).ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::{asked, is_leaving, may_leave};
    use crate::node::pressure::Supply;
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::{Value, json};

    fn pod(keeper: &str, priority: i32, status: Value) -> Pod {
        let requests = json!({"memory": "64Mi", "ephemeral-storage": "1Ki"});
        let container = |name: &str| json!({"name": name, "resources": {"requests": requests}});
        let owner = json!({"apiVersion": "apps/v1", "kind": keeper, "name": "k", "uid": "k", "controller": true});
        let pod = json!({"metadata": {"name": "p", "ownerReferences": [owner]}, "status": status,
            "spec": {"priority": priority, "containers": [container("a"), container("b")]}});
        serde_json::from_value(pod).expect("a pod")
    }

    fn running(reason: Value) -> Value {
        let container = json!({"name": "a", "image": "i", "imageID": "", "ready": true, "restartCount": 0,
            "state": {"running": {}}});
        json!({"reason": reason, "containerStatuses": [container]})
    }

    #[test]
    fn some_pods_are_left_alone() {
        let alone = Value::Null;
        assert!(may_leave(&pod("ReplicaSet", 0, running(alone.clone()))));
        assert!(!may_leave(&pod("DaemonSet", 0, running(alone.clone()))));
        assert!(!may_leave(&pod("ReplicaSet", 2_000_001_000, running(alone.clone()))));
        assert!(!may_leave(&pod("ReplicaSet", 0, json!({"phase": "Failed"}))), "it has ended");
        assert!(is_leaving(&pod("ReplicaSet", 0, running(json!("Evicted")))));
        assert!(!is_leaving(&pod("ReplicaSet", 0, running(alone))));
        assert!(!is_leaving(&pod("ReplicaSet", 0, json!({"reason": "Evicted"}))), "it has ended");
    }

    #[test]
    fn what_containers_ask_for_adds_up() {
        let pod = pod("ReplicaSet", 0, json!({}));
        assert_eq!((asked(&pod, Supply::Memory), asked(&pod, Supply::Disk)), (128 << 20, 2048));
    }
}
