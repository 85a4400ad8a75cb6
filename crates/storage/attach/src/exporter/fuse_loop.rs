//! A loop device over a FUSE file that we serve: needs Linux 6.9 and no module.
//!
//! What must outlive this process is one descriptor (the FUSE connection), held by the keeper under
//! `fuse-loop/<instance>/<volume>`; the loop device and the detached mount live in the kernel. The file's path
//! carries the node, the instance and the volume, so that a loop device is known as ours whatever state was lost.
//!
//! Order of making: connection, keeper, loop device, keeper again with its number. Order of removal: loop device,
//! connection, keeper. Whatever a crash leaves in between, `sweep` finds by the keeper's list or by the file's name.

use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cairn_types::{UnsupportedFormat, VolumeId};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::mark::Mark;
use super::{
    CLOSE_TIMEOUT, Endpoint, Export, ExportError, ExportSpec, ExportState, Exporter, KernelDevice, Removal, blocking,
    check_unclaimed, free, with_cluster_timeout,
};
use crate::device::SharedDevice;
use crate::device_node::{self, Class};
use crate::fuse::{self, Connection, Session};
use crate::keeper::{KeeperClient, KeeperError, Kept};
use crate::loop_device::{self, LoopDevice};
use crate::mounts;
use crate::record::Versioned;

/// The exporter's name in requests and records.
pub const NAME: &str = "fuse-loop";

/// How long a forced removal waits for the device's users to close it.
const FORCE_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a shutdown waits for in-flight requests.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Exports volumes as `/dev/loopN`.
#[derive(Clone, Debug)]
pub struct FuseLoop {
    mark: Mark,
    keeper: KeeperClient,
}

/// What the keeper holds beside the descriptor. In every version it is a JSON object with the field `version`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Note {
    version: u32,
    /// The kernel's number of the connection.
    connection: u32,
    /// Absent until the loop device is bound.
    loop_number: Option<u32>,
    read_only: bool,
}

const NOTE_VERSION: u32 = 1;

/// What an export has in the kernel, and what the keeper knows of it.
type Parts = (Connection, Note, LoopDevice);

struct FuseLoopExport {
    names: Names,
    keeper: KeeperClient,
    note: Note,
    connection: Arc<Connection>,
    session: Session,
    device: LoopDevice,
    served: SharedDevice,
    /// Whether the export has been removed. Locked during the removal.
    removed: Mutex<bool>,
}

/// The names that tie keeper, file and loop device to one volume of one instance.
#[derive(Clone, Debug)]
struct Names {
    volume: VolumeId,
    kept: String,
    /// The loop device's file, relative to the root of its FUSE mount.
    file: String,
}

impl FuseLoop {
    pub(crate) fn new(mark: Mark, keeper: KeeperClient) -> Self {
        Self { mark, keeper }
    }

    /// The names of a new export.
    fn names(&self, volume: VolumeId) -> Names {
        let kept = format!("{NAME}/{}/{}", self.mark.instance(), volume.0);
        Names { volume, kept, file: format!("{}/{}", self.mark.folder(), self.mark.of(volume)) }
    }

    fn volume_of_kept(&self, kept: &str) -> Option<VolumeId> {
        let rest = kept.strip_prefix(NAME)?.strip_prefix('/')?.strip_prefix(self.mark.instance())?.strip_prefix('/')?;
        rest.parse().ok().map(VolumeId)
    }

    fn volume_of_file(&self, path: &str) -> Option<VolumeId> {
        self.mark.volume(Path::new(path).file_name()?.to_str()?)
    }

    /// This node's loop devices, each with its volume and its file.
    fn loops(&self) -> Result<Vec<(VolumeId, LoopDevice, String)>, ExportError> {
        let bound = loop_device::bound(|path| self.volume_of_file(path).is_some())
            .map_err(ExportError::system("listing loop devices"))?;
        let is_ours = self.mark.ownership()?;
        let ours = bound.into_iter().filter_map(|(device, path)| {
            let (volume, file) = (self.volume_of_file(&path)?, path.trim_start_matches('/'));
            let folder = file.rsplit_once('/').map(|(folder, _)| folder);
            is_ours(volume, &device.path(), folder).then(|| (volume, device, file.to_owned()))
        });
        Ok(ours.collect())
    }

    fn loops_of(&self, volume: VolumeId) -> Result<Vec<(LoopDevice, String)>, ExportError> {
        Ok(self.loops()?.into_iter().filter(|(of, ..)| *of == volume).map(|(_, device, file)| (device, file)).collect())
    }

