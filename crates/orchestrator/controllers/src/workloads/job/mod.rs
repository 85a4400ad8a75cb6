//! The Job controller: runs pods until enough of them have succeeded.

mod decide;
mod indexes;
mod tally;

use std::sync::Arc;
use std::time::Duration;

use cairn_events::Severity;
use k8s_openapi::api::batch::v1::{Job, JobStatus};
use k8s_openapi::api::core::v1::{EnvVar, Pod};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::api::{Patch, PatchParams};
use kube::runtime::reflector::ObjectRef;
use serde_json::json;

use crate::base::children;
use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, ReconcileError, ReconcileResult};
use decide::{New, Step, decide};
use tally::{COUNTED, INDEX};

pub(crate) use decide::end_of;

/// The store catches up with the server within this.
const LAG: Duration = Duration::from_millis(20);

/// Reconciles a Job.
pub(crate) async fn reconcile(context: &Context, namespace: &str, name: &str) -> ReconcileResult {
    let cache = &context.cache;
    let Some(job) = cache.jobs.get(&ObjectRef::new(name).within(namespace)) else { return Ok(Verdict::Settled) };
    let pods = children::of(&job.metadata, cache.pods.state());
    let plan = decide(&job, &pods, Timestamp::now());
    match plan.step {
        Step::Rest => {}
        Step::Tell(status) => write_status(context, &job, *status).await?,
        Step::Mark(pods) => {
            for pod in pods {
                mark(context, &pod).await?;
            }
        }
        Step::Work { remove, make } => {
            children::remove_all(context, job.as_ref(), &remove).await?;
            // An extra pod would repeat work, so wait until the cache shows the latest counts.
            if !make.is_empty() && !children::is_current(context, job.as_ref()).await? {
                return Ok(Verdict::After(LAG));
            }
            for new in make {
                children::make(context, job.as_ref(), &pod(&job, new)).await?;
            }
        }
        Step::Expire => {
            tracing::info!(job = name, namespace, "deleting finished job after its TTL");
            children::remove(context, job.as_ref(), None).await?;
        }
    }
    Ok(plan.again.map_or(Verdict::Settled, Verdict::After))
}

/// Writes the status; each condition that is new in it is an event too.
async fn write_status(context: &Context, job: &Job, status: JobStatus) -> Result<(), ReconcileError> {
    let had = job.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    let new: Vec<_> = status.conditions.iter().flatten().filter(|one| !had.contains(one)).cloned().collect();
    children::write_status(context, &Job { status: Some(status), ..job.clone() }).await?;
    for condition in new {
        let severity = if condition.type_ == "Failed" { Severity::Warning } else { Severity::Normal };
        let (reason, message) = (condition.reason.unwrap_or_default(), condition.message.unwrap_or_default());
        context.record_event(job, severity, &reason, &message).await;
    }
    Ok(())
}

/// Marks a pod as counted; one that is gone needs no mark.
async fn mark(context: &Context, pod: &Pod) -> Result<(), ReconcileError> {
    let change = json!({"metadata": {"uid": pod.uid(), "annotations": {COUNTED: "true"}}});
    let pods = context.within::<Pod>(&pod.namespace().unwrap_or_default());
    match pods.patch(&pod.name_any(), &PatchParams::default(), &Patch::Merge(change)).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        Err(error) => Err(error.into()),
        Ok(_) => Ok(()),
    }
}

/// A pod of the job. One with an index finds it in its environment, labels and host name.
fn pod(job: &Arc<Job>, new: New) -> Pod {
    let template = job.spec.as_ref().map(|spec| spec.template.clone()).unwrap_or_default();
    let mut pod = children::pod(job.as_ref(), &template, new.name);
    let Some(index) = new.index else { return pod };
    let text = index.to_string();
    pod.labels_mut().insert(INDEX.to_owned(), text.clone());
    pod.annotations_mut().insert(INDEX.to_owned(), text.clone());
    let host = format!("{}-{index}", job.name_any());
    if let Some(spec) = &mut pod.spec {
        // Names of hosts are short and have no dots; those of jobs may.
        spec.hostname = spec.hostname.take().or_else(|| (host.len() < 64 && !host.contains('.')).then_some(host));
        for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
            let variables = container.env.get_or_insert_default();
            if !variables.iter().any(|one| one.name == "JOB_COMPLETION_INDEX") {
                let name = "JOB_COMPLETION_INDEX".to_owned();
                variables.push(EnvVar { name, value: Some(text.clone()), value_from: None });
            }
        }
    }
    pod
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::base::reconcile::given::object;

    #[test]
    fn a_pod_knows_its_index() {
        let job: Arc<Job> =
            object(json!({"metadata": {"name": "j", "namespace": "ns", "uid": "u"}, "spec": {"template": {
            "metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "c"}]}}}}));
        let pod = pod(&job, New { name: "j-3-abcde".into(), index: Some(3) });
        assert_eq!((pod.labels()["app"].as_str(), pod.labels()[INDEX].as_str()), ("a", "3"));
        let spec = pod.spec.as_ref().unwrap();
        assert_eq!(spec.hostname.as_deref(), Some("j-3"));
        assert_eq!(spec.containers[0].env.as_ref().unwrap()[0].value.as_deref(), Some("3"));
        let owner = &pod.metadata.owner_references.as_ref().unwrap()[0];
        assert_eq!((owner.kind.as_str(), owner.uid.as_str(), owner.controller), ("Job", "u", Some(true)));
    }
}
