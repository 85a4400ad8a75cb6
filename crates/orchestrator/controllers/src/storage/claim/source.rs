//! A claim's data source: another claim or a snapshot. The rules follow external-provisioner, and so do the messages where
//! those are specific enough.

use std::sync::Arc;

use cairn_proto::csi::volume_content_source::{SnapshotSource, Type, VolumeSource};
use cairn_proto::csi::{CreateVolumeRequest, VolumeContentSource};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;

use super::class;
use super::names::PROTECTION;
use crate::base::cache::Cache;
use crate::base::csi::{CsiError, Driver};
use crate::base::key::Key;
use crate::base::reconcile::{Context, has_finalizer};
use crate::base::snapshot_kinds::{GROUP, VolumeSnapshot, VolumeSnapshotContent};
use crate::storage::access::is_block;
use crate::storage::matching::requested;
use crate::storage::quantity;

/// Allows restoring a snapshot into a volume with a different volume mode.
const MODE_MAY_CHANGE: &str = "snapshot.storage.kubernetes.io/allow-volume-mode-change";

/// The data source, always in the claim's namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The volume of this claim.
    Claim(String),
    /// This VolumeSnapshot.
    Snapshot(String),
    /// An object of this kind, which needs an external populator.
    Foreign(String),
}

/// The source named by `dataSource` or `dataSourceRef`; an error if it is invalid.
pub(crate) fn origin(claim: &PersistentVolumeClaim) -> Result<Option<Origin>, String> {
    let Some(spec) = claim.spec.as_ref() else { return Ok(None) };
    let (group, kind, name) = match (&spec.data_source, &spec.data_source_ref) {
        (Some(source), _) => (&source.api_group, &source.kind, &source.name),
        (None, Some(source)) if source.namespace.as_deref().unwrap_or_default().is_empty() => {
            (&source.api_group, &source.kind, &source.name)
        }
        (None, Some(_)) => {
            let why = "dataSourceRef namespace specified but the CrossNamespaceVolumeDataSource feature is disabled";
            return Err(why.to_owned());
        }
        (None, None) => return Ok(None),
    };
    let group = group.as_deref().unwrap_or_default();
    match kind.as_str() {
        "PersistentVolumeClaim" if group.is_empty() => Ok(Some(Origin::Claim(name.clone()))),
        "VolumeSnapshot" if group == GROUP => Ok(Some(Origin::Snapshot(name.clone()))),
        "VolumeSnapshot" => {
            Err(format!("the PVC source does not belong to the right APIGroup. Expected {GROUP}, Got {group}"))
        }
        other => Ok(Some(Origin::Foreign(other.to_owned()))),
    }
}

/// Claims that have this source and no volume yet.
fn open(cache: &Cache, namespace: &str, source: &Origin) -> Vec<Arc<PersistentVolumeClaim>> {
    let waits = |claim: &Arc<PersistentVolumeClaim>| {
        claim.metadata.namespace.as_deref() == Some(namespace)
            && claim.spec.as_ref().is_some_and(|spec| spec.volume_name.as_deref().unwrap_or_default().is_empty())
            && origin(claim).ok().flatten().as_ref() == Some(source)
    };
    cache.claims.state().into_iter().filter(waits).collect()
}

/// The keys of the claims to reconcile when this source changes.
pub(crate) fn waiting_for(cache: &Cache, namespace: &str, source: &Origin) -> Vec<Key> {
    let claims = open(cache, namespace, source);
    claims.iter().map(|claim| Key::Claim(namespace.to_owned(), claim.name_any())).collect()
}

/// The claims whose provisioning may have started before the source's deletion at `deleted`. They keep the source alive until
/// they have a volume.
pub(crate) fn made_of(cache: &Cache, namespace: &str, source: &Origin, deleted: &Time) -> Vec<String> {
    let begun = |claim: &PersistentVolumeClaim| {
        (claim.metadata.deletion_timestamp.is_none() || has_finalizer(claim, PROTECTION))
            && class::provisioning_class(claim, &cache.classes.state()).is_some()
            && came_before(claim, deleted)
    };
    open(cache, namespace, source).iter().filter(|claim| begun(claim)).map(|claim| claim.name_any()).collect()
}

/// Whether the claim predates its source's deletion. Later claims are not provisioned: they could keep the source forever.
fn came_before(claim: &PersistentVolumeClaim, deleted: &Time) -> bool {
    claim.metadata.creation_timestamp.as_ref().is_none_or(|made| made.0 <= deleted.0)
}

