//! Volumes of the cluster: attached through the metadata service, read and written through the client.

use std::net::IpAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use cairn_client::{
    AttachError, Backing, Claim, DataKey, Holding, Keyring, Keys, Options, SnapshotGate, Stall, Volume, VolumeError,
};
use cairn_meta_client::{MapWatch, MetaClient, MetaError};
use cairn_proto::meta;
use cairn_types::map::Location;
use cairn_types::{BLOCK_SIZE, Feature, Generation, NodeName, SnapId, VolumeId};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, MutexGuard, RwLock, mpsc};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use crate::backup_reader::BackupReader;
use crate::device::{BlockDevice, IoError};
use crate::labels::VolumeLabels;
use crate::lanes::{Lane, Lanes};
use crate::meter::{Meter, Op, Reading};
use crate::pacing::{self, Paced};
use crate::source::{AttachRequest, AttachedDevice, Attachment, SourceError, VolumeSource};
use crate::{Config, addresses};

/// How long a pool move waits for the volume's in-flight requests. New requests wait meanwhile.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a failed request is remembered for `cairn health`.
const ERROR_RETENTION: Duration = Duration::from_secs(60);

/// The cluster behind a metadata client.
pub struct Cluster {
    node: NodeName,
    location: Location,
    /// The node's addresses for network fencing. If empty, its source addresses towards the members are used.
    addresses: Vec<IpAddr>,
    members: Vec<String>,
    meta: MetaClient,
    maps: MapWatch,
    lanes: Lanes,
    /// The cluster that answered first.
    id: OnceLock<String>,
    /// The id of another cluster that has answered at the same addresses since.
    replaced_by: OnceLock<String>,
    shutdown: CancellationToken,
}

impl Cluster {
    /// Follows the map from here on. Must be called within a runtime.
    pub(crate) fn new(config: &Config, meta: MetaClient, lanes: Lanes, shutdown: CancellationToken) -> Self {
        let Config { node, location, addresses, meta: members, .. } = config.clone();
        let maps = meta.watch_map();
        Self {
            node,
            location,
            addresses,
            members,
            meta,
            maps,
            lanes,
            id: OnceLock::new(),
            replaced_by: OnceLock::new(),
            shutdown,
        }
    }

    /// The cluster that has replaced the one at which the daemon registered, if that has stopped the daemon.
    pub(crate) fn replaced_by(&self) -> Option<String> {
        self.replaced_by.get().cloned()
    }

    /// Volume numbers, generations and epochs mean nothing to another cluster. If the members were reinstalled, the daemon
    /// stops: its successor follows the new map, registers, and fails the devices of the old cluster.
    async fn check_cluster(&self, service: &MetaClient) -> Result<(), SourceError> {
        let found = service.status(meta::StatusRequest::default()).await?.cluster_id;
        if found.is_empty() {
            return Err(SourceError::Unreachable("the metadata members have not formed a cluster yet".into()));
        }
        if *self.id.get_or_init(|| found.clone()) == found {
            return Ok(());
        }
        self.replaced_by.get_or_init(|| found);
        self.shutdown.cancel();
        Err(SourceError::Unreachable("the cluster was replaced, and the attach daemon is restarting; try again".into()))
    }

    async fn addresses(&self) -> Result<Vec<IpAddr>, SourceError> {
        if !self.addresses.is_empty() {
            return Ok(self.addresses.clone());
        }
        match addresses::source_addresses(&self.members).await {
            none if none.is_empty() => {
                let members = self.members.join(", ");
                Err(SourceError::Unreachable(format!("there is no route to any of the metadata members {members}")))
            }
            found => Ok(found),
        }
    }

    fn holds(&self, volume: &meta::Volume) -> bool {
        volume.attachments.iter().any(|attachment| attachment.node == self.node.0)
    }
}

#[async_trait]
impl VolumeSource for Cluster {
    async fn register_node(&self) -> Result<(), SourceError> {
        self.check_cluster(&self.meta).await?;
        let location = Some((&self.location).into());
        let (name, max_volumes) = (self.node.0.clone(), crate::daemon::MAX_EXPORTS as u32);
        let known_by = self.addresses().await?;
        let addresses = known_by.iter().map(ToString::to_string).collect();
        let request = meta::RegisterNodeRequest { mutation: None, name, location, max_volumes, addresses };
        self.meta.register_node(request).await?;
        addresses::set_registered(&known_by);
        Ok(())
    }

