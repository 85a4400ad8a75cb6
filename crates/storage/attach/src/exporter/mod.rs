//! The trait of ways in which a volume shows itself on a node, and what all of them share.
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

/// How long what waits for the cluster may take before it is given up.
const CLUSTER_PATIENCE: Duration = Duration::from_secs(30);
/// How long users that come and go (udev's probes, containers that start) are waited for.
const CLOSE_PATIENCE: Duration = Duration::from_secs(3);

/// What is to be exported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportSpec {
    /// Which volume; one exporter shows a volume at most once.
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
    /// What a client of the NBD protocol may write at once, in bytes. A part of a block is read, changed and written whole, and
    /// two nodes that did so would undo each other's writes.
    pub(crate) fn min_block(&self) -> u32 {
        if self.shared { BLOCK_SIZE } else { 1 }
    }
}

/// Where the volume shows itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// A block device, `/dev/loopN`, `/dev/nbdN` or `/dev/ublkbN`.
    Device(PathBuf),
    /// A unix socket.
    Socket(PathBuf),
}

/// How an export fares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExportState {
    /// Requests are answered.
    Serving,
    /// Another holder took the volume over; every request fails at once.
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

    /// The word in `Exported.state`.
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

/// One way to show volumes.
#[async_trait]
pub trait Exporter: Send + Sync + 'static {
    /// As `ExportRequest.exporter` names it.
    fn name(&self) -> &'static str;

    /// Whether what it makes is a kernel block device.
    fn makes_block_device(&self) -> bool;

    /// Whether this machine can do it.
    ///
    /// # Errors
    /// [`ExportError::Unavailable`], with what is missing.
    fn probe(&self) -> Result<(), ExportError>;

    /// Has the kernel load its driver. Called only when no exporter can make a block device. Blocks.
    fn load_driver(&self) {}

    /// Shows the volume. When it fails nothing of it is left.
    ///
    /// # Errors
    /// [`ExportError`].
    async fn export(&self, spec: &ExportSpec, device: SharedDevice) -> Result<Box<dyn Export>, ExportError>;

    /// Takes over what a predecessor of this process left, so that whoever uses the endpoint sees a pause and no
    /// error. Requests that the predecessor did not answer are executed again.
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

    /// Refuses while something stands on a device that a predecessor left of a volume, and that nobody serves.
    ///
    /// # Errors
    /// [`ExportError::InUse`].
    async fn check_idle(&self, _volume: VolumeId) -> Result<(), ExportError> {
        Ok(())
    }

    /// Removes whatever a predecessor left of a volume that nobody serves, also from the middle of an export.
    ///
    /// # Errors
    /// [`ExportError`].
    async fn sweep(&self, volume: VolumeId) -> Result<(), ExportError>;

    /// Like `sweep`, and also unmounts what stands on the volume's devices. For taking everything down.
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

/// One volume that is shown.
#[async_trait]
pub trait Export: Send + Sync + 'static {
    /// Where.
    fn endpoint(&self) -> Endpoint;

    /// How it fares.
    fn state(&self) -> ExportState;

    /// Fails everything from now on: another holder has the volume.
    fn fence(&self);

    /// The endpoint takes on the device's present size, which it returns.
    ///
    /// # Errors
    /// [`ExportError`].
    async fn resize(&self) -> Result<u64, ExportError>;

    /// Flushes and removes the endpoint; the second call finds nothing to do.
    ///
    /// # Errors
    /// [`ExportError::InUse`] where that was asked for; the export goes on.
    async fn remove(&self, removal: Removal) -> Result<(), ExportError>;

    /// Makes sure that what a successor needs is held by somebody else; called now and then.
    ///
    /// # Errors
    /// [`ExportError::Keeper`].
    async fn keep(&self) -> Result<(), ExportError>;

    /// Finishes what is in flight and stops serving, but leaves the endpoint to a successor where that is possible.
    async fn leave(&self);
}

