//! Exports a volume through the kernel's nbd driver, served over a socket pair. For kernels that cannot resend FUSE requests.
//!
//! It needs no keeper. When this process exits, its end of the connection closes and requests wait in the driver. A successor
//! finds the device by its name and gives it a new socket pair. See [`crate::nbd_device`] for what the driver does then.

use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use cairn_nbd::Session;
use cairn_types::VolumeId;
use futures::future::FutureExt;
use tokio::sync::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use super::mark::Mark;
use super::nbd_connection::{Connection, Health};
use super::nbd_stream::Stream;
use super::{
    CLOSE_TIMEOUT, Endpoint, Export, ExportError, ExportSpec, ExportState, Exporter, KernelDevice, Removal, blocking,
    check_unclaimed, free, with_cluster_timeout,
};
use crate::device::SharedDevice;
use crate::nbd_device::{self, NbdDevice, Shape};
use crate::{loop_device, mounts};

/// The exporter's name in requests and records.
pub const NAME: &str = "kernel-nbd";

/// How long a shutdown waits for in-flight requests.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the driver may take to notice that a predecessor's connection has ended.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Exports volumes as `/dev/nbdN`.
#[derive(Clone, Debug)]
pub struct KernelNbd {
    mark: Mark,
}

impl KernelNbd {
    pub(crate) fn new(mark: Mark) -> Self {
        Self { mark }
    }

    /// This node's devices.
    fn devices(&self) -> Result<Vec<(VolumeId, NbdDevice)>, ExportError> {
        let found = nbd_device::connected(|name| self.mark.volume(name).is_some());
        let found = found.map_err(ExportError::system("listing nbd devices"))?;
        let is_ours = self.mark.ownership()?;
        let named = found.into_iter().filter_map(|(device, name)| Some((self.mark.volume(&name)?, device)));
        Ok(named.filter(|(volume, device)| is_ours(*volume, &device.path(), None)).collect())
    }

    fn devices_of(&self, volume: VolumeId) -> Result<Vec<NbdDevice>, ExportError> {
        Ok(self.devices()?.into_iter().filter(|(of, _)| *of == volume).map(|(_, device)| device).collect())
    }

    fn new_export(&self, volume: VolumeId, device: NbdDevice, server: Server, served: SharedDevice) -> KernelNbdExport {
        KernelNbdExport { volume, name: self.mark.of(volume), device, served, server, removed: Mutex::new(false) }
    }

    /// Connects what a predecessor left to a new socket pair, of which our end is returned.
    fn take_over(&self, spec: &ExportSpec, endpoint: &Endpoint) -> Result<(NbdDevice, UnixStream), ExportError> {
        let device = self.left(spec, endpoint)?;
        let name = self.mark.of(spec.volume);
        let deadline = Instant::now() + RECONNECT_TIMEOUT;
        loop {
            let (ours, theirs) = socket_pair()?;
            match device.reconnect(&name, &ours, theirs.into()) {
                Ok(true) => return Ok((device, ours)),
                Ok(false) => {}
                // These errors mean that the driver refuses, or that the device does not exist. Others are transient.
                Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::NotFound) => {
                    return Err(nothing(spec, format!("the nbd driver rejects a new connection for it ({error})")));
                }
                Err(error) => return Err(ExportError::system("reconnecting the nbd device")(error)),
            }
            if Instant::now() > deadline {
                return Err(nothing(spec, format!("{} is served by another process", device.path().display())));
            }
            // The driver learns by itself, within moments, that a predecessor's connection has ended.
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// The device on which a predecessor exported the volume, or why there is none.
    fn left(&self, spec: &ExportSpec, endpoint: &Endpoint) -> Result<NbdDevice, ExportError> {
        let step = "inspecting the nbd device";
        let Endpoint::Device(path) = endpoint else { return Err(nothing(spec, "it was a socket".into())) };
        let device = NbdDevice::of_path(path);
        let device = device.ok_or_else(|| nothing(spec, format!("{} is not an nbd device", path.display())))?;
        if !device.is_of(&self.mark.of(spec.volume)).map_err(ExportError::system(step))? {
            return Err(nothing(spec, format!("{} is not connected to it any more", path.display())));
        }
        if device.is_read_only().map_err(ExportError::system(step))? != spec.read_only {
            return Err(nothing(spec, format!("{} was created with different settings", path.display())));
        }
        Ok(device)
    }
}

#[async_trait]
impl Exporter for KernelNbd {
    fn name(&self) -> &'static str {
        NAME
    }

    fn makes_block_device(&self) -> bool {
        true
    }

