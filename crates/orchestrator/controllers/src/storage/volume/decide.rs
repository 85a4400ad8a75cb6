//! Chooses the next step for a volume. No I/O.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::ResourceExt;

use super::names::{BOUND_BY_CONTROLLER, PROTECTION, PROVISIONED_BY, PROVISIONER_FINALIZER};

/// The input state for the decision.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Inputs<'a> {
    pub(crate) volume: &'a PersistentVolume,
    /// The claim that `claimRef` names, regardless of its UID.
    pub(crate) claim: Option<&'a PersistentVolumeClaim>,
    /// A node it is attached to.
    pub(crate) attached_to: Option<&'a str>,
    /// The CSI driver's name, once known.
    pub(crate) driver: Option<&'a str>,
}

/// The next step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Nothing is left to do.
    Rest,
    /// Add the protection finalizer.
    Protect,
    /// Mark it Available.
    Offer,
    /// Mark it Released: its claim is gone.
    Release,
    /// Unbind it: its claim is bound to another volume.
    Untie {
        /// Remove the reference; otherwise only the uid, because an admin reserved the volume for that name.
        whole: bool,
    },
    /// Query the driver's identity, then decide again.
    MeetDriver,
    /// Delete the volume in the driver, then the object.
    Destroy,
    /// Remove the finalizers.
    LetGo,
    /// Report a problem that an administrator must fix.
    Complain(String),
}

/// Chooses the next step.
pub(crate) fn decide(inputs: &Inputs<'_>) -> Step {
    let volume = inputs.volume;
    let Some(spec) = volume.spec.as_ref() else { return Step::Rest };
    let binding = binding(inputs);
    if volume.metadata.deletion_timestamp.is_some() {
        return deleting(inputs, binding);
    }
    if !volume.finalizers().iter().any(|one| one == PROTECTION) {
        return Step::Protect;
    }
    let phase = phase(volume);
    match binding {
        Binding::None | Binding::Reserved => if phase == "Available" { Step::Rest } else { Step::Offer },
        Binding::Claim => Step::Rest,
        Binding::Elsewhere => {
            if is_made_by_driver(volume) && policy(inputs) == "Delete" {
                return destroy(inputs);
            }
            Step::Untie { whole: volume.annotations().contains_key(BOUND_BY_CONTROLLER) }
        }
        Binding::Gone if phase != "Released" && phase != "Failed" => Step::Release,
        Binding::Gone => match policy(inputs) {
            "Retain" => Step::Rest,
            "Delete" if spec.csi.is_some() => destroy(inputs),
            "Delete" => Step::Complain(
                "the volume was created manually and has no driver to delete it; delete its storage, then this PersistentVolume"
                    .to_owned(),
            ),
            other => Step::Complain(format!("the reclaim policy {other} is not supported; use Retain or Delete")),
        },
    }
}

/// The binding state between a volume and the claim that it refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Binding {
    /// It refers to none.
    None,
    /// It is reserved for a claim by name.
    Reserved,
    /// The claim is bound to it, or about to be.
    Claim,
    /// The claim is bound to another volume.
    Elsewhere,
    /// The claim does not exist any more.
    Gone,
}

fn binding(inputs: &Inputs<'_>) -> Binding {
    let Some(reference) = inputs.volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) else {
        return Binding::None;
    };
    let Some(uid) = reference.uid.as_deref().filter(|uid| !uid.is_empty()) else { return Binding::Reserved };
    match inputs.claim.filter(|claim| claim.metadata.uid.as_deref() == Some(uid)) {
        None => Binding::Gone,
        Some(claim) => {
            let named = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default();
            match named.is_empty() || Some(named) == inputs.volume.metadata.name.as_deref() {
                true => Binding::Claim,
                false => Binding::Elsewhere,
            }
        }
    }
}

fn phase(volume: &PersistentVolume) -> &str {
    volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

fn policy<'a>(inputs: &Inputs<'a>) -> &'a str {
    let spec = inputs.volume.spec.as_ref();
    spec.and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref()).unwrap_or("Retain")
}

fn is_made_by_driver(volume: &PersistentVolume) -> bool {
    volume.annotations().contains_key(PROVISIONED_BY)
}

/// A volume is deleted only when it is detached, and only by its own driver.
fn destroy(inputs: &Inputs<'_>) -> Step {
    let theirs = inputs.volume.spec.as_ref().and_then(|spec| spec.csi.as_ref()).map(|csi| csi.driver.as_str());
    match inputs.driver {
        _ if inputs.attached_to.is_some() => Step::Rest,
        None => Step::MeetDriver,
        ours if ours == theirs => Step::Destroy,
        // An external provisioner deletes only what is released.
        _ if phase(inputs.volume) == "Released" => Step::Rest,
        _ => Step::Release,
    }
}

