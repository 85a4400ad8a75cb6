//! Attach and detach. `plan` derives VolumeAttachments from the pods on a node; `publish` makes the CSI calls for them.

mod plan;
mod publish;

use std::collections::BTreeSet;
use std::sync::Arc;

use cairn_events::Severity;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::base::cache::{claims_of, has_ended, node_of};
use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, ReconcileError, ReconcileResult};

pub(crate) use publish::reconcile;

/// The name of the attachment of one volume to one node; agents compute the same.
fn attachment_name(handle: &str, driver: &str, node: &str) -> String {
    let digest = Sha256::digest(format!("{handle}{driver}{node}"));
    let hex: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("csi-{hex}")
}

/// Reconciles a node's attachments with the volumes that its pods need.
pub(crate) async fn reconcile_node(context: &Context, name: &str) -> ReconcileResult {
    let cache = &context.cache;
    let node = cache.node(name);
    let attachments = cache.attachments.state();
    let optional: BTreeSet<String> = cache
        .drivers
        .state()
        .iter()
        .filter(|driver| driver.spec.attach_required == Some(false))
        .map(|driver| driver.name_any())
        .collect();
    let mut wanted = Vec::new();
    for pod in cache.pods.state() {
        if node_of(&pod) != Some(name) || has_ended(&pod) {
            continue;
        }
        let namespace = pod.namespace().unwrap_or_default();
        let volumes = claims_of(&pod).filter_map(|claim| cache.volume_of(&namespace, &claim));
        wanted.extend(volumes.map(|volume| plan::VolumeRequest { pod: Arc::clone(&pod), volume }));
    }
    let volumes = cache.volumes.state();
    let inputs = plan::Inputs {
        name,
        node: node.as_deref(),
        wanted: &wanted,
        attachments: &attachments,
        volumes: &volumes,
        optional: &optional,
    };
    let seen = plan::plan(&inputs);
    if seen.attach.is_empty() && seen.detach.is_empty() {
        return carry_out(context, name, node.as_deref(), seen).await;
    }
    // The cache may not yet show a new attachment to another node, or that this node has started to use a volume.
    let _guard = context.attaching.lock().await;
    let node = context.cluster::<Node>().get_opt(name).await?;
    let listed = context.cluster::<VolumeAttachment>().list(&ListParams::default()).await?;
    let attachments: Vec<_> = listed.items.into_iter().map(Arc::new).collect();
    let inputs = plan::Inputs { node: node.as_ref(), attachments: &attachments, ..inputs };
    carry_out(context, name, node.as_ref(), plan::plan(&inputs)).await
}

async fn carry_out(context: &Context, name: &str, node: Option<&Node>, plan: plan::Plan) -> ReconcileResult {
    let api: Api<VolumeAttachment> = context.cluster();
    for new in plan.attach {
        let attachment = serde_json::from_value(json!({
            "apiVersion": "storage.k8s.io/v1", "kind": "VolumeAttachment",
            "metadata": {"name": attachment_name(&new.handle, &new.driver, name)},
            "spec": {"attacher": new.driver, "nodeName": name, "source": {"persistentVolumeName": new.volume}},
        }))
        .expect("the manifest is an attachment's");
        match api.create(&PostParams::default(), &attachment).await {
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            other => drop(other?),
        }
    }
    for gone in plan.detach {
        match api.delete(&gone, &DeleteParams::default()).await {
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            other => drop(other?),
        }
    }
    for (pod, message) in plan.blocked {
        context.record_event(pod.as_ref(), Severity::Warning, "FailedAttachVolume", &message).await;
    }
    if let (Some(node), Some(attached)) = (node, plan.report) {
        report(context, node, &attached).await?;
    }
    Ok(plan.requeue_after.map_or(Verdict::Settled, Verdict::After))
}

/// Writes `status.volumesAttached`. Only this controller writes that field, so node heartbeats cause no conflict.
async fn report(context: &Context, node: &Node, attached: &[String]) -> Result<(), ReconcileError> {
    let list: Vec<_> = attached.iter().map(|name| json!({"name": name, "devicePath": ""})).collect();
    let nodes: Api<Node> = context.cluster();
    let change = json!({"status": {"volumesAttached": list}});
    nodes.patch_status(&node.name_any(), &PatchParams::default(), &Patch::Merge(change)).await?;
    Ok(())
}
