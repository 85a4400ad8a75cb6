//! Starts and stops one member: its directory, its driver thread, its links to peers, and its gRPC services on one listener.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_meta_core::upgrade::Build;
use cairn_meta_core::{Event, kv};
use cairn_meta_raft::{NodeConfig, NodeError, StoreError};
use cairn_proto::etcdserverpb::auth_server::AuthServer;
use cairn_proto::etcdserverpb::cluster_server::ClusterServer;
use cairn_proto::etcdserverpb::kv_server::KvServer;
use cairn_proto::etcdserverpb::lease_server::LeaseServer;
use cairn_proto::etcdserverpb::maintenance_server::MaintenanceServer;
use cairn_proto::etcdserverpb::watch_server::WatchServer;
use cairn_proto::meta::MembersRecord;
use cairn_proto::meta::backups_server::BackupsServer;
use cairn_proto::meta::extensions_server::ExtensionsServer;
use cairn_proto::meta::meta_server::MetaServer;
use cairn_proto::meta::security_server::SecurityServer;
use cairn_proto::meta::upgrade_server::UpgradeServer;
use cairn_proto::meta_raft::raft_server::RaftServer;
use cairn_types::Epoch;
use cairn_types::security::Security;
use futures::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use uuid::Uuid;

use crate::access::Access;
use crate::announcements::Announcements;
use crate::config::{Config, ConfigError};
use crate::discovery::discover;
use crate::disk::{self, Beginning, DiskSpace, MemberFile, RocksStore};
use crate::driver::{Driver, DriverInputs, EventSink, FromPeer};
use crate::error::Error;
use crate::gateway::{Gateway, Node};
use crate::identity::Identity;
use crate::join::join;
use crate::kv_hub::KvHub;
use crate::leader::Leader;
use crate::leases::Leases;
use crate::metrics::MemberMetrics;
use crate::own_credentials::{OwnCredentials, renew_if_due};
use crate::own_session::random;
use crate::peers::{self, MAX_FRAME_BYTES, Peers};
use crate::raft_log;
use crate::services::Headers;
use crate::services::activity::ActivityService;
use crate::services::cluster::ClusterService;
use crate::services::kv::KvService;
use crate::services::lease::LeaseService;
use crate::services::meta::MetaService;
use crate::services::raft::RaftService;
use crate::services::security::{MAX_ENROLMENTS, SecurityService};
use crate::services::upgrade::UpgradeService;
use crate::services::watch::WatchService;
use crate::upgrade::Upgrader;

/// Requests that one client connection may have under way.
const STREAMS: u32 = 1024;
/// The largest client request: a command plus its envelope.
const MAX_REQUEST_BYTES: usize = 4 << 20;
/// The largest request of the `Security` service, which also serves callers without a certificate.
const MAX_SECURITY_REQUEST_BYTES: usize = 64 << 10;
/// How long open calls may take to end when the member stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs one member until `shutdown` or a fatal error. It is serving once the future has been polled and the port accepts
/// connections. `Ok` means that it stopped cleanly.
///
/// # Errors
/// When the member cannot start or continue. The message includes the remedy.
pub async fn run(config: Config, shutdown: CancellationToken) -> Result<(), Error> {
    let address = config.check()?;
    let listener = TcpListener::bind(address).await.map_err(|cause| Error::Listen { address, cause })?;
    serve(config, listener, shutdown).await
}

/// The same on a listener that is already bound.
///
/// # Errors
/// As [`run`].
// Boxed here: an `async fn` is compiled, with all of the HTTP/2 server below it, in each crate that awaits it and at its level.
#[inline(never)]
pub fn serve(
    config: Config,
    listener: TcpListener,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(start_and_serve(config, listener, shutdown))
}

