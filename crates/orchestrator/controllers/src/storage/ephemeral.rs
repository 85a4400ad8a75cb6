//! Generic ephemeral volumes: creates a claim for one pod, which is garbage collected with the pod.

use cairn_events::Severity;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;
use kube::runtime::reflector::ObjectRef;

use crate::base::cache::has_ended;
use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, ReconcileResult};
use crate::base::{children, owned};

/// Makes the claims that a pod lacks.
pub(crate) async fn reconcile(context: &Context, namespace: &str, name: &str) -> ReconcileResult {
    let pod = context.cache.pods.get(&ObjectRef::new(name).within(namespace));
    let Some(pod) = pod.filter(|pod| pod.metadata.deletion_timestamp.is_none() && !has_ended(pod)) else {
        return Ok(Verdict::Settled);
    };
    for volume in pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default() {
        let Some(claim) = claim(&pod, volume) else { continue };
        let name = claim.name_any();
        match context.cache.claim(namespace, &name) {
            None => {
                children::make(context, &*pod, &claim).await?;
            }
            Some(there) if owned::is_of(&there.metadata, &pod.metadata) => {}
            Some(_) => {
                let message =
                    format!("PVC {name} was not created for this pod; delete it, or give the volume another name");
                context.record_event(&*pod, Severity::Warning, "FailedBinding", &message).await;
            }
        }
    }
    Ok(Verdict::Settled)
}

/// Whether the claim is left over from an earlier pod of the same name. The new pod must not block its deletion.
pub(crate) fn is_in_the_way(claim: &PersistentVolumeClaim, pod: &Pod) -> bool {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let mut wanted = volumes.filter_map(|volume| self::claim(pod, volume));
    !owned::is_of(&claim.metadata, &pod.metadata) && wanted.any(|own| own.metadata.name == claim.metadata.name)
}

fn claim(pod: &Pod, volume: &Volume) -> Option<PersistentVolumeClaim> {
    let template = volume.ephemeral.as_ref()?.volume_claim_template.clone()?;
    let given = template.metadata.unwrap_or_default();
    let metadata = ObjectMeta {
        name: Some(format!("{}-{}", pod.name_any(), volume.name)),
        namespace: pod.namespace(),
        labels: given.labels,
        annotations: given.annotations,
        owner_references: Some(vec![owned::reference(pod)]),
        ..ObjectMeta::default()
    };
    Some(PersistentVolumeClaim { metadata, spec: Some(template.spec), status: None })
}
