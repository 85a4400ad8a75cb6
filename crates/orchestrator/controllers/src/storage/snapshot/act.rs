//! Executes the step chosen for a snapshot.

use std::time::Duration;

use cairn_events::{Severity, reference};
use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, DeleteParams, DynamicObject, PostParams};
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

use super::decide::Step;
use super::names::{BEING_DELETED, CONTENT_FINALIZER, FINALIZERS};
use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, ReconcileError, ReconcileResult, patch, patch_status, without_finalizers};
use crate::base::snapshot_kinds::{VolumeSnapshot, VolumeSnapshotContent};
use crate::storage::consistency::{self, CRASH_CONSISTENT};

/// Fallback requeue delay for changes that a watch should report.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// Requeue delay while the cache catches up.
const SOON: Duration = Duration::from_millis(50);

/// Executes a step. `content` is the one that the decision was based on.
pub(super) async fn take(
    context: &Context,
    snapshot: &VolumeSnapshot,
    content: Option<&VolumeSnapshotContent>,
    step: Step,
) -> ReconcileResult {
    let snapshots = context.within::<VolumeSnapshot>(&snapshot.namespace().unwrap_or_default());
    let contents = context.cluster::<VolumeSnapshotContent>();
    match (step, content) {
        (Step::Protect, _) => {
            let mut finalizers = without_finalizers(snapshot, &FINALIZERS);
            finalizers.extend(FINALIZERS.map(str::to_owned));
            patch(&snapshots, snapshot, json!({"metadata": {"finalizers": finalizers}})).await?;
        }
        (Step::SetClass(name), _) => {
            patch(&snapshots, snapshot, json!({"spec": {"volumeSnapshotClassName": name}})).await?;
        }
        (Step::Make(spec), _) => make(context, snapshot, spec).await?,
        (Step::Tell(status), _) => {
            let cause = content.and_then(|content| content.annotations().get(CRASH_CONSISTENT));
            if let Some(cause) = cause.filter(|_| status["readyToUse"] == true && !snapshot.is_ready()) {
                consistency::warn(context, &reference(snapshot), cause).await;
            }
            write_status(context, &snapshots, snapshot, status).await?;
        }
        (Step::Lose(name), _) => {
            if contents.get_opt(&name).await?.is_some() {
                return Ok(Verdict::After(SOON));
            }
            let message = format!("VolumeSnapshotContent is missing: there is none named {name}");
            fail(context, &snapshots, snapshot, "SnapshotContentMissing", &message).await?;
            return Ok(Verdict::After(RESYNC_INTERVAL));
        }
        (Step::Fail { reason, message }, _) => {
            fail(context, &snapshots, snapshot, reason, &message).await?;
            return Ok(Verdict::After(RESYNC_INTERVAL));
        }
        (Step::Hold(message), _) => {
            context.record_event(snapshot, Severity::Warning, "SnapshotDeletePending", &message).await;
            return Ok(Verdict::After(RESYNC_INTERVAL));
        }
        (Step::Tie, Some(content)) => {
            let mut spec = json!({"volumeSnapshotRef": {"uid": snapshot.metadata.uid}});
            if let Some(class) = &snapshot.spec.volume_snapshot_class_name {
                spec["volumeSnapshotClassName"] = json!(class);
            }
            patch(&contents, content, json!({"spec": spec})).await?;
        }
        (Step::Mark, Some(content)) => {
            patch(&contents, content, json!({"metadata": {"annotations": {BEING_DELETED: "yes"}}})).await?;
        }
        (Step::DeleteContent, Some(content)) => {
            contents.delete(&content.name_any(), &DeleteParams::default()).await?;
        }
        (Step::LetGo, _) => return remove_finalizers(&snapshots, &contents, snapshot).await,
        (Step::Rest | Step::Tie | Step::Mark | Step::DeleteContent, _) => {}
    }
    Ok(Verdict::Settled)
}