    fn new_export(&self, names: Names, parts: Parts, session: Session, served: SharedDevice) -> FuseLoopExport {
        let (connection, note, device) = parts;
        let (keeper, connection, removed) = (self.keeper.clone(), Arc::new(connection), Mutex::new(false));
        FuseLoopExport { names, keeper, note, connection, session, device, served, removed }
    }

    fn take_over(&self, spec: &ExportSpec, endpoint: &Endpoint) -> Result<(Names, Parts), ExportError> {
        let nothing = |reason: String| ExportError::NothingToResume { volume: spec.volume, reason };
        let names = self.names(spec.volume);
        let fetched = present(self.keeper.fetch(&names.kept))?.flatten();
        let (kept, descriptor) = fetched.ok_or_else(|| {
            nothing("no keeper daemon held the device open during the restart of the attach daemon".into())
        })?;
        let note = Note::decode(spec.volume, &kept)?.ok_or_else(|| {
            nothing("the device's description in the keeper daemon (holds devices open) is damaged".into())
        })?;
        let device = note.loop_number.map(|number| LoopDevice { number });
        let device = device.ok_or_else(|| nothing("the setup of its device was never finished".into()))?;
        if *endpoint != Endpoint::Device(device.path()) || note.read_only != spec.read_only {
            return Err(nothing(format!(
                "the keeper daemon holds {} open for it, which does not match the recorded device",
                device.path().display()
            )));
        }
        // In any folder: release 0.1.0 made none, and the node may have had another name.
        let file = device.backing_file().map_err(ExportError::system("inspecting the loop device"))?;
        let Some(file) = file.filter(|file| self.volume_of_file(file) == Some(spec.volume)) else {
            return Err(nothing(format!("{} is not bound to it any more", device.path().display())));
        };
        let connection = Connection::taken_over(descriptor, note.connection);
        if connection.has_ended().map_err(ExportError::system("checking the FUSE connection"))? {
            return Err(nothing("its FUSE connection was aborted".into()));
        }
        Ok((Names { file: file.trim_start_matches('/').to_owned(), ..names }, (connection, note, device)))
    }
}

impl Note {
    fn encode(self) -> Vec<u8> {
        serde_json::to_vec(&self).expect("a struct of numbers is JSON")
    }

    /// `None`: it is damaged.
    fn decode(volume: VolumeId, kept: &Kept) -> Result<Option<Self>, UnsupportedFormat> {
        let Ok(Versioned { version }) = serde_json::from_slice(&kept.metadata) else { return Ok(None) };
        UnsupportedFormat::check(version, NOTE_VERSION..=NOTE_VERSION, || format!("the keeper's note of {volume}"))?;
        Ok(serde_json::from_slice(&kept.metadata).ok())
    }
}

