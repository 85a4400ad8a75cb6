//! Startup after a restart or a kill: takes over the recorded exports, and removes leftovers that have no record.
//!
//! I/O to a device waits meanwhile. Transient errors are retried without limit, because giving up would turn a pause into I/O
//! errors. A device fails only if its attachment has ended.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_types::VolumeId;
use tonic::Code;

use crate::daemon::{Active, Daemon, DaemonError, VolumeGuard, continued, remove_unrecorded, spec};
use crate::device::{BlockDevice, IoError};
use crate::exporter::{ExportError, Exporter};
use crate::health::LostDevice;
use crate::record::{Record, RecordedEndpoint};
use crate::source::{AttachRequest, AttachedDevice, Attachment, SourceError};

const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// How often the keeper's descriptors are checked, at the cost of one round trip each.
const KEEP_INTERVAL: Duration = Duration::from_secs(1);

impl Daemon {
    /// Removes unrecorded leftovers, and takes over the recorded exports in tasks. Each task holds its volume's lock before
    /// this returns.
    pub(crate) async fn start(self: &Arc<Self>) -> Result<(), DaemonError> {
        for (volume, record) in self.records().await {
            if let Some(original) = record.directory.filter(|original| is_in_use(Path::new(original), &self.dir)) {
                tracing::warn!(
                    %volume, original_directory = original,
                    "dropping a device record copied from another running attach daemon's directory; that daemon keeps the device"
                );
                self.write(volume, None).await?;
            }
        }
        let records = self.records().await;
        for exporter in &self.exporters.0 {
            for volume in exporter.remains().await? {
                if records.get(&volume).is_none_or(|record| record.endpoint.is_none()) {
                    tracing::warn!(
                        %volume, exporter = exporter.name(),
                        "removing leftovers of an exported volume: a device or socket that the attach daemon's \
                         state file does not list"
                    );
                    exporter.sweep(volume).await?;
                }
            }
        }
        for (volume, record) in records {
            let lock = self.lock(volume).await?;
            let request_id = format!("restart-{volume}-{}", record.generation);
            let daemon = self.clone();
            self.tasks.spawn(async move {
                let shutdown = daemon.shutdown.clone();
                tokio::select! {
                    () = shutdown.cancelled() => {}
                    _ = daemon.taken_over(lock, volume, &request_id) => {}
                }
            });
        }
        Ok(())
    }

