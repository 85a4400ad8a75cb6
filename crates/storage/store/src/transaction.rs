//! The store's requests and replies. They follow the model of a replicated log: a transaction changes one PG, and its
//! appended entries stay pending until a later commit point covers them.

use bytes::Bytes;
use cairn_types::io::BlockState;
use cairn_types::peer::{LogEntry, LogPoint, Logged, Room, Run};
use cairn_types::scrub::BlockCopy;
use cairn_types::{ObjectId, PgId};

use crate::key::Scope;

/// Identifies a request until its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

/// An atomic change to one PG. Its steps are applied in field order. Transactions of one PG become durable in the order in
/// which they were submitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// The PG to change.
    pub pg: PgId,
    /// Discard the pending entries above this position. Applied entries stay.
    pub rewind: Option<u64>,
    /// The commit point: apply the pending entries up to this position. A lower value than before is ignored.
    pub commit: u64,
    /// Restart the log after this point, which is not below the commit point. Retained and pending entries are dropped.
    pub restart: Option<LogPoint>,
    /// New entries, in order, directly after the log's end.
    pub append: Vec<Logged>,
    /// Data that replaces the old data immediately, underneath all pending entries.
    pub content: Vec<(ObjectId, Vec<Run>)>,
    /// Objects to remove immediately, underneath all pending entries.
    pub remove: Vec<ObjectId>,
    /// Forget the kept entries at or below this position, as far as they are committed.
    pub trim: Option<u64>,
    /// Small key-value pairs of the PG. `None` deletes the key.
    pub attributes: Vec<(Vec<u8>, Option<Bytes>)>,
}

impl Transaction {
    /// An empty transaction.
    #[must_use]
    pub fn new(pg: PgId, commit: u64) -> Self {
        Self {
            pg,
            rewind: None,
            commit,
            restart: None,
            append: Vec::new(),
            content: Vec::new(),
            remove: Vec::new(),
            trim: None,
            attributes: Vec::new(),
        }
    }
}

/// A reply from the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// The transaction, and every earlier one of its PG, is durable.
    Persisted {
        /// From [`crate::Store::submit`].
        token: Token,
    },
    /// The transaction was rejected and had no effect. Later ones of its PG are still accepted if they are valid.
    Rejected {
        /// From [`crate::Store::submit`].
        token: Token,
        /// Why it was rejected.
        reason: Rejection,
    },
    /// A read is done.
    Read {
        /// From [`crate::Store::read`].
        token: Token,
        /// The data, or the bad blocks.
        result: Result<ReadReply, ReadFailure>,
    },
    /// An inspection is done.
    Inspected {
        /// From [`crate::Store::inspect`].
        token: Token,
        /// The state of each block.
        blocks: Vec<BlockCopy>,
    },
    /// A listing is done.
    Listed {
        /// From [`crate::Store::list`].
        token: Token,
        /// In key order; fewer than asked for only at the end.
        objects: Vec<ObjectId>,
        /// No more objects follow.
        done: bool,
    },
    /// The store has failed and does nothing more. Restart, and trust only what is on the disk (I14).
    Failed {
        /// The first error.
        error: crate::Error,
    },
}

/// Data that was read and verified against its checksums.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ReadReply {
    /// Whole blocks; absent and zero blocks are zeros here.
    pub data: Bytes,
    /// The state of each block.
    pub blocks: Vec<BlockState>,
}

/// Why a read failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} blocks of {object} are unreadable or do not match their checksums, the first at {}", offsets.len(), offsets[0])]
pub struct ReadFailure {
    /// The object that was read.
    pub object: ObjectId,
    /// Byte offsets of the bad blocks within the object.
    pub offsets: Vec<u32>,
}

/// Why a transaction was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// There is no space for its data, or for zeros over absent blocks, even after all freed blocks are reclaimed.
    #[error("no space left on the device for {blocks} blocks of 4 KiB")]
    NoSpace {
        /// The number of blocks that it needs at most.
        blocks: u64,
    },
    /// It does not continue the log, or goes below the commit point. A bug of the caller.
    #[error("{what} {found} does not fit a log of {pg} that is committed through {commit} and ends at {end}")]
    OutOfOrder {
        /// The offending field.
        what: &'static str,
        /// Its value.
        found: u64,
        /// The transaction's PG.
        pg: PgId,
        /// Its commit point.
        commit: u64,
        /// Its last entry.
        end: u64,
    },
    /// Offsets, lengths or checksums are inconsistent, or a limit is exceeded. A bug of the caller.
    #[error("the OSD's store refused a write: the transaction is malformed: {0}")]
    Malformed(&'static str),
}

/// What the store found of one PG when it was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadedPg {
    /// The highest commit point in any record.
    pub commit: u64,
    /// Where the log ends, pending entries included: the position of the next append is one higher.
    pub end: u64,
    /// The kept entries, in order, without gaps: those up to `commit` have taken effect.
    pub log: Vec<LogEntry>,
    /// The data of the entries above `commit`, by position. A write whose data is corrupt in the log is missing here.
    pub pending: Vec<(u64, Bytes)>,
    /// The attributes, in key order.
    pub attributes: Vec<(Vec<u8>, Bytes)>,
}

/// Space usage of the device, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Usage {
    /// The size of the data area.
    pub capacity: u64,
    /// Data and index, and what was freed but cannot be reused yet.
    pub used: u64,
    /// The part of `used` that will be reclaimed automatically.
    pub reclaiming: u64,
    /// The reserve. A transaction whose data, or zeros over absent blocks, would use it is rejected.
    pub kept: u64,
}

impl Usage {
    /// What is left for new data.
    #[must_use]
    pub fn available(&self) -> u64 {
        self.capacity.saturating_sub(self.used).saturating_add(self.reclaiming)
    }

    /// Which writes may be admitted, if data stops at `least` free bytes. Zeros and joins stop far enough above the reserve
    /// that those in flight are not rejected. Hysteresis: after a refusal, somewhat more space is needed, so that an OSD at
    /// the limit does not flap with every delete.
    #[must_use]
    pub fn room(&self, least: u64, before: Room) -> Room {
        let step = self.kept / 4;
        let limits = [
            (Room::ForData, least.max(self.kept + 3 * step)),
            (Room::ForZeros, self.kept + 2 * step),
            (Room::ForJoins, self.kept + step),
        ];
        let has = |(room, limit): &(Room, u64)| self.available() >= limit + if before < *room { limit / 8 } else { 0 };
        limits.into_iter().find(has).map_or(Room::None, |(room, _)| room)
    }
}

/// The store's own attributes and those of PGs live in one place.
pub(crate) fn scope_of(pg: PgId) -> Scope {
    Some(pg)
}
