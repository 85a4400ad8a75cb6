//! Helpers for writing scenarios, and fake nodes whose pods run as soon as they are scheduled.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::StreamExt;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, DynamicObject, Patch, PatchParams, Preconditions};
use kube::discovery::{ApiCapabilities, ApiResource, Discovery, Scope};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::driver::{Driver, NAME};
use crate::stand::Stand;

/// Fails the test if no scenario progresses for this long. A single one may wait longer, because the others' writes keep
/// restarting a controller that starts slowly.
const TIMEOUT: Duration = Duration::from_secs(120);
const DEFINITIONS: &str = include_str!("../../../../../../tests/tests/group_kinds.yaml");

/// The cluster as one scenario sees it. Objects are `KIND/NAME`; `KIND` alone is all of them, `KIND?LABELS` some.
#[derive(Clone)]
pub(super) struct Stage {
    client: Client,
    kinds: Arc<Vec<(ApiResource, ApiCapabilities)>>,
    /// The uids of all pods that there have been, by namespace.
    pods_seen: Arc<Mutex<BTreeMap<String, BTreeSet<String>>>>,
    /// When any scenario last made progress.
    moved: Arc<Mutex<Instant>>,
    pub(super) namespace: String,
    pub(super) driver: Arc<Driver>,
}

impl Stage {
    /// With the nodes `a` and `b`.
    pub(super) async fn set(stand: &Stand, driver: Arc<Driver>, tasks: &mut JoinSet<()>) -> Self {
        stand.kubectl_in("create -f -", DEFINITIONS).await;
        stand.kubectl("wait --for=condition=Established crd --all").await;
        let client = stand.client().await;
        let discovery = Discovery::new(client.clone()).run().await.unwrap();
        let kinds =
            Arc::new(discovery.groups_alphabetical().iter().flat_map(|group| group.recommended_resources()).collect());
        let moved = Arc::new(Mutex::new(Instant::now()));
        let stage = Self { client, kinds, moved, pods_seen: Arc::default(), namespace: "default".into(), driver };
        stage.node("a", json!([])).await;
        stage.node("b", json!([])).await;
        tasks.spawn(stage.clone().run_pods());
        tasks.spawn(Self { namespace: "kube-node-lease".into(), ..stage.clone() }.renew_leases());
        stage
    }

    pub(super) async fn within(self, namespace: String) -> Self {
        self.make(&format!("Namespace/{namespace}"), json!({})).await;
        Self { namespace, ..self }
    }

    pub(super) async fn node(&self, name: &str, taints: Value) {
        let node = format!("Node/{name}");
        self.make(&node, json!({"metadata": {"labels": {"host": name}}, "spec": {"taints": taints}})).await;
        self.make(&format!("CSINode/{name}"), json!({"spec": {"drivers": [{"name": NAME, "nodeID": name}]}})).await;
        let room = json!({"cpu": "4", "memory": "8Gi", "pods": "110"});
        self.report(&node, json!({"allocatable": room, "conditions": [{"type": "Ready", "status": "True"}]})).await;
    }

