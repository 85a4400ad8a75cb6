//! The `Exporter` and `Export` traits, and the code that all exporters share.
//!
//! An exporter turns a [`BlockDevice`](crate::device::BlockDevice) into a kernel block device or a socket. It knows
//! nothing of the cluster and keeps no list of its exports: the daemon does.

pub mod fuse_loop;
pub mod kernel_nbd;
pub(crate) mod mark;
mod nbd_connection;
pub mod nbd_socket;
mod nbd_stream;
pub mod ublk;

use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use cairn_types::{BLOCK_SIZE, UnsupportedFormat, VolumeId};
use futures::future::FutureExt;

use crate::device::SharedDevice;
use crate::keeper::KeeperError;
use crate::mounts;

/// Timeout for a device operation that waits for the cluster.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for transient users of a device, such as udev probes and starting containers.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The parameters of an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportSpec {
    /// The volume. An exporter exports each volume at most once.
    pub volume: VolumeId,
    /// Its name, for logs and for clients that ask.
    pub name: String,
    /// Writes are refused.
    pub read_only: bool,
    /// Other nodes write to it too.
    pub shared: bool,
    /// Logical sector size of a block device, in bytes: 512 or 4096. It only sets what the kernel may ask for, since the
    /// device below takes any alignment. A device that is taken over keeps the size that it was created with.
    pub sector_size: u32,
}

impl ExportSpec {
    /// The minimum write size for an NBD client, in bytes. A partial block write is a read-modify-write, so two nodes that
    /// did it would undo each other's writes.
    pub(crate) fn min_block(&self) -> u32 {
        if self.shared { BLOCK_SIZE } else { 1 }
    }
}

/// The device or socket of an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// A block device, `/dev/loopN`, `/dev/nbdN` or `/dev/ublkbN`.
    Device(PathBuf),
    /// A unix socket.
    Socket(PathBuf),
}

/// The state of an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExportState {
    /// Requests are answered.
    Serving,
    /// Another attachment took the volume over; every request fails at once.
    Fenced,
    /// The kernel or the socket is gone; only removing and exporting again helps.
    Failed,
}

impl ExportState {
    fn of(fenced: bool, ended: bool) -> Self {
        match (fenced, ended) {
            (true, _) => Self::Fenced,
            (false, true) => Self::Failed,
            (false, false) => Self::Serving,
        }
    }

    /// The value of `Exported.state`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Serving => "serving",
            Self::Fenced => "fenced",
            Self::Failed => "failed",
        }
    }
}

/// Whether an export that is in use may be removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// Refuse with [`ExportError::InUse`] while something has the device open.
    IfIdle,
    /// Fail whatever is in flight, then remove.
    Force,
}

/// One method of exporting volumes.
#[async_trait]
pub trait Exporter: Send + Sync + 'static {
    /// The exporter's name, as in `ExportRequest.exporter`.
    fn name(&self) -> &'static str;

    /// Whether it creates kernel block devices.
    fn makes_block_device(&self) -> bool;

    /// Checks that this machine supports the exporter.
    ///
    /// # Errors
    /// [`ExportError::Unavailable`], with what is missing.
    fn probe(&self) -> Result<(), ExportError>;

    /// Has the kernel load its driver. Called only when no exporter can make a block device. Blocks.
    fn load_driver(&self) {}

    /// Exports the volume. A failure leaves nothing behind.
    ///
    /// # Errors
    /// [`ExportError`].
    async fn export(&self, spec: &ExportSpec, device: SharedDevice) -> Result<Box<dyn Export>, ExportError>;

    /// Takes over a predecessor's export, so that its users see a pause and no error. Requests that the predecessor did not
    /// answer are executed again.
    ///
    /// # Errors
    /// [`ExportError::NothingToResume`] when it cannot be taken over; then `sweep` and `export`.
    async fn resume(
        &self,
        spec: &ExportSpec,
        endpoint: &Endpoint,
        device: SharedDevice,
    ) -> Result<Box<dyn Export>, ExportError>;

    /// Checks that this build reads the format of everything a predecessor left. Changes nothing.
    ///
    /// # Errors
    /// [`ExportError::Format`], or [`ExportError::Keeper`]. The daemon must not start then.
    async fn check_formats(&self) -> Result<(), ExportError> {
        Ok(())
    }

    /// Fails if an unserved device that a predecessor left of the volume is mounted or otherwise claimed.
    ///
    /// # Errors
    /// [`ExportError::InUse`].
    async fn check_idle(&self, _volume: VolumeId) -> Result<(), ExportError> {
        Ok(())
    }

    /// Removes the unserved leftovers of a predecessor's export of the volume, even of an unfinished one.
    ///
    /// # Errors
    /// [`ExportError`].
    async fn sweep(&self, volume: VolumeId) -> Result<(), ExportError>;

    /// Like `sweep`, and also unmounts the filesystems on the volume's devices. For tearing the node down.
    ///
    /// # Errors
    /// [`ExportError`].
    async fn tear_down(&self, volume: VolumeId) -> Result<(), ExportError> {
        self.sweep(volume).await
    }

    /// The volumes of which a predecessor left something.
    ///
    /// # Errors
    /// [`ExportError`].
    async fn remains(&self) -> Result<Vec<VolumeId>, ExportError>;
}

