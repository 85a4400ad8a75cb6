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
use super::objects::{CLASS, CONTENT, GROUP, LATER, WISH, api, fail, hold, is_of, make, resource, text, whose};
use crate::base::owned;
use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, Look, has_finalizer, patch, patch_status, with_finalizer, without_finalizers};
use crate::base::world::World;

const FINALIZER: &str = "groupsnapshot.storage.kubernetes.io/volumegroupsnapshot-bound-protection";
const DEFAULT_CLASS: &str = "groupsnapshot.storage.kubernetes.io/is-default-class";
const BOUND: &str = "boundVolumeGroupSnapshotContentName";

/// Reconciles a group snapshot.
pub(super) async fn look(context: &Context, namespace: &str, name: &str) -> Look {
    let (wishes, contents) = (api(context, GROUP, WISH, namespace), api(context, GROUP, CONTENT, ""));
    let Some(wish) = wishes.get_opt(name).await? else { return Ok(Verdict::Settled) };
    let named =
        wish.data["status"][BOUND].as_str().or(wish.data["spec"]["source"]["volumeGroupSnapshotContentName"].as_str());
    let own = named.map_or_else(|| format!("groupsnapcontent-{}", wish.uid().unwrap_or_default()), str::to_owned);
    let content = contents.get_opt(&own).await?;
    match (wish.metadata.deletion_timestamp.is_some(), has_finalizer(&wish, FINALIZER), content) {
        (true, false, _) => Ok(Verdict::Settled),
        (true, true, content) => end(context, &wishes, &wish, content.filter(|content| is_of(content, &wish))).await,
        (_, false, _) => hold(&wishes, &wish, with_finalizer(&wish, FINALIZER)).await,
        (.., None) if named.is_some() => fail(&wishes, &wish, &format!("there is no {CONTENT} {own}")).await,
        (.., None) => begin(context, &wishes, &wish, &own).await,
        (.., Some(content)) if is_of(&content, &wish) => tell(context, &wishes, &wish, &content).await,
        (.., Some(content))
            if ["namespace", "name", "uid"].map(|part| whose(&content, part)) == [namespace, name, ""] =>
        {
            patch(&contents, &content, json!({"spec": {"volumeGroupSnapshotRef": {"uid": wish.uid()}}})).await?;
            Ok(Verdict::Settled)
        }
        _ => fail(&wishes, &wish, &format!("{CONTENT} {own} is bound to another group")).await,
    }
}

/// Lists the claims from the API server: the cache could miss one that was just labelled, leaving the group incomplete.
async fn begin(context: &Context, wishes: &Api<DynamicObject>, wish: &DynamicObject, name: &str) -> Look {
    let all = ListParams::default();
    let classes = api(context, GROUP, CLASS, "").list(&all).await?.items;
    let claims = context.within::<PersistentVolumeClaim>(&wish.namespace().unwrap_or_default()).list(&all).await?.items;
    match volumes(&context.world, wish, &claims).and_then(|volumes| content_for(wish, &volumes, &classes)) {
        Ok(content) => {
            let content = DynamicObject::new(name, &resource(GROUP, CONTENT)).data(content);
            make(&api(context, GROUP, CONTENT, ""), &content).await.map(|_| Verdict::Settled)
        }
        Err(why) => fail(wishes, wish, &why).await,
    }
}

fn volumes(
    world: &World,
    wish: &DynamicObject,
    claims: &[PersistentVolumeClaim],
) -> Result<Vec<CSIPersistentVolumeSource>, String> {
    let selector = serde_json::from_value::<LabelSelector>(wish.data["spec"]["source"]["selector"].clone()).ok();
    let selector = selector.and_then(|selector| Selector::try_from(selector).ok());
    let selector = selector.ok_or("spec.source.selector is missing or invalid; set it to match the claims' labels")?;
    let volume = |claim: &PersistentVolumeClaim| {
        let name = claim.name_any();
        let volume = world.volume_of(&claim.namespace().unwrap_or_default(), &name);
        let source = volume.and_then(|volume| volume.spec.as_ref()?.csi.clone());
        source.ok_or_else(|| {
            format!("PVC {name} is not bound to a CSI volume; wait until it is bound, or remove its label")
        })
    };
    claims.iter().filter(|claim| owned::matches(&selector, &claim.metadata)).map(volume).collect()
}

fn content_for(
    wish: &DynamicObject,
    volumes: &[CSIPersistentVolumeSource],
    classes: &[DynamicObject],
) -> Result<Value, String> {
    let driver =
        &volumes.first().ok_or("no PVC in this namespace matches the selector; label the PVCs to include")?.driver;
    if volumes.iter().any(|volume| volume.driver != *driver) {
        return Err("the selected PVCs belong to several drivers; create one group per driver".to_owned());
    }
    let named = wish.data["spec"]["volumeGroupSnapshotClassName"].as_str();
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
        "volumeGroupSnapshotRef": {"apiVersion": format!("{GROUP}/v1"), "kind": WISH, "name": wish.name_any(),
            "namespace": wish.namespace(), "uid": wish.uid()},
    }}))
}

/// Updates the status. The group is ready when its content is ready and its members exist.
async fn tell(context: &Context, wishes: &Api<DynamicObject>, wish: &DynamicObject, content: &DynamicObject) -> Look {
    let known = &content.data["status"];
    if let Some(why) = known["error"]["message"].as_str() {
        return fail(wishes, wish, why).await;
    }
    if known["readyToUse"] != true || wish.data["status"]["readyToUse"] == true {
        return Ok(Verdict::Settled);
    }
    if let Some(name) = members::complete(context, wish, content).await? {
        let why =
            format!("VolumeSnapshot {name} does not belong to this group; delete it, or give the group another name");
        return fail(wishes, wish, &why).await;
    }
    let status =
        json!({BOUND: content.name_any(), "readyToUse": true, "creationTime": known["creationTime"], "error": null});
    patch_status(wishes, wish, json!({"status": status})).await.map(|_| Verdict::Settled)
}

/// Deletes the members, which wait for restores in progress, then the content if its deletion policy says so.
async fn end(
    context: &Context,
    wishes: &Api<DynamicObject>,
    wish: &DynamicObject,
    content: Option<DynamicObject>,
) -> Look {
    if !members::remove(context, wish).await? {
        return Ok(LATER);
    }
    let Some(content) = content.filter(|content| text(&content.data["spec"]["deletionPolicy"]) == "Delete") else {
        return hold(wishes, wish, without_finalizers(wish, &[FINALIZER])).await;
    };
    if content.metadata.deletion_timestamp.is_none() {
        api(context, GROUP, CONTENT, "").delete(&content.name_any(), &DeleteParams::default()).await?;
    }
    Ok(LATER)
}