fn deleting(inputs: &Inputs<'_>, binding: Binding) -> Step {
    let volume = inputs.volume;
    if binding == Binding::Claim || inputs.attached_to.is_some() {
        return Step::Rest;
    }
    let ours_to_delete = volume.finalizers().iter().any(|one| one == PROVISIONER_FINALIZER);
    if ours_to_delete && policy(inputs) == "Delete" {
        return destroy(inputs);
    }
    match volume.finalizers().iter().any(|one| one == PROTECTION || one == PROVISIONER_FINALIZER) {
        true => Step::LetGo,
        false => Step::Rest,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;
    use crate::base::reconcile::given::object;

    fn volume(change: Value) -> Arc<PersistentVolume> {
        let mut manifest = json!({
            "metadata": {"name": "v", "finalizers": [PROTECTION, PROVISIONER_FINALIZER], "annotations": {PROVISIONED_BY: "d"}},
            "spec": {"claimRef": {"namespace": "ns", "name": "c", "uid": "u"}, "csi": {"driver": "d", "volumeHandle": "7"},
                "persistentVolumeReclaimPolicy": "Delete"},
            "status": {"phase": "Released"},
        });
        json_patch(&mut manifest, change);
        object(manifest)
    }

    fn json_patch(into: &mut Value, change: Value) {
        for (key, value) in change.as_object().unwrap() {
            match (into.get_mut(key), value) {
                (Some(old), Value::Object(_)) if old.is_object() => json_patch(old, value.clone()),
                _ => into[key] = value.clone(),
            }
        }
    }

    fn claim(uid: &str, volume: &str) -> Arc<PersistentVolumeClaim> {
        object(json!({"metadata": {"name": "c", "namespace": "ns", "uid": uid}, "spec": {"volumeName": volume}}))
    }

    fn step(volume: &PersistentVolume, claim: Option<&PersistentVolumeClaim>, attached_to: Option<&str>) -> Step {
        decide(&Inputs { volume, claim, attached_to, driver: Some("d") })
    }

    #[test]
    fn a_free_volume_is_offered() {
        let unprotected = volume(json!({"metadata": {"finalizers": []}}));
        assert_eq!(step(&unprotected, None, None), Step::Protect);
        let free = volume(json!({"spec": {"claimRef": null}, "status": {"phase": "Pending"}}));
        assert_eq!(step(&free, None, None), Step::Offer);
        let offered = volume(json!({"spec": {"claimRef": null}, "status": {"phase": "Available"}}));
        assert_eq!(step(&offered, None, None), Step::Rest);
        let reserved = volume(json!({"spec": {"claimRef": {"uid": ""}}}));
        assert_eq!(step(&reserved, None, None), Step::Offer);
    }

    #[test]
    fn a_claim_that_is_gone_releases_its_volume_and_the_policy_decides() {
        let bound = volume(json!({"status": {"phase": "Bound"}}));
        assert_eq!(step(&bound, Some(&claim("u", "v")), None), Step::Rest);
        assert_eq!(step(&bound, None, None), Step::Release);
        assert_eq!(step(&bound, Some(&claim("another", "v")), None), Step::Release, "a new claim of the same name");
        let released = volume(json!({}));
        assert_eq!(step(&released, None, Some("n1")), Step::Rest, "not under a node that has it");
        assert_eq!(step(&released, None, None), Step::Destroy);
        let kept = volume(json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}}));
        assert_eq!(step(&kept, None, None), Step::Rest);
        let foreign = volume(json!({"spec": {"csi": {"driver": "other"}}}));
        assert_eq!(step(&foreign, None, None), Step::Rest);
        let recycled = volume(json!({"spec": {"persistentVolumeReclaimPolicy": "Recycle"}}));
        assert!(matches!(step(&recycled, None, None), Step::Complain(_)));
        let by_hand = volume(json!({"spec": {"csi": null, "hostPath": {"path": "/x"}}}));
        assert!(matches!(step(&by_hand, None, None), Step::Complain(_)));
    }

    #[test]
    fn a_volume_whose_claim_took_another_is_freed_or_removed() {
        let elsewhere = claim("u", "w");
        assert_eq!(step(&volume(json!({})), Some(&elsewhere), None), Step::Destroy, "made for nothing");
        let mut by_admin = volume(json!({"metadata": {"annotations": null}}));
        assert_eq!(step(&by_admin, Some(&elsewhere), None), Step::Untie { whole: false });
        let annotations = json!({"metadata": {"annotations": {BOUND_BY_CONTROLLER: "yes", PROVISIONED_BY: "d"}},
            "spec": {"persistentVolumeReclaimPolicy": "Retain"}});
        by_admin = volume(annotations);
        assert_eq!(step(&by_admin, Some(&elsewhere), None), Step::Untie { whole: true });
    }

    #[test]
    fn what_another_provisioner_must_delete_is_released_for_it() {
        let mut foreign = json!({"spec": {"csi": {"driver": "other"}}, "status": {"phase": "Bound"}});
        assert_eq!(step(&volume(foreign.clone()), Some(&claim("u", "w")), None), Step::Release, "made for nothing");
        foreign["metadata"] = json!({"deletionTimestamp": "2026-01-01T00:00:00Z"});
        assert_eq!(step(&volume(foreign), None, None), Step::Release, "deleted before its claim");
    }

    #[test]
    fn a_deleted_volume_waits_for_its_claim_its_node_and_its_driver() {
        let deleted = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}});
        let volume_ = volume(deleted.clone());
        assert_eq!(step(&volume_, Some(&claim("u", "v")), None), Step::Rest);
        assert_eq!(step(&volume_, None, Some("n1")), Step::Rest);
        assert_eq!(step(&volume_, None, None), Step::Destroy);
        assert_eq!(
            decide(&Inputs { volume: &volume_, claim: None, attached_to: None, driver: None }),
            Step::MeetDriver
        );
        let mut kept = deleted;
        kept["spec"] = json!({"persistentVolumeReclaimPolicy": "Retain"});
        assert_eq!(step(&volume(kept), None, None), Step::LetGo);
    }
}
