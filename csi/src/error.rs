//! Everything that can come of a call, and the one table of the gRPC codes that CSI wants for it.

use cairn_meta_client::MetaError;
use cairn_types::NotFinalized;
use cairn_types::handle::{ForeignHandle, HandleError};
use tonic::{Code, Status};

use crate::capability::CapabilityError;
use crate::capacity::CapacityError;
use crate::controller::{DepthError, MoveError, PoolError, ReclaimError, SectorError};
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
    #[error("snapshot `{snapshot}` was taken with group `{group}`, and goes with it; delete the group")]
    Grouped { snapshot: String, group: String },
    #[error("there is no group of snapshots with id `{}`", .0.escape_debug())]
    NoGroup(String),
    #[error("there is no group of volumes with id `{}`", .0.escape_debug())]
    NoVolumeGroup(String),
    #[error("this process is not the driver's {0} half; ask one that is")]
    OtherHalf(&'static str),
    #[error("snapshot_ids are not those of group `{group}`, which are {}; name all of them", theirs.join(", "))]
    NotTheGroup { group: String, theirs: Vec<String> },
    #[error("there is a volume `{name}` already, and {differs}; choose another name, or ask for the same")]
    Taken { name: String, differs: String },
    #[error("`{}` is not a page token of this driver; start again without one", .0.escape_debug())]
    PageToken(String),
    /// The metadata service, in its own words.
    #[error("{0}")]
    Meta(#[from] MetaError),
    #[error("the metadata service answered without a {0}")]
    Unreadable(&'static str),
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
}

impl CsiError {
    /// In a call that removes something, gives the rejection of another cluster's handle its own code and remedy.
    pub(crate) fn with_remedy(self, remedy: &'static str) -> Self {
        match self {
            Self::Foreign(foreign) => Self::ForeignKept { foreign, remedy },
            other => other,
        }
    }

    /// The code that the specification has for it.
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
            // The code by which a scheduler tries another node.
            Self::Topology(TopologyError::Nowhere { .. }) => Code::ResourceExhausted,
            Self::NoVolume(_) | Self::NoSnapshot(_) | Self::NoGroup(_) | Self::NoVolumeGroup(_) => Code::NotFound,
            Self::Foreign(_) => Code::NotFound,
            Self::ForeignKept { .. } | Self::NotFinalized(_) => Code::FailedPrecondition,
            Self::OtherHalf(_) => Code::Unimplemented,
            Self::Taken { .. } => Code::AlreadyExists,
            Self::PageToken(_) => Code::Aborted,
            // There is room, and a pool or a node may have no more: elsewhere it may go.
            Self::Meta(error) if error.is_quota_exceeded() => Code::ResourceExhausted,
            Self::Meta(error) => match error.code() {
                // Volumes larger than what is free: the code by which a caller tries elsewhere.
                Code::ResourceExhausted => Code::OutOfRange,
                // "Aborted" would tell a caller that the same operation is under way; here it shall just ask again.
                Code::Aborted => Code::Unavailable,
                code => code,
            },
            Self::Unreadable(_) => Code::Internal,
            Self::Node(error) => error.code(),
            Self::Reclaim(error) => error.code(),
            Self::Move(error) => error.code(),
            Self::Depth(error) => error.code(),
            Self::Sector(_) => Code::InvalidArgument,
            Self::Metadata(error) => error.code(),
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
