//! A start after a restart or a kill: what the records name is taken over, what they do not name is cleared away.
//!
//! Whoever uses a device meanwhile waits. Weather is waited out without limit (giving up would turn a pause into
//! I/O errors); only a holding that has ended makes the device fail.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_types::VolumeId;
use tonic::Code;

use crate::daemon::{Active, Daemon, DaemonError, Turn, continued, spec, take_back};
use crate::device::{BlockDevice, IoError};
use crate::exporter::{ExportError, Exporter};
use crate::health::LostDevice;
use crate::record::{Record, RecordedEndpoint};
use crate::source::{Held, HeldDevice, SourceError, Want};

const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// How often the keeper's holdings are looked at: one packet each way for each of them.
const KEEP_EVERY: Duration = Duration::from_secs(1);

impl Daemon {
    /// Clears away what no record names, and takes over the rest in tasks, each of which has its volume's turn
    /// before this returns.
    pub(crate) async fn start(self: &Arc<Self>) -> Result<(), DaemonError> {
        for (volume, record) in self.records().await {
            if let Some(original) = record.directory.filter(|original| is_in_use(Path::new(original), &self.dir)) {
                tracing::warn!(%volume, original, "dropping an export that was copied from a running daemon's directory");
                self.write(volume, None).await?;
            }
        }
        let records = self.records().await;
        for exporter in &self.exporters.0 {
            for volume in exporter.remains().await? {
                if records.get(&volume).is_none_or(|record| record.endpoint.is_none()) {
                    tracing::warn!(%volume, exporter = exporter.name(), "clearing away what nobody exports");
                    exporter.sweep(volume).await?;
                }
            }
        }
        for (volume, record) in records {
            let turn = self.turn(volume).await?;
            let request_id = format!("restart-{volume}-{}", record.generation);
            let daemon = self.clone();
            self.tasks.spawn(async move {
                let shutdown = daemon.shutdown.clone();
                tokio::select! {
                    () = shutdown.cancelled() => {}
                    _ = daemon.taken_over(turn, volume, &request_id) => {}
                }
            });
        }
        Ok(())
    }

