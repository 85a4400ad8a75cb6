//! Decides which pods have a dead mount, and when each is restarted. No I/O; time is an argument.
//!
//! A dead mount never recovers, but its report can end early (another pod mounted the volume again) or last long (another
//! pod keeps the dead device open). So the affected pods are those that existed when the report began, and they stay
//! affected until they are gone.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::report::Problem;
use crate::volumes::has_ended;

/// Pods that are restarted in one reconcile.
const MAX_RESTARTS: usize = 5;
/// A volume that fails again within this time after a restart waits for the rest of it.
const VOLUME_INTERVAL: Duration = Duration::from_secs(60);

/// A pod with a dead mount.
pub(super) struct Affected {
    pub(super) pod: Pod,
    pub(super) problem: Problem,
    since: Instant,
}

/// Remembers between reconciles which pods a reported volume problem affects.
#[derive(Default)]
pub(super) struct Tracker {
    /// For each current report, the UIDs of the pods that used the volume on that node when it began.
    reports: BTreeMap<Problem, BTreeSet<String>>,
    /// By pod UID.
    affected: BTreeMap<String, Affected>,
    /// By volume: its last restart.
    restarted: BTreeMap<String, Instant>,
}

impl Tracker {
    /// `users` are the pods on the problem's node that have its volume.
    pub(super) fn handle_report(&mut self, problem: &Problem, users: &[&Pod], now: Instant) {
        let first =
            self.reports.entry(problem.clone()).or_insert_with(|| users.iter().filter_map(|pod| pod.uid()).collect());
        for pod in users.iter().filter(|pod| has_mounts(pod)) {
            if let Some(uid) = pod.uid().filter(|uid| first.contains(uid)) {
                let affected = || Affected { pod: Pod::clone(pod), problem: problem.clone(), since: now };
                self.affected.entry(uid).or_insert_with(affected);
            }
        }
    }

