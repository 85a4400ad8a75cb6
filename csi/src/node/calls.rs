//! Implements the node service's calls. Blocking work (mounting, probing, running tools) runs on blocking threads.

use std::path::{Path, PathBuf};

use cairn_meta_client::MetaClient;
use cairn_proto::attach::Exported;
use cairn_proto::csi;
use cairn_types::VolumeId;
use cairn_types::handle::Handle;
use cairn_types::volume::AttachMode;

use super::attach::Attach;
use super::grow::{self, GrowthFailures};
use super::mount_options::MountOptions;
use super::mounts::{self, Mount};
use super::stage::MountRequest;
use super::staged::StagingRecords;
use super::{NodeError, ownership, read_only_device, stats};
use crate::capability::{Access, Capability};
use crate::error::CsiError;
use crate::fields::{ATTACH_MODE, CLUSTER_ID, present};
use crate::filesystem::Filesystem;
use crate::handles::{Handles, volume_handle};
use crate::keys::KeySource;
use crate::locks::{VolumeGuard, VolumeLocks};

pub(super) type Outcome<T> = Result<T, CsiError>;

/// Context of one node call.
pub(super) struct Calls {
    pub(super) attach: Attach,
    pub(super) locks: VolumeLocks,
    pub(super) records: StagingRecords,
    pub(super) growth_failures: GrowthFailures,
    pub(super) request_id: String,
    /// `None` if the plugin was started without `--meta`.
    pub(super) meta: Option<MetaClient>,
    pub(super) handles: Option<Handles>,
    pub(super) keys: KeySource,
}

impl Calls {
    pub(super) async fn stage(&self, request: csi::NodeStageVolumeRequest) -> Outcome<csi::NodeStageVolumeResponse> {
        let text = present("volume_id", &request.volume_id)?;
        let point = PathBuf::from(present("staging_target_path", &request.staging_target_path)?);
        let capability = Capability::parse(request.volume_capability.as_ref())?;
        let mode = attach_mode(&capability, request.publish_context.get(ATTACH_MODE))?;
        let (mount, group) = match capability.access {
            Access::Block => (None, None),
            Access::Mount { filesystem, flags, group } => {
                let options = MountOptions::parse(&flags).map_err(NodeError::from)?;
                let group = group.filter(|_| mode != AttachMode::ReadOnly && !options.is_read_only());
                (Some(MountRequest { point: point.clone(), filesystem, options, may_format: true }), group)
            }
        };
        let handle = volume_handle(text)?;
        let _guard = self.locks.volume(handle.number).await;
        let volume = self.admit(handle, request.publish_context.get(CLUSTER_ID)).await?;
        let staged = self.stage_volume(volume, mode, mount).await;
        // No NodeUnstageVolume need follow a stage that failed.
        if staged.is_err() && matches!(self.attach.find(volume).await, Ok(None)) {
            self.records.remove(volume.0).await;
        }
        staged?;
        if let Some(group) = group {
            blocking(move || ownership::set_group(&point, group)).await?;
        }
        Ok(csi::NodeStageVolumeResponse {})
    }

    pub(super) async fn unstage(
        &self,
        request: csi::NodeUnstageVolumeRequest,
    ) -> Outcome<csi::NodeUnstageVolumeResponse> {
        let text = present("volume_id", &request.volume_id)?;
        let point = PathBuf::from(present("staging_target_path", &request.staging_target_path)?);
        let (_guard, volume) = self.begin_teardown(text, &point).await?;
        blocking(move || mounts::release(&point)).await?;
        if let Some(volume) = volume {
            let (exported, scratch) = (self.attach.find(volume).await?, self.scratch_point(volume));
            blocking(move || {
                mounts::remove_scratch(&scratch)?;
                exported.map_or(Ok(()), |exported| read_only_device::remove_all(Path::new(&exported.device)))
            })
            .await?;
            self.attach.unexport(volume, &self.request_id).await?;
            self.growth_failures.set(volume.0, None);
            self.records.remove(volume.0).await;
        }
        Ok(csi::NodeUnstageVolumeResponse {})
    }

    /// Takes the volume's lock. The path of a malformed handle is cleaned up too.
    async fn begin_teardown(&self, text: &str, path: &Path) -> Outcome<(VolumeGuard, Option<VolumeId>)> {
        let Some(handle) = Handle::parse(text) else { return Ok((self.locks.lock(text).await, None)) };
        let guard = self.locks.volume(handle.number).await;
        Ok((guard, self.to_tear_down(handle, path).await?))
    }

