//! Reads and writes the objects of `groupsnapshot.storage.k8s.io`, which have no Rust types here.

use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, PostParams};
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, ReconcileError, ReconcileResult, patch, patch_status};

pub(super) const GROUP: &str = "groupsnapshot.storage.k8s.io";
pub(super) const GROUP_SNAPSHOT_KIND: &str = "VolumeGroupSnapshot";
pub(super) const CONTENT: &str = "VolumeGroupSnapshotContent";
pub(super) const CLASS: &str = "VolumeGroupSnapshotClass";
/// Requeue delay for changes that these watches do not report.
pub(super) const LATER: Verdict = Verdict::After(Duration::from_secs(1));

pub(super) fn resource(group: &str, kind: &str) -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk(group, "v1", kind))
}

/// The API for a kind in a namespace, or cluster-wide if `namespace` is empty.
pub(super) fn api(context: &Context, group: &str, kind: &str, namespace: &str) -> Api<DynamicObject> {
    match namespace {
        "" => Api::all_with(context.client.clone(), &resource(group, kind)),
        _ => Api::namespaced_with(context.client.clone(), namespace, &resource(group, kind)),
    }
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// One field of a content's reference to its group snapshot.
pub(super) fn whose<'a>(content: &'a DynamicObject, part: &str) -> &'a str {
    text(&content.data["spec"]["volumeGroupSnapshotRef"][part])
}

pub(super) fn is_of(content: &DynamicObject, group_snapshot: &DynamicObject) -> bool {
    group_snapshot.metadata.uid.as_deref() == Some(whose(content, "uid"))
}

/// Creates an object, or returns the existing one of that name.
pub(super) async fn make(api: &Api<DynamicObject>, new: &DynamicObject) -> Result<DynamicObject, ReconcileError> {
    match api.create(&PostParams::default(), new).await {
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(api.get(&new.name_any()).await?),
        made => Ok(made?),
    }
}

pub(super) async fn hold(api: &Api<DynamicObject>, object: &DynamicObject, finalizers: Vec<String>) -> ReconcileResult {
    patch(api, object, json!({"metadata": {"finalizers": finalizers}})).await?;
    Ok(Verdict::Settled)
}

/// Writes an error to the status, unless it is already there.
pub(super) async fn fail(api: &Api<DynamicObject>, object: &DynamicObject, message: &str) -> ReconcileResult {
    if object.data["status"]["error"]["message"] != message {
        let error = json!({"message": message, "time": Timestamp::now()});
        patch_status(api, object, json!({"status": {"readyToUse": false, "error": error}})).await?;
    }
    Ok(Verdict::Failed)
}
