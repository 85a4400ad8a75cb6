//! Chooses the next step for a snapshot. No I/O.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use serde_json::{Value, json};

use super::names::{BEING_DELETED, DEFAULT_CLASS, FINALIZERS};
use crate::base::snapshot_kinds::{SnapshotError, VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent};
use crate::storage::quantity;

/// The input state for the decision.
#[derive(Clone, Copy)]
pub(super) struct Inputs<'a> {
    pub(super) snapshot: &'a VolumeSnapshot,
    /// The content with the expected name, which may be bound to another snapshot.
    pub(super) content: Option<&'a VolumeSnapshotContent>,
    pub(super) classes: &'a [Arc<VolumeSnapshotClass>],
    /// The source claim.
    pub(super) claim: Option<&'a PersistentVolumeClaim>,
    /// That claim's volume, if each refers to the other.
    pub(super) volume: Option<&'a PersistentVolume>,
    /// Claims being restored from the snapshot. Computed only while it is being deleted.
    pub(super) restores: &'a [String],
}

/// The next step.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Step {
    /// Nothing is left to do.
    Rest,
    /// Add the finalizers.
    Protect,
    /// Write the default class into it.
    SetClass(String),
    /// Create the content, which makes the driver take the snapshot.
    Make(Value),
    /// Bind the pre-provisioned content.
    Tie,
    /// Copy the content's status to the snapshot.
    Tell(Value),
    /// Report the content as missing, if the API server confirms it.
    Lose(String),
    /// Report an error in the status and as an event.
    Fail {
        /// Event reason.
        reason: &'static str,
        /// Event message.
        message: String,
    },
    /// It is being deleted, and a claim still needs it.
    Hold(String),
    /// Annotate the content to say that the snapshot is being deleted.
    Mark,
    /// Delete the content.
    DeleteContent,
    /// Remove the finalizers.
    LetGo,
}

fn fail(reason: &'static str, message: String) -> Step {
    Step::Fail { reason, message }
}

/// Chooses the next step.
pub(super) fn decide(inputs: &Inputs<'_>) -> Step {
    let snapshot = inputs.snapshot;
    if snapshot.metadata.deletion_timestamp.is_some() {
        return deleting(inputs);
    }
    if !FINALIZERS.iter().all(|one| snapshot.finalizers().iter().any(|held| held == one)) {
        return Step::Protect;
    }
    let named = snapshot.spec.source.volume_snapshot_content_name.as_deref();
    match inputs.content {
        Some(content) => with_content(snapshot, content, named.is_some()),
        None if named.is_some() || snapshot.bound_to().is_some() => Step::Lose(snapshot.content_name()),
        None => make(inputs),
    }
}

fn deleting(inputs: &Inputs<'_>) -> Step {
    let held = inputs.snapshot.finalizers().iter().any(|held| FINALIZERS.contains(&held.as_str()));
    match inputs.content.filter(|content| content.is_of(inputs.snapshot)) {
        Some(_) if !inputs.restores.is_empty() => {
            let claims = inputs.restores.join(", ");
            Step::Hold(format!(
                "Snapshot is being used to restore a PVC ({claims}); it will be deleted once that PVC has its volume \
                 or is deleted"
            ))
        }
        Some(content) if !content.annotations().contains_key(BEING_DELETED) => Step::Mark,
        Some(content) if content.spec.deletion_policy == "Delete" => match content.metadata.deletion_timestamp {
            None => Step::DeleteContent,
            Some(_) => Step::Rest,
        },
        _ if held => Step::LetGo,
        _ => Step::Rest,
    }
}

/// A content with the expected name exists: checks that it belongs to this snapshot, and mirrors its status.
fn with_content(snapshot: &VolumeSnapshot, content: &VolumeSnapshotContent, named: bool) -> Step {
    let name = content.name_any();
    match (named, content.spec.source.snapshot_handle.is_some()) {
        (true, false) => {
            let message = "VolumeSnapshotContent is dynamically provisioned while expecting a pre-provisioned one";
            return fail("SnapshotContentMismatch", message.to_owned());
        }
        (false, true) => {
            let message = format!(
                "VolumeSnapshotContent {name} is pre-provisioned while expecting a dynamically provisioned one"
            );
            return fail("SnapshotContentMismatch", message);
        }
        _ => {}
    }
    let free = content.spec.volume_snapshot_ref.uid.as_deref().unwrap_or_default().is_empty();
    if named && free && content.names(snapshot) {
        return Step::Tie;
    }
    if !content.is_of(snapshot) {
        return fail(
            "SnapshotContentMisbound",
            format!("VolumeSnapshotContent [{name}] is bound to a different snapshot"),
        );
    }
    told(snapshot, content).map_or(Step::Rest, Step::Tell)
}

