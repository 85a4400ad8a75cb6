//! Reconciles one VolumeGroupSnapshot: creates its content and members, mirrors their status, and deletes them with it.
//!
//! A missing content is never recreated, because it would capture a different point in time.

use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::api::{DeleteParams, DynamicObject, ListParams};
use kube::core::Selector;
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

use super::members;
use super::objects::{
    CLASS, CONTENT, GROUP, GROUP_SNAPSHOT_KIND, LATER, api, fail, hold, is_of, make, resource, text, whose,
};
use crate::base::cache::Cache;
use crate::base::owned;
use crate::base::queue::Verdict;
use crate::base::reconcile::{
    Context, ReconcileResult, has_finalizer, patch, patch_status, with_finalizer, without_finalizers,
};

const FINALIZER: &str = "groupsnapshot.storage.kubernetes.io/volumegroupsnapshot-bound-protection";
const DEFAULT_CLASS: &str = "groupsnapshot.storage.kubernetes.io/is-default-class";
const BOUND: &str = "boundVolumeGroupSnapshotContentName";

/// Reconciles a group snapshot.
pub(super) async fn reconcile(context: &Context, namespace: &str, name: &str) -> ReconcileResult {
    let (group_snapshots, contents) =
        (api(context, GROUP, GROUP_SNAPSHOT_KIND, namespace), api(context, GROUP, CONTENT, ""));
    let Some(group_snapshot) = group_snapshots.get_opt(name).await? else { return Ok(Verdict::Settled) };
    let named = group_snapshot.data["status"][BOUND]
        .as_str()
        .or(group_snapshot.data["spec"]["source"]["volumeGroupSnapshotContentName"].as_str());
    let own =
        named.map_or_else(|| format!("groupsnapcontent-{}", group_snapshot.uid().unwrap_or_default()), str::to_owned);
    let content = contents.get_opt(&own).await?;
    match (group_snapshot.metadata.deletion_timestamp.is_some(), has_finalizer(&group_snapshot, FINALIZER), content) {
        (true, false, _) => Ok(Verdict::Settled),
        (true, true, content) => {
            end(context, &group_snapshots, &group_snapshot, content.filter(|content| is_of(content, &group_snapshot)))
                .await
        }
        (_, false, _) => hold(&group_snapshots, &group_snapshot, with_finalizer(&group_snapshot, FINALIZER)).await,
        (.., None) if named.is_some() => {
            fail(&group_snapshots, &group_snapshot, &format!("there is no {CONTENT} {own}")).await
        }
        (.., None) => begin(context, &group_snapshots, &group_snapshot, &own).await,
        (.., Some(content)) if is_of(&content, &group_snapshot) => {
            write_status(context, &group_snapshots, &group_snapshot, &content).await
        }
        (.., Some(content))
            if ["namespace", "name", "uid"].map(|part| whose(&content, part)) == [namespace, name, ""] =>
        {
            patch(&contents, &content, json!({"spec": {"volumeGroupSnapshotRef": {"uid": group_snapshot.uid()}}}))
                .await?;
            Ok(Verdict::Settled)
        }
        _ => fail(&group_snapshots, &group_snapshot, &format!("{CONTENT} {own} is bound to another group")).await,
    }
}

/// Lists the claims from the API server: the cache could miss one that was just labelled, leaving the group incomplete.
async fn begin(
    context: &Context,
    group_snapshots: &Api<DynamicObject>,
    group_snapshot: &DynamicObject,
    name: &str,
) -> ReconcileResult {
    let all = ListParams::default();
    let classes = api(context, GROUP, CLASS, "").list(&all).await?.items;
    let claims = context
        .within::<PersistentVolumeClaim>(&group_snapshot.namespace().unwrap_or_default())
        .list(&all)
        .await?
        .items;
    match volumes(&context.cache, group_snapshot, &claims)
        .and_then(|volumes| content_for(group_snapshot, &volumes, &classes))
    {
        Ok(content) => {
            let content = DynamicObject::new(name, &resource(GROUP, CONTENT)).data(content);
            make(&api(context, GROUP, CONTENT, ""), &content).await.map(|_| Verdict::Settled)
        }
        Err(why) => fail(group_snapshots, group_snapshot, &why).await,
    }
}

