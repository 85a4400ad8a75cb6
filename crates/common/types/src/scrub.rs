//! Scrub messages and results: each block's state in a member's index, and whether its data matches the checksum. The scrub
//! logic is in `osd-core`.

use std::collections::BTreeMap;

use crate::io::BlockState;
use crate::peer::ObjectKey;
use crate::{ObjectId, OsdId, PgId, VolumeId};

/// The most objects of one PG that are compared at once.
pub const MAX_SCRUB_OBJECTS: usize = 64;

/// The most blocks of one PG that are named as damaged; what lies beyond is only counted.
pub const MAX_DAMAGED: usize = 64;

/// The most volumes whose orphans in one PG are counted by volume.
pub const MAX_ORPHANED: usize = 64;

/// One member's copy of one block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum BlockCopy {
    /// Never written, or discarded.
    #[default]
    Absent,
    /// Explicit zeros.
    Zero,
    /// Data with this checksum in the index. In a deep scrub, the data was also verified against it.
    Data {
        /// As logged when the block was written.
        checksum: u32,
    },
    /// The data does not match this checksum, or cannot be read.
    Rotten {
        /// As logged when the block was written.
        checksum: u32,
    },
    /// The bytes were lost, and the index has no checksum of them either.
    Lost,
}

impl BlockCopy {
    /// The block's state according to the index.
    #[must_use]
    pub fn state(self) -> Option<BlockState> {
        match self {
            Self::Absent => Some(BlockState::Absent),
            Self::Zero => Some(BlockState::Zero),
            Self::Data { checksum } | Self::Rotten { checksum } => Some(BlockState::Data { checksum }),
            Self::Lost => None,
        }
    }

    /// Nothing is known to be wrong with it.
    #[must_use]
    pub fn is_good(self) -> bool {
        !matches!(self, Self::Rotten { .. } | Self::Lost)
    }
}

/// Primary to member: describe your copies of the next objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubAsk {
    /// Echoed in the reply. Unique per PG and incarnation of the primary.
    pub id: u64,
    /// Read the data too.
    pub deep: bool,
    /// Only objects after this one, in key order.
    pub after: Option<ObjectKey>,
    /// At most this many objects.
    pub limit: u32,
}

/// The answer to a [`ScrubAsk`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScrubFound {
    /// The id of the request.
    pub id: u64,
    /// Every entry up to this position is contained; later ones may be.
    pub at: u64,
    /// In key order; blocks after the last one named are absent.
    pub objects: Vec<(ObjectId, Vec<BlockCopy>)>,
    /// No object follows.
    pub end: bool,
}

/// Primary to member: your index differs from the log in these blocks; fetch them again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mend {
    /// The object to repair.
    pub object: ObjectId,
    /// Each block's byte offset and its state according to the log, in order.
    pub blocks: Vec<(u32, BlockState)>,
}

/// What one scrub of one PG found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScrubOutcome {
    /// The scrubbed PG.
    pub pg: PgId,
    /// Whether this was a deep scrub, which also reads the data.
    pub deep: bool,
    /// The number of the scrub request that this result answers.
    pub order: u64,
    /// Number of objects compared.
    pub objects: u64,
    /// Blocks compared: those that any member has.
    pub blocks: u64,
    /// Bad copies found, by the OSD that holds them.
    pub found: BTreeMap<OsdId, u64>,
    /// Number of bad copies that were repaired.
    pub repaired: u64,
    /// Blocks of which no good copy is known: the first [`MAX_DAMAGED`].
    pub damaged: Vec<DamagedBlock>,
    /// Total number of damaged blocks.
    pub damaged_count: u64,
    /// Objects of volumes that are not in the map, counted per volume for the first [`MAX_ORPHANED`] volumes.
    pub orphans: BTreeMap<VolumeId, u64>,
    /// Total number of orphaned objects.
    pub orphan_count: u64,
}

/// A block that cannot be read any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DamagedBlock {
    /// The object that contains the block.
    pub object: ObjectId,
    /// Offset in the object, in bytes.
    pub offset: u32,
    /// The kind of damage.
    pub damage: Damage,
}

/// What is wrong with a block that has no good copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Damage {
    /// No copy matches the logged checksum.
    NoGoodCopy,
    /// The indexes differ, and the log does not reach back far enough to tell which is right.
    CopiesDiffer,
}
