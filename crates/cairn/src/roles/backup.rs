//! `cairn backup-worker`: its flags, its Kubernetes client, and its certificate on a host.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cairn_backup::Declared;
use cairn_identity::Credentials;
use cairn_meta_client::MetaClient;
use cairn_types::security::{Principal, Role};
use clap::Args;
use tokio_util::sync::CancellationToken;

use super::CommonArgs;
use crate::admin::Metadata;
use crate::failure::{Code, Failure, Outcome};

const ENROL_INTERVAL: Duration = Duration::from_secs(2);
/// Compression and encryption give way to the daemons that serve I/O on the same host.
const NICENESS: i32 = 10;

/// Flags of the backup worker.
#[derive(Args)]
pub(crate) struct BackupWorker {
    #[command(flatten)]
    pub(super) common: CommonArgs,
    /// Metadata members as host:port, separated by commas.
    #[arg(long, value_delimiter = ',', required = true)]
    pub(super) meta: Vec<String>,
    /// This worker's name, which no other has: that of its host or pod.
    #[arg(long)]
    name: String,
    /// Where nodes read the backups that they restore, as ADDRESS:PORT.
    #[arg(long, value_name = "ADDRESS")]
    listen: SocketAddr,
    /// The IP address at which nodes reach this worker, if it is not that of --listen.
    #[arg(long, value_name = "IP")]
    advertise: Option<IpAddr>,
    /// Serve other hosts without TLS: anyone who reaches the port can read the backups that are being restored. Not needed once
    /// security is enforced.
    #[arg(long)]
    insecure_listen: bool,
    /// Directory with TARGET/keys and TARGET/credentials for each target that this worker serves.
    #[arg(long, value_name = "DIR")]
    secrets: PathBuf,
    /// Key file, or mounted Secret, of encrypted volumes. Without one, the target's is tried.
    #[arg(long, value_name = "PATH")]
    key_file: Option<PathBuf>,
    /// YAML file with targets and policies, which are set at the start.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Directory for the metadata's backup file while it is uploaded. By default the system's temporary directory.
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    /// Read claims from the API server of this kubeconfig. In a pod, its service account is used.
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// How many volumes are backed up at once. Each needs about 120 MiB.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=64))]
    parallel: u8,
    /// An administrator's credential directory, with which the worker gets its certificate if it has none.
    #[arg(long, value_name = "DIR")]
    issuer: Option<PathBuf>,
}

/// Call it before any thread starts: Linux keeps the priority for each thread, and new ones inherit it.
pub(super) fn lower_priority() {
    if let Err(error) = rustix::process::nice(NICENESS) {
        tracing::warn!(%error, "cannot lower the backup worker's priority");
    }
}

fn declared(file: &Path) -> Result<Declared, Failure> {
    let text = std::fs::read_to_string(file).map_err(Failure::while_(format!("cannot read {}", file.display())))?;
    Declared::parse(&text).map_err(Failure::while_(format!("{} is invalid", file.display())))
}

async fn kubernetes(kubeconfig: Option<PathBuf>) -> Result<Option<kube::Client>, Failure> {
    if kubeconfig.is_some() {
        return Ok(Some(
            crate::kube::client(&crate::kube::Scope { namespace: None, kubeconfig, dir: PathBuf::new() }).await?.0,
        ));
    }
    Ok(kube::Config::incluster().ok().map(kube::Client::try_from).transpose()?)
}

/// Security may be enabled, and the CA replaced, while the worker runs.
async fn keep_enrolled(meta: Vec<String>, issuer: Arc<Credentials>, own: Arc<Credentials>, principal: Principal) {
    loop {
        if matches!(own.reload(), Ok(None)) && matches!(issuer.reload(), Ok(Some(_))) {
            let issued = async {
                MetaClient::with_credentials(&meta, Some(Arc::clone(&issuer)))?.issue_into(&principal, &own).await
            };
            match issued.await {
                Ok(()) => tracing::info!(%principal, "got a certificate"),
                Err(error) => tracing::warn!(%error, "cannot get a certificate yet"),
            }
        }
        tokio::time::sleep(ENROL_INTERVAL).await;
    }
}

pub(super) async fn run(flags: BackupWorker, stop: CancellationToken) -> Outcome {
    if let Some((issuer, own)) = flags.issuer.as_deref().zip(cairn_identity::installed()) {
        let principal = Principal::new(Role::BackupWorker, &flags.name).map_err(Failure::while_("--name"))?;
        tokio::spawn(keep_enrolled(flags.meta.clone(), Credentials::unloaded(issuer), own, principal));
    }
    let config = cairn_backup::Config {
        declared: flags.config.as_deref().map(declared).transpose()?,
        kubernetes: kubernetes(flags.kubeconfig).await?,
        meta: flags.meta,
        name: flags.name,
        listen: flags.listen,
        advertise: flags.advertise,
        insecure_listen: flags.insecure_listen,
        secrets: flags.secrets,
        key_file: flags.key_file,
        scratch: flags.scratch.unwrap_or_else(std::env::temp_dir),
        parallel: flags.parallel.into(),
        write_metadata: Arc::new(|client, file| {
            Box::pin(
                async move { Metadata(client).write_backup(&file).await.map(drop).map_err(|failure| failure.message) },
            )
        }),
    };
    cairn_backup::run(config, stop).await.map_err(|error| Failure::new(Code::Failed, error.to_string()))
}
