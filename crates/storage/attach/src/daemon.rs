//! The daemon's state: which volumes are exported on this node, with one operation per volume at a time.
//!
//! Steps of an export: attach (a new generation; earlier attachments are fenced), record, export, record with the endpoint.
//! Steps of an unexport: remove, close the session, record without the endpoint, detach, delete the record. A crash at any
//! step leaves a record from which the next start, or a retry of the request, continues.
//!
//! Invariants: a volume has at most one export; a record with an endpoint is served, or is about to be; a restart continues
//! an attachment and never starts one.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use cairn_client::{DataKey, Keyring};
use cairn_proto::meta::KeyEnvelope;
use cairn_types::volume::AttachMode;
use cairn_types::{Generation, VolumeId};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::choice::{ChoiceError, Exporters};
use crate::exporter::{Export, ExportError, ExportSpec, ExportState, Exporter, Removal};
use crate::freeze::Freezer;
use crate::health::LostDevice;
use crate::keeper::KeeperClient;
use crate::keys::KeptKeys;
use crate::labels::LabelTable;
use crate::record::{self, Record, RecordError, Records};
use crate::source::{AttachRequest, AttachedDevice, Attachment, SourceError, VolumeSource};

/// Maximum number of exported volumes per node.
pub(crate) const MAX_EXPORTS: usize = crate::keeper::MAX_ENTRIES;
/// The state of an export that a predecessor left and that is not served yet.
pub const RECONNECTING: &str = "reconnecting";
/// How long the session of a volume may take to end.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a stopping daemon keeps serving while it cannot give the keeper the descriptors that its successor needs.
const KEEP_TIMEOUT: Duration = Duration::from_secs(3);
const KEEP_PAUSE: Duration = Duration::from_millis(250);

pub(crate) struct Daemon {
    pub(crate) node: String,
    pub(crate) dir: PathBuf,
    pub(crate) source: Arc<dyn VolumeSource>,
    pub(crate) exporters: Exporters,
    pub(crate) shutdown: CancellationToken,
    pub(crate) tasks: TaskTracker,
    pub(crate) freezer: Freezer,
    pub(crate) keys: KeptKeys,
    pub(crate) labels: LabelTable,
    slots: Mutex<BTreeMap<VolumeId, Arc<Slot>>>,
    records: AsyncMutex<Records>,
}

#[derive(Default)]
struct Slot {
    lock: Arc<AsyncMutex<()>>,
    active: RwLock<Option<Arc<Active>>>,
    /// Since when taking the export over has failed, and the last error.
    takeover_error: Mutex<Option<(Instant, String)>>,
}

/// A volume that is attached and exported.
pub(crate) struct Active {
    pub(crate) device: Arc<dyn AttachedDevice>,
    pub(crate) export: Box<dyn Export>,
    /// The device that this one replaced at a restart, until an export request has been answered with the new one.
    lost: Mutex<Option<LostDevice>>,
}

impl Active {
    pub(crate) fn new(device: Arc<dyn AttachedDevice>, export: Box<dyn Export>, lost: Option<LostDevice>) -> Self {
        Self { device, export, lost: Mutex::new(lost) }
    }

    /// An exporter learns of a fence only from a failed request, so the session is asked too.
    pub(crate) fn state(&self) -> ExportState {
        match self.export.state() {
            ExportState::Serving if self.device.is_fenced() => ExportState::Fenced,
            state => state,
        }
    }

    /// The dead predecessor of this device, while it is still mounted or open.
    pub(crate) fn lost_device(&self) -> Option<PathBuf> {
        let mut lost = self.lost.lock().unwrap_or_else(PoisonError::into_inner);
        lost.take_if(|lost| !lost.exists());
        lost.as_ref().map(|lost| lost.path.clone())
    }

    /// The state that the device's users see.
    pub(crate) fn listed_state(&self) -> ExportState {
        match self.state() {
            ExportState::Serving if self.lost_device().is_some() => ExportState::Failed,
            state => state,
        }
    }
}

/// Holds a volume's operation lock.
pub(crate) struct VolumeGuard {
    slot: Arc<Slot>,
    _guard: OwnedMutexGuard<()>,
}

