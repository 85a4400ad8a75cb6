//! Publishing: mounts a staged filesystem or device at a pod's path.
//!
//! A kubelet does not stage a volume again while any pod on the node still has it. So a publish first checks that what was
//! staged still works, and otherwise stages the volume again.

use std::path::{Path, PathBuf};
use std::time::Duration;

use cairn_proto::attach::Exported;
use cairn_proto::csi;
use cairn_proto::csi::volume_capability::access_mode::Mode;
use cairn_types::VolumeId;
use cairn_types::volume::AttachMode;
use rustix::mount::MountFlags;

use super::calls::{Calls, Outcome, attach_mode, blocking, device_of, occupied, same_access};
use super::mount_options::MountOptions;
use super::mounts::{self, Mount};
use super::stage::MountRequest;
use super::{NodeError, ownership, read_only_device};
use crate::capability::{Access, Capability};
use crate::fields::{ATTACH_MODE, present};
use crate::handles::volume_handle;

/// How long a publish waits for the metadata service to confirm the attachment. Without an answer it counts as valid.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// Where and how a volume is published.
struct Target {
    path: PathBuf,
    read_only: bool,
    /// The volume may be published at one path only.
    single: bool,
    /// The devices of the node's other volumes.
    others: Vec<PathBuf>,
}

impl Calls {
    pub(super) async fn publish(
        &self,
        request: csi::NodePublishVolumeRequest,
    ) -> Outcome<csi::NodePublishVolumeResponse> {
        let text = present("volume_id", &request.volume_id)?;
        let path = PathBuf::from(present("target_path", &request.target_path)?);
        let capability = Capability::parse(request.volume_capability.as_ref())?;
        let handle = volume_handle(text)?;
        let point = PathBuf::from(&request.staging_target_path);
        let _guard = self.locks.volume(handle.number).await;
        let volume = self.staged(handle).await?;

        let (ours, others): (Vec<_>, Vec<_>) =
            self.attach.exports().await?.into_iter().partition(|export| export.volume == volume.0);
        let exported = ours.into_iter().next();
        let target = Target {
            path,
            read_only: request.readonly || capability.attach_mode(false) == AttachMode::ReadOnly,
            single: capability.mode == Mode::SingleNodeSingleWriter,
            others: others.into_iter().map(|export| export.device.into()).collect(),
        };
        let mode = match &exported {
            Some(exported) if exported.read_only => AttachMode::ReadOnly,
            _ => attach_mode(&capability, request.publish_context.get(ATTACH_MODE))?,
        };
        let was_staged = exported.is_some() || self.records.exists(volume.0).await;
        let device = match &exported {
            Some(exported) if self.is_alive(exported).await => Some(device_of(exported)?),
            _ => None,
        };
        match capability.access {
            Access::Block => {
                let device = match device {
                    Some(device) => device,
                    None if was_staged => self.restage(volume, mode, None).await?,
                    None => return Err(NodeError::NotStaged(point).into()),
                };
                blocking(move || target.publish_device(&device)).await?;
            }
            Access::Mount { filesystem, flags, group } => {
                let options = MountOptions::parse(&flags).map_err(NodeError::from)?;
                let (staged, others) = (point.clone(), target.others.clone());
                if blocking(move || needs_restage(&staged, device.as_deref(), &others, was_staged)).await? {
                    let request =
                        MountRequest { point: point.clone(), filesystem, options: options.clone(), may_format: false };
                    self.restage(volume, mode, Some(request)).await?;
                }
                let scratch = self.scratch_point(volume);
                blocking(move || target.publish_filesystem(&point, &options, group, &scratch)).await?;
            }
        }
        Ok(csi::NodePublishVolumeResponse {})
    }

    /// An idle device that was fenced still shows as serving, so the metadata service is asked too.
    async fn is_alive(&self, exported: &Exported) -> bool {
        if matches!(exported.state.as_str(), "fenced" | "failed") {
            return false;
        }
        let Some(client) = &self.meta else { return true };
        match tokio::time::timeout(CONFIRM_TIMEOUT, client.volume(VolumeId(exported.volume))).await {
            Ok(Ok(volume)) => volume.attachments.iter().any(|attachment| attachment.generation == exported.generation),
            _ => true,
        }
    }

    async fn restage(
        &self,
        volume: VolumeId,
        mode: AttachMode,
        mount: Option<MountRequest>,
    ) -> Result<PathBuf, NodeError> {
        tracing::warn!("staged volume no longer works; staging it again");
        device_of(&self.stage_volume(volume, mode, mount).await?)
    }
}