    /// Waits until everything that a predecessor left of a volume is taken over, or removed by somebody else meanwhile.
    ///
    /// # Errors
    /// What was in the way when the daemon had to stop.
    pub(crate) async fn taken_over(
        &self,
        mut turn: Turn,
        volume: VolumeId,
        request_id: &str,
    ) -> Result<Turn, DaemonError> {
        let mut pause = FIRST_PAUSE;
        while let Err(error) = self.go_on(&turn, volume, request_id).await {
            tracing::warn!(%volume, %error, "could not go on with it yet");
            turn.set_takeover_error(Some(error.to_string()));
            if self.shutdown.is_cancelled() {
                return Err(error);
            }
            turn = turn.give_way(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
        turn.set_takeover_error(None);
        Ok(turn)
    }

    /// One attempt to take over what a predecessor left of a volume, unless that has been done. The record is read each time:
    /// an attempt that fails half way may have begun a generation, which the next one continues.
    pub(crate) async fn go_on(&self, turn: &Turn, volume: VolumeId, request_id: &str) -> Result<(), DaemonError> {
        match self.record(volume).await {
            Some(record) if !turn.is_served() => match record.endpoint {
                Some(_) => self.resume(turn, volume, record, request_id).await,
                None => self.finish(volume, &record, request_id).await,
            },
            _ => Ok(()),
        }
    }

    /// An export that was being made or removed: its holding ends.
    async fn finish(&self, volume: VolumeId, record: &Record, request_id: &str) -> Result<(), DaemonError> {
        match self.detach(volume, record, request_id).await {
            Err(error) if error.is_transient() => Err(error.into()),
            _ => self.write(volume, None).await,
        }
    }

    async fn resume(
        &self,
        turn: &Turn,
        volume: VolumeId,
        mut record: Record,
        request_id: &str,
    ) -> Result<(), DaemonError> {
        let exporter = self.exporters.named(&record.exporter)?;
        if !self.is_of_this_cluster(&record) {
            let message = format!("it was exported from cluster {}", record.cluster.as_deref().unwrap_or_default());
            let why = SourceError::Refused { code: Code::FailedPrecondition, message };
            return self.fail(turn, volume, &record, exporter.as_ref(), &why).await;
        }
        let want = Want {
            volume,
            mode: record.mode,
            steal: false,
            continues: continued(&record),
            request_id: request_id.to_owned(),
        };
        let mut held = match self.source.attach(&want).await {
            Err(error) if error.ends_holding() => {
                return self.fail(turn, volume, &record, exporter.as_ref(), &error).await;
            }
            held => held?,
        };
        record.generation = held.generation;
        record.size = held.device.size();
        (record.cluster, record.directory) = (self.source.cluster_id(), self.directory());
        self.write(volume, Some(record.clone())).await?;
        if record.overlay {
            held.device = crate::overlay::wrap(&self.dir, volume, held.device.clone(), true).await?;
        }
        let (export, lost) = match self.show_again(volume, &mut record, exporter.as_ref(), &held).await {
            Err(DaemonError::Choice(why)) => {
                tracing::error!(%volume, %why, "is not exported any more");
                crate::daemon::close(held.device.as_ref()).await;
                return self.finish(volume, &record, request_id).await;
            }
            shown => shown?,
        };
        // Only a new device makes this another record, and nobody uses that yet.
        if let Err(error) = self.write(volume, Some(record.clone())).await {
            take_back(volume, export.as_ref()).await;
            return Err(error);
        }
        self.activate(turn, volume, Active::new(held.device, export, lost));
        tracing::info!(%volume, generation = %record.generation, endpoint = ?record.endpoint, "exported again");
        Ok(())
    }

    async fn show_again(
        &self,
        volume: VolumeId,
        record: &mut Record,
        exporter: &dyn Exporter,
        held: &Held,
    ) -> Result<(Box<dyn crate::exporter::Export>, Option<LostDevice>), DaemonError> {
        let endpoint = record.endpoint.as_ref().expect("only exports with an endpoint are resumed").into();
        let spec = spec(volume, record);
        let why = match exporter.resume(&spec, &endpoint, held.device.clone()).await {
            Ok(export) => return Ok((export, None)),
            Err(why @ ExportError::NothingToResume { .. }) => why,
            Err(other) => return Err(other.into()),
        };
        tracing::error!(%volume, %why, "cannot be taken over; whoever had it open sees I/O errors, a new device is made");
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

    /// The holding has ended: the device answers every request with an error, until it is unexported.
    async fn fail(
        &self,
        turn: &Turn,
        volume: VolumeId,
        record: &Record,
        exporter: &dyn Exporter,
        why: &SourceError,
    ) -> Result<(), DaemonError> {
        tracing::error!(%volume, %why, "fenced while this daemon was away; I/O fails now");
        let device: Arc<dyn HeldDevice> = Arc::new(Fenced { size: record.size });
        let endpoint = record.endpoint.as_ref().expect("only exports with an endpoint are resumed").into();
        match exporter.resume(&spec(volume, record), &endpoint, device.clone()).await {
            Ok(export) => {
                export.fence();
                self.activate(turn, volume, Active::new(device, export, None));
                Ok(())
            }
            Err(ExportError::NothingToResume { .. }) => {
                exporter.sweep(volume).await?;
                self.write(volume, None).await
            }
            Err(other) => Err(other.into()),
        }
    }

    /// Has the keeper hold what it should, for as long as the daemon runs.
    pub(crate) async fn keep(self: Arc<Self>) {
        let mut well = true;
        let mut clock = tokio::time::interval(KEEP_EVERY);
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
                tracing::error!(%volume, %error, "a restart of this daemon would now cost I/O errors");
            }
            well = failure.is_none();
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

/// A device that somebody else holds now.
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
impl HeldDevice for Fenced {
    async fn refresh(&self, _: &str) -> Result<u64, SourceError> {
        Ok(self.size)
    }

    async fn flatten(&self, _: &str, _: &mut (dyn FnMut(u64) + Send)) -> Result<(), SourceError> {
        Err(SourceError::Refused { code: Code::FailedPrecondition, message: IoError::Fenced.to_string() })
    }

    /// That is for who holds it now.
    async fn bring(&self, _: &str) -> Result<bool, SourceError> {
        Ok(false)
    }

    async fn close(&self) {}
}