/// Why a volume could not be shown, or not be removed.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// This machine cannot do it.
    #[error("exporter {exporter} cannot work here: {reason}")]
    Unavailable {
        /// Which.
        exporter: &'static str,
        /// What is missing and how to get it.
        reason: String,
    },
    /// Somebody has the endpoint open.
    #[error("{endpoint} is still in use{}; unmount or close it first", in_brackets(users))]
    InUse {
        /// Device or socket.
        endpoint: String,
        /// The first few, each in words; none where they cannot be seen.
        users: Vec<String>,
    },
    /// The volume has grown, and this device cannot.
    #[error("{} cannot grow while it exists; detach the volume and attach it again", .0.display())]
    FixedSize(PathBuf),
    /// The predecessor's connection is gone.
    #[error("nothing is left to take over of {volume}: {reason}")]
    NothingToResume {
        /// Which volume.
        volume: VolumeId,
        /// Why.
        reason: String,
    },
    /// The process that holds descriptors does not answer.
    #[error("the keeper cannot be used: {}{}", .0, keeper_hint(.0))]
    Keeper(#[from] KeeperError),
    /// A predecessor of another release left the device. It is intact, and is left to a build that can take it over.
    #[error(transparent)]
    Format(#[from] UnsupportedFormat),
    /// The machine refused a step.
    #[error("{step}: {source}")]
    System {
        /// What was being done.
        step: &'static str,
        /// The machine's answer.
        source: std::io::Error,
    },
}

impl ExportError {
    /// For `map_err`: which step the machine refused.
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

/// A device of one of the kernel's drivers, as the decision to remove it sees it.
#[async_trait]
trait KernelDevice: Sync {
    /// Its node.
    fn path(&self) -> PathBuf;

    /// Whether the driver still knows it as this export's. Its number is another's once it was free.
    fn is_ours(&self) -> std::io::Result<bool>;

    /// How its export fares.
    fn state(&self) -> ExportState;

    /// What it shows.
    fn served(&self) -> &SharedDevice;

    /// Frees it while it is served, once nobody has it open. `false` where somebody keeps it open: it stays then.
    async fn free_idle(&self) -> Result<bool, ExportError>;

    /// Fails whatever is under way, and frees it; who has it open gets errors.
    async fn free_by_force(&self) -> Result<(), ExportError>;
}

/// Frees a device, or refuses with the names of who uses it.
async fn free(device: &dyn KernelDevice, removal: Removal) -> Result<(), ExportError> {
    // An earlier attempt may have come so far before something else failed.
    if !device.is_ours().map_err(ExportError::system("looking whose the device is"))? {
        return Ok(());
    }
    if removal == Removal::Force {
        return device.free_by_force().await;
    }
    let serving = device.state() == ExportState::Serving;
    if serving {
        // Opening it may read from it: first it must be seen that the cluster answers. An error is an answer too.
        in_time(device.served().flush().map(|_| Ok(()))).await?;
    }
    let path = device.path();
    let claimed = blocking(move || {
        mounts::stays_claimed(&path, CLOSE_PATIENCE)
            .map_err(ExportError::system("looking whether the device is in use"))
    });
    match (in_time(claimed).await?, serving) {
        (false, false) => return device.free_by_force().await,
        (false, true) if device.free_idle().await? => return Ok(()),
        _ => {}
    }
    Err(in_use(device.path()).await)
}

/// Refuses while something stands on one of these devices, which nobody serves. Opening one may therefore never end, and is given
/// up: whoever has claimed a device is seen before anything is read from it.
async fn check_unclaimed(devices: Vec<PathBuf>) -> Result<(), ExportError> {
    for path in devices {
        let device = path.clone();
        let claimed = blocking(move || {
            mounts::stays_claimed(&device, CLOSE_PATIENCE)
                .map_err(ExportError::system("looking whether the device is in use"))
        });
        if tokio::time::timeout(CLOSE_PATIENCE * 2, claimed).await.unwrap_or(Ok(false))? {
            return Err(in_use(path).await);
        }
    }
    Ok(())
}

/// The refusal, with the names of who uses the device.
async fn in_use(path: PathBuf) -> ExportError {
    let endpoint = path.display().to_string();
    let users = blocking(move || Ok(mounts::users(&path))).await.unwrap_or_default();
    ExportError::InUse { endpoint, users }
}

/// Runs what waits for the kernel on a thread that may.
pub(crate) async fn blocking<T, F>(work: F) -> Result<T, ExportError>
where
    T: Send + 'static,
    F: FnOnce() -> Result<T, ExportError> + Send + 'static,
{
    tokio::task::spawn_blocking(work).await.expect("blocking work does not panic")
}

/// What waits for the cluster: too long is an error, and the export goes on.
async fn in_time<T>(work: impl Future<Output = Result<T, ExportError>>) -> Result<T, ExportError> {
    let late = |_| {
        let late = std::io::Error::from(std::io::ErrorKind::TimedOut);
        ExportError::system("waiting for the device (does the cluster serve I/O? see `cairn health`)")(late)
    };
    tokio::time::timeout(CLUSTER_PATIENCE, work).await.map_err(late)?
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;
    use crate::resume::Fenced;

    /// Its node is one that nobody ever claims.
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