/// One exported volume.
#[async_trait]
pub trait Export: Send + Sync + 'static {
    /// Its device or socket.
    fn endpoint(&self) -> Endpoint;

    /// Its current state.
    fn state(&self) -> ExportState;

    /// Fails all requests from now on, because another attachment has the volume.
    fn fence(&self);

    /// Resizes the endpoint to the device's current size, and returns that size.
    ///
    /// # Errors
    /// [`ExportError`].
    async fn resize(&self) -> Result<u64, ExportError>;

    /// Flushes and removes the endpoint; the second call finds nothing to do.
    ///
    /// # Errors
    /// [`ExportError::InUse`] with [`Removal::IfIdle`]; the export keeps serving then.
    async fn remove(&self, removal: Removal) -> Result<(), ExportError>;

    /// Makes sure that the keeper has what a successor needs. Called periodically.
    ///
    /// # Errors
    /// [`ExportError::Keeper`].
    async fn keep(&self) -> Result<(), ExportError>;

    /// Finishes what is in flight and stops serving, but leaves the endpoint to a successor where that is possible.
    async fn leave(&self);
}

/// Why an export could not be created, changed or removed.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// This machine does not support the exporter.
    #[error("block device exporter {exporter} cannot work here: {reason}")]
    Unavailable {
        /// The exporter's name.
        exporter: &'static str,
        /// What is missing and how to get it.
        reason: String,
    },
    /// The endpoint is mounted or open.
    #[error("{endpoint} is still in use{}; unmount or close it first", in_brackets(users))]
    InUse {
        /// Device or socket.
        endpoint: String,
        /// Descriptions of the first few users; empty if none is visible.
        users: Vec<String>,
    },
    /// The volume has grown, and this device cannot.
    #[error("{} cannot grow while it exists; detach the volume and attach it again", .0.display())]
    FixedSize(PathBuf),
    /// The predecessor's connection is gone.
    #[error("cannot take over the exported device of {volume}: {reason}")]
    NothingToResume {
        /// The volume of the export.
        volume: VolumeId,
        /// What is missing or different.
        reason: String,
    },
    /// The process that holds descriptors does not answer.
    #[error("the keeper daemon, which holds devices open across restarts, cannot be used: {}{}", .0, keeper_hint(.0))]
    Keeper(#[from] KeeperError),
    /// A predecessor of another release left the device. It is intact, and is left to a build that can take it over.
    #[error(transparent)]
    Format(#[from] UnsupportedFormat),
    /// A system call failed.
    #[error("{step}: {source}")]
    System {
        /// What was being done.
        step: &'static str,
        /// The OS error.
        source: std::io::Error,
    },
}

impl ExportError {
    /// For `map_err`: adds the failed step to an OS error.
    pub(crate) fn system<E: Into<std::io::Error>>(step: &'static str) -> impl FnOnce(E) -> Self {
        move |source| Self::System { step, source: source.into() }
    }
}

fn keeper_hint(error: &KeeperError) -> &'static str {
    if matches!(error, KeeperError::Version { .. }) { "" } else { "; is `cairn keeper` running?" }
}

fn in_brackets(words: &[String]) -> String {
    if words.is_empty() { String::new() } else { format!(" ({})", words.join(", ")) }
}

/// What the shared removal logic needs from a kernel device.
#[async_trait]
trait KernelDevice: Sync {
    /// The path of the device node.
    fn path(&self) -> PathBuf;

    /// Whether the device still belongs to this export. Its number is reused once it is free.
    fn is_ours(&self) -> std::io::Result<bool>;

    /// The state of its export.
    fn state(&self) -> ExportState;

    /// The volume's device that it serves.
    fn served(&self) -> &SharedDevice;

    /// Frees it while it is served, at its last close. Returns `false`, and keeps the device, if it stays open.
    async fn free_idle(&self) -> Result<bool, ExportError>;

    /// Fails the in-flight requests, and frees it. Processes that have it open get errors.
    async fn free_by_force(&self) -> Result<(), ExportError>;
}

