//! The scheduling loop: watches the cluster, decides for each unscheduled pod, and executes the decision.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use cairn_events::{Recorder, Severity, WatchBackoff, reference};
use futures::StreamExt;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass};
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::runtime::reflector::{self, Store};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::decide::{Decision, decide};
use crate::snapshot::{Snapshot, claims_of, has_ended, node_name, priority};
use crate::volumes::SELECTED_NODE;

/// The scheduler's configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// Credentials for the API server.
    pub kubeconfig: PathBuf,
}

/// Why the scheduler cannot start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The credentials cannot be read.
    #[error("cannot read the credentials in {0}: {1}")]
    Kubeconfig(PathBuf, String),
    /// No API client can be built from the credentials.
    #[error("cannot create an API client: {0}")]
    Client(#[from] kube::Error),
}

/// The default `schedulerName`.
const NAME: &str = "default-scheduler";

/// Retry interval for unscheduled pods. A failed write produces no watch event.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Schedules until `shutdown`.
///
/// # Errors
/// When it cannot start; later trouble is logged and tried again.
pub async fn run(config: Config, shutdown: CancellationToken) -> Result<(), Error> {
    let unreadable = |error: String| Error::Kubeconfig(config.kubeconfig.clone(), error);
    let kubeconfig = Kubeconfig::read_from(&config.kubeconfig).map_err(|error| unreadable(error.to_string()))?;
    let options = KubeConfigOptions::default();
    let client_config = kube::Config::from_custom_kubeconfig(kubeconfig, &options).await;
    let client = Client::try_from(client_config.map_err(|error| unreadable(error.to_string()))?)?;
    let mut tasks = JoinSet::new();
    let changed = Arc::new(Notify::new());
    let cache = Cache {
        nodes: follow(&mut tasks, &client, &changed),
        namespaces: follow(&mut tasks, &client, &changed),
        pods: follow(&mut tasks, &client, &changed),
        claims: follow(&mut tasks, &client, &changed),
        volumes: follow(&mut tasks, &client, &changed),
        classes: follow(&mut tasks, &client, &changed),
        drivers: follow(&mut tasks, &client, &changed),
        csi_nodes: follow(&mut tasks, &client, &changed),
        capacities: follow(&mut tasks, &client, &changed),
    };
    let recorder = Recorder::new(client.clone(), NAME, None);
    let mut scheduler = Scheduler {
        client,
        cache,
        recorder,
        assumed: BTreeMap::new(),
        promised: BTreeMap::new(),
        said: BTreeMap::new(),
    };
    tokio::select! {
        () = scheduler.ready() => {}
        () = shutdown.cancelled() => return Ok(()),
    }
    loop {
        let pending = scheduler.pass().await;
        let retry =
            async { if pending { tokio::time::sleep(RETRY_INTERVAL).await } else { std::future::pending().await } };
        tokio::select! {
            () = changed.notified() => {}
            () = retry => {}
            () = shutdown.cancelled() => return Ok(()),
        }
    }
}

/// Keeps a store of all objects of one kind, and says when it changed.
fn follow<K>(tasks: &mut JoinSet<()>, client: &Client, changed: &Arc<Notify>) -> Store<K>
where
    K: Resource<DynamicType = ()>
        + reflector::Lookup<DynamicType = ()>
        + Clone
        + DeserializeOwned
        + std::fmt::Debug
        + Send
        + Sync
        + 'static,
{
    let (store, writer) = reflector::store();
    let api: Api<K> = Api::all(client.clone());
    let changed = Arc::clone(changed);
    tasks.spawn(async move {
        let stream = watcher(api, watcher::Config::default()).backoff(WatchBackoff::default()).reflect(writer);
        let mut stream = pin!(stream);
        while let Some(event) = stream.next().await {
            match event {
                Ok(_) => changed.notify_one(),
                Err(error) => {
                    let kind = <K as Resource>::kind(&());
                    tracing::debug!(%error, %kind, "watch failed; retrying");
                }
            }
        }
    });
    store
}

struct Cache {
    nodes: Store<Node>,
    namespaces: Store<Namespace>,
    pods: Store<Pod>,
    claims: Store<PersistentVolumeClaim>,
    volumes: Store<PersistentVolume>,
    classes: Store<StorageClass>,
    drivers: Store<CSIDriver>,
    csi_nodes: Store<CSINode>,
    capacities: Store<CSIStorageCapacity>,
}

struct Scheduler {
    client: Client,
    cache: Cache,
    recorder: Recorder,
    /// Pods bound by us whose binding the watch has not shown yet, by uid.
    assumed: BTreeMap<String, String>,
    /// Pods to which the last pass gave a node, by uid, with their places in it.
    promised: BTreeMap<String, usize>,
    /// The last reason reported for each pod, by UID, to avoid repeating it on every pass.
    said: BTreeMap<String, String>,
}

