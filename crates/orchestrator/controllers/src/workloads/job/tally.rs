//! Counts a Job's active, succeeded and failed pods.
//!
//! A finished pod is counted exactly once, in three steps: its UID is added to `uncountedTerminatedPods`, the pod is marked,
//! and the UID is replaced by an increment of the counter. After each step, the status and the mark show whether the pod has
//! been counted. There is no pod finalizer: a pod that disappears before its end is observed is replaced, and a job's pods
//! never hang in Terminating.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::batch::v1::{Job, JobStatus, UncountedTerminatedPods};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use super::indexes;
use crate::base::cache::has_ended;

/// The mark of a pod that its job has counted.
pub(super) const COUNTED: &str = "cairn.dev/counted";
/// Which of an indexed job's completions a pod works on.
pub(super) const INDEX: &str = "batch.kubernetes.io/job-completion-index";

/// A job's pods, counted.
#[derive(Debug)]
pub(super) struct Tally {
    /// The job's status with the pods as they are now.
    pub(super) status: JobStatus,
    /// Pods that run or will.
    pub(super) active: Vec<Arc<Pod>>,
    /// Pods that are being stopped.
    pub(super) leaving: Vec<Arc<Pod>>,
    /// Pods whose uid is in the status, and that have no mark yet.
    pub(super) unmarked: Vec<Arc<Pod>>,
    /// All that succeeded and failed, those included that are only listed yet.
    pub(super) succeeded: i32,
    pub(super) failed: i32,
    /// Of an indexed job.
    pub(super) completed: BTreeSet<i32>,
}

pub(super) fn is_leaving(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

pub(super) fn has_phase(pod: &Pod, phase: &str) -> bool {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()) == Some(phase)
}

/// A pod that was told to stop did not fail by itself.
pub(super) fn has_failed(pod: &Pod) -> bool {
    has_phase(pod, "Failed") && !is_leaving(pod)
}

pub(super) fn is_ready(pod: &Pod) -> bool {
    let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    conditions.iter().any(|one| one.type_ == "Ready" && one.status == "True")
}

pub(super) fn index_of(pod: &Pod) -> Option<i32> {
    pod.annotations().get(INDEX)?.parse().ok()
}

/// When the last container of a pod ended.
pub(super) fn ended_at(pod: &Pod) -> Option<Timestamp> {
    let containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    let ends = containers.filter_map(|one| one.state.as_ref()?.terminated.as_ref()?.finished_at.as_ref());
    ends.map(|time| time.0).max().or_else(|| pod.creation_timestamp().map(|time| time.0))
}

impl Tally {
    pub(super) fn new(job: &Job, pods: &[Arc<Pod>]) -> Self {
        let mut status = job.status.clone().unwrap_or_default();
        let is_indexed = job.spec.as_ref().and_then(|spec| spec.completion_mode.as_deref()) == Some("Indexed");
        let (ended, alive): (Vec<_>, Vec<_>) = pods.iter().cloned().partition(|pod| has_ended(pod));
        let (leaving, active): (Vec<_>, Vec<_>) = alive.into_iter().partition(|pod| is_leaving(pod));
        let open: Vec<Arc<Pod>> = ended.into_iter().filter(|pod| !pod.annotations().contains_key(COUNTED)).collect();

        let listed = status.uncounted_terminated_pods.take().unwrap_or_default();
        let mut good = List::new(listed.succeeded, status.succeeded);
        let mut bad = List::new(listed.failed, status.failed);
        let unmarked = open.iter().filter(|pod| good.has(pod) || bad.has(pod)).cloned().collect();
        good.settle(&open);
        bad.settle(&open);

        let mut completed = indexes::parse(status.completed_indexes.as_deref().unwrap_or_default());
        for pod in &open {
            match index_of(pod) {
                _ if has_failed(pod) => bad.add(pod),
                // An index is completed or not: no pod can count twice.
                Some(index) if is_indexed && has_phase(pod, "Succeeded") => {
                    completed.insert(index);
                }
                _ if !is_indexed && has_phase(pod, "Succeeded") => good.add(pod),
                _ => {}
            }
        }
        if is_indexed {
            good.count = i32::try_from(completed.len()).unwrap_or(i32::MAX);
            status.completed_indexes = Some(indexes::spell(&completed));
        }
        let (succeeded, failed) = (good.total(), bad.total());
        status.succeeded = Some(good.count);
        status.failed = Some(bad.count);
        status.active = Some(count(&active));
        status.ready = Some(count(active.iter().filter(|pod| is_ready(pod))));
        status.terminating = Some(count(&leaving));
        if !good.uids.is_empty() || !bad.uids.is_empty() {
            let uncounted = UncountedTerminatedPods { succeeded: good.listed(), failed: bad.listed() };
            status.uncounted_terminated_pods = Some(uncounted);
        }
        Self { status, active, leaving, unmarked, succeeded, failed, completed }
    }
}

fn count<T>(pods: impl IntoIterator<Item = T>) -> i32 {
    i32::try_from(pods.into_iter().count()).unwrap_or(i32::MAX)
}

/// Pods that ended the same way: a number, and the uids that are not in it yet.
struct List {
    uids: Vec<String>,
    count: i32,
}

impl List {
    fn new(uids: Option<Vec<String>>, count: Option<i32>) -> Self {
        Self { uids: uids.unwrap_or_default(), count: count.unwrap_or(0) }
    }

    fn has(&self, pod: &Pod) -> bool {
        self.uids.iter().any(|uid| Some(uid) == pod.metadata.uid.as_ref())
    }

    /// Moves listed UIDs into the counter once their pods are marked or gone.
    fn settle(&mut self, open: &[Arc<Pod>]) {
        let before = self.uids.len();
        self.uids.retain(|uid| open.iter().any(|pod| Some(uid) == pod.metadata.uid.as_ref()));
        self.count += count(self.uids.len()..before);
    }

    fn add(&mut self, pod: &Pod) {
        if !self.has(pod) {
            self.uids.extend(pod.metadata.uid.clone());
        }
    }

    fn total(&self) -> i32 {
        self.count.saturating_add(count(&self.uids))
    }

    fn listed(self) -> Option<Vec<String>> {
        (!self.uids.is_empty()).then_some(self.uids)
    }
}
