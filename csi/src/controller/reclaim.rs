//! Offline space reclaim: discards the zeroed ranges of a volume that is not in use.
//!
//! The driver attaches the volume exclusively, so that no client can write to a range that is about to be discarded. A node
//! that needs the volume gets it at once, which ends the reclaim. An attachment left by a killed driver ends the same way.

use std::time::Duration;

use cairn_client::{AttachError, Claim, Holding, IoError, Options, Volume, VolumeError};
use cairn_meta_client::MetaError;
use cairn_proto::csi_addons::reclaimspace::reclaim_space_controller_server::ReclaimSpaceController;
use cairn_proto::csi_addons::reclaimspace::{ControllerReclaimSpaceRequest, ControllerReclaimSpaceResponse};
use cairn_proto::{FLATTEN_DEPTH, meta};
use cairn_transfer::TransferError;
use cairn_types::handle::Handle;
use cairn_types::volume::AttachMode;
use cairn_types::{SnapId, VolumeId};
use tonic::{Code, Request, Response, Status};

use super::calls::{Calls, Outcome};
use super::passes::PassStatus;
use super::snapshots::of_volume;
use super::{ControllerService, forward};
use crate::error::CsiError;
use crate::fields::present;
use crate::{call, space};

/// The node name under which the driver attaches a volume.
pub(super) const DRIVER_NODE: &str = "admin:csi-driver";
/// Timeout of one OSD request.
const IO_TIMEOUT: Duration = Duration::from_secs(60);

/// Why space was not reclaimed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReclaimError {
    #[error("space reclaim of volume {0} is already in progress; retry to get its result")]
    InProgress(VolumeId),
    #[error(
        "space reclaim of volume {0} was interrupted because the volume was needed; reclaim on the node that has it, \
         or retry once it is unpublished"
    )]
    Wanted(VolumeId),
    #[error("cannot reclaim space of volume {volume}: {error}; see `cairn health`, then retry")]
    Stopped { volume: VolumeId, error: TransferError },
    #[error("the metadata service described volume {volume} without a usable {what}; run the same version everywhere")]
    Unusable { volume: VolumeId, what: &'static str },
}

impl ReclaimError {
    pub(crate) fn code(&self) -> Code {
        match self {
            // With this code CSI-Addons retries with backoff.
            Self::InProgress(_) => Code::Aborted,
            Self::Wanted(_) | Self::Stopped { .. } => Code::Unavailable,
            Self::Unusable { .. } => Code::Internal,
        }
    }
}

#[tonic::async_trait]
impl ReclaimSpaceController for ControllerService {
    async fn controller_reclaim_space(
        &self,
        request: Request<ControllerReclaimSpaceRequest>,
    ) -> Result<Response<ControllerReclaimSpaceResponse>, Status> {
        let handle = Handle::parse(&request.get_ref().volume_id);
        let answer = forward!(self, request, reclaim, volume_id);
        // If the caller disconnected, its future is dropped before this line.
        if let (Some(handle), Ok(_)) = (handle, &answer) {
            self.passes.mark_delivered(VolumeId(handle.number));
        }
        answer
    }
}

impl Calls {
    async fn reclaim(&self, request: ControllerReclaimSpaceRequest) -> Outcome<ControllerReclaimSpaceResponse> {
        let id = self.handles.volume(present("volume_id", &request.volume_id)?).await?;
        // Does not take the volume's lock: no other call should wait for a reclaim.
        let pass = match self.passes.begin(id) {
            PassStatus::Free(pass) => pass,
            PassStatus::InProgress => return Err(ReclaimError::InProgress(id).into()),
            PassStatus::Done(answer) => return Ok(answer),
        };
        let answer = self.reclaim_unused(id).await?;
        pass.end(answer);
        Ok(answer)
    }

    async fn reclaim_unused(&self, id: VolumeId) -> Outcome<ControllerReclaimSpaceResponse> {
        let volume = self.volume(id).await?;
        let pre_usage = space::usage(&self.meta, &volume).await;
        let in_use = !volume.published_nodes.is_empty() || volume.attachments.iter().any(|of| of.node != DRIVER_NODE);
        if volume.backup_source.is_some() {
            // A restore writes no zeros.
            return Ok(ControllerReclaimSpaceResponse { pre_usage, post_usage: pre_usage });
        }
        // Zeros cannot be recognized in ciphertext.
        if in_use || volume.key_id != 0 || pre_usage.is_some_and(|usage| usage.usage_bytes == 0) {
            // The node reclaims space on a volume that is in use. An attachment left by an interrupted pass does not count as
            // use.
            self.end_reclaim(id).await?;
            return Ok(ControllerReclaimSpaceResponse { pre_usage, post_usage: pre_usage });
        }
        let freed = self.discard_zeros(id).await?;
        tracing::info!(volume = id.0, freed, "space reclaimed");
        let post_usage = space::usage(&self.meta, &volume).await;
        Ok(ControllerReclaimSpaceResponse { pre_usage, post_usage })
    }

