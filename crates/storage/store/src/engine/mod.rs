//! The storage engine. Submitted transactions are planned, planned changes become log records, durable records are applied to
//! the index, and checkpoints free the log's space.
//!
//! It never touches the disk and never blocks: [`Store::poll_io`] returns I/O to perform, [`Store::handle_io`] takes the
//! results, and [`Store::poll_output`] returns the replies. A lookup that misses an index node requests it and is retried;
//! only its PG waits.
//!
//! The stages, in the order in which a transaction passes them:
//! 1. `plan`: each PG's queue, in order. Physical locations are chosen here and written in the record.
//! 2. `group`: what is planned while the previous flush runs becomes one record, one write, one flush.
//! 3. `apply`: durable transactions take effect in log order: committed entries, direct content, attributes.
//! 4. `deferred`: bytes that are only in the log are copied to their places, latest version only.
//! 5. `checkpoint`: effects through L become a new index root; one superblock write switches to it.
//!
//! Invariants:
//! - Nothing is applied before its record is durable and the PG's commit point covers it.
//! - A block that anything durable refers to is overwritten only in place, by a record that says so.
//! - A freed block is reused only after a durable checkpoint has frozen a state in which it was free.

mod apply;
mod check;
mod checkpoint;
mod convert;
mod deferred;
mod dirty;
mod draft;
mod group;
mod grow;
mod imitate;
mod inspect;
mod open;
mod pace;
mod pins;
mod plan;
mod prewrite;
mod read;
mod replay;
mod slice;
mod trim;
mod usage;
mod view;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use cairn_disk::BufferPool;
use cairn_types::peer::{LogEntry, ObjectKey};
use cairn_types::{ObjectId, PgId};
use rustc_hash::{FxHashMap, FxHashSet};

use crate::Few;
use crate::alloc::Allocator;
use crate::codec::Writer;
use crate::error::Error;
use crate::io::{Io, IoId, IoOp, IoResult};
use crate::key::{Key, RowKey};
use crate::mask::Secret;
use crate::record::Origin;
use crate::segment::{Block, ObjectInfo, Segment};
use crate::superblock::{Identity, Superblock};
use crate::transaction::{Output, Rejection, Token, Transaction};
use crate::tree::{NodeCache, NodeRef};

pub use grow::MAX_GROWN_LEN;
pub use imitate::Imitator;
pub use open::{Opened, open, write_identity};

/// Limits of the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// Writes up to this many bytes are stored in the record; longer ones go straight to fresh extents.
    pub inline_max: usize,
    /// A record is closed when it carries this many bytes.
    pub record_max: usize,
    /// Bytes of committed data that may wait in memory before copying to their final location starts.
    pub deferred_max: usize,
    /// Number of 4 KiB index nodes to cache. The cache can hold up to twice as many.
    pub cached_nodes: usize,
    /// Bytes that a sparse file is written ahead of use.
    pub prewrite_ahead: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            inline_max: 64 << 10,
            record_max: 2 << 20,
            deferred_max: 1 << 20,
            cached_nodes: 4096,
            prewrite_ahead: 32 << 20,
        }
    }
}

/// One 4 KiB block of an object that changes.
#[derive(Clone, Debug, PartialEq, Eq)]
struct BlockChange {
    /// Block number within the object.
    block: u32,
    to: Block,
    /// The bytes, as long as reads are served from here.
    data: Option<Bytes>,
    /// The data is only in the record, and is copied to its final location after the change is applied.
    inline: bool,
}

/// What one entry, or one direct change, does to one object.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Delta {
    key: Key,
    /// The whole object is removed. `changes` lists the blocks that it had when this was planned.
    remove: bool,
    /// Rising block numbers.
    changes: Few<BlockChange>,
}

impl Delta {
    fn change_of(&self, block: u32) -> Option<&BlockChange> {
        self.changes.binary_search_by_key(&block, |change| change.block).ok().map(|i| &self.changes[i])
    }

    fn refers_to(&self, block: u32, at: u64) -> bool {
        self.change_of(block).is_some_and(|change| change.to.at() == Some(at))
    }
}

