//! The handle to an open volume.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use cairn_client_core::{Config, IoError, MAX_ZERO, Op, Timing};
use cairn_meta_client::{MapWatch, MetaClient};
use cairn_rpc::Backoff;
use cairn_types::SnapId;
use tokio::sync::{mpsc, oneshot};

use crate::driver::{Command, Control, Driver};
use crate::gate::{self, SnapshotGate};
use crate::stopwatch::Stopwatch;
use crate::{Backing, Holding, Keys};

/// Limits and timeouts of an open volume.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Maximum concurrent operations; more wait.
    pub max_ops: usize,
    /// Maximum bytes that operations hold in memory; more operations wait.
    pub max_bytes: u64,
    /// Maximum in-flight requests to OSDs.
    pub max_requests: usize,
    /// When requests are sent again.
    pub timing: Timing,
    /// Timeout for connecting to one address of an OSD.
    pub dial_deadline: Duration,
    /// Pauses between attempts to connect.
    pub backoff: Backoff,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            max_ops: 256,
            max_bytes: 64 << 20,
            max_requests: 256,
            timing: Timing::default(),
            dial_deadline: Duration::from_secs(2),
            backoff: Backoff::default(),
        }
    }
}

/// Why an operation returned no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum VolumeError {
    /// The operation failed permanently.
    #[error(transparent)]
    Io(#[from] IoError),
    /// The caller's deadline passed. The operation continues, and its outcome is unknown.
    #[error("the volume operation did not end within {} ms; it is still running", deadline.as_millis())]
    Deadline {
        /// The deadline that the caller set.
        deadline: Duration,
    },
    /// The volume was closed.
    #[error("the volume is closed")]
    Closed,
}

/// The oldest request of a volume that has no answer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stall {
    /// How long it has waited.
    pub waited: Duration,
    /// What it waits for, as a sentence.
    pub cause: String,
}

/// What handles and the task share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) size: AtomicU64,
    pub(crate) fatal: OnceLock<IoError>,
    /// Whether an operation is in progress.
    pub(crate) busy: AtomicBool,
    /// See [`Volume::open_waiting`].
    pub(crate) waits_for_compatible_osd: bool,
    /// Runs while the volume's limits hold an operation back. Operations that are admitted at once do not touch it.
    throttled: Mutex<Stopwatch>,
}

impl Shared {
    pub(crate) fn throttled(&self) -> MutexGuard<'_, Stopwatch> {
        self.throttled.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An open volume. Clones are handles to the same session. When the last is dropped the session ends at once; use
/// [`Volume::close`] to complete operations that no caller awaits.
#[derive(Clone, Debug)]
pub struct Volume {
    commands: mpsc::Sender<Command>,
    control: mpsc::UnboundedSender<Control>,
    shared: Arc<Shared>,
    deadline: Option<Duration>,
}

impl Volume {
    /// Opens an attached volume. Must be called within a tokio runtime; returns at once, and operations wait for maps and
    /// connections. Without `meta` no snapshot of it can be taken. The session fails when a request needs an OSD whose
    /// protocol version is incompatible, or with which no TLS connection can be made. OSDs are dialled with the credentials of
    /// `meta`, or without it with those of this process.
    #[must_use]
    pub fn open(holding: &Holding, maps: MapWatch, meta: Option<MetaClient>, options: Options) -> Self {
        Self::open_with_keys(holding, &Keys::default(), maps, meta, options)
    }

    /// Like [`Volume::open`], for a volume or snapshot that may be encrypted. Without keys, only its block status can be read.
    #[must_use]
    pub fn open_with_keys(
        holding: &Holding,
        keys: &Keys,
        maps: MapWatch,
        meta: Option<MetaClient>,
        options: Options,
    ) -> Self {
        let (volume, driver) = Self::new(holding, keys, maps, meta, options, false, 0);
        tokio::spawn(driver.run());
        volume
    }

    /// Like [`Volume::open`], but a request that needs an incompatible OSD waits, and the cause is logged as an error.
    #[must_use]
    pub fn open_waiting(holding: &Holding, maps: MapWatch, meta: Option<MetaClient>, options: Options) -> Self {
        let (volume, driver) = Self::new(holding, &Keys::default(), maps, meta, options, true, 0);
        tokio::spawn(driver.run());
        volume
    }