async fn start_and_serve(config: Config, listener: TcpListener, shutdown: CancellationToken) -> Result<(), Error> {
    if let Some(credentials) = &config.credentials {
        credentials.reload()?;
        // Without the CA's key the member starts all the same, and asks the others for it.
        if let Err(error) = renew_if_due(credentials, Epoch(0)) {
            tracing::warn!(%error, "cannot renew the metadata member's TLS certificate");
        }
    }
    if let Ok(address) = listener.local_addr()
        && !address.ip().is_loopback()
        && !config.enforces_tls()
    {
        if !config.insecure_listen {
            return Err(ConfigError::Exposed(address).into());
        }
        tracing::warn!(
            %address, "metadata member is listening without authentication on an address that other machines can reach"
        );
    }
    let mut config = config;
    let beginning = tokio::select! {
        beginning = begin(&mut config, &listener) => beginning?,
        () = shutdown.cancelled() => return Ok(()),
    };
    let id = config.id;
    let store = RocksStore::open(&config.dir, id, &beginning)
        .map_err(|cause| Error::Directory { dir: config.dir.clone(), cause })?;
    let file = store.member();
    let mut addresses: BTreeMap<u64, String> = config.members.iter().cloned().collect();
    addresses.extend(file.addresses.clone());
    let identity = Identity {
        id,
        address: addresses.get(&id).unwrap_or(&config.listen).clone(),
        genesis: file.genesis.clone(),
        directory: file.directory,
        cluster: file.cluster,
        peers: file.peers.clone(),
        synced: file.synced.clone(),
        members: MembersRecord::default(),
        joint: false,
        build: Build { name: config.build.clone(), supported: config.supported_version },
        required: file.required_version,
    };
    let peers =
        Peers::new(identity, addresses, config.election * peers::REACHABLE_ELECTIONS, config.credentials.clone());
    let node = cairn_meta_raft::Node::open(node_config(&config), store, raft_log::logger());
    let node = node.map_err(|cause| Error::Node { id, cause })?;
    // Do this before any handshake: without the member list, a peer could be misidentified.
    peers.know(node.machine().members().clone());
    tracing::info!(member = id, dir = %config.dir.display(), applied = node.applied().index, "starting metadata member");
    Member::assemble(config, Arc::new(peers), node).run(listener, shutdown).await
}

/// Determines the initial contents of a new directory. An existing directory has its own identity.
async fn begin(config: &mut Config, listener: &TcpListener) -> Result<Beginning, Error> {
    let dir = config.dir.clone();
    let unusable = |cause: StoreError| Error::Directory { dir: dir.clone(), cause: cause.into() };
    let mut known = MemberFile::load(&dir).map_err(unusable)?;
    // With a fixed peer list, a member is wanted at this address even after the previous one was removed.
    if let Some(gone) = known.take_if(|file| file.is_over() && !config.peers.is_empty()) {
        let aside = disk::move_aside(&dir).map_err(unusable)?;
        tracing::warn!(
            member = gone.member, aside = %aside.display(),
            "metadata member was removed; its directory was moved aside, and a new member starts in its place"
        );
    }
    if let Some(file) = known {
        if config.id == 0 {
            config.id = file.member;
        }
        return Ok(Beginning::default());
    }
    if !config.peers.is_empty() {
        discover(config, listener).await.map_err(Error::Gather)?;
    }
    if !config.join.is_empty() {
        let (id, beginning) = join(config).await.map_err(|cause| Error::Join { dir, cause })?;
        config.id = id;
        return Ok(beginning);
    }
    if config.members.is_empty() {
        return Err(ConfigError::NoBeginning.into());
    }
    let addresses = config.members.iter().cloned().collect();
    Ok(Beginning { genesis: config.voters(), addresses, ..Beginning::default() })
}

fn node_config(config: &Config) -> NodeConfig {
    NodeConfig {
        election_ticks: config.election_ticks(),
        checkpoint_entries: config.checkpoint_entries,
        keep_entries: (config.checkpoint_entries / 10).max(1),
        supported_version: config.supported_version,
        ..NodeConfig::new(config.id, random())
    }
}

/// The components that receive applied events.
struct Hubs {
    kv: Arc<KvHub>,
    leases: Arc<Leases>,
    epoch: watch::Sender<u64>,
    security: watch::Sender<Arc<Security>>,
    cluster: watch::Sender<Uuid>,
    peers: Arc<Peers>,
    /// The members' addresses, for the MEMBER file.
    addresses: watch::Sender<BTreeMap<u64, String>>,
}