/// An object's planned but unapplied changes, in the order in which they will be applied.
#[derive(Debug, Default)]
struct Above {
    /// Committed or direct changes, which are certain to be applied.
    bottom: Few<Arc<Delta>>,
    /// Pending entries by rising position.
    gated: Few<(u64, Arc<Delta>)>,
    /// Discarded by a planned transaction that is not applied yet. Reads do not see them, but their blocks are not free yet.
    leaving: Vec<Arc<Delta>>,
}

impl Above {
    fn deltas(&self) -> impl Iterator<Item = &Arc<Delta>> {
        self.bottom.iter().chain(self.gated.iter().map(|(_, delta)| delta))
    }

    fn gate(&mut self, seq: u64, delta: Arc<Delta>) {
        match self.gated.binary_search_by_key(&seq, |(at, _)| *at) {
            Ok(at) => self.gated[at].1 = delta,
            Err(at) => self.gated.insert(at, (seq, delta)),
        }
    }

    fn refers_to(&self, block: u32, at: u64) -> bool {
        self.deltas().chain(&self.leaving).any(|delta| delta.refers_to(block, at))
    }

    fn is_empty(&self) -> bool {
        self.bottom.is_empty() && self.gated.is_empty() && self.leaving.is_empty()
    }
}

/// An entry that is planned and not committed.
#[derive(Clone, Debug)]
struct Pending {
    entry: Arc<LogEntry>,
    delta: Arc<Delta>,
}

/// One PG.
#[derive(Debug, Default)]
struct Pg {
    /// Requests that are not planned yet.
    queue: VecDeque<Item>,
    /// The commit point as planned.
    planned_commit: u64,
    planned_end: u64,
    pending: BTreeMap<u64, Pending>,
    /// Entries that are logged but neither applied nor discarded, by position and first record. A checkpoint must log them
    /// again. This lags behind `pending`, which reflects the planned state.
    unapplied: BTreeMap<(u64, Origin), Pending>,
    /// The applied state, which a checkpoint writes.
    row: PgRow,
    attributes: BTreeMap<Bytes, Bytes>,
}

/// The state of a PG that its row in the index holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PgRow {
    /// Entries up to this position are applied.
    commit: u64,
    /// The first entry that is kept; one more than `commit` when none is.
    kept_from: u64,
}

impl Default for PgRow {
    fn default() -> Self {
        Self { commit: 0, kept_from: 1 }
    }
}

/// A request in a PG's queue.
#[derive(Debug)]
enum Item {
    Write { number: u64, token: Token, transaction: Transaction },
    Read { token: Token, object: ObjectId, offset: u32, len: u32 },
    Inspect { token: Token, object: ObjectId, offset: u32, len: u32, deep: bool },
    List { token: Token, pg: PgId, pg_count: u32, after: Option<Key>, limit: usize },
}

/// A row that differs from the durable index.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Row {
    Gone,
    Pg(PgRow),
    Attribute(Bytes),
    /// A log entry, encoded as in the index.
    Log(Bytes),
    Object(ObjectInfo),
    Segment(Arc<Segment>),
}

/// A planned transaction on its way into the log.
#[derive(Debug, Default)]
struct Planned {
    id: u64,
    token: Option<Token>,
    scope: Option<PgId>,
    /// Set if this only logs pending entries again: where they were first logged.
    relog: Option<Origin>,
    rewind: Option<u64>,
    commit: u64,
    restart: Option<cairn_types::peer::LogPoint>,
    append: Few<(Arc<LogEntry>, Arc<Delta>)>,
    direct: Vec<Arc<Delta>>,
    trim: Option<u64>,
    attributes: Vec<(Bytes, Option<Bytes>)>,
    dropped: Option<(Origin, u64)>,
    /// Entries that this commit point makes effective, in order.
    committed: Few<(u64, Arc<LogEntry>, Arc<Delta>)>,
    /// Pending entries that are discarded, with their positions.
    forgotten: Vec<(u64, Arc<Delta>)>,
    /// Rows of the index that its effects change, at most.
    rows: u64,
}