/// Sorts by priority, then pods that were given a node in the last pass, then age. Otherwise an older pod whose claim
/// appeared later could take the place for which another pod's volume is being provisioned.
fn sort_queue(waiting: &mut [&Arc<Pod>], promised: &BTreeMap<String, usize>) {
    waiting.sort_by_cached_key(|pod| {
        let turn = pod.uid().and_then(|uid| promised.get(&uid).copied()).unwrap_or(usize::MAX);
        (Reverse(priority(pod)), turn, pod.creation_timestamp().map(|time| time.0), pod.name_any())
    });
}

impl Scheduler {
    async fn ready(&self) {
        let cache = &self.cache;
        let _ = tokio::join!(
            cache.nodes.wait_until_ready(),
            cache.namespaces.wait_until_ready(),
            cache.pods.wait_until_ready(),
            cache.claims.wait_until_ready(),
            cache.volumes.wait_until_ready(),
            cache.classes.wait_until_ready(),
            cache.drivers.wait_until_ready(),
            cache.csi_nodes.wait_until_ready(),
            cache.capacities.wait_until_ready(),
        );
    }

    fn snapshot(&self, pods: &[Arc<Pod>]) -> Snapshot {
        let key = |claim: &PersistentVolumeClaim| (claim.namespace().unwrap_or_default(), claim.name_any());
        let mut snapshot = Snapshot::new(self.cache.nodes.state(), pods, &self.assumed);
        let namespaces = self.cache.namespaces.state();
        snapshot.namespaces = namespaces.into_iter().map(|namespace| (namespace.name_any(), namespace)).collect();
        snapshot.claims = self.cache.claims.state().into_iter().map(|claim| (key(&claim), claim)).collect();
        snapshot.volumes = self.cache.volumes.state().into_iter().map(|volume| (volume.name_any(), volume)).collect();
        snapshot.classes = self.cache.classes.state().into_iter().map(|class| (class.name_any(), class)).collect();
        snapshot.drivers = self.cache.drivers.state().into_iter().map(|driver| (driver.name_any(), driver)).collect();
        snapshot.csi_nodes = self.cache.csi_nodes.state().into_iter().map(|node| (node.name_any(), node)).collect();
        snapshot.capacities = self.cache.capacities.state();
        snapshot
    }

    /// Decides for every unscheduled pod in order. Returns whether any remains unscheduled.
    async fn pass(&mut self) -> bool {
        let pods = self.cache.pods.state();
        let alive = |uid: &String| pods.iter().any(|pod| pod.uid().as_ref() == Some(uid) && node_name(pod).is_none());
        self.assumed.retain(|uid, _| alive(uid));
        self.said.retain(|uid, _| alive(uid));
        let mut snapshot = self.snapshot(&pods);
        let mut waiting: Vec<&Arc<Pod>> = pods.iter().filter(|pod| self.is_ours(pod)).collect();
        sort_queue(&mut waiting, &std::mem::take(&mut self.promised));
        let mut told = BTreeSet::new();
        for pod in &waiting {
            let node = self.carry_out(pod, decide(&snapshot, pod), &mut told).await;
            // Reserve the resources for the rest of the pass, also while its volume is provisioned or if a response was lost.
            if let Some(facts) = node.and_then(|node| snapshot.nodes.get_mut(&node)) {
                facts.add(pod);
                self.promised.insert(pod.uid().unwrap_or_default(), self.promised.len());
            }
        }
        waiting.iter().any(|pod| self.is_ours(pod))
    }

    /// The node that the pod has, or is going to have. `told`: claims for which an earlier pod of this pass has chosen.
    async fn carry_out(
        &mut self,
        pod: &Pod,
        decision: Decision,
        told: &mut BTreeSet<(String, String)>,
    ) -> Option<String> {
        match decision {
            Decision::Bind(node) => {
                self.bind(pod, &node).await;
                Some(node)
            }
            Decision::SelectNode { node, mut claims } => {
                claims.retain(|claim| !told.contains(claim));
                told.extend(claims_of(pod));
                self.select_node(&node, &claims).await;
                Some(node)
            }
            Decision::Preempt { node, victims, why } => {
                self.nominate_and_preempt(pod, &node, &victims, &why).await;
                Some(node)
            }
            Decision::Unschedulable(why) => {
                self.report_unschedulable(pod, &why).await;
                None
            }
        }
    }

    fn is_ours(&self, pod: &Pod) -> bool {
        let name = pod.spec.as_ref().and_then(|spec| spec.scheduler_name.as_deref()).unwrap_or(NAME);
        let assumed = pod.uid().is_some_and(|uid| self.assumed.contains_key(&uid));
        let gated = pod.spec.iter().any(|spec| spec.scheduling_gates.as_ref().is_some_and(|gates| !gates.is_empty()));
        name == NAME
            && !gated
            && node_name(pod).is_none()
            && !assumed
            && !has_ended(pod)
            && pod.metadata.deletion_timestamp.is_none()
    }

    fn pods(&self, pod: &Pod) -> Api<Pod> {
        Api::namespaced(self.client.clone(), &pod.namespace().unwrap_or_default())
    }