/// The status patch that brings the snapshot up to date with its content, if needed.
fn told(snapshot: &VolumeSnapshot, content: &VolumeSnapshotContent) -> Option<Value> {
    let says = snapshot.status.clone().unwrap_or_default();
    let knows = content.status.clone().unwrap_or_default();
    let mut change = json!({});
    if says.bound_volume_snapshot_content_name != content.metadata.name {
        change["boundVolumeSnapshotContentName"] = json!(content.metadata.name);
    }
    let ready = knows.ready_to_use.unwrap_or(false);
    if says.ready_to_use != Some(ready) {
        change["readyToUse"] = json!(ready);
    }
    let taken = knows.creation_time.and_then(|nanos| Timestamp::from_nanosecond(i128::from(nanos)).ok());
    if let (None, Some(taken)) = (&says.creation_time, taken) {
        change["creationTime"] = json!(taken);
    }
    let size = knows.restore_size.and_then(|size| u64::try_from(size).ok());
    if let (None, Some(size)) = (&says.restore_size, size) {
        change["restoreSize"] = json!(quantity::quantity(size));
    }
    let message = |error: Option<SnapshotError>| error.and_then(|error| error.message);
    let (said, known) = (message(says.error), message(knows.error));
    if said != known {
        change["error"] = match known {
            Some(message) => json!({"message": message, "time": Timestamp::now()}),
            None => Value::Null,
        };
    }
    change.as_object().is_some_and(|change| !change.is_empty()).then_some(change)
}

/// Starts a new snapshot. Needs a bound volume and a class for its driver.
fn make(inputs: &Inputs<'_>) -> Step {
    let made = content_for(inputs);
    made.unwrap_or_else(|error| {
        fail("SnapshotContentCreationFailed", format!("Failed to create snapshot content with error {error}"))
    })
}

fn content_for(inputs: &Inputs<'_>) -> Result<Step, String> {
    let snapshot = inputs.snapshot;
    let source = snapshot.spec.source.persistent_volume_claim_name.as_deref().unwrap_or_default();
    let claim = inputs.claim.ok_or_else(|| format!("there is no PVC {source} in this namespace"))?;
    if claim.metadata.deletion_timestamp.is_some() {
        return Err(format!("the PVC {source} is being deleted"));
    }
    if claim.status.as_ref().and_then(|status| status.phase.as_deref()) != Some("Bound") {
        return Err(format!("the PVC {source} is not yet bound to a PV, will not attempt to take a snapshot"));
    }
    let volume = inputs.volume.and_then(|volume| volume.spec.as_ref());
    let volume = volume.ok_or_else(|| format!("the PV of PVC {source} is missing, or bound to another claim"))?;
    let csi = volume.csi.as_ref();
    let csi = csi.ok_or_else(|| {
        format!("snapshotting non-CSI volumes is not supported, and PVC {source} has a non-CSI volume")
    })?;
    let Some(name) = snapshot.spec.volume_snapshot_class_name.as_deref() else {
        return default_class(inputs.classes, &csi.driver).map(Step::SetClass);
    };
    let class = inputs.classes.iter().find(|class| class.metadata.name.as_deref() == Some(name));
    let class = class.ok_or_else(|| {
        let names = names(inputs.classes);
        format!("volumesnapshotclass.snapshot.storage.k8s.io \"{name}\" not found; available classes: {names}")
    })?;
    if class.driver != csi.driver {
        return Err(format!(
            "the volume of PVC {source} belongs to driver {}, but snapshot class \"{name}\" is for {}; name another class",
            csi.driver, class.driver
        ));
    }
    Ok(Step::Make(json!({
        "volumeSnapshotRef": {
            "apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot", "name": snapshot.metadata.name,
            "namespace": snapshot.metadata.namespace, "uid": snapshot.metadata.uid,
        },
        "source": {"volumeHandle": csi.volume_handle},
        "driver": class.driver,
        "deletionPolicy": class.deletion_policy,
        "volumeSnapshotClassName": name,
        "sourceVolumeMode": volume.volume_mode.as_deref().unwrap_or("Filesystem"),
    })))
}

/// The one class of this driver that is marked as the default.
fn default_class(classes: &[Arc<VolumeSnapshotClass>], driver: &str) -> Result<String, String> {
    let is_default = |class: &&Arc<VolumeSnapshotClass>| {
        class.driver == driver && class.annotations().get(DEFAULT_CLASS).is_some_and(|value| value == "true")
    };
    let marked: Vec<&Arc<VolumeSnapshotClass>> = classes.iter().filter(is_default).collect();
    match marked.as_slice() {
        [class] => Ok(class.name_any()),
        [] => Err(format!(
            "cannot find default snapshot class for driver {driver}; name one (available: {}) or mark one as the default",
            names(classes)
        )),
        several => Err(format!("{} default snapshot classes were found; name one", several.len())),
    }
}

fn names(classes: &[Arc<VolumeSnapshotClass>]) -> String {
    let mut names: Vec<String> = classes.iter().map(|class| format!("\"{}\"", class.name_any())).collect();
    names.sort();
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}

#[cfg(test)]
#[path = "decide_tests.rs"]
mod tests;
