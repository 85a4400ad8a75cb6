//! Staging: attaches a volume, and formats, repairs, grows and mounts its filesystem.
//!
//! xfs and btrfs check themselves when they are mounted and grow only while mounted, so no tool rewrites them. ext2, ext3
//! and ext4 are repaired and grown before the mount, under a safety snapshot.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairn_keys::Keyring;
use cairn_meta_client::MetaClient;
use cairn_proto::attach::Exported;
use cairn_proto::meta;
use cairn_types::volume::AttachMode;
use cairn_types::{BLOCK_SIZE, Feature, VolumeId};

use super::calls::{Calls, blocking, device_of, occupied, same_access};
use super::ext::{self, Superblock};
use super::mount_failure::Attempt;
use super::mount_options::MountOptions;
use super::probe::{DeviceContent, probe, sector_size};
use super::{NodeError, format, grow, mounts, safety};
use crate::filesystem::Filesystem;

/// How a filesystem is to be staged.
pub(super) struct MountRequest {
    pub(super) point: PathBuf,
    /// `None`: whatever the volume holds, and the default for an empty one.
    pub(super) filesystem: Option<Filesystem>,
    pub(super) options: MountOptions,
    /// Unset when a volume is staged again for a publish: it must have its filesystem then.
    pub(super) may_format: bool,
}

/// A request with the device that it is carried out on.
struct Staging {
    request: Arc<MountRequest>,
    exported: Exported,
    device: PathBuf,
}

impl Calls {
    /// Stages a block volume, or with `mount` a filesystem. The caller holds the volume's lock.
    pub(super) async fn stage_volume(
        &self,
        volume: VolumeId,
        mode: AttachMode,
        mount: Option<MountRequest>,
    ) -> Result<Exported, NodeError> {
        let keyring = self.keys_to_export(volume).await?;
        let exported = self.attach.export(volume, mode, &keyring, &self.request_id).await?;
        let Some(request) = mount.map(Arc::new) else {
            device_of(&exported)?;
            return self.recover(&exported, true).await.map(|()| exported);
        };
        match self.stage_filesystem(&exported, &request).await {
            Err(error @ NodeError::Unreplayed(_)) if !exported.overlay => {
                if !self.allows_overlay().await? {
                    return Err(error);
                }
                tracing::info!(
                    "volume is read-only: replaying the journal into an overlay, a scratch file on this node"
                );
                let keyring = self.data_keys(volume).await?;
                self.attach.unexport(volume, &self.request_id).await?;
                let exported = self.attach.export_with_overlay(volume, &keyring, &self.request_id).await?;
                self.stage_filesystem(&exported, &request).await.map(|()| exported)
            }
            // The remedy needs a detached volume.
            Err(error @ NodeError::SectorSize { .. }) => {
                self.attach.unexport(volume, &self.request_id).await.and(Err(error))
            }
            staged => staged.map(|()| exported),
        }
    }

    /// `None` without `--meta`, or if there is no such volume. The attach daemon then says what is missing.
    async fn describe(&self, volume: VolumeId) -> Result<Option<(&MetaClient, meta::Volume)>, NodeError> {
        let Some(client) = &self.meta else { return Ok(None) };
        match client.volume(volume).await {
            Ok(found) => Ok(Some((client, found))),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(NodeError::Meta(error)),
        }
    }

    /// Empty if the volume is not encrypted. Its class does not tell, because a volume can be encrypted later.
    async fn data_keys(&self, volume: VolumeId) -> Result<Keyring, NodeError> {
        let Some((client, found)) = self.describe(volume).await? else { return Ok(Keyring::default()) };
        Ok(self.keys.keyring(client, found.data_id(), found.key_id).await?)
    }

    /// A working export has its keys, so a repeated stage does not depend on the key provider.
    async fn keys_to_export(&self, volume: VolumeId) -> Result<Keyring, NodeError> {
        let encrypted = self.describe(volume).await?.filter(|(_, found)| found.key_id != 0);
        let Some((client, found)) = encrypted else { return Ok(Keyring::default()) };
        let is_working = |exported: Exported| {
            !matches!(exported.state.as_str(), "fenced" | "failed")
                && found.attachments.iter().any(|attachment| attachment.generation == exported.generation)
        };
        let has_export = self.attach.find(volume).await?.is_some_and(is_working);
        match self.keys.keyring(client, found.data_id(), found.key_id).await {
            Err(error) if has_export => {
                tracing::warn!(%error, "cannot unwrap the data keys; using the volume's existing device on this node");
                Ok(Keyring::default())
            }
            keyring => Ok(keyring?),
        }
    }

