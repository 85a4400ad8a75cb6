//! Reconciles our driver's VolumeSnapshotContents: creates snapshots through CSI, polls until they are ready, deletes them.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use cairn_events::Severity;
use cairn_proto::csi;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, ResourceExt};
use kube::runtime::reflector::ObjectRef;
use serde_json::{Value, json};

use super::names::CONTENT_FINALIZER;
use crate::base::csi::{Driver, Taken};
use crate::base::queue::Verdict;
use crate::base::reconcile::{
    Context, ReconcileError, ReconcileResult, has_finalizer, patch, patch_status, with_finalizer, without_finalizers,
};
use crate::base::snapshot_kinds::{VolumeSnapshot, VolumeSnapshotContent};
use crate::storage::consistency::CRASH_CONSISTENT;

/// Poll interval while a snapshot is not ready.
const NOT_READY: Duration = Duration::from_secs(1);
/// Fallback requeue delay for changes that a watch should report.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// Parameters with this prefix are for the controllers and not for the driver.
const RESERVED: &str = "csi.storage.k8s.io/";

/// The next step.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    /// Nothing is left to do, or not by us.
    Rest,
    /// Query the driver's identity, then decide again.
    MeetDriver,
    /// Add the finalizer that keeps it until the driver has deleted the snapshot.
    Protect,
    /// Have the driver take the snapshot.
    Take,
    /// Query the status of an existing snapshot.
    Check,
    /// Blocked, with the event's reason and message.
    Wait(&'static str, String),
    /// Delete the snapshot in the driver, then remove the finalizer.
    Delete,
    /// Remove the finalizer and keep the snapshot.
    LetGo,
}

/// Chooses the next step. `snapshot` is the bound VolumeSnapshot, if it exists.
fn decide(content: &VolumeSnapshotContent, snapshot: Option<&VolumeSnapshot>, driver: Option<&Driver>) -> Step {
    let deleting = content.metadata.deletion_timestamp.is_some();
    let protected = has_finalizer(content, CONTENT_FINALIZER);
    if deleting && !protected {
        return Step::Rest;
    }
    let Some(driver) = driver else { return Step::MeetDriver };
    let theirs = &content.spec.driver;
    if *theirs != driver.name {
        let message = format!(
            "Waiting for the external snapshotter of driver '{theirs}'; this cluster runs '{}'. Start that snapshotter, or use a \
             snapshot class whose driver is '{}'",
            driver.name, driver.name
        );
        return if content.is_ready() || deleting { Step::Rest } else { Step::Wait("ExternalSnapshotting", message) };
    }
    if deleting {
        return match snapshot.filter(|snapshot| snapshot.metadata.deletion_timestamp.is_none()) {
            Some(snapshot) => {
                let (namespace, name) = (snapshot.namespace().unwrap_or_default(), snapshot.name_any());
                Step::Wait(
                    "InUse",
                    format!("the content will be deleted after its VolumeSnapshot {namespace}/{name} is deleted"),
                )
            }
            None if content.spec.deletion_policy == "Delete" => Step::Delete,
            None => Step::LetGo,
        };
    }
    match content.spec.source.snapshot_handle {
        _ if !protected => Step::Protect,
        _ if content.is_ready() => Step::Rest,
        Some(_) => Step::Check,
        None => Step::Take,
    }
}

/// Reconciles a content.
pub(crate) async fn reconcile(context: &Context, name: &str) -> ReconcileResult {
    let Some(content) = context.cache.content(name) else { return Ok(Verdict::Settled) };
    let content = content.as_ref();
    let reference = &content.spec.volume_snapshot_ref;
    let (namespace, named) = (reference.namespace.clone().unwrap_or_default(), reference.name.clone());
    let snapshot = context.cache.snapshot(&namespace, &named.unwrap_or_default());
    let snapshot = snapshot.filter(|snapshot| content.is_of(snapshot));
    let contents = context.cluster::<VolumeSnapshotContent>();
    match decide(content, snapshot.as_deref(), context.csi.known_driver()) {
        Step::Rest => {}
        Step::MeetDriver => {
            context.csi.driver().await?;
            return Ok(Verdict::After(Duration::ZERO));
        }
        Step::Protect => {
            let change = json!({"metadata": {"finalizers": with_finalizer(content, CONTENT_FINALIZER)}});
            patch(&contents, content, change).await?;
        }
        Step::Take => return take(context, &contents, content).await,
        Step::Check => return check(context, &contents, content).await,
        Step::Wait(reason, message) => {
            context.record_event(content, Severity::Normal, reason, &message).await;
            return Ok(Verdict::After(RESYNC_INTERVAL));
        }
        Step::Delete => return delete(context, &contents, content).await,
        Step::LetGo => remove_finalizers(&contents, content).await?,
    }
    Ok(Verdict::Settled)
}