    async fn discard_zeros(&self, id: VolumeId) -> Outcome<u64> {
        let newest = self.newest_snapshot(id).await?;
        let node = DRIVER_NODE.to_owned();
        let claim =
            Claim { volume: id, node, mode: AttachMode::Exclusive, steal: false, replaces: None, restores: None };
        let held = Holding::attach(&self.meta, &claim).await;
        if held.is_err() {
            // If only the fencing timed out, the volume is attached despite the error.
            drop(self.end_reclaim(id).await);
        }
        let holding = held.map_err(|error| match error {
            AttachError::Meta(error) => CsiError::from(error),
            AttachError::Unusable(what) => ReclaimError::Unusable { volume: id, what }.into(),
        })?;
        let volume = Volume::open(&holding, self.meta.watch_map(), Some(self.meta.clone()), Options::default());
        let freed = discard(volume, newest, IO_TIMEOUT).await;
        let ended = self.meta.end_session(id, holding.generation).await;
        let freed = freed.map_err(|error| match error {
            TransferError::Volume { error: VolumeError::Io(IoError::Fenced), .. } => ReclaimError::Wanted(id),
            error => ReclaimError::Stopped { volume: id, error },
        })?;
        ended?;
        Ok(freed)
    }

    /// Data older than this snapshot cannot be freed.
    async fn newest_snapshot(&self, id: VolumeId) -> Outcome<Option<SnapId>> {
        let mut newest = None;
        let mut page_token = String::new();
        loop {
            let request = meta::ListSnapshotsRequest { page_size: 0, page_token, volume: Some(of_volume(id)) };
            let page = self.meta.list_snapshots(request).await?;
            newest = page.snapshots.last().map(|snapshot| SnapId(snapshot.id)).or(newest);
            if page.next_page_token.is_empty() {
                return Ok(newest);
            }
            page_token = page.next_page_token;
        }
    }

    /// Preempts a reclaim, so that a user of the volume need not wait. Returns whether the driver had the volume attached.
    pub(super) async fn end_reclaim(&self, id: VolumeId) -> Outcome<bool> {
        let volume = match self.meta.volume(id).await {
            Err(error) if error.is_not_found() => return Ok(false),
            found => found?,
        };
        let held = volume.attachments.iter().any(|of| of.node == DRIVER_NODE);
        if held {
            let (volume, node) = (Some(of_volume(id)), DRIVER_NODE.to_owned());
            self.meta.unpublish_volume(meta::UnpublishVolumeRequest { mutation: None, volume, node }).await?;
        }
        Ok(held)
    }

    /// A snapshot waits for the attached node, and times out if that is a driver that was killed during a reclaim. The start
    /// or the end of background flattening aborts a snapshot too. Returns whether a second attempt is worthwhile.
    pub(super) async fn prepare_snapshot_retry(
        &self,
        error: Option<&MetaError>,
        volumes: &[meta::Volume],
    ) -> Outcome<bool> {
        let mut cleared = false;
        if error.is_some_and(|error| error.code() == Code::Aborted) {
            for volume in volumes {
                cleared |= self.end_reclaim(VolumeId(volume.id)).await? || volume.parents.len() >= FLATTEN_DEPTH;
            }
        }
        Ok(cleared)
    }
}

/// A request that timed out may never be answered, and closing the volume would wait for it. So after an error the volume is
/// only dropped; requests still in flight are fenced with the session.
async fn discard(volume: Volume, newest: Option<SnapId>, timeout: Duration) -> Result<u64, TransferError> {
    let freed = cairn_transfer::reclaim(&volume.with_deadline(timeout), newest).await?;
    volume.close().await;
    Ok(freed)
}

#[cfg(test)]
mod tests {
    use cairn_meta_client::MetaClient;
    use cairn_types::Epoch;

    use super::*;

    #[tokio::test]
    async fn nobody_waits_for_an_osd_that_does_not_answer() {
        let described = meta::Volume { id: 7, pool: 1, size: 1 << 30, object_size: 4 << 20, ..Default::default() };
        // A map that never comes: no OSD is asked before.
        let holding = Holding { epoch: Epoch(1), ..Holding::of_onlooker(&described).unwrap() };
        let maps = MetaClient::new(&["127.0.0.1:1"]).unwrap().watch_map();
        let volume = Volume::open(&holding, maps, None, Options::default());
        let outcome = tokio::time::timeout(Duration::from_secs(20), discard(volume, None, Duration::from_millis(10)));
        let error = outcome.await.expect("it does not hang").unwrap_err();
        assert!(matches!(error, TransferError::Volume { error: VolumeError::Deadline { .. }, .. }), "{error}");
    }
}
