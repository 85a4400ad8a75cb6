//! An NBD server on a unix socket: for qemu, libnbd and fio, and for machines without a usable kernel block driver.
//!
//! Each volume has one socket, and only the owner can access the socket and its directory. The socket appears under its name
//! when it is ready. There is nothing to take over from a predecessor: a connection ends with the process that served it, and
//! clients reconnect.

use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use cairn_nbd::Session;
use cairn_types::VolumeId;
use tokio::net::UnixListener;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use super::nbd_connection::{Connection, Health};
use super::nbd_stream::Stream;
use super::{Endpoint, Export, ExportError, ExportSpec, ExportState, Exporter, Removal};
use crate::device::SharedDevice;

/// The exporter's name in requests and records.
pub const NAME: &str = "nbd-socket";

/// How sockets are named: `vol-7.nbd`.
const SUFFIX: &str = ".nbd";
/// Connections to one export at once; more wait to be accepted.
const MAX_CONNECTIONS: usize = 64;
/// How long a shutdown waits for in-flight requests.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Exports volumes as NBD sockets in one directory.
#[derive(Clone, Debug)]
pub struct NbdSocket {
    directory: PathBuf,
}

impl NbdSocket {
    /// The directory is made when it is first needed. Keep its path short: a socket's path has at most 107 bytes.
    #[must_use]
    pub fn new(directory: PathBuf) -> Self {
        Self { directory }
    }

    fn path(&self, volume: VolumeId) -> PathBuf {
        self.directory.join(format!("{volume}{SUFFIX}"))
    }

    fn volume_of(file: &str) -> Option<VolumeId> {
        file.strip_suffix(SUFFIX)?.strip_prefix("vol-")?.parse().ok().map(VolumeId)
    }

    /// Creates the volume's listener. At no time can anyone but its owner connect to it.
    fn bind(&self, path: &Path) -> Result<UnixListener, ExportError> {
        let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.directory);
        made.map_err(ExportError::system("making the directory of NBD sockets"))?;
        let fresh = path.with_extension("new");
        unlink(&fresh)?;
        let listener = UnixListener::bind(&fresh).map_err(ExportError::system("binding the NBD socket"))?;
        std::fs::set_permissions(&fresh, std::fs::Permissions::from_mode(0o600))
            .and_then(|()| std::fs::rename(&fresh, path))
            .map_err(ExportError::system("naming the NBD socket"))?;
        Ok(listener)
    }
}

fn unlink(path: &Path) -> Result<(), ExportError> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(ExportError::system("removing the NBD socket")(error))
        }
        _ => Ok(()),
    }
}

#[async_trait]
impl Exporter for NbdSocket {
    fn name(&self) -> &'static str {
        NAME
    }

    fn makes_block_device(&self) -> bool {
        false
    }

    fn probe(&self) -> Result<(), ExportError> {
        Ok(())
    }

    async fn export(&self, spec: &ExportSpec, device: SharedDevice) -> Result<Box<dyn Export>, ExportError> {
        let path = self.path(spec.volume);
        let runtime = device.runtime();
        let _within = runtime.enter();
        let listener = self.bind(&path)?;
        let server = Server {
            spec: spec.clone(),
            device,
            health: Arc::new(Health::default()),
            admission: Arc::new(Mutex::new(Admission { open: 0, shut: false })),
            stop: CancellationToken::new(),
            abort: CancellationToken::new(),
            tasks: TaskTracker::new(),
        };
        server.tasks.spawn(server.clone().accept(listener));
        tracing::info!(volume = %spec.volume, socket = %path.display(), "volume exported on an nbd socket");
        Ok(Box::new(NbdExport { path, _abort_on_drop: server.abort.clone().drop_guard(), server }))
    }

    async fn resume(
        &self,
        spec: &ExportSpec,
        _endpoint: &Endpoint,
        _device: SharedDevice,
    ) -> Result<Box<dyn Export>, ExportError> {
        let reason = "NBD connections end with the process that serves them".into();
        Err(ExportError::NothingToResume { volume: spec.volume, reason })
    }

    async fn sweep(&self, volume: VolumeId) -> Result<(), ExportError> {
        let path = self.path(volume);
        unlink(&path.with_extension("new"))?;
        unlink(&path)
    }

    async fn remains(&self) -> Result<Vec<VolumeId>, ExportError> {
        let entries = match std::fs::read_dir(&self.directory) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            listed => listed.map_err(ExportError::system("listing the directory of NBD sockets"))?,
        };
        let mut found = Vec::new();
        for entry in entries {
            let entry = entry.map_err(ExportError::system("listing the directory of NBD sockets"))?;
            found.extend(entry.file_name().to_str().and_then(Self::volume_of));
        }
        found.sort_unstable();
        Ok(found)
    }
}