impl Hubs {
    fn know(&self, members: MembersRecord) {
        if members.members.is_empty() {
            return;
        }
        let addresses = members.members.iter().map(|m| (m.id, m.address.clone())).collect();
        self.addresses.send_if_modified(|known| {
            let new = *known != addresses;
            *known = addresses;
            new
        });
        self.peers.know(members);
    }

    fn set_cluster_id(&self, name: Uuid) {
        self.cluster.send_if_modified(|known| {
            let new = known.is_nil() && !name.is_nil();
            if new {
                *known = name;
            }
            new
        });
    }
}

impl EventSink for Hubs {
    fn applied(&mut self, events: Vec<Event>) {
        for event in events {
            match event {
                Event::Map(update) => {
                    self.set_cluster_id(Uuid::from_slice(&update.cluster).unwrap_or_default());
                    if let Some(security) = &update.security {
                        self.security.send_replace(Arc::new(security.into()));
                    }
                    self.epoch.send_replace(update.epoch);
                }
                Event::Kv { revision, events } => self.kv.publish(revision, &events),
                Event::LeaseGranted { id, ttl_s } => self.leases.granted(id, ttl_s, Instant::now()),
                Event::LeaseEnded { id } => self.leases.ended(id),
                Event::Members(members) => self.know(members),
            }
        }
    }

    fn replaced(&mut self, node: &Node) {
        let machine = node.machine();
        self.set_cluster_id(machine.cluster().unwrap_or_default());
        self.know(machine.members().clone());
        match kv::leases(node.state()) {
            Ok(all) => self.leases.replace(all.into_iter().map(|l| (l.id, l.ttl_s)), Instant::now()),
            Err(corrupt) => node.store().view().mark_corrupt(&corrupt.to_string()),
        }
        self.security.send_replace(Arc::new(machine.map().security.clone()));
        self.kv.jump(machine.kv_revision());
        self.epoch.send_replace(machine.map().epoch.0);
    }
}

/// One member, ready to run.
struct Member {
    config: Config,
    peers: Arc<Peers>,
    gateway: Gateway,
    leader: Leader,
    driver: Driver<Hubs>,
    to_driver: mpsc::Sender<FromPeer>,
    kv: Arc<KvHub>,
    epochs: watch::Receiver<u64>,
    access: Access,
    cluster: watch::Receiver<Uuid>,
    addresses: watch::Receiver<BTreeMap<u64, String>>,
}

impl Member {
    fn assemble(config: Config, peers: Arc<Peers>, node: Node) -> Self {
        let (epoch, epochs) = watch::channel(0);
        let (cluster, clusters) = watch::channel(node.store().member().cluster);
        let (kv, leases) = (Arc::<KvHub>::default(), Arc::<Leases>::default());
        let (address, addresses) = watch::channel(node.store().member().addresses.clone());
        let (security, securities) = watch::channel(Arc::new(node.machine().map().security.clone()));
        let access = Access::new(config.credentials.clone(), securities);
        let hubs = Hubs {
            kv: Arc::clone(&kv),
            leases: Arc::clone(&leases),
            epoch,
            security,
            cluster,
            peers: Arc::clone(&peers),
            addresses: address,
        };
        let (driver, DriverInputs { gateway, from_peers }) =
            Driver::new(node, config.heartbeat, Arc::clone(&peers), hubs);
        if let Some(page) = cairn_metrics::installed() {
            let (gateway, peers, counts) = (gateway.clone(), Arc::clone(&peers), driver.counts());
            page.ask(MemberMetrics { gateway, peers, counts });
        }
        let leader = Leader::new(config.id, gateway.clone(), Arc::clone(&peers), leases);
        let to_driver = from_peers;
        Self { config, peers, gateway, leader, driver, to_driver, kv, epochs, access, cluster: clusters, addresses }
    }

