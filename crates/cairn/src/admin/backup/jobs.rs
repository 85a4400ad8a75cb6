//! `cairn backup create|verify|gc|job`: submits jobs to the workers, and follows them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cairn_meta_client::MetaClient;
use cairn_proto::backups::subject;
use cairn_proto::meta::change_backups_request::Change;
use cairn_proto::meta::{self, BackupJob, BackupJobKind, BackupJobState};
use clap::{ArgGroup, Args, Subcommand};
use serde_json::{Value, json};

use super::{ago, catalog, choose_target, failed, non_empty, non_zero};
use crate::admin::{report, transfer, volume, volume_group};
use crate::failure::{Code, Failure, Outcome};
use crate::output::{Format, or_dash, printable};
use crate::size;

const POLL: Duration = Duration::from_millis(500);
/// How long a command waits while the target has no worker. A lease changes hands within 40 s.
const WORKER_TIMEOUT: Duration = Duration::from_secs(45);

#[derive(Args)]
#[command(group = ArgGroup::new("what").required(true).multiple(true).args(["volumes", "group", "metadata"]))]
pub(crate) struct Create {
    /// Each by name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
    volumes: Vec<String>,
    /// A volume group, whose volumes are backed up from one group snapshot.
    #[arg(long)]
    group: Option<String>,
    /// The metadata service.
    #[arg(long)]
    metadata: bool,
    /// The target; needed if there are several.
    #[arg(long)]
    target: Option<String>,
    /// Do not flush and freeze a mounted filesystem for the snapshot.
    #[arg(long)]
    no_freeze: bool,
    /// Start the job, and do not wait for it.
    #[arg(long)]
    no_wait: bool,
    /// Show what would be backed up.
    #[arg(long)]
    dry_run: bool,
}

#[derive(Args)]
pub(crate) struct Verify {
    /// The backups' ids. Without any, all backups of the target.
    backups: Vec<String>,
    /// The target; needed if there are several.
    #[arg(long, conflicts_with = "backups")]
    target: Option<String>,
    /// Show how much would be downloaded at most.
    #[arg(long)]
    dry_run: bool,
}

#[derive(Args)]
pub(crate) struct Collect {
    /// The target; needed if there are several.
    #[arg(long)]
    target: Option<String>,
    /// Show what would be freed, apart from packs that would be rewritten.
    #[arg(long)]
    dry_run: bool,
}

/// Subcommands of `cairn backup job`.
#[derive(Subcommand)]
pub(crate) enum JobVerb {
    /// List the jobs that are waiting or running, and the last 100 that have ended.
    Ls,
    /// Stop a job. What it has uploaded is used by the next backup, or freed by `gc`.
    Cancel {
        /// The job's id.
        #[arg(value_parser = parse_id)]
        job: u64,
    },
}

fn parse_id(text: &str) -> Result<u64, String> {
    u64::from_str_radix(text, 16).map_err(|_| "write a job's id as `cairn backup job ls` shows it".to_owned())
}

pub(super) fn new(kind: BackupJobKind, target: &str) -> BackupJob {
    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    BackupJob { id: (high ^ low).max(1), kind: kind.into(), target: target.to_owned(), ..BackupJob::default() }
}

/// Submits a job and returns it when it has ended. `word` names its progress on a terminal; empty shows none.
pub(super) async fn follow(client: &MetaClient, job: BackupJob, word: &'static str) -> Result<BackupJob, Failure> {
    let id = client.submit_backup_job(job).await?.id;
    let bar = if word.is_empty() { indicatif::ProgressBar::hidden() } else { transfer::bar(1, word) };
    let (mut serial, mut had_worker) = (0, Instant::now());
    loop {
        let state = client.backup_state_after(serial, POLL).await?;
        let job = state.job(id).ok_or_else(|| failed("the job was cancelled"))?;
        if job.has_ended() {
            bar.finish_and_clear();
            return Ok(job.clone());
        }
        let progress = job.progress.clone().unwrap_or_default();
        bar.set_length(progress.total_bytes.max(1));
        bar.set_position(progress.done_bytes);
        serial = state.serial;
        if state.live_lease(&job.target).is_some() {
            had_worker = Instant::now();
        } else if had_worker.elapsed() > WORKER_TIMEOUT {
            return Err(Failure::new(
                Code::Unfinished,
                format!(
                    "no backup worker serves this target, so job {id:016x} waits; check that one runs and has the target's secrets"
                ),
            ));
        }
    }
}

