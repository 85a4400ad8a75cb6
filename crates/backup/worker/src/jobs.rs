//! Runs the jobs of one target, and reports their progress and their outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_backup_core::Progress;
use cairn_proto::backups::{MAX_FAILURES, MAX_LISTED_BACKUPS};
use cairn_proto::meta::change_backups_request::Change;
use cairn_proto::meta::{BackupFailure, BackupJob, BackupJobKind, BackupJobState, BackupProgress, ReportBackupJob};
use futures::FutureExt as _;
use tokio_util::task::AbortOnDropHandle;

use crate::session::{Session, lock};
use crate::{Bucket, Error};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Jobs that run at once, most of them waiting for a permit. Syncs are short, and do not count.
const MAX_RUNNING: usize = 16;

/// A job while it runs.
pub(crate) struct Run {
    pub(crate) session: Arc<Session>,
    pub(crate) job: BackupJob,
    pub(crate) progress: Progress,
    pub(crate) total_bytes: AtomicU64,
    pub(crate) outcome: Mutex<BackupProgress>,
}

/// Starts each job that has not ended, and stops those that were cancelled.
pub(crate) async fn run_all(session: &Arc<Session>) {
    let mut changes = session.worker.state.subscribe();
    // A finished task stays until the state shows that its job has ended.
    let mut running: BTreeMap<(u64, u32), AbortOnDropHandle<()>> = BTreeMap::new();
    loop {
        let state = Arc::clone(&changes.borrow_and_update());
        let open: Vec<&BackupJob> =
            state.jobs.iter().filter(|job| job.target == session.target() && !job.has_ended()).collect();
        let keys: BTreeSet<_> = open.iter().map(|job| (job.id, job.attempts)).collect();
        running.retain(|key, _| keys.contains(key));
        for job in open {
            if running.len() < MAX_RUNNING || job.kind() == BackupJobKind::Sync {
                running.entry((job.id, job.attempts)).or_insert_with(|| {
                    let (progress, total_bytes, outcome) = Default::default();
                    let run = Run { session: Arc::clone(session), job: job.clone(), progress, total_bytes, outcome };
                    AbortOnDropHandle::new(tokio::spawn(run.run()))
                });
            }
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

impl Run {
    async fn run(self) {
        let (job, kind) = (format!("{:016x}", self.job.id), self.job.kind());
        tracing::info!(job, ?kind, "backup job started");
        let reports = async {
            loop {
                tokio::time::sleep(REPORT_INTERVAL).await;
                self.report(BackupJobState::Running).await;
            }
        };
        let result = tokio::select! {
            result = AssertUnwindSafe(self.work()).catch_unwind() => result,
            never = reports => never,
        };
        if let Err(error) =
            result.unwrap_or_else(|_| Err(Error::Other("a bug in the backup worker; see its log".to_owned())))
        {
            self.note(0, String::new(), Err(error));
        }
        let failed = lock(&self.outcome).failed;
        tracing::info!(job, ?kind, failed, "backup job ended");
        while !self.report(if failed == 0 { BackupJobState::Done } else { BackupJobState::Failed }).await {
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }

    async fn work(&self) -> Result<(), Error> {
        match self.job.kind() {
            BackupJobKind::BackUp => self.back_up_named().await,
            BackupJobKind::Policy => self.run_policy().await,
            BackupJobKind::Verify => self.verify().await,
            BackupJobKind::Collect => self.collect().await,
            BackupJobKind::Sync if self.job.families.is_empty() => self.session.sync_target().await,
            BackupJobKind::Sync => {
                let bucket = self.session.open(Bucket::FEW_RETRIES).await?;
                for family in &self.job.families {
                    let _locked = self.session.lock_family(family).await;
                    self.note(0, family.clone(), self.session.sync_family(&bucket, family).await);
                }
                Ok(())
            }
            BackupJobKind::Unspecified => {
                Err(Error::Other("this worker does not know the job's kind; upgrade it".to_owned()))
            }
        }
    }

    /// Counts the outcome of one item.
    pub(crate) fn note(&self, volume: u64, subject: String, result: Result<(), Error>) {
        let mut outcome = lock(&self.outcome);
        let Err(error) = result else {
            outcome.succeeded += 1;
            return;
        };
        tracing::warn!(job = format!("{:016x}", self.job.id), subject, %error, "a part of a backup job failed");
        outcome.failed += 1;
        if outcome.failures.len() < MAX_FAILURES {
            outcome.failures.push(BackupFailure { volume, subject, error: error.to_string() });
        }
    }

    pub(crate) fn note_backup(&self, id: String) {
        let made = &mut lock(&self.outcome).backups;
        made.extend((made.len() < MAX_LISTED_BACKUPS).then_some(id));
    }

    /// Whether the metadata service has answered.
    async fn report(&self, state: BackupJobState) -> bool {
        let [done_bytes, read_bytes, uploaded_bytes, total_bytes] =
            [&self.progress.done, &self.progress.read, &self.progress.uploaded, &self.total_bytes]
                .map(|bytes| bytes.load(Ordering::Relaxed));
        let progress =
            BackupProgress { done_bytes, read_bytes, uploaded_bytes, total_bytes, ..lock(&self.outcome).clone() };
        let report = ReportBackupJob {
            term: self.session.lease.term,
            id: self.job.id,
            state: state.into(),
            progress: Some(progress),
        };
        self.session
            .meta()
            .change_backups(Change::ReportJob(report))
            .await
            .map_or_else(|error| error.is_decided(), |_| true)
    }
}