/// The `CreateSnapshot` request, or why it cannot be built. The name contains the snapshot's UID, which makes retries idempotent.
fn wanted(
    content: &VolumeSnapshotContent,
    parameters: BTreeMap<String, String>,
) -> Result<csi::CreateSnapshotRequest, String> {
    if let Some(unknown) = parameters.keys().find(|name| name.starts_with(RESERVED)) {
        return Err(format!("the parameter {unknown} is not supported; remove it from the snapshot class"));
    }
    let uid = content.spec.volume_snapshot_ref.uid.as_deref().unwrap_or_default();
    Ok(csi::CreateSnapshotRequest {
        source_volume_id: content.spec.source.volume_handle.clone().unwrap_or_default(),
        name: format!("snapshot-{uid}"),
        parameters: parameters.into_iter().collect::<HashMap<String, String>>(),
        ..csi::CreateSnapshotRequest::default()
    })
}

/// The parameters of its class, or none if the class has been deleted since.
fn parameters(context: &Context, content: &VolumeSnapshotContent) -> BTreeMap<String, String> {
    let class = content.spec.volume_snapshot_class_name.as_deref();
    let class = class.and_then(|name| context.cache.snapshot_classes.get(&ObjectRef::new(name)));
    class.and_then(|class| class.parameters.clone()).unwrap_or_default()
}

async fn take(
    context: &Context,
    contents: &Api<VolumeSnapshotContent>,
    content: &VolumeSnapshotContent,
) -> ReconcileResult {
    const REASON: &str = "SnapshotCreationFailed";
    let able = context.csi.known_driver().is_some_and(|driver| driver.snapshots);
    let asked = match able {
        true => wanted(content, parameters(context, content)),
        false => Err(format!("the driver {} cannot take snapshots", content.spec.driver)),
    };
    let asked = match asked {
        Ok(asked) => asked,
        Err(why) => {
            fail(context, contents, content, REASON, &format!("Failed to create snapshot: {why}")).await?;
            return Ok(Verdict::After(RESYNC_INTERVAL));
        }
    };
    match context.csi.take_snapshot(asked).await {
        Ok(taken) => write_status(contents, content, &taken).await,
        Err(error) => {
            let volume = content.spec.source.volume_handle.as_deref().unwrap_or_default();
            let message =
                format!("Failed to create snapshot: failed to take snapshot of the volume {volume}: {}", error.message);
            fail(context, contents, content, REASON, &message).await?;
            Err(error.into())
        }
    }
}

/// Checks a pre-provisioned snapshot. It counts as ready if the driver cannot list snapshots.
async fn check(
    context: &Context,
    contents: &Api<VolumeSnapshotContent>,
    content: &VolumeSnapshotContent,
) -> ReconcileResult {
    const REASON: &str = "SnapshotContentCheckandUpdateFailed";
    let handle = content.handle().unwrap_or_default();
    if !context.csi.driver().await?.lists_snapshots {
        let snapshot = csi::Snapshot { snapshot_id: handle.to_owned(), ready_to_use: true, ..csi::Snapshot::default() };
        return write_status(contents, content, &Taken { snapshot, freeze_error: None }).await;
    }
    match context.csi.find_snapshot(handle).await {
        Ok(Some(found)) => write_status(contents, content, &found).await,
        Ok(None) => {
            let message = format!(
                "Failed to check and update snapshot content: the driver has no snapshot with id {handle}, or it is not \
                 ready yet"
            );
            fail(context, contents, content, REASON, &message).await?;
            Ok(Verdict::After(RESYNC_INTERVAL))
        }
        Err(error) => {
            let message = format!("Failed to check and update snapshot content: {}", error.message);
            fail(context, contents, content, REASON, &message).await?;
            Err(error.into())
        }
    }
}

