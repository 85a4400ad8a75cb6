//! Keeps every snapshot restorable: a volume whose chain of parents is at the limit is flattened before its snapshot.

use std::time::Duration;

use cairn_client::Keys;
use cairn_meta_client::MetaError;
use cairn_proto::meta;
use cairn_types::{ClusterVersion, Feature, SnapId, VolumeId};
use tokio::time::Instant;
use tonic::Code;

use super::calls::{Calls, Outcome};
use super::reclaim::DRIVER_NODE;
use super::snapshots::by_id;
use crate::error::CsiError;

/// The most parents of a volume before [`Feature::DeepClones`].
const MAX_PARENTS_BEFORE_DEEP_CLONES: usize = 16;
/// The most parents of a volume with it.
const MAX_PARENTS: usize = 64;
/// How long a call waits for flattening. Less than the 10 s after which the stock provisioner gives up on a call.
const FLATTEN_WAIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why a volume cannot have a snapshot or clone yet.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DepthError {
    #[error(
        "volume `{volume}` has {parents} parents, which is the limit, and is being flattened; the snapshot or clone succeeds \
         on a retry after that; if this persists, see `cairn health`"
    )]
    Flattening { volume: String, parents: usize },
    #[error(
        "volume `{volume}` has {parents} parents, which is the limit, and cannot be flattened while it is attached read-only \
         or shared; stop the pods that use it until it is flattened"
    )]
    NotExclusive { volume: String, parents: usize },
    #[error(
        "snapshot `{snapshot}` has {parents} parents, and can be restored once the upgrade is finalized; run `cairn upgrade \
         finalize`, or restore a new snapshot of its volume"
    )]
    NotFinalized { snapshot: String, parents: usize },
    #[error(
        "volume `{volume}` has {parents} parents, which is the limit, and flattening it needs its data keys; start a pod \
         that uses it, so that its node flattens it"
    )]
    NeedsKeys { volume: String, parents: usize },
}

impl DepthError {
    pub(crate) fn code(&self) -> Code {
        match self {
            Self::Flattening { .. } => Code::Aborted,
            Self::NotExclusive { .. } | Self::NotFinalized { .. } | Self::NeedsKeys { .. } => Code::FailedPrecondition,
        }
    }
}

impl Calls {
    /// Returns when a clone of each volume's next snapshot is within the limit.
    pub(super) async fn flatten_at_limit(&self, volumes: &[meta::Volume]) -> Outcome<()> {
        if volumes.iter().all(|volume| volume.parents.len() < MAX_PARENTS_BEFORE_DEEP_CLONES) {
            return Ok(());
        }
        let limit = if self.allows_deep_clones().await? { MAX_PARENTS } else { MAX_PARENTS_BEFORE_DEEP_CLONES };
        let at_limit: Vec<_> =
            volumes.iter().filter(|of| of.parents.len() >= limit).map(|of| VolumeId(of.id)).collect();
        at_limit.iter().for_each(|id| self.flatten_queue.request(*id));
        let deadline = Instant::now() + FLATTEN_WAIT;
        for id in at_limit {
            self.wait_until_below(id, limit, deadline).await?;
        }
        Ok(())
    }

    /// Adds the remedy to a refused restore of a snapshot that release 0.1.0 or the CLI took at the old limit.
    pub(super) async fn explain_depth(&self, error: MetaError, source: Option<&meta::Snapshot>) -> CsiError {
        if let Some(source) = source.filter(|_| error.code() == Code::FailedPrecondition)
            && let Ok(found) =
                self.meta.get_snapshot(meta::GetSnapshotRequest { snapshot: Some(by_id(SnapId(source.id))) }).await
            && found.parents.len() >= MAX_PARENTS_BEFORE_DEEP_CLONES
            && matches!(self.allows_deep_clones().await, Ok(false))
        {
            return DepthError::NotFinalized { snapshot: source.name.clone(), parents: found.parents.len() }.into();
        }
        error.into()
    }

    async fn allows_deep_clones(&self) -> Outcome<bool> {
        let status = self.meta.status(meta::StatusRequest { confirmed: true }).await?;
        Ok(ClusterVersion::from_wire(status.cluster_version).allows(Feature::DeepClones))
    }

    async fn wait_until_below(&self, id: VolumeId, limit: usize, deadline: Instant) -> Outcome<()> {
        loop {
            let found = self.volume(id).await?;
            let needs_keys = found.attachments.is_empty() && Keys::for_copy_up(&found).is_none();
            let (volume, parents) = (found.name, found.parents.len());
            if parents < limit {
                return Ok(());
            }
            if found.attachments.iter().any(|of| of.node != DRIVER_NODE && of.mode() != meta::AttachMode::Exclusive) {
                return Err(DepthError::NotExclusive { volume, parents }.into());
            }
            if needs_keys {
                return Err(DepthError::NeedsKeys { volume, parents }.into());
            }
            if Instant::now() >= deadline {
                return Err(DepthError::Flattening { volume, parents }.into());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
