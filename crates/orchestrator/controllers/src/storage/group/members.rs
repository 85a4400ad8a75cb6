//! The members of a group snapshot: one VolumeSnapshot named `GROUP-CLAIM` per claim, bound to a content that the group's
//! content owns. Their policy is Retain, because a driver deletes a group only as a whole.

use k8s_openapi::api::core::v1::PersistentVolumeSpec;
use kube::api::{DeleteParams, DynamicObject, ListParams};
use kube::{Resource, ResourceExt};
use serde_json::{Value, json};

use super::objects::{CONTENT, GROUP, WISH, api, make, resource, text};
use crate::base::children::digest;
use crate::base::owned;
use crate::base::reconcile::{Context, Obstacle};
use crate::base::snapshot_kinds;
use crate::base::world::World;

const MEMBER: &str = "VolumeSnapshot";
const MEMBER_CONTENT: &str = "VolumeSnapshotContent";

/// Creates missing members. Returns the name of an unrelated object that conflicts with one, if any.
pub(super) async fn complete(
    context: &Context,
    wish: &DynamicObject,
    content: &DynamicObject,
) -> Result<Option<String>, Obstacle> {
    let snapshots = api(context, snapshot_kinds::GROUP, MEMBER, &wish.namespace().unwrap_or_default());
    let contents = api(context, snapshot_kinds::GROUP, MEMBER_CONTENT, "");
    for taken in content.data["status"]["volumeSnapshotInfoList"].as_array().map_or(&[][..], Vec::as_slice) {
        // The content records the name, in case the claim is deleted meanwhile.
        let part = make(&contents, &part(&context.world, wish, content, taken)).await?;
        let name = text(&part.data["spec"]["volumeSnapshotRef"]["name"]);
        let spec = json!({"spec": {"source": {"volumeSnapshotContentName": part.name_any()}}});
        let mut member = DynamicObject::new(name, &resource(snapshot_kinds::GROUP, MEMBER)).data(spec);
        member.owner_references_mut().extend(wish.controller_owner_ref(&resource(GROUP, WISH)));
        if !owned::is_of(&make(&snapshots, &member).await?.metadata, &wish.metadata) {
            return Ok(Some(name.to_owned()));
        }
    }
    Ok(None)
}

fn part(world: &World, wish: &DynamicObject, content: &DynamicObject, taken: &Value) -> DynamicObject {
    let driver = &content.data["spec"]["driver"];
    let is_source = |spec: &PersistentVolumeSpec| {
        spec.csi.as_ref().is_some_and(|csi| *driver == csi.driver && taken["volumeHandle"] == csi.volume_handle)
    };
    let source =
        world.volumes.state().iter().filter_map(|volume| volume.spec.clone()).find(is_source).unwrap_or_default();
    let own = digest(text(&taken["snapshotHandle"]));
    let name = format!("snapcontent-{}-{own}", wish.uid().unwrap_or_default());
    let claim = source.claim_ref.and_then(|claim| claim.name).unwrap_or(own);
    let mut part = DynamicObject::new(&name, &resource(snapshot_kinds::GROUP, MEMBER_CONTENT)).data(json!({"spec": {
        "driver": driver, "deletionPolicy": "Retain", "sourceVolumeMode": source.volume_mode,
        "source": {"snapshotHandle": taken["snapshotHandle"]},
        "volumeSnapshotRef": {"name": format!("{}-{claim}", wish.name_any()), "namespace": wish.namespace()},
    }}));
    part.owner_references_mut().extend(content.controller_owner_ref(&resource(GROUP, CONTENT)));
    part
}

/// Deletes the members. Returns whether all are gone.
pub(super) async fn remove(context: &Context, wish: &DynamicObject) -> Result<bool, Obstacle> {
    let snapshots = api(context, snapshot_kinds::GROUP, MEMBER, &wish.namespace().unwrap_or_default());
    let mut members = snapshots.list(&ListParams::default()).await?.items;
    members.retain(|member| owned::is_of(&member.metadata, &wish.metadata));
    for member in &members {
        if member.metadata.deletion_timestamp.is_none() {
            snapshots.delete(&member.name_any(), &DeleteParams::default()).await?;
        }
    }
    Ok(members.is_empty())
}