    fn cluster_id(&self) -> Option<String> {
        self.id.get().cloned()
    }

    async fn attach(&self, request: &AttachRequest) -> Result<Attachment, SourceError> {
        let service = self.meta.with_request_id(&request.request_id);
        self.check_cluster(&service).await?;
        let volume = service.volume(request.volume).await?;
        if request.continues.is_some() && !self.holds(&volume) {
            return Err(SourceError::Ended { volume: request.volume });
        }
        // Before the attach, which would fence the volume's present user.
        Keys::of_volume(&volume, &request.keyring)?;
        let (node, mode, steal) = (self.node.0.clone(), request.mode, request.steal);
        let claim = Claim { volume: request.volume, node, mode, steal, replaces: request.continues, restores: None };
        let (holding, volume) = match volume.backup_source {
            Some(_) => Holding::attach_restoring(&service, &claim).await?,
            None => Holding::attach_volume(&service, &claim).await?,
        };
        tracing::info!(
            volume = %request.volume, attachment_generation = %holding.generation,
            io_session_id = %holding.session, map_epoch = %holding.epoch,
            "volume attached"
        );
        let generation = holding.generation;
        let keys = match Keys::of_volume(&volume, &request.keyring) {
            Ok(keys) => keys,
            // It was re-encrypted since the check above.
            Err(missing) => {
                service.end_session(request.volume, generation).await?;
                return Err(missing.into());
            }
        };
        let reader = |source| Arc::new(BackupReader::new(self.meta.clone(), request.volume, generation, source)) as _;
        let backing = volume.backup_source.clone().map(reader);
        let device = ClusterDevice::open(
            request.volume,
            Opening { holding, keys, keyring: request.keyring.clone(), backing },
            self.maps.clone(),
            self.meta.clone(),
            self.lanes.least_loaded(),
        );
        let (sector_size, labels) = (volume.sector_bytes(), VolumeLabels::from(&volume));
        Ok(Attachment { sector_size, labels, generation, device: Arc::new(device) })
    }

    async fn labels(&self, volume: VolumeId) -> Result<Option<VolumeLabels>, SourceError> {
        Ok(Some(VolumeLabels::from(&self.meta.volume(volume).await?)))
    }

    async fn holds(&self, volume: VolumeId, generation: Generation, request_id: &str) -> Result<bool, SourceError> {
        let service = self.meta.with_request_id(request_id);
        self.check_cluster(&service).await?;
        let attachments = service.volume(volume).await?.attachments;
        Ok(attachments.iter().any(|attachment| attachment.generation == generation.0 && attachment.node == self.node.0))
    }

    async fn detach(&self, volume: VolumeId, generation: Generation, request_id: &str) -> Result<(), SourceError> {
        // A record of release 0.1.0 names no cluster, so its generation may be that of another node's attachment.
        match VolumeSource::holds(self, volume, generation, request_id).await {
            Ok(true) => {}
            Ok(false) | Err(SourceError::Refused { code: Code::NotFound, .. }) => return Ok(()),
            Err(error) => return Err(error),
        }
        match self.meta.with_request_id(request_id).end_session(volume, generation).await {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(()),
        }
    }
}

struct ClusterDevice {
    /// The id by which the volume was requested.
    id: VolumeId,
    /// The exported size in bytes.
    size: AtomicU64,
    /// Each request holds the read lock until it completes. The write lock is taken to replace the session.
    session: Arc<RwLock<Session>>,
    /// Held while data is copied from the parents and they are released. The parents must not change meanwhile.
    copying: Mutex<()>,
    /// Callers that wait for `copying`.
    copy_waiters: AtomicUsize,
    parents: AtomicUsize,
    /// The backup that the volume is being restored from.
    backing: std::sync::Mutex<Option<Arc<dyn Backing>>>,
    gate_sender: mpsc::UnboundedSender<SnapshotGate>,
    gates: std::sync::Mutex<Option<mpsc::UnboundedReceiver<SnapshotGate>>>,
    /// The last failed request: when, why, and its bytes.
    last_error: std::sync::Mutex<Option<(Instant, IoError, Range<u64>)>>,
    meter: Meter,
    maps: MapWatch,
    meta: MetaClient,
    lane: Arc<Lane>,
}

