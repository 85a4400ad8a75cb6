//! `cairn backup target add|set|ls|sync|adopt|rm`.

use std::path::PathBuf;

use cairn_backup::settings::{DELETE_DELAY_S, Location, check_target};
use cairn_backup::{Bucket, Credentials, Secrets};
use cairn_meta_client::MetaClient;
use cairn_proto::meta::change_backups_request::Change;
use cairn_proto::meta::{self, BackupJobKind, BackupState, BackupTarget};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::host::{Given, Host};
use super::{ago, choose_target, failed, jobs, non_empty, non_zero};
use crate::admin::{Target, report};
use crate::failure::{Code, Failure, Outcome};
use crate::output::{Format, or_dash};
use crate::{duration, size};

/// How an S3 server is reached.
#[derive(Args)]
pub(crate) struct Access {
    /// The S3 server, as https://HOST:PORT or http://HOST:PORT. By default Amazon S3.
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// The bucket's region. By default us-east-1.
    #[arg(long)]
    region: Option<String>,
    /// The bucket is part of the server's host name, and not of the path. An endpoint must then include it.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    virtual_hosted: Option<bool>,
    /// File with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or an AWS credentials file. By default these variables of the
    /// environment.
    #[arg(long, value_name = "PATH")]
    secret_file: Option<PathBuf>,
    /// Certificate of the server's CA (PEM), if the system does not trust it.
    #[arg(long, value_name = "PATH")]
    ca_file: Option<PathBuf>,
    /// Without an access key, use the machine's cloud identity. That may ask the cloud's metadata address.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    ambient_credentials: Option<bool>,
}

impl Access {
    pub(super) fn apply(&self, target: &mut BackupTarget) -> Outcome {
        target.endpoint = self.endpoint.clone().unwrap_or_else(|| target.endpoint.clone());
        target.region = self.region.clone().unwrap_or_else(|| target.region.clone());
        target.virtual_hosted = self.virtual_hosted.unwrap_or(target.virtual_hosted);
        target.ambient_credentials = self.ambient_credentials.unwrap_or(target.ambient_credentials);
        check_target(target).map_err(failed)
    }