    async fn bind(&mut self, pod: &Pod, node: &str) {
        let name = pod.name_any();
        let binding = json!({
            "apiVersion": "v1", "kind": "Binding",
            "metadata": {"name": name, "namespace": pod.namespace(), "uid": pod.uid()},
            "target": {"apiVersion": "v1", "kind": "Node", "name": node},
        });
        let answer: Result<serde_json::Value, _> =
            self.pods(pod).create_subresource("binding", &name, &PostParams::default(), &binding).await;
        if let Err(error) = answer {
            tracing::warn!(pod = name, node, %error, "cannot bind pod; will retry");
            return;
        }
        self.assumed.insert(pod.uid().unwrap_or_default(), node.to_owned());
        let message = format!("Successfully assigned {}/{name} to {node}", pod.namespace().unwrap_or_default());
        self.recorder.record(&reference(pod), Severity::Normal, "Scheduled", &message).await;
    }

    async fn select_node(&self, node: &str, claims: &[(String, String)]) {
        for (namespace, name) in claims {
            let api: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), namespace);
            let patch = json!({"metadata": {"annotations": {SELECTED_NODE: node}}});
            if let Err(error) = api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await {
                tracing::warn!(claim = name, node, %error, "cannot set the claim's selected node; will retry");
            }
        }
    }

    /// One event and one condition for each new reason.
    async fn report_unschedulable(&mut self, pod: &Pod, why: &str) {
        let uid = pod.uid().unwrap_or_default();
        if self.said.get(&uid).is_some_and(|said| said == why) {
            return;
        }
        let patch = json!({"metadata": {"resourceVersion": pod.resource_version()}, "status": unscheduled(None, why)});
        if self.patch_status(pod, patch).await {
            self.said.insert(uid, why.to_owned());
            self.recorder.record(&reference(pod), Severity::Warning, "FailedScheduling", why).await;
        }
    }

    /// Nominates the node, then deletes the victims. Both writes carry the resource versions that the decision was based on,
    /// so a decision repeated from a stale cache has no effect.
    async fn nominate_and_preempt(&mut self, pod: &Pod, node: &str, victims: &[Arc<Pod>], why: &str) {
        let promised = pod.status.as_ref().and_then(|status| status.nominated_node_name.as_deref());
        if promised != Some(node) {
            let version = json!({"resourceVersion": pod.resource_version()});
            let patch = json!({"metadata": version, "status": unscheduled(Some(node), why)});
            if !self.patch_status(pod, patch).await {
                return;
            }
            self.said.insert(pod.uid().unwrap_or_default(), why.to_owned());
            self.recorder.record(&reference(pod), Severity::Warning, "FailedScheduling", why).await;
        }
        for victim in victims {
            self.preempt(victim, pod, node).await;
        }
    }

    /// Deletes the victim with its own grace period.
    async fn preempt(&self, victim: &Pod, pod: &Pod, node: &str) {
        let exactly = Preconditions { uid: victim.uid(), resource_version: victim.resource_version() };
        let params = DeleteParams::default().preconditions(exactly);
        let name = victim.name_any();
        if let Err(error) = self.pods(victim).delete(&name, &params).await {
            tracing::debug!(pod = name, %error, "cannot preempt pod; will retry");
            return;
        }
        let message = format!(
            "Preempted on node {node} by pod {}/{}, whose priority is {}; this one's is {}",
            pod.namespace().unwrap_or_default(),
            pod.name_any(),
            priority(pod),
            priority(victim)
        );
        self.recorder.record(&reference(victim), Severity::Normal, "Preempted", &message).await;
    }

    async fn patch_status(&self, pod: &Pod, patch: serde_json::Value) -> bool {
        let (name, patch) = (pod.name_any(), Patch::Strategic(patch));
        let answer = self.pods(pod).patch_status(&name, &PatchParams::default(), &patch).await;
        if let Err(error) = &answer {
            tracing::debug!(pod = name, %error, "cannot write pod status; will retry");
        }
        answer.is_ok()
    }
}

/// The status of an unscheduled pod, with its nominated node if it has one.
fn unscheduled(promised: Option<&str>, why: &str) -> serde_json::Value {
    let condition = json!({"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": why});
    json!({"nominatedNodeName": promised, "conditions": [condition]})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_was_promised_a_node_goes_before_its_equals() {
        let pods = [("a", 0), ("b", 0), ("c", 0), ("d", 1)].map(|(name, priority)| {
            let pod =
                json!({"metadata": {"name": name, "uid": name}, "spec": {"containers": [], "priority": priority}});
            Arc::new(serde_json::from_value::<Pod>(pod).unwrap())
        });
        let mut waiting = pods.each_ref();
        sort_queue(&mut waiting, &[("c".into(), 0), ("b".into(), 1)].into());
        assert_eq!(waiting.map(|pod| pod.name_any()), ["d", "c", "b", "a"]);
    }
}
