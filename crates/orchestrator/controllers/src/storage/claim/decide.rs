//! Chooses the next step for a claim. No I/O.

use std::sync::Arc;

use cairn_events::{Severity, volume_class};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::ResourceExt;

use super::attributes;
use super::class::{self, Class};
use super::names::{BIND_COMPLETED, PROTECTION, PROVISIONER};
use super::source::{self, Origin};
use crate::base::csi::NO_DRIVER;
use crate::storage::matching::{best, capacity, is_for, mismatch, requested};
use crate::storage::quantity;

/// The input state for the decision.
#[derive(Clone, Copy)]
pub(crate) struct Inputs<'a> {
    pub(crate) claim: &'a Arc<PersistentVolumeClaim>,
    pub(crate) volumes: &'a [Arc<PersistentVolume>],
    pub(crate) classes: &'a [Arc<StorageClass>],
    /// Pods that use the claim and have not ended.
    pub(crate) users: &'a [Arc<Pod>],
    /// Snapshots and clones of its volume that are in progress. Computed only while the claim is being deleted.
    pub(crate) copies_in_progress: &'a [String],
    /// The node that the scheduler chose: none chosen, chosen and gone, or there.
    pub(crate) selected: Option<Option<&'a Node>>,
    /// The CSI driver's name, once known.
    pub(crate) driver: Option<&'a str>,
}

/// The next step.
#[derive(Debug)]
pub(crate) enum Step<'a> {
    /// Nothing is left to do.
    Rest,
    /// Add the protection finalizer.
    Protect,
    /// Remove the finalizer: no pod uses the claim.
    LetGo,
    /// Write the default class into it.
    SetClass(String),
    /// Bind it to this volume.
    Bind(&'a Arc<PersistentVolume>),
    /// Mark it Lost: its volume is gone or bound to another claim.
    Lose(String),
    /// The node chosen for it is gone: let the scheduler choose again.
    Unselect,
    /// Query the driver's identity, then decide again.
    MeetDriver,
    /// Leave it to the provisioner of its class, which is not ours.
    Announce(String),
    /// Make a volume.
    Provision(&'a Arc<StorageClass>),
    /// Make its volume larger.
    Expand(&'a Arc<PersistentVolume>, u64),
    /// Apply its VolumeAttributesClass.
    Modify(&'a Arc<PersistentVolume>),
    /// The claim is blocked; report why in an event.
    Wait {
        /// Event type.
        severity: Severity,
        /// Event reason.
        reason: &'static str,
        /// Event message, with cause and remedy.
        message: String,
    },
}

fn warn<'a>(reason: &'static str, message: String) -> Step<'a> {
    Step::Wait { severity: Severity::Warning, reason, message }
}

fn note<'a>(reason: &'static str, message: String) -> Step<'a> {
    Step::Wait { severity: Severity::Normal, reason, message }
}

/// Chooses the next step.
pub(crate) fn decide<'a>(inputs: &Inputs<'a>) -> Step<'a> {
    let claim = inputs.claim;
    let protected = claim.finalizers().iter().any(|one| one == PROTECTION);
    if claim.metadata.deletion_timestamp.is_some() {
        return match (protected, inputs.users.first(), inputs.copies_in_progress.first()) {
            (true, None, None) => Step::LetGo,
            (true, Some(pod), _) => {
                let message = format!("the claim will be deleted when pod {} no longer uses it", pod.name_any());
                note("InUse", message)
            }
            (true, None, Some(taker)) => {
                let message = format!("the claim will be deleted when {taker} has been created from it, or is deleted");
                note("InUse", message)
            }
            (false, ..) => Step::Rest,
        };
    }
    if !protected {
        return Step::Protect;
    }
    let named = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).filter(|name| !name.is_empty());
    match named {
        Some(name) => with_volume(inputs, name),
        None => without_volume(inputs),
    }
}

fn is_marked(claim: &PersistentVolumeClaim, annotation: &str) -> bool {
    claim.annotations().get(annotation).is_some_and(|value| value == "yes")
}

