//! Node-pressure eviction. Evicts one pod at a time, and only after the Node reports the pressure, so that replacements are
//! scheduled elsewhere.
//!
//! A pod that exceeds its own ephemeral storage limits is evicted regardless of pressure.
//!
//! Eviction only sets the pod's status to Failed. The pod's worker then stops it and unmounts its volumes.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ContainerStatus, Node, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt as _};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::object::has_condition;
use super::pressure::{Candidate, FreeResources, PressureResource, first_to_evict};
use crate::directory::Directory;
use crate::pod::{EVICTED, Shared, is_evicted};
use crate::quantity;
use crate::report::about;
use crate::statics::is_static;

/// Check interval.
const PERIOD: Duration = Duration::from_secs(5);
/// How long to wait for an evicted pod's files to be removed. A hung volume must not block further evictions.
const CLEANUP_TIMEOUT: SignedDuration = SignedDuration::from_secs(60);
/// Pods with at least this priority are system-critical.
const CRITICAL: i32 = 2_000_000_000;

/// The eviction loop.
pub(crate) struct Evictor {
    pub(crate) context: Shared,
    pub(crate) pods: Directory,
    /// Where pods' data is.
    pub(crate) root: PathBuf,
}

impl Evictor {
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
            self.hold_to_limits().await;
            let resources_left = FreeResources::measure(&self.root, &self.context.node.cgroup_parent);
            for supply in PressureResource::ALL {
                if resources_left.is_short(supply, false)
                    && let Err(error) = self.relieve(supply).await
                {
                    tracing::warn!(%error, resource = supply.resource(), "cannot evict a pod to relieve node pressure");
                }
            }
        }
    }

    async fn relieve(&self, short: PressureResource) -> Result<(), kube::Error> {
        let nodes: Api<Node> = Api::all(self.context.client.clone());
        let node = nodes.get(&self.context.node.name).await?;
        let said = has_condition(&node.status.unwrap_or_default(), short.condition());
        let mut pods = self.pods.all();
        if !said || pods.iter().any(|pod| is_leaving(pod, self.has_files(pod), Timestamp::now())) {
            return Ok(());
        }
        pods.retain(|pod| is_evictable(pod));
        let mut candidates = Vec::new();
        for pod in pods {
            let (used, asked) = (self.used(&pod, short).await, asked(&pod, short));
            let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
            candidates.push(Candidate { pod, priority, used, asked });
        }
        match first_to_evict(candidates) {
            Some(tenant) => self.evict(&tenant.pod, shortage(&tenant, short)).await,
            None => Ok(()),
        }
    }

    fn has_files(&self, pod: &Pod) -> bool {
        self.context.volumes.is_present(&pod.uid().unwrap_or_default())
    }

    /// The bytes that evicting a pod would free.
    async fn used(&self, pod: &Pod, supply: PressureResource) -> u64 {
        let mut used = 0;
        let ids = containers(pod).filter_map(|container| container.container_id.as_deref()?.split_once("://"));
        let ids: Vec<&str> = ids.map(|(_, id)| id).collect();
        for id in ids {
            // One that has just ended uses nothing.
            let Ok(Some(stats)) = self.context.runtime.stats(id).await else { continue };
            let bytes = match supply {
                PressureResource::Memory => stats.memory.and_then(|memory| memory.working_set_bytes),
                PressureResource::Disk => stats.writable_layer.and_then(|layer| layer.used_bytes),
            };
            used += bytes.map_or(0, |bytes| bytes.value);
        }
        if supply == PressureResource::Disk {
            used += self.context.volumes.scratch_bytes(pod, None).await;
        }
        used
    }

    async fn hold_to_limits(&self) {
        for pod in self.pods.all() {
            if runs(&pod)
                && !is_evicted(&pod)
                && !is_static(&pod)
                && let Some(message) = self.beyond_limits(&pod).await
                && let Err(error) = self.evict(&pod, message).await
            {
                tracing::warn!(%error, pod = pod.name_any(), "cannot evict a pod that exceeds its storage limits");
            }
        }
    }

    /// The ephemeral storage limit that a pod exceeds, if any. Pods without limits are not measured.
    async fn beyond_limits(&self, pod: &Pod) -> Option<String> {
        let spec = pod.spec.as_ref()?;
        for volume in spec.volumes.as_deref().unwrap_or_default() {
            if let Some(limit) = volume.empty_dir.as_ref().and_then(|source| source.size_limit.as_ref())
                && let Some(allowed) = limit_bytes(limit)
                && self.context.volumes.scratch_bytes(pod, Some(&volume.name)).await > allowed
            {
                return Some(format!("Usage of EmptyDir volume {:?} exceeds the limit {:?}.", volume.name, limit.0));
            }
        }
        let limits = spec.containers.iter().filter_map(|container| container.resources.as_ref()?.limits.as_ref());
        let allowed = limits
            .filter_map(|limits| limit_bytes(limits.get(PressureResource::Disk.resource())?))
            .reduce(u64::saturating_add)?;
        let beyond = self.used(pod, PressureResource::Disk).await > allowed;
        beyond.then(|| {
            format!("Pod ephemeral local storage usage exceeds the total limit of containers {}Ki.", allowed >> 10)
        })
    }

    async fn evict(&self, pod: &Pod, message: String) -> Result<(), kube::Error> {
        let pods: Api<Pod> = Api::namespaced(self.context.client.clone(), &pod.namespace().unwrap_or_default());
        let meta = json!({"uid": pod.uid(), "resourceVersion": pod.resource_version()});
        let status = json!({"phase": "Failed", "reason": EVICTED, "message": message});
        let patch = Patch::Merge(json!({"metadata": meta, "status": status}));
        match pods.patch_status(&pod.name_any(), &PatchParams::default(), &patch).await {
            Ok(_) => {
                tracing::warn!(pod = pod.name_any(), "pod evicted: {message}");
                self.context.events.warning(about(pod, None), EVICTED, message);
                Ok(())
            }
            // The pod changed or was deleted meanwhile. The next check sees its new state.
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

fn shortage(tenant: &Candidate<Arc<Pod>>, short: PressureResource) -> String {
    let (resource, used, asked) = (short.resource(), tenant.used >> 20, tenant.asked >> 20);
    format!("The node was low on resource: {resource}. The pod used {used}Mi and requested {asked}Mi.")
}

/// A limit of 0 is none.
fn limit_bytes(limit: &Quantity) -> Option<u64> {
    u64::try_from(quantity::units(limit)?).ok().filter(|bytes| *bytes > 0)
}

fn containers(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let status = pod.status.iter();
    status.flat_map(|status| status.init_container_statuses.iter().chain(&status.container_statuses).flatten())
}

fn runs(pod: &Pod) -> bool {
    containers(pod).any(|container| container.state.as_ref().is_some_and(|state| state.running.is_some()))
}

/// Whether an evicted pod still holds its resources.
fn is_leaving(pod: &Pod, has_files: bool, now: Timestamp) -> bool {
    let mut ends = containers(pod).filter_map(|one| one.state.as_ref()?.terminated.as_ref()?.finished_at.as_ref());
    is_evicted(pod) && (runs(pod) || (has_files && ends.any(|end| now.duration_since(end.0) < CLEANUP_TIMEOUT)))
}

/// Whether evicting the pod helps. A DaemonSet's pod would be recreated at once.
fn is_evictable(pod: &Pod) -> bool {
    let daemon = pod.owner_references().iter().any(|owner| owner.controller == Some(true) && owner.kind == "DaemonSet");
    let critical = pod.spec.as_ref().and_then(|spec| spec.priority).is_some_and(|priority| priority >= CRITICAL);
    pod.metadata.deletion_timestamp.is_none() && runs(pod) && !daemon && !critical && !is_static(pod)
}

/// Bytes that a pod's containers asked for.
fn asked(pod: &Pod, supply: PressureResource) -> u64 {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let requests = containers.filter_map(|container| container.resources.as_ref()?.requests.as_ref());
    let amounts = requests.filter_map(|requests| quantity::units(requests.get(supply.resource())?));
    amounts.filter_map(|amount| u64::try_from(amount).ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::{asked, is_evictable, is_leaving};
    use crate::node::pressure::PressureResource;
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
        assert!(is_evictable(&pod("ReplicaSet", 0, running(alone.clone()))));
        assert!(!is_evictable(&pod("DaemonSet", 0, running(alone.clone()))));
        assert!(!is_evictable(&pod("ReplicaSet", 2_000_001_000, running(alone.clone()))));
        assert!(!is_evictable(&pod("ReplicaSet", 0, json!({"phase": "Failed"}))), "it has ended");
        let leaving = |status, has_files, second| {
            is_leaving(
                &pod("ReplicaSet", 0, status),
                has_files,
                jiff::Timestamp::from_second(second).expect("in range"),
            )
        };
        let mut evicted = running(json!("Evicted"));
        assert!(leaving(evicted.clone(), true, 0) && !leaving(running(alone), true, 0));
        evicted["containerStatuses"][0]["state"] =
            json!({"terminated": {"exitCode": 1, "finishedAt": "1970-01-01T00:00:00Z"}});
        assert!(leaving(evicted.clone(), true, 5), "its files still take room");
        assert!(!leaving(evicted.clone(), false, 5) && !leaving(evicted, true, 90));
    }

    #[test]
    fn what_containers_ask_for_adds_up() {
        let pod = pod("ReplicaSet", 0, json!({}));
        assert_eq!((asked(&pod, PressureResource::Memory), asked(&pod, PressureResource::Disk)), (128 << 20, 2048));
    }
}
