//! Chooses the next step for a Job from its spec, its pods and the time. No I/O.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use super::tally::{Tally, ended_at, has_failed, has_phase, index_of, is_leaving, is_ready};
use crate::base::cache::has_ended;
use crate::base::children::digest;

/// After a failure the next pod waits this long, then twice as long, and so on (Kubernetes: pod back-off of jobs).
const INITIAL_BACKOFF: Duration = Duration::from_secs(10);
const MAX_BACKOFF: Duration = Duration::from_secs(600);
/// Pods made in one step; the next step makes more.
const MAX_PODS_PER_RECONCILE: usize = 100;

/// The next step, and when to reconcile again.
#[derive(Debug, PartialEq)]
pub(super) struct Plan {
    pub(super) step: Step,
    pub(super) again: Option<Duration>,
}

/// The next step.
#[derive(Debug, PartialEq)]
pub(super) enum Step {
    /// Nothing is left to do.
    Rest,
    /// Write this status.
    Tell(Box<JobStatus>),
    /// Mark these pods as counted; the status already lists them.
    Mark(Vec<Arc<Pod>>),
    /// Delete and create pods.
    Work { remove: Vec<Arc<Pod>>, make: Vec<New> },
    /// Delete the job: its TTL has expired.
    Expire,
}

/// A pod to be made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct New {
    pub(super) name: String,
    pub(super) index: Option<i32>,
}

/// Chooses the next step.
pub(super) fn decide(job: &Job, pods: &[Arc<Pod>], now: Timestamp) -> Plan {
    let rest = Plan { step: Step::Rest, again: None };
    let Some(spec) = job.spec.as_ref().filter(|_| job.metadata.deletion_timestamp.is_none()) else { return rest };
    if let Some(end) = end_of(job) {
        return afterwards(spec, end, pods, now);
    }
    let mut tally = Tally::new(job, pods);
    let suspended = spec.suspend == Some(true);
    start(&mut tally.status, suspended, now);
    let deadline = deadline(spec, &tally.status, now);
    if let Some(verdict) = verdict(spec, &tally, deadline) {
        return Plan { step: Step::Tell(Box::new(finished(tally, &verdict, now))), again: None };
    }
    if job.status.as_ref() != Some(&tally.status) {
        return Plan { step: Step::Tell(Box::new(tally.status)), again: deadline };
    }
    if !tally.unmarked.is_empty() {
        return Plan { step: Step::Mark(tally.unmarked), again: deadline };
    }
    if suspended {
        return Plan { step: work(tally.active, Vec::new()), again: None };
    }
    let (remove, missing) = balance(spec, &mut tally);
    let wait = if missing == 0 { Duration::ZERO } else { wait(pods, now) };
    if wait.is_zero() {
        let make = new_pods(job, spec, &tally, pods, missing.min(MAX_PODS_PER_RECONCILE));
        return Plan { step: work(remove, make), again: deadline };
    }
    Plan { step: work(remove, Vec::new()), again: Some(deadline.map_or(wait, |deadline| deadline.min(wait))) }
}

fn work(remove: Vec<Arc<Pod>>, make: Vec<New>) -> Step {
    if remove.is_empty() && make.is_empty() { Step::Rest } else { Step::Work { remove, make } }
}

/// When a job ended, if it did.
pub(crate) fn end_of(job: &Job) -> Option<Timestamp> {
    let conditions = job.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let end = conditions.iter().find(|one| matches!(one.type_.as_str(), "Complete" | "Failed") && one.status == "True");
    end.map(|end| end.last_transition_time.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0))
}

