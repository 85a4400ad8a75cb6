//! Backups: targets and policies (`config`), leases and jobs (`jobs`), the catalog (`catalog`), volumes that are being
//! restored (`restores`), and their health checks (`health`). `docs/design/backup.md` explains the design.

mod catalog;
mod config;
mod health;
mod jobs;
mod restores;

use std::collections::BTreeMap;

use cairn_proto::meta::change_backups_request::Change;
use cairn_proto::meta::{
    BackupCounters, BackupJob, BackupLease, BackupPolicy, BackupState, BackupTarget, ChangeBackupsReply,
    ChangeBackupsRequest, Volume,
};
use prost::Message;

pub use self::catalog::{get, list};
pub use self::health::checks;
pub(crate) use self::restores::{check_restored, is_base_snapshot, lasting_snapshots};
use crate::keys::backups as keys;
use crate::machine::{ApplyCtx, Machine};
use crate::record;
use crate::refusal::{Corrupt, Outcome, Refusal};
use crate::state::StateRead;

/// The longest stored error, in bytes.
const MAX_ERROR_LEN: usize = 1024;

/// Everything but the catalog and the restores, which can be large.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backups {
    counters: BackupCounters,
    targets: BTreeMap<String, BackupTarget>,
    policies: BTreeMap<String, BackupPolicy>,
    leases: BTreeMap<String, BackupLease>,
    jobs: BTreeMap<u64, BackupJob>,
}

fn load_all<M: Message + Default, K: Ord>(
    state: &dyn StateRead,
    prefix: &[u8],
    key: fn(&M) -> K,
) -> Result<BTreeMap<K, M>, Corrupt> {
    let mut all = BTreeMap::new();
    record::each(state, prefix, prefix, &mut |_, record: M| {
        all.insert(key(&record), record);
        Ok(true)
    })?;
    Ok(all)
}

impl Backups {
    pub(crate) fn open(state: &dyn StateRead) -> Result<Self, Corrupt> {
        Ok(Self {
            counters: record::load(state, keys::COUNTERS)?.unwrap_or_default(),
            targets: load_all(state, keys::TARGETS, |target: &BackupTarget| target.name.clone())?,
            policies: load_all(state, keys::POLICIES, |policy: &BackupPolicy| policy.name.clone())?,
            leases: load_all(state, keys::LEASES, |lease: &BackupLease| lease.target.clone())?,
            jobs: load_all(state, keys::JOBS, |job: &BackupJob| job.id)?,
        })
    }

    /// Wakes the callers that wait for a change.
    fn touch(&mut self, ctx: &mut ApplyCtx<'_>) {
        self.counters.serial += 1;
        record::store(&mut ctx.state, keys::COUNTERS.to_vec(), &self.counters);
    }

    fn target(&self, name: &str) -> Result<&BackupTarget, Refusal> {
        self.targets.get(name).ok_or_else(|| {
            Refusal::not_found(format!("there is no backup target `{}`", name.escape_debug()))
                .remedy("`cairn backup target ls` lists them, and `cairn backup target add` adds one")
        })
    }

    fn put_target(&mut self, ctx: &mut ApplyCtx<'_>, target: BackupTarget) {
        record::store(&mut ctx.state, keys::target(&target.name), &target);
        self.targets.insert(target.name.clone(), target);
    }

    fn put_policy(&mut self, ctx: &mut ApplyCtx<'_>, policy: BackupPolicy) {
        record::store(&mut ctx.state, keys::policy(&policy.name), &policy);
        self.policies.insert(policy.name.clone(), policy);
    }
}

/// An error from a worker as it is stored: bounded, and on one line.
fn stored_error(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_ERROR_LEN)].replace(char::is_control, " ")
}

impl Machine {
    pub(crate) fn change_backups(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: ChangeBackupsRequest,
    ) -> Outcome<ChangeBackupsReply> {
        let mut reply = ChangeBackupsReply::default();
        match request.change.ok_or_else(|| Refusal::invalid("the request has no change that this version knows"))? {
            Change::SetTarget(target) => self.backups.set_target(ctx, target)?,
            Change::RemoveTarget(name) => reply.more = self.remove_backup_target(ctx, &name)?,
            Change::SetPolicy(policy) => self.backups.set_policy(ctx, policy)?,
            Change::RemovePolicy(name) => self.backups.remove_policy(ctx, &name)?,
            Change::SubmitJob(job) => reply.job = Some(self.backups.submit_job(ctx, job)?),
            Change::CancelJob(id) => reply.job = Some(self.backups.cancel_job(ctx, id)?),
            Change::RemoveBackups(request) => self.remove_backups(ctx, &request)?,
            Change::HoldBackup(request) => self.hold_backup(ctx, &request)?,
            Change::AcquireLease(request) => {
                reply.lease = self.backups.acquire_lease(ctx, request, self.members.lineage.clone())?;
            }
            Change::ReportJob(request) => self.backups.report_job(ctx, request)?,
            Change::ReportTarget(request) => self.backups.report_target(ctx, &request)?,
            Change::RecordBackups(request) => self.record_backups(ctx, request)?,
            Change::ReportRestore(request) => self.report_restore(ctx, &request)?,
        }
        Ok(reply)
    }

    /// See `BackupState.serial`.
    #[must_use]
    pub fn backup_serial(&self) -> u64 {
        self.backups.counters.serial
    }

    /// The backup policies.
    pub fn backup_policies(&self) -> impl Iterator<Item = &BackupPolicy> {
        self.backups.policies.values()
    }
}

/// Targets, policies, leases, jobs and restores. `now_s` is the member's clock.
///
/// # Errors
/// When a record cannot be read.
pub fn state(machine: &Machine, state: &dyn StateRead, now_s: u64) -> Result<BackupState, Corrupt> {
    let backups = &machine.backups;
    let mut jobs: Vec<BackupJob> = backups.jobs.values().cloned().collect();
    jobs.sort_by_key(|job| job.created_at_s);
    let unlabelled = |volume: Volume| Volume { labels: BTreeMap::new(), ..volume };
    Ok(BackupState {
        serial: backups.counters.serial,
        targets: backups.targets.values().cloned().collect(),
        policies: backups.policies.values().cloned().collect(),
        leases: backups.leases.values().cloned().collect(),
        jobs,
        restores: restores::all(state)?.into_iter().map(unlabelled).collect(),
        now_s: now_s.max(machine.clock_s()),
        cluster: machine.map.cluster.to_string(),
    })
}