/// Frees a device, or fails with a list of its users.
async fn free(device: &dyn KernelDevice, removal: Removal) -> Result<(), ExportError> {
    // An earlier attempt may have freed it before a later step failed.
    if !device.is_ours().map_err(ExportError::system("checking the device's owner"))? {
        return Ok(());
    }
    if removal == Removal::Force {
        return device.free_by_force().await;
    }
    let serving = device.state() == ExportState::Serving;
    if serving {
        // Opening it may read from it, so first check that the cluster answers, even if with an error.
        with_cluster_timeout(device.served().flush().map(|_| Ok(()))).await?;
    }
    let path = device.path();
    let claimed = blocking(move || {
        mounts::stays_claimed(&path, CLOSE_TIMEOUT)
            .map_err(ExportError::system("checking whether the device is in use"))
    });
    match (with_cluster_timeout(claimed).await?, serving) {
        (false, false) => return device.free_by_force().await,
        (false, true) if device.free_idle().await? => return Ok(()),
        _ => {}
    }
    Err(in_use(device.path()).await)
}

/// Fails if one of these unserved devices is claimed. Opening one may hang, so the check has a timeout; a claim is detected
/// before anything is read.
async fn check_unclaimed(devices: Vec<PathBuf>) -> Result<(), ExportError> {
    for path in devices {
        let device = path.clone();
        let claimed = blocking(move || {
            mounts::stays_claimed(&device, CLOSE_TIMEOUT)
                .map_err(ExportError::system("checking whether the device is in use"))
        });
        if tokio::time::timeout(CLOSE_TIMEOUT * 2, claimed).await.unwrap_or(Ok(false))? {
            return Err(in_use(path).await);
        }
    }
    Ok(())
}

/// The error for a busy device, with a list of its users.
async fn in_use(path: PathBuf) -> ExportError {
    let endpoint = path.display().to_string();
    let users = blocking(move || Ok(mounts::users(&path))).await.unwrap_or_default();
    ExportError::InUse { endpoint, users }
}

/// Runs work that waits for the kernel on a blocking thread.
pub(crate) async fn blocking<T, F>(work: F) -> Result<T, ExportError>
where
    T: Send + 'static,
    F: FnOnce() -> Result<T, ExportError> + Send + 'static,
{
    tokio::task::spawn_blocking(work).await.expect("blocking work does not panic")
}

/// Applies the timeout for work that waits for the cluster. The export keeps serving after a timeout.
async fn with_cluster_timeout<T>(work: impl Future<Output = Result<T, ExportError>>) -> Result<T, ExportError> {
    let late = |_| {
        let late = std::io::Error::from(std::io::ErrorKind::TimedOut);
        ExportError::system("waiting for the device (does the cluster serve I/O? see `cairn health`)")(late)
    };
    tokio::time::timeout(CLUSTER_TIMEOUT, work).await.map_err(late)?
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;
    use crate::resume::Fenced;

    /// A fake device, whose node is never claimed.
    struct Device {
        ours: bool,
        state: ExportState,
        idle: bool,
        served: SharedDevice,
        freed: Mutex<&'static str>,
    }

    #[async_trait]
    impl KernelDevice for Device {
        fn path(&self) -> PathBuf {
            "/dev/null".into()
        }

        fn is_ours(&self) -> std::io::Result<bool> {
            Ok(self.ours)
        }

        fn state(&self) -> ExportState {
            self.state
        }

        fn served(&self) -> &SharedDevice {
            &self.served
        }

        async fn free_idle(&self) -> Result<bool, ExportError> {
            *self.freed.lock().unwrap() = "idle";
            Ok(self.idle)
        }

        async fn free_by_force(&self) -> Result<(), ExportError> {
            *self.freed.lock().unwrap() = "by force";
            Ok(())
        }
    }

    /// How it was freed, and whether that was refused.
    async fn freed(ours: bool, state: ExportState, idle: bool, removal: Removal) -> (&'static str, bool) {
        let served: SharedDevice = Arc::new(Fenced { size: 4096 });
        let device = Device { ours, state, idle, served, freed: Mutex::new("not at all") };
        let refused = matches!(free(&device, removal).await, Err(ExportError::InUse { .. }));
        (device.freed.into_inner().unwrap(), refused)
    }

    #[tokio::test]
    async fn a_device_is_freed_only_while_it_is_ours_and_not_in_use() {
        assert_eq!(freed(true, ExportState::Serving, true, Removal::IfIdle).await, ("idle", false));
        assert_eq!(freed(true, ExportState::Serving, false, Removal::IfIdle).await, ("idle", true));
        assert_eq!(freed(true, ExportState::Serving, false, Removal::Force).await, ("by force", false));
        assert_eq!(freed(true, ExportState::Fenced, false, Removal::IfIdle).await, ("by force", false));
        for removal in [Removal::IfIdle, Removal::Force] {
            assert_eq!(freed(false, ExportState::Serving, true, removal).await, ("not at all", false));
        }
    }
}