/// The number of connected clients, and whether new ones are accepted.
#[derive(Debug)]
struct Admission {
    open: usize,
    shut: bool,
}

/// One export's tasks and what they share.
#[derive(Clone)]
struct Server {
    spec: ExportSpec,
    device: SharedDevice,
    health: Arc<Health>,
    admission: Arc<Mutex<Admission>>,
    /// Stops accepting clients, and completes the in-flight requests.
    stop: CancellationToken,
    /// Closes all connections at once.
    abort: CancellationToken,
    tasks: TaskTracker,
}

impl Server {
    async fn accept(self, listener: UnixListener) {
        let slots = Arc::new(tokio::sync::Semaphore::new(MAX_CONNECTIONS));
        loop {
            let slot = Arc::clone(&slots).acquire_owned().await.expect("the semaphore is never closed");
            let stream = tokio::select! {
                () = self.stop.cancelled() => return,
                () = self.abort.cancelled() => return,
                accepted = listener.accept() => match accepted.and_then(|(stream, _)| Stream::new(stream.into_std()?)) {
                    Ok(stream) => stream,
                    Err(error) => {
                        // Most likely out of file descriptors, which is transient.
                        tracing::warn!(volume = %self.spec.volume, %error, "cannot accept an nbd connection");
                        tokio::time::sleep(Duration::from_millis(100)).await;
                        continue;
                    }
                },
            };
            if self.enter() {
                let server = self.clone();
                self.tasks.spawn(async move {
                    server.serve(stream).await;
                    server.leave();
                    drop(slot);
                });
            }
        }
    }

    async fn serve(&self, stream: Stream) {
        let export = cairn_nbd::Export {
            name: self.spec.name.clone(),
            size: self.device.size(),
            read_only: self.spec.read_only,
            min_block: self.spec.min_block(),
        };
        let connection = Connection::new(Session::new(export), Arc::clone(&self.device), Arc::clone(&self.health));
        let ended = tokio::select! {
            () = self.abort.cancelled() => return,
            ended = connection.serve(stream, &self.stop) => ended,
        };
        match ended {
            Ok(()) => tracing::debug!(volume = %self.spec.volume, "nbd client disconnected"),
            Err(error) => tracing::info!(volume = %self.spec.volume, %error, "closed an nbd connection after an error"),
        }
    }

    fn admission(&self) -> std::sync::MutexGuard<'_, Admission> {
        self.admission.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn enter(&self) -> bool {
        let mut admission = self.admission();
        admission.open += usize::from(!admission.shut);
        !admission.shut
    }

    fn leave(&self) {
        self.admission().open -= 1;
    }

    /// Stops admitting clients, unless one is connected.
    fn close_if_idle(&self) -> bool {
        let mut admission = self.admission();
        admission.shut |= admission.open == 0;
        admission.shut
    }

    async fn ended(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }
}

struct NbdExport {
    path: PathBuf,
    server: Server,
    _abort_on_drop: DropGuard,
}

#[async_trait]
impl Export for NbdExport {
    fn endpoint(&self) -> Endpoint {
        Endpoint::Socket(self.path.clone())
    }

    fn state(&self) -> ExportState {
        if self.server.health.is_fenced() {
            return ExportState::Fenced;
        }
        let ended = self.server.stop.is_cancelled() || self.server.abort.is_cancelled();
        if ended { ExportState::Failed } else { ExportState::Serving }
    }

    fn fence(&self) {
        self.server.health.fence();
    }

    /// Clients learn the size when they connect.
    async fn resize(&self) -> Result<u64, ExportError> {
        Ok(self.server.device.size())
    }

    async fn remove(&self, removal: Removal) -> Result<(), ExportError> {
        match removal {
            Removal::IfIdle if !self.server.close_if_idle() => {
                return Err(ExportError::InUse { endpoint: self.path.display().to_string(), users: Vec::new() });
            }
            Removal::IfIdle => self.server.stop.cancel(),
            Removal::Force => self.server.abort.cancel(),
        }
        self.server.ended().await;
        // What was answered is durable already: nothing to flush.
        unlink(&self.path)
    }

    async fn keep(&self) -> Result<(), ExportError> {
        Ok(())
    }

    async fn leave(&self) {
        self.server.stop.cancel();
        if tokio::time::timeout(LEAVE_TIMEOUT, self.server.ended()).await.is_err() {
            tracing::warn!(
                volume = %self.server.spec.volume,
                "stopping with requests in flight on an nbd socket; the client gets no reply to them"
            );
        }
    }
}
