//! Maintains a mirror Pod in the API for each static pod, so that users see it and the scheduler counts it. Changes to a
//! mirror do not affect the pod, and a deleted mirror is recreated.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::{Api, ResourceExt as _};
use serde_json::json;
use tokio::sync::watch;

use crate::directory::Directory;
use crate::pod::{Shared, merge_patch};
use crate::statics::{is_static, original};

/// Sync interval. A sync makes no API request if nothing differs.
const PERIOD: Duration = Duration::from_secs(1);
const AFTER_FAILURE: Duration = Duration::from_secs(5);

/// Keeps mirror pods in sync with static pods.
pub(crate) struct Mirrors {
    pub(crate) context: Shared,
    /// The mirrors that the watch of this node's pods has brought.
    pub(crate) seen: Directory,
    pub(crate) node_uid: watch::Receiver<Option<String>>,
}

impl Mirrors {
    /// Runs until dropped.
    pub(crate) async fn keep(self) {
        let (mut pods, mut seen) = (self.context.pods.changes(), self.seen.changes());
        loop {
            // Most nodes have neither.
            tokio::select! {
                _ = pods.wait_for(|pods| pods.values().any(|pod| is_static(pod))) => {}
                _ = seen.wait_for(|seen| !seen.is_empty()) => {}
            }
            tokio::time::sleep(PERIOD).await;
            let Some(node_uid) = self.node_uid.borrow().clone() else { continue };
            let raced = |error: &kube::Error| matches!(error, kube::Error::Api(status) if status.code == 409);
            if let Some(error) = self.compare(&node_uid).await.into_iter().find(|error| !raced(error)) {
                tracing::warn!(%error, "cannot sync the mirror pod of a static pod");
                tokio::time::sleep(AFTER_FAILURE).await;
            }
        }
    }

    async fn compare(&self, node_uid: &str) -> Vec<kube::Error> {
        let (mut unshown, mut errors) = (self.context.pods.all(), Vec::new());
        unshown.retain(|pod| is_static(pod));
        for mirror in self.seen.all() {
            let found = unshown.iter().position(|pod| original(pod) == original(&mirror));
            let done = match found.filter(|_| mirror.metadata.deletion_timestamp.is_none()) {
                Some(at) => self.report(&mirror, &unshown.swap_remove(at)).await,
                None => self.delete(&mirror).await,
            };
            errors.extend(done.err());
        }
        for pod in unshown {
            errors.extend(self.create(&pod, node_uid).await.err());
        }
        errors
    }

    async fn create(&self, pod: &Pod, node_uid: &str) -> Result<(), kube::Error> {
        let mut mirror = Pod { status: None, ..pod.clone() };
        mirror.metadata.uid = None;
        mirror.owner_references_mut().push(OwnerReference {
            api_version: "v1".into(),
            kind: "Node".into(),
            name: self.context.node.name.clone(),
            uid: node_uid.to_owned(),
            controller: Some(true),
            ..Default::default()
        });
        self.api(pod).create(&PostParams::default(), &mirror).await.map(drop)
    }

    async fn report(&self, mirror: &Pod, pod: &Pod) -> Result<(), kube::Error> {
        let (shown, Some(mut status)) = (mirror.status.clone().unwrap_or_default(), pod.status.clone()) else {
            return Ok(());
        };
        status.qos_class.clone_from(&shown.qos_class);
        let Some(change) = merge_patch(&json!(shown), &json!(status)) else { return Ok(()) };
        let patch = Patch::Merge(json!({"metadata": {"resourceVersion": mirror.resource_version()}, "status": change}));
        self.api(mirror).patch_status(&mirror.name_any(), &PatchParams::default(), &patch).await.map(drop)
    }

    async fn delete(&self, mirror: &Pod) -> Result<(), kube::Error> {
        let this = Preconditions { uid: mirror.uid(), resource_version: None };
        let at_once = DeleteParams::default().grace_period(0).preconditions(this);
        self.api(mirror).delete(&mirror.name_any(), &at_once).await.map(drop)
    }

    fn api(&self, pod: &Pod) -> Api<Pod> {
        Api::namespaced(self.context.client.clone(), &pod.namespace().unwrap_or_default())
    }
}