    fn probe(&self) -> Result<(), ExportError> {
        nbd_device::probe().map_err(|error| {
            let reason = match error.kind() {
                ErrorKind::NotFound => {
                    "the kernel's nbd driver does not answer; load it with `modprobe nbd`; before Linux 6.4, also run in \
                     the host's network namespace or give --host-netns"
                        .to_owned()
                }
                _ => format!("the kernel's nbd driver is not accessible ({error}); run as root"),
            };
            ExportError::Unavailable { exporter: NAME, reason }
        })
    }

    fn load_driver(&self) {
        nbd_device::load_module();
    }

    async fn export(&self, spec: &ExportSpec, device: SharedDevice) -> Result<Box<dyn Export>, ExportError> {
        let (name, described, sector_size) = (self.mark.of(spec.volume), described(spec, &device), spec.sector_size);
        let (ours, theirs) = socket_pair()?;
        // Start the server before the device exists, so that a failure leaves no device behind.
        let server = Server::start(spec, ours, Arc::clone(&device))?;
        let made = blocking(move || {
            let shape = Shape { name: &name, size: described.size, sector_size, flags: described.flags() };
            NbdDevice::connect(theirs.into(), shape)
        });
        Ok(Box::new(self.new_export(spec.volume, made.await?, server, device)))
    }

    async fn resume(
        &self,
        spec: &ExportSpec,
        endpoint: &Endpoint,
        device: SharedDevice,
    ) -> Result<Box<dyn Export>, ExportError> {
        let (this, wanted, at) = (self.clone(), spec.clone(), endpoint.clone());
        let (left, ours) = blocking(move || this.take_over(&wanted, &at)).await?;
        // Where this fails the driver sees its connection end, and waits for another.
        let server = Server::start(spec, ours, Arc::clone(&device))?;
        let export = self.new_export(spec.volume, left, server, device);
        if let Err(error) = export.resize().await {
            tracing::warn!(
                volume = %spec.volume, %error,
                "resize failed: the nbd device keeps its old size until the volume grows again"
            );
        }
        Ok(Box::new(export))
    }

    async fn check_idle(&self, volume: VolumeId) -> Result<(), ExportError> {
        let this = self.clone();
        let devices = blocking(move || this.devices_of(volume)).await?;
        check_unclaimed(devices.into_iter().map(NbdDevice::path).collect()).await
    }

    async fn sweep(&self, volume: VolumeId) -> Result<(), ExportError> {
        let (this, name) = (self.clone(), self.mark.of(volume));
        blocking(move || this.devices_of(volume)?.into_iter().try_for_each(|device| disconnect(device, &name))).await
    }

    async fn tear_down(&self, volume: VolumeId) -> Result<(), ExportError> {
        let (this, name) = (self.clone(), self.mark.of(volume));
        blocking(move || {
            this.devices_of(volume)?.into_iter().try_for_each(|device| {
                // Close the connection first: a filesystem on a failed device unmounts without waiting.
                disconnect(device, &name)?;
                mounts::unmount_all(&device.path())
            })
        })
        .await
    }

    async fn remains(&self) -> Result<Vec<VolumeId>, ExportError> {
        let this = self.clone();
        blocking(move || {
            let mut volumes: Vec<_> = this.devices()?.into_iter().map(|(volume, _)| volume).collect();
            volumes.sort_unstable();
            volumes.dedup();
            Ok(volumes)
        })
        .await
    }
}

fn nothing(spec: &ExportSpec, reason: String) -> ExportError {
    ExportError::NothingToResume { volume: spec.volume, reason }
}

fn disconnect(device: NbdDevice, name: &str) -> Result<(), ExportError> {
    let _views = loop_device::clear_views(&device.path())?;
    device.disconnect(name).map_err(ExportError::system("disconnecting the nbd device"))
}

/// Our end, and the driver's.
fn socket_pair() -> Result<(UnixStream, UnixStream), ExportError> {
    UnixStream::pair().map_err(ExportError::system("making a socket pair"))
}

fn described(spec: &ExportSpec, device: &SharedDevice) -> cairn_nbd::Export {
    let (name, min_block) = (spec.name.clone(), spec.min_block());
    cairn_nbd::Export { name, size: device.size(), read_only: spec.read_only, min_block }
}

/// Our end of the device's connection, and the task that serves it.
struct Server {
    health: Arc<Health>,
    /// Stops taking requests, and completes those in flight.
    stop: CancellationToken,
    /// Closes the connection at once.
    abort: CancellationToken,
    task: TaskTracker,
    _abort_on_drop: DropGuard,
}