fn volumes(
    cache: &Cache,
    group_snapshot: &DynamicObject,
    claims: &[PersistentVolumeClaim],
) -> Result<Vec<CSIPersistentVolumeSource>, String> {
    let selector =
        serde_json::from_value::<LabelSelector>(group_snapshot.data["spec"]["source"]["selector"].clone()).ok();
    let selector = selector.and_then(|selector| Selector::try_from(selector).ok());
    let selector = selector.ok_or("spec.source.selector is missing or invalid; set it to match the claims' labels")?;
    let volume = |claim: &PersistentVolumeClaim| {
        let name = claim.name_any();
        let volume = cache.volume_of(&claim.namespace().unwrap_or_default(), &name);
        let source = volume.and_then(|volume| volume.spec.as_ref()?.csi.clone());
        source.ok_or_else(|| {
            format!("PVC {name} is not bound to a CSI volume; wait until it is bound, or remove its label")
        })
    };
    claims.iter().filter(|claim| owned::matches(&selector, &claim.metadata)).map(volume).collect()
}

fn content_for(
    group_snapshot: &DynamicObject,
    volumes: &[CSIPersistentVolumeSource],
    classes: &[DynamicObject],
) -> Result<Value, String> {
    let driver =
        &volumes.first().ok_or("no PVC in this namespace matches the selector; label the PVCs to include")?.driver;
    if volumes.iter().any(|volume| volume.driver != *driver) {
        return Err("the selected PVCs belong to several drivers; create one group per driver".to_owned());
    }
    let named = group_snapshot.data["spec"]["volumeGroupSnapshotClassName"].as_str();
    let is_meant = |class: &&DynamicObject| match named {
        Some(name) => class.name_any() == name,
        None => class.annotations().get(DEFAULT_CLASS).is_some_and(|value| value == "true"),
    };
    let meant: Vec<_> = classes.iter().filter(|class| class.data["driver"] == *driver).filter(is_meant).collect();
    let [class] = meant[..] else {
        let which = named.unwrap_or("marked as the only default");
        return Err(format!("driver {driver} has no {CLASS} {which}; create it, or name another"));
    };
    let handles: Vec<_> = volumes.iter().map(|volume| &volume.volume_handle).collect();
    Ok(json!({"spec": {
        "driver": driver, "deletionPolicy": class.data["deletionPolicy"], "source": {"volumeHandles": handles},
        "volumeGroupSnapshotClassName": class.name_any(),
        "volumeGroupSnapshotRef": {"apiVersion": format!("{GROUP}/v1"), "kind": GROUP_SNAPSHOT_KIND, "name": group_snapshot.name_any(),
            "namespace": group_snapshot.namespace(), "uid": group_snapshot.uid()},
    }}))
}

/// Updates the status. The group is ready when its content is ready and its members exist.
async fn write_status(
    context: &Context,
    group_snapshots: &Api<DynamicObject>,
    group_snapshot: &DynamicObject,
    content: &DynamicObject,
) -> ReconcileResult {
    let known = &content.data["status"];
    if let Some(why) = known["error"]["message"].as_str() {
        return fail(group_snapshots, group_snapshot, why).await;
    }
    if known["readyToUse"] != true || group_snapshot.data["status"]["readyToUse"] == true {
        return Ok(Verdict::Settled);
    }
    if let Some(name) = members::complete(context, group_snapshot, content).await? {
        let why =
            format!("VolumeSnapshot {name} does not belong to this group; delete it, or give the group another name");
        return fail(group_snapshots, group_snapshot, &why).await;
    }
    let status =
        json!({BOUND: content.name_any(), "readyToUse": true, "creationTime": known["creationTime"], "error": null});
    patch_status(group_snapshots, group_snapshot, json!({"status": status})).await.map(|_| Verdict::Settled)
}

/// Deletes the members, which wait for restores in progress, then the content if its deletion policy says so.
async fn end(
    context: &Context,
    group_snapshots: &Api<DynamicObject>,
    group_snapshot: &DynamicObject,
    content: Option<DynamicObject>,
) -> ReconcileResult {
    if !members::remove(context, group_snapshot).await? {
        return Ok(LATER);
    }
    let Some(content) = content.filter(|content| text(&content.data["spec"]["deletionPolicy"]) == "Delete") else {
        return hold(group_snapshots, group_snapshot, without_finalizers(group_snapshot, &[FINALIZER])).await;
    };
    if content.metadata.deletion_timestamp.is_none() {
        api(context, GROUP, CONTENT, "").delete(&content.name_any(), &DeleteParams::default()).await?;
    }
    Ok(LATER)
}