#[async_trait]
impl Exporter for FuseLoop {
    fn name(&self) -> &'static str {
        NAME
    }

    fn makes_block_device(&self) -> bool {
        true
    }

    fn probe(&self) -> Result<(), ExportError> {
        let unavailable = |reason| ExportError::Unavailable { exporter: NAME, reason };
        let closed = |what: &str, error: std::io::Error| {
            unavailable(format!("{what} cannot be opened ({error}); load the module, and run as root"))
        };
        let fuse = device_node::ensure(Class::Misc, "fuse");
        fuse.and_then(|node| OpenOptions::new().read(true).write(true).open(node))
            .map_err(|error| closed("/dev/fuse", error))?;
        loop_device::probe().map_err(|error| closed("/dev/loop-control", error))?;
        match fuse::can_resend() {
            Ok(true) => Ok(()),
            Ok(false) => Err(unavailable(fuse::TOO_OLD.to_owned())),
            Err(error) => Err(unavailable(error.to_string())),
        }
    }

    async fn export(&self, spec: &ExportSpec, device: SharedDevice) -> Result<Box<dyn Export>, ExportError> {
        let names = self.names(spec.volume);
        let making = {
            let source = self.mark.of(spec.volume);
            blocking(move || Connection::make(&source)).await?
        };
        let mut session = Session::start(making.device().clone(), &names.file, spec.read_only, device.clone())?;
        let parts = match self.bind(making, &mut session, &names, spec).await {
            Ok(parts) => parts,
            Err(error) => {
                session.end();
                if let Err(error) = self.sweep(spec.volume).await {
                    tracing::warn!(volume = %spec.volume, %error, "could not clean up after a failed device setup");
                }
                return Err(error);
            }
        };
        Ok(Box::new(self.new_export(names, parts, session, device)))
    }

    async fn resume(
        &self,
        spec: &ExportSpec,
        endpoint: &Endpoint,
        device: SharedDevice,
    ) -> Result<Box<dyn Export>, ExportError> {
        let (this, wanted, at) = (self.clone(), spec.clone(), endpoint.clone());
        let (names, parts) = blocking(move || this.take_over(&wanted, &at)).await?;
        let (connection, ..) = &parts;
        let session = Session::resume(connection.device().clone(), &names.file, spec.read_only, device.clone())?;
        let export = self.new_export(names, parts, session, device);
        export.keep_bound().await?;
        Ok(Box::new(export))
    }

    async fn check_formats(&self) -> Result<(), ExportError> {
        let keeper = self.keeper.clone();
        for kept in blocking(move || Ok(present(keeper.list())?)).await?.unwrap_or_default() {
            if let Some(volume) = self.volume_of_kept(&kept.name) {
                Note::decode(volume, &kept)?;
            }
        }
        Ok(())
    }

    async fn check_idle(&self, volume: VolumeId) -> Result<(), ExportError> {
        let this = self.clone();
        let devices = blocking(move || this.loops_of(volume)).await?;
        check_unclaimed(devices.into_iter().map(|(device, _)| device.path()).collect()).await
    }

    async fn sweep(&self, volume: VolumeId) -> Result<(), ExportError> {
        let (this, names) = (self.clone(), self.names(volume));
        blocking(move || {
            // This is the last descriptor of an unserved connection: closing it fails the waiting requests.
            present(this.keeper.release(&names.kept))?;
            for (device, file) in this.loops_of(volume)? {
                drop(loop_device::clear_views(&device.path())?);
                if !device.clear(&file, CLOSE_TIMEOUT)? {
                    tracing::warn!(
                        %volume, device = %device.path().display(),
                        "leftover loop device is still open; the kernel unbinds it at its last close"
                    );
                }
            }
            Ok(())
        })
        .await
    }

    async fn tear_down(&self, volume: VolumeId) -> Result<(), ExportError> {
        let (this, names) = (self.clone(), self.names(volume));
        blocking(move || {
            // Close the connection first: a filesystem on a failed device unmounts without waiting.
            present(this.keeper.release(&names.kept))?;
            this.loops_of(volume)?.iter().try_for_each(|(device, _)| mounts::unmount_all(&device.path()))
        })
        .await?;
        self.sweep(volume).await
    }

    async fn remains(&self) -> Result<Vec<VolumeId>, ExportError> {
        let this = self.clone();
        blocking(move || {
            let kept = present(this.keeper.list())?.unwrap_or_default();
            let mut found: Vec<_> = kept.iter().filter_map(|kept| this.volume_of_kept(&kept.name)).collect();
            found.extend(this.loops()?.into_iter().map(|(volume, ..)| volume));
            found.sort_unstable();
            found.dedup();
            Ok(found)
        })
        .await
    }
}

impl FuseLoop {
    /// Binds a loop device to the file of a connection that is being served.
    async fn bind(
        &self,
        mut connection: Connection,
        session: &mut Session,
        names: &Names,
        spec: &ExportSpec,
    ) -> Result<Parts, ExportError> {
        session.greeted().await?;
        let ExportSpec { read_only, sector_size, .. } = *spec;
        let (keeper, names) = (self.keeper.clone(), names.clone());
        blocking(move || {
            let mut note =
                Note { version: NOTE_VERSION, connection: connection.number(), loop_number: None, read_only };
            let keep = |note: Note, connection: &Connection| {
                let kept = Kept { name: names.kept.clone(), metadata: note.encode() };
                keeper.put(kept, connection.device())
            };
            keep(note, &connection)?;
            let file = connection.open_file(&names.file, read_only)?;
            let device = LoopDevice::bind(&file, &names.file, read_only, sector_size)?;
            note.loop_number = Some(device.number);
            keep(note, &connection)?;
            Ok((connection, note, device))
        })
        .await
    }
}

impl FuseLoopExport {
    /// A predecessor that was killed during a removal leaves the device set to unbind at its last close. Cancelling that
    /// waits for the in-flight requests, so it can be done only once they are served.
    async fn keep_bound(&self) -> Result<(), ExportError> {
        let (device, file, volume) = (self.device, self.names.file.clone(), self.names.volume);
        let keeping = async move {
            if device.unbinds_at_last_close().map_err(ExportError::system("inspecting the loop device"))? {
                // A process cannot be killed while it waits in the kernel for requests that it serves itself. So first check
                // that the cluster answers, even if with an error.
                let _ = self.served.flush().await;
            }
            blocking(move || device.keep_bound(&file).map_err(ExportError::system("keeping the loop device"))).await
        };
        match with_cluster_timeout(keeping).await {
            Ok(true) => {}
            Ok(false) => {
                let reason = format!("{} was closed by its last user", device.path().display());
                return Err(ExportError::NothingToResume { volume, reason });
            }
            Err(error) => {
                tracing::warn!(%volume, %error, "cannot keep the loop device bound; it may disappear at its next close")
            }
        }
        Ok(())
    }

