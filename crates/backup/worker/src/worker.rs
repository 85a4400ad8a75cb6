//! Starts and stops the worker, follows the state of backups, and runs one task for each target that it can serve.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cairn_meta_client::{MapWatch, MetaClient};
use cairn_proto::meta::{BackupState, BackupTarget};
use cairn_types::Feature;
use futures::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::readers::Readers;
use crate::{Bucket, Declared, Error, Secrets, server, session};

/// How long a request for the state waits for a change. Schedules are checked at least this often.
const POLL: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Writes a backup of the metadata service to a new file.
pub type WriteMetadata = Arc<dyn Fn(MetaClient, PathBuf) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// The settings of a worker.
pub struct Config {
    /// `host:port` of the metadata members.
    pub meta: Vec<String>,
    /// Unique among the workers. A restarted worker takes its leases back at once.
    pub name: String,
    /// Where nodes read backups.
    pub listen: SocketAddr,
    /// The address at which they reach it, if it is not that of `listen`.
    pub advertise: Option<IpAddr>,
    /// Serve other hosts without TLS while security is not enforced.
    pub insecure_listen: bool,
    /// Has a directory for each target that this worker serves; see [`Secrets`].
    pub secrets: PathBuf,
    /// The wrapping keys of encrypted volumes. If there is no such file, those of the target are tried.
    pub key_file: Option<PathBuf>,
    /// Where the metadata is written before it is uploaded.
    pub scratch: PathBuf,
    /// For the claims of volumes. Without it only their names are known.
    pub kubernetes: Option<kube::Client>,
    /// Targets and policies to set at the start.
    pub declared: Option<Declared>,
    /// How many volumes are backed up, verified or collected at once.
    pub parallel: usize,
    /// Only the binary links the format of the metadata's backup.
    pub write_metadata: WriteMetadata,
}

/// What the tasks of a worker share.
pub(crate) struct Worker {
    pub(crate) config: Config,
    pub(crate) address: SocketAddr,
    pub(crate) meta: MetaClient,
    pub(crate) maps: MapWatch,
    pub(crate) state: watch::Sender<Arc<BackupState>>,
    pub(crate) permits: Semaphore,
    pub(crate) readers: Readers,
}

impl Worker {
    pub(crate) fn state(&self) -> Arc<BackupState> {
        Arc::clone(&self.state.borrow())
    }

    pub(crate) fn target(&self, name: &str) -> Result<BackupTarget, Error> {
        self.state()
            .target(name)
            .cloned()
            .ok_or_else(|| Error::Other(format!("the backup target `{name}` has been removed")))
    }

    /// The secrets are read each time, so that new ones apply without a restart.
    pub(crate) fn bucket(&self, target: &BackupTarget, retries: usize) -> Result<Bucket, Error> {
        Ok(Bucket::new(target, Secrets::load(&self.config.secrets.join(&target.name))?, retries)?)
    }

    /// The leases that this worker asks for.
    fn wanted(&self, state: &BackupState) -> Vec<String> {
        let served = state.targets.iter().filter(|target| self.config.secrets.join(&target.name).is_dir());
        let local = state.policies.iter().any(|policy| policy.target.is_empty()).then(String::new);
        served.map(|target| target.name.clone()).chain(local).collect()
    }
}

/// Runs until `stop`. Jobs that are under way continue with the next worker.
///
/// # Errors
/// When it cannot listen, or the metadata service refuses the configuration file.
pub async fn run(config: Config, stop: CancellationToken) -> Result<(), Error> {
    let listener =
        TcpListener::bind(config.listen).await.map_err(Error::while_(format!("cannot listen on {}", config.listen)))?;
    let bound = listener.local_addr().map_err(Error::while_("cannot read the listener's address"))?;
    let address = SocketAddr::new(config.advertise.unwrap_or(bound.ip()), bound.port());
    if address.ip().is_unspecified() {
        return Err(Error::Other(format!("nodes cannot dial {address}; give this host's address with --advertise")));
    }
    let meta = MetaClient::new(&config.meta)?.with_request_id("backup-worker");
    let (maps, permits) = (meta.watch_map(), Semaphore::new(config.parallel.max(1)));
    let worker = Arc::new(Worker {
        config,
        address,
        meta,
        maps,
        state: watch::Sender::default(),
        permits,
        readers: Readers::default(),
    });
    crate::metadata::remove_leftovers(&worker.config.scratch);
    if stop.run_until_cancelled(prepare(&worker)).await.transpose()?.is_none() {
        return Ok(());
    }
    tracing::info!(%address, "backup worker ready");
    let mut sessions = Sessions::new();
    let outcome = tokio::select! {
        () = stop.cancelled() => Ok(()),
        served = server::serve(Arc::clone(&worker), listener) => served,
        error = follow(&worker, &mut sessions) => Err(error),
    };
    sessions.values().for_each(|(stop, _)| stop.cancel());
    drop(
        tokio::time::timeout(RETRY_DELAY * 2, futures::future::join_all(sessions.into_values().map(|(_, task)| task)))
            .await,
    );
    outcome
}

/// Waits for a cluster that has backups, and applies the configuration file.
async fn prepare(worker: &Worker) -> Result<(), Error> {
    let mut logged = String::new();
    loop {
        let error = match (worker.meta.require_feature(Feature::Backups).await, &worker.config.declared) {
            (Ok(()), None) => return Ok(()),
            (Ok(()), Some(declared)) => match declared.apply(&worker.meta).await {
                Err(error) if !error.is_decided() && error.code() != tonic::Code::AlreadyExists => error,
                applied => return applied.map_err(Error::while_("the backup configuration was refused")),
            },
            (Err(error), _) => error,
        };
        if logged != error.remedy() {
            tracing::info!(%error, "waiting for the metadata service");
            error.remedy().clone_into(&mut logged);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

type Sessions = BTreeMap<String, (CancellationToken, JoinHandle<()>)>;

/// Ends only if a target's task has panicked.
async fn follow(worker: &Arc<Worker>, sessions: &mut Sessions) -> Error {
    loop {
        let Ok(state) = worker.meta.backup_state_after(worker.state().serial, POLL).await else {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        let wanted = worker.wanted(&state);
        worker.state.send_replace(Arc::new(state));
        worker.readers.close_idle();
        if let Some((name, _)) = sessions.iter().find(|(_, (_, task))| task.is_finished()) {
            return Error::Other(format!("a bug stopped the work on the target `{name}`"));
        }
        sessions.extract_if(.., |name, _| !wanted.contains(name)).for_each(|(_, (stop, _))| stop.cancel());
        for name in wanted {
            sessions.entry(name.clone()).or_insert_with(|| {
                let stop = CancellationToken::new();
                (stop.clone(), tokio::spawn(session::compete(Arc::clone(worker), name, stop)))
            });
        }
    }
}