/// For a finished job: stops remaining pods, and deletes the job after its TTL.
fn afterwards(spec: &JobSpec, end: Timestamp, pods: &[Arc<Pod>], now: Timestamp) -> Plan {
    let left: Vec<Arc<Pod>> = pods.iter().filter(|pod| !has_ended(pod) && !is_leaving(pod)).cloned().collect();
    if !left.is_empty() {
        return Plan { step: work(left, Vec::new()), again: None };
    }
    match spec.ttl_seconds_after_finished.map(|seconds| left_of(seconds.into(), end, now)) {
        None => Plan { step: Step::Rest, again: None },
        Some(left) if left.is_zero() => Plan { step: Step::Expire, again: None },
        again => Plan { step: Step::Rest, again },
    }
}

/// What is left of some seconds that began at `start`.
fn left_of(seconds: i64, start: Timestamp, now: Timestamp) -> Duration {
    let passed = Duration::try_from(now.duration_since(start)).unwrap_or_default();
    Duration::from_secs(seconds.try_into().unwrap_or(0)).saturating_sub(passed)
}

/// Maintains the start time and the Suspended condition. Resuming a job resets its start time.
fn start(status: &mut JobStatus, suspended: bool, now: Timestamp) {
    let conditions = status.conditions.as_deref().unwrap_or_default();
    let was = conditions.iter().any(|one| one.type_ == "Suspended" && one.status == "True");
    match (was, suspended) {
        (false, true) => set(status, ("Suspended", "True"), ("JobSuspended", "Job suspended"), now),
        (true, false) => set(status, ("Suspended", "False"), ("JobResumed", "Job resumed"), now),
        _ => {}
    }
    if suspended {
        status.start_time = None;
    } else {
        status.start_time.get_or_insert(Time(now));
    }
}

fn set(status: &mut JobStatus, (kind, holds): (&str, &str), (reason, message): (&str, &str), now: Timestamp) {
    let conditions = status.conditions.get_or_insert_default();
    conditions.retain(|one| one.type_ != kind);
    conditions.push(JobCondition {
        type_: kind.to_owned(),
        status: holds.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_probe_time: Some(Time(now)),
        last_transition_time: Some(Time(now)),
    });
}

/// What is left of the time that the job may take.
fn deadline(spec: &JobSpec, status: &JobStatus, now: Timestamp) -> Option<Duration> {
    let start = status.start_time.as_ref()?;
    spec.active_deadline_seconds.map(|seconds| left_of(seconds, start.0, now))
}

