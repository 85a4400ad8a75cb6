//! `cairn backup policy add|set|ls|run|rm`.

use cairn_backup::settings::{check_policy, parse_retention, show_retention};
use cairn_meta_client::MetaClient;
use cairn_proto::meta::change_backups_request::Change;
use cairn_proto::meta::{BackupJob, BackupJobKind, BackupPolicy, BackupRetention};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::host::Host;
use super::{ago, choose_target, failed, jobs, non_empty, non_zero};
use crate::admin::{Target, report};
use crate::failure::{Code, Failure, Outcome};
use crate::output::{self, Format, or_dash};

#[derive(Args)]
pub(crate) struct Settings {
    /// When it runs: a cron expression such as "0 2 * * *", or @hourly, @daily, @weekly.
    #[arg(long, value_name = "CRON")]
    schedule: Option<String>,
    /// The time zone of the schedule and of days, weeks and months, such as Europe/Berlin. By default UTC.
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Select the claims of these namespaces, separated by commas.
    #[arg(short, long, value_delimiter = ',')]
    namespace: Option<Vec<String>>,
    /// Select by the labels of a volume and of its claim: key=value, key!=value, key or !key, separated by commas.
    #[arg(short = 'l', long)]
    selector: Option<String>,
    /// Select every volume.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    all_volumes: Option<bool>,
    /// Also back up the metadata service.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    metadata: Option<bool>,
    /// The target of the backups; needed if there are several.
    #[arg(long)]
    target: Option<String>,
    /// Make backups, and keep these of each volume: a count, or last=3,hourly=24,daily=7,weekly=4,monthly=12; 0 makes none.
    #[arg(long, value_name = "COUNTS", value_parser = parse_retention)]
    keep: Option<BackupRetention>,
    /// Take local snapshots, and keep these of each volume; written like --keep.
    #[arg(long, value_name = "COUNTS", value_parser = parse_retention)]
    keep_snapshots: Option<BackupRetention>,
    /// Do not flush and freeze mounted filesystems for the snapshots.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    no_freeze: Option<bool>,
    /// Start no runs.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    paused: Option<bool>,
}

/// Subcommands of `cairn backup policy`.
#[derive(Subcommand)]
pub(crate) enum PolicyVerb {
    /// Add a policy.
    Add {
        /// A name for it.
        #[arg(requires = "schedule")]
        name: String,
        #[command(flatten)]
        settings: Settings,
    },
    /// Change a policy. Settings that are not given stay.
    Set {
        /// The policy.
        name: String,
        #[command(flatten)]
        settings: Settings,
    },
    /// List the policies, with their next and their last good run.
    Ls,
    /// Run a policy now.
    Run {
        /// The policy.
        name: String,
        /// Start the job, and do not wait for it.
        #[arg(long)]
        no_wait: bool,
    },
    /// Remove a policy. Its backups and snapshots stay.
    Rm {
        /// The policy.
        name: String,
    },
}

pub(super) async fn run(client: &MetaClient, verb: PolicyVerb, cluster: &Target) -> Outcome {
    let (policies, format) = (client.backup_state().await?.policies, cluster.output);
    let find = |name: &str| {
        let missing = || {
            Failure::new(Code::NotFound, format!("there is no backup policy `{name}`; see `cairn backup policy ls`"))
        };
        policies.iter().find(|policy| policy.name == name).cloned().ok_or_else(missing)
    };
    match verb {
        PolicyVerb::Add { name, .. } if find(&name).is_ok() => {
            Err(failed(format!("there is a policy {name} already; change it with `cairn backup policy set`")))
        }
        PolicyVerb::Add { name, settings } => {
            set(client, BackupPolicy { name, ..BackupPolicy::default() }, settings, cluster).await
        }
        PolicyVerb::Set { name, settings } => set(client, find(&name)?, settings, cluster).await,
        PolicyVerb::Ls => {
            list(&policies, format);
            Ok(())
        }
        PolicyVerb::Run { name, no_wait } => {
            let job = jobs::new(BackupJobKind::Policy, &find(&name)?.target);
            jobs::back_up(client, BackupJob { policy: name, ..job }, no_wait, format).await
        }
        PolicyVerb::Rm { name } => {
            let policy = find(&name)?;
            client.change_backups(Change::RemovePolicy(name.clone())).await?;
            report::print(
                format,
                to_json(&policy),
                &[],
                &format!("policy {name} removed; its backups and snapshots stay"),
            );
            Ok(())
        }
    }
}

