//! Errors of CSI calls, and their mapping to the gRPC codes that CSI specifies.

use cairn_meta_client::MetaError;
use cairn_types::NotFinalized;
use cairn_types::handle::{ForeignHandle, HandleError};
use tonic::{Code, Status};

use crate::capability::CapabilityError;
use crate::capacity::CapacityError;
use crate::controller::{DepthError, MoveError, PoolError, ReclaimError, SectorError};
use crate::keys::EncryptionError;
use crate::node::NodeError;
use crate::parameters::ParameterError;
use crate::snapshot_metadata::MetadataError;
use crate::topology::TopologyError;

/// Why a call was refused. Each says what is wrong and what to do about it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CsiError {
    #[error("the request has no {0}")]
    Missing(&'static str),
    #[error("a volume's name has at most 128 bytes; `{}...` has {len}", start.escape_debug())]
    LongName { start: String, len: usize },
    #[error(transparent)]
    Parameter(#[from] ParameterError),
    #[error(transparent)]
    Capability(#[from] CapabilityError),
    #[error(transparent)]
    Capacity(#[from] CapacityError),
    #[error(transparent)]
    Pool(#[from] PoolError),
    #[error(transparent)]
    Topology(#[from] TopologyError),
    #[error("there is no volume with id `{}`", .0.escape_debug())]
    NoVolume(String),
    #[error("there is no snapshot with id `{}`", .0.escape_debug())]
    NoSnapshot(String),
    #[error(
        "{0}; nothing was changed; connect the driver to that cluster, or copy the data here (`cairn volume import`) and use \
         the handle that `cairn volume info` or `cairn snapshot info` shows"
    )]
    Foreign(ForeignHandle),
    /// For calls that remove something: their callers may take `NOT_FOUND` for success.
    #[error("{foreign}; {remedy}")]
    ForeignKept { foreign: ForeignHandle, remedy: &'static str },
    #[error(transparent)]
    NotFinalized(NotFinalized),
    #[error("snapshot `{snapshot}` belongs to snapshot group `{group}` and cannot be deleted alone; delete the group")]
    Grouped { snapshot: String, group: String },
    #[error("there is no snapshot group with id `{}`", .0.escape_debug())]
    NoGroup(String),
    #[error("there is no volume group with id `{}`", .0.escape_debug())]
    NoVolumeGroup(String),
    #[error("this process does not run the driver's {0} plugin; call one that does")]
    PluginNotRunning(&'static str),
    #[error("snapshot_ids do not match the members of group `{group}`, which are {}; list all of them", theirs.join(", "))]
    NotTheGroup { group: String, theirs: Vec<String> },
    #[error("volume `{name}` already exists, and {differs}; choose another name, or request the same settings")]
    Taken { name: String, differs: String },
    #[error("`{}` is not a page token of this driver; start again without one", .0.escape_debug())]
    PageToken(String),
    /// An error from the metadata service, with its message unchanged.
    #[error("{0}")]
    Meta(#[from] MetaError),
    #[error("the metadata service answered without a {0}")]
    Unreadable(&'static str),
    #[error("the backup failed: {0}")]
    Backup(String),
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error(transparent)]
    Reclaim(#[from] ReclaimError),
    #[error(transparent)]
    Move(#[from] MoveError),
    #[error(transparent)]
    Depth(#[from] DepthError),
    #[error(transparent)]
    Sector(#[from] SectorError),
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    #[error(transparent)]
    Encryption(#[from] EncryptionError),
}

impl CsiError {
    /// In a call that removes something, gives the rejection of another cluster's handle its own code and remedy.
    pub(crate) fn with_remedy(self, remedy: &'static str) -> Self {
        match self {
            Self::Foreign(foreign) => Self::ForeignKept { foreign, remedy },
            other => other,
        }
    }

    /// The gRPC code that the CSI specification prescribes.
    pub(crate) fn code(&self) -> Code {
        match self {
            Self::Missing(_) | Self::LongName { .. } | Self::Parameter(_) | Self::Capability(_) => {
                Code::InvalidArgument
            }
            Self::Grouped { .. } | Self::NotTheGroup { .. } => Code::InvalidArgument,
            Self::Capacity(_) => Code::OutOfRange,
            Self::Pool(PoolError::NoPools | PoolError::Ambiguous { .. }) => Code::FailedPrecondition,
            Self::Pool(_) => Code::InvalidArgument,
            Self::Topology(TopologyError::Key(_)) => Code::InvalidArgument,
            // With this code the scheduler tries another node.
            Self::Topology(TopologyError::Nowhere { .. }) => Code::ResourceExhausted,
            Self::NoVolume(_) | Self::NoSnapshot(_) | Self::NoGroup(_) | Self::NoVolumeGroup(_) => Code::NotFound,
            Self::Foreign(_) => Code::NotFound,
            Self::ForeignKept { .. } | Self::NotFinalized(_) => Code::FailedPrecondition,
            Self::PluginNotRunning(_) => Code::Unimplemented,
            Self::Taken { .. } => Code::AlreadyExists,
            Self::PageToken(_) => Code::Aborted,
            // A quota of a pool or node is reached although space is free, so the request may succeed elsewhere.
            Self::Meta(error) if error.is_quota_exceeded() => Code::ResourceExhausted,
            Self::Meta(error) => match error.code() {
                // The volume is larger than the free space. With this code the caller tries elsewhere.
                Code::ResourceExhausted => Code::OutOfRange,
                // `Aborted` would mean that the same operation is in progress; here the caller should only retry.
                Code::Aborted => Code::Unavailable,
                // In CSI this code blames the request's secrets. Here it is the driver's certificate, which gets renewed.
                Code::Unauthenticated => Code::Unavailable,
                code => code,
            },
            Self::Unreadable(_) => Code::Internal,
            // With this code the snapshotter knows that the backup may still come about.
            Self::Backup(_) => Code::Unavailable,
            Self::Node(error) => error.code(),
            Self::Reclaim(error) => error.code(),
            Self::Move(error) => error.code(),
            Self::Depth(error) => error.code(),
            Self::Sector(_) => Code::InvalidArgument,
            Self::Metadata(error) => error.code(),
            Self::Encryption(error) => error.code(),
        }
    }
}

impl From<HandleError> for CsiError {
    fn from(error: HandleError) -> Self {
        match error {
            HandleError::Foreign(foreign) => Self::Foreign(foreign),
            HandleError::NotFinalized(error) => Self::NotFinalized(error),
        }
    }
}

impl From<CsiError> for Status {
    fn from(error: CsiError) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_certificate_is_retried_and_a_missing_role_is_not_hidden() {
        let code = |code| CsiError::from(MetaError::from(Status::new(code, ""))).code();
        assert_eq!(
            [Code::Unauthenticated, Code::PermissionDenied].map(code),
            [Code::Unavailable, Code::PermissionDenied]
        );
    }
}