/// Snapshots of a claim's volume that are in progress.
fn taken_of(cache: &Cache, namespace: &str, claim: &str) -> Vec<String> {
    let begun = |snapshot: &Arc<VolumeSnapshot>| {
        snapshot.metadata.namespace.as_deref() == Some(namespace)
            && snapshot.spec.source.persistent_volume_claim_name.as_deref() == Some(claim)
            && snapshot.metadata.deletion_timestamp.is_none()
            && snapshot.bound_to().is_some()
            && !snapshot.is_taken()
    };
    cache.snapshots.state().iter().filter(|snapshot| begun(snapshot)).map(|snapshot| snapshot.name_any()).collect()
}

/// The snapshots and clones in progress from a claim that is being deleted.
pub(super) fn copies_in_progress(cache: &Cache, claim: &PersistentVolumeClaim) -> Vec<String> {
    let Some(deleted) = &claim.metadata.deletion_timestamp else { return Vec::new() };
    let (namespace, name) = (claim.namespace().unwrap_or_default(), claim.name_any());
    // A claim without a volume cannot be a source yet. Otherwise such claims could block each other's deletion, or their own.
    if claim.spec.as_ref().is_none_or(|spec| spec.volume_name.as_deref().unwrap_or_default().is_empty()) {
        return Vec::new();
    }
    let snapshots = taken_of(cache, &namespace, &name);
    let clones = made_of(cache, &namespace, &Origin::Claim(name), deleted);
    let snapshots = snapshots.into_iter().map(|name| format!("VolumeSnapshot {name}"));
    snapshots.chain(clones.into_iter().map(|name| format!("PVC {name}"))).collect()
}

fn recorded_restore_size(snapshot: &VolumeSnapshot) -> Option<u64> {
    snapshot.status.as_ref()?.restore_size.as_ref().and_then(quantity::bytes)
}