/// Whether the staging path lacks a working mount of `device`, which is `None` if the volume has no live device.
fn needs_restage(point: &Path, device: Option<&Path>, others: &[PathBuf], was_staged: bool) -> Result<bool, NodeError> {
    match mounts::at(point).map_err(NodeError::system("reading the mount table", point))? {
        Some(mount) if Some(&*mount.source) == device => Ok(mounts::has_stopped(&mount)),
        Some(mount) if was_staged && is_orphan(&mount, others) => Ok(true),
        // The attach daemon unmounts a device that it replaces.
        None if was_staged && point.is_dir() => Ok(true),
        _ => Err(NodeError::NotStaged(point.to_owned())),
    }
}

/// Whether a mount is on a device that belongs to none of the other volumes.
fn is_orphan(mount: &Mount, others: &[PathBuf]) -> bool {
    mount.source.starts_with("/dev") && !others.contains(&mount.source)
}

impl Target {
    fn mount(&self) -> Result<Option<Mount>, NodeError> {
        mounts::at(&self.path).map_err(NodeError::system("reading the mount table", &self.path))
    }

    /// Takes away what an earlier publish left of a device that has since been replaced.
    fn detach_dead(&self) -> Result<(), NodeError> {
        tracing::warn!(target_path = %self.path.display(), "replacing a dead mount, whose device has been replaced");
        mounts::detach(&self.path).map_err(NodeError::system("unmounting a dead mount", &self.path))
    }

    fn publish_filesystem(
        &self,
        staged: &Path,
        options: &MountOptions,
        group: Option<u32>,
        scratch: &Path,
    ) -> Result<(), NodeError> {
        let table = || NodeError::system("reading the mount table", staged);
        let source = mounts::at(staged).map_err(table())?.ok_or_else(|| NodeError::NotStaged(staged.to_owned()))?;
        let read_only = self.read_only || options.is_read_only() || source.read_only;
        match self.mount()? {
            Some(mount) if mount.source == source.source => return same_access(&mount, read_only),
            Some(mount) if is_orphan(&mount, &self.others) => self.detach_dead()?,
            Some(mount) => return Err(occupied(&mount)),
            None => {}
        }
        mounts::remove_scratch(scratch)?;
        if self.single {
            let all = mounts::table().map_err(table())?;
            if let Some(other) =
                all.into_iter().find(|mount| mount.source == source.source && mount.point != source.point)
            {
                return Err(NodeError::SingleWriter(other.point));
            }
        }
        if let Some(group) = group.filter(|_| !read_only) {
            ownership::set_group(staged, group)?;
        }
        std::fs::create_dir_all(&self.path).map_err(NodeError::system("making the target path", &self.path))?;
        let inherited = mounts::flags_at(staged).map_err(NodeError::system("reading the mount's flags", staged))?;
        let mut flags = options.applied_to(inherited);
        flags.set(MountFlags::RDONLY, read_only);
        mounts::bind_with(staged, &self.path, flags, scratch)?;
        if let Some(propagation) = options.propagation {
            let changed = rustix::mount::mount_change(&self.path, propagation);
            changed.map_err(NodeError::system("setting the mount's propagation", &self.path))?;
        }
        Ok(())
    }

    /// Binds a device node to a file.
    fn publish_device(&self, device: &Path) -> Result<(), NodeError> {
        let shows = |path: &Path, device: &Path| {
            let base = read_only_device::base_of(path);
            let number = mounts::block_device_number(base.as_deref().unwrap_or(path));
            number.is_some() && number == mounts::block_device_number(device)
        };
        let device_read_only = read_only_device::is_read_only(device);
        if let Some(mount) = self.mount()? {
            if shows(&mount.point, device) {
                let read_only = read_only_device::is_read_only(&mount.point);
                return same_access(&Mount { read_only, ..mount }, self.read_only || device_read_only);
            }
            let is_device = mounts::block_device_number(&mount.point).is_some();
            if !is_device || self.others.iter().any(|other| shows(&mount.point, other)) {
                return Err(occupied(&mount));
            }
            let view = read_only_device::view_at(&mount.point);
            self.detach_dead()?;
            view.map_or(Ok(()), |view| read_only_device::remove(&view))?;
        }
        if self.single {
            let points = mounts::device_points().map_err(NodeError::system("reading the mount table", &self.path))?;
            if let Some(other) = points.into_iter().find(|point| shows(point, device)) {
                return Err(NodeError::SingleWriter(other));
            }
        }
        let made = self.path.parent().map_or(Ok(()), std::fs::create_dir_all);
        made.and_then(|()| std::fs::File::create(&self.path).map(drop))
            .map_err(NodeError::system("making the target path", &self.path))?;
        let bind = |node: &Path| {
            rustix::mount::mount_bind(node, &self.path)
                .map_err(NodeError::system("mounting at the target path", &self.path))
        };
        if !self.read_only || device_read_only {
            return bind(device);
        }
        let view = read_only_device::create(device)?;
        bind(&view).inspect_err(|_| drop(read_only_device::remove(&view)))
    }
}