/// The error of a job that has failed.
pub(super) fn check(job: &BackupJob) -> Outcome {
    if job.state() == BackupJobState::Failed { Err(failed(job.error())) } else { Ok(()) }
}

/// Like [`follow`], and fails if the job does.
pub(super) async fn complete(
    client: &MetaClient,
    job: BackupJob,
    word: &'static str,
) -> Result<meta::BackupProgress, Failure> {
    let job = follow(client, job, word).await?;
    check(&job).map(|()| job.progress.unwrap_or_default())
}

fn lower(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix).to_lowercase().replace('_', "-")
}

fn to_json(job: &BackupJob) -> Value {
    let progress = job.progress.clone().unwrap_or_default();
    let failures: Vec<Value> =
        progress.failures.iter().map(|of| json!({"subject": non_empty(&of.subject), "error": of.error})).collect();
    json!({
        "job": format!("{:016x}", job.id), "kind": lower(job.kind().as_str_name(), "BACKUP_JOB_KIND_"),
        "state": lower(job.state().as_str_name(), "BACKUP_JOB_STATE_"), "target": non_empty(&job.target),
        "policy": non_empty(&job.policy), "created_at_s": job.created_at_s, "finished_at_s": non_zero(job.finished_at_s),
        "attempts": job.attempts, "done_bytes": progress.done_bytes, "total_bytes": progress.total_bytes,
        "read_bytes": progress.read_bytes, "uploaded_bytes": progress.uploaded_bytes,
        "succeeded": progress.succeeded, "failed": progress.failed, "failures": failures,
    })
}

/// Runs a job that makes backups, and prints them.
pub(super) async fn back_up(client: &MetaClient, job: BackupJob, no_wait: bool, format: Format) -> Outcome {
    if no_wait {
        let job = client.submit_backup_job(job).await?;
        report::print(format, to_json(&job), &[], &format!("job {:016x} started; see `cairn backup job ls`", job.id));
        return Ok(());
    }
    let job = follow(client, job, "backed up").await?;
    let (progress, mut backups) = (job.progress.clone().unwrap_or_default(), Vec::new());
    for id in &progress.backups {
        backups.extend(client.get_backup(id).await.ok());
    }
    let line = |backup: &meta::BackupInfo| {
        let [size, read, uploaded] = [backup.size, backup.read_bytes, backup.uploaded_bytes].map(size::show);
        format!("backup {} of {}: {size}, {read} read, {uploaded} uploaded", backup.id, catalog::subject(backup))
    };
    let mut lines: Vec<String> = backups.iter().map(line).collect();
    if !job.policy.is_empty() || progress.succeeded as usize > backups.len() || backups.is_empty() {
        lines.push(format!("job {:016x}: {} succeeded, {} failed", job.id, progress.succeeded, progress.failed));
    }
    report::print(
        format,
        to_json(&job),
        &[("backups", backups.iter().map(catalog::to_json).collect())],
        &lines.join("\n"),
    );
    check(&job)
}

pub(super) async fn create(client: &MetaClient, options: Create, format: Format) -> Outcome {
    let target = choose_target(client, options.target.as_deref()).await?.name;
    let mut job =
        BackupJob { metadata: options.metadata, skip_freeze: options.no_freeze, ..new(BackupJobKind::BackUp, &target) };
    let mut volumes = BTreeMap::new();
    for name in &options.volumes {
        let found = volume::find(client, name).await?;
        volumes.insert(found.id, found);
    }
    job.volumes = volumes.keys().copied().collect();
    if let Some(name) = &options.group {
        let request = meta::GetVolumeGroupRequest { group: Some(volume_group::reference(name)?) };
        let group = client.get_volume_group(request).await?.group.unwrap_or_default();
        job.volume_group = group.id;
        job.volumes.retain(|id| group.volumes.iter().all(|member| member.id != *id));
        volumes.extend(group.volumes.into_iter().map(|member| (member.id, member)));
    }
    if !options.dry_run {
        return back_up(client, job, options.no_wait, format).await;
    }
    let describe = |of: &meta::Volume| {
        format!("{} ({}; last backup: {})", subject(of), size::show(of.size), ago(of.last_backup_at_s))
    };
    let all = volumes.values().map(describe).chain(options.metadata.then(|| "the metadata".to_owned()));
    let text: Vec<String> = all.map(|what| format!("would back up {what} to the target {target}")).collect();
    let volumes = Vec::from_iter(volumes.values().map(volume::to_json));
    let object = json!({"target": target, "volumes": volumes, "metadata": options.metadata});
    report::print(format, object, &[report::dry_run(true)], &text.join("\n"));
    Ok(())
}