    /// Where a bind mount of the volume is prepared: see [`mounts::bind_with`].
    pub(super) fn scratch_point(&self, volume: VolumeId) -> PathBuf {
        self.attach.beside_socket(&format!("csi-bind-{}", volume.0))
    }

    pub(super) async fn unpublish(
        &self,
        request: csi::NodeUnpublishVolumeRequest,
    ) -> Outcome<csi::NodeUnpublishVolumeResponse> {
        let text = present("volume_id", &request.volume_id)?;
        let target = PathBuf::from(present("target_path", &request.target_path)?);
        let (_guard, _) = self.begin_teardown(text, &target).await?;
        blocking(move || {
            let view = read_only_device::view_at(&target);
            mounts::unmount(&target)?;
            mounts::remove_point(&target).map_err(NodeError::system("removing the target path", &target))?;
            view.map_or(Ok(()), |view| read_only_device::remove(&view))
        })
        .await?;
        Ok(csi::NodeUnpublishVolumeResponse {})
    }

    /// Changes nothing, so it does not take the volume's lock.
    pub(super) async fn stats(
        &self,
        request: csi::NodeGetVolumeStatsRequest,
    ) -> Outcome<csi::NodeGetVolumeStatsResponse> {
        let text = present("volume_id", &request.volume_id)?;
        let path = PathBuf::from(present("volume_path", &request.volume_path)?);
        let volume = self.staged(volume_handle(text)?).await?;
        let exports = self.attach.exports().await?;
        let not_grown = self.growth_failures.get(volume.0).map(|error| error.to_string());
        Ok(blocking(move || stats::of(volume, &path, &exports, not_grown)).await?)
    }

    pub(super) async fn expand(&self, request: csi::NodeExpandVolumeRequest) -> Outcome<csi::NodeExpandVolumeResponse> {
        let text = present("volume_id", &request.volume_id)?;
        let path = PathBuf::from(present("volume_path", &request.volume_path)?);
        let handle = volume_handle(text)?;
        let _guard = self.locks.volume(handle.number).await;
        let volume = self.staged(handle).await?;
        if self.attach.find(volume).await?.is_none() {
            return Err(CsiError::NoVolume(text.to_owned()));
        }
        let exported = self.attach.refresh(volume, &self.request_id).await?;
        let (device, size) = (device_of(&exported)?, exported.size);
        let grown =
            blocking(move || match mounts::at(&path).map_err(NodeError::system("reading the mount table", &path))? {
                Some(mount) if Filesystem::named(&mount.filesystem).is_some() => grow::mounted(&device, size),
                _ => read_only_device::resize_all(&device),
            });
        match grown.await {
            Ok(()) => self.growth_failures.set(volume.0, None),
            Err(NodeError::CannotGrow) => {
                return Err(self.growth_failures.get(volume.0).unwrap_or(NodeError::CannotGrow).into());
            }
            Err(error) => return Err(error.into()),
        }
        Ok(csi::NodeExpandVolumeResponse { capacity_bytes: i64::try_from(size).unwrap_or(i64::MAX) })
    }
}

/// The mode in which the controller published the volume. Without a publish context it follows from the capability.
pub(super) fn attach_mode(capability: &Capability, published: Option<&String>) -> Result<AttachMode, NodeError> {
    match published.map(String::as_str) {
        None => Ok(capability.attach_mode(false)),
        Some("exclusive") => Ok(AttachMode::Exclusive),
        Some("read-only") => Ok(AttachMode::ReadOnly),
        Some("shared") => Ok(AttachMode::Shared),
        Some(other) => Err(NodeError::AttachMode(other.to_owned())),
    }
}

pub(super) fn device_of(exported: &Exported) -> Result<PathBuf, NodeError> {
    if exported.device.is_empty() {
        return Err(NodeError::NotADevice(exported.exporter.clone()));
    }
    Ok(PathBuf::from(&exported.device))
}

pub(super) fn same_access(mount: &Mount, read_only: bool) -> Result<(), NodeError> {
    if mount.read_only == read_only {
        return Ok(());
    }
    Err(NodeError::OtherAccess { path: mount.point.clone(), read_only: mount.read_only })
}

pub(super) fn occupied(mount: &Mount) -> NodeError {
    NodeError::Occupied { path: mount.point.clone(), what: mount.source.display().to_string() }
}

pub(super) async fn blocking<T, F>(work: F) -> Result<T, NodeError>
where
    T: Send + 'static,
    F: FnOnce() -> Result<T, NodeError> + Send + 'static,
{
    let span = tracing::Span::current();
    let work = move || span.in_scope(work);
    tokio::task::spawn_blocking(work).await.expect("blocking work does not panic")
}