/// What an I/O was for.
#[derive(Debug)]
enum Purpose {
    Record { synced: bool },
    Placed { planned: u64 },
    Node { at: NodeRef, root: Option<NodeRef> },
    NodeWrite,
    Deferred { blocks: Range<u64> },
    Superblock,
    Conversion,
    SuperblockCopy { device_len: u64, last: bool },
    Sync { waiters: Vec<Waiter> },
    Data { read: u64, first: usize, blocks: Range<u64> },
    Prewrite { start: u64, blocks: u64 },
    Trim { start: u64, count: u64 },
    Discard { start: u64, count: u64 },
}

/// What waits for a disk sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Waiter {
    Group,
    CheckpointData,
    Grow { device_len: u64 },
}

/// The state of the log ring.
#[derive(Clone, Copy, Debug)]
struct RingState {
    /// The ring's length in bytes.
    len: u64,
    /// Where the next record goes, in bytes from the ring's start.
    head: u64,
    /// Bytes between the durable checkpoint's position and the head.
    used: u64,
    /// Bytes written since the store was opened, plus those found then.
    written: u64,
    next_lsn: u64,
    prev_crc: u32,
    durable_lsn: u64,
    /// Everything up to and including this record is applied.
    applied: LogPosition,
}

/// A position between two records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
struct LogPosition {
    /// The record before it.
    lsn: u64,
    /// In bytes from the ring's start.
    pos: u64,
    /// Checksum of the record before it.
    crc: u32,
    /// [`RingState::written`] up to here.
    written: u64,
}

/// The store of one device.
#[derive(Debug)]
pub struct Store {
    config: Config,
    superblock: Superblock,
    pool: BufferPool,
    /// A reusable buffer for encoding within one step.
    scratch: Writer,
    failed: Option<Error>,
    secret: Secret,
    conversion: Option<convert::Conversion>,
    /// Writes the ring as release 0.1.0 does, for tests of the reader.
    #[cfg(test)]
    pub(crate) inlines_lookalikes: bool,

    next_io: u64,
    next_number: u64,
    io: VecDeque<Io>,
    flight: FxHashMap<IoId, Purpose>,
    outputs: VecDeque<Output>,

    pgs: FxHashMap<PgId, Pg>,
    runnable: BTreeSet<PgId>,
    stalled: BTreeSet<PgId>,
    /// Numbers of transactions that are not planned yet, for barriers.
    unplanned: FxHashSet<u64>,
    /// The store's own attributes that wait for everything before them: (number, token, name, value).
    notes: VecDeque<(u64, Token, Bytes, Bytes)>,
    own_attributes: BTreeMap<Bytes, Bytes>,
    above: FxHashMap<Key, Above>,
    /// Bytes of pending data that pins the log or memory.
    pending_inline: u64,

    ring: RingState,
    planned: VecDeque<Planned>,
    planned_bytes: u64,
    /// Rows that will change once everything planned is applied.
    planned_rows: u64,
    relogs: VecDeque<Planned>,
    placed: BTreeMap<u64, u32>,
    group: Option<group::Group>,
    apply: VecDeque<apply::Durable>,
    /// An applied record's emptied list, kept for reuse.
    spare: VecDeque<Planned>,
    want_sync: Vec<Waiter>,
    syncing: bool,

    cache: NodeCache,
    root: Option<NodeRef>,
    loading: BTreeSet<NodeRef>,
    dirty: dirty::DirtyRows,
    recent: view::Recent,
    /// Blocks of nodes that the last checkpoint replaced, while the cache may still have them.
    replaced: Vec<u64>,
    /// Rows whose values take several chunks, and how many in the durable index.
    chunks: BTreeMap<RowKey, u16>,
    epoch: u64,
    checkpoint: Option<checkpoint::Run>,
    checkpoint_wanted: bool,

    deferred: deferred::Deferred,
    pins: pins::Pins,
    reads: FxHashMap<u64, read::ReadRun>,
    free: Allocator,
    quarantine: BTreeSet<u64>,
    /// Whether freed blocks are discarded, and how many are in discards in flight.
    discards: bool,
    discarding: u64,
    /// Blocks below this were written at least once, or need not be.
    written_through: u64,
    /// The value of `written_through` when the last sync started. Above it, a power cut may leave holes.
    synced_through: u64,
    prewrite: prewrite::Prewrite,
    trim: trim::Trim,
    /// The device length that the store grows to, if it is above the superblock's.
    grow_to: u64,
    /// Both copies of the superblock hold the current checkpoint.
    copies_agree: bool,
}

