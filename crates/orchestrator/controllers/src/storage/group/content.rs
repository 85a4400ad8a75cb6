//! Reconciles our driver's VolumeGroupSnapshotContents: creates, looks up and deletes group snapshots through CSI.

use cairn_proto::csi;
use k8s_openapi::jiff::Timestamp;
use kube::api::DynamicObject;
use serde_json::{Value, json};

use super::objects::{CLASS, CONTENT, GROUP, GROUP_SNAPSHOT_KIND, LATER, api, fail, hold, is_of, text, whose};
use crate::base::queue::Verdict;
use crate::base::reconcile::{
    Context, ReconcileError, ReconcileResult, has_finalizer, patch_status, with_finalizer, without_finalizers,
};
use crate::storage::consistency;

const FINALIZER: &str = "groupsnapshot.storage.kubernetes.io/volumegroupsnapshotcontent-bound-protection";

/// Reconciles a content.
pub(super) async fn reconcile(context: &Context, name: &str) -> ReconcileResult {
    let contents = api(context, GROUP, CONTENT, "");
    let Some(content) = contents.get_opt(name).await? else { return Ok(Verdict::Settled) };
    if content.data["spec"]["driver"] != context.csi.driver().await?.name {
        return Ok(Verdict::Settled);
    }
    match (content.metadata.deletion_timestamp.is_some(), has_finalizer(&content, FINALIZER)) {
        (true, false) => Ok(Verdict::Settled),
        (true, true) if is_wanted(context, &content).await? => Ok(LATER),
        (true, true) => {
            if content.data["spec"]["deletionPolicy"] == "Delete" {
                delete(context, &content).await?;
            }
            hold(&contents, &content, without_finalizers(&content, &[FINALIZER])).await
        }
        (false, false) => hold(&contents, &content, with_finalizer(&content, FINALIZER)).await,
        (false, true) if content.data["status"]["readyToUse"] == true => Ok(Verdict::Settled),
        (false, true) => match ask(context, &content).await {
            Err(ReconcileError::Csi(error)) => fail(&contents, &content, &error.message).await,
            status => patch_status(&contents, &content, json!({"status": status?})).await.map(|_| LATER),
        },
    }
}

async fn is_wanted(context: &Context, content: &DynamicObject) -> Result<bool, ReconcileError> {
    let group_snapshot =
        api(context, GROUP, GROUP_SNAPSHOT_KIND, whose(content, "namespace")).get_opt(whose(content, "name")).await?;
    Ok(group_snapshot.is_some_and(|group_snapshot| {
        is_of(content, &group_snapshot) && group_snapshot.metadata.deletion_timestamp.is_none()
    }))
}

/// Gets the content's status from the driver. The name contains the group's UID, which makes retries idempotent.
async fn ask(context: &Context, content: &DynamicObject) -> Result<Value, ReconcileError> {
    let spec = &content.data["spec"];
    let ids = |list: &Value| serde_json::from_value::<Vec<String>>(list.clone()).unwrap_or_default();
    if let Some(known) = spec["source"].get("groupSnapshotHandles") {
        let group = text(&known["volumeGroupSnapshotHandle"]).to_owned();
        return Ok(status(&context.csi.find_group(group, ids(&known["volumeSnapshotHandles"])).await?));
    }
    let class = match text(&spec["volumeGroupSnapshotClassName"]) {
        "" => None,
        name => api(context, GROUP, CLASS, "").get_opt(name).await?,
    };
    let parameters = class.and_then(|class| serde_json::from_value(class.data["parameters"].clone()).ok());
    let wanted = csi::CreateVolumeGroupSnapshotRequest {
        name: format!("groupsnapshot-{}", whose(content, "uid")),
        source_volume_ids: ids(&spec["source"]["volumeHandles"]),
        parameters: parameters.unwrap_or_default(),
        ..Default::default()
    };
    let taken = context.csi.take_group(wanted).await?;
    if let (Some(cause), Ok(group)) =
        (&taken.freeze_error, serde_json::from_value(spec["volumeGroupSnapshotRef"].clone()))
    {
        consistency::warn(context, &group, cause).await;
    }
    Ok(status(&taken.snapshot))
}

fn status(taken: &csi::VolumeGroupSnapshot) -> Value {
    let member = |one: &csi::Snapshot| {
        json!({"snapshotHandle": one.snapshot_id, "volumeHandle": one.source_volume_id, "readyToUse": one.ready_to_use,
            "restoreSize": one.size_bytes})
    };
    json!({
        "volumeGroupSnapshotHandle": taken.group_snapshot_id,
        "creationTime": taken.creation_time.and_then(|at| Timestamp::from_second(at.seconds).ok()),
        "readyToUse": taken.ready_to_use,
        "volumeSnapshotInfoList": taken.snapshots.iter().map(member).collect::<Vec<_>>(),
        "error": null,
    })
}

/// Deletes the group snapshot. If the response to its creation was lost, repeats that call to get the IDs.
async fn delete(context: &Context, content: &DynamicObject) -> Result<(), ReconcileError> {
    let mut known = content.data["status"].clone();
    if known["volumeGroupSnapshotHandle"].is_null() {
        known = match ask(context, content).await {
            Err(ReconcileError::Csi(error)) if error.is_final() => return Ok(()),
            status => status?,
        };
    }
    let members = known["volumeSnapshotInfoList"].as_array().into_iter().flatten();
    let ids = members.map(|one| text(&one["snapshotHandle"]).to_owned()).collect();
    Ok(context.csi.delete_group(text(&known["volumeGroupSnapshotHandle"]).to_owned(), ids).await?)
}
