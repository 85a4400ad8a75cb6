//! Where volumes come from: the cluster ([`crate::cluster`]), or a file in a test. The daemon knows this trait only.

use std::sync::Arc;

use async_trait::async_trait;
use cairn_client::{SnapshotGate, Stall};
use cairn_types::volume::AttachMode;
use cairn_types::{Generation, VolumeId};
use tokio::sync::mpsc;
use tonic::Code;

use crate::device::{BlockDevice, IoError};

/// What a node wants of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Want {
    /// Which.
    pub volume: VolumeId,
    /// How.
    pub mode: AttachMode,
    /// Take it from whoever holds it; otherwise another holder is an error.
    pub steal: bool,
    /// The generation under which a predecessor of this process held it. It is continued, never begun anew: if the
    /// holding was ended meanwhile, the answer is [`SourceError::Ended`].
    pub continues: Option<Generation>,
    /// For the logs of everybody who is asked.
    pub request_id: String,
}

/// A volume that is held, under a generation of its own.
pub struct Held {
    /// The volume's name.
    pub name: String,
    /// Logical sector size in bytes: 512 or 4096.
    pub sector_size: u32,
    /// Ours.
    pub generation: Generation,
    /// Its bytes.
    pub device: Arc<dyn HeldDevice>,
}

/// The device of a held volume.
#[async_trait]
pub trait HeldDevice: BlockDevice {
    /// Asks for the volume's present size and takes it on.
    ///
    /// # Errors
    /// [`SourceError`].
    async fn refresh(&self, request_id: &str) -> Result<u64, SourceError>;

    /// Makes everything that a clone reads from its parents its own, beside whatever else is done to it, and releases them. Only
    /// for who holds it alone. `progress` is told how many bytes are done.
    ///
    /// # Errors
    /// [`SourceError`]; some of it may be its own by then, and asking again does the rest.
    async fn flatten(&self, request_id: &str, progress: &mut (dyn FnMut(u64) + Send)) -> Result<(), SourceError>;

    /// Brings the volume to the pool that it is to lie in, beside whatever else is done to it. Only for who holds it alone.
    /// Says whether there was anything to bring.
    ///
    /// # Errors
    /// [`SourceError`]; the volume is good wherever it is by then, and asking again does the rest.
    async fn bring(&self, request_id: &str) -> Result<bool, SourceError>;

    /// Ends the data session; the holding stays.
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
}

/// Gives volumes to this node.
#[async_trait]
pub trait VolumeSource: Send + Sync + 'static {
    /// Makes this node known.
    ///
    /// # Errors
    /// [`SourceError`].
    async fn register_node(&self) -> Result<(), SourceError>;

    /// The id of the cluster, once the node is registered.
    fn cluster_id(&self) -> Option<String> {
        None
    }

    /// Begins a data session under a new generation. When it returns, every earlier holder is fenced off.
    ///
    /// # Errors
    /// [`SourceError`].
    async fn attach(&self, want: &Want) -> Result<Held, SourceError>;

    /// Whether the holding of this generation is still ours: no one has taken the volume over.
    ///
    /// # Errors
    /// [`SourceError`].
    async fn holds(&self, volume: VolumeId, generation: Generation, request_id: &str) -> Result<bool, SourceError>;

    /// Ends the holding of this generation; one that has ended already is fine.
    ///
    /// # Errors
    /// [`SourceError`].
    async fn detach(&self, volume: VolumeId, generation: Generation, request_id: &str) -> Result<(), SourceError>;
}

/// Why a volume was not given.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// The holding that should be continued has ended: another node has the volume, or it was taken away.
    #[error("the holding of {volume} by this node has ended; unexport it here, and publish it again to use it")]
    Ended {
        /// Which volume.
        volume: VolumeId,
    },
    /// Nobody answered; whether it happened is unknown. Asking again finds out.
    #[error("{0}")]
    Unreachable(String),
    /// Understood and refused, in the service's words.
    #[error("{message}")]
    Refused {
        /// For programs.
        code: Code,
        /// For people.
        message: String,
    },
}

impl SourceError {
    /// Whether asking again may go better.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable(_) => true,
            Self::Ended { .. } => false,
            Self::Refused { code, .. } => {
                matches!(code, Code::Unavailable | Code::DeadlineExceeded | Code::Aborted | Code::ResourceExhausted)
            }
        }
    }

    /// Whether a holding that was to be continued is surely over: a member with a bug, or of another version, does not say so.
    #[must_use]
    pub fn ends_holding(&self) -> bool {
        match self {
            Self::Ended { .. } => true,
            // The volume is gone; or it is another's, or this node is fenced off.
            Self::Refused { code, .. } => matches!(code, Code::NotFound | Code::FailedPrecondition),
            Self::Unreachable(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clear_word_ends_a_holding() {
        let refused = |code| SourceError::Refused { code, message: String::new() };
        assert!(SourceError::Ended { volume: VolumeId(7) }.ends_holding());
        assert!(refused(Code::NotFound).ends_holding() && refused(Code::FailedPrecondition).ends_holding());
        for unsure in [Code::Internal, Code::DataLoss, Code::Unimplemented, Code::InvalidArgument, Code::Aborted] {
            assert!(!refused(unsure).ends_holding(), "{unsure:?}");
        }
    }
}