/// Creates the content. Its name contains the snapshot's UID, which makes retries idempotent.
async fn make(context: &Context, snapshot: &VolumeSnapshot, spec: Value) -> Result<(), ReconcileError> {
    let kind = ApiResource::erase::<VolumeSnapshotContent>(&());
    let mut content = DynamicObject::new(&snapshot.content_name(), &kind).data(json!({"spec": spec}));
    content.metadata.finalizers = Some(vec![CONTENT_FINALIZER.to_owned()]);
    let contents: Api<DynamicObject> = Api::all_with(context.client.clone(), &kind);
    match contents.create(&PostParams::default(), &content).await {
        Err(kube::Error::Api(status)) if status.code == 409 => {}
        other => drop(other?),
    }
    let message = format!("Waiting for a snapshot {} to be created by the CSI driver.", shown(snapshot));
    context.record_event(snapshot, Severity::Normal, "CreatingSnapshot", &message).await;
    let status = json!({"boundVolumeSnapshotContentName": snapshot.content_name(), "readyToUse": false, "error": null});
    let snapshots = context.within::<VolumeSnapshot>(&snapshot.namespace().unwrap_or_default());
    patch_status(&snapshots, snapshot, json!({"status": status})).await.map(drop)
}

fn shown(snapshot: &VolumeSnapshot) -> String {
    format!("{}/{}", snapshot.namespace().unwrap_or_default(), snapshot.name_any())
}

async fn write_status(
    context: &Context,
    snapshots: &Api<VolumeSnapshot>,
    snapshot: &VolumeSnapshot,
    status: Value,
) -> Result<(), ReconcileError> {
    if let Some(error) = status["error"]["message"].as_str() {
        context.record_event(snapshot, Severity::Warning, "SnapshotCreationFailed", error).await;
    }
    let now = patch_status(snapshots, snapshot, json!({"status": status})).await?;
    if now.is_taken() && !snapshot.is_taken() {
        let message = format!("Snapshot {} was successfully created by the CSI driver.", shown(snapshot));
        context.record_event(snapshot, Severity::Normal, "SnapshotCreated", &message).await;
    }
    if now.is_ready() && !snapshot.is_ready() {
        let message = format!("Snapshot {} is ready to use.", shown(snapshot));
        context.record_event(snapshot, Severity::Normal, "SnapshotReady", &message).await;
    }
    Ok(())
}

/// Writes an error unless it is unchanged: each write requeues the snapshot through its watch.
async fn fail(
    context: &Context,
    snapshots: &Api<VolumeSnapshot>,
    snapshot: &VolumeSnapshot,
    reason: &str,
    message: &str,
) -> Result<(), ReconcileError> {
    let said = snapshot.status.as_ref().and_then(|status| status.error.as_ref()?.message.as_deref());
    if said != Some(message) {
        let error = json!({"message": message, "time": Timestamp::now()});
        let change = json!({"status": {"readyToUse": false, "error": error}});
        patch_status(snapshots, snapshot, change).await?;
    }
    context.record_event(snapshot, Severity::Warning, reason, message).await;
    Ok(())
}

/// Removes the finalizers. Checks with the API server first, because the cache may miss a new content.
async fn remove_finalizers(
    snapshots: &Api<VolumeSnapshot>,
    contents: &Api<VolumeSnapshotContent>,
    snapshot: &VolumeSnapshot,
) -> ReconcileResult {
    let content = contents.get_opt(&snapshot.content_name()).await?;
    let unseen = content.filter(|content| content.is_of(snapshot)).is_some_and(|content| {
        content.spec.deletion_policy == "Delete" || !content.annotations().contains_key(BEING_DELETED)
    });
    if unseen {
        return Ok(Verdict::After(SOON));
    }
    let finalizers = without_finalizers(snapshot, &FINALIZERS);
    patch(snapshots, snapshot, json!({"metadata": {"finalizers": finalizers}})).await?;
    Ok(Verdict::Settled)
}
