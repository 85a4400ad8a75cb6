//! The CronJob controller: creates a Job at each scheduled time.

mod decide;

use std::sync::Arc;

use cairn_events::Severity;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::reflector::ObjectRef;
use kube::{Resource, ResourceExt};

use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, ReconcileResult};
use crate::base::{children, owned};
use decide::{STARTED_FOR, Step, decide};

/// Reconciles a CronJob.
pub(crate) async fn reconcile(context: &Context, namespace: &str, name: &str) -> ReconcileResult {
    let cache = &context.cache;
    let Some(cron_job) = cache.cron_jobs.get(&ObjectRef::new(name).within(namespace)) else {
        return Ok(Verdict::Settled);
    };
    let jobs = children::of(&cron_job.metadata, cache.jobs.state());
    let plan = decide(&cron_job, &jobs, Timestamp::now());
    match plan.step {
        Step::Rest => {}
        Step::Tell(status) => {
            children::write_status(context, &CronJob { status: Some(status), ..CronJob::clone(&cron_job) }).await?;
        }
        Step::Remove(jobs) => children::remove_all(context, cron_job.as_ref(), &jobs).await?,
        Step::Start(at) => {
            children::make(context, cron_job.as_ref(), &job(&cron_job, at)).await?;
        }
        Step::Say(reason, message) => {
            context.record_event(cron_job.as_ref(), Severity::Warning, reason, &message).await;
        }
    }
    Ok(plan.again.map_or(Verdict::Settled, Verdict::After))
}

/// The job for one time of the schedule: its name follows from that time, so that there is only one.
fn job(cron_job: &Arc<CronJob>, at: Timestamp) -> Job {
    let template = cron_job.spec.as_ref().map(|spec| spec.job_template.clone()).unwrap_or_default();
    let given = template.metadata.unwrap_or_default();
    let metadata = ObjectMeta {
        name: Some(format!("{}-{}", cron_job.name_any(), at.as_second() / 60)),
        namespace: cron_job.meta().namespace.clone(),
        labels: given.labels,
        annotations: given.annotations,
        owner_references: Some(vec![owned::reference(cron_job.as_ref())]),
        ..ObjectMeta::default()
    };
    let mut job = Job { metadata, spec: template.spec, status: None };
    job.annotations_mut().insert(STARTED_FOR.to_owned(), at.to_string());
    job
}
