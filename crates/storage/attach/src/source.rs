//! Where volumes come from: the cluster ([`crate::cluster`]), or a file in a test. The daemon knows this trait only.

use std::sync::Arc;

use async_trait::async_trait;
use cairn_client::{DataKey, Keyring, MissingKey, SnapshotGate, Stall};
use cairn_proto::meta::KeyEnvelope;
use cairn_types::volume::AttachMode;
use cairn_types::{Generation, VolumeId};
use tokio::sync::mpsc;
use tonic::Code;

use crate::device::{BlockDevice, IoError};
use crate::labels::VolumeLabels;
use crate::meter::Reading;

/// A node's request to attach a volume.
#[derive(Clone, Debug)]
pub struct AttachRequest {
    /// Volume to attach.
    pub volume: VolumeId,
    /// Exclusive, shared or read-only.
    pub mode: AttachMode,
    /// Take the volume over from other nodes. Without it, a conflicting attachment is an error.
    pub steal: bool,
    /// The generation of a predecessor's attachment, which is to be continued. If that attachment has ended, no new one is
    /// started, and the result is [`SourceError::Ended`].
    pub continues: Option<Generation>,
    /// The data keys of an encrypted volume.
    pub keyring: Keyring,
    /// Links the log lines of all services involved.
    pub request_id: String,
}

/// An attached volume.
pub struct Attachment {
    /// The volume's name, pool and claim.
    pub labels: VolumeLabels,
    /// Logical sector size in bytes: 512 or 4096.
    pub sector_size: u32,
    /// The generation of this attachment.
    pub generation: Generation,
    /// The device for I/O.
    pub device: Arc<dyn AttachedDevice>,
}

/// The device of an attached volume.
#[async_trait]
pub trait AttachedDevice: BlockDevice {
    /// Fetches the volume's current size, and resizes the device to it.
    ///
    /// # Errors
    /// [`SourceError`].
    async fn refresh(&self, request_id: &str) -> Result<u64, SourceError>;

    /// Copies all data that a clone reads from its parents into it, and releases the parents. I/O continues meanwhile. Needs
    /// an exclusive attachment. `progress` gets the number of bytes done.
    ///
    /// # Errors
    /// [`SourceError`]; some data may have been copied, and a retry copies the rest.
    async fn flatten(&self, request_id: &str, progress: &mut (dyn FnMut(u64) + Send)) -> Result<(), SourceError>;

    /// Moves the volume to its target pool. I/O continues meanwhile. Needs an exclusive attachment. Returns whether there was
    /// anything to move.
    ///
    /// # Errors
    /// [`SourceError`]; the volume remains usable, and a retry continues the move.
    async fn move_to_pool(&self, request_id: &str) -> Result<bool, SourceError>;

    /// Copies the backup that the volume is being restored from into it. I/O continues meanwhile. Returns whether there was one.
    ///
    /// # Errors
    /// [`SourceError`]; the volume remains usable, and a retry continues the copy.
    async fn restore(&self, _request_id: &str) -> Result<bool, SourceError> {
        Ok(false)
    }

    /// Switches to a new data key. The existing data is then re-encrypted by [`Self::move_to_pool`]. Needs an exclusive
    /// attachment.
    ///
    /// # Errors
    /// [`SourceError`]; the volume remains usable with its present key.
    async fn rekey(&self, _key: DataKey, _envelope: KeyEnvelope, _request_id: &str) -> Result<(), SourceError> {
        let message =
            "the volume cannot be re-encrypted, because its device is fenced or read-only; attach the volume again"
                .into();
        Err(SourceError::Refused { code: Code::FailedPrecondition, message })
    }

    /// Closes the data session. The volume stays attached.
    async fn close(&self);

    /// How many snapshots a clone reads from.
    fn parents(&self) -> usize {
        0
    }

    /// Like `flatten`, at a pace that leaves most of the throughput to the volume's user.
    ///
    /// # Errors
    /// As `flatten`, and when the cluster is nearly full.
    async fn flatten_slowly(&self, request_id: &str) -> Result<(), SourceError> {
        self.flatten(request_id, &mut |_| {}).await
    }