    /// The kernel ends the connection with its last file. One that it does not end is aborted.
    async fn end_connection(&self) -> Result<(), ExportError> {
        if !self.session.ended_within(CLOSE_TIMEOUT).await {
            let connection = self.connection.clone();
            blocking(move || connection.abort()).await?;
        }
        self.session.end();
        Ok(())
    }

    /// If this fails, the stale entry only occupies a slot in the keeper until the next start of this daemon.
    async fn release(&self) {
        let (keeper, name) = (self.keeper.clone(), self.names.kept.clone());
        if let Err(error) = blocking(move || Ok(present(keeper.release(&name))?)).await {
            tracing::warn!(
                volume = %self.names.volume, %error,
                "cannot close the FUSE descriptor of a removed device; this is harmless, and the next restart closes it"
            );
        }
    }
}

#[async_trait]
impl KernelDevice for FuseLoopExport {
    fn path(&self) -> PathBuf {
        self.device.path()
    }

    fn is_ours(&self) -> std::io::Result<bool> {
        self.device.is_of(&self.names.file)
    }

    fn state(&self) -> ExportState {
        self.session.state()
    }

    fn served(&self) -> &SharedDevice {
        &self.served
    }

    async fn free_idle(&self) -> Result<bool, ExportError> {
        let (device, file) = (self.device, self.names.file.clone());
        blocking(move || {
            if device.clear(&file, CLOSE_TIMEOUT)? {
                return Ok(true);
            }
            let kept = device.keep_bound(&file).map_err(ExportError::system("keeping the loop device"))?;
            Ok(!kept)
        })
        .await
    }

    /// Ends the connection first, so that no request waits for this process.
    async fn free_by_force(&self) -> Result<(), ExportError> {
        let (connection, device, file) = (self.connection.clone(), self.device, self.names.file.clone());
        let freed = blocking(move || {
            connection.abort()?;
            drop(loop_device::clear_views(&device.path())?);
            device.clear(&file, FORCE_TIMEOUT)
        });
        if !freed.await? {
            tracing::warn!(
                device = %device.path().display(),
                "exported device removed by force: FUSE connection aborted; the loop device is unbound at its last close"
            );
        }
        Ok(())
    }
}

#[async_trait]
impl Export for FuseLoopExport {
    fn endpoint(&self) -> Endpoint {
        Endpoint::Device(self.device.path())
    }

    fn state(&self) -> ExportState {
        self.session.state()
    }

    fn fence(&self) {
        self.session.fence();
    }

    async fn resize(&self) -> Result<u64, ExportError> {
        let (device, file) = (self.device, self.names.file.clone());
        blocking(move || device.update_size(&file)).await
    }

    async fn remove(&self, removal: Removal) -> Result<(), ExportError> {
        let mut removed = self.removed.lock().await;
        if *removed {
            return Ok(());
        }
        free(self, removal).await?;
        self.end_connection().await?;
        self.release().await;
        *removed = true;
        tracing::info!(volume = %self.names.volume, device = %self.device.path().display(), "loop device removed");
        Ok(())
    }

    async fn keep(&self) -> Result<(), ExportError> {
        let removed = self.removed.lock().await;
        if *removed {
            return Ok(());
        }
        let (keeper, descriptor) = (self.keeper.clone(), self.connection.device().clone());
        let kept = Kept { name: self.names.kept.clone(), metadata: self.note.encode() };
        blocking(move || {
            if keeper.fetch(&kept.name)?.is_none_or(|(held, _)| held != kept) {
                tracing::warn!(
                    name = kept.name,
                    "the keeper daemon had lost this device's file descriptor; it holds it open again, so the device \
                     survives a restart of the attach daemon"
                );
                keeper.put(kept, descriptor)?;
            }
            Ok(())
        })
        .await
    }

    async fn leave(&self) {
        self.session.leave(LEAVE_TIMEOUT).await;
    }
}

/// `None` when no keeper runs: what it held is closed then, and the kernel has ended those connections.
fn present<T>(answer: Result<T, KeeperError>) -> Result<Option<T>, KeeperError> {
    match answer {
        Err(error) if error.is_not_running() => Ok(None),
        other => other.map(Some),
    }
}