    /// Forgets reports that have ended, and pods that are not among the running `pods` of [`Self::nodes`].
    pub(super) fn retain(&mut self, problems: &[Problem], pods: &[&Pod], now: Instant) {
        self.reports.retain(|problem, _| problems.contains(problem));
        let running: BTreeSet<String> = pods.iter().filter(|pod| has_mounts(pod)).filter_map(|pod| pod.uid()).collect();
        self.affected.retain(|uid, _| running.contains(uid));
        self.restarted.retain(|_, at| now.duration_since(*at) < VOLUME_INTERVAL);
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = &String> {
        self.affected.values().map(|affected| &affected.problem.node)
    }

    pub(super) fn affected(&self) -> impl Iterator<Item = &Affected> {
        self.affected.values()
    }

    /// The pods to restart now, with their volume. Pods that were affected before the volume's last restart do not wait.
    pub(super) fn due(&self) -> Vec<(Pod, String)> {
        let is_due = |one: &&Affected| self.restarted.get(&one.problem.volume).is_none_or(|at| one.since <= *at);
        let due = self.affected().filter(|one| has_controller(&one.pod)).filter(is_due).take(MAX_RESTARTS);
        due.map(|one| (one.pod.clone(), one.problem.volume.clone())).collect()
    }

    pub(super) fn handle_restarted(&mut self, volume: String, now: Instant) {
        self.restarted.insert(volume, now);
    }
}

/// Whether a deleted pod is replaced.
pub(super) fn has_controller(pod: &Pod) -> bool {
    pod.owner_references().iter().any(|owner| owner.controller == Some(true))
}

/// Whether a container of the pod has started, so that its volumes are mounted, and the pod is not ending.
fn has_mounts(pod: &Pod) -> bool {
    let Some(status) = &pod.status else { return false };
    let mut init = status.init_container_statuses.iter().flatten();
    let started = status.phase.as_deref() == Some("Running")
        || init.any(|one| one.restart_count > 0 || one.state.as_ref().is_some_and(|state| state.waiting.is_none()));
    started && !has_ended(pod) && pod.metadata.deletion_timestamp.is_none()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::volumes::fixtures::pod;

    struct Cluster {
        tracker: Tracker,
        start: Instant,
    }

    impl Cluster {
        fn new() -> Self {
            Self { tracker: Tracker::default(), start: Instant::now() }
        }

        /// One reconcile, with a report of `detail` if there is one. Returns the pods that it restarts.
        fn step(&mut self, after_s: u64, detail: Option<&str>, pods: &[Pod]) -> Vec<String> {
            let (now, pods) = (self.start + Duration::from_secs(after_s), Vec::from_iter(pods));
            let problem =
                |detail: &str| Problem { volume: "v".into(), node: "n".into(), detail: detail.into(), dead: true };
            let problems = Vec::from_iter(detail.map(problem));
            problems.iter().for_each(|problem| self.tracker.handle_report(problem, &pods, now));
            self.tracker.retain(&problems, &pods, now);
            let due = self.tracker.due();
            due.iter().for_each(|(_, volume)| self.tracker.handle_restarted(volume.clone(), now));
            due.iter().map(|(pod, _)| pod.name_any()).collect()
        }
    }

    fn running(name: &str) -> Pod {
        pod(name, &["a"], |_| {})
    }

    #[test]
    fn a_bare_pod_is_reported_and_its_dead_device_does_not_restart_new_pods() {
        let bare = || pod("bare", &["a"], |pod| pod["metadata"]["ownerReferences"] = json!([]));
        let mut cluster = Cluster::new();
        assert_eq!(cluster.step(0, Some("lost"), &[bare(), running("old")]), ["old"]);
        assert!(cluster.step(600, Some("lost"), &[bare(), running("new")]).is_empty());
        assert_eq!(cluster.tracker.affected().map(|one| one.pod.name_any()).collect::<Vec<_>>(), ["bare"]);
    }

    #[test]
    fn restarts_are_spread_out_and_go_on_when_the_report_has_ended() {
        let pods: Vec<Pod> = (0..7).map(|index| running(&format!("p{index}"))).collect();
        let mut cluster = Cluster::new();
        assert_eq!(cluster.step(0, Some("lost"), &pods).len(), MAX_RESTARTS);
        assert_eq!(cluster.step(5, None, &pods[MAX_RESTARTS..]), ["p5", "p6"]);
    }

    #[test]
    fn a_volume_that_keeps_failing_restarts_its_pod_once_a_minute() {
        let mut cluster = Cluster::new();
        assert_eq!(cluster.step(0, Some("lost"), &[running("first")]), ["first"]);
        assert!(cluster.step(5, None, &[]).is_empty());
        assert!(cluster.step(10, Some("lost"), &[running("second")]).is_empty());
        assert!(cluster.step(59, Some("lost"), &[running("second")]).is_empty());
        assert_eq!(cluster.step(60, Some("lost"), &[running("second")]), ["second"]);
    }

    #[test]
    fn a_pod_that_had_not_started_is_affected_only_if_it_starts_during_the_report() {
        let pending = || pod("p", &["a"], |pod| pod["status"]["phase"] = json!("Pending"));
        for (later, restarted) in [(Some("lost"), 1), (None, 0)] {
            let mut cluster = Cluster::new();
            assert!(cluster.step(0, Some("lost"), &[pending()]).is_empty());
            assert_eq!(cluster.step(5, later, &[running("p")]).len(), restarted);
        }
    }

    #[test]
    fn a_terminating_pod_is_not_deleted_again() {
        let terminating = pod("p", &["a"], |pod| pod["metadata"]["deletionTimestamp"] = json!("2026-01-02T00:00:00Z"));
        let mut cluster = Cluster::new();
        assert_eq!(cluster.step(0, Some("lost"), &[running("p")]), ["p"]);
        assert!(cluster.step(5, Some("lost"), &[terminating]).is_empty());
    }
}
