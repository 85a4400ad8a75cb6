//! Backup targets and policies. Only their sizes and references are checked here. The CLI and the worker check the syntax of
//! URLs, schedules and selectors, so that a later release can accept more without a new cluster version.

use cairn_proto::meta::{
    BackupPolicy, BackupRetention, BackupTarget, BackupTargetStatus, ErrorCode, ReportBackupTarget,
};
use prost::Message;

use super::{Backups, keys, restores, stored_error};
use crate::machine::{ApplyCtx, Machine};
use crate::refusal::{Outcome, Refusal};

const MAX_TARGETS: usize = 32;
const MAX_POLICIES: usize = 128;
/// The largest encoded target or policy, without its status.
const MAX_BYTES: usize = 4096;
/// The most backups or snapshots of one volume that a policy keeps. A volume can have 512 snapshots.
const MAX_KEPT: u64 = 400;

/// The name is also that of a directory, a label value and a part of Kubernetes names.
fn check_name(kind: &str, name: &str) -> Result<(), Refusal> {
    let is_edge = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    if name.len() <= 40
        && name.starts_with(is_edge)
        && name.ends_with(is_edge)
        && name.chars().all(|c| is_edge(c) || c == '-')
    {
        return Ok(());
    }
    let shown: String = name.escape_debug().take(64).collect();
    Err(Refusal::invalid(format!("`{shown}` cannot be the name of a backup {kind}"))
        .remedy("use 1 to 40 lower-case letters, digits and `-`"))
}

fn check_size(kind: &str, message: &impl Message, texts: &[&String]) -> Result<(), Refusal> {
    if message.encoded_len() <= MAX_BYTES && !texts.iter().any(|text| text.contains(char::is_control)) {
        return Ok(());
    }
    Err(Refusal::invalid(format!("a backup {kind} has at most {MAX_BYTES} bytes, and no control characters")))
}

fn check_retention(what: &str, keep: BackupRetention) -> Result<(), Refusal> {
    let kept: u64 = [keep.last, keep.hourly, keep.daily, keep.weekly, keep.monthly].into_iter().map(u64::from).sum();
    if (1..=MAX_KEPT).contains(&kept) {
        return Ok(());
    }
    Err(Refusal::invalid(format!("the policy would keep {kept} {what} of each volume"))
        .remedy(format!("keep 1 to {MAX_KEPT}")))
}

impl Backups {
    pub(super) fn set_target(&mut self, ctx: &mut ApplyCtx<'_>, mut target: BackupTarget) -> Outcome<()> {
        check_name("target", &target.name)?;
        target.status = None;
        check_size("target", &target, &[&target.url, &target.endpoint, &target.region])?;
        let existing = self.targets.get(&target.name);
        if existing.is_none() && self.targets.len() >= MAX_TARGETS {
            return Err(Refusal::precondition(format!("there are {MAX_TARGETS} backup targets"))
                .remedy("remove one")
                .into());
        }
        let is_same_place = |other: &&BackupTarget| (&other.url, &other.endpoint) == (&target.url, &target.endpoint);
        if let Some(other) = self.targets.values().filter(|other| other.name != target.name).find(is_same_place) {
            let message = format!("the backup target `{}` has this location already", other.name);
            return Err(Refusal::new(ErrorCode::AlreadyExists, message)
                .remedy("use it, or choose another prefix")
                .into());
        }
        let status = existing.and_then(|existing| existing.status.clone());
        if existing.is_some_and(|existing| existing.url != target.url)
            && status.as_ref().is_some_and(|status| status.synced_at_s > 0)
        {
            let message = format!("the backup target `{}` is in use with another URL", target.name);
            return Err(Refusal::precondition(message).remedy("add the new URL under another name").into());
        }
        if let Some(policy) = self.policies.values().find(|policy| target.read_only && policy.target == target.name) {
            let message = format!("the policy `{}` writes to this target", policy.name);
            return Err(Refusal::precondition(message).remedy("remove the policy first").into());
        }
        target.status = Some(status.unwrap_or(BackupTargetStatus { created_at_s: ctx.now_s, ..Default::default() }));
        if existing != Some(&target) {
            self.put_target(ctx, target);
            self.touch(ctx);
        }
        Ok(())
    }