    /// Like [`Volume::open_waiting`], but each snapshot waits at the gate, for at most 4 s, while writes go on into it.
    /// That is the time to flush a cache above the volume. Snapshots of a read-only session never wait.
    #[must_use]
    pub fn open_gated(holding: &Holding, maps: MapWatch, meta: MetaClient, options: Options) -> (Self, SnapshotGate) {
        Self::open_gated_with_keys(holding, &Keys::default(), maps, meta, options)
    }

    /// Like [`Volume::open_gated`], for a volume that may be encrypted.
    #[must_use]
    pub fn open_gated_with_keys(
        holding: &Holding,
        keys: &Keys,
        maps: MapWatch,
        meta: MetaClient,
        options: Options,
    ) -> (Self, SnapshotGate) {
        Self::open_with_backing(holding, keys, None, maps, meta, options)
    }

    /// Like [`Volume::open_gated_with_keys`]. A volume from [`Holding::attach_restoring`] needs its backing while it has a
    /// `backup_source`. Reads wait while the backing is unavailable.
    #[must_use]
    pub fn open_with_backing(
        holding: &Holding,
        keys: &Keys,
        backing: Option<Arc<dyn Backing>>,
        maps: MapWatch,
        meta: MetaClient,
        options: Options,
    ) -> (Self, SnapshotGate) {
        let backing_size = backing.as_ref().map_or(0, |backing| backing.size());
        let (volume, mut driver) =
            Self::new(holding, keys, maps.clone(), Some(meta.clone()), options, true, backing_size);
        if let Some(backing) = backing {
            driver.set_backing(backing);
        }
        let (gate, gate_driver) = gate::pair(volume.control.clone(), maps, meta);
        if !holding.read_only {
            driver.set_gate(gate_driver);
        }
        tokio::spawn(driver.run());
        (volume, gate)
    }

    fn new(
        holding: &Holding,
        keys: &Keys,
        maps: MapWatch,
        meta: Option<MetaClient>,
        options: Options,
        waits_for_compatible_osd: bool,
        backing_size: u64,
    ) -> (Self, Driver) {
        let config = Config {
            session: holding.session,
            volume: holding.volume,
            pool: holding.pool,
            generation: holding.generation,
            min_epoch: holding.epoch,
            size: holding.size,
            object_size: holding.object_size,
            snap_context: holding.snap_context,
            read_only: holding.read_only,
            view: holding.view,
            parents: holding.parents.clone(),
            backing_size,
            ciphers: keys.0.clone(),
            max_ops: options.max_ops,
            max_bytes: options.max_bytes,
            max_requests: options.max_requests,
            timing: options.timing,
        };
        let shared = Arc::new(Shared {
            size: AtomicU64::new(holding.size),
            fatal: OnceLock::new(),
            busy: AtomicBool::new(false),
            waits_for_compatible_osd,
            throttled: Mutex::default(),
        });
        let (commands, receiver) = mpsc::channel(options.max_ops.max(1));
        let (control, controls) = mpsc::unbounded_channel();
        let driver = Driver::new(config, options, Arc::clone(&shared), (receiver, controls), (maps, meta));
        (Self { commands, control, shared, deadline: None }, driver)
    }

    /// A handle whose operations give up waiting after this long.
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self { deadline: Some(deadline), ..self.clone() }
    }