fn phase(claim: &PersistentVolumeClaim) -> &str {
    claim.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

/// The claim names its volume: the user did, or we bound the two.
fn with_volume<'a>(inputs: &Inputs<'a>, name: &str) -> Step<'a> {
    let claim = inputs.claim;
    let completed = is_marked(claim, BIND_COMPLETED);
    let Some(volume) = inputs.volumes.iter().find(|volume| volume.metadata.name.as_deref() == Some(name)) else {
        return match (completed, phase(claim)) {
            (true, "Lost") => Step::Rest,
            (true, _) => Step::Lose(format!("Bound claim has lost its PersistentVolume: \"{name}\" does not exist")),
            (false, _) => warn(
                "FailedBinding",
                format!(
                    "volume \"{name}\" that the claim names does not exist; create it, or leave spec.volumeName empty"
                ),
            ),
        };
    };
    let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    if reference.is_some() && !is_for(volume, claim) {
        let other = reference.map(|r| {
            format!("{}/{}", r.namespace.as_deref().unwrap_or_default(), r.name.as_deref().unwrap_or_default())
        });
        let other = other.unwrap_or_default();
        return match (completed, phase(claim)) {
            (true, "Lost") => Step::Rest,
            (true, _) => Step::Lose(format!("the claim's volume \"{name}\" is bound to another claim, {other}")),
            (false, _) => warn("FailedBinding", format!("volume \"{name}\" already belongs to claim {other}")),
        };
    }
    if !completed && let Some(why) = mismatch(claim, volume, None) {
        return warn("FailedBinding", format!("volume \"{name}\" does not fit the claim: {why}"));
    }
    let agreed = reference.is_some_and(|reference| reference.uid == claim.metadata.uid);
    let volume_phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    if !completed || !agreed || phase(claim) != "Bound" || volume_phase != Some("Bound") {
        return Step::Bind(volume);
    }
    let driver = volume.spec.as_ref().and_then(|spec| spec.csi.as_ref()).map(|csi| csi.driver.as_str());
    match (grown(inputs, volume), driver.filter(|_| attributes::is_due(claim)), inputs.driver) {
        (Step::Rest, Some(_), None) => Step::MeetDriver,
        (Step::Rest, Some(theirs), Some(ours)) if theirs == ours => Step::Modify(volume),
        (Step::Rest, ..) => unretained(inputs, volume).unwrap_or(Step::Rest),
        (step, ..) => step,
    }
}

/// Release 0.1.0 gave the default class to a claim that names its class by annotation. Its volume may still be set to be
/// deleted with it.
fn unretained<'a>(inputs: &Inputs<'a>, volume: &PersistentVolume) -> Option<Step<'a>> {
    let Class::Known(class) = class::of(inputs.claim, inputs.classes) else { return None };
    let policy = volume.spec.as_ref()?.persistent_volume_reclaim_policy.as_deref();
    let (asked, has, name) = (class.name_any(), volume_class(volume), volume.name_any());
    if asked == has || class.reclaim_policy.as_deref() != Some("Retain") || policy != Some("Delete") {
        return None;
    }
    let patch = r#"{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}"#;
    let message = format!(
        "the claim names class \"{asked}\", which retains volumes, but its volume has class \"{has}\" and is deleted with \
         the claim; to keep it: kubectl patch pv {name} -p '{patch}'"
    );
    Some(warn("StorageClassMismatch", message))
}

/// For a bound claim: expands the volume if the claim requests more than it has.
fn grown<'a>(inputs: &Inputs<'a>, volume: &'a Arc<PersistentVolume>) -> Step<'a> {
    let claim = inputs.claim;
    let (asked, status) = (requested(claim), claim.status.as_ref());
    let has = status.and_then(|s| s.capacity.as_ref()?.get("storage")).and_then(quantity::bytes).unwrap_or(0);
    if asked <= has {
        return Step::Rest;
    }
    let waits_for_node = status.and_then(|s| s.conditions.as_ref()).is_some_and(|conditions| {
        conditions.iter().any(|one| one.type_ == "FileSystemResizePending" && one.status == "True")
    });
    if waits_for_node && capacity(volume) >= asked {
        return Step::Rest;
    }
    let driver = volume.spec.as_ref().and_then(|spec| spec.csi.as_ref()).map(|csi| csi.driver.as_str());
    match (driver, inputs.driver) {
        (None, _) => {
            return warn(
                "VolumeResizeFailed",
                "the claim's volume was created manually and cannot be expanded".to_owned(),
            );
        }
        (Some(_), None) => return Step::MeetDriver,
        (Some(theirs), Some(ours)) if theirs != ours => return Step::Rest,
        _ => {}
    }
    match class::of(claim, inputs.classes) {
        Class::Known(class) if class.allow_volume_expansion == Some(true) => Step::Expand(volume, asked),
        Class::Known(class) => {
            let name = class.name_any();
            let message = format!(
                "storage class \"{name}\" does not allow volume expansion; set allowVolumeExpansion: true on it, \
                 or set the claim back to {}",
                quantity::quantity(has).0
            );
            warn("VolumeResizeFailed", message)
        }
        _ => {
            let message = "a volume cannot be expanded without a storage class that allows expansion".to_owned();
            warn("VolumeResizeFailed", message)
        }
    }
}