    pub(super) fn credentials(&self, target: &BackupTarget) -> Result<Credentials, Failure> {
        if !target.url.starts_with("s3:") {
            return Ok(Credentials::default());
        }
        let mut credentials = self
            .secret_file
            .as_deref()
            .map_or_else(Credentials::from_environment, Credentials::load)
            .map_err(failed)?;
        if credentials.access_key().is_none() && !target.ambient_credentials {
            return Err(failed(
                "a bucket needs credentials; pass --secret-file, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            ));
        }
        self.ca_file.as_deref().map_or(Ok(()), |file| credentials.add_ca(file)).map_err(failed)?;
        Ok(credentials)
    }
}

#[derive(Args)]
pub(crate) struct Settings {
    #[command(flatten)]
    access: Access,
    /// The key file that encrypts the backups, from `cairn key generate`. Keep a copy outside the cluster.
    #[arg(long, value_name = "PATH")]
    key_file: Option<PathBuf>,
    /// The key file of encrypted volumes, if it is another one.
    #[arg(long, value_name = "PATH")]
    volume_key_file: Option<PathBuf>,
    /// Only list and restore the backups that are there.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    read_only: Option<bool>,
    /// How long unused data stays, so that other clusters can finish reading it. By default 24h.
    #[arg(long, value_name = "DURATION", value_parser = duration::seconds)]
    delete_delay: Option<u64>,
    /// The most that backups read from volumes each second, such as 100Mi; 0 for no limit.
    #[arg(long, value_name = "SIZE", value_parser = cairn_units::parse_rate)]
    bandwidth: Option<u64>,
}

/// Subcommands of `cairn backup target`.
#[derive(Subcommand)]
pub(crate) enum TargetVerb {
    /// Add a target, give its secrets to this host's backup worker, and list the backups that it has.
    Add {
        /// A name for it.
        name: String,
        /// s3://BUCKET/PREFIX, or a directory such as /mnt/backups.
        url: String,
        #[command(flatten)]
        settings: Settings,
    },
    /// Change a target, or give its secrets to this host's backup worker.
    Set {
        /// The target.
        name: String,
        #[command(flatten)]
        settings: Settings,
    },
    /// List the targets and their workers.
    Ls,
    /// Read a target's list of backups now. That also happens every 10 minutes.
    Sync {
        /// The target; needed if there are several.
        name: Option<String>,
    },
    /// Take over the backups of a cluster that is gone for good, so that this one can delete them.
    Adopt {
        /// The target.
        name: String,
        /// The cluster's id, as `cairn backup ls -o wide` shows it.
        cluster: uuid::Uuid,
    },
    /// Remove a target from the cluster. Its backups stay in the bucket.
    Rm {
        /// The target.
        name: String,
    },
}

pub(super) async fn run(client: &MetaClient, verb: TargetVerb, cluster: &Target) -> Outcome {
    let format = cluster.output;
    match verb {
        TargetVerb::Add { name, url, settings } => {
            let mut target = BackupTarget { name, url, delete_delay_s: DELETE_DELAY_S, ..BackupTarget::default() };
            settings.apply(&mut target)?;
            match client.backup_state().await?.target(&target.name) {
                None => set(client, target, &settings, true, cluster).await,
                Some(old)
                    if old.url == target.url || old.status.as_ref().is_none_or(|status| status.synced_at_s == 0) =>
                {
                    set(client, BackupTarget { url: target.url, ..old.clone() }, &settings, true, cluster).await
                }
                Some(old) => {
                    Err(failed(format!("the target {} exists, at {}; choose another name", old.name, old.url)))
                }
            }
        }
        TargetVerb::Set { name, settings } => {
            set(client, choose_target(client, Some(&name)).await?, &settings, false, cluster).await
        }
        TargetVerb::Ls => {
            list(&client.backup_state().await?, format);
            Ok(())
        }
        TargetVerb::Sync { name } => sync(client, &choose_target(client, name.as_deref()).await?.name, format).await,
        TargetVerb::Adopt { name, cluster } => adopt(client, &name, cluster.to_string(), format).await,
        TargetVerb::Rm { name } => {
            let target = choose_target(client, Some(&name)).await?;
            while client.change_backups(Change::RemoveTarget(name.clone())).await?.more {}
            cairn_backup::delete_base_snapshots(client, &name).await?;
            Host::of(cluster).map_or(Ok(()), |host| host.forget(&name))?;
            report::print(
                format,
                to_json(&target, None),
                &[],
                &format!("target {name} removed; its backups stay in {}", target.url),
            );
            Ok(())
        }
    }
}

impl Settings {
    fn apply(&self, target: &mut BackupTarget) -> Outcome {
        target.read_only = self.read_only.unwrap_or(target.read_only);
        target.delete_delay_s = self.delete_delay.unwrap_or(target.delete_delay_s);
        target.bandwidth = self.bandwidth.unwrap_or(target.bandwidth);
        self.access.apply(target)
    }

    fn has_secrets(&self) -> bool {
        [&self.key_file, &self.volume_key_file, &self.access.secret_file, &self.access.ca_file]
            .iter()
            .any(|file| file.is_some())
    }
}

/// Finds a wrong key, wrong credentials or a wrong address before anything is stored.
async fn try_out(target: &BackupTarget, key_file: &std::path::Path, credentials: Credentials) -> Outcome {
    let keys = cairn_keys::KeyStore::load(key_file)?;
    if let (Ok(Location::Directory(directory)), false) =
        (Location::parse(&target.url), target.read_only || target.status.is_some())
    {
        std::fs::create_dir_all(&directory)
            .map_err(Failure::while_(format!("cannot create {}", directory.display())))?;
    }
    let bucket = Bucket::new(target, Secrets { keys, credentials }, Bucket::FEW_RETRIES).map_err(failed)?;
    let first = cairn_backup_core::list_families(&bucket).await.map_err(failed)?.into_keys().next();
    match cairn_backup_core::Family::open(std::sync::Arc::new(bucket), &first.unwrap_or_else(|| "none/none".to_owned()))
        .await
    {
        Err(error @ cairn_backup_core::Error::Key(_)) => Err(failed(error)),
        _ => Ok(()),
    }
}

async fn set(
    client: &MetaClient,
    mut target: BackupTarget,
    settings: &Settings,
    is_new: bool,
    cluster: &Target,
) -> Outcome {
    if target.managed {
        return Err(failed(format!(
            "the target {} comes from the chart's `backup.targets`; change it there",
            target.name
        )));
    }
    settings.apply(&mut target)?;
    let host = Host::of(cluster).filter(|_| is_new || settings.has_secrets());
    let mut given = Given {
        key_file: settings.key_file.clone(),
        volume_key_file: settings.volume_key_file.clone(),
        credentials: None,
    };
    if let Some(host) = &host {
        let is_first = is_new || !host.has_secrets(&target.name);
        if is_first || settings.access.secret_file.is_some() || settings.access.ca_file.is_some() {
            given.credentials = Some(settings.access.credentials(&target)?);
        }
        match (&given.key_file, &given.credentials) {
            (Some(key_file), Some(credentials)) => try_out(&target, key_file, credentials.clone()).await?,
            (None, _) if is_first => {
                return Err(failed(
                    "backups are encrypted; pass --key-file with the target's key, or a new one from `cairn key generate FILE`",
                ));
            }
            _ => {}
        }
    } else if settings.has_secrets() {
        return Err(failed(
            "secrets stay on the worker's host; run this on a host of the cluster, or use the chart's `backup.targets`",
        ));
    }
    client.change_backups(Change::SetTarget(target.clone())).await?;
    host.map_or(Ok(()), |host| host.store(&target.name, &given))?;
    sync(client, &target.name, cluster.output).await
}

async fn sync(client: &MetaClient, name: &str, format: Format) -> Outcome {
    jobs::complete(client, jobs::new(BackupJobKind::Sync, name), "").await?;
    let target = choose_target(client, Some(name)).await?;
    let text =
        format!("target {name} at {} has {} backups", target.url, target.status.clone().unwrap_or_default().backups);
    report::print(format, to_json(&target, client.backup_state().await?.live_lease(name)), &[], &text);
    Ok(())
}

async fn adopt(client: &MetaClient, name: &str, cluster: String, format: Format) -> Outcome {
    let mut target = choose_target(client, Some(name)).await?;
    let count =
        super::catalog::all(client, Some(name)).await?.iter().filter(|backup| backup.cluster == cluster).count();
    if count == 0 {
        let message =
            format!("the target {name} has no backups of the cluster {cluster}; see `cairn backup ls -o wide`");
        return Err(Failure::new(Code::NotFound, message));
    }
    let text = format!("this cluster may now delete the {count} backups of the cluster {cluster}");
    target.adopted_clusters.retain(|adopted| *adopted != cluster);
    target.adopted_clusters.push(cluster);
    client.change_backups(Change::SetTarget(target.clone())).await?;
    report::print(format, to_json(&target, None), &[], &text);
    Ok(())
}

fn to_json(target: &BackupTarget, lease: Option<&meta::BackupLease>) -> Value {
    let status = target.status.clone().unwrap_or_default();
    json!({
        "name": target.name, "url": target.url, "endpoint": non_empty(&target.endpoint), "region": non_empty(&target.region),
        "virtual_hosted": target.virtual_hosted, "ambient_credentials": target.ambient_credentials, "read_only": target.read_only,
        "delete_delay_s": target.delete_delay_s, "bandwidth": non_zero(target.bandwidth), "managed": target.managed,
        "adopted_clusters": target.adopted_clusters, "worker": lease.map(|lease| &lease.worker), "backups": status.backups,
        "damaged": status.damaged, "synced_at_s": non_zero(status.synced_at_s), "error": non_empty(&status.error),
    })
}

fn list(state: &BackupState, format: Format) {
    if format.is_structured() {
        return format.print(
            &state.targets.iter().map(|target| to_json(target, state.live_lease(&target.name))).collect::<Vec<_>>(),
        );
    }
    let row = |target: &BackupTarget| {
        let status = target.status.clone().unwrap_or_default();
        vec![
            target.name.clone(),
            format!("{}{}", target.url, if target.read_only { " (read-only)" } else { "" }),
            or_dash(state.live_lease(&target.name).map_or("", |lease| &lease.worker)),
            status.backups.to_string(),
            ago(status.synced_at_s),
            or_dash(status.error),
            or_dash(&target.endpoint),
            duration::show(target.delete_delay_s),
            non_zero(target.bandwidth).map_or_else(|| "-".to_owned(), |rate| format!("{}/s", size::show(rate))),
        ]
    };
    let wide = ["ENDPOINT", "DELETE DELAY", "BANDWIDTH"];
    format.table(&["TARGET", "URL", "WORKER", "BACKUPS", "SYNCED", "ERROR"], &wide, state.targets.iter().map(row));
}
