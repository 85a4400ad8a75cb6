//! OSD startup: open or format the device, register with the metadata service, persist the new incarnation before using it,
//! then run the event loop until it ends.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_disk::{BufferPool, Disk, FileDisk, OpenOptions};
use cairn_identity::Credentials;
use cairn_meta_client::{MapWatch, MetaClient, MetaError};
use cairn_osd_core::OsdCore;
use cairn_proto::convert::{uuid_from, uuid_to};
use cairn_proto::meta;
use cairn_rpc::{Address, AddressError, Local};
use cairn_store::{FormatOptions, Identity, Opened};
use cairn_types::map::Location;
use cairn_types::security::SecurityMode;
use cairn_types::{Epoch, Incarnation, OsdId, SnapId, VolumeId};
use mio::{Poll, Token, Waker};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use uuid::Uuid;

use crate::control::{Control, ControlEvent, Inbox, MAX_CONTROL_REQUESTS};
use crate::convert::{core_pgs, stored_epoch};
use crate::disk_io::DiskIo;
use crate::faults::inject;
use crate::monitor::{Monitor, raise_start_error};
use crate::net::Network;
use crate::shard::{Ended, Shard, now};
use crate::socket::Listener;

/// Settings for starting an OSD.
#[derive(Clone, Debug)]
pub struct Config {
    /// A block device, or a file.
    pub device: PathBuf,
    /// Size in bytes, if the file has to be created.
    pub size: Option<u64>,
    /// The device is known to have been formatted. If it is blank, it is the wrong device and is left untouched.
    pub formatted: bool,
    /// The metadata members, host:port.
    pub meta: Vec<String>,
    /// Listen addresses, unix:/path or tcp:address:port, in order of preference.
    pub listen: Vec<String>,
    /// The OSD's position in the failure domain hierarchy.
    pub location: Location,
    /// ssd, hdd, nvme, ...
    pub device_class: String,
    /// Allow an address that is not loopback, although the credentials do not enforce TLS.
    pub insecure_listen: bool,
    /// Tests only: a file of disk faults to inject (see [`cairn_disk::FaultyDisk`]).
    pub disk_faults: Option<PathBuf>,
}

impl Config {
    /// The first listen address as the cluster map spells it. The metadata service matches announcements to OSDs by it.
    #[must_use]
    pub fn map_address(&self) -> Option<String> {
        self.listen.first()?.parse::<Address>().ok().map(|address| address.to_string())
    }
}

