//! The leases of backup workers, and the jobs that they run. The clock only decides when a lease may change hands. Safety
//! comes from its term, which every report of a worker must carry.

use bytes::Bytes;
use cairn_proto::backups::{MAX_BATCH, MAX_FAILURES, MAX_LISTED_BACKUPS, is_id};
use cairn_proto::meta::{
    AcquireBackupLease, BackupFailure, BackupJob, BackupJobKind, BackupJobState, BackupLease, BackupProgress,
    ErrorCode, ReportBackupJob,
};
use prost::Message;

use super::{Backups, keys, stored_error};
use crate::machine::ApplyCtx;
use crate::refusal::{Outcome, Refusal};
use crate::{record, volume, volume_group};

const MAX_UNFINISHED: usize = 512;
/// How many ended jobs are kept.
const HISTORY: usize = 100;
const MAX_JOB_BYTES: usize = 24 << 10;

fn bounded(mut progress: BackupProgress) -> BackupProgress {
    progress.failures.truncate(MAX_FAILURES);
    for failure in &mut progress.failures {
        (failure.subject, failure.error) = (stored_error(&failure.subject), stored_error(&failure.error));
    }
    progress.backups.retain(|id| is_id(id));
    progress.backups.truncate(MAX_LISTED_BACKUPS);
    progress
}

impl Backups {
    pub(super) fn check_lease(&self, target: &str, term: u64) -> Result<(), Refusal> {
        if self.leases.get(target).is_some_and(|lease| lease.term == term && !lease.released) {
            return Ok(());
        }
        Err(Refusal::precondition("this backup worker has lost its lease"))
    }

    /// `None` if another worker has it.
    pub(super) fn acquire_lease(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: AcquireBackupLease,
        lineage: Bytes,
    ) -> Outcome<Option<BackupLease>> {
        let mut lease = request.lease.unwrap_or_default();
        if !lease.target.is_empty() {
            self.target(&lease.target)?;
        }
        if [&lease.worker, &lease.address].iter().any(|text| **text != cairn_proto::announced_text(text)) {
            return Err(Refusal::invalid("a worker's name and address have at most 256 bytes of printable text").into());
        }
        let present = self.leases.get(&lease.target);
        if lease.term != 0 {
            // A worker from before a restore of the metadata must start over.
            if self.check_lease(&lease.target, lease.term).is_err()
                || present.is_some_and(|held| held.lineage != lineage)
            {
                return Ok(None);
            }
        } else {
            let is_own = |held: &BackupLease| request.take_over && held.worker == lease.worker;
            if present.is_some_and(|held| held.is_live(ctx.now_s) && held.lineage == lineage && !is_own(held)) {
                return Ok(None);
            }
            // Restored metadata has forgotten the latest terms, and the clock is ahead of those.
            self.counters.term = ctx.now_s.max(self.counters.term + 1);
            (lease.term, lease.released) = (self.counters.term, false);
            self.touch(ctx);
        }
        (lease.renewed_at_s, lease.lineage) = (ctx.now_s, lineage);
        record::store(&mut ctx.state, keys::lease(&lease.target), &lease);
        self.leases.insert(lease.target.clone(), lease.clone());
        if lease.released {
            self.touch(ctx);
        }
        Ok(Some(lease))
    }

    pub(super) fn submit_job(&mut self, ctx: &mut ApplyCtx<'_>, mut job: BackupJob) -> Outcome<BackupJob> {
        let existing = self.jobs.get(&job.id);
        if let Some(existing) = existing {
            if (existing.kind, &existing.volumes, &existing.target) != (job.kind, &job.volumes, &job.target) {
                let refusal = Refusal::new(
                    ErrorCode::AlreadyExists,
                    "a backup job with this name or id exists, and does something else",
                );
                return Err(refusal.remedy("choose another name").into());
            }
            if existing.state() != BackupJobState::Failed {
                return Ok(existing.clone());
            }
        }
        (job.state, job.finished_at_s, job.progress) = (BackupJobState::Pending.into(), 0, None);
        (job.created_at_s, job.attempts) =
            existing.map_or((ctx.now_s, 1), |job| (job.created_at_s, job.attempts.saturating_add(1)));
        self.check_job(ctx, &job)?;
        if let Some(mut policy) =
            self.policies.get(&job.policy).filter(|_| job.scheduled_s != 0 && job.attempts == 1).cloned()
        {
            let status = policy.status.get_or_insert_default();
            if job.scheduled_s <= status.scheduled_s {
                return Err(Refusal::precondition("the policy has been run for this time already").into());
            }
            (status.scheduled_s, status.next_due_s) = (job.scheduled_s, job.next_due_s);
            self.put_policy(ctx, policy);
        }
        self.put_job(ctx, job.clone());
        self.touch(ctx);
        Ok(job)
    }

