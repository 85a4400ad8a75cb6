//! Client requests to OSDs and their replies. `wire` encodes them as frames.

use bytes::Bytes;

use crate::{
    BLOCK_SIZE, Checksums, ConfVersion, Epoch, Generation, ObjectId, PgId, RequestId, SnapId, TraceId, VolumeId,
};

/// One request to the primary of one PG, about one object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientRequest {
    /// Same on every resend.
    pub id: RequestId,
    /// Every request of the session with a sequence at or below this one has been answered and will not be
    /// resent: replies up to here may be forgotten (I6).
    pub acked_through: u64,
    /// Correlates log lines.
    pub trace: TraceId,
    /// The PG the client computed from the map.
    pub pg: PgId,
    /// The configuration of that PG the client knows.
    pub c: ConfVersion,
    /// The map epoch the client knows.
    pub epoch: Epoch,
    /// The volume that the request addresses.
    pub volume: VolumeId,
    /// The generation of the client's attachment.
    pub generation: Generation,
    /// The snapshot context of the write: the newest snapshot the client knows of.
    pub snap_context: SnapId,
    /// The operation to execute.
    pub op: ClientOp,
}

/// A client operation. Offsets are relative to the object. Offsets and lengths are multiples of the block size.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientOp {
    /// Answered with data and its checksums; absent blocks read as zeros and are marked so.
    Read {
        /// The target object.
        object: ObjectId,
        /// Offset in the object, in bytes.
        offset: u32,
        /// Length in bytes.
        len: u32,
    },
    /// Replaces whole blocks.
    Write {
        /// The target object.
        object: ObjectId,
        /// Offset in the object, in bytes.
        offset: u32,
        /// Whole blocks.
        data: Bytes,
        /// The checksum of each block of `data`, made by the client.
        checksums: Checksums,
    },
    /// Makes the range read as zeros; `unmap` also gives the space back and forgets that it was ever written.
    Zero {
        /// The target object.
        object: ObjectId,
        /// Offset in the object, in bytes.
        offset: u32,
        /// Length in bytes.
        len: u32,
        /// Discard: the blocks become absent. Otherwise they become explicit zeros.
        unmap: bool,
    },
    /// Returns the state of each block, without its data.
    Status {
        /// The object and the view to inspect.
        object: ObjectId,
        /// Offset in the object, in bytes.
        offset: u32,
        /// Length in bytes.
        len: u32,
        /// Only what was written after this snapshot: blocks that did not change since are absent. 0: everything.
        since: SnapId,
    },
}

impl ClientOp {
    /// The object that the operation addresses.
    #[must_use]
    pub fn object(&self) -> ObjectId {
        match self {
            Self::Read { object, .. }
            | Self::Write { object, .. }
            | Self::Zero { object, .. }
            | Self::Status { object, .. } => *object,
        }
    }

    /// The byte range within the object.
    #[must_use]
    pub fn range(&self) -> (u32, u32) {
        match self {
            Self::Read { offset, len, .. } | Self::Zero { offset, len, .. } | Self::Status { offset, len, .. } => {
                (*offset, *len)
            }
            Self::Write { offset, data, .. } => (*offset, data.len() as u32),
        }
    }

    /// Whether it changes the object.
    #[must_use]
    pub fn is_write(&self) -> bool {
        !matches!(self, Self::Read { .. } | Self::Status { .. })
    }
}

/// The answer to one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientReply {
    /// The request that this reply answers.
    pub id: RequestId,
    /// The result, or the reason why the request was rejected.
    pub result: Result<ReplyBody, Refusal>,
}

/// What a successful request returns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplyBody {
    /// The write is durable on every in-sync replica.
    Done,
    /// The blocks of the range, in order.
    Data(ReadData),
    /// The states of the blocks of the range, in order. A block that is being repaired counts as data.
    Status(Vec<BlockState>),
}

/// Data that was read, with the checksum that was stored for each block.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ReadData {
    /// Whole blocks, with absent and zero blocks as zeros. Empty if only block states were requested.
    pub data: Bytes,
    /// The state of each block.
    pub blocks: Vec<BlockState>,
}

impl ReadData {
    /// Overlays this on `below`, which supplies the blocks that are absent here. `below` starts at block `first` of this.
    #[must_use]
    pub fn over(self, below: &Self, first: u32) -> Self {
        let Self { data, mut blocks } = self;
        let mut data = bytes::BytesMut::from(data);
        for (index, state) in below.blocks.iter().enumerate() {
            let at = first as usize + index;
            if blocks.get(at) == Some(&BlockState::Absent) {
                blocks[at] = *state;
                if matches!(state, BlockState::Data { .. }) && !data.is_empty() {
                    let size = BLOCK_SIZE as usize;
                    data[at * size..(at + 1) * size].copy_from_slice(&below.data[index * size..(index + 1) * size]);
                }
            }
        }
        Self { data: data.freeze(), blocks }
    }
}

/// The explicitly recorded state of one 4 KiB block (I10).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum BlockState {
    /// Never written, or discarded; a clone reads its parent here.
    Absent,
    /// Written as zeros, or discarded while an older layer may have the block.
    Zero,
    /// Data with this checksum.
    Data {
        /// Checksum of the stored bytes.
        checksum: u32,
    },
}

/// Why a request was not executed, and what the client does about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Refusal {
    /// This OSD is not the primary in the PG's present interval: wait for the map at `epoch`, then resend.
    #[error("the OSD is not the primary of this PG at {epoch}")]
    NotPrimary {
        /// The epoch the OSD has.
        epoch: Epoch,
    },
    /// The client's map is older than the primary's interval: wait for the map at `epoch`, then resend.
    #[error("the client's cluster map is out of date: the request uses a PG interval that is stale at {epoch}")]
    StaleMap {
        /// The epoch the OSD has.
        epoch: Epoch,
    },
    /// Too many requests wait at this OSD: resend after a while.
    #[error("the OSD is busy")]
    Busy,
    /// Another attachment took the volume over. This session is permanently fenced.
    #[error("another attachment took the volume over")]
    Fenced,
    /// The generation may only read.
    #[error("the volume is attached read-only")]
    ReadOnly,
    /// The volume has a newer snapshot: the map says which.
    #[error(
        "write refused, because the client has missed a snapshot: the snapshot context \
         is older than the volume's newest snapshot"
    )]
    StaleSnapContext,
    /// The snapshot that is to be read does not exist, or not any more.
    #[error("there is no such snapshot")]
    NoSnapshot,
    /// No copy with a matching checksum could be found.
    #[error("no copy of the block has a matching checksum")]
    Corrupt,
    /// The OSDs of this PG have no free space.
    #[error("the OSDs of this placement group are full; add capacity or delete volumes")]
    NoSpace,
    /// At or below the session's acked-through mark: it was executed, and its reply is forgotten.
    #[error("duplicate I/O request: the request was already acknowledged")]
    AlreadyAcked,
    /// The request itself is wrong: unaligned, too long, checksums that do not fit the data.
    #[error("the OSD refused the I/O: the request is malformed")]
    Malformed,
}

impl Refusal {
    /// Whether the same request, resent later, may succeed.
    #[must_use]
    pub fn is_transient(self) -> bool {
        matches!(self, Self::NotPrimary { .. } | Self::StaleMap { .. } | Self::Busy | Self::NoSpace)
    }
}
