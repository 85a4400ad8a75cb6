//! Starting and stopping the driver.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairn_meta_client::{Credentials, MetaClient, MetaError};
use cairn_proto::csi::controller_server::ControllerServer;
use cairn_proto::csi::group_controller_server::GroupControllerServer;
use cairn_proto::csi::identity_server::IdentityServer;
use cairn_proto::csi::node_server::NodeServer;
use cairn_proto::csi::snapshot_metadata_server::SnapshotMetadataServer;
use cairn_proto::csi_addons::encryptionkeyrotation::encryption_key_rotation_controller_server as rotation_server;
use cairn_proto::csi_addons::fence::fence_controller_server::FenceControllerServer;
use cairn_proto::csi_addons::identity::identity_server::IdentityServer as AddonsServer;
use cairn_proto::csi_addons::reclaimspace::reclaim_space_controller_server::ReclaimSpaceControllerServer;
use cairn_proto::csi_addons::reclaimspace::reclaim_space_node_server::ReclaimSpaceNodeServer;
use cairn_proto::csi_addons::volumegroup::controller_server::ControllerServer as VolumeGroupServer;
use cairn_proto::registration::registration_server::RegistrationServer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixStream};
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnixListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::transport::server::{Connected, Router};

use crate::addons::AddonsService;
use crate::authority::with_valid_authority;
use crate::controller::{ControllerService, FenceService, GroupService};
use crate::health::Health;
use crate::identity::IdentityService;
use crate::keys::KeySource;
use crate::node::NodeService;
use crate::registration::Registration;
use crate::rotation::RotationService;
use crate::snapshot_metadata::SnapshotMetadataService;
use crate::socket::listen_private;

/// Maximum concurrent calls per connection; more wait.
const MAX_CONCURRENT_CALLS: usize = 128;
/// How long a shutdown waits for calls in progress.
const STOP_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// Which services are served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Once per cluster.
    Controller,
    /// On every node.
    Node,
    /// Both on one socket: Cairn's own orchestrator.
    Both,
}

/// Configuration of the driver.
#[derive(Clone, Debug)]
pub struct Config {
    /// The unix socket that it serves: a path, or `unix://` and a path. Mode 0600.
    pub endpoint: PathBuf,
    /// This node's name, as `attach` registered it.
    pub node: String,
    /// `host:port` of the metadata members. Required for the controller plugin. Without it the node plugin relies on the
    /// controller's check of handles, takes no safety snapshots, and reports no space usage of volumes.
    pub meta: Vec<String>,
    /// The socket of the node's attach daemon; for the node plugin.
    pub attach: PathBuf,
    /// The plugin registry of the agent or kubelet. Without it the driver does not register itself.
    pub registration_dir: Option<PathBuf>,
    /// Where `/healthz` and `/readyz` are served over HTTP, if anywhere.
    pub health: Option<SocketAddr>,
    /// Which plugins to run.
    pub mode: Mode,
    /// How often the node plugin trims each mounted filesystem; zero turns it off.
    pub trim_interval: std::time::Duration,
    /// The key file or mounted Secret for encrypted volumes whose calls have no secrets. It is read on each use.
    pub key_file: Option<PathBuf>,
    /// Credentials of the node service, if they are not those of the process. Only a node may read its volumes' snapshots.
    pub node_credentials: Option<Arc<Credentials>>,
}

/// Why the driver ended.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A metadata endpoint is invalid.
    #[error(transparent)]
    Meta(#[from] MetaError),
    /// A socket could not be created.
    #[error("cannot listen on {}: {source}", path.display())]
    Listen {
        /// The socket.
        path: PathBuf,
        /// The OS error.
        source: std::io::Error,
    },
    /// The port for health probes could not be opened.
    #[error("cannot listen for health probes on {address}: {source}; choose another address with --health")]
    Health {
        /// The address given with `--health`.
        address: SocketAddr,
        /// The OS error.
        source: std::io::Error,
    },
    /// A socket stopped serving.
    #[error("the CSI driver stopped serving its socket {}: {source}", path.display())]
    Serve {
        /// The socket.
        path: PathBuf,
        /// The transport error.
        source: tonic::transport::Error,
    },
}

/// Serves until `shutdown`. Stopping the driver does not affect attached volumes.
///
/// # Errors
/// [`Error`].
pub async fn run(config: Config, shutdown: CancellationToken) -> Result<(), Error> {
    let (router, controller, node) = services(&config)?;
    let stop = shutdown.child_token();
    let mut background = JoinSet::new();
    if let Some(controller) = controller {
        background.spawn(controller.flatten_in_background(stop.clone()));
    }
    if let Some(node) = node.clone() {
        background.spawn(node.trim_in_background(config.trim_interval, stop.clone()));
    }
    let served = serve_sockets(config, router, node, shutdown).await;
    stop.cancel();
    background.join_all().await;
    served
}

