//! Decides which jobs are due: runs of policies, their retries, and the daily garbage collection.

use std::sync::Arc;

use cairn_proto::backups::job_id;
use cairn_proto::meta::{BackupJob, BackupJobKind, BackupJobState, BackupPolicy, BackupState};

use crate::session::Session;
use crate::settings::Timing;

const COLLECT_INTERVAL_S: u64 = 24 * 3600;
/// A failed run is repeated after this, after twice this, and so on.
const RETRY_DELAY_S: u64 = 300;
const MAX_ATTEMPTS: u32 = 5;

pub(crate) async fn run(session: &Session) {
    let mut changes = session.worker.state.subscribe();
    loop {
        let state = Arc::clone(&changes.borrow_and_update());
        for job in due(&state, session.target()) {
            if let Err(error) = session.meta().submit_backup_job(job).await {
                tracing::debug!(%error, "cannot start a scheduled job; will retry");
            }
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

fn due(state: &BackupState, target: &str) -> Vec<BackupJob> {
    let policies = state.policies.iter().filter(|policy| policy.target == target && !policy.paused);
    policies.filter_map(|policy| run_of(state, policy)).chain(collection(state, target)).collect()
}

/// Runs never overlap. Of those that were missed, only the latest is made up for.
fn run_of(state: &BackupState, policy: &BackupPolicy) -> Option<BackupJob> {
    let (timing, last_s) = (Timing::of(policy).ok()?, policy.status.as_ref()?.scheduled_s);
    let mut runs = state.jobs.iter().filter(|job| job.policy == policy.name);
    if runs.clone().any(|job| !job.has_ended()) {
        return None;
    }
    if let Some(scheduled_s) = timing.latest_s(last_s, state.now_s) {
        return Some(BackupJob {
            id: job_id(&format!("{} {} {scheduled_s}", state.cluster, policy.name)),
            target: policy.target.clone(),
            kind: BackupJobKind::Policy.into(),
            policy: policy.name.clone(),
            scheduled_s,
            next_due_s: timing.next_s(scheduled_s),
            ..BackupJob::default()
        });
    }
    let is_to_repeat = |job: &&BackupJob| {
        (job.state(), job.scheduled_s) == (BackupJobState::Failed, last_s)
            && job.attempts < MAX_ATTEMPTS
            && state.now_s >= job.finished_at_s + (RETRY_DELAY_S << job.attempts.saturating_sub(1))
    };
    runs.next_back().filter(is_to_repeat).cloned()
}

fn collection(state: &BackupState, target: &str) -> Option<BackupJob> {
    let status = state.target(target).filter(|target| !target.read_only)?.status.as_ref()?;
    let last_s = status.collected_at_s.max(status.created_at_s);
    let id = job_id(&format!("{} collect {target} {last_s}", state.cluster));
    let job = BackupJob { id, target: target.to_owned(), kind: BackupJobKind::Collect.into(), ..BackupJob::default() };
    (state.now_s >= last_s + COLLECT_INTERVAL_S && state.job(id).is_none()).then_some(job)
}

#[cfg(test)]
mod tests {
    use cairn_proto::meta::BackupPolicyStatus;

    use super::*;

    #[test]
    fn missed_runs_collapse_and_a_failed_run_is_repeated_with_growing_pauses() {
        let status = Some(BackupPolicyStatus { scheduled_s: 100, ..Default::default() });
        let policy = BackupPolicy { name: "p".into(), schedule: "@daily".into(), status, ..Default::default() };
        let mut state = BackupState { policies: vec![policy], now_s: 86_399, ..Default::default() };
        assert_eq!(due(&state, ""), []);
        state.now_s = 3 * 86_400 + 5;
        let [job] = &due(&state, "")[..] else { panic!() };
        assert_eq!((job.scheduled_s, job.next_due_s), (3 * 86_400, 4 * 86_400));
        state.policies[0].status.as_mut().unwrap().scheduled_s = job.scheduled_s;
        state.jobs.push(BackupJob { attempts: 2, finished_at_s: state.now_s, ..job.clone() });
        let due_after = |state: &BackupState, seconds| {
            due(&BackupState { now_s: state.now_s + seconds, ..state.clone() }, "").len()
        };
        assert_eq!(due_after(&state, 86_400), 0, "it is still running");
        state.jobs[0].set_state(BackupJobState::Failed);
        assert_eq!([599, 600].map(|seconds| due_after(&state, seconds)), [0, 1]);
        state.jobs[0].attempts = MAX_ATTEMPTS;
        assert_eq!([80_000, 86_400].map(|seconds| due_after(&state, seconds)), [0, 1]);
    }
}