impl Store {
    /// Submits a transaction. The result is [`Output::Persisted`] or [`Output::Rejected`].
    pub fn submit(&mut self, transaction: Transaction) -> Token {
        let (number, token) = self.number();
        let pg = transaction.pg;
        self.unplanned.insert(number);
        let item = Item::Write { number, token, transaction };
        self.pgs.entry(pg).or_default().queue.push_back(item);
        self.runnable.insert(pg);
        token
    }

    /// Sets one of the store's own attributes. It becomes durable no earlier than any transaction submitted before.
    pub fn put_note(&mut self, name: &[u8], value: Bytes) -> Token {
        let (number, token) = self.number();
        self.notes.push_back((number, token, Bytes::copy_from_slice(name), value));
        token
    }

    /// The durable value of one of the store's own attributes.
    #[must_use]
    pub fn note(&self, name: &[u8]) -> Option<&Bytes> {
        self.own_attributes.get(name)
    }

    /// Reads whole blocks, including everything submitted before, committed or not.
    pub fn read(&mut self, pg: PgId, object: ObjectId, offset: u32, len: u32) -> Token {
        let token = self.number().1;
        self.pgs.entry(pg).or_default().queue.push_back(Item::Read { token, object, offset, len });
        self.runnable.insert(pg);
        token
    }

    /// Lists the objects of a PG, in a pool of `pg_count` PGs, in key order.
    pub fn list(&mut self, pg: PgId, pg_count: u32, after: Option<ObjectKey>, limit: usize) -> Token {
        let token = self.number().1;
        let after = after.map(|key| Key::new(key.object()));
        self.pgs.entry(pg).or_default().queue.push_back(Item::List { token, pg, pg_count, after, limit });
        self.runnable.insert(pg);
        token
    }

    /// Requests a checkpoint, after the running one if there is one. On a full filesystem it also probes for free space.
    pub fn request_checkpoint(&mut self) {
        self.checkpoint_wanted = true;
        self.prewrite_may_retry();
    }

    /// The next I/O to perform. After submitting requests or results, call it until it returns `None`.
    pub fn poll_io(&mut self) -> Option<Io> {
        self.next_io(Self::advance)
    }

    /// Like [`Store::poll_io`], but only I/O that a reply waits for. Background work (applying, copies, checkpoints) is left
    /// to a later `poll_io`.
    pub fn poll_urgent_io(&mut self) -> Option<Io> {
        self.next_io(|store| {
            store.advance_requests();
            // Prewriting uses the pauses between records, during which other background work waits.
            store.issue_prewrite();
            store.issue_sync();
        })
    }

    /// Whether background work should wait for the next record: the last one was just acknowledged, nothing is waiting, and
    /// the CPU will be idle while the disk writes the next one.
    #[must_use]
    pub fn background_may_wait(&self) -> bool {
        let hurried = self.checkpoint_wanted || self.checkpoint.as_ref().is_some_and(checkpoint::Run::hurries);
        !self.apply.is_empty() && self.group.is_none() && self.stalled.is_empty() && self.planned.is_empty() && !hurried
    }

    fn next_io(&mut self, advance: impl FnOnce(&mut Self)) -> Option<Io> {
        if self.io.is_empty() && self.failed.is_none() {
            advance(self);
        }
        if self.failed.is_some() {
            self.io.clear();
        }
        self.io.pop_front()
    }