    fn check_job(&self, ctx: &ApplyCtx<'_>, job: &BackupJob) -> Outcome<()> {
        let longest = job.volumes.len().max(job.backups.len()).max(job.families.len());
        if job.id == 0 || longest > MAX_BATCH || job.encoded_len() > MAX_JOB_BYTES {
            return Err(
                Refusal::invalid(format!("a backup job needs an id, and names at most {MAX_BATCH} items")).into()
            );
        }
        if self.jobs.values().filter(|job| !job.has_ended()).count() >= MAX_UNFINISHED {
            let message = format!("{MAX_UNFINISHED} backup jobs have not ended");
            return Err(Refusal::new(ErrorCode::QuotaExceeded, message)
                .remedy("wait for them: cairn backup job ls")
                .into());
        }
        if job.policy.is_empty() == (job.kind() == BackupJobKind::Policy) {
            return Err(Refusal::invalid("only the run of a policy names one").into());
        }
        match job.kind() {
            BackupJobKind::Unspecified => {
                return Err(Refusal::invalid("this version does not know the job's kind").into());
            }
            BackupJobKind::Policy if self.policy(&job.policy)?.target != job.target => {
                return Err(Refusal::precondition("the policy has another target now").remedy("try again").into());
            }
            BackupJobKind::Policy => {}
            BackupJobKind::BackUp | BackupJobKind::Collect => self.writable_target(&job.target)?,
            BackupJobKind::Verify | BackupJobKind::Sync => drop(self.target(&job.target)?),
        }
        for id in &job.volumes {
            super::check_restored(&volume::required(&ctx.state, Some(&volume::by_id(*id)))?)?;
        }
        if job.volume_group != 0 {
            volume_group::check_exists(&ctx.state, job.volume_group)?;
        }
        Ok(())
    }

    fn job(&self, id: u64) -> Result<&BackupJob, Refusal> {
        let missing = || Refusal::not_found(format!("there is no backup job {id:016x}"));
        self.jobs.get(&id).ok_or_else(|| missing().remedy("`cairn backup job ls` lists them"))
    }

    /// The job is forgotten, so that nothing repeats it. Its worker notices that and stops.
    pub(super) fn cancel_job(&mut self, ctx: &mut ApplyCtx<'_>, id: u64) -> Outcome<BackupJob> {
        let job = self.job(id)?.clone();
        self.remove_jobs(ctx, |job| job.id == id);
        self.touch(ctx);
        Ok(job)
    }

    pub(super) fn report_job(&mut self, ctx: &mut ApplyCtx<'_>, report: ReportBackupJob) -> Outcome<()> {
        let mut job = self.job(report.id)?.clone();
        self.check_lease(&job.target, report.term)?;
        if job.has_ended() {
            return Ok(());
        }
        job.set_state(report.state());
        job.progress = report.progress.map(bounded);
        if !job.has_ended() {
            self.put_job(ctx, job);
            return Ok(());
        }
        job.finished_at_s = ctx.now_s;
        self.note_outcome(ctx, &job);
        self.put_job(ctx, job);
        let mut ended: Vec<_> =
            self.jobs.values().filter(|job| job.has_ended()).map(|job| (job.finished_at_s, job.id)).collect();
        ended.retain(|(_, id)| *id != report.id);
        ended.sort_unstable();
        ended.truncate((ended.len() + 1).saturating_sub(HISTORY));
        self.remove_jobs(ctx, |job| ended.contains(&(job.finished_at_s, job.id)));
        self.touch(ctx);
        Ok(())
    }

    fn note_outcome(&mut self, ctx: &mut ApplyCtx<'_>, job: &BackupJob) {
        if let Some(mut policy) = self.policies.get(&job.policy).cloned() {
            let status = policy.status.get_or_insert_default();
            let progress = job.progress.as_ref();
            status.failed = progress.map_or(0, |progress| progress.failed);
            status.failures = progress.map_or_else(Vec::<BackupFailure>::new, |progress| progress.failures.clone());
            if job.state() == BackupJobState::Done {
                status.succeeded_at_s = ctx.now_s;
            }
            self.put_policy(ctx, policy);
        }
        let has_collected = job.kind() == BackupJobKind::Collect && !job.dry_run;
        if let Some(mut target) = self.targets.get(&job.target).filter(|_| has_collected).cloned() {
            target.status.get_or_insert_default().collected_at_s = ctx.now_s;
            self.put_target(ctx, target);
        }
    }

    fn put_job(&mut self, ctx: &mut ApplyCtx<'_>, job: BackupJob) {
        record::store(&mut ctx.state, keys::job(job.id), &job);
        self.jobs.insert(job.id, job);
    }

    pub(super) fn remove_jobs(&mut self, ctx: &mut ApplyCtx<'_>, chosen: impl Fn(&BackupJob) -> bool) {
        for (id, _) in self.jobs.extract_if(.., |_, job| chosen(job)) {
            ctx.state.delete(keys::job(id));
        }
    }
}
