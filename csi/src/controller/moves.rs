//! Moves a volume to the pool that a VolumeAttributesClass selects. If the volume is attached, its node copies the data, and
//! the caller retries until that is done. Otherwise the driver attaches and copies it. A node that needs the volume meanwhile
//! gets it at once and continues the move.

use std::time::Duration;

use cairn_client::{Claim, Holding, Keys, Options, Volume};
use cairn_proto::meta;
use cairn_types::VolumeId;
use cairn_types::volume::AttachMode;
use tonic::Code;

use super::calls::{Calls, Outcome};
use super::passes::PassStatus;
use super::reclaim::DRIVER_NODE;
use super::snapshots::of_volume;
use crate::error::CsiError;

/// Timeout of one OSD request.
const IO_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a volume is not in its new pool yet.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MoveError {
    #[error(
        "volume {volume} is being moved to pool `{pool}` and can be used meanwhile; retry until the move completes"
    )]
    InProgress { volume: VolumeId, pool: String },
    #[error(
        "volume {volume} is not in pool `{pool}` yet: {why}; the volume remains usable; retry to continue the move"
    )]
    Stopped { volume: VolumeId, pool: String, why: String },
    #[error(
        "volume {volume} can move to pool `{pool}` only while a pod uses it, because its data has to be encrypted on the way; \
         start such a pod, and retry"
    )]
    NeedsKeys { volume: VolumeId, pool: String },
}

impl MoveError {
    pub(crate) fn code(&self) -> Code {
        match self {
            // With this code external-resizer retries with backoff.
            Self::InProgress { .. } => Code::Aborted,
            Self::Stopped { .. } => Code::Unavailable,
            Self::NeedsKeys { .. } => Code::FailedPrecondition,
        }
    }
}

fn is_in_use(volume: &meta::Volume) -> bool {
    !volume.published_nodes.is_empty() || volume.attachments.iter().any(|of| of.node != DRIVER_NODE)
}

impl Calls {
    /// Succeeds once all of the volume's data is in `pool`.
    pub(super) async fn move_to_pool(&self, id: VolumeId, pool: String) -> Outcome<()> {
        let before = self.volume(id).await?;
        let has_work = before.pool_name != pool || before.moves_to == pool;
        if has_work && !is_in_use(&before) && Keys::for_copy_up(&before).is_none() {
            return Err(MoveError::NeedsKeys { volume: id, pool }.into());
        }
        let volume = Some(of_volume(id));
        let request = meta::MoveVolumeRequest { mutation: None, volume, pool: pool.clone(), dry_run: false };
        let volume = self.meta.move_volume(request).await?.volume.ok_or(CsiError::Unreadable("volume"))?;
        if volume.moves_to.is_empty() {
            return Ok(());
        }
        // The move may outlast any caller, so it runs without the volume's lock.
        let pass = if is_in_use(&volume) { None } else { Some(self.passes.begin(id)) };
        let Some(PassStatus::Free(_pass)) = pass else {
            return Err(MoveError::InProgress { volume: id, pool }.into());
        };
        self.attach_and_move(id).await.map_err(|why| MoveError::Stopped { volume: id, pool, why }.into())
    }

    async fn attach_and_move(&self, id: VolumeId) -> Result<(), String> {
        let node = DRIVER_NODE.to_owned();
        let claim =
            Claim { volume: id, node, mode: AttachMode::Exclusive, steal: false, replaces: None, restores: None };
        let held = Holding::attach(&self.meta, &claim).await;
        if held.is_err() {
            // If only the fencing timed out, the volume is attached despite the error.
            drop(self.end_reclaim(id).await);
        }
        let held = held.map_err(|error| error.to_string())?;
        // There is no session yet, so no I/O is in flight.
        let copied = match held.enter_pool_volume(&self.meta, id).await {
            Ok((holding, moved)) => self.copy_up(&holding, &moved).await,
            Err(error) => Err(error.to_string()),
        };
        let completed = if copied.is_ok() { meta::Completed::Flatten } else { meta::Completed::Nothing };
        let (volume, generation) = (Some(of_volume(id)), held.generation.0);
        let request = meta::DetachRequest { mutation: None, volume, generation, completed: completed.into() };
        let ended = self.meta.detach(request).await;
        copied?;
        ended.map_err(|error| error.to_string())?;
        tracing::info!(volume = id.0, "volume moved to its new pool");
        Ok(())
    }

    /// After an error the volume is only dropped: closing it would wait for requests that may never be answered.
    async fn copy_up(&self, holding: &Holding, moved: &meta::Volume) -> Result<(), String> {
        let keys = Keys::for_copy_up(moved).ok_or("its layers have different data keys, so a node has to copy it")?;
        let volume =
            Volume::open_with_keys(holding, &keys, self.meta.watch_map(), Some(self.meta.clone()), Options::default());
        let copied = cairn_transfer::flatten(&volume.with_deadline(IO_TIMEOUT), &mut |_| {}).await;
        copied.map_err(|error| error.to_string())?;
        volume.close().await;
        Ok(())
    }
}
