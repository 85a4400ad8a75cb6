//! Chooses the next step for a CronJob from its spec, its jobs and the time. No I/O.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use cairn_cron::Schedule;
use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::tz::TimeZone;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;

use crate::workloads::job::end_of;

/// The time of the schedule that a job was started for.
pub(super) const STARTED_FOR: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";

/// The next step, and when to reconcile again.
#[derive(Debug, PartialEq)]
pub(super) struct Plan {
    pub(super) step: Step,
    pub(super) again: Option<Duration>,
}

/// The next step.
#[derive(Debug, PartialEq)]
pub(super) enum Step {
    /// Nothing until the schedule says so.
    Rest,
    /// Write this status.
    Tell(CronJobStatus),
    /// Delete old jobs, or a job that the next one replaces.
    Remove(Vec<Arc<Job>>),
    /// Start the job for this scheduled time.
    Start(Timestamp),
    /// No job can start; record an event with this reason and message.
    Say(&'static str, String),
}

/// Chooses the next step.
pub(super) fn decide(cron_job: &CronJob, jobs: &[Arc<Job>], now: Timestamp) -> Plan {
    let plan = |step| Plan { step, again: None };
    let spec = cron_job.spec.as_ref().filter(|_| cron_job.metadata.deletion_timestamp.is_none());
    let Some(spec) = spec else { return plan(Step::Rest) };
    let status = status(cron_job, jobs);
    if cron_job.status.as_ref() != Some(&status) {
        return plan(Step::Tell(status));
    }
    let old = outlived(spec, jobs);
    if !old.is_empty() {
        return plan(Step::Remove(old));
    }
    if spec.suspend == Some(true) {
        return plan(Step::Rest);
    }
    let (schedule, zone) = match read(spec) {
        Ok(read) => read,
        Err((reason, message)) => return plan(Step::Say(reason, message)),
    };
    let next = schedule.next(now, &zone).map(|next| Duration::try_from(next.duration_since(now)).unwrap_or_default());
    let due = schedule.latest(since(cron_job, spec, &status, now), now, &zone);
    Plan { step: due.map_or(Step::Rest, |due| start(spec, jobs, due)), again: next }
}

/// Parses schedule and time zone. Either can fail: an earlier version may have accepted it, or the host lacks the zone.
fn read(spec: &CronJobSpec) -> Result<(Schedule, TimeZone), (&'static str, String)> {
    let schedule = Schedule::parse(&spec.schedule)
        .map_err(|why| ("UnparseableSchedule", format!("the schedule {:?} is invalid: {why}", spec.schedule)))?;
    let zone = match &spec.time_zone {
        None => TimeZone::UTC,
        Some(name) => TimeZone::get(name)
            .map_err(|_| ("UnknownTimeZone", format!("the control plane's host does not know the time zone {name}")))?,
    };
    Ok((schedule, zone))
}

/// Times up to this one are settled: a job was started, or it is too late for one.
fn since(cron_job: &CronJob, spec: &CronJobSpec, status: &CronJobStatus, now: Timestamp) -> Timestamp {
    let last = status.last_schedule_time.clone().or_else(|| cron_job.creation_timestamp());
    let last = last.map_or(now, |time| time.0);
    let deadline = spec.starting_deadline_seconds.map(SignedDuration::from_secs);
    deadline.and_then(|deadline| now.checked_sub(deadline).ok()).map_or(last, |earliest| earliest.max(last))
}

/// Applies the concurrency policy to a due time.
fn start(spec: &CronJobSpec, jobs: &[Arc<Job>], due: Timestamp) -> Step {
    let running: Vec<Arc<Job>> = jobs.iter().filter(|job| is_running(job)).cloned().collect();
    match spec.concurrency_policy.as_deref() {
        Some("Forbid") if !running.is_empty() => {
            let message = format!(
                "the job for {due} waits: {} still runs, and concurrencyPolicy is Forbid",
                running[0].name_any()
            );
            Step::Say("JobAlreadyActive", message)
        }
        Some("Replace") if !running.is_empty() => Step::Remove(running),
        _ => Step::Start(due),
    }
}

fn is_running(job: &Job) -> bool {
    end_of(job).is_none() && job.metadata.deletion_timestamp.is_none()
}

fn started_for(job: &Job) -> Option<Timestamp> {
    job.annotations().get(STARTED_FOR)?.parse().ok()
}

/// The status derived from the jobs. Values from jobs that have been deleted are kept.
fn status(cron_job: &CronJob, jobs: &[Arc<Job>]) -> CronJobStatus {
    let before = cron_job.status.clone().unwrap_or_default();
    let active: Vec<ObjectReference> = jobs.iter().filter(|job| is_running(job)).map(|job| reference(job)).collect();
    let started = jobs.iter().filter_map(|job| started_for(job)).map(Time).max();
    let succeeded = jobs.iter().filter_map(|job| job.status.as_ref()?.completion_time.clone()).max();
    CronJobStatus {
        active: (!active.is_empty()).then_some(active),
        last_schedule_time: before.last_schedule_time.max(started),
        last_successful_time: before.last_successful_time.max(succeeded),
    }
}

fn reference(job: &Job) -> ObjectReference {
    ObjectReference { resource_version: None, ..cairn_events::reference(job) }
}

/// The oldest finished jobs beyond the history limits.
fn outlived(spec: &CronJobSpec, jobs: &[Arc<Job>]) -> Vec<Arc<Job>> {
    let has_succeeded = |job: &Job| job.status.as_ref().is_some_and(|status| status.completion_time.is_some());
    let mut old = Vec::new();
    for (succeeded, kept) in
        [(true, spec.successful_jobs_history_limit.unwrap_or(3)), (false, spec.failed_jobs_history_limit.unwrap_or(1))]
    {
        let ended = |job: &&Arc<Job>| end_of(job).is_some() && job.metadata.deletion_timestamp.is_none();
        let mut all: Vec<&Arc<Job>> = jobs.iter().filter(ended).filter(|job| has_succeeded(job) == succeeded).collect();
        all.sort_by_key(|job| Reverse(end_of(job)));
        old.extend(all.into_iter().skip(usize::try_from(kept).unwrap_or(0)).cloned());
    }
    old
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::base::reconcile::given::object;

    fn at(text: &str) -> Timestamp {
        format!("2026-01-01T{text}Z").parse().unwrap()
    }

    fn hourly(spec: Value, status: Value) -> Arc<CronJob> {
        let mut whole = json!({"schedule": "0 * * * *", "concurrencyPolicy": "Allow", "jobTemplate": {}});
        for (key, value) in spec.as_object().unwrap() {
            whole[key] = value.clone();
        }
        object(json!({"metadata": {"name": "c", "namespace": "ns", "creationTimestamp": "2026-01-01T00:30:00Z"},
            "spec": whole, "status": status}))
    }

    fn job(name: &str, status: Value) -> Arc<Job> {
        object(json!({"metadata": {"name": name, "namespace": "ns", "uid": name}, "status": status}))
    }

    fn ended(name: &str, kind: &str, time: &str) -> Arc<Job> {
        let end = format!("2026-01-01T{time}Z");
        let mut status = json!({"conditions": [{"type": kind, "status": "True", "lastTransitionTime": end}]});
        if kind == "Complete" {
            status["completionTime"] = json!(end);
        }
        job(name, status)
    }

    fn step(spec: Value, status: Value, jobs: &[Arc<Job>], now: &str) -> Step {
        decide(&hourly(spec, status), jobs, at(now)).step
    }

    #[test]
    fn a_job_for_each_time_and_of_missed_ones_for_the_last() {
        let fresh = hourly(json!({}), json!({}));
        let waiting = decide(&fresh, &[], at("00:59:00"));
        assert_eq!(waiting, Plan { step: Step::Rest, again: Some(Duration::from_secs(60)) });
        assert_eq!(decide(&fresh, &[], at("01:00:00")).step, Step::Start(at("01:00:00")));
        assert_eq!(decide(&fresh, &[], at("05:10:00")).step, Step::Start(at("05:00:00")));
        let started = json!({"lastScheduleTime": "2026-01-01T05:00:00Z"});
        assert_eq!(step(json!({}), started, &[], "05:10:00"), Step::Rest);
        assert_eq!(step(json!({"suspend": true}), json!({}), &[], "05:10:00"), Step::Rest);
        assert_eq!(step(json!({"startingDeadlineSeconds": 60}), json!({}), &[], "05:10:00"), Step::Rest, "too late");
        let late = json!({"startingDeadlineSeconds": 900});
        assert_eq!(step(late, json!({}), &[], "05:10:00"), Step::Start(at("05:00:00")));
        assert!(matches!(
            step(json!({"schedule": "x"}), json!({}), &[], "05:10:00"),
            Step::Say("UnparseableSchedule", _)
        ));
    }

    #[test]
    fn the_status_follows_the_jobs() {
        let mut first = Job::clone(&job("c-1", json!({})));
        first.annotations_mut().insert(STARTED_FOR.to_owned(), "2026-01-01T01:00:00Z".to_owned());
        let jobs = [Arc::new(first), ended("c-0", "Complete", "00:10:00")];
        let Step::Tell(status) = step(json!({}), json!({}), &jobs, "01:00:01") else { panic!("it tells") };
        assert_eq!(status.active.as_ref().map(|active| active[0].name.as_deref()), Some(Some("c-1")));
        assert_eq!(status.last_schedule_time, Some(Time(at("01:00:00"))));
        assert_eq!(status.last_successful_time, Some(Time(at("00:10:00"))));
        let told = CronJob { status: Some(status), ..CronJob::clone(&hourly(json!({}), json!({}))) };
        assert_eq!(decide(&told, &jobs, at("01:00:01")).step, Step::Rest, "this time has its job");
    }

    #[test]
    fn a_running_job_is_joined_waited_for_or_replaced() {
        let jobs = [job("c-1", json!({}))];
        let running = json!({"apiVersion": "batch/v1", "kind": "Job", "name": "c-1", "namespace": "ns", "uid": "c-1"});
        let active = json!({"active": [running]});
        let policy = |policy: &str| step(json!({"concurrencyPolicy": policy}), active.clone(), &jobs, "02:00:00");
        assert_eq!(policy("Allow"), Step::Start(at("02:00:00")));
        assert!(matches!(policy("Forbid"), Step::Say("JobAlreadyActive", _)));
        assert_eq!(policy("Replace"), Step::Remove(jobs.to_vec()));
    }

    #[test]
    fn the_last_ones_are_kept() {
        let jobs = [
            ended("a", "Complete", "00:01:00"),
            ended("b", "Complete", "00:04:00"),
            ended("c", "Complete", "00:02:00"),
            ended("d", "Failed", "00:03:00"),
            ended("e", "Failed", "00:05:00"),
        ];
        let status = json!({"lastSuccessfulTime": "2026-01-01T00:04:00Z"});
        let names = |spec: Value| match step(spec, status.clone(), &jobs, "00:40:00") {
            Step::Remove(old) => old.iter().map(|job| job.name_any()).collect::<Vec<_>>(),
            _ => Vec::new(),
        };
        assert_eq!(names(json!({})), ["d"]);
        assert_eq!(names(json!({"successfulJobsHistoryLimit": 1, "failedJobsHistoryLimit": 0})), ["c", "a", "e", "d"]);
    }
}