/// Why an OSD failed to start, or stopped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A listen address is invalid.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// A listen address is reachable from other machines, and `--insecure-listen` was not given.
    #[error(
        "{0} can be reached from other machines, and TLS is not enforced; pass --credentials of a cluster that \
         enforces it, use a loopback address or a unix socket, or allow it with --insecure-listen"
    )]
    Exposed(Address),
    /// The credential directory cannot be used.
    #[error(transparent)]
    Credentials(#[from] cairn_identity::IdentityError),
    /// No listen address was given.
    #[error("the OSD has no listen address; pass --listen unix:/path or tcp:address:port")]
    NoAddress,
    /// Binding a listen address failed.
    #[error("cannot listen on {0}: {1}")]
    Listen(Address, std::io::Error),
    /// The device cannot be opened.
    #[error("cannot open the device: {0}")]
    Disk(#[from] cairn_disk::Error),
    /// A device that was formatted as an OSD is now blank.
    #[error(
        "{0} was formatted as an OSD but is blank now; check that it is the right disk and that its filesystem is \
         mounted; nothing was written to it"
    )]
    Blank(PathBuf),
    /// The device cannot be used.
    #[error("cannot use the device: {0}")]
    Store(#[from] cairn_store::Error),
    /// The device holds a record in a format that this build does not read.
    #[error("cannot use {0}: {1}")]
    Format(PathBuf, cairn_types::UnsupportedFormat),
    /// The metadata service refused.
    #[error("cannot register with the metadata service: {0}")]
    Meta(#[from] MetaError),
    /// The metadata service's reply is malformed.
    #[error("the metadata service sent an unreadable answer: {0}")]
    Unreadable(String),
    /// Creating a thread, poll or waker failed.
    #[error("cannot start the event loop: {0}")]
    Loop(std::io::Error),
    /// The running OSD stopped on an error.
    #[error("{0}")]
    Ended(String),
}

/// Serves until `shutdown` or a fatal error, with the credentials of this process.
///
/// # Errors
/// See [`Error`]. Restarting after an error is safe, because all state is reloaded from the disk.
pub async fn run(config: Config, shutdown: CancellationToken) -> Result<(), Error> {
    run_with_credentials(config, cairn_identity::installed(), shutdown).await
}

/// Like [`run`], with other credentials. `None` means plaintext.
///
/// # Errors
/// As [`run`].
pub async fn run_with_credentials(
    config: Config,
    credentials: Option<Arc<Credentials>>,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    become_io_flusher();
    loop {
        let result = run_once(config.clone(), credentials.clone(), shutdown.clone()).await;
        let Err(Error::Store(cairn_store::Error::Disk(error))) = &result else { return result };
        // Health shows a condition only while its process runs.
        let osd = registered_id(&config).await;
        let waits_for_space = error.is_no_space();
        if waits_for_space && osd.is_none() {
            return result;
        }
        tracing::error!(device = %config.device.display(), %error, "cannot start the OSD");
        raise_start_error(osd, &config.device, error);
        let pause = if waits_for_space { NO_SPACE_RETRY } else { DISK_ERROR_DELAY };
        let stopped = tokio::time::timeout(pause, shutdown.cancelled()).await.is_ok();
        if stopped || !waits_for_space {
            return result;
        }
    }
}

/// A volume attached on this host writes its dirty pages through this OSD. Without the flag, an allocation here can wait
/// for that writeback, and so for itself. The flag is per thread; threads that start later inherit it.
fn become_io_flusher() {
    if let Err(error) = rustix::process::configure_io_flusher_behavior(true) {
        tracing::warn!(
            %error,
            "cannot become an I/O flusher (needs CAP_SYS_RESOURCE); memory pressure may stall volumes on this host"
        );
    }
}

/// The OSD's number, if it has one and its superblock can be read.
async fn registered_id(config: &Config) -> Option<OsdId> {
    let options = OpenOptions { path: config.device.clone(), create_len: None, read_only: true };
    let read = move || cairn_store::read_superblock(&FileDisk::open(&options).ok()?).ok()??.identity.osd;
    tokio::task::spawn_blocking(read).await.ok()?
}

async fn run_once(
    mut config: Config,
    credentials: Option<Arc<Credentials>>,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let identity = credentials.as_ref().map(|credentials| credentials.current()).transpose()?.flatten();
    let addresses =
        addresses(&config, identity.is_some_and(|identity| identity.policy.mode == SecurityMode::Enforced))?;
    // Normalize the addresses for the map.
    config.listen = addresses.iter().map(Address::to_string).collect();
    let (disk, opened) = open(&config).await?;
    for (id, pg) in &opened.pgs {
        cairn_osd_core::check_record_versions(*id, &pg.attributes)
            .map_err(|error| Error::Format(config.device.clone(), error))?;
    }
    let (disk, _faults) = match config.disk_faults.clone() {
        Some(file) => {
            let (disk, guard) = inject(disk, file);
            (disk, Some(guard))
        }
        None => (disk, None),
    };
    // Listen before registering. Peers dial a new incarnation at once, and would otherwise be refused.
    let listeners = listen(addresses)?;
    let client = MetaClient::with_credentials(&config.meta, credentials)?;
    let registered = tokio::select! {
        registered = register(&config, &client, disk.as_ref(), opened) => registered?,
        () = shutdown.cancelled() => return Ok(()),
    };
    let maps = client.watch_map();
    serve(registered, config, disk, listeners, client, maps, shutdown).await
}

/// An OSD that is registered with the metadata service.
struct Registered {
    opened: Opened,
    osd: OsdId,
    incarnation: Incarnation,
    cluster: Uuid,
    epoch: Epoch,
}

fn addresses(config: &Config, enforces_tls: bool) -> Result<Vec<Address>, Error> {
    let addresses: Vec<Address> = config.listen.iter().map(|text| text.parse()).collect::<Result<_, _>>()?;
    if addresses.is_empty() {
        return Err(Error::NoAddress);
    }
    if let Some(exposed) = addresses.iter().find(|address| !address.is_local() && !enforces_tls) {
        if !config.insecure_listen {
            return Err(Error::Exposed(exposed.clone()));
        }
        tracing::warn!(address = %exposed, "insecure listener: until TLS is enforced, other hosts can access every volume");
    }
    Ok(addresses)
}

fn listen(addresses: Vec<Address>) -> Result<Vec<Listener>, Error> {
    let bind = |address| Listener::bind(&address).map_err(|error| Error::Listen(address, error));
    addresses.into_iter().map(bind).collect()
}

async fn open(config: &Config) -> Result<(Arc<dyn Disk>, Opened), Error> {
    let options = OpenOptions { path: config.device.clone(), create_len: config.size, read_only: false };
    let formatted = config.formatted;
    let work = move || -> Result<(Arc<dyn Disk>, Opened), Error> {
        let disk: Arc<dyn Disk> = Arc::new(open_when_free(&options)?);
        let opened = match cairn_store::open(disk.as_ref(), cairn_store::Config::default()) {
            Err(cairn_store::Error::NotFormatted) if formatted => return Err(Error::Blank(options.path)),
            Err(cairn_store::Error::NotFormatted) => {
                tracing::info!(device = %options.path.display(), "formatting the OSD device");
                let format = FormatOptions { osd_uuid: Uuid::new_v4(), ring_len: None, force: false };
                cairn_store::format(disk.as_ref(), &format)?;
                cairn_store::open(disk.as_ref(), cairn_store::Config::default())?
            }
            other => other?,
        };
        Ok((disk, opened))
    };
    tokio::task::spawn_blocking(work).await.map_err(|error| Error::Ended(error.to_string()))?
}

/// Opens the disk, retrying while it is busy: the kernel holds it for a killed process until that process's I/O completes.
fn open_when_free(options: &OpenOptions) -> Result<FileDisk, cairn_disk::Error> {
    for _ in 0..40 {
        match FileDisk::open(options) {
            Err(cairn_disk::Error::Busy { .. }) => std::thread::sleep(Duration::from_millis(50)),
            opened => return opened,
        }
    }
    FileDisk::open(options)
}

/// Registers a new incarnation and writes it to the disk before it is used (I16).
async fn register(
    config: &Config,
    client: &MetaClient,
    disk: &dyn Disk,
    mut opened: Opened,
) -> Result<Registered, Error> {
    let identity = *opened.store.identity();
    let known = identity.osd.is_some();
    let layers = in_parts(&opened.layers);
    let request = meta::RegisterOsdRequest {
        mutation: None,
        uuid: uuid_to(identity.osd_uuid),
        cluster: if known { uuid_to(identity.cluster) } else { bytes::Bytes::new() },
        id: identity.osd.map(|osd| osd.0),
        last_incarnation: identity.incarnation.0,
        addresses: config.listen.clone(),
        location: Some((&config.location).into()),
        device_class: config.device_class.clone(),
        capacity: opened.store.usage().capacity,
        protocol: u32::from(cairn_wire::PROTOCOL.max),
        memories: memories(&opened),
        more_layers: !layers.is_empty(),
        ..meta::RegisterOsdRequest::default()
    };
    let mut refused_at = None;
    let reply = loop {
        match register_with_layers(client, request.clone(), layers.clone()).await {
            // If a registration was applied but its reply lost, only an incarnation number is wasted.
            Err(error) if is_temporary(&error) => tracing::warn!(%error, "waiting for the metadata service"),
            Err(error)
                if error.code() == Code::Unauthenticated
                    && refused_at.get_or_insert_with(Instant::now).elapsed() < RENEWAL_TIMEOUT =>
            {
                tracing::warn!(%error, "waiting for a valid TLS certificate");
                tokio::time::sleep(RENEWAL_RETRY).await;
            }
            reply => break reply?,
        }
        tokio::time::sleep(REGISTER_RETRY).await;
    };
    let cluster =
        uuid_from("the cluster's uuid", &reply.cluster).map_err(|error| Error::Unreadable(error.to_string()))?;
    let (osd, incarnation) = (OsdId(reply.id), Incarnation(reply.incarnation));
    let identity = Identity { cluster, osd_uuid: identity.osd_uuid, osd: Some(osd), incarnation };
    cairn_store::write_identity(disk, &mut opened.store, identity)?;
    tracing::info!(%osd, %incarnation, replayed_log_records = opened.replayed, "OSD registered with the metadata service");
    Ok(Registered { opened, osd, incarnation, cluster, epoch: Epoch(reply.epoch) })
}

/// No member answers, its name does not resolve, or there is no leader. A refusal of this OSD ends the start instead.
fn is_temporary(error: &MetaError) -> bool {
    [Code::Unavailable, Code::DeadlineExceeded, Code::Aborted].contains(&error.code())
}

/// Registers. If the metadata service may not know all snapshot layers on the disk, it asks for them first, and the
/// registration completes with the last batch.
async fn register_with_layers(
    client: &MetaClient,
    request: meta::RegisterOsdRequest,
    layers: Vec<Vec<meta::HeldLayers>>,
) -> Result<meta::RegisterOsdReply, MetaError> {
    let mut reply = client.register_osd(request.clone()).await?;
    if !reply.name_layers {
        return Ok(reply);
    }
    let parts = layers.len();
    tracing::info!(batches = parts, "reporting snapshot layers on the disk that the metadata service may not know");
    for (layers, named) in layers.into_iter().zip(1..) {
        let more_layers = named < parts;
        reply = client.register_osd(meta::RegisterOsdRequest { layers, more_layers, ..request.clone() }).await?;
    }
    Ok(reply)
}

/// Splits the layers into batches that each fit in one metadata command.
fn in_parts(layers: &BTreeSet<(VolumeId, SnapId)>) -> Vec<Vec<meta::HeldLayers>> {
    let all: Vec<(VolumeId, SnapId)> = layers.iter().copied().collect();
    let of_volume = |held: &[(VolumeId, SnapId)]| meta::HeldLayers {
        volume: held[0].0.0,
        snapshots: held.iter().map(|(_, snapshot)| snapshot.0).collect(),
    };
    let part = |part: &[(VolumeId, SnapId)]| part.chunk_by(|one, next| one.0 == next.0).map(of_volume).collect();
    all.chunks(MAX_LAYERS_PER_REQUEST).map(part).collect()
}

/// The newest configuration of each PG that the disk has seen.
fn memories(opened: &Opened) -> Vec<meta::PgMemory> {
    let memory = |(id, pg): (&cairn_types::PgId, &cairn_store::LoadedPg)| {
        let known = cairn_osd_core::remembered(&pg.attributes)?;
        let isr = known.isr.iter().map(|osd| osd.0).collect();
        Some(meta::PgMemory { pg: Some((*id).into()), c: known.c.0, isr, born: known.born.map(Into::into) })
    };
    opened.pgs.iter().filter_map(memory).collect()
}

async fn serve(
    registered: Registered,
    Config { device, location, .. }: Config,
    disk: Arc<dyn Disk>,
    listeners: Vec<Listener>,
    client: MetaClient,
    maps: MapWatch,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let Registered { opened, osd, incarnation, cluster, epoch } = registered;
    let poll = Poll::new().map_err(Error::Loop)?;
    let waker = Arc::new(Waker::new(poll.registry(), Token(0)).map_err(Error::Loop)?);
    let inbox = Arc::new(Inbox::new(Arc::clone(&waker)));
    let local = Local { cluster, osd, incarnation, shards: 1, epoch, features: 0 };
    let registry = poll.registry().try_clone().map_err(Error::Loop)?;
    let network = Network::new(registry, listeners, local, client.credentials()).map_err(Error::Loop)?;
    let disk_io =
        DiskIo::start(Arc::clone(&disk), BufferPool::shared().clone(), waker, poll.registry()).map_err(Error::Loop)?;

    let core_config = cairn_osd_core::Config::new(osd, incarnation, epoch);
    let seen = stored_epoch(&opened.store);
    // The seed only staggers heartbeats, so the OSD id and incarnation are random enough.
    let seed = u64::from(osd.0) << 32 | incarnation.0;
    let (core, damaged) = OsdCore::load(core_config, seed, now(), seen, core_pgs(opened.pgs));
    for (pg, error) in damaged {
        tracing::error!(%pg, %error, "invalid PG records on disk; the PG will be backfilled");
    }
    for (object, offset) in opened.lost {
        tracing::error!(%object, offset, "corrupt block in the write-ahead log; it will be repaired from a peer");
    }
    let (ask, control_requests) = mpsc::channel(MAX_CONTROL_REQUESTS);
    let control = Control { client: client.clone(), osd, incarnation, inbox: Arc::clone(&inbox) };
    let control = tokio::spawn(control.run(control_requests, maps.clone()));
    let stop = tokio::spawn({
        let (inbox, shutdown) = (Arc::clone(&inbox), shutdown);
        async move {
            shutdown.cancelled().await;
            inbox.put(ControlEvent::Shutdown);
        }
    });
    let shard = Shard::new(osd, poll, network, opened.store, core, disk_io, Arc::clone(&inbox), ask);
    let counters = shard.counters();
    cairn_meta_client::offer_activity(move || counters.report(osd, &location.host));
    let monitor = Monitor { osd, incarnation, device, disk, state: shard.disk_state(), maps, client, inbox };
    let monitor = tokio::spawn(monitor.run());
    let (done, ended) = tokio::sync::oneshot::channel();
    let thread = std::thread::Builder::new().name("shard-0".into()).spawn(move || {
        // The receiver is gone if the whole process is exiting.
        let _ = done.send(shard.run());
    });
    let thread = thread.map_err(Error::Loop)?;
    let ended = ended.await;
    stop.abort();
    control.abort();
    monitor.abort();
    // The monitor holds the disk, and with it the lock.
    let _ = monitor.await;
    if thread.join().is_err() {
        return Err(Error::Ended("the event loop panicked; see the log".into()));
    }
    match ended {
        Ok(Ended::Shutdown) => Ok(()),
        Ok(Ended::Failed(why)) => Err(Error::Ended(why)),
        Err(_) => Err(Error::Ended("the event loop panicked; see the log".into())),
    }
}

/// Pause between registrations, each of which retries for 10 s.
const REGISTER_RETRY: Duration = Duration::from_millis(200);
/// How long an OSD whose certificate is refused waits for its renewal or enrolment, which runs beside it.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(60);
/// Additional pause between registrations meanwhile.
const RENEWAL_RETRY: Duration = Duration::from_secs(1);
/// Pause between starts while the filesystem has no space for the superblock.
const NO_SPACE_RETRY: Duration = Duration::from_secs(2);
/// How long an OSD whose disk fails at start stays alive to report that.
const DISK_ERROR_DELAY: Duration = Duration::from_secs(10);

/// Maximum number of snapshot layers in one registration request.
const MAX_LAYERS_PER_REQUEST: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exposed_address_needs_enforced_tls_or_the_flag() {
        let config = |insecure_listen| Config {
            device: PathBuf::new(),
            size: None,
            formatted: false,
            meta: Vec::new(),
            listen: vec!["tcp:192.0.2.1:7410".into()],
            location: Location { zone: "z".into(), rack: "r".into(), host: "h".into() },
            device_class: "ssd".into(),
            insecure_listen,
            disk_faults: None,
        };
        assert!(matches!(addresses(&config(false), false), Err(Error::Exposed(_))));
        assert!(addresses(&config(false), true).is_ok() && addresses(&config(true), false).is_ok());
    }

    #[test]
    fn layers_are_named_in_parts_and_none_is_left_out() {
        let held: BTreeSet<_> = (1..=3).flat_map(|v| (1..=3000).map(move |s| (VolumeId(v), SnapId(s * v)))).collect();
        let parts = in_parts(&held);
        let count = |part: &Vec<meta::HeldLayers>| part.iter().map(|held| held.snapshots.len()).sum::<usize>();
        assert_eq!(parts.iter().map(count).collect::<Vec<_>>(), [4096, 4096, 9000 - 2 * 4096]);
        let pairs = |held: &meta::HeldLayers| {
            let volume = VolumeId(held.volume);
            held.snapshots.iter().map(move |snapshot| (volume, SnapId(*snapshot))).collect::<Vec<_>>()
        };
        assert_eq!(parts.iter().flatten().flat_map(pairs).collect::<BTreeSet<_>>(), held);
        assert!(in_parts(&BTreeSet::new()).is_empty(), "a disk without any is registered at once");
    }
}
