//! Starting and stopping the daemon, and removing its devices when it is taken down for good.

use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cairn_meta_client::{MetaClient, MetaError};
use cairn_proto::attach::attach_daemon_server::AttachDaemonServer;
use cairn_types::NodeName;
use cairn_types::map::Location;
use rustix::fs::{FlockOperation, flock};
use tokio::runtime::Runtime;
use tokio_stream::wrappers::UnixListenerStream;
use tokio_util::sync::CancellationToken;

use crate::choice::Exporters;
use crate::cluster::Cluster;
use crate::daemon::{Daemon, DaemonError};
use crate::exporter::fuse_loop::FuseLoop;
use crate::exporter::kernel_nbd::KernelNbd;
use crate::exporter::mark::{self, Mark};
use crate::exporter::nbd_socket::NbdSocket;
use crate::exporter::ublk::Ublk;
use crate::freeze::journal::{self, Journal};
use crate::freeze::worker;
use crate::handover::{self, Successor};
use crate::keeper::KeeperClient;
use crate::lanes::Lanes;
use crate::readiness::{Phase, Readiness};
use crate::service::Service;
use crate::source::VolumeSource;
use crate::{nbd_device, process, socket};

/// How long to wait for a predecessor to exit.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a shutdown waits for calls in progress.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of I/O threads. There are no more than cores.
const MAX_LANES: usize = 16;

/// Configuration of the daemon.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node's name, as the orchestrator calls it.
    pub node: NodeName,
    /// The unix socket that it serves (mode 0600).
    pub socket: PathBuf,
    /// Its own directory: records, and the sockets of NBD exports. Made if missing.
    pub dir: PathBuf,
    /// The keeper's socket.
    pub keeper_socket: PathBuf,
    /// `host:port` of the metadata members.
    pub meta: Vec<String>,
    /// The node's location in the placement hierarchy.
    pub location: Location,
    /// The node's addresses for network fencing. If empty, its source addresses towards the metadata members are used.
    pub addresses: Vec<IpAddr>,
    /// Take the devices over from a daemon that runs in the same directory, and hand them over to the next one. After a
    /// handover the process executes itself again with the same arguments.
    pub take_over: bool,
    /// A unix socket on which this process says whether it is ready.
    pub status_socket: Option<PathBuf>,
    /// The file of the host's network namespace, if the daemon runs in another.
    pub host_netns: Option<PathBuf>,
}

/// Why the daemon ended.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A metadata endpoint is invalid.
    #[error(transparent)]
    Meta(#[from] MetaError),
    /// A system call failed.
    #[error("{step} ({}): {source}", path.display())]
    System {
        /// What was being done.
        step: &'static str,
        /// The path concerned.
        path: PathBuf,
        /// The OS error.
        source: std::io::Error,
    },
    /// Two daemons cannot share a directory.
    #[error("another attach daemon is running in {}; stop it first", .0.display())]
    AlreadyRunning(PathBuf),
    /// The state that an earlier run left cannot be read or removed.
    #[error("the attach daemon cannot start: {0}")]
    Start(String),
    /// The metadata members were reinstalled.
    #[error("the metadata members now belong to another cluster, {0}; start the attach daemon again to serve that one")]
    ClusterReplaced(String),
    /// The socket stopped serving.
    #[error("the attach daemon stopped serving its socket {}: {source}", path.display())]
    Serve {
        /// The socket.
        path: PathBuf,
        /// The transport error.
        source: tonic::transport::Error,
    },
}

impl From<DaemonError> for Error {
    fn from(error: DaemonError) -> Self {
        Self::Start(error.to_string())
    }
}

/// Serves the cluster's volumes until `shutdown`. The devices remain, for the next run to take over.
///
/// # Errors
/// [`Error`].
pub async fn run(config: Config, shutdown: CancellationToken) -> Result<(), Error> {
    on_own_threads(async move {
        let meta = MetaClient::new(&config.meta)?;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let lanes = Lanes::start(cores.min(MAX_LANES)).map_err(no_threads)?;
        let source = Arc::new(Cluster::new(&config, meta, lanes, shutdown.clone()));
        serve(config, source.clone(), shutdown).await?;
        source.replaced_by().map_or(Ok(()), |cluster| Err(Error::ClusterReplaced(cluster)))
    })
    .await
}