async fn write_status(
    contents: &Api<VolumeSnapshotContent>,
    content: &VolumeSnapshotContent,
    taken: &Taken<csi::Snapshot>,
) -> ReconcileResult {
    let Taken { snapshot: taken, freeze_error } = taken;
    // Before the status, so that the VolumeSnapshot finds it when it becomes ready. It may not exist yet.
    let annotated = match freeze_error {
        Some(cause) => {
            Some(patch(contents, content, json!({"metadata": {"annotations": {CRASH_CONSISTENT: cause}}})).await?)
        }
        None => None,
    };
    let content = annotated.as_ref().unwrap_or(content);
    // If the driver reports no creation time, use the time of its first response.
    let known = content.status.as_ref().and_then(|status| status.creation_time);
    let now = || i64::try_from(Timestamp::now().as_nanosecond()).unwrap_or(i64::MAX);
    let status = status(taken, known.unwrap_or_else(now));
    patch_status(contents, content, json!({"status": status})).await?;
    Ok(if taken.ready_to_use { Verdict::Settled } else { Verdict::After(NOT_READY) })
}

/// A content's status. `otherwise` is the creation time in nanoseconds if the driver reports none. A size of 0 means unknown.
fn status(taken: &csi::Snapshot, otherwise: i64) -> Value {
    let at = taken.creation_time.as_ref();
    let nanos = at.map(|at| at.seconds.saturating_mul(1_000_000_000).saturating_add(i64::from(at.nanos)));
    let mut status = json!({
        "snapshotHandle": taken.snapshot_id,
        "creationTime": nanos.unwrap_or(otherwise),
        "readyToUse": taken.ready_to_use,
        "error": null,
    });
    if taken.size_bytes > 0 {
        status["restoreSize"] = json!(taken.size_bytes);
    }
    status
}

/// Writes an error unless it is unchanged: each write requeues the content through its watch.
async fn fail(
    context: &Context,
    contents: &Api<VolumeSnapshotContent>,
    content: &VolumeSnapshotContent,
    reason: &str,
    message: &str,
) -> Result<(), ReconcileError> {
    let said = content.status.as_ref().and_then(|status| status.error.as_ref()?.message.as_deref());
    if said != Some(message) {
        let error = json!({"message": message, "time": Timestamp::now()});
        patch_status(contents, content, json!({"status": {"readyToUse": false, "error": error}})).await?;
    }
    context.record_event(content, Severity::Warning, reason, message).await;
    Ok(())
}

/// Whether the API server, unlike the cache, still has a snapshot bound to this content.
async fn is_wanted(context: &Context, content: &VolumeSnapshotContent) -> Result<bool, ReconcileError> {
    let reference = &content.spec.volume_snapshot_ref;
    let snapshots = context.within::<VolumeSnapshot>(reference.namespace.as_deref().unwrap_or_default());
    let snapshot = snapshots.get_opt(reference.name.as_deref().unwrap_or_default()).await?;
    Ok(snapshot.is_some_and(|snapshot| content.is_of(&snapshot) && snapshot.metadata.deletion_timestamp.is_none()))
}

async fn delete(
    context: &Context,
    contents: &Api<VolumeSnapshotContent>,
    content: &VolumeSnapshotContent,
) -> ReconcileResult {
    if is_wanted(context, content).await? {
        return Ok(Verdict::After(NOT_READY));
    }
    let deleted = match content.handle() {
        Some(handle) => context.csi.delete_snapshot(handle).await,
        None => delete_unseen(context, content).await,
    };
    if let Err(error) = deleted {
        let message = format!("Failed to delete snapshot: {}", error.message);
        context.record_event(content, Severity::Warning, "SnapshotDeleteError", &message).await;
        return Err(error.into());
    }
    remove_finalizers(contents, content).await?;
    Ok(Verdict::Settled)
}

/// The driver may have taken the snapshot although its response was lost. Repeats the call to get the ID, so that nothing leaks.
async fn delete_unseen(context: &Context, content: &VolumeSnapshotContent) -> Result<(), crate::base::csi::CsiError> {
    let Ok(asked) = wanted(content, parameters(context, content)) else { return Ok(()) };
    match context.csi.take_snapshot(asked).await {
        Ok(taken) => context.csi.delete_snapshot(&taken.snapshot.snapshot_id).await,
        Err(error) if error.is_final() => Ok(()),
        Err(error) => Err(error),
    }
}