    fn api<'a>(&self, what: &'a str) -> (Api<DynamicObject>, &'a str, &ApiResource) {
        let (kind, name) = what.split_once(['/', '?']).unwrap_or((what, ""));
        let (resource, about) = self.kinds.iter().find(|(resource, _)| resource.kind == kind).expect(kind);
        let api = match about.scope {
            Scope::Cluster => Api::all_with(self.client.clone(), resource),
            Scope::Namespaced => Api::namespaced_with(self.client.clone(), &self.namespace, resource),
        };
        (api, name, resource)
    }

    pub(super) async fn make(&self, what: &str, mut object: Value) {
        let (api, name, resource) = self.api(what);
        (object["apiVersion"], object["kind"]) = (json!(resource.api_version), json!(resource.kind));
        object["metadata"]["name"] = json!(name);
        api.patch(name, &PatchParams::apply("story"), &Patch::Apply(object)).await.expect(what);
    }

    /// Merges `value` in at a path such as `spec.replicas`.
    pub(super) async fn change(&self, what: &str, path: &str, value: Value) {
        let (api, name, _) = self.api(what);
        let change = path.rsplit('.').fold(value, |inner, key| json!({key: inner}));
        api.patch(name, &PatchParams::default(), &Patch::Merge(change)).await.expect(what);
    }

    pub(super) async fn report(&self, what: &str, status: Value) {
        let (api, name, _) = self.api(what);
        api.patch_status(name, &PatchParams::default(), &Patch::Merge(json!({"status": status}))).await.expect(what);
    }

    /// Deletes, and waits for the end.
    pub(super) async fn delete_by(&self, what: &str, how: DeleteParams) {
        let (api, name, _) = self.api(what);
        let uid = self.read(what, "metadata.uid").await;
        api.delete(name, &how).await.expect(what);
        self.waits(what, "metadata.uid", "another", |now| now != uid).await;
    }

    pub(super) async fn delete(&self, what: &str) {
        self.delete_by(what, DeleteParams::background()).await;
    }

    /// What the objects have at a path, sorted, with spaces between; lists are walked through.
    pub(super) async fn read(&self, what: &str, path: &str) -> String {
        let (api, rest, _) = self.api(what);
        let objects = match what.contains('/') {
            true => Vec::from_iter(api.get_opt(rest).await.expect(what)),
            false => api.list(&kube::api::ListParams::default().labels(rest)).await.expect(what).items,
        };
        let mut found: Vec<Value> = objects.iter().map(|object| json!(object)).collect();
        for key in path.split('.') {
            let inner = found.iter().filter_map(|value| value.get(key));
            found = inner.flat_map(|value| value.as_array().cloned().unwrap_or_else(|| vec![value.clone()])).collect();
        }
        let mut words: Vec<String> = found.iter().map(|value| value.to_string().replace('"', "")).collect();
        words.sort();
        words.join(" ")
    }

    pub(super) async fn waits(&self, what: &str, path: &str, expect: &str, is_it: impl Fn(&str) -> bool) {
        loop {
            let found = self.read(what, path).await;
            if is_it(&found) {
                *self.moved.lock().unwrap() = Instant::now();
                return;
            }
            let still = self.moved.lock().unwrap().elapsed();
            assert!(still < TIMEOUT, "{}: {what} {path} is {found:?}, not {expect:?}", self.namespace);
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    pub(super) async fn sees(&self, what: &str, path: &str, expect: &str) {
        self.waits(what, path, expect, |found| found == expect).await;
    }

    pub(super) async fn sees_none(&self, what: &str) {
        self.sees(what, "metadata.name", "").await;
    }

    /// How many distinct pods the scenario has had. Used to check that none is created twice.
    pub(super) fn pods_seen(&self) -> usize {
        self.pods_seen.lock().unwrap().get(&self.namespace).map_or(0, BTreeSet::len)
    }

    async fn renew_leases(self) {
        loop {
            for node in self.read("Node", "metadata.name").await.split(' ') {
                self.make(&format!("Lease/{node}"), json!({"spec": {"renewTime": MicroTime(Timestamp::now())}})).await;
            }
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
    }

    /// What agents would say. A pod that is never restarted succeeds at once; one that is gone meanwhile is no error.
    async fn run_pods(self) {
        let all = watcher(Api::<Pod>::all(self.client.clone()), watcher::Config::default());
        let mut all = std::pin::pin!(all.applied_objects().enumerate());
        while let Some((number, pod)) = all.next().await {
            let Ok(pod) = pod else { continue };
            let (namespace, name, spec) = (pod.namespace().unwrap(), pod.name_any(), pod.spec.as_ref().unwrap());
            let pods = Api::<Pod>::namespaced(self.client.clone(), &namespace);
            self.pods_seen.lock().unwrap().entry(namespace).or_default().extend(pod.uid());
            if pod.metadata.deletion_timestamp.is_some() {
                let exactly = Preconditions { uid: pod.uid(), resource_version: None };
                let _ = pods.delete(&name, &DeleteParams::default().grace_period(0).preconditions(exactly)).await;
            } else if spec.node_name.is_some() && pod.status.as_ref().is_none_or(|status| status.pod_ip.is_none()) {
                let phase = if spec.restart_policy.as_deref() == Some("Never") { "Succeeded" } else { "Running" };
                let status = json!({"metadata": {"resourceVersion": pod.resource_version()}, "status": {"phase": phase,
                    "podIP": format!("10.1.{}.{}", number / 250, number % 250 + 1),
                    "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": Timestamp::now()}]}});
                let _ = pods.patch_status(&name, &PatchParams::default(), &Patch::Merge(status)).await;
            }
        }
    }
}

/// A pod, or a template, with the label `app=x`, the image `1`, and `more` in its spec.
pub(super) fn pod(mut more: Value) -> Value {
    more["containers"] = json!([{"name": "c", "image": "1"}]);
    json!({"metadata": {"labels": {"app": "x"}}, "spec": more})
}

/// What selects such pods.
pub(super) fn selector() -> Value {
    json!({"matchLabels": {"app": "x"}})
}