    /// The volume's size in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.shared.size.load(Ordering::Relaxed)
    }

    /// Why every operation fails from now on, if so.
    #[must_use]
    pub fn failure(&self) -> Option<IoError> {
        self.shared.fatal.get().copied()
    }

    /// The total time during which the volume's IOPS and bandwidth limits have held this session's operations back.
    #[must_use]
    pub fn throttled(&self) -> Duration {
        self.shared.throttled().total()
    }

    /// The oldest request without an answer, if there is one. An idle volume's task is not woken.
    pub async fn stall(&self) -> Option<Stall> {
        if !self.shared.busy.load(Ordering::Relaxed) {
            return None;
        }
        let (done, answer) = oneshot::channel();
        self.control.send(Control::Stall { done }).ok()?;
        answer.await.ok()?
    }

    /// Reads bytes of any alignment, at most [`cairn_client_core::MAX_DATA`].
    ///
    /// # Errors
    /// [`VolumeError`].
    pub async fn read_at(&self, offset: u64, len: u64) -> Result<Bytes, VolumeError> {
        self.run(Op::Read { offset, len }).await
    }

    /// Writes bytes of any alignment, at most [`cairn_client_core::MAX_DATA`]; they are durable when it returns.
    /// Writes that overlap are executed in the order in which their futures were first polled.
    ///
    /// # Errors
    /// [`VolumeError`]; any part of the range may or may not have been written.
    pub async fn write_at(&self, offset: u64, data: Bytes) -> Result<(), VolumeError> {
        self.run(Op::Write { offset, data }).await.map(|_| ())
    }

    /// Makes a range of any length and alignment read as zeros; `unmap` also frees its space.
    ///
    /// # Errors
    /// [`VolumeError`]; any part of the range may or may not have been zeroed.
    pub async fn zero_at(&self, offset: u64, len: u64, unmap: bool) -> Result<(), VolumeError> {
        let (mut offset, mut left) = (offset, len);
        while left > 0 {
            let len = left.min(MAX_ZERO);
            self.run(Op::Zero { offset, len, unmap }).await?;
            offset += len;
            left -= len;
        }
        Ok(())
    }

    /// The status of a range of at most [`MAX_ZERO`] bytes, as one byte per block: [`crate::ABSENT`], [`crate::ZERO`] or
    /// [`crate::DATA`]. `since`: only blocks written after this snapshot. `parents`: include the blocks that a clone reads
    /// from its parents.
    ///
    /// # Errors
    /// [`VolumeError`].
    pub async fn status_at(&self, offset: u64, len: u64, since: SnapId, parents: bool) -> Result<Bytes, VolumeError> {
        self.run(Op::Status { offset, len, since, parents }).await
    }

    /// Copies the blocks that a clone reads from its parents into it, in a range of at most [`cairn_client_core::MAX_DATA`].
    ///
    /// # Errors
    /// [`VolumeError`]; any part of the range may or may not have been copied.
    pub async fn copy_up_at(&self, offset: u64, len: u64) -> Result<(), VolumeError> {
        self.run(Op::CopyUp { offset, len }).await.map(|_| ())
    }

    /// Writes those blocks of `data` that the volume lacks. `data` must be whole blocks that were read from its backing.
    ///
    /// # Errors
    /// [`VolumeError`]; any part of the range may or may not have been copied.
    pub async fn copy_in_at(&self, offset: u64, data: Bytes) -> Result<(), VolumeError> {
        self.run(Op::CopyIn { offset, data }).await.map(|_| ())
    }

    /// For a clone that has been copied up completely: returns when this session has stopped reading its parents for good.
    /// They may be released then.
    ///
    /// # Errors
    /// [`VolumeError`].
    pub async fn let_go_of_parents(&self) -> Result<(), VolumeError> {
        self.run(Op::LetGo).await.map(|_| ())
    }

    /// Returns when every earlier write is durable.
    ///
    /// # Errors
    /// [`VolumeError`].
    pub async fn flush(&self) -> Result<(), VolumeError> {
        self.run(Op::Flush).await.map(|_| ())
    }

    /// Tells the session that the volume has grown.
    ///
    /// # Errors
    /// When it is closed.
    pub async fn grow_to(&self, size: u64) -> Result<(), VolumeError> {
        let (done, answer) = oneshot::channel();
        self.tell(Command::Grow { size, done }).await?;
        answer.await.map_err(|_| VolumeError::Closed)
    }

    /// Waits for the operations in flight and ends the session; no handle works after that. The volume stays attached: detach
    /// it through the metadata service.
    pub async fn close(&self) {
        let (done, answer) = oneshot::channel();
        if self.tell(Command::Close { done }).await.is_ok() {
            // An error means that the task has ended, which is what was asked for.
            let _ = answer.await;
        }
    }

    async fn tell(&self, command: Command) -> Result<(), VolumeError> {
        self.commands.send(command).await.map_err(|_| VolumeError::Closed)
    }

    async fn run(&self, op: Op) -> Result<Bytes, VolumeError> {
        let (done, answer) = oneshot::channel();
        let ended = async {
            self.tell(Command::Run { op, done }).await?;
            answer.await.map_err(|_| VolumeError::Closed)?.map_err(VolumeError::Io)
        };
        match self.deadline {
            None => ended.await,
            Some(deadline) => {
                tokio::time::timeout(deadline, ended).await.unwrap_or(Err(VolumeError::Deadline { deadline }))
            }
        }
    }
}