async fn remove_finalizers(
    contents: &Api<VolumeSnapshotContent>,
    content: &VolumeSnapshotContent,
) -> Result<(), ReconcileError> {
    let finalizers = without_finalizers(content, &[CONTENT_FINALIZER]);
    patch(contents, content, json!({"metadata": {"finalizers": finalizers}})).await.map(drop)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::base::reconcile::given::object;

    fn content(source: Value, change: impl FnOnce(&mut Value)) -> Arc<VolumeSnapshotContent> {
        let mut manifest = json!({
            "metadata": {"name": "c", "finalizers": [CONTENT_FINALIZER]},
            "spec": {"source": source, "driver": "d", "deletionPolicy": "Delete",
                "volumeSnapshotRef": {"namespace": "ns", "name": "s", "uid": "u"}},
        });
        change(&mut manifest);
        object(manifest)
    }

    fn snapshot(deleted: Value) -> Arc<VolumeSnapshot> {
        object(json!({"metadata": {"name": "s", "namespace": "ns", "uid": "u", "deletionTimestamp": deleted},
            "spec": {"source": {"persistentVolumeClaimName": "data"}}}))
    }

    fn step(content: &VolumeSnapshotContent, snapshot: Option<&VolumeSnapshot>) -> Step {
        let driver = Driver { name: "d".to_owned(), ..Driver::default() };
        decide(content, snapshot, Some(&driver))
    }

    #[test]
    fn a_content_is_taken_or_found() {
        let taken = || json!({"volumeHandle": "1"});
        let there = snapshot(Value::Null);
        assert_eq!(step(&content(taken(), |_| {}), Some(&there)), Step::Take);
        assert_eq!(step(&content(json!({"snapshotHandle": "7"}), |_| {}), None), Step::Check);
        assert_eq!(decide(&content(taken(), |_| {}), Some(&there), None), Step::MeetDriver);
        let bare = content(taken(), |content| content["metadata"]["finalizers"] = json!([]));
        assert_eq!(step(&bare, Some(&there)), Step::Protect);
        let ready = content(taken(), |content| content["status"] = json!({"readyToUse": true}));
        assert_eq!(step(&ready, Some(&there)), Step::Rest);
        let foreign = content(taken(), |content| content["spec"]["driver"] = json!("other"));
        assert!(matches!(step(&foreign, Some(&there)), Step::Wait("ExternalSnapshotting", _)));
    }

    #[test]
    fn a_deleted_content_waits_for_its_snapshot_and_the_policy_decides() {
        let now = json!("2026-01-01T00:00:00Z");
        let deleted = |policy: &str| {
            content(json!({"volumeHandle": "1"}), |content| {
                content["metadata"]["deletionTimestamp"] = now.clone();
                content["spec"]["deletionPolicy"] = json!(policy);
            })
        };
        assert!(matches!(step(&deleted("Delete"), Some(&snapshot(Value::Null))), Step::Wait("InUse", _)));
        assert_eq!(step(&deleted("Delete"), Some(&snapshot(now.clone()))), Step::Delete);
        assert_eq!(step(&deleted("Delete"), None), Step::Delete);
        assert_eq!(step(&deleted("Retain"), None), Step::LetGo);
    }

    #[test]
    fn a_content_becomes_a_request_and_the_answer_its_status() {
        let of_volume = content(json!({"volumeHandle": "1"}), |_| {});
        let asked = wanted(&of_volume, BTreeMap::new()).unwrap();
        assert_eq!((asked.name.as_str(), asked.source_volume_id.as_str()), ("snapshot-u", "1"));
        let secret = [("csi.storage.k8s.io/snapshotter-secret-name".to_owned(), "s".to_owned())].into();
        assert!(wanted(&of_volume, secret).unwrap_err().contains("snapshotter-secret-name is not supported"));
        let taken =
            csi::Snapshot { snapshot_id: "7".into(), size_bytes: 1 << 30, ready_to_use: true, ..Default::default() };
        let says = status(&taken, 5_000_000_000);
        assert_eq!(
            says,
            json!({"snapshotHandle": "7", "creationTime": 5_000_000_000i64, "readyToUse": true, "error": null,
                "restoreSize": 1 << 30})
        );
    }
}