async fn serve_sockets(
    config: Config,
    services: Router,
    node: Option<NodeService>,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let endpoint = path_of(&config.endpoint);
    let registry = config.registration_dir.filter(|_| node.is_some());
    let registration = registry.map(|registry| Registration::new(endpoint.clone(), &registry));
    // Dropping the set ends the task.
    let mut probes = JoinSet::new();
    if let Some(address) = config.health {
        let listener = TcpListener::bind(address).await.map_err(|source| Error::Health { address, source })?;
        probes.spawn(Health { endpoint: endpoint.clone(), registration: registration.clone() }.serve(listener));
    }
    let driver = serve(endpoint, services, std::convert::identity, shutdown.clone())?;
    let Some((registration, node)) = registration.zip(node) else { return driver.await };
    let registration = register(registration, node, shutdown.clone());
    let (driver, registration) = tokio::join!(stop_together(driver, &shutdown), stop_together(registration, &shutdown));
    driver.and(registration)
}

/// Serves the registration socket, but only once NodeGetInfo can be answered: after a failed registration the kubelet
/// backs off for up to two minutes.
async fn register(registration: Registration, node: NodeService, shutdown: CancellationToken) -> Result<(), Error> {
    if shutdown.run_until_cancelled(node.wait_for_attach()).await.is_none() {
        return Ok(());
    }
    let router = Server::builder().add_service(RegistrationServer::new(registration.clone()));
    let serving = serve(registration.socket().to_owned(), router, with_valid_authority, shutdown)?;
    registration.mark_offered();
    serving.await
}

/// The gRPC services, and the plugins that this process runs.
fn services(config: &Config) -> Result<(Router, Option<ControllerService>, Option<NodeService>), Error> {
    let identity = IdentityService;
    let mut router = Server::builder()
        .concurrency_limit_per_connection(MAX_CONCURRENT_CALLS)
        .add_service(IdentityServer::new(identity))
        .add_service(AddonsServer::new(AddonsService(config.mode)));
    // The node plugin works without the metadata service.
    let meta = match config.mode {
        Mode::Node if config.meta.is_empty() => None,
        _ => Some(MetaClient::new(&config.meta)?),
    };
    let keys = KeySource::new(config.key_file.clone());
    let rotation = RotationService { meta: meta.clone(), keys: keys.clone() };
    router = router.add_service(rotation_server::EncryptionKeyRotationControllerServer::new(rotation));
    let controller =
        meta.clone().filter(|_| config.mode != Mode::Node).map(|meta| ControllerService::new(meta, keys.clone()));
    if let (Some(controller), Some(meta)) = (controller.clone(), &meta) {
        router = router
            .add_service(GroupControllerServer::new(GroupService::beside(&controller)))
            .add_service(ReclaimSpaceControllerServer::new(controller.clone()))
            .add_service(VolumeGroupServer::new(controller.clone()))
            .add_service(ControllerServer::new(controller))
            .add_service(SnapshotMetadataServer::new(SnapshotMetadataService::new(meta.clone())));
    }
    let meta = match config.node_credentials.clone().filter(|_| meta.is_some()) {
        Some(credentials) => Some(MetaClient::with_credentials(&config.meta, Some(credentials))?),
        None => meta,
    };
    let service = || NodeService::new(config.node.clone(), config.attach.clone(), meta, keys);
    let node = (config.mode != Mode::Controller).then(service);
    if let Some(node) = node.clone() {
        router = router.add_service(ReclaimSpaceNodeServer::new(node.clone())).add_service(NodeServer::new(node));
    }
    let fences = FenceService { controller: controller.clone(), node: node.clone() };
    Ok((router.add_service(FenceControllerServer::new(fences)), controller, node))
}

/// Listens at once; the future serves until told to stop and removes the socket.
fn serve<S: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static>(
    path: PathBuf,
    router: Router,
    wrap: fn(UnixStream) -> S,
    shutdown: CancellationToken,
) -> Result<impl Future<Output = Result<(), Error>>, Error> {
    let listener = listen_private(&path).map_err(|source| Error::Listen { path: path.clone(), source })?;
    tracing::info!(socket = %path.display(), "CSI driver listening");
    Ok(async move {
        let stop = shutdown.clone().cancelled_owned();
        let connections = UnixListenerStream::new(listener).map(move |accepted| accepted.map(wrap));
        let serving = router.serve_with_incoming_shutdown(connections, stop);
        let served = tokio::select! {
            served = serving => served.map_err(|source| Error::Serve { path: path.clone(), source }),
            () = async { shutdown.cancelled().await; tokio::time::sleep(STOP_TIMEOUT).await } => Ok(()),
        };
        drop(std::fs::remove_file(&path));
        served
    })
}

/// When one socket stops serving, the other is stopped too.
async fn stop_together(
    serving: impl Future<Output = Result<(), Error>>,
    shutdown: &CancellationToken,
) -> Result<(), Error> {
    let served = serving.await;
    shutdown.cancel();
    served
}

fn path_of(endpoint: &Path) -> PathBuf {
    let text = endpoint.to_string_lossy();
    text.strip_prefix("unix://").map_or_else(|| endpoint.to_owned(), PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_a_path_or_a_url_of_one() {
        assert_eq!(path_of(Path::new("unix:///run/csi.sock")), PathBuf::from("/run/csi.sock"));
        assert_eq!(path_of(Path::new("/run/csi.sock")), PathBuf::from("/run/csi.sock"));
    }
}