struct Session {
    holding: Holding,
    /// For the session that follows a pool move or a rekey.
    keyring: Keyring,
    volume: Volume,
    /// The throttled time of the sessions that this one has replaced.
    throttled_before: Duration,
}

/// What a session is opened with. `keys` are those of `keyring` that belong to `holding`.
struct Opening {
    holding: Holding,
    keys: Keys,
    keyring: Keyring,
    backing: Option<Arc<dyn Backing>>,
}

impl Session {
    fn open(
        Opening { holding, keys, keyring, backing }: Opening,
        maps: &MapWatch,
        meta: &MetaClient,
        lane: &Lane,
        gates: &mpsc::UnboundedSender<SnapshotGate>,
    ) -> Self {
        let _within = lane.runtime.enter();
        // An I/O error would cost the filesystem its mount. Requests that wait are served by a successor of the right build.
        let (volume, gate) =
            Volume::open_with_backing(&holding, &keys, backing, maps.clone(), meta.clone(), Options::default());
        // A gate that is dropped holds no snapshot back.
        drop(gates.send(gate));
        Self { holding, keyring, volume, throttled_before: Duration::ZERO }
    }

    fn throttled(&self) -> Duration {
        self.throttled_before + self.volume.throttled()
    }
}

#[async_trait]
impl BlockDevice for ClusterDevice {
    fn size(&self) -> u64 {
        self.size.load(Ordering::Relaxed)
    }

    fn runtime(&self) -> Handle {
        self.lane.runtime.clone()
    }

    async fn read(&self, offset: u64, len: u32) -> Result<Bytes, IoError> {
        let (request, len) = (self.meter.begin(), u64::from(len));
        let result = self.session.read().await.volume.read_at(offset, len).await;
        request.end(Op::Read, len, result.is_ok());
        result.map_err(|error| self.failed(error, offset, len))
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<(), IoError> {
        let (request, len) = (self.meter.begin(), data.len() as u64);
        let result = self.session.read().await.volume.write_at(offset, data).await;
        request.end(Op::Write, len, result.is_ok());
        self.written(result, offset, len)
    }

    async fn zero(&self, offset: u64, len: u64, unmap: bool) -> Result<(), IoError> {
        let request = self.meter.begin();
        let result = self.session.read().await.volume.zero_at(offset, len, unmap).await;
        request.end(Op::Discard, len, result.is_ok());
        self.written(result, offset, len)
    }

    async fn allocated(&self, first: u64, count: u32) -> Result<Vec<bool>, IoError> {
        let [offset, len] = [first, u64::from(count)].map(|blocks| blocks * u64::from(BLOCK_SIZE));
        let session = self.session.read().await;
        let states = session.volume.status_at(offset, len, SnapId(0), true).await.map_err(io_error)?;
        Ok(states.iter().map(|state| *state == cairn_client::DATA).collect())
    }

    async fn flush(&self) -> Result<(), IoError> {
        let session = self.session.read().await;
        session.volume.flush().await.map_err(io_error)
    }
}

#[async_trait]
impl AttachedDevice for ClusterDevice {
    async fn refresh(&self, request_id: &str) -> Result<u64, SourceError> {
        let size = self.meta.with_request_id(request_id).volume(self.id).await?.size;
        let session = self.session.read().await;
        // A closed session cannot be resized; its export reports that state.
        let _ = session.volume.grow_to(size).await;
        self.size.store(session.volume.size(), Ordering::Relaxed);
        Ok(self.size())
    }

    async fn flatten(&self, request_id: &str, progress: &mut (dyn FnMut(u64) + Send)) -> Result<(), SourceError> {
        let _alone = self.lock_copying().await;
        self.copy_up(request_id, false, progress).await
    }

    fn parents(&self) -> usize {
        self.parents.load(Ordering::Relaxed)
    }