/// The parameters of an export request.
#[derive(Clone, Debug)]
pub(crate) struct ExportParams {
    pub(crate) volume: VolumeId,
    /// Empty: the best that makes a block device.
    pub(crate) exporter: String,
    pub(crate) mode: AttachMode,
    pub(crate) steal: bool,
    /// See [`crate::overlay`].
    pub(crate) overlay: bool,
    pub(crate) keyring: Keyring,
    pub(crate) request_id: String,
}

/// The status of an export, as reported to callers.
#[derive(Clone, Debug)]
pub(crate) struct ExportStatus {
    pub(crate) volume: VolumeId,
    pub(crate) record: Record,
    pub(crate) state: &'static str,
}

/// Why a request to the daemon failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DaemonError {
    #[error(transparent)]
    Choice(#[from] ChoiceError),
    #[error("{volume} is already exported as a device ({exporter}) in mode {mode:?}; detach it from this node first")]
    ConflictingExport { volume: VolumeId, exporter: String, mode: AttachMode },
    #[error("{volume} is not exported on this node: it has no device here")]
    NotExported { volume: VolumeId },
    #[error("{volume} is attached in mode {mode:?}, not exclusively; detach it from all nodes, and try again")]
    NotExclusive { volume: VolumeId, mode: AttachMode },
    #[error("this node exports {MAX_EXPORTS} volumes as devices already, which is the limit; detach one first")]
    TooMany,
    #[error("{volume} has had {} data keys since it was attached; detach it and attach it again", Keyring::MAX_KEYS)]
    TooManyKeys { volume: VolumeId },
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Export(#[from] ExportError),
    #[error(transparent)]
    Record(#[from] RecordError),
}

impl Daemon {
    pub(crate) fn new(
        node: String,
        dir: PathBuf,
        source: Arc<dyn VolumeSource>,
        exporters: Exporters,
        keeper: KeeperClient,
        shutdown: CancellationToken,
    ) -> Result<Self, DaemonError> {
        let (records, labels) = (record::load(&dir)?, LabelTable::default());
        labels.follow(&records);
        let keys = KeptKeys::new(keeper.clone());
        let freezer = Freezer { dir: dir.clone(), keeper, shutdown: shutdown.clone() };
        Ok(Self {
            node,
            dir,
            source,
            exporters,
            shutdown,
            tasks: TaskTracker::new(),
            freezer,
            keys,
            labels,
            slots: Mutex::default(),
            records: AsyncMutex::new(records),
        })
    }

    /// Takes the volume's lock, which serializes all operations on that volume.
    pub(crate) async fn lock(&self, volume: VolumeId) -> Result<VolumeGuard, DaemonError> {
        let slot = {
            let mut slots = self.slots.lock().unwrap_or_else(PoisonError::into_inner);
            if slots.len() >= MAX_EXPORTS && !slots.contains_key(&volume) {
                // Free the slots of volumes that are no longer exported.
                slots.retain(|_, slot| Arc::strong_count(slot) > 1 || slot.active().is_some());
                if slots.len() >= MAX_EXPORTS {
                    return Err(DaemonError::TooMany);
                }
            }
            slots.entry(volume).or_default().clone()
        };
        let guard = slot.lock.clone().lock_owned().await;
        Ok(VolumeGuard { slot, _guard: guard })
    }

    pub(crate) async fn export(&self, params: ExportParams) -> Result<ExportStatus, DaemonError> {
        // A device that waits to be taken over may be mounted, so it is not recreated.
        let lock = self.taken_over(self.lock(params.volume).await?, params.volume, &params.request_id).await?;
        let record = self.record(params.volume).await;
        let present = record.as_ref().map(|record| &*record.exporter);
        let exporter = self.exporters.choose(&params.exporter, present).await?;
        if let Some(record) = record {
            if let Some(active) = lock.slot.active().filter(|_| self.is_of_this_cluster(&record)) {
                if record.exporter != exporter.name()
                    || record.mode != params.mode
                    || (params.overlay && !record.overlay)
                {
                    let Record { exporter, mode, .. } = record;
                    return Err(DaemonError::ConflictingExport { volume: params.volume, exporter, mode });
                }
                let serving = active.state() == ExportState::Serving;
                if serving && self.still_ours(&record, &params).await? {
                    *active.lost.lock().unwrap_or_else(PoisonError::into_inner) = None;
                    return Ok(self.status(params.volume, record));
                }
            }
            self.end(&lock, params.volume, Removal::Force, &params.request_id).await?;
        }
        let ExportParams { volume, mode, steal, keyring, request_id, .. } = params.clone();
        let request = AttachRequest { volume, mode, steal, continues: None, keyring, request_id };
        let mut held = self.source.attach(&request).await?;
        let record = Record {
            name: held.labels.volume.clone(),
            exporter: exporter.name().to_owned(),
            mode: params.mode,
            generation: held.generation,
            size: held.device.size(),
            endpoint: None,
            sector_size: held.sector_size,
            overlay: params.overlay,
            cluster: self.source.cluster_id(),
            directory: self.directory(),
        };
        let made = async {
            self.keys.set(volume, request.keyring).await?;
            if record.overlay {
                held.device = crate::overlay::wrap(&self.dir, volume, held.device.clone(), false).await?;
            }
            self.create_export(&lock, params.volume, record, &held, exporter.as_ref()).await
        };
        let made = made.await;
        if made.is_err() {
            self.give_up(params.volume, &held, &params.request_id).await;
        }
        made
    }

    /// A record of release 0.1.0 names no cluster. It counts as this cluster's, and is continued only if this node has the
    /// volume attached.
    pub(crate) fn is_of_this_cluster(&self, record: &Record) -> bool {
        record.cluster.is_none() || record.cluster == self.source.cluster_id()
    }

    /// The daemon's directory as records name it.
    pub(crate) fn directory(&self) -> Option<String> {
        self.dir.canonicalize().ok()?.into_os_string().into_string().ok()
    }

    /// Ends the attachment that a record names, unless it was another cluster's.
    pub(crate) async fn detach(&self, volume: VolumeId, record: &Record, request_id: &str) -> Result<(), SourceError> {
        if !self.is_of_this_cluster(record) {
            return Ok(());
        }
        self.source.detach(volume, record.generation, request_id).await
    }

    /// Stores the volume's active export, and from then on freezes its filesystems for snapshots.
    pub(crate) fn activate(&self, lock: &VolumeGuard, volume: VolumeId, active: Active) {
        let active = Arc::new(active);
        if let Some(gates) = active.device.take_snapshot_gates() {
            self.tasks.spawn(self.freezer.clone().serve(volume, Arc::downgrade(&active), gates));
        }
        lock.slot.put(Some(active));
    }

    pub(crate) fn takeover_error(&self, volume: VolumeId) -> Option<(Instant, String)> {
        let slot = self.slots.lock().unwrap_or_else(PoisonError::into_inner).get(&volume).cloned()?;
        slot.takeover_error.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Another node may have taken over a volume whose export still seems to serve: an idle device notices only at its next
    /// request, and until then its page cache is read as if nothing had changed.
    async fn still_ours(&self, record: &Record, params: &ExportParams) -> Result<bool, DaemonError> {
        Ok(self.source.holds(params.volume, record.generation, &params.request_id).await?)
    }

    /// Exports an attached volume, and records the export.
    async fn create_export(
        &self,
        lock: &VolumeGuard,
        volume: VolumeId,
        mut record: Record,
        held: &Attachment,
        exporter: &dyn Exporter,
    ) -> Result<ExportStatus, DaemonError> {
        self.write(volume, Some(record.clone())).await?;
        self.labels.set(volume, held.labels.clone());
        let device = held.device.clone();
        let export = exporter.export(&spec(volume, &record), device.clone()).await?;
        record.endpoint = Some(export.endpoint().into());
        if let Err(error) = self.write(volume, Some(record.clone())).await {
            remove_unrecorded(volume, export.as_ref()).await;
            return Err(error);
        }
        self.activate(lock, volume, Active::new(device, export, None));
        let generation = record.generation;
        tracing::info!(%volume, name = record.name, %generation, endpoint = ?record.endpoint, "volume exported as a device");
        Ok(self.status(volume, record))
    }

    async fn give_up(&self, volume: VolumeId, held: &Attachment, request_id: &str) {
        close(held.device.as_ref()).await;
        let detached = self.source.detach(volume, held.generation, request_id).await;
        if let Err(error) = detached {
            tracing::warn!(
                %volume, %error,
                "could not detach after a failed device setup; the volume may still be listed as attached to this node"
            );
        } else if let Err(error) = self.write(volume, None).await {
            tracing::warn!(%volume, %error, "could not delete the record of a failed device setup from the state file");
        }
    }

    pub(crate) async fn unexport(
        &self,
        volume: VolumeId,
        removal: Removal,
        request_id: &str,
    ) -> Result<(), DaemonError> {
        let lock = self.lock(volume).await?;
        // Every kind of use can be detected only on a device that is served. But one that cannot be served must be removable too.
        if removal == Removal::IfIdle
            && let Err(error) = self.try_resume(&lock, volume, request_id).await
        {
            tracing::warn!(%volume, %error, "removing a device that could not be taken over from the previous attach daemon");
        }
        if self.record(volume).await.is_none() {
            return Ok(());
        }
        self.end(&lock, volume, removal, request_id).await
    }

    /// Removes the export if there is one, closes the session, detaches the volume, and deletes the record.
    async fn end(
        &self,
        lock: &VolumeGuard,
        volume: VolumeId,
        removal: Removal,
        request_id: &str,
    ) -> Result<(), DaemonError> {
        let Some(mut record) = self.record(volume).await else { return Ok(()) };
        if let Some(active) = lock.slot.active() {
            active.export.remove(removal).await?;
            close(active.device.as_ref()).await;
            lock.slot.put(None);
        } else if let Ok(exporter) = self.exporters.named(&record.exporter) {
            if removal == Removal::IfIdle {
                exporter.check_idle(volume).await?;
            }
            exporter.sweep(volume).await?;
        }
        record.endpoint = None;
        self.write(volume, Some(record.clone())).await?;
        match self.detach(volume, &record, request_id).await {
            Err(error) if error.is_transient() => return Err(error.into()),
            Err(error) => {
                tracing::warn!(
                    %volume, %error,
                    "could not detach the volume at the metadata service; its device is removed from this node anyway"
                )
            }
            Ok(()) => {}
        }
        self.write(volume, None).await?;
        tracing::info!(%volume, "volume unexported: its device is removed from this node");
        Ok(())
    }

    pub(crate) async fn refresh(&self, volume: VolumeId, request_id: &str) -> Result<ExportStatus, DaemonError> {
        let lock = self.taken_over(self.lock(volume).await?, volume, request_id).await?;
        let record = self.record(volume).await;
        let (Some(mut record), Some(active)) = (record, lock.slot.active()) else {
            return Err(DaemonError::NotExported { volume });
        };
        active.device.refresh(request_id).await?;
        record.size = active.export.resize().await?;
        self.write(volume, Some(record.clone())).await?;
        Ok(self.status(volume, record))
    }

    /// It may take hours, and the volume can be removed meanwhile: that ends it.
    pub(crate) async fn flatten(
        &self,
        volume: VolumeId,
        request_id: &str,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<(), DaemonError> {
        let lock = self.taken_over(self.lock(volume).await?, volume, request_id).await?;
        let device = self.exclusive_device(&lock, volume).await?;
        drop(lock);
        device.flatten(request_id, progress).await?;
        tracing::info!(%volume, "clone flattened");
        Ok(())
    }

    /// The keeper gets the new key first: a successor needs it as soon as the volume has switched.
    pub(crate) async fn rekey(
        &self,
        volume: VolumeId,
        key: DataKey,
        envelope: KeyEnvelope,
        request_id: &str,
    ) -> Result<(), DaemonError> {
        let lock = self.taken_over(self.lock(volume).await?, volume, request_id).await?;
        let device = self.exclusive_device(&lock, volume).await?;
        let previous = self.keys.of(volume).await?;
        if previous.keys().len() >= Keyring::MAX_KEYS {
            return Err(DaemonError::TooManyKeys { volume });
        }
        self.keys.set(volume, previous.keys().cloned().chain([key.clone()]).collect()).await?;
        let key_id = key.id();
        device.rekey(key, envelope, request_id).await?;
        tracing::info!(%volume, %key_id, "volume switched to a new data key; re-encrypting its data");
        Ok(())
    }

    /// A copy could overwrite the writes of other nodes: it is ordered only against this session's writes.
    async fn exclusive_device(
        &self,
        lock: &VolumeGuard,
        volume: VolumeId,
    ) -> Result<Arc<dyn AttachedDevice>, DaemonError> {
        match (self.record(volume).await, lock.slot.active()) {
            (Some(Record { mode: AttachMode::Exclusive, .. }), Some(active)) => Ok(active.device.clone()),
            (Some(Record { mode, .. }), Some(_)) => Err(DaemonError::NotExclusive { volume, mode }),
            _ => Err(DaemonError::NotExported { volume }),
        }
    }

    pub(crate) async fn list(&self) -> Vec<ExportStatus> {
        let records = self.records.lock().await.clone();
        let exported = records.into_iter().filter(|(_, record)| record.endpoint.is_some());
        exported.map(|(volume, record)| self.status(volume, record)).collect()
    }

    pub(crate) async fn records(&self) -> Records {
        self.records.lock().await.clone()
    }

    pub(crate) async fn record(&self, volume: VolumeId) -> Option<Record> {
        self.records.lock().await.get(&volume).cloned()
    }

    /// Changes one record; durable when it returns. When it fails, memory keeps what the disk has.
    pub(crate) async fn write(&self, volume: VolumeId, record: Option<Record>) -> Result<(), DaemonError> {
        if record.is_none() {
            crate::overlay::remove(&self.dir, volume).await;
            self.keys.remove(volume).await;
        }
        let mut records = self.records.lock().await;
        let mut next = records.clone();
        match record {
            Some(record) => drop(next.insert(volume, record)),
            None => drop(next.remove(&volume)),
        }
        if *records != next {
            let dir = self.dir.clone();
            let stored = tokio::task::spawn_blocking(move || record::store(&dir, &next).map(|()| next)).await;
            *records = stored.expect("storing records does not panic")?;
            self.labels.follow(&records);
        }
        Ok(())
    }

    fn status(&self, volume: VolumeId, record: Record) -> ExportStatus {
        let slot = self.slots.lock().unwrap_or_else(PoisonError::into_inner).get(&volume).cloned();
        let state = slot.and_then(|slot| slot.active()).map(|active| active.listed_state().as_str());
        ExportStatus { volume, record, state: state.unwrap_or(RECONNECTING) }
    }

    pub(crate) fn active(&self) -> Vec<(VolumeId, Arc<Active>)> {
        let slots = self.slots.lock().unwrap_or_else(PoisonError::into_inner);
        slots.iter().filter_map(|(volume, slot)| slot.active().map(|active| (*volume, active))).collect()
    }

    /// Stops serving, and leaves every device to the successor.
    pub(crate) async fn leave(&self) {
        self.tasks.close();
        self.tasks.wait().await;
        let leaving = self.active().into_iter().map(|(volume, active)| async move {
            keep(volume, active.export.as_ref()).await;
            active.export.leave().await;
            close(active.device.as_ref()).await;
        });
        let mut all = tokio::task::JoinSet::new();
        leaving.for_each(|one| drop(all.spawn(one)));
        all.join_all().await;
        if let Err(error) = self.keys.keep().await {
            tracing::error!(%error, "exiting, but the keeper daemon lacks the data keys; encrypted volumes will fail");
        }
    }
}

impl VolumeGuard {
    /// Records why the export cannot be taken over yet; `None` once it has been.
    pub(crate) fn set_takeover_error(&self, error: Option<String>) {
        let mut last = self.slot.takeover_error.lock().unwrap_or_else(PoisonError::into_inner);
        let since = last.take().map_or_else(Instant::now, |(since, _)| since);
        *last = error.map(|error| (since, error));
    }

    /// Whether the volume is attached and exported.
    pub(crate) fn is_served(&self) -> bool {
        self.slot.active().is_some()
    }

    /// Releases the lock for `pause`, so that an unexport need not wait until a retried operation succeeds.
    pub(crate) async fn release_for(self, pause: Duration) -> Self {
        let Self { slot, _guard: guard } = self;
        drop(guard);
        tokio::time::sleep(pause).await;
        let guard = slot.lock.clone().lock_owned().await;
        Self { slot, _guard: guard }
    }
}

impl Slot {
    fn active(&self) -> Option<Arc<Active>> {
        self.active.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn put(&self, active: Option<Arc<Active>>) {
        *self.active.write().unwrap_or_else(PoisonError::into_inner) = active;
    }
}

pub(crate) fn spec(volume: VolumeId, record: &Record) -> ExportSpec {
    let (read_only, shared) =
        (record.mode == AttachMode::ReadOnly && !record.overlay, record.mode == AttachMode::Shared);
    ExportSpec { volume, name: record.name.clone(), read_only, shared, sector_size: record.sector_size }
}

/// Removes an export that could not be recorded and was not reported to the caller. Without a record it would leak.
pub(crate) async fn remove_unrecorded(volume: VolumeId, export: &dyn Export) {
    if let Err(error) = export.remove(Removal::Force).await {
        tracing::warn!(
            %volume, %error,
            "an attach failed, and its unused device could not be removed; the next start of this daemon removes it"
        );
    }
}

/// Gives the keeper what a successor needs, while this process still serves. Otherwise the kernel fails the device when this
/// process exits.
async fn keep(volume: VolumeId, export: &dyn Export) {
    let kept = async {
        while let Err(error) = export.keep().await {
            tracing::warn!(
                %volume, %error,
                "delaying shutdown until the keeper daemon (holds devices open across restarts) has this device's descriptor"
            );
            tokio::time::sleep(KEEP_PAUSE).await;
        }
    };
    if tokio::time::timeout(KEEP_TIMEOUT, kept).await.is_err() {
        tracing::error!(
            %volume,
            "exiting without a keeper daemon to hold the device open; users of the device may see I/O errors"
        );
    }
}

/// Closes a session. If the cluster does not answer in time, the session is dropped; the next attachment fences it.
pub(crate) async fn close(device: &dyn AttachedDevice) {
    if tokio::time::timeout(CLOSE_TIMEOUT, device.close()).await.is_err() {
        tracing::warn!("closing a volume's connections to the OSDs timed out; they were dropped");
    }
}

/// Generations are only ever continued by the record that names them.
pub(crate) fn continued(record: &Record) -> Option<Generation> {
    Some(record.generation)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use async_trait::async_trait;

    use super::*;
    use crate::device::SharedDevice;
    use crate::exporter::Endpoint;
    use crate::exporter::nbd_socket::{self, NbdSocket};
    use crate::keeper::KeeperError;
    use crate::record::RecordedEndpoint;
    use crate::resume::Fenced;

    /// Attaches any volume as an empty one, but is unreachable for requests that continue an attachment.
    struct Source;

    #[async_trait]
    impl VolumeSource for Source {
        async fn register_node(&self) -> Result<(), SourceError> {
            Ok(())
        }

        async fn attach(&self, request: &AttachRequest) -> Result<Attachment, SourceError> {
            if request.continues.is_some() {
                return Err(SourceError::Unreachable("nobody answers".into()));
            }
            Ok(Attachment {
                labels: crate::VolumeLabels { volume: "test".into(), ..Default::default() },
                sector_size: 4096,
                generation: Generation(1),
                device: Arc::new(Fenced { size: 4096 }),
            })
        }

        async fn holds(&self, _: VolumeId, _: Generation, _: &str) -> Result<bool, SourceError> {
            Ok(true)
        }

        async fn detach(&self, _: VolumeId, _: Generation, _: &str) -> Result<(), SourceError> {
            Ok(())
        }
    }

    /// Once it has shown a volume, no record can be written any more.
    struct Last {
        sockets: NbdSocket,
        records: PathBuf,
    }

    #[async_trait]
    impl Exporter for Last {
        fn name(&self) -> &'static str {
            "last"
        }

        fn makes_block_device(&self) -> bool {
            false
        }

        fn probe(&self) -> Result<(), ExportError> {
            Ok(())
        }

        async fn export(&self, spec: &ExportSpec, device: SharedDevice) -> Result<Box<dyn Export>, ExportError> {
            let exported = self.sockets.export(spec, device).await;
            std::fs::create_dir(self.records.join("exports.json.new")).unwrap();
            exported
        }

        async fn resume(
            &self,
            spec: &ExportSpec,
            endpoint: &Endpoint,
            device: SharedDevice,
        ) -> Result<Box<dyn Export>, ExportError> {
            self.sockets.resume(spec, endpoint, device).await
        }

        async fn sweep(&self, volume: VolumeId) -> Result<(), ExportError> {
            self.sockets.sweep(volume).await
        }

        async fn remains(&self) -> Result<Vec<VolumeId>, ExportError> {
            self.sockets.remains().await
        }
    }

    /// The keeper refuses it twice.
    struct Refused(Arc<Mutex<Vec<&'static str>>>);

    #[async_trait]
    impl Export for Refused {
        fn endpoint(&self) -> Endpoint {
            Endpoint::Socket(PathBuf::new())
        }

        fn state(&self) -> ExportState {
            ExportState::Serving
        }

        fn fence(&self) {}

        async fn resize(&self) -> Result<u64, ExportError> {
            Ok(4096)
        }

        async fn remove(&self, _: Removal) -> Result<(), ExportError> {
            Ok(())
        }

        async fn keep(&self) -> Result<(), ExportError> {
            let mut asked = self.0.lock().unwrap();
            asked.push("keep");
            if asked.len() > 2 { Ok(()) } else { Err(KeeperError::Full.into()) }
        }

        async fn leave(&self) {
            self.0.lock().unwrap().push("leave");
        }
    }

    fn daemon(dir: &Path, exporter: impl Exporter) -> Daemon {
        let exporters = Exporters(vec![Arc::new(exporter)]);
        Daemon::new(
            "node".into(),
            dir.to_owned(),
            Arc::new(Source),
            exporters,
            KeeperClient::new(&dir.join("keeper.sock")),
            CancellationToken::new(),
        )
        .unwrap()
    }

    #[tokio::test]
    async fn who_leaves_serves_until_the_keeper_has_everything() {
        let dir = tempfile::tempdir().unwrap();
        let daemon = daemon(dir.path(), NbdSocket::new(dir.path().join("nbd")));
        let asked = Arc::<Mutex<Vec<&'static str>>>::default();
        let export = Box::new(Refused(Arc::clone(&asked)));
        let lock = daemon.lock(VolumeId(7)).await.unwrap();
        daemon.activate(&lock, VolumeId(7), Active::new(Arc::new(Fenced { size: 4096 }), export, None));
        daemon.leave().await;
        assert_eq!(*asked.lock().unwrap(), ["keep", "keep", "keep", "leave"]);
    }

    #[tokio::test]
    async fn what_cannot_be_taken_over_can_be_removed() {
        let dir = tempfile::tempdir().unwrap();
        let record = Record {
            name: "test".into(),
            exporter: nbd_socket::NAME.into(),
            mode: AttachMode::Exclusive,
            generation: Generation(1),
            size: 4096,
            endpoint: Some(RecordedEndpoint::Socket(dir.path().join("nbd/vol-7.nbd"))),
            sector_size: 4096,
            overlay: false,
            cluster: None,
            directory: None,
        };
        record::store(dir.path(), &Records::from([(VolumeId(7), record)])).unwrap();
        let daemon = Arc::new(daemon(dir.path(), NbdSocket::new(dir.path().join("nbd"))));
        daemon.start().await.unwrap();
        let removed = daemon.unexport(VolumeId(7), Removal::IfIdle, "");
        tokio::time::timeout(Duration::from_secs(60), removed).await.expect("it gets the lock").unwrap();
        assert!(daemon.records().await.is_empty());
        // Nothing is left to take over.
        daemon.leave().await;
    }

    #[tokio::test]
    async fn what_others_write_too_is_not_flattened() {
        let dir = tempfile::tempdir().unwrap();
        let daemon = daemon(dir.path(), NbdSocket::new(dir.path().join("nbd")));
        let flatten = async || daemon.flatten(VolumeId(7), "", &mut |_| {}).await.unwrap_err();
        assert!(matches!(flatten().await, DaemonError::NotExported { .. }));
        for mode in [AttachMode::Shared, AttachMode::ReadOnly, AttachMode::Exclusive] {
            let exporter = nbd_socket::NAME.to_owned();
            let params = ExportParams {
                volume: VolumeId(7),
                exporter,
                mode,
                steal: false,
                overlay: false,
                keyring: Keyring::default(),
                request_id: String::new(),
            };
            daemon.export(params).await.unwrap();
            let refused = matches!(flatten().await, DaemonError::NotExclusive { .. });
            assert_eq!(refused, mode != AttachMode::Exclusive, "{mode:?}");
            daemon.unexport(VolumeId(7), Removal::Force, "").await.unwrap();
        }
    }

    #[tokio::test]
    async fn an_export_that_cannot_be_recorded_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let (records, sockets) = (dir.path().to_owned(), dir.path().join("nbd"));
        let last = Last { sockets: NbdSocket::new(sockets.clone()), records };
        let daemon = daemon(dir.path(), last);
        let params = ExportParams {
            volume: VolumeId(7),
            exporter: "last".into(),
            mode: AttachMode::Exclusive,
            steal: false,
            overlay: false,
            keyring: Keyring::default(),
            request_id: String::new(),
        };
        assert!(matches!(daemon.export(params).await, Err(DaemonError::Record(_))));
        assert_eq!(std::fs::read_dir(sockets).unwrap().count(), 0, "its socket is left");
        assert!(daemon.active().is_empty());
    }
}
