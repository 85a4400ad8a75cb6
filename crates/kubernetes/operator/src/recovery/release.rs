//! The API calls that make Kubernetes give up a lost node's pods and volumes.

use std::sync::Arc;

use cairn_events::{Severity, reference};
use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use kube::{Api, ResourceExt};
use serde_json::json;

use super::nodes::{Readiness, readiness};
use crate::Error;
use crate::context::Context;
use crate::error::unless_gone;
use crate::volumes::{Volumes, attached_volume, has_ended};

/// Pods that are deleted at a time.
const CONCURRENCY: usize = 8;

/// Force deletes pods of a fenced node. It tries all of them, and returns the first error.
pub(super) async fn delete_pods(context: &Context, node: &str, pods: &[&Pod]) -> Result<(), Error> {
    let deletions = stream::iter(pods).map(|pod| delete_pod(context, node, pod)).buffer_unordered(CONCURRENCY);
    deletions.collect::<Vec<_>>().await.into_iter().collect()
}

async fn delete_pod(context: &Context, node: &str, pod: &Pod) -> Result<(), Error> {
    let api = Api::<Pod>::namespaced(context.client.clone(), &pod.namespace().unwrap_or_default());
    let message =
        format!("Node {node} is lost and fenced; the pod is deleted so that its volumes can be used elsewhere");
    // A pod with a finalizer outlives the deletion. It keeps its volumes, and a Job may wait for it, until it has ended.
    if !pod.finalizers().is_empty() && !has_ended(pod) {
        let condition = json!({"type": "DisruptionTarget", "status": "True", "reason": "DeletionByCairnOperator",
            "message": message, "lastTransitionTime": Timestamp::now()});
        let failed = json!({"metadata": {"resourceVersion": pod.resource_version()},
            "status": {"phase": "Failed", "conditions": [condition]}});
        api.patch_status(&pod.name_any(), &PatchParams::default(), &Patch::Strategic(failed)).await?;
    }
    let same_pod = Preconditions { uid: pod.uid(), resource_version: None };
    let force = DeleteParams::default().grace_period(0).preconditions(same_pod);
    if unless_gone(api.delete(&pod.name_any(), &force).await)?.is_some() {
        tracing::warn!(
            node,
            namespace = pod.namespace(),
            pod = pod.name_any(),
            "pod released: force-deleted from its fenced node, so that its volumes can be used elsewhere"
        );
        context.events.record(&reference(pod), Severity::Warning, "PodReleased", &message).await;
    }
    Ok(())
}

/// Lets Kubernetes detach volumes that no pod on the lost node uses.
///
/// The attach-detach controller waits 6 minutes for a volume that is in the Node's `status.volumesInUse`, and deletes the
/// VolumeAttachment at once when it is not. A kubelet that returns writes the list again. A deleted Node's last list cannot
/// be changed, so there the VolumeAttachment is deleted, which the controller notices within a minute.
pub(super) async fn detach(
    context: &Context,
    name: &str,
    attachments: &[Arc<VolumeAttachment>],
    volumes: &Volumes,
) -> Result<(), Error> {
    if attachments.is_empty() {
        return Ok(());
    }
    let nodes = Api::<Node>::all(context.client.clone());
    let Some(node) = nodes.get_opt(name).await? else {
        let api = Api::<VolumeAttachment>::all(context.client.clone());
        for attachment in attachments.iter().filter(|one| one.metadata.deletion_timestamp.is_none()) {
            let same = Preconditions { uid: attachment.uid(), resource_version: None };
            unless_gone(api.delete(&attachment.name_any(), &DeleteParams::default().preconditions(same)).await)?;
            tracing::info!(
                node = name,
                volume = attached_volume(attachment),
                "volume attachment deleted, so that Kubernetes detaches the volume from the deleted node"
            );
        }
        return Ok(());
    };
    let unused: Vec<String> =
        attachments.iter().filter_map(|one| Some(volumes.get(attached_volume(one)?)?.unique_name())).collect();
    let in_use = node.status.iter().flat_map(|status| status.volumes_in_use.iter().flatten());
    let (removed, remaining): (Vec<_>, Vec<_>) = in_use.partition(|volume| unused.contains(volume));
    if removed.is_empty() || readiness(Some(&node)) == Readiness::Ready {
        return Ok(());
    }
    let change =
        json!({"metadata": {"resourceVersion": node.resource_version()}, "status": {"volumesInUse": remaining}});
    nodes.patch_status(name, &PatchParams::default(), &Patch::Merge(change)).await?;
    tracing::info!(
        node = name,
        ?removed,
        "volumes marked as no longer in use, so that Kubernetes detaches them from the lost node"
    );
    Ok(())
}