    async fn flatten_slowly(&self, request_id: &str) -> Result<(), SourceError> {
        let _alone = self.copying.lock().await;
        let no_space = |message| Err(SourceError::Refused { code: Code::ResourceExhausted, message });
        if let Some(reason) = pacing::lacks_space(&self.meta).await {
            return no_space(reason);
        }
        let mut progress = |_| {};
        tokio::select! {
            copied = self.copy_up(request_id, true, &mut progress) => copied,
            reason = pacing::until_no_space(&self.meta) => no_space(reason),
        }
    }

    fn take_snapshot_gates(&self) -> Option<mpsc::UnboundedReceiver<SnapshotGate>> {
        self.gates.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    fn is_fenced(&self) -> bool {
        // The session is locked while the next one replaces it.
        self.session.try_read().is_ok_and(|session| session.volume.failure() == Some(cairn_client::IoError::Fenced))
    }

    fn recent_error(&self) -> Option<IoError> {
        let (at, error, _) = self.last_error.lock().unwrap_or_else(PoisonError::into_inner).clone()?;
        (at.elapsed() < ERROR_RETENTION).then_some(error)
    }

    async fn stall(&self) -> Option<Stall> {
        let volume = self.session.try_read().ok()?.volume.clone();
        volume.stall().await
    }

    fn reading(&self) -> Reading {
        if let Ok(session) = self.session.try_read() {
            self.meter.set_throttled(session.throttled());
        }
        self.meter.read()
    }

    async fn move_to_pool(&self, request_id: &str) -> Result<bool, SourceError> {
        let known_as = self.session.read().await.holding.volume;
        if !is_moving(&self.maps, known_as) {
            return Ok(false);
        }
        let _alone = self.lock_copying().await;
        let volume = self.meta.with_request_id(request_id).volume(self.id).await?;
        if volume.moves_to.is_empty() {
            return Ok(false);
        }
        if volume.moves_to != volume.pool_name {
            // Report errors that are already known before any request has to wait.
            let by = Some(meta::VolumeRef { by: Some(meta::volume_ref::By::Id(self.id.0)) });
            let pool = volume.moves_to;
            let request = meta::MoveVolumeRequest { mutation: None, volume: by, pool, dry_run: true };
            self.meta.with_request_id(request_id).move_volume(request).await?;
            self.relocate(request_id, None).await?;
        }
        self.copy_up(request_id, false, &mut |_| {}).await?;
        Ok(true)
    }

    async fn restore(&self, request_id: &str) -> Result<bool, SourceError> {
        let Some(backing) = self.backing.lock().unwrap_or_else(PoisonError::into_inner).clone() else {
            return Ok(false);
        };
        let (volume, generation) = {
            let session = self.session.read().await;
            (session.volume.clone(), session.holding.generation)
        };
        let meta = self.meta.with_request_id(request_id);
        let copied = cairn_transfer::hydrate(&meta, (self.id, generation), &volume, &*backing).await;
        copied.map_err(|error| SourceError::Refused { code: Code::Aborted, message: error.to_string() })?;
        *self.backing.lock().unwrap_or_else(PoisonError::into_inner) = None;
        Ok(true)
    }

    async fn rekey(&self, key: DataKey, envelope: meta::KeyEnvelope, request_id: &str) -> Result<(), SourceError> {
        self.meta.with_request_id(request_id).require_feature(Feature::Encryption).await?;
        // Waiting could take hours, and the caller holds the volume's lock.
        let Ok(_alone) = self.copying.try_lock() else {
            let message =
                format!("{} is being flattened, moved or re-encrypted; try again when that has ended", self.id);
            return Err(SourceError::Refused { code: Code::FailedPrecondition, message });
        };
        self.relocate(request_id, Some((key, envelope))).await
    }

    async fn close(&self) {
        self.session.read().await.volume.close().await;
    }
}

/// Whether the node that has the volume attached exclusively must move it to another pool.
fn is_moving(maps: &MapWatch, volume: VolumeId) -> bool {
    maps.borrow().volumes.get(&volume).is_some_and(|fence| fence.moving)
}

impl ClusterDevice {
    fn open(id: VolumeId, opening: Opening, maps: MapWatch, meta: MetaClient, lane: Arc<Lane>) -> Self {
        let size = AtomicU64::new(opening.holding.size);
        let parents = AtomicUsize::new(opening.holding.parents.len());
        let backing = opening.backing.clone().into();
        let (gate_sender, gates) = mpsc::unbounded_channel();
        let session = Arc::new(RwLock::new(Session::open(opening, &maps, &meta, &lane, &gate_sender)));
        Self {
            id,
            size,
            session,
            copying: Mutex::new(()),
            copy_waiters: AtomicUsize::new(0),
            parents,
            backing,
            gate_sender,
            gates: Some(gates).into(),
            last_error: None.into(),
            meter: Meter::default(),
            maps,
            meta,
            lane,
        }
    }

