//! Errors of the SnapshotMetadata service, and their gRPC codes.

use std::time::Duration;

use cairn_client::{IoError, VolumeError};
use cairn_transfer::TransferError;
use tonic::Code;

/// Why a stream did not start, or ended early.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MetadataError {
    #[error("max_results is {0}, which is invalid; leave it out, or ask for 1 or more")]
    Count(i32),
    #[error(
        "starting_offset {offset} is not in the snapshot, which has {size} bytes; start at 0, or resume after the \
         last range that was received"
    )]
    Offset { offset: i64, size: u64 },
    #[error("snapshot {id} is not complete yet; try again in a moment")]
    NotReady { id: u64 },
    #[error(
        "snapshot {base} is of volume {base_volume}, and snapshot {target} of volume {target_volume}: only two of the same \
         volume have a delta; request the allocated ranges of snapshot {target}"
    )]
    OtherVolume { base: u64, base_volume: u64, target: u64, target_volume: u64 },
    #[error(
        "snapshot {base} is not older than snapshot {target}: the base of a delta must be the older snapshot; swap the two"
    )]
    NotOlder { base: u64, target: u64 },
    #[error("{streams} snapshot metadata streams are running, which is the limit; try again when one has ended")]
    TooMany { streams: usize },
    #[error(
        "the snapshot, or the base of the delta, was deleted during the stream; the ranges received are incomplete"
    )]
    Gone,
    #[error(
        "no OSD answered for {} s about the block status at byte {at}; see `cairn health`, then resume after the last \
         range that was received", waited.as_secs()
    )]
    Silent { at: u64, waited: Duration },
    #[error("cannot read the snapshot's block status at byte {at}: {error}")]
    Volume { at: u64, error: VolumeError },
    #[error(
        "the stream was cut off before its end; resume after the last range that was received, and read each message \
         within {} s", .0.as_secs()
    )]
    CutOff(Duration),
    #[error("the metadata service described the snapshot without a usable {0}; run the same version everywhere")]
    Unusable(&'static str),
    /// A bug: extents are neither read from files nor written to them.
    #[error("a bug in the CSI driver: {0}")]
    Transfer(String),
}

impl MetadataError {
    /// The gRPC code that the CSI specification prescribes.
    pub(crate) fn code(&self) -> Code {
        match self {
            Self::Count(_) | Self::OtherVolume { .. } | Self::NotOlder { .. } => Code::InvalidArgument,
            Self::Offset { .. } => Code::OutOfRange,
            // `FailedPrecondition` would tell the caller that a delta will never be available.
            Self::NotReady { .. } | Self::Silent { .. } => Code::Unavailable,
            Self::TooMany { .. } => Code::ResourceExhausted,
            Self::Gone => Code::NotFound,
            Self::CutOff(_) => Code::Aborted,
            Self::Volume { .. } | Self::Unusable(_) | Self::Transfer(_) => Code::Internal,
        }
    }
}

impl From<TransferError> for MetadataError {
    fn from(error: TransferError) -> Self {
        match error {
            // A session without a generation is fenced only when its volume, with all snapshots, has been deleted.
            TransferError::Volume { error: VolumeError::Io(IoError::NoSnapshot | IoError::Fenced), .. } => Self::Gone,
            TransferError::Volume { at, error: VolumeError::Deadline { deadline: waited } } => {
                Self::Silent { at, waited }
            }
            TransferError::Volume { at, error } => Self::Volume { at, error },
            other => Self::Transfer(other.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_volume_says_is_told_apart() {
        let code = |error| MetadataError::from(TransferError::Volume { at: 7, error }).code();
        assert_eq!(code(VolumeError::Io(IoError::NoSnapshot)), Code::NotFound);
        assert_eq!(code(VolumeError::Io(IoError::Fenced)), Code::NotFound);
        assert_eq!(code(VolumeError::Io(IoError::Corrupt)), Code::Internal);
        assert_eq!(code(VolumeError::Closed), Code::Internal);
        assert_eq!(code(VolumeError::Deadline { deadline: Duration::from_secs(1) }), Code::Unavailable);
    }
}