    /// Waits until a predecessor's export of the volume has been taken over, or has been removed by another request.
    ///
    /// # Errors
    /// The last error, if the daemon is stopped first.
    pub(crate) async fn taken_over(
        &self,
        mut lock: VolumeGuard,
        volume: VolumeId,
        request_id: &str,
    ) -> Result<VolumeGuard, DaemonError> {
        let mut pause = FIRST_PAUSE;
        while let Err(error) = self.try_resume(&lock, volume, request_id).await {
            tracing::warn!(%volume, %error, "cannot resume the exported device yet after the attach daemon's restart");
            lock.set_takeover_error(Some(error.to_string()));
            if self.shutdown.is_cancelled() {
                return Err(error);
            }
            lock = lock.release_for(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
        lock.set_takeover_error(None);
        Ok(lock)
    }

    /// One attempt to take over what a predecessor left of a volume, unless that has been done. The record is read each time:
    /// an attempt that fails half way may have begun a generation, which the next one continues.
    pub(crate) async fn try_resume(
        &self,
        lock: &VolumeGuard,
        volume: VolumeId,
        request_id: &str,
    ) -> Result<(), DaemonError> {
        match self.record(volume).await {
            Some(record) if !lock.is_served() => match record.endpoint {
                Some(_) => self.resume(lock, volume, record, request_id).await,
                None => self.finish(volume, &record, request_id).await,
            },
            _ => Ok(()),
        }
    }

    /// Detaches a volume whose export was being created or removed.
    async fn finish(&self, volume: VolumeId, record: &Record, request_id: &str) -> Result<(), DaemonError> {
        match self.detach(volume, record, request_id).await {
            Err(error) if error.is_transient() => Err(error.into()),
            _ => self.write(volume, None).await,
        }
    }

    async fn resume(
        &self,
        lock: &VolumeGuard,
        volume: VolumeId,
        mut record: Record,
        request_id: &str,
    ) -> Result<(), DaemonError> {
        let exporter = self.exporters.named(&record.exporter)?;
        if !self.is_of_this_cluster(&record) {
            let message = format!("it was exported from cluster {}", record.cluster.as_deref().unwrap_or_default());
            let why = SourceError::Refused { code: Code::FailedPrecondition, message };
            return self.fail(lock, volume, &record, exporter.as_ref(), &why).await;
        }
        // A volume that is not encrypted does not depend on this answer.
        let kept_keys = self.keys.of(volume).await;
        let request = AttachRequest {
            volume,
            mode: record.mode,
            steal: false,
            continues: continued(&record),
            keyring: kept_keys.as_ref().cloned().unwrap_or_default(),
            request_id: request_id.to_owned(),
        };
        let mut held = match self.source.attach(&request).await {
            // The keeper has restarted too, for example with the machine. Only a new export request brings the keys.
            Err(error @ SourceError::MissingKey(_)) => {
                kept_keys?;
                self.detach(volume, &record, request_id).await?;
                return self.fail(lock, volume, &record, exporter.as_ref(), &error).await;
            }
            Err(error) if error.ends_attachment() => {
                return self.fail(lock, volume, &record, exporter.as_ref(), &error).await;
            }
            held => held?,
        };
        self.labels.set(volume, held.labels.clone());
        record.generation = held.generation;
        record.size = held.device.size();
        (record.cluster, record.directory) = (self.source.cluster_id(), self.directory());
        self.write(volume, Some(record.clone())).await?;
        if record.overlay {
            held.device = crate::overlay::wrap(&self.dir, volume, held.device.clone(), true).await?;
        }
        let (export, lost) = match self.export_again(volume, &mut record, exporter.as_ref(), &held).await {
            Err(DaemonError::Choice(why)) => {
                tracing::error!(
                    %volume, reason = %why,
                    "volume is no longer exported: its kind of device is not available after the attach daemon's restart"
                );
                crate::daemon::close(held.device.as_ref()).await;
                return self.finish(volume, &record, request_id).await;
            }
            shown => shown?,
        };
        // The record changes only if the device is new, and that has no users yet.
        if let Err(error) = self.write(volume, Some(record.clone())).await {
            remove_unrecorded(volume, export.as_ref()).await;
            return Err(error);
        }
        self.activate(lock, volume, Active::new(held.device, export, lost));
        tracing::info!(
            %volume, generation = %record.generation, endpoint = ?record.endpoint,
            "volume exported again after the attach daemon's restart"
        );
        Ok(())
    }

    async fn export_again(
        &self,
        volume: VolumeId,
        record: &mut Record,
        exporter: &dyn Exporter,
        held: &Attachment,
    ) -> Result<(Box<dyn crate::exporter::Export>, Option<LostDevice>), DaemonError> {
        let endpoint = record.endpoint.as_ref().expect("only exports with an endpoint are resumed").into();
        let spec = spec(volume, record);
        let why = match exporter.resume(&spec, &endpoint, held.device.clone()).await {
            Ok(export) => return Ok((export, None)),
            Err(why @ ExportError::NothingToResume { .. }) => why,
            Err(other) => return Err(other.into()),
        };
        tracing::error!(
            %volume, reason = %why,
            "cannot take over the device; its users see I/O errors, and a new device is created"
        );
        exporter.sweep(volume).await?;
        let lost = match &record.endpoint {
            Some(RecordedEndpoint::Device(path)) if exporter.remains().await?.contains(&volume) => LostDevice::at(path),
            _ => None,
        };
        // The machine may have another kernel by now.
        let name = if exporter.makes_block_device() { "" } else { exporter.name() };
        let exporter = self.exporters.choose(name, Some(exporter.name())).await?;
        let export = exporter.export(&spec, held.device.clone()).await?;
        record.exporter = exporter.name().to_owned();
        record.endpoint = Some(export.endpoint().into());
        Ok((export, lost.filter(|lost| record.endpoint != Some(RecordedEndpoint::Device(lost.path.clone())))))
    }

    /// The attachment has ended: the device fails every request until it is unexported.
    async fn fail(
        &self,
        lock: &VolumeGuard,
        volume: VolumeId,
        record: &Record,
        exporter: &dyn Exporter,
        why: &SourceError,
    ) -> Result<(), DaemonError> {
        tracing::error!(
            %volume, reason = %why,
            "the volume's attachment cannot be continued after a restart; I/O fails now"
        );
        let device: Arc<dyn AttachedDevice> = Arc::new(Fenced { size: record.size });
        let endpoint = record.endpoint.as_ref().expect("only exports with an endpoint are resumed").into();
        match exporter.resume(&spec(volume, record), &endpoint, device.clone()).await {
            Ok(export) => {
                export.fence();
                self.activate(lock, volume, Active::new(device, export, None));
                Ok(())
            }
            Err(ExportError::NothingToResume { .. }) => {
                exporter.sweep(volume).await?;
                self.write(volume, None).await
            }
            Err(other) => Err(other.into()),
        }
    }

    /// Periodically makes sure that the keeper has every export's descriptor, until the daemon stops.
    pub(crate) async fn keep(self: Arc<Self>) {
        let mut well = true;
        let mut clock = tokio::time::interval(KEEP_INTERVAL);
        clock.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = self.shutdown.cancelled() => return,
                _ = clock.tick() => {}
            }
            let mut failure = None;
            for (volume, active) in self.active() {
                if let Err(error) = active.export.keep().await {
                    failure = Some((volume, error));
                }
            }
            if let Some((volume, error)) = failure.as_ref().filter(|_| well) {
                tracing::error!(
                    %volume, %error,
                    "the keeper daemon does not hold this device open; a restart of the attach daemon would cause I/O errors"
                );
            }
            let keys = self.keys.keep().await;
            if let Some(error) = keys.as_ref().err().filter(|_| well) {
                tracing::error!(
                    %error,
                    "the keeper daemon (holds devices open) lacks the data keys; a restart would fail encrypted volumes"
                );
            }
            well = failure.is_none() && keys.is_ok();
        }
    }
}