    pub(super) fn report_target(&mut self, ctx: &mut ApplyCtx<'_>, report: &ReportBackupTarget) -> Outcome<()> {
        self.check_lease(&report.target, report.term)?;
        let mut target = self.target(&report.target)?.clone();
        let status = target.status.get_or_insert_default();
        status.error = stored_error(&report.error);
        if report.opened {
            status.synced_at_s = ctx.now_s;
        }
        self.put_target(ctx, target);
        Ok(())
    }

    pub(super) fn set_policy(&mut self, ctx: &mut ApplyCtx<'_>, mut policy: BackupPolicy) -> Outcome<()> {
        check_name("policy", &policy.name)?;
        let next_due_s = policy.status.take().map_or(0, |status| status.next_due_s);
        let texts: Vec<&String> =
            [&policy.schedule, &policy.time_zone, &policy.selector].into_iter().chain(&policy.namespaces).collect();
        check_size("policy", &policy, &texts)?;
        if !policy.target.is_empty() {
            self.writable_target(&policy.target)?;
            check_retention("backups", policy.backups.unwrap_or_default())?;
        } else if policy.metadata || policy.snapshots.is_none() {
            return Err(Refusal::invalid(
                "a policy without a target can only take local snapshots, and must keep some",
            )
            .into());
        }
        policy.snapshots.map_or(Ok(()), |keep| check_retention("snapshots", keep))?;
        let existing = self.policies.get(&policy.name);
        if existing.is_none() && self.policies.len() >= MAX_POLICIES {
            return Err(Refusal::precondition(format!("there are {MAX_POLICIES} backup policies"))
                .remedy("remove one")
                .into());
        }
        let mut status = existing.and_then(|existing| existing.status.clone()).unwrap_or_default();
        let timing = |of: &BackupPolicy| (of.schedule.clone(), of.time_zone.clone(), of.paused);
        if existing.map(timing) != Some(timing(&policy)) {
            (status.scheduled_s, status.next_due_s) = (ctx.now_s, next_due_s);
        }
        policy.status = Some(status);
        if existing != Some(&policy) {
            self.put_policy(ctx, policy);
            self.touch(ctx);
        }
        Ok(())
    }

    pub(super) fn policy(&self, name: &str) -> Result<&BackupPolicy, Refusal> {
        self.policies.get(name).ok_or_else(|| {
            Refusal::not_found(format!("there is no backup policy `{}`", name.escape_debug()))
                .remedy("`cairn backup policy ls` lists them")
        })
    }

    /// Its backups and snapshots stay.
    pub(super) fn remove_policy(&mut self, ctx: &mut ApplyCtx<'_>, name: &str) -> Outcome<()> {
        self.policy(name)?;
        self.policies.remove(name);
        ctx.state.delete(keys::policy(name));
        self.remove_jobs(ctx, |job| job.policy == name);
        self.touch(ctx);
        Ok(())
    }

    pub(super) fn writable_target(&self, name: &str) -> Result<(), Refusal> {
        if !self.target(name)?.read_only {
            return Ok(());
        }
        Err(Refusal::precondition(format!("the backup target `{name}` is read-only")).remedy("use another target"))
    }
}

impl Machine {
    /// Returns whether a part of the target's catalog is left.
    pub(super) fn remove_backup_target(&mut self, ctx: &mut ApplyCtx<'_>, name: &str) -> Outcome<bool> {
        check_name("target", name)?;
        if let Some(policy) = self.backups.policies.values().find(|policy| policy.target == name) {
            let message = format!("the policy `{}` uses the backup target `{name}`", policy.name);
            return Err(Refusal::precondition(message).remedy("remove the policy first").into());
        }
        restores::check_unused(&ctx.state, &format!("the backup target `{name}`"), |source| source.target == name)?;
        let more = self.forget_backups(ctx, name)?;
        if self.backups.targets.remove(name).is_some() {
            self.backups.leases.remove(name);
            ctx.state.delete(keys::target(name));
            ctx.state.delete(keys::lease(name));
            self.backups.remove_jobs(ctx, |job| job.target == name);
            self.backups.touch(ctx);
        }
        Ok(more)
    }
}