    async fn run(self, listener: TcpListener, shutdown: CancellationToken) -> Result<(), Error> {
        let id = self.config.id;
        // Cancelled when the driver ends or the caller cancels. It stops everything else.
        let stop = shutdown.child_token();
        let _stopped_with_me = stop.clone().drop_guard();
        let server = self.server(listener, stop.clone());
        let mut links = tokio::task::JoinSet::new();
        let tended =
            peers::run_links(Arc::clone(&self.peers), self.gateway.clone(), self.to_driver.clone(), stop.clone());
        links.spawn(tended);
        links.spawn(remember_addresses(self.addresses, self.gateway.clone(), stop.clone()));
        links.spawn(self.leader.clone().run(self.config.osd_silence, stop.clone()));
        links.spawn(remember_cluster(self.cluster, Arc::clone(&self.peers), self.gateway.clone(), stop.clone()));
        if let Some(credentials) = self.config.credentials.clone() {
            let (gateway, peers, security) =
                (self.gateway.clone(), Arc::clone(&self.peers), self.access.security.clone());
            let renewing = OwnCredentials { me: id, credentials, gateway, peers, security }.run();
            let stop = stop.clone();
            links.spawn(async move { stop.run_until_cancelled(renewing).await.unwrap_or_default() });
        }
        // The driver outlives the gRPC services, so open calls are answered before it stops.
        let driver_stop = CancellationToken::new();
        let _driver_stopped_with_me = driver_stop.clone().drop_guard();
        let mut driver = spawn_driver(id, self.driver, driver_stop.clone())?;
        let mut server = tokio::spawn(server);
        let ended = tokio::select! {
            ended = &mut driver => ended,
            served = &mut server => {
                stop.cancel();
                driver_stop.cancel();
                let ended = flatten(id, driver.await);
                while links.join_next().await.is_some() {}
                return served.unwrap_or(Ok(())).map_err(Error::from).and(ended);
            }
        };
        stop.cancel();
        let _ = tokio::time::timeout(STOP_TIMEOUT, server).await;
        while links.join_next().await.is_some() {}
        flatten(id, ended)
    }

    fn server(
        &self,
        listener: TcpListener,
        stop: CancellationToken,
    ) -> impl Future<Output = Result<(), tonic::transport::Error>> + Send + use<> {
        let (gateway, leader) = (self.gateway.clone(), self.leader.clone());
        let headers = Headers { member: self.config.id, cluster: self.cluster.clone(), gateway: gateway.clone() };
        let kv = KvService { gateway: gateway.clone(), headers: headers.clone() };
        // Streams do not end by themselves, so the services close theirs when the member stops.
        let hub = Arc::clone(&self.kv);
        let watch = WatchService { gateway: gateway.clone(), hub, headers: headers.clone(), stop: stop.clone() };
        let lease = LeaseService {
            gateway: gateway.clone(),
            leader: leader.clone(),
            headers: headers.clone(),
            stop: stop.clone(),
        };
        let cluster = ClusterService {
            gateway: gateway.clone(),
            headers,
            peers: Arc::clone(&self.peers),
            leader: leader.clone(),
        };
        let upgrader = Upgrader {
            me: self.config.id,
            supported: self.config.supported_version,
            gateway: gateway.clone(),
            peers: Arc::clone(&self.peers),
            announcements: Announcements::default(),
            started: std::time::Instant::now(),
        };
        let upgrade =
            UpgradeService { upgrader: upgrader.clone(), addresses: self.addresses.clone(), stop: stop.clone() };
        let disk_space = DiskSpace::new(self.config.id, &self.config.dir);
        let meta = Arc::new(MetaService {
            upgrader,
            disk_space: disk_space.clone(),
            me: self.config.id,
            gateway: gateway.clone(),
            leader: leader.clone(),
            peers: Arc::clone(&self.peers),
            epochs: self.epochs.clone(),
            stop: stop.clone(),
        });
        crate::metrics::cluster::export(&meta);
        let raft = RaftService {
            disk_space,
            peers: Arc::clone(&self.peers),
            gateway,
            leader,
            driver: self.to_driver.clone(),
            supported: self.config.supported_version,
            stop: stop.clone(),
        };
        let security = SecurityService {
            meta: Arc::clone(&meta),
            access: self.access.clone(),
            reviewer: self.config.token_reviewer.clone(),
            enrolments: Semaphore::new(MAX_ENROLMENTS),
        };
        let incoming = self.access.incoming(listener);
        let router = Server::builder()
            .max_concurrent_streams(STREAMS)
            // Node recovery waits for the Announce streams of a lost node to end.
            .http2_keepalive_interval(Some(Duration::from_secs(10)))
            .http2_keepalive_timeout(Some(Duration::from_secs(5)))
            .layer(self.access.clone())
            .add_service(SecurityServer::new(security).max_decoding_message_size(MAX_SECURITY_REQUEST_BYTES))
            .add_service(RaftServer::new(raft).max_decoding_message_size(MAX_FRAME_BYTES))
            .add_service(MetaServer::from_arc(Arc::clone(&meta)).max_decoding_message_size(MAX_REQUEST_BYTES))
            .add_service(BackupsServer::from_arc(Arc::clone(&meta)).max_decoding_message_size(MAX_REQUEST_BYTES))
            .add_service(ExtensionsServer::from_arc(meta).max_decoding_message_size(MAX_REQUEST_BYTES))
            .add_service(UpgradeServer::new(upgrade))
            .add_service(ActivityService::server(self.gateway.clone(), stop.clone()))
            .add_service(KvServer::new(kv).max_decoding_message_size(MAX_REQUEST_BYTES))
            .add_service(WatchServer::new(watch))
            .add_service(LeaseServer::new(lease))
            .add_service(ClusterServer::new(cluster.clone()))
            .add_service(MaintenanceServer::new(cluster.clone()))
            .add_service(AuthServer::new(cluster));
        let ended = stop.clone();
        async move {
            let graceful = router.serve_with_incoming_shutdown(incoming, async move { stop.cancelled().await });
            // A client that does not take its answers is not waited for.
            let stop_timeout = async move {
                ended.cancelled().await;
                tokio::time::sleep(STOP_TIMEOUT / 2).await;
            };
            tokio::select! {
                served = graceful => served,
                () = stop_timeout => Ok(()),
            }
        }
    }
}