    /// An attach daemon that was rolled back to an earlier release would serve the device without its overlay.
    async fn allows_overlay(&self) -> Result<bool, NodeError> {
        let Some(client) = &self.meta else { return Ok(true) };
        Ok(client.map_once().await.map_err(NodeError::Meta)?.allows(Feature::ReadOnlyReplay))
    }

    async fn recover(&self, exported: &Exported, raw: bool) -> Result<(), NodeError> {
        match &self.meta {
            Some(client) => safety::recover(client, &self.keys, exported, raw).await,
            None => Ok(()),
        }
    }

    async fn stage_filesystem(&self, exported: &Exported, request: &Arc<MountRequest>) -> Result<(), NodeError> {
        let staging =
            Arc::new(Staging { request: request.clone(), exported: exported.clone(), device: device_of(exported)? });
        if staging.run(Staging::keep_or_clear).await? {
            // A plugin that was killed may have mounted it, and not grown it yet.
            return staging.run(Staging::grow_mounted_only).await;
        }
        self.recover(exported, false).await?;
        let kind = staging.run(Staging::identify).await?;
        // A filesystem that is mounted elsewhere, in any namespace, is neither repaired nor grown offline.
        if kind == Filesystem::Ext4 && !exported.read_only && !staging.run(Staging::is_in_use).await? {
            return self.stage_ext(&staging).await;
        }
        staging.run(move |staging| staging.mount(kind)).await?;
        staging
            .run(|staging| {
                // A volume counts as staged only at its full size, so the next call tries again.
                staging.grow_mounted_only().inspect_err(|_| drop(mounts::unmount_all(&staging.request.point)))
            })
            .await
    }

    async fn stage_ext(&self, staging: &Arc<Staging>) -> Result<(), NodeError> {
        let superblock = staging.run(|staging| Superblock::of(&staging.device)).await?;
        let repaired = superblock.needs_repair();
        if repaired {
            self.rewrite(&staging.exported, ext::repair).await?;
        }
        let wants_growth = superblock.growth_target(staging.exported.size).is_some();
        // Without the metadata service there is no snapshot, and the kernel's journaled growth is the safe way.
        let online =
            self.meta.is_none() && grow::can_grow_mounted_ext() && superblock.has_journal() && !staging.is_read_only();
        if wants_growth && !online {
            self.grow_offline(&staging.exported).await?;
        }
        let mounted = staging.run(|staging| {
            staging.mount(Filesystem::Ext4)?;
            // The journal may have held an error that had not reached the superblock.
            Ok(Superblock::of(&staging.device)?.has_errors())
        });
        match mounted.await {
            Ok(true) | Err(NodeError::Damaged { .. } | NodeError::NotMountable { .. }) if !repaired => {
                staging.run(|staging| mounts::release(&staging.request.point)).await?;
                self.rewrite(&staging.exported, ext::repair).await?;
                staging.run(|staging| staging.mount(Filesystem::Ext4)).await?;
            }
            mounted => drop(mounted?),
        }
        if wants_growth && online {
            let grown = staging.run(|staging| grow::mounted(&staging.device, staging.exported.size)).await;
            self.growth_failures.set(staging.exported.volume, grown.err());
        }
        Ok(())
    }

    /// A filesystem that could not be grown, and is intact, is still mounted: its data matters more than its size.
    async fn grow_offline(&self, exported: &Exported) -> Result<(), NodeError> {
        let size = exported.size;
        tracing::info!(device = exported.device, device_bytes = size, "growing the filesystem");
        let failure = match self.rewrite(exported, move |device| ext::grow_offline(device, size)).await {
            Ok(()) => None,
            Err(NodeError::RolledBack(cause)) if !matches!(*cause, NodeError::Damaged { .. }) => {
                Some(NodeError::RolledBack(cause))
            }
            Err(NodeError::NoSafetySnapshot(cause)) if cause.is_decided() => Some(NodeError::NoSafetySnapshot(cause)),
            Err(error) => return Err(error),
        };
        self.growth_failures.set(exported.volume, failure);
        Ok(())
    }

    /// Runs a tool that writes to the unmounted filesystem.
    async fn rewrite<F>(&self, exported: &Exported, work: F) -> Result<(), NodeError>
    where
        F: FnOnce(&Path) -> Result<(), NodeError> + Send + 'static,
    {
        if let Some(client) = &self.meta {
            // Before the tool starts, because a rollback needs them.
            let keyring = self.data_keys(VolumeId(exported.volume)).await?;
            return safety::protect(client, &keyring, exported, work).await;
        }
        tracing::warn!(
            "repairing or resizing the filesystem without a safety snapshot; start the node plugin with --meta"
        );
        let device = device_of(exported)?;
        blocking(move || work(&device)).await
    }
}