    /// A slow flatten that holds the lock runs at full speed meanwhile.
    async fn lock_copying(&self) -> MutexGuard<'_, ()> {
        struct Waiting<'a>(&'a AtomicUsize);
        impl Drop for Waiting<'_> {
            fn drop(&mut self) {
                self.0.fetch_sub(1, Ordering::Relaxed);
            }
        }
        self.copy_waiters.fetch_add(1, Ordering::Relaxed);
        let _waiting = Waiting(&self.copy_waiters);
        self.copying.lock().await
    }

    /// Overwriting is how an unreadable range is repaired, so it ends the report of that range.
    fn written(&self, result: Result<(), VolumeError>, offset: u64, len: u64) -> Result<(), IoError> {
        result.map_err(|error| self.failed(error, offset, len))?;
        let mut last = self.last_error.lock().unwrap_or_else(PoisonError::into_inner);
        last.take_if(|(_, _, range)| range.start < offset.saturating_add(len) && offset < range.end);
        Ok(())
    }

    fn failed(&self, error: VolumeError, offset: u64, len: u64) -> IoError {
        let error = io_error(error);
        if matches!(error, IoError::Corrupt | IoError::Protocol) {
            *self.last_error.lock().unwrap_or_else(PoisonError::into_inner) =
                Some((Instant::now(), error, offset..offset.saturating_add(len)));
        }
        error
    }

    /// Copies all data that is read from parents into the volume, and releases the parents.
    async fn copy_up(
        &self,
        request_id: &str,
        slowly: bool,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<(), SourceError> {
        let stopped = |error: String| SourceError::Refused { code: Code::Aborted, message: error };
        let meta = self.meta.with_request_id(request_id);
        let (opened, generation) = {
            let session = self.session.read().await;
            (session.volume.clone(), session.holding.generation.0)
        };
        // The request names what it releases: it may arrive late, after the volume has moved and has other parents.
        let Some(nearest) = meta.volume(self.id).await?.parents.first().map(|parent| parent.snapshot) else {
            self.parents.store(0, Ordering::Relaxed);
            return Ok(());
        };
        let paced = Paced::new(&opened, &self.copy_waiters);
        let blocks: &dyn cairn_transfer::Blocks = if slowly { &paced } else { &opened };
        cairn_transfer::flatten(blocks, progress).await.map_err(|error| stopped(error.to_string()))?;
        // A read that is still in flight would find the parents deleted.
        opened.let_go_of_parents().await.map_err(|error| stopped(error.to_string()))?;
        let volume = Some(meta::VolumeRef { by: Some(meta::volume_ref::By::Id(self.id.0)) });
        let request = meta::ReleaseParentsRequest { mutation: None, volume, generation, nearest };
        meta.release_parents(request).await?;
        self.parents.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Switches to a session in the volume's target pool, or with a new key. No request fails: new requests wait meanwhile.
    async fn relocate(
        &self,
        request_id: &str,
        new_key: Option<(DataKey, meta::KeyEnvelope)>,
    ) -> Result<(), SourceError> {
        let busy = |_| {
            let message =
                format!("{} did not finish its in-flight requests within {} s", self.id, DRAIN_TIMEOUT.as_secs());
            SourceError::Refused { code: Code::Aborted, message }
        };
        let mut session =
            tokio::time::timeout(DRAIN_TIMEOUT, self.session.clone().write_owned()).await.map_err(busy)?;
        // A write whose caller has given up may still be in flight.
        let flushed = tokio::time::timeout(DRAIN_TIMEOUT, session.volume.flush()).await.map_err(busy)?;
        flushed.map_err(|error| SourceError::Refused { code: Code::Aborted, message: error.to_string() })?;
        let (id, maps, meta, lane) = (self.id, self.maps.clone(), self.meta.clone(), self.lane.clone());
        let (asking, gates) = (self.meta.with_request_id(request_id), self.gate_sender.clone());
        // In its own task: the caller may be cancelled, and the session that ends here must be replaced.
        let entering = tokio::spawn(async move {
            // If this is refused, the old session continues: only it knows how size, snapshots and parents have changed since
            // the volume was attached.
            let mut keyring = session.keyring.clone();
            let (holding, volume) = match new_key {
                None => session.holding.enter_pool_volume(&asking, id).await?,
                Some((key, envelope)) => {
                    keyring.insert(key);
                    session.holding.rekey(&asking, id, envelope).await?
                }
            };
            // Only this attachment can change the volume's keys. If one were missing, OSDs would refuse the session.
            let entered = Opening {
                holding,
                keys: Keys::of_volume(&volume, &keyring).unwrap_or_default(),
                keyring,
                backing: None,
            };
            let left = std::mem::replace(&mut *session, Session::open(entered, &maps, &meta, &lane, &gates));
            session.throttled_before = left.throttled();
            drop(session);
            left.volume.close().await;
            Ok::<_, AttachError>(())
        });
        match entering.await {
            Ok(entered) => Ok(entered?),
            Err(error) => Err(SourceError::Refused {
                code: Code::Internal,
                message: format!("a bug in the attach daemon: {error}"),
            }),
        }
    }
}

fn io_error(error: VolumeError) -> IoError {
    match error {
        VolumeError::Closed | VolumeError::Deadline { .. } => IoError::Closed,
        VolumeError::Io(error) => match error {
            cairn_client::IoError::OutOfRange { .. } | cairn_client::IoError::TooLong { .. } => IoError::OutOfRange,
            cairn_client::IoError::ReadOnly => IoError::ReadOnly,
            cairn_client::IoError::Fenced | cairn_client::IoError::NoSnapshot => IoError::Fenced,
            cairn_client::IoError::Corrupt => IoError::Corrupt,
            cairn_client::IoError::BadAnswer(_) => IoError::Protocol,
        },
    }
}

impl From<MetaError> for SourceError {
    fn from(error: MetaError) -> Self {
        match error {
            MetaError::Unreachable { .. } => Self::Unreachable(error.to_string()),
            other => Self::Refused { code: other.code(), message: other.to_string() },
        }
    }
}

impl From<AttachError> for SourceError {
    fn from(error: AttachError) -> Self {
        match error {
            AttachError::Meta(error) => error.into(),
            unusable => Self::Refused { code: Code::Internal, message: unusable.to_string() },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_session_that_may_not_enter_another_pool_forgets_nothing() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let meta = MetaClient::new(&[listener.local_addr().unwrap().to_string()]).unwrap();
        let refuse = |_| async {
            Ok::<_, tonic::Status>(tonic::Status::failed_precondition("no").into_http::<tonic::body::Body>())
        };
        let callers = tokio_stream::wrappers::TcpListenerStream::new(listener);
        tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(tower::service_fn(refuse), callers));

        let volume = Some(meta::Volume { id: 4, size: 4096, object_size: 4096, ..meta::Volume::default() });
        let attached = meta::AttachReply { volume, generation: 1, epoch: 9 };
        let holding = Holding::from_reply(&attached, cairn_types::SessionId(1), false).unwrap();
        let opening = Opening { holding, keys: Keys::default(), keyring: Keyring::default(), backing: None };
        let device =
            ClusterDevice::open(VolumeId(4), opening, meta.watch_map(), meta, Lanes::start(1).unwrap().least_loaded());
        device.session.read().await.volume.grow_to(8192).await.unwrap();
        let refused = device.relocate("test", None).await.unwrap_err();
        assert!(matches!(refused, SourceError::Refused { code: Code::FailedPrecondition, .. }), "{refused}");
        assert_eq!(device.session.read().await.volume.size(), 8192);
    }
}