/// The result of the driver thread.
type Ended = Result<std::thread::Result<Result<(), NodeError>>, oneshot::error::RecvError>;

/// The driver has a thread of its own: its syncs of the disk must not hold up the network, nor the other way round.
fn spawn_driver(
    id: u64,
    driver: Driver<Hubs>,
    stop: CancellationToken,
) -> Result<oneshot::Receiver<std::thread::Result<Result<(), NodeError>>>, Error> {
    let (done, ended) = oneshot::channel();
    let cannot = |e: std::io::Error| Error::Driver { id, what: format!("cannot be started: {e}") };
    let work = move || {
        // raft-rs panics on a violated invariant. The member then exits with an error message.
        let run = std::panic::AssertUnwindSafe(|| driver.run(&stop));
        let _ = done.send(std::panic::catch_unwind(run));
    };
    std::thread::Builder::new().name("meta-driver".to_owned()).spawn(work).map_err(cannot)?;
    Ok(ended)
}

fn flatten(id: u64, ended: Ended) -> Result<(), Error> {
    match ended {
        Ok(Ok(result)) => result.map_err(|cause| Error::Node { id, cause }),
        Ok(Err(panic)) => {
            let words = panic.downcast_ref::<String>().map(String::as_str);
            let words = words.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
            Err(Error::Driver { id, what: format!("panicked: {words}") })
        }
        Err(_) => Err(Error::Driver { id, what: "ended without a result".to_owned() }),
    }
}

/// Puts the cluster's id into the MEMBER file and into hellos as soon as it is known.
async fn remember_cluster(
    mut cluster: watch::Receiver<Uuid>,
    peers: Arc<Peers>,
    gateway: Gateway,
    stop: CancellationToken,
) {
    let named = async {
        let Ok(name) = cluster.wait_for(|name| !name.is_nil()).await.map(|name| *name) else { return };
        if gateway.update_member(move |file| file.cluster = name).await.is_ok() {
            peers.set_cluster_id(name);
        }
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = named => {}
    }
}

/// Saves the members' addresses in the MEMBER file, so that they can be found after the initial members are gone.
async fn remember_addresses(
    mut addresses: watch::Receiver<BTreeMap<u64, String>>,
    gateway: Gateway,
    stop: CancellationToken,
) {
    let follow = async {
        while addresses.changed().await.is_ok() {
            let known = addresses.borrow_and_update().clone();
            let _ = gateway.update_member(move |file| file.addresses = known).await;
        }
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = follow => {}
    }
}