async fn set(client: &MetaClient, old: BackupPolicy, new: Settings, cluster: &Target) -> Outcome {
    if old.managed {
        return Err(failed(format!(
            "the policy {} comes from the chart's `backup.policies`; change it there",
            old.name
        )));
    }
    let keeps_any = |keep: &BackupRetention| *keep != BackupRetention::default();
    let backups = new.keep.or(old.backups).filter(keeps_any);
    let named = new.target.as_deref().or(non_empty(&old.target).filter(|_| backups.is_some()));
    let target =
        if named.is_some() || backups.is_some() { choose_target(client, named).await?.name } else { String::new() };
    let mut policy = BackupPolicy {
        schedule: new.schedule.unwrap_or(old.schedule),
        time_zone: new.time_zone.unwrap_or(old.time_zone),
        namespaces: new.namespace.unwrap_or(old.namespaces).into_iter().filter(|name| !name.is_empty()).collect(),
        selector: new.selector.unwrap_or(old.selector),
        all_volumes: new.all_volumes.unwrap_or(old.all_volumes),
        metadata: new.metadata.unwrap_or(old.metadata),
        target,
        backups,
        snapshots: new.keep_snapshots.or(old.snapshots).filter(keeps_any),
        skip_freeze: new.no_freeze.unwrap_or(old.skip_freeze),
        paused: new.paused.unwrap_or(old.paused),
        ..old
    };
    check_policy(&mut policy, cairn_identity::now_s())
        .map_err(|problem| failed(format!("{problem} (see `cairn backup policy add --help`)")))?;
    client.change_backups(Change::SetPolicy(policy.clone())).await?;
    if let Some(host) = Host::of(cluster).filter(|_| policy.target.is_empty()) {
        host.start_worker()?;
    }
    let next = if policy.paused { "it is paused".to_owned() } else { format!("it runs next at {}", next_run(&policy)) };
    report::print(
        cluster.output,
        to_json(&policy),
        &[],
        &format!("policy {} is set for {}; {next}", policy.name, selection(&policy)),
    );
    Ok(())
}

fn next_run(policy: &BackupPolicy) -> String {
    if policy.paused {
        "paused".to_owned()
    } else {
        output::time(policy.status.as_ref().map_or(0, |status| status.next_due_s))
    }
}

fn selection(policy: &BackupPolicy) -> String {
    let parts = [
        policy.all_volumes.then(|| "all volumes".to_owned()),
        (!policy.namespaces.is_empty()).then(|| format!("namespace {}", policy.namespaces.join(" "))),
        non_empty(&policy.selector).map(|selector| format!("labels {selector}")),
        policy.metadata.then(|| "the metadata".to_owned()),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn to_json(policy: &BackupPolicy) -> Value {
    let status = policy.status.clone().unwrap_or_default();
    let counts = |BackupRetention { last, hourly, daily, weekly, monthly }| {
        json!({
            "last": last, "hourly": hourly, "daily": daily, "weekly": weekly, "monthly": monthly,
        })
    };
    json!({
        "name": policy.name, "schedule": policy.schedule, "time_zone": non_empty(&policy.time_zone).unwrap_or("UTC"),
        "all_volumes": policy.all_volumes, "namespaces": policy.namespaces, "selector": non_empty(&policy.selector),
        "metadata": policy.metadata, "target": non_empty(&policy.target), "keep": policy.backups.map(counts),
        "keep_snapshots": policy.snapshots.map(counts), "no_freeze": policy.skip_freeze, "paused": policy.paused,
        "managed": policy.managed, "next_run_at_s": non_zero(status.next_due_s).filter(|_| !policy.paused),
        "succeeded_at_s": non_zero(status.succeeded_at_s), "failed": status.failed,
    })
}

fn list(policies: &[BackupPolicy], format: Format) {
    if format.is_structured() {
        return format.print(&policies.iter().map(to_json).collect::<Vec<_>>());
    }
    let row = |policy: &BackupPolicy| {
        let status = policy.status.clone().unwrap_or_default();
        let [backups, snapshots] =
            [policy.backups, policy.snapshots].map(|keep| or_dash(keep.map(show_retention).unwrap_or_default()));
        let (name, schedule) = (policy.name.clone(), format!("{} {}", policy.schedule, policy.time_zone));
        let (last, failed) = (ago(status.succeeded_at_s), status.failed.to_string());
        vec![
            name,
            schedule,
            selection(policy),
            or_dash(&policy.target),
            backups,
            snapshots,
            next_run(policy),
            last,
            failed,
        ]
    };
    let heading =
        ["POLICY", "SCHEDULE", "SELECTS", "TARGET", "KEEP", "SNAPSHOTS", "NEXT RUN", "LAST GOOD RUN", "FAILED"];
    format.table(&heading, &[], policies.iter().map(row));
}
