//! Which cluster each staged volume belongs to, and the checks of handles that depend on it.
//!
//! `attach` knows a volume only by its number, which another cluster's handle may carry too. So NodeStageVolume records the
//! cluster's id in one file per volume number, and later calls can tell the two apart without the metadata service.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairn_proto::attach::Exported;
use cairn_types::VolumeId;
use cairn_types::handle::{Handle, HandleScope};
use uuid::Uuid;

use super::calls::{Calls, Outcome, blocking};
use super::{NodeError, stats};
use crate::error::CsiError;

/// How long a call that can do without the metadata service waits for it.
const OPTIONAL_SCOPE_TIMEOUT: Duration = Duration::from_secs(2);

/// The directory of the records. It is beside the `attach` socket, which outlives the driver's container.
#[derive(Clone)]
pub(super) struct StagingRecords(PathBuf);

impl StagingRecords {
    pub(super) fn beside(attach_socket: &Path) -> Self {
        Self(attach_socket.with_file_name("csi-staged"))
    }

    /// `None` also for a damaged record: the metadata service is then asked instead.
    async fn get(&self, volume: u64) -> Option<Uuid> {
        let path = self.0.join(volume.to_string());
        blocking(move || Ok(std::fs::read_to_string(path).ok())).await.ok()??.trim_end().parse().ok()
    }

    pub(super) async fn exists(&self, volume: u64) -> bool {
        self.get(volume).await.is_some()
    }

    /// Not synced: no export survives a crash of the machine.
    async fn set(&self, volume: u64, cluster: Uuid) -> Result<(), NodeError> {
        let (dir, path) = (self.0.clone(), self.0.join(volume.to_string()));
        blocking(move || {
            let written = std::fs::create_dir_all(dir).and_then(|()| std::fs::write(&path, format!("{cluster}\n")));
            written.map_err(NodeError::system("recording the volume's cluster", &path))
        })
        .await
    }

    /// A record that cannot be removed is replaced by the next stage, so it does not fail the call.
    pub(super) async fn remove(&self, volume: u64) {
        let path = self.0.join(volume.to_string());
        let removed = blocking(move || match std::fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(NodeError::system("removing the staging record", &path)),
        });
        if let Err(error) = removed.await {
            tracing::warn!(
                %error,
                "cannot delete the file that records a staged volume's cluster; leaving a stale staging record"
            );
        }
    }
}

impl Calls {
    /// Checks a handle that is to be staged, and records its cluster. The caller holds the volume's lock.
    /// `published_in` is the cluster id in the publish context.
    pub(super) async fn admit(&self, handle: Handle, published_in: Option<&String>) -> Outcome<VolumeId> {
        let cluster = match (handle.cluster, &self.handles) {
            (Some(cluster), Some(handles)) => handles.resolve(handle).await.map(|_| Some(cluster))?,
            // The controller made the check when it published the volume.
            (Some(cluster), None) if published_in == Some(&cluster.to_string()) => Some(cluster),
            (Some(_), None) => return Err(NodeError::UncheckedHandle(handle).into()),
            (None, _) => self.optional_scope().await.filter(HandleScope::is_enabled).map(|scope| scope.cluster()),
        };
        let (volume, recorded) = (VolumeId(handle.number), self.records.get(handle.number).await);
        if recorded == cluster {
            return Ok(volume);
        }
        if let Some(other) = recorded {
            match (self.attach.find(volume).await?, cluster) {
                (Some(_), Some(_)) => return Err(NodeError::NumberInUse { handle, other }.into()),
                (Some(_), None) => return Ok(volume),
                (None, _) => self.records.remove(volume.0).await,
            }
        }
        if let Some(cluster) = cluster {
            match self.records.set(volume.0, cluster).await {
                // A numeric handle is torn down without a record.
                Err(error) if handle.cluster.is_none() => {
                    tracing::warn!(%error, "cannot save which cluster the volume belongs to; staging without a record")
                }
                written => written?,
            }
        }
        Ok(volume)
    }

    /// Checks the handle of a volume that should be staged already.
    pub(super) async fn staged(&self, handle: Handle) -> Outcome<VolumeId> {
        let volume = VolumeId(handle.number);
        let Some(cluster) = handle.cluster else { return Ok(volume) };
        let recorded = self.records.get(handle.number).await;
        if recorded == Some(cluster) {
            return Ok(volume);
        }
        match (&self.handles, recorded) {
            (Some(handles), None) => handles.resolve(handle).await.map(VolumeId),
            (Some(handles), Some(other)) => {
                handles.resolve(handle).await?;
                Err(NodeError::NumberInUse { handle, other }.into())
            }
            (None, Some(ours)) => handle.number_in(ours).map(VolumeId).map_err(CsiError::Foreign),
            (None, None) => Err(NodeError::UncheckedHandle(handle).into()),
        }
    }

    /// For NodeUnpublishVolume and NodeUnstageVolume: the volume whose export, if it has one, belongs to the handle.
    /// `None` means that `path` may be cleaned up and that no export may be touched.
    pub(super) async fn to_tear_down(&self, handle: Handle, path: &Path) -> Outcome<Option<VolumeId>> {
        let volume = VolumeId(handle.number);
        let Some(cluster) = handle.cluster else { return Ok(Some(volume)) };
        let recorded = self.records.get(handle.number).await;
        if recorded == Some(cluster) {
            return Ok(Some(volume));
        }
        let Some(Exported { device, .. }) = self.attach.find(volume).await? else { return Ok(None) };
        let checked = match recorded {
            Some(other) => Err(NodeError::NumberInUse { handle, other }.into()),
            None => match self.optional_scope().await {
                Some(scope) => scope.resolve(handle).map_err(CsiError::from),
                None => Err(NodeError::UncheckedHandle(handle).into()),
            },
        };
        let Err(error) = checked else { return Ok(Some(volume)) };
        let point = path.to_owned();
        if blocking(move || stats::shows(&point, Path::new(&device))).await? {
            // Not NOT_FOUND, which a caller may take to mean that the path is unmounted.
            return Err(error.with_remedy("nothing was unmounted; use the handle that the volume was staged with"));
        }
        tracing::warn!(
            %volume, path = %path.display(), %error,
            "request may be for another Cairn cluster: unmounting the path, but not detaching this node's volume with the same \
             id; if no pod uses that volume, run `cairn volume detach` for it on this node"
        );
        Ok(None)
    }

    async fn optional_scope(&self) -> Option<HandleScope> {
        tokio::time::timeout(OPTIONAL_SCOPE_TIMEOUT, self.handles.as_ref()?.scope()).await.ok()?.ok()
    }
}
