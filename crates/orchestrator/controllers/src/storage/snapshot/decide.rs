//! What the next step for a snapshot is: a pure function of what is known of it.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use serde_json::{Value, json};

use super::names::{BEING_DELETED, DEFAULT_CLASS, FINALIZERS};
use crate::base::snapshot_kinds::{SnapshotError, VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent};
use crate::storage::quantity;

/// The picture from which a step is decided.
#[derive(Clone, Copy)]
pub(super) struct Facts<'a> {
    pub(super) snapshot: &'a VolumeSnapshot,
    /// The content of the name that the snapshot's has, whosever it is.
    pub(super) content: Option<&'a VolumeSnapshotContent>,
    pub(super) classes: &'a [Arc<VolumeSnapshotClass>],
    /// The claim whose volume it is to be taken of.
    pub(super) claim: Option<&'a PersistentVolumeClaim>,
    /// The volume of that claim, if both say so.
    pub(super) volume: Option<&'a PersistentVolume>,
    /// Claims that are just being made of it; asked for only when it is being deleted.
    pub(super) restores: &'a [String],
}

/// The next step.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Step {
    /// Nothing is left to do.
    Rest,
    /// Keep it until its content has been seen to.
    Protect,
    /// Write the default class into it.
    SetClass(String),
    /// Make the content that tells the driver to take it.
    Make(Value),
    /// Tie the content that was made for it beforehand.
    Tie,
    /// Say in its status what its content says.
    Tell(Value),
    /// Its content is gone, if the server says so too.
    Lose(String),
    /// Say what is wrong, in its status and by an event.
    Fail {
        /// For programs.
        reason: &'static str,
        /// For people.
        message: String,
    },
    /// It is being deleted, and a claim still needs it.
    Hold(String),
    /// Tell its content that it is being deleted.
    Mark,
    /// Its content goes with it.
    DeleteContent,
    /// Nothing holds it any more.
    LetGo,
}

fn fail(reason: &'static str, message: String) -> Step {
    Step::Fail { reason, message }
}

/// Decides.
pub(super) fn decide(facts: &Facts<'_>) -> Step {
    let snapshot = facts.snapshot;
    if snapshot.metadata.deletion_timestamp.is_some() {
        return deleting(facts);
    }
    if !FINALIZERS.iter().all(|one| snapshot.finalizers().iter().any(|held| held == one)) {
        return Step::Protect;
    }
    let named = snapshot.spec.source.volume_snapshot_content_name.as_deref();
    match facts.content {
        Some(content) => with_content(snapshot, content, named.is_some()),
        None if named.is_some() || snapshot.bound_to().is_some() => Step::Lose(snapshot.content_name()),
        None => make(facts),
    }
}

fn deleting(facts: &Facts<'_>) -> Step {
    let held = facts.snapshot.finalizers().iter().any(|held| FINALIZERS.contains(&held.as_str()));
    match facts.content.filter(|content| content.is_of(facts.snapshot)) {
        Some(_) if !facts.restores.is_empty() => {
            let claims = facts.restores.join(", ");
            Step::Hold(format!(
                "Snapshot is being used to restore a PVC ({claims}); it goes when that has its volume, or is deleted"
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

/// There is a content of that name: is it this snapshot's, and what does it say?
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

/// What the snapshot's status does not say yet of what the content's says.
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

/// The snapshot is to be taken: of a volume that is there, by a class that its driver has.
fn make(facts: &Facts<'_>) -> Step {
    let made = content_for(facts);
    made.unwrap_or_else(|error| {
        fail("SnapshotContentCreationFailed", format!("Failed to create snapshot content with error {error}"))
    })
}

fn content_for(facts: &Facts<'_>) -> Result<Step, String> {
    let snapshot = facts.snapshot;
    let source = snapshot.spec.source.persistent_volume_claim_name.as_deref().unwrap_or_default();
    let claim = facts.claim.ok_or_else(|| format!("there is no PVC {source} in this namespace"))?;
    if claim.metadata.deletion_timestamp.is_some() {
        return Err(format!("the PVC {source} is being deleted"));
    }
    if claim.status.as_ref().and_then(|status| status.phase.as_deref()) != Some("Bound") {
        return Err(format!("the PVC {source} is not yet bound to a PV, will not attempt to take a snapshot"));
    }
    let volume = facts.volume.and_then(|volume| volume.spec.as_ref());
    let volume = volume.ok_or_else(|| format!("the PV of PVC {source} is missing, or bound to another claim"))?;
    let csi = volume.csi.as_ref();
    let csi =
        csi.ok_or_else(|| format!("snapshotting non-CSI volumes is not supported, and that of PVC {source} is one"))?;
    let Some(name) = snapshot.spec.volume_snapshot_class_name.as_deref() else {
        return default_class(facts.classes, &csi.driver).map(Step::SetClass);
    };
    let class = facts.classes.iter().find(|class| class.metadata.name.as_deref() == Some(name));
    let class = class.ok_or_else(|| {
        let names = names(facts.classes);
        format!("volumesnapshotclass.snapshot.storage.k8s.io \"{name}\" not found; there are: {names}")
    })?;
    if class.driver != csi.driver {
        return Err(format!(
            "the volume of PVC {source} is of driver {}, and snapshot class \"{name}\" is for {}; name another class",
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
            "cannot find default snapshot class for driver {driver}; name one (there are: {}) or mark one as the default",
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
