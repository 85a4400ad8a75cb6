//! The context, result and error types shared by all reconcile functions, with helpers for events, patches and finalizers.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use cairn_events::{Heartbeat, Recorder, Severity, reference};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::ObjectReference;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

use crate::base::address_pool::Pool;
use crate::base::cache::Cache;
use crate::base::csi::{Csi, CsiError};
use crate::base::queue::Verdict;

/// Minimum interval between two identical events.
const EVENT_REPEAT_INTERVAL: Duration = Duration::from_secs(30);

/// Clients and state shared by all controllers.
pub(crate) struct Context {
    pub(crate) client: Client,
    pub(crate) cache: Cache,
    pub(crate) csi: Csi,
    /// Addresses for load balancers.
    pub(crate) pool: Option<Pool>,
    /// Lease heartbeats by node name.
    pub(crate) heartbeats: Mutex<BTreeMap<String, Heartbeat>>,
    /// Serializes attach decisions across nodes.
    pub(crate) attaching: tokio::sync::Mutex<()>,
    recorder: Recorder,
    said: Mutex<BTreeMap<String, (String, Instant)>>,
}

/// Why a reconcile failed. It is retried later.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReconcileError {
    /// The API server refused or could not be reached.
    #[error(transparent)]
    Api(#[from] kube::Error),
    /// The CSI driver refused or could not be reached. An event has been recorded for the user.
    #[error("{}: {}", .0.call, .0.message)]
    Csi(#[from] CsiError),
}

impl ReconcileError {
    /// Whether a concurrent write came first. The reconcile is then retried promptly.
    pub(crate) fn is_conflict(&self) -> bool {
        matches!(self, Self::Api(kube::Error::Api(status)) if status.code == 409)
    }

    /// The object is gone.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(self, Self::Api(kube::Error::Api(status)) if status.code == 404)
    }
}

/// The result of reconciling one object.
pub(crate) type ReconcileResult = Result<Verdict, ReconcileError>;

impl Context {
    pub(crate) fn new(client: Client, cache: Cache, csi: Csi, pool: Option<Pool>) -> Self {
        let recorder = Recorder::new(client.clone(), "cairn-controllers", None);
        Self {
            client,
            cache,
            csi,
            pool,
            heartbeats: Mutex::default(),
            attaching: tokio::sync::Mutex::new(()),
            recorder,
            said: Mutex::new(BTreeMap::new()),
        }
    }

    /// Records an event about an object. Repeats of the same event are rate limited.
    pub(crate) async fn record_event<K>(&self, about: &K, severity: Severity, reason: &str, message: &str)
    where
        K: Resource<DynamicType = ()>,
    {
        self.record_event_for(&reference(about), severity, reason, message).await;
    }

    /// Like [`Self::record_event`], for an object that has no Rust type.
    pub(crate) async fn record_event_for(
        &self,
        about: &ObjectReference,
        severity: Severity,
        reason: &str,
        message: &str,
    ) {
        let cause = format!("{reason}: {message}");
        {
            let mut said = self.said.lock().expect("event lock is not poisoned");
            let object = format!("{:?}/{:?}/{reason}", about.kind, about.uid);
            let now = Instant::now();
            said.retain(|_, (_, at)| now.duration_since(*at) < EVENT_REPEAT_INTERVAL);
            if said.get(&object).is_some_and(|(last, _)| *last == cause) {
                return;
            }
            said.insert(object, (cause, now));
        }
        self.recorder.record(about, severity, reason, message).await;
    }

    /// The API for kind `K` in one namespace.
    pub(crate) fn within<K>(&self, namespace: &str) -> Api<K>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        Api::namespaced(self.client.clone(), namespace)
    }

    /// The cluster-wide API for kind `K`.
    pub(crate) fn cluster<K: Resource<DynamicType = ()>>(&self) -> Api<K> {
        Api::all(self.client.clone())
    }
}

/// Applies a merge patch. Fails with a conflict if the object changed since it was read.
pub(crate) async fn patch<K>(api: &Api<K>, object: &K, change: Value) -> Result<K, ReconcileError>
where
    K: Resource + Clone + DeserializeOwned + std::fmt::Debug,
{
    let name = object.meta().name.clone().unwrap_or_default();
    Ok(api.patch(&name, &PatchParams::default(), &Patch::Merge(guarded(object, change))).await?)
}

/// Like [`patch`], for the status subresource.
pub(crate) async fn patch_status<K>(api: &Api<K>, object: &K, change: Value) -> Result<K, ReconcileError>
where
    K: Resource + Clone + DeserializeOwned + std::fmt::Debug,
{
    let name = object.meta().name.clone().unwrap_or_default();
    Ok(api.patch_status(&name, &PatchParams::default(), &Patch::Merge(guarded(object, change))).await?)
}

fn guarded<K: Resource>(object: &K, mut change: Value) -> Value {
    if let Some(version) = &object.meta().resource_version {
        change["metadata"]["resourceVersion"] = Value::String(version.clone());
    }
    change
}

/// The object's finalizers with `finalizer` added.
pub(crate) fn with_finalizer<K: Resource>(object: &K, finalizer: &str) -> Vec<String> {
    let mut all = object.meta().finalizers.clone().unwrap_or_default();
    if !all.iter().any(|one| one == finalizer) {
        all.push(finalizer.to_owned());
    }
    all
}

/// The object's finalizers with `gone` removed.
pub(crate) fn without_finalizers<K: Resource>(object: &K, gone: &[&str]) -> Vec<String> {
    let all = object.meta().finalizers.iter().flatten();
    all.filter(|one| !gone.contains(&one.as_str())).cloned().collect()
}

/// Whether an object has a finalizer.
pub(crate) fn has_finalizer<K: Resource>(object: &K, finalizer: &str) -> bool {
    object.meta().finalizers.iter().flatten().any(|one| one == finalizer)
}

/// Test helper that builds typed objects from JSON.
#[cfg(test)]
pub(crate) mod given {
    use std::sync::Arc;

    use serde::de::DeserializeOwned;
    use serde_json::Value;

    /// An object from its manifest.
    pub(crate) fn object<K: DeserializeOwned>(manifest: Value) -> Arc<K> {
        Arc::new(serde_json::from_value(manifest).expect("the manifest is one of this kind"))
    }
}