/// Whether a daemon runs in `original`, and that is not our own directory under another name. Continuing one of its exports
/// would fence it if both reach the same metadata members.
fn is_in_use(original: &Path, own: &Path) -> bool {
    let identity = |dir: &Path| std::fs::metadata(dir).ok().map(|dir| (dir.dev(), dir.ino()));
    let is_locked = |lock: std::fs::File| matches!(lock.try_lock_shared(), Err(std::fs::TryLockError::WouldBlock));
    identity(original) != identity(own) && std::fs::File::open(original.join("lock")).is_ok_and(is_locked)
}

/// The device of a volume that this node no longer has attached. All I/O fails.
pub(crate) struct Fenced {
    pub(crate) size: u64,
}

#[async_trait]
impl BlockDevice for Fenced {
    fn size(&self) -> u64 {
        self.size
    }

    async fn read(&self, _: u64, _: u32) -> Result<Bytes, IoError> {
        Err(IoError::Fenced)
    }

    async fn write(&self, _: u64, _: Bytes) -> Result<(), IoError> {
        Err(IoError::Fenced)
    }

    async fn zero(&self, _: u64, _: u64, _: bool) -> Result<(), IoError> {
        Err(IoError::Fenced)
    }

    async fn flush(&self) -> Result<(), IoError> {
        Err(IoError::Fenced)
    }
}

#[async_trait]
impl AttachedDevice for Fenced {
    async fn refresh(&self, _: &str) -> Result<u64, SourceError> {
        Ok(self.size)
    }

    async fn flatten(&self, _: &str, _: &mut (dyn FnMut(u64) + Send)) -> Result<(), SourceError> {
        Err(SourceError::Refused { code: Code::FailedPrecondition, message: IoError::Fenced.to_string() })
    }

    /// The node that has the volume now moves it.
    async fn move_to_pool(&self, _: &str) -> Result<bool, SourceError> {
        Ok(false)
    }

    async fn close(&self) {}
}
