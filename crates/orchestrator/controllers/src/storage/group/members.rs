//! The members of a group snapshot: one VolumeSnapshot named `GROUP-CLAIM` per claim, bound to a content that the group's
//! content owns. Their policy is Retain, because a driver deletes a group only as a whole.

use k8s_openapi::api::core::v1::PersistentVolumeSpec;
use kube::api::{DeleteParams, DynamicObject, ListParams};
use kube::{Resource, ResourceExt};
use serde_json::{Value, json};

use super::objects::{CONTENT, GROUP, GROUP_SNAPSHOT_KIND, api, make, resource, text};
use crate::base::cache::Cache;
use crate::base::children::digest;
use crate::base::owned;
use crate::base::reconcile::{Context, ReconcileError};
use crate::base::snapshot_kinds;

const MEMBER: &str = "VolumeSnapshot";
const MEMBER_CONTENT: &str = "VolumeSnapshotContent";

/// Creates missing members. Returns the name of an unrelated object that conflicts with one, if any.
pub(super) async fn complete(
    context: &Context,
    group_snapshot: &DynamicObject,
    content: &DynamicObject,
) -> Result<Option<String>, ReconcileError> {
    let snapshots = api(context, snapshot_kinds::GROUP, MEMBER, &group_snapshot.namespace().unwrap_or_default());
    let contents = api(context, snapshot_kinds::GROUP, MEMBER_CONTENT, "");
    for taken in content.data["status"]["volumeSnapshotInfoList"].as_array().map_or(&[][..], Vec::as_slice) {
        // The content records the name, in case the claim is deleted meanwhile.
        let part = make(&contents, &part(&context.cache, group_snapshot, content, taken)).await?;
        let name = text(&part.data["spec"]["volumeSnapshotRef"]["name"]);
        let spec = json!({"spec": {"source": {"volumeSnapshotContentName": part.name_any()}}});
        let mut member = DynamicObject::new(name, &resource(snapshot_kinds::GROUP, MEMBER)).data(spec);
        member
            .owner_references_mut()
            .extend(group_snapshot.controller_owner_ref(&resource(GROUP, GROUP_SNAPSHOT_KIND)));
        if !owned::is_of(&make(&snapshots, &member).await?.metadata, &group_snapshot.metadata) {
            return Ok(Some(name.to_owned()));
        }
    }
    Ok(None)
}

fn part(cache: &Cache, group_snapshot: &DynamicObject, content: &DynamicObject, taken: &Value) -> DynamicObject {
    let driver = &content.data["spec"]["driver"];
    let is_source = |spec: &PersistentVolumeSpec| {
        spec.csi.as_ref().is_some_and(|csi| *driver == csi.driver && taken["volumeHandle"] == csi.volume_handle)
    };
    let source =
        cache.volumes.state().iter().filter_map(|volume| volume.spec.clone()).find(is_source).unwrap_or_default();
    let own = digest(text(&taken["snapshotHandle"]));
    let name = format!("snapcontent-{}-{own}", group_snapshot.uid().unwrap_or_default());
    let claim = source.claim_ref.and_then(|claim| claim.name).unwrap_or(own);
    let mut part = DynamicObject::new(&name, &resource(snapshot_kinds::GROUP, MEMBER_CONTENT)).data(json!({"spec": {
        "driver": driver, "deletionPolicy": "Retain", "sourceVolumeMode": source.volume_mode,
        "source": {"snapshotHandle": taken["snapshotHandle"]},
        "volumeSnapshotRef": {"name": format!("{}-{claim}", group_snapshot.name_any()), "namespace": group_snapshot.namespace()},
    }}));
    part.owner_references_mut().extend(content.controller_owner_ref(&resource(GROUP, CONTENT)));
    part
}

/// Deletes the members. Returns whether all are gone.
pub(super) async fn remove(context: &Context, group_snapshot: &DynamicObject) -> Result<bool, ReconcileError> {
    let snapshots = api(context, snapshot_kinds::GROUP, MEMBER, &group_snapshot.namespace().unwrap_or_default());
    let mut members = snapshots.list(&ListParams::default()).await?.items;
    members.retain(|member| owned::is_of(&member.metadata, &group_snapshot.metadata));
    for member in &members {
        if member.metadata.deletion_timestamp.is_none() {
            snapshots.delete(&member.name_any(), &DeleteParams::default()).await?;
        }
    }
    Ok(members.is_empty())
}