/// A job's end: condition, reason and message.
type Verdict = (&'static str, (&'static str, &'static str));

fn verdict(spec: &JobSpec, tally: &Tally, deadline: Option<Duration>) -> Option<Verdict> {
    let limit = spec.backoff_limit.unwrap_or(6);
    if tally.failed > limit || has_restarted_too_often(spec, limit, &tally.active) {
        return Some(("Failed", ("BackoffLimitExceeded", "Job has reached the specified backoff limit")));
    }
    if deadline.is_some_and(|left| left.is_zero()) {
        return Some(("Failed", ("DeadlineExceeded", "Job was active longer than specified deadline")));
    }
    let enough = tally.succeeded >= spec.completions.unwrap_or(1);
    let complete = ("Complete", ("CompletionsReached", "Reached expected number of succeeded pods"));
    (enough && tally.active.is_empty()).then_some(complete)
}

/// Pods with `restartPolicy: OnFailure` never reach Failed, so their restarts count instead.
fn has_restarted_too_often(spec: &JobSpec, limit: i32, active: &[Arc<Pod>]) -> bool {
    let policy = spec.template.spec.as_ref().and_then(|spec| spec.restart_policy.as_deref());
    let statuses = active.iter().filter_map(|pod| pod.status.as_ref());
    let containers = statuses.flat_map(|status| {
        let main = status.container_statuses.iter().flatten();
        main.chain(status.init_container_statuses.iter().flatten())
    });
    let restarts: i32 = containers.map(|one| one.restart_count).sum();
    policy == Some("OnFailure") && restarts > 0 && restarts >= limit
}

/// The last status: nothing is counted after it.
fn finished(tally: Tally, (kind, why): &Verdict, now: Timestamp) -> JobStatus {
    let mut status = tally.status;
    status.succeeded = Some(tally.succeeded);
    status.failed = Some(tally.failed);
    status.uncounted_terminated_pods = None;
    (status.active, status.ready, status.terminating) = (Some(0), Some(0), Some(0));
    if *kind == "Complete" {
        status.completion_time = Some(Time(now));
    }
    set(&mut status, (*kind, "True"), *why, now);
    status
}

/// Pods that are too many, and how many are missing.
fn balance(spec: &JobSpec, tally: &mut Tally) -> (Vec<Arc<Pod>>, usize) {
    let parallelism = spec.parallelism.unwrap_or(1);
    let active = tally.active.len();
    let wanted = match spec.completions {
        Some(completions) => parallelism.min(completions - tally.succeeded),
        // In a work queue job, one success means that the queue is empty. The other pods exit by themselves.
        None if tally.succeeded > 0 => return (Vec::new(), 0),
        None => parallelism,
    };
    let wanted = usize::try_from(wanted).unwrap_or(0);
    if active > wanted {
        // Delete duplicates first, then the pods with the least progress.
        let done = |pod: &Pod| index_of(pod).is_some_and(|index| tally.completed.contains(&index));
        tally.active.sort_by_key(|pod| (!done(pod), is_ready(pod), Reverse(pod.creation_timestamp())));
        return (tally.active.drain(..active - wanted).collect(), 0);
    }
    let waits = spec.pod_replacement_policy.as_deref() == Some("Failed");
    (Vec::new(), wanted.saturating_sub(if waits { active + tally.leaving.len() } else { active }))
}

/// How long the next pod must still wait, because the last ones failed.
fn wait(pods: &[Arc<Pod>], now: Timestamp) -> Duration {
    let success = pods.iter().filter(|pod| has_phase(pod, "Succeeded")).filter_map(|pod| ended_at(pod)).max();
    let failures: Vec<Timestamp> = pods
        .iter()
        .filter(|pod| has_failed(pod))
        .filter_map(|pod| ended_at(pod))
        .filter(|at| Some(*at) > success)
        .collect();
    let Some(last) = failures.iter().max() else { return Duration::ZERO };
    let doublings = (failures.len() - 1).min(16) as u32;
    let whole = INITIAL_BACKOFF.saturating_mul(1 << doublings).min(MAX_BACKOFF);
    whole.saturating_sub(Duration::try_from(now.duration_since(*last)).unwrap_or_default())
}

/// The next pods, under the first names that no pod has.
fn new_pods(job: &Job, spec: &JobSpec, tally: &Tally, pods: &[Arc<Pod>], missing: usize) -> Vec<New> {
    let taken: BTreeSet<String> = pods.iter().map(|pod| pod.name_any()).collect();
    let (own, uid) = (job.name_any(), job.uid().unwrap_or_default());
    let (taken, uid) = (&taken, &uid);
    let free = |stem: String| {
        let names = (0u32..).map(move |round| format!("{stem}-{:.5}", digest(&format!("{uid}/{stem}/{round}"))));
        names.filter(move |name| !taken.contains(name))
    };
    if spec.completion_mode.as_deref() != Some("Indexed") {
        return free(own).take(missing).map(|name| New { name, index: None }).collect();
    }
    let waits = spec.pod_replacement_policy.as_deref() == Some("Failed");
    let held = tally.active.iter().chain(tally.leaving.iter().filter(|_| waits));
    let held: BTreeSet<i32> = held.filter_map(|pod| index_of(pod)).collect();
    let open = (0..spec.completions.unwrap_or(0)).filter(|at| !tally.completed.contains(at) && !held.contains(at));
    let name = |index: i32| free(format!("{own}-{index}")).next();
    open.take(missing).filter_map(|index| Some(New { name: name(index)?, index: Some(index) })).collect()
}

#[cfg(test)]
#[path = "decide_tests.rs"]
mod tests;