/// Like [`run`], with volumes from elsewhere than the cluster.
///
/// # Errors
/// [`Error`].
pub async fn run_with(config: Config, source: Arc<dyn VolumeSource>, shutdown: CancellationToken) -> Result<(), Error> {
    on_own_threads(serve(config, source, shutdown)).await
}

/// Uses a dedicated runtime, because threads that serve block I/O must be marked as such when they start.
async fn on_own_threads<T: Send + 'static>(
    work: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Result<T, Error> {
    struct Background(Option<Runtime>);
    impl Drop for Background {
        fn drop(&mut self) {
            self.0.take().into_iter().for_each(Runtime::shutdown_background);
        }
    }
    process::protect("attach");
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_name("attach")
        .on_thread_start(process::mark_io_thread)
        .enable_all()
        .build()
        .map_err(no_threads)?;
    let runtime = Background(Some(runtime));
    let task = runtime.0.as_ref().expect("it was just made").spawn(work);
    task.await.unwrap_or_else(|error| Err(Error::Start(format!("a bug: {error}"))))
}

fn no_threads(source: std::io::Error) -> Error {
    Error::System { step: "starting threads", path: PathBuf::new(), source }
}

async fn serve(config: Config, source: Arc<dyn VolumeSource>, shutdown: CancellationToken) -> Result<(), Error> {
    let dir = config.dir.clone();
    let failed = |step| {
        let path = dir.clone();
        move |source| Error::System { step, path, source }
    };
    let readiness = Readiness::new();
    if let Some(path) = &config.status_socket {
        let failed = |source| Error::System { step: "listening", path: path.clone(), source };
        tokio::spawn(readiness.clone().serve(socket::listen_private(path).map_err(failed)?));
    }
    if let Some(namespace) = &config.host_netns {
        nbd_device::set_host_network(namespace);
    }
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir).map_err(failed("making the directory"))?;
    let lock = std::fs::File::create(dir.join("lock")).map_err(failed("opening the lock file"))?;
    let exporters = exporters(&dir, &config.keeper_socket, Some(&config.node))?;
    if !config.take_over {
        // A predecessor that was just killed may not have exited yet.
        let locked = tokio::time::timeout(PREDECESSOR_TIMEOUT, handover::wait_for(&lock));
        match shutdown.run_until_cancelled(locked).await {
            Some(Ok(locked)) => locked.map_err(failed("locking the directory"))?,
            Some(Err(_)) => return Err(Error::AlreadyRunning(dir)),
            None => return Ok(()),
        }
        return serve_locked(config, source, exporters, &readiness, shutdown).await;
    }

    let successor =
        Successor { config: &config, source: source.as_ref(), exporters: &exporters, readiness: &readiness };
    let Some(locked) = shutdown.run_until_cancelled(successor.acquire(&lock)).await else { return Ok(()) };
    locked.map_err(failed("locking the directory"))?;
    // A successor may be waiting, and must not start while a thread of this process can still write.
    std::mem::forget(lock);
    let stop = shutdown.child_token();
    handover::listen(&config, stop.clone()).map_err(failed("listening for a successor"))?;
    serve_locked(config, source, exporters, &readiness, stop).await?;
    if shutdown.is_cancelled() { Ok(()) } else { Err(failed("restarting as a standby")(handover::become_standby())) }
}