    /// The snapshot gate of each data session, in order. Only the first call returns them.
    fn take_snapshot_gates(&self) -> Option<mpsc::UnboundedReceiver<SnapshotGate>> {
        None
    }

    /// Whether the session is known to be fenced, even if no request has failed yet.
    fn is_fenced(&self) -> bool {
        false
    }

    /// The error of a request that failed in the last minute through no fault of its sender.
    fn recent_error(&self) -> Option<IoError> {
        None
    }

    /// The oldest request without an answer.
    async fn stall(&self) -> Option<Stall> {
        None
    }

    /// The counters of the requests that the device has received.
    fn reading(&self) -> Reading {
        Reading::default()
    }
}

/// Attaches volumes to this node.
#[async_trait]
pub trait VolumeSource: Send + Sync + 'static {
    /// Registers this node.
    ///
    /// # Errors
    /// [`SourceError`].
    async fn register_node(&self) -> Result<(), SourceError>;

    /// The id of the cluster, once the node is registered.
    fn cluster_id(&self) -> Option<String> {
        None
    }

    /// Starts a data session under a new generation. When it returns, every earlier attachment is fenced.
    ///
    /// # Errors
    /// [`SourceError`].
    async fn attach(&self, request: &AttachRequest) -> Result<Attachment, SourceError>;

    /// The volume's current name, pool and claim; `None` if they never change.
    ///
    /// # Errors
    /// [`SourceError`].
    async fn labels(&self, _volume: VolumeId) -> Result<Option<VolumeLabels>, SourceError> {
        Ok(None)
    }

    /// Whether the attachment with this generation is still valid, that is, no other node has taken the volume over.
    ///
    /// # Errors
    /// [`SourceError`].
    async fn holds(&self, volume: VolumeId, generation: Generation, request_id: &str) -> Result<bool, SourceError>;

    /// Ends the attachment with this generation. Succeeds if it has ended already.
    ///
    /// # Errors
    /// [`SourceError`].
    async fn detach(&self, volume: VolumeId, generation: Generation, request_id: &str) -> Result<(), SourceError>;
}

/// Why a request to the volume source failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// The attachment to be continued has ended: another node has the volume, or it was detached.
    #[error(
        "the attachment of {volume} to this node has ended; remove its device here (unexport), and publish it again to use it"
    )]
    Ended {
        /// The detached volume.
        volume: VolumeId,
    },
    /// The request lacks a key of an encrypted volume.
    #[error("{0}; attach it with --key-file, or give the CSI node plugin its key")]
    MissingKey(#[from] MissingKey),
    /// There was no reply, so the outcome is unknown. A retry resolves it.
    #[error("{0}")]
    Unreachable(String),
    /// The metadata service rejected the request.
    #[error("{message}")]
    Refused {
        /// The gRPC status code.
        code: Code,
        /// The service's error message.
        message: String,
    },
}

impl SourceError {
    /// Whether a retry may succeed.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable(_) => true,
            Self::Ended { .. } | Self::MissingKey(_) => false,
            // The daemon's certificate is being renewed.
            Self::Refused { code: Code::Unauthenticated, .. } => true,
            Self::Refused { code, .. } => {
                matches!(code, Code::Unavailable | Code::DeadlineExceeded | Code::Aborted | Code::ResourceExhausted)
            }
        }
    }

    /// Whether the attachment has certainly ended. An error from a buggy member, or one of another version, does not prove that.
    #[must_use]
    pub fn ends_attachment(&self) -> bool {
        match self {
            Self::Ended { .. } => true,
            // The volume is deleted, another node has it, or this node is fenced.
            Self::Refused { code, .. } => matches!(code, Code::NotFound | Code::FailedPrecondition),
            Self::Unreachable(_) | Self::MissingKey(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clear_word_ends_a_holding() {
        let refused = |code| SourceError::Refused { code, message: String::new() };
        assert!(SourceError::Ended { volume: VolumeId(7) }.ends_attachment());
        assert!(refused(Code::NotFound).ends_attachment() && refused(Code::FailedPrecondition).ends_attachment());
        for unsure in [Code::Internal, Code::DataLoss, Code::Unimplemented, Code::InvalidArgument, Code::Aborted] {
            assert!(!refused(unsure).ends_attachment(), "{unsure:?}");
        }
    }
}