impl Staging {
    /// Runs a step on a blocking thread.
    async fn run<T, F>(self: &Arc<Self>, step: F) -> Result<T, NodeError>
    where
        T: Send + 'static,
        F: FnOnce(&Self) -> Result<T, NodeError> + Send + 'static,
    {
        let staging = self.clone();
        blocking(move || step(&staging)).await
    }

    fn is_read_only(&self) -> bool {
        self.exported.read_only || self.request.options.is_read_only()
    }

    /// Returns whether the staging path has a working mount of the device. A dead one is taken away.
    fn keep_or_clear(&self) -> Result<bool, NodeError> {
        let point = &self.request.point;
        let table = || NodeError::system("reading the mount table", point);
        let Some(mount) = mounts::at(point).map_err(table())? else {
            return std::fs::create_dir_all(point)
                .map(|()| false)
                .map_err(NodeError::system("making the staging path", point));
        };
        if !mount.source.starts_with("/dev") {
            return Err(occupied(&mount));
        }
        if mount.source != self.device {
            tracing::warn!(old_device = %mount.source.display(), mount_point = %point.display(), "unmounting a dead filesystem");
            mounts::detach(point).map_err(NodeError::system("unmounting a dead filesystem", point))?;
        } else if !mounts::has_stopped(&mount) {
            return same_access(&mount, self.is_read_only()).map(|()| true);
        } else {
            // While another mount keeps the stopped superblock alive, a new mount would get the same one.
            let all = mounts::table().map_err(table())?;
            if let Some(other) = all.into_iter().find(|other| other.source == self.device && other.point != mount.point)
            {
                return Err(NodeError::Stopped(other.point));
            }
            tracing::warn!(mount_point = %point.display(), "unmounting a filesystem that stopped after an error");
        }
        mounts::release(point).map(|()| false)
    }

    /// The filesystem on the device, which is made first if the device is empty.
    fn identify(&self) -> Result<Filesystem, NodeError> {
        let (device, asked) = (&self.device, self.request.filesystem);
        let kind = match probe(device)? {
            DeviceContent::Foreign { what } => return Err(format::foreign(device, &what)),
            DeviceContent::Empty | DeviceContent::Unfinished if self.exported.read_only => {
                return Err(NodeError::NothingToRead);
            }
            DeviceContent::Empty | DeviceContent::Unfinished if !self.request.may_format => {
                return Err(NodeError::NotStaged(self.request.point.clone()));
            }
            DeviceContent::Empty | DeviceContent::Unfinished => {
                let kind = asked.unwrap_or(Filesystem::DEFAULT);
                tracing::info!(
                    device = %device.display(), size_bytes = self.exported.size, filesystem = %kind,
                    "formatting an empty volume"
                );
                return format::format(device, kind).map(|()| kind);
            }
            DeviceContent::Filesystem { kind, .. } => kind,
        };
        if let Some(asked) = asked.filter(|asked| *asked != kind) {
            return Err(NodeError::OtherFilesystem { device: device.clone(), has: kind, asked });
        }
        let of_device = if self.exported.sector_size == 0 { BLOCK_SIZE } else { self.exported.sector_size };
        match sector_size(device, kind)? {
            unit @ 512.. if unit < of_device => {
                Err(NodeError::SectorSize { volume: self.exported.name.clone(), kind, unit, of_device })
            }
            _ => Ok(kind),
        }
    }

    fn is_in_use(&self) -> Result<bool, NodeError> {
        match mounts::claim(&self.device, false) {
            Err(error) if error.kind() == std::io::ErrorKind::ResourceBusy => Ok(true),
            claimed => claimed.map(|_| false).map_err(NodeError::system("opening the device", &self.device)),
        }
    }

    fn mount(&self, kind: Filesystem) -> Result<(), NodeError> {
        let (device, options, read_only) = (&self.device, &self.request.options, self.is_read_only());
        let device_read_only = self.exported.read_only && !self.exported.overlay;
        let attempt = Attempt { device, kind, options, device_read_only, read_only };
        mounts::mount(device, &self.request.point, kind, options, read_only).map_err(|error| attempt.explain(error))
    }

    /// Grows a filesystem of a kind that grows only while it is mounted.
    fn grow_mounted_only(&self) -> Result<(), NodeError> {
        match probe(&self.device)? {
            DeviceContent::Filesystem { kind, .. } if kind.grows_only_mounted() && !self.is_read_only() => {
                grow::mounted(&self.device, self.exported.size)
            }
            _ => Ok(()),
        }
    }
}
