//! Attaching a volume: the request ([`Claim`]) and the resulting attachment ([`Holding`]).

use std::time::Duration;

use cairn_client_core::Parent;
use cairn_meta_client::{MetaClient, MetaError};
use cairn_proto::convert::session_to;
use cairn_proto::meta;
use cairn_types::volume::AttachMode;
use cairn_types::{BLOCK_SIZE, Epoch, Generation, PoolId, SessionId, SnapId, VolumeId};
use uuid::Uuid;

/// Delay between attempts to learn which pool a volume is in.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A request to attach a volume.
#[derive(Clone, Debug)]
pub struct Claim {
    /// Volume to attach.
    pub volume: VolumeId,
    /// The node that attaches it.
    pub node: String,
    /// Exclusive, shared or read-only.
    pub mode: AttachMode,
    /// Take the volume over from the nodes that have it attached.
    pub steal: bool,
    /// The generation this session takes over from, on the same node.
    pub replaces: Option<Generation>,
    /// Set when the volume is attached to roll it back to this snapshot.
    pub restores: Option<SnapId>,
}

/// An attachment: a valid generation of a volume, and everything needed to open it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holding {
    /// The volume, as OSDs know it.
    pub volume: VolumeId,
    /// The pool that stores it.
    pub pool: PoolId,
    /// The volume's size in bytes when it was attached.
    pub size: u64,
    /// The object size in bytes.
    pub object_size: u32,
    /// The newest snapshot when it was attached.
    pub snap_context: SnapId,
    /// The data session; only one client may ever use it.
    pub session: SessionId,
    /// The generation it may write under.
    pub generation: Generation,
    /// The fence is in effect from this epoch on.
    pub epoch: Epoch,
    /// Writes are not allowed.
    pub read_only: bool,
    /// What is read: the volume's current content, or one of its snapshots.
    pub view: SnapId,
    /// The parents of a clone, nearest first. Blocks that the clone lacks are read from them.
    pub parents: Vec<Parent>,
}