async fn serve_locked(
    config: Config,
    source: Arc<dyn VolumeSource>,
    exporters: Exporters,
    readiness: &Readiness,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    readiness.set(Phase::Waiting("registering with the metadata service".into()));
    let keeper = KeeperClient::new(&config.keeper_socket);
    let daemon = Daemon::new(config.node.0.clone(), config.dir.clone(), source, exporters, keeper, shutdown.clone())?;
    // Before the node registers, takes a generation or clears anything away.
    for exporter in &daemon.exporters.0 {
        exporter.check_formats().await.map_err(DaemonError::from)?;
    }
    match daemon.exporters.choose("", None).await {
        Ok(exporter) => tracing::info!(exporter = exporter.name(), "selected the default block device exporter"),
        Err(why) => tracing::warn!(%why),
    }
    let failed = |source| Error::System { step: "listing freeze journals", path: config.dir.clone(), source };
    daemon.freezer.recover_all().map_err(failed)?;
    let daemon = Arc::new(daemon);
    if !register(&daemon, readiness).await {
        return Ok(());
    }
    daemon.start().await?;
    daemon.publish_activity();
    daemon.tasks.spawn(daemon.clone().keep());
    daemon.tasks.spawn(daemon.clone().run_background());

    let failed = |source| Error::System { step: "listening", path: config.socket.clone(), source };
    let listener = socket::listen_private(&config.socket).map_err(failed)?;
    readiness.set(Phase::Started(daemon.clone()));
    tracing::info!(
        socket = %config.socket.display(), node = %config.node,
        "attach daemon ready: it accepts requests to export volumes as block devices"
    );
    let server = tonic::transport::Server::builder()
        .add_service(AttachDaemonServer::new(Service { daemon: daemon.clone(), location: config.location }))
        .serve_with_incoming_shutdown(UnixListenerStream::new(listener), shutdown.clone().cancelled_owned());
    let served = tokio::select! {
        served = server => served.map_err(|source| Error::Serve { path: config.socket.clone(), source }),
        () = async { shutdown.cancelled().await; tokio::time::sleep(STOP_TIMEOUT).await } => Ok(()),
    };
    shutdown.cancel();
    daemon.leave().await;
    drop(std::fs::remove_file(&config.socket));
    served
}

/// Registers this node with the metadata service, retrying without limit. Returns `false` if the daemon is stopped first.
async fn register(daemon: &Daemon, readiness: &Readiness) -> bool {
    let mut pause = Duration::from_millis(100);
    loop {
        let registered = tokio::select! {
            () = daemon.shutdown.cancelled() => return false,
            registered = daemon.source.register_node() => registered,
        };
        match registered {
            Ok(()) => return true,
            Err(error) => {
                tracing::warn!(%error, "cannot register this node with the metadata service yet");
                readiness.set(Phase::Waiting(format!("cannot register with the metadata service: {error}")));
            }
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(Duration::from_secs(2));
    }
}

/// Without a `node`, the exporters claim every device that is named after the directory, and create none.
fn exporters(dir: &Path, keeper: &Path, node: Option<&NodeName>) -> Result<Exporters, Error> {
    let failed = |source| Error::System { step: "resolving the directory", path: dir.to_owned(), source };
    let shared = node.is_some() && mark::may_share_kernel();
    let mark = Mark::new(dir.canonicalize().map_err(failed)?, node.map_or("", |node| &node.0), shared);
    Ok(Exporters(vec![
        Arc::new(FuseLoop::new(mark.clone(), KeeperClient::new(keeper))),
        Arc::new(KernelNbd::new(mark.clone())),
        Arc::new(Ublk::new(mark)),
        Arc::new(NbdSocket::new(dir.join("nbd"))),
    ]))
}

/// Removes whatever a daemon that no longer runs left of its devices: connections, block devices, filesystems mounted
/// from them, its directory. For taking a cluster down; data that was not written out is lost with the mounts.
///
/// # Errors
/// [`Error::AlreadyRunning`] while the daemon lives; otherwise what could not be removed.
pub async fn teardown(dir: &Path, keeper_socket: &Path) -> Result<(), Error> {
    if !dir.exists() {
        return Ok(());
    }
    let failed = |step| move |source| Error::System { step, path: dir.to_owned(), source };
    let lock = std::fs::File::create(dir.join("lock")).map_err(failed("opening the lock file"))?;
    flock(&lock, FlockOperation::NonBlockingLockExclusive).map_err(|_| Error::AlreadyRunning(dir.to_owned()))?;
    let start = |error: crate::exporter::ExportError| Error::Start(error.to_string());
    for exporter in exporters(dir, keeper_socket, None)?.0 {
        for volume in exporter.remains().await.map_err(start)? {
            exporter.tear_down(volume).await.map_err(start)?;
        }
    }
    // Without a keeper there is nothing to erase.
    let _ = KeeperClient::new(keeper_socket).release(crate::keys::ENTRY);
    // A frozen filesystem keeps its device even when it is unmounted. The devices have failed, so no thaw waits for I/O.
    for volume in journal::volumes(dir).map_err(failed("listing freeze journals"))? {
        if let Some(journal) = Journal::try_lock(dir, volume).map_err(failed("opening a freeze journal"))? {
            worker::thaw_recorded(&journal).map_err(failed("thawing"))?;
        }
    }
    std::fs::remove_dir_all(dir).map_err(failed("removing the directory"))
}