pub(super) async fn verify(client: &MetaClient, options: Verify, format: Format) -> Outcome {
    let mut backups = Vec::new();
    for id in &options.backups {
        backups.push(catalog::find(client, id).await?);
    }
    let target =
        choose_target(client, backups.first().map(|backup| backup.target.as_str()).or(options.target.as_deref()))
            .await?
            .name;
    if backups.iter().any(|backup| backup.target != target) {
        return Err(failed("these backups are in several targets; verify those of one target at a time"));
    }
    let job = BackupJob {
        backups: backups.iter().map(|backup| backup.id.clone()).collect(),
        ..new(BackupJobKind::Verify, &target)
    };
    if options.dry_run {
        let backups = if backups.is_empty() { catalog::all(client, Some(&target)).await? } else { backups };
        let bytes: u64 = backups.iter().map(|backup| backup.data_bytes).sum();
        let text = format!("would verify {} backups, and download at most {}", backups.len(), size::show(bytes));
        report::print(format, json!({"backups": backups.len(), "bytes": bytes}), &[report::dry_run(true)], &text);
        return Ok(());
    }
    let job = follow(client, job, "verified").await?;
    let progress = job.progress.clone().unwrap_or_default();
    let text = format!(
        "{} good, {} failed; {} downloaded",
        progress.succeeded,
        progress.failed,
        size::show(progress.read_bytes)
    );
    report::print(format, to_json(&job), &[], &text);
    check(&job)
}

pub(super) async fn collect(client: &MetaClient, options: Collect, format: Format) -> Outcome {
    let target = choose_target(client, options.target.as_deref()).await?;
    let job =
        follow(client, BackupJob { dry_run: options.dry_run, ..new(BackupJobKind::Collect, &target.name) }, "").await?;
    let meta::BackupProgress { deleted_bytes, condemned_bytes, stored_bytes, .. } =
        job.progress.clone().unwrap_or_default();
    let [deleted, condemned, stored] = [deleted_bytes, condemned_bytes, stored_bytes].map(size::show);
    let mut text = format!("{} {deleted}; {stored} is in use", if options.dry_run { "would free" } else { "freed" });
    if condemned_bytes > 0 {
        text += &format!(
            ", and {condemned} waits for the target's delete delay of {}",
            crate::duration::show(target.delete_delay_s)
        );
    }
    let bytes =
        [("deleted_bytes", deleted_bytes), ("condemned_bytes", condemned_bytes), ("stored_bytes", stored_bytes)];
    let extra: Vec<_> =
        bytes.into_iter().map(|(key, bytes)| (key, bytes.into())).chain([report::dry_run(options.dry_run)]).collect();
    report::print(format, to_json(&job), &extra, &text);
    check(&job)
}

pub(super) async fn run(client: &MetaClient, verb: JobVerb, format: Format) -> Outcome {
    if let JobVerb::Cancel { job } = verb {
        let job = client.change_backups(Change::CancelJob(job)).await?.job.unwrap_or_default();
        report::print(format, to_json(&job), &[], &format!("job {:016x} cancelled", job.id));
        return Ok(());
    }
    let jobs = client.backup_state().await?.jobs;
    if format.is_structured() {
        format.print(&jobs.iter().map(to_json).collect::<Vec<_>>());
        return Ok(());
    }
    let row = |job: &BackupJob| {
        let (json, progress) = (to_json(job), job.progress.clone().unwrap_or_default());
        let cells =
            ["job", "kind", "target", "policy", "state"].map(|key| or_dash(json[key].as_str().unwrap_or_default()));
        let error = or_dash(printable(job.error().lines().next().unwrap_or_default()));
        let done = size::percent(progress.done_bytes.min(progress.total_bytes), progress.total_bytes);
        cells
            .into_iter()
            .chain([
                done,
                ago(job.created_at_s),
                error,
                size::show(progress.read_bytes),
                size::show(progress.uploaded_bytes),
            ])
            .collect()
    };
    format.table(
        &["JOB", "KIND", "TARGET", "POLICY", "STATE", "DONE", "STARTED", "ERROR"],
        &["READ", "UPLOADED"],
        jobs.iter().map(row),
    );
    Ok(())
}