impl Server {
    /// # Errors
    /// When the socket cannot be polled.
    fn start(spec: &ExportSpec, ours: UnixStream, device: SharedDevice) -> Result<Self, ExportError> {
        let runtime = device.runtime();
        let _within = runtime.enter();
        let stream = Stream::new(ours).map_err(ExportError::system("serving a socket"))?;
        let (health, session) = (Arc::<Health>::default(), Session::transmitting(described(spec, &device)));
        let connection = Connection::new(session, device, Arc::clone(&health));
        let (stop, abort, task) = (CancellationToken::new(), CancellationToken::new(), TaskTracker::new());
        let (stopped, aborted, volume) = (stop.clone(), abort.clone(), spec.volume);
        task.spawn(async move {
            let ended = tokio::select! {
                () = aborted.cancelled() => return,
                ended = connection.serve(stream, &stopped) => ended,
            };
            match ended {
                Ok(()) => tracing::debug!(%volume, "the kernel's connection has ended"),
                Err(error) => tracing::error!(
                    %volume, %error,
                    "nbd device is no longer served: the kernel's connection has failed"
                ),
            }
        });
        task.close();
        Ok(Self { health, stop, _abort_on_drop: abort.clone().drop_guard(), abort, task })
    }

    fn state(&self) -> ExportState {
        ExportState::of(self.health.is_fenced(), self.task.is_empty())
    }

    async fn hang_up(&self) {
        self.abort.cancel();
        self.task.wait().await;
    }
}

struct KernelNbdExport {
    volume: VolumeId,
    /// The device's name in the driver.
    name: String,
    device: NbdDevice,
    served: SharedDevice,
    server: Server,
    removed: Mutex<bool>,
}

#[async_trait]
impl KernelDevice for KernelNbdExport {
    fn path(&self) -> PathBuf {
        self.device.path()
    }

    fn is_ours(&self) -> std::io::Result<bool> {
        self.device.is_of(&self.name)
    }

    fn state(&self) -> ExportState {
        self.server.state()
    }

    fn served(&self) -> &SharedDevice {
        &self.served
    }

    async fn free_idle(&self) -> Result<bool, ExportError> {
        let (device, name) = (self.device, self.name.clone());
        blocking(move || {
            let freed = device.disconnect_idle(&name, CLOSE_TIMEOUT);
            let freed = freed.and_then(|freed| Ok(freed || !device.keep_connected(&name)?));
            freed.map_err(ExportError::system("disconnecting the nbd device"))
        })
        .await
    }

    /// Closes the connection first, so that no request waits for this process.
    async fn free_by_force(&self) -> Result<(), ExportError> {
        self.server.hang_up().await;
        let (device, name) = (self.device, self.name.clone());
        blocking(move || disconnect(device, &name)).await
    }
}

#[async_trait]
impl Export for KernelNbdExport {
    fn endpoint(&self) -> Endpoint {
        Endpoint::Device(self.device.path())
    }

    fn state(&self) -> ExportState {
        self.server.state()
    }

    fn fence(&self) {
        self.server.health.fence();
    }

    async fn resize(&self) -> Result<u64, ExportError> {
        let (device, name, size) = (self.device, self.name.clone(), self.served.size());
        let step = "resizing the nbd device";
        if device.size().map_err(ExportError::system(step))? != size {
            // The driver may block changes to all other devices until this one's requests complete. So first check that the
            // cluster answers.
            with_cluster_timeout(self.served.flush().map(|_| Ok(()))).await?;
            with_cluster_timeout(blocking(move || device.resize(&name, size).map_err(ExportError::system(step))))
                .await?;
        }
        Ok(size)
    }

    async fn remove(&self, removal: Removal) -> Result<(), ExportError> {
        let mut removed = self.removed.lock().await;
        if *removed {
            return Ok(());
        }
        free(self, removal).await?;
        self.server.hang_up().await;
        *removed = true;
        tracing::info!(volume = %self.volume, device = %self.device.path().display(), "nbd device removed");
        Ok(())
    }

    /// The keeper has nothing of this export.
    async fn keep(&self) -> Result<(), ExportError> {
        Ok(())
    }

    async fn leave(&self) {
        self.server.stop.cancel();
        if tokio::time::timeout(LEAVE_TIMEOUT, self.server.task.wait()).await.is_err() {
            tracing::warn!(
                volume = %self.volume,
                "stopping with requests in flight; the kernel resends them to the next attach daemon"
            );
        }
        self.server.hang_up().await;
    }
}
