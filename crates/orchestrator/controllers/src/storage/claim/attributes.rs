//! Applies a claim's VolumeAttributesClass: the CSI call, then the PersistentVolume, then the claim's status.

use std::collections::HashMap;

use cairn_events::Severity;
use cairn_proto::csi;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Api, ResourceExt};
use serde_json::json;
use tonic::Code;

use crate::base::csi::CsiError;
use crate::base::reconcile::{Context, ReconcileError, patch, patch_status};

/// The class that a claim asks for.
fn asked(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_attributes_class_name.as_deref().filter(|name| !name.is_empty())
}

/// Whether the volume has a different class, or a modification is unfinished.
pub(super) fn is_due(claim: &PersistentVolumeClaim) -> bool {
    let Some(status) = &claim.status else { return false };
    asked(claim) != status.current_volume_attributes_class_name.as_deref() || status.modify_volume_status.is_some()
}

/// The driver parameters of the claim's class; empty if it names none.
pub(super) async fn parameters(
    context: &Context,
    claim: &PersistentVolumeClaim,
) -> Result<HashMap<String, String>, CsiError> {
    let Some(name) = asked(claim) else { return Ok(HashMap::new()) };
    let failed = |code, why: &str| CsiError {
        call: "ControllerModifyVolume",
        code,
        message: format!("VolumeAttributesClass \"{name}\" {why}"),
    };
    // Our typed objects know this kind only in its beta version.
    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk("storage.k8s.io", "v1", "VolumeAttributesClass"));
    let class = Api::<DynamicObject>::all_with(context.client.clone(), &kind).get_opt(name).await;
    let class = class.map_err(|error| failed(Code::Unavailable, &format!("cannot be read: {error}")))?;
    let class = class.ok_or_else(|| failed(Code::NotFound, "does not exist; create it, or name another"))?.data;
    let driver = &context.csi.driver().await?.name;
    if class["driverName"] != *driver {
        return Err(failed(Code::InvalidArgument, &format!("is for another driver; name one for {driver}")));
    }
    Ok(serde_json::from_value(class["parameters"].clone()).unwrap_or_default())
}

/// Changes the volume. A claim that names no class any more keeps what its volume has.
pub(super) async fn modify(
    context: &Context,
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
) -> Result<(), ReconcileError> {
    let claims = context.within::<PersistentVolumeClaim>(&claim.namespace().unwrap_or_default());
    let class = asked(claim);
    if let Err(error) = tell_driver(context, claim, volume).await {
        let (status, severity, reason) = match error.code {
            Code::Aborted => ("InProgress", Severity::Normal, "VolumeModify"),
            Code::NotFound => ("Pending", Severity::Warning, "VolumeModifyFailed"),
            _ if error.is_final() => ("Infeasible", Severity::Warning, "VolumeModifyFailed"),
            _ => ("InProgress", Severity::Warning, "VolumeModifyFailed"),
        };
        context.record_event(claim, severity, reason, &error.message).await;
        let state = json!({"targetVolumeAttributesClassName": class, "status": status});
        patch_status(&claims, claim, json!({"status": {"modifyVolumeStatus": state}})).await?;
        return Err(error.into());
    }
    patch(&context.cluster::<PersistentVolume>(), volume, json!({"spec": {"volumeAttributesClassName": class}}))
        .await?;
    let status = json!({"currentVolumeAttributesClassName": class, "modifyVolumeStatus": null});
    patch_status(&claims, claim, json!({"status": status})).await?;
    Ok(())
}

async fn tell_driver(
    context: &Context,
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
) -> Result<(), CsiError> {
    let source = volume.spec.as_ref().and_then(|spec| spec.csi.as_ref());
    let Some((source, _)) = source.zip(asked(claim)) else { return Ok(()) };
    let (volume_id, mutable_parameters) = (source.volume_handle.clone(), parameters(context, claim).await?);
    context.csi.modify(csi::ControllerModifyVolumeRequest { volume_id, mutable_parameters, ..Default::default() }).await
}