/// For a claim without a volume: binds an existing one or provisions a new one.
fn without_volume<'a>(inputs: &Inputs<'a>) -> Step<'a> {
    let claim = inputs.claim;
    let class = match class::of(claim, inputs.classes) {
        Class::Default(name) => return Step::SetClass(name),
        class => class,
    };
    if is_marked(claim, BIND_COMPLETED) {
        return match phase(claim) {
            "Lost" => Step::Rest,
            _ => Step::Lose("the claim no longer names the volume it was bound to".to_owned()),
        };
    }
    let late = matches!(&class, Class::Known(class) if is_late(class));
    // A volume that is reserved for the claim is bound at once; free ones wait for the node as new ones do.
    let reserved = || inputs.volumes.iter().find(|v| is_for(v, claim) && mismatch(claim, v, None).is_none());
    if late && inputs.selected.is_none() {
        if let Some(volume) = reserved() {
            return Step::Bind(volume);
        }
        return match inputs.users.first() {
            None => note("WaitForFirstConsumer", "waiting for first consumer to be created before binding".to_owned()),
            Some(pod) => note("WaitForPodScheduled", format!("waiting for pod {} to be scheduled", pod.name_any())),
        };
    }
    if late && inputs.selected == Some(None) {
        return Step::Unselect;
    }
    // An existing free volume does not contain the data source's contents.
    let filled = !matches!(source::origin(claim), Ok(None));
    if let Some(volume) = best(claim, inputs.volumes, inputs.selected.flatten()).filter(|v| !filled || is_for(v, claim))
    {
        return Step::Bind(volume);
    }
    match class {
        Class::Known(class) => make(inputs, class),
        Class::Unknown(name) => warn(
            "ProvisioningFailed",
            format!(
                "storageclass.storage.k8s.io \"{name}\" not found; available classes: {}. Create it, or name another class",
                class::names(inputs.classes)
            ),
        ),
        Class::Refused => warn(
            "FailedBinding",
            "no persistent volume fits this claim, and it requests no storage class (storageClassName: \"\"); create a volume \
             that fits, or name a class"
                .to_owned(),
        ),
        Class::Undecided | Class::Default(_) => warn(
            "FailedBinding",
            format!(
                "no persistent volumes available for this claim and no storage class is set; name one (available: {}) \
                 or mark one as the default",
                class::names(inputs.classes)
            ),
        ),
    }
}

fn is_late(class: &StorageClass) -> bool {
    class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer")
}

/// Provisions from the class, if its provisioner is our driver.
fn make<'a>(inputs: &Inputs<'a>, class: &'a Arc<StorageClass>) -> Step<'a> {
    if class.provisioner == "kubernetes.io/no-provisioner" {
        let message = format!(
            "no persistent volume fits this claim, and storage class \"{}\" does not provision volumes; create one manually",
            class.name_any()
        );
        return warn("FailedBinding", message);
    }
    let Some(ours) = inputs.driver else { return Step::MeetDriver };
    if class.provisioner != ours && inputs.claim.annotations().get(PROVISIONER) != Some(&class.provisioner) {
        return Step::Announce(class.provisioner.clone());
    }
    if ours == NO_DRIVER {
        let message = format!(
            "Waiting for a volume to be created by the external provisioner '{}'; this cluster runs with --external-csi. If \
             none is created, check that csi-provisioner is running",
            class.provisioner
        );
        return note("ExternalProvisioning", message);
    }
    if class.provisioner != ours {
        let message = format!(
            "Waiting for a volume to be created by the external provisioner '{}'; this cluster runs '{ours}'. Start that \
             provisioner, or use a class whose provisioner is '{ours}'",
            class.provisioner
        );
        return note("ExternalProvisioning", message);
    }
    match source::origin(inputs.claim) {
        Ok(Some(Origin::Foreign(kind))) => {
            let message = format!(
                "Assuming an external populator will provision the volume; this cluster populates volumes only from a \
                 PersistentVolumeClaim or a VolumeSnapshot, not from a {kind}"
            );
            return note("Provisioning", message);
        }
        Ok(_) => {}
        Err(message) => return warn("ProvisioningFailed", message),
    }
    let spec = inputs.claim.spec.as_ref();
    if spec.is_some_and(|spec| spec.selector.is_some()) {
        let message = "no existing volume fits the claim and its selector; create one, or remove spec.selector";
        return warn("ProvisioningFailed", message.to_owned());
    }
    Step::Provision(class)
}

#[cfg(test)]
#[path = "decide_tests.rs"]
mod tests;