/// Why a volume could not be attached.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    /// The metadata service refused the request, or did not answer.
    #[error(transparent)]
    Meta(#[from] MetaError),
    /// The reply lacks a valid value for this field.
    #[error("the metadata service answered an attach without a usable {0}")]
    Unusable(&'static str),
}

impl Holding {
    /// Attaches a volume under a new session. Returns when every earlier attachment is fenced.
    ///
    /// # Errors
    /// [`AttachError`].
    pub async fn attach(meta: &MetaClient, claim: &Claim) -> Result<Self, AttachError> {
        Ok(Self::attach_volume(meta, claim).await?.0)
    }

    /// Like [`Holding::attach`], and also returns the volume as it was at that moment.
    ///
    /// # Errors
    /// [`AttachError`].
    pub async fn attach_volume(meta: &MetaClient, claim: &Claim) -> Result<(Self, meta::Volume), AttachError> {
        Self::attach_as(meta, claim, false).await
    }

    /// Like [`Holding::attach_volume`], for a volume that is being restored. If the returned volume has a `backup_source`, it
    /// must be opened with [`crate::Volume::open_with_backing`].
    ///
    /// # Errors
    /// [`AttachError`].
    pub async fn attach_restoring(meta: &MetaClient, claim: &Claim) -> Result<(Self, meta::Volume), AttachError> {
        Self::attach_as(meta, claim, true).await
    }

    async fn attach_as(meta: &MetaClient, claim: &Claim, restoring: bool) -> Result<(Self, meta::Volume), AttachError> {
        let session = new_session();
        let mode = match claim.mode {
            AttachMode::Exclusive => meta::AttachMode::Exclusive,
            AttachMode::ReadOnly => meta::AttachMode::ReadOnly,
            AttachMode::Shared => meta::AttachMode::Shared,
        };
        let request = meta::AttachRequest {
            mutation: None,
            volume: Some(meta::VolumeRef { by: Some(meta::volume_ref::By::Id(claim.volume.0)) }),
            node: claim.node.clone(),
            mode: mode.into(),
            data_session: session_to(session),
            steal: claim.steal,
            replaces: claim.replaces.map_or(0, |generation| generation.0),
            restores: claim.restores.map_or(0, |snapshot| snapshot.0),
            address: String::new(),
        };
        let reply = if restoring { meta.attach_restoring(request).await? } else { meta.attach(request).await? };
        let holding = Self::from_reply(&reply, session, claim.mode == AttachMode::ReadOnly)?;
        Ok((holding, reply.volume.unwrap_or_default()))
    }

    /// Switches to the volume's target pool, with this generation and a new session. The attachment must be exclusive and
    /// have no I/O in flight, which would be lost. `volume` is the id by which it was attached.
    ///
    /// Retries without limit until the metadata service says which pool the volume is in, because a write before that could
    /// go to the wrong pool. If the future is dropped, the generation must not be used except to call this again.
    ///
    /// # Errors
    /// [`AttachError`]: the volume stays in its pool, and its session continues there.
    pub async fn enter_pool(&self, meta: &MetaClient, volume: VolumeId) -> Result<Self, AttachError> {
        Ok(self.relocate(meta, volume, None).await?.0)
    }

    /// Like [`Holding::enter_pool`], and also returns the volume in its new location.
    ///
    /// # Errors
    /// As [`Holding::enter_pool`].
    pub async fn enter_pool_volume(
        &self,
        meta: &MetaClient,
        volume: VolumeId,
    ) -> Result<(Self, meta::Volume), AttachError> {
        self.relocate(meta, volume, None).await
    }

    /// Like [`Holding::enter_pool_volume`], but the volume stays in its pool, and its new location has the data key in
    /// `envelope`. The old location becomes its parent, until all data is copied up. The cluster must allow
    /// [`cairn_types::Feature::Encryption`].
    ///
    /// # Errors
    /// As [`Holding::enter_pool`].
    pub async fn rekey(
        &self,
        meta: &MetaClient,
        volume: VolumeId,
        envelope: meta::KeyEnvelope,
    ) -> Result<(Self, meta::Volume), AttachError> {
        self.relocate(meta, volume, Some(envelope)).await
    }

    async fn relocate(
        &self,
        meta: &MetaClient,
        volume: VolumeId,
        envelope: Option<meta::KeyEnvelope>,
    ) -> Result<(Self, meta::Volume), AttachError> {
        let meta = meta.with_own_session();
        let by = Some(meta::volume_ref::By::Id(volume.0));
        let (volume, generation) = (Some(meta::VolumeRef { by }), self.generation.0);
        let meta::EnterPoolReply { volume, epoch } = loop {
            let (volume, envelope) = (volume.clone(), envelope.clone());
            let answer = match envelope {
                None => meta.enter_pool(meta::EnterPoolRequest { mutation: None, volume, generation }).await,
                Some(_) => {
                    meta.rekey_volume(meta::RekeyVolumeRequest { mutation: None, volume, generation, envelope }).await
                }
            };
            match answer {
                Err(error) if !error.is_decided() => {
                    tracing::warn!(%error, "cannot confirm the volume's pool yet; its I/O waits for the metadata service");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                answer => break answer?,
            }
        };
        let reply = meta::AttachReply { volume, generation, epoch };
        Ok((Self::from_reply(&reply, new_session(), self.read_only)?, reply.volume.unwrap_or_default()))
    }

    /// For reading a volume's block status only, without attaching it. The volume may be attached elsewhere. It must have
    /// been attached once; otherwise it has no content.
    ///
    /// # Errors
    /// When the metadata service's reply lacks a required field.
    pub fn of_onlooker(volume: &meta::Volume) -> Result<Self, AttachError> {
        let session = new_session();
        let reply = meta::AttachReply { volume: Some(volume.clone()), generation: 1, epoch: 0 };
        Ok(Self { generation: Generation(0), ..Self::from_reply(&reply, session, true)? })
    }

    /// For reading a snapshot. That needs no attachment, because a snapshot never changes.
    ///
    /// # Errors
    /// When the metadata service's reply lacks a required field.
    pub fn of_snapshot(reply: &meta::GetSnapshotReply) -> Result<Self, AttachError> {
        let snapshot = reply.snapshot.as_ref().ok_or(AttachError::Unusable("snapshot"))?;
        let volume = meta::Volume {
            id: snapshot.volume,
            data: snapshot.data,
            pool: snapshot.pool,
            size: snapshot.size,
            object_size: reply.object_size,
            parents: reply.parents.clone(),
            ..meta::Volume::default()
        };
        let holding = Self::of_onlooker(&volume)?;
        Ok(Self { view: SnapId(snapshot.id), epoch: Epoch(reply.epoch), ..holding })
    }

    /// The attachment that an attach reply describes.
    ///
    /// # Errors
    /// When the reply lacks a required field.
    pub fn from_reply(reply: &meta::AttachReply, session: SessionId, read_only: bool) -> Result<Self, AttachError> {
        let volume = reply.volume.as_ref().ok_or(AttachError::Unusable("volume"))?;
        if !volume.object_size.is_power_of_two() || volume.object_size < BLOCK_SIZE {
            return Err(AttachError::Unusable("object size"));
        }
        if !volume.size.is_multiple_of(u64::from(BLOCK_SIZE)) {
            return Err(AttachError::Unusable("volume size"));
        }
        if reply.generation == 0 {
            return Err(AttachError::Unusable("generation"));
        }
        Ok(Self {
            volume: volume.data_id(),
            pool: PoolId(volume.pool),
            size: volume.size,
            object_size: volume.object_size,
            snap_context: SnapId(volume.snap_context),
            session,
            generation: Generation(reply.generation),
            epoch: Epoch(reply.epoch),
            read_only,
            view: SnapId::HEAD,
            parents: volume.parents.iter().map(parent_of).collect(),
        })
    }
}

fn new_session() -> SessionId {
    SessionId(Uuid::new_v4().as_u128())
}

fn parent_of(parent: &meta::Parent) -> Parent {
    Parent {
        volume: VolumeId(parent.volume),
        pool: PoolId(parent.pool),
        snapshot: SnapId(parent.snapshot),
        size: parent.size,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_that_cannot_be_used_is_refused_by_name() {
        let volume = meta::Volume { id: 4, pool: 1, size: 8192, object_size: 4096, ..meta::Volume::default() };
        let good = meta::AttachReply { volume: Some(volume.clone()), generation: 2, epoch: 9 };
        let holding = Holding::from_reply(&good, SessionId(5), true).unwrap();
        assert_eq!((holding.volume, holding.generation, holding.epoch), (VolumeId(4), Generation(2), Epoch(9)));
        let broken = [
            (meta::AttachReply { volume: None, ..good.clone() }, "volume"),
            (meta::AttachReply { generation: 0, ..good.clone() }, "generation"),
            (
                meta::AttachReply {
                    volume: Some(meta::Volume { object_size: 5000, ..volume.clone() }),
                    ..good.clone()
                },
                "object size",
            ),
            (meta::AttachReply { volume: Some(meta::Volume { size: 1, ..volume }), ..good }, "volume size"),
        ];
        for (reply, what) in broken {
            let error = Holding::from_reply(&reply, SessionId(5), false).unwrap_err().to_string();
            assert_eq!(error, format!("the metadata service answered an attach without a usable {what}"));
        }
    }
}