/// The size that the driver reports now for the claim's snapshot, if the claim requests less than the recorded size.
/// Release 0.1.0 recorded the volume's rounded size, which is more than its own claim requested.
pub(super) async fn current_restore_size(
    context: &Context,
    claim: &PersistentVolumeClaim,
    driver: &Driver,
) -> Result<Option<u64>, CsiError> {
    let Ok(Some(Origin::Snapshot(name))) = origin(claim) else { return Ok(None) };
    let snapshot = context.cache.snapshot(&claim.namespace().unwrap_or_default(), &name);
    let larger = snapshot.filter(|snapshot| recorded_restore_size(snapshot) > Some(requested(claim)));
    let content = larger.and_then(|snapshot| context.cache.content(snapshot.bound_to()?));
    let content = content.filter(|content| driver.lists_snapshots && content.spec.driver == driver.name);
    let Some(handle) = content.as_ref().and_then(|content| content.handle()) else { return Ok(None) };
    match context.csi.find_snapshot(handle).await {
        Ok(found) => Ok(found.and_then(|found| u64::try_from(found.snapshot.size_bytes).ok()).filter(|size| *size > 0)),
        Err(error) if error.is_final() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Adds the content source to a `CreateVolume` request. `restore_size` overrides the size that a snapshot records.
pub(super) fn with_content_source(
    cache: &Cache,
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    driver: &Driver,
    restore_size: Option<u64>,
    wanted: CreateVolumeRequest,
) -> Result<CreateVolumeRequest, String> {
    let namespace = claim.namespace().unwrap_or_default();
    let (kind, name, found) = match origin(claim)? {
        None | Some(Origin::Foreign(_)) => return Ok(wanted),
        Some(Origin::Claim(_)) if !driver.clones => {
            let why =
                "CSI driver does not support clone operations: controller CLONE_VOLUME capability is not reported";
            return Err(why.to_owned());
        }
        Some(Origin::Snapshot(_)) if !driver.snapshots => {
            let why = "CSI driver does not support snapshot restore: controller CREATE_DELETE_SNAPSHOT capability is not \
                reported";
            return Err(why.to_owned());
        }
        Some(Origin::Claim(name)) => {
            let (source, volume) = (cache.claim(&namespace, &name), cache.volume_of(&namespace, &name));
            let found = clone_of(claim, class, &name, source.as_deref(), volume.as_deref());
            ("PersistentVolumeClaim", name, found.map(|volume_id| Type::Volume(VolumeSource { volume_id })))
        }
        Some(Origin::Snapshot(name)) => {
            let snapshot = cache.snapshot(&namespace, &name);
            let content = snapshot.as_ref().and_then(|snapshot| cache.content(snapshot.bound_to()?));
            let found = restored_from(claim, class, &name, snapshot.as_deref(), content.as_deref(), restore_size);
            ("VolumeSnapshot", name, found.map(|snapshot_id| Type::Snapshot(SnapshotSource { snapshot_id })))
        }
    };
    let source =
        found.map_err(|why| format!("error getting handle for DataSource Type {kind} by Name {name}: {why}"))?;
    Ok(CreateVolumeRequest { volume_content_source: Some(VolumeContentSource { r#type: Some(source) }), ..wanted })
}

/// The ID of the volume to clone, or why it cannot be cloned.
fn clone_of(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    name: &str,
    source: Option<&PersistentVolumeClaim>,
    volume: Option<&PersistentVolume>,
) -> Result<String, String> {
    let source = source.ok_or_else(|| format!("there is no PVC {name} in this namespace"))?;
    let phase = source.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default();
    if phase != "Bound" {
        return Err(format!("the PVC DataSource {name} must have a status of Bound.  Got {phase}"));
    }
    if source.metadata.deletion_timestamp.as_ref().is_some_and(|deleted| !came_before(claim, deleted)) {
        return Err(format!("the PVC DataSource {name} is currently being deleted"));
    }
    let (asked, has) = (requested(claim), requested(source));
    if asked < has {
        return Err(format!(
            "error, new PVC request must be greater than or equal in size to the specified PVC data source, requested \
             {asked} but source is {has}"
        ));
    }
    let volume = volume.and_then(|volume| volume.spec.as_ref());
    let csi = volume.and_then(|volume| volume.csi.as_ref()).filter(|csi| csi.driver == class.provisioner);
    let (Some(volume), Some(csi)) = (volume, csi) else {
        return Err(format!(
            "claim in dataSource not bound or invalid: its volume must belong to driver {}",
            class.provisioner
        ));
    };
    let mode = |block: bool| if block { "Block" } else { "Filesystem" };
    let wants = is_block(claim.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref()));
    let holds = is_block(volume.volume_mode.as_deref());
    if wants != holds {
        return Err(format!(
            "the source PVC and destination PVCs must have the same volume mode for cloning.  Source is {}, but new PVC \
             requested {}",
            mode(holds),
            mode(wants)
        ));
    }
    Ok(csi.volume_handle.clone())
}

/// The ID of the snapshot to restore, or why it cannot be restored.
fn restored_from(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    name: &str,
    snapshot: Option<&VolumeSnapshot>,
    content: Option<&VolumeSnapshotContent>,
    restore_size: Option<u64>,
) -> Result<String, String> {
    let snapshot = snapshot.ok_or_else(|| format!("there is no VolumeSnapshot {name} in this namespace"))?;
    if snapshot.metadata.deletion_timestamp.as_ref().is_some_and(|deleted| !came_before(claim, deleted)) {
        return Err(format!("snapshot {name} is being deleted"));
    }
    let Some(bound_to) = snapshot.bound_to() else { return Err(format!("snapshot {name} not bound")) };
    let content = content.ok_or_else(|| format!("error getting snapshotcontent {bound_to} for snapshot {name}"))?;
    if !content.is_of(snapshot) {
        return Err(format!("snapshotcontent {bound_to} for snapshot {name} is bound to a different snapshot"));
    }
    if content.spec.driver != class.provisioner {
        return Err(format!(
            "snapshotcontent {bound_to} for snapshot {name} is not handled by CSI driver of StorageClass {}",
            class.name_any()
        ));
    }
    if !snapshot.is_ready() {
        return Err(format!("snapshot {name} is not Ready"));
    }
    let handle = content.handle().ok_or_else(|| format!("snapshot handle {name} is not available"))?;
    let size = restore_size.or_else(|| recorded_restore_size(snapshot));
    let (asked, least) = (requested(claim), size.unwrap_or(0));
    if asked < least {
        return Err(format!(
            "requested volume size {asked} is less than the size {least} for the source snapshot {name}"
        ));
    }
    let held = content.spec.source_volume_mode.as_deref();
    let wants = claim.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref());
    let may_change = content.annotations().get(MODE_MAY_CHANGE).is_some_and(|value| value == "true");
    if held.is_some_and(|held| is_block(Some(held)) != is_block(wants)) && !may_change {
        return Err(format!(
            "requested volume {}/{} modifies the mode of the source volume but does not have permission to do so. \
             {MODE_MAY_CHANGE} annotation is not present on snapshotcontent {bound_to}",
            claim.namespace().unwrap_or_default(),
            claim.name_any()
        ));
    }
    Ok(handle.to_owned())
}

#[cfg(test)]
#[path = "source_tests.rs"]
mod tests;