    /// The next reply, if any.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Takes the result of an I/O.
    pub fn handle_io(&mut self, id: IoId, result: IoResult) {
        let Some(purpose) = self.flight.remove(&id) else { return };
        if self.failed.is_some() {
            return;
        }
        match (purpose, result) {
            (Purpose::Data { read, first, blocks }, result) => self.data_read(read, first, blocks, result),
            (Purpose::Prewrite { start, blocks }, result) => self.prewritten(start, blocks, result),
            (Purpose::Trim { start, count }, _) => self.trimmed(start, count),
            (Purpose::Discard { start, count }, _) => self.discarded(start, count),
            (_, Err(error)) => self.fail(Error::Disk(error)),
            (Purpose::Record { synced }, Ok(_)) => self.record_written(synced),
            (Purpose::Placed { planned }, Ok(_)) => self.placed_written(planned),
            (Purpose::Node { at, root }, Ok(page)) => self.node_read(at, root, &page),
            (Purpose::NodeWrite, Ok(_)) => self.checkpoint_node_written(),
            (Purpose::Deferred { blocks }, Ok(_)) => self.deferred_written(blocks),
            (Purpose::Superblock, Ok(_)) => self.checkpoint_durable(),
            (Purpose::Conversion, Ok(_)) => self.conversion_copy_durable(),
            (Purpose::SuperblockCopy { device_len, last }, Ok(_)) => self.superblock_copy_durable(device_len, last),
            (Purpose::Sync { waiters }, Ok(_)) => self.synced(&waiters),
        }
    }

    /// Whether nothing is in flight or waiting. A paced checkpoint pauses when the log does.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let busy = self.group.is_some()
            || self.conversion.is_some()
            || self.checkpoint.as_ref().is_some_and(checkpoint::Run::hurries)
            || self.checkpoint_wanted;
        self.flight.is_empty()
            && self.io.is_empty()
            && !busy
            && self.planned.is_empty()
            && self.unplanned.is_empty()
            && self.notes.is_empty()
            && self.apply.is_empty()
    }

    /// The first error, once there is one.
    #[must_use]
    pub fn failure(&self) -> Option<&Error> {
        self.failed.as_ref()
    }

    /// The disk's identity.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.superblock.identity
    }

    fn number(&mut self) -> (u64, Token) {
        let number = self.next_number;
        self.next_number += 1;
        (number, Token(number))
    }

    fn issue(&mut self, op: IoOp, purpose: Purpose) {
        let id = IoId(self.next_io);
        self.next_io += 1;
        let may_lack_space =
            matches!(purpose, Purpose::Prewrite { .. } | Purpose::Discard { .. } | Purpose::Trim { .. });
        let background = may_lack_space || matches!(purpose, Purpose::Deferred { .. } | Purpose::NodeWrite);
        self.flight.insert(id, purpose);
        self.io.push_back(Io { id, op, background, may_lack_space });
    }

    fn fail(&mut self, error: Error) {
        if self.failed.is_none() {
            self.failed = Some(error.clone());
            self.outputs.push_back(Output::Failed { error });
        }
    }

    /// Runs each stage once, as far as it can go.
    fn advance(&mut self) {
        self.apply_ready();
        self.advance_requests();
        self.step_checkpoint();
        self.issue_deferred();
        self.issue_trim();
        self.issue_prewrite();
        self.issue_sync();
    }

    fn advance_requests(&mut self) {
        self.plan_ready();
        self.plan_notes();
        self.step_conversion();
        self.step_superblock_copy();
        self.build_group();
    }

    fn issue_sync(&mut self) {
        if !self.syncing && !self.want_sync.is_empty() {
            self.syncing = true;
            self.synced_through = self.written_through;
            self.prewrite.unsynced_holes = false;
            let waiters = std::mem::take(&mut self.want_sync);
            self.issue(IoOp::Sync, Purpose::Sync { waiters });
        }
    }

    fn synced(&mut self, waiters: &[Waiter]) {
        self.syncing = false;
        for waiter in waiters {
            match waiter {
                Waiter::Group => self.group_durable(),
                Waiter::CheckpointData => self.checkpoint_data_durable(),
                Waiter::Grow { device_len } => self.grow_to = self.grow_to.max(*device_len),
            }
        }
    }

    fn reject(&mut self, token: Token, reason: Rejection) {
        self.outputs.push_back(Output::Rejected { token, reason });
    }

    /// Everything that waited for a node or for space is tried again.
    fn wake(&mut self) {
        self.runnable.append(&mut self.stalled);
    }
}
