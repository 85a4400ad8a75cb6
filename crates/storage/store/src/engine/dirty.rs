//! Rows that differ from the durable index, and an upper bound on the space that the next checkpoint needs for them.
//!
//! This bound lets a full device still accept deletes. Every planned change must find space for its index nodes, so planning
//! checks the bound first, and data is refused before the index runs short.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Bound, Range};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use cairn_types::PgId;
use cairn_types::peer::{EntryOp, LogEntry};
use rustc_hash::FxHashMap;

use super::Row;
use super::checkpoint::encode_log_row;
use crate::codec::Writer;
use crate::key::{Key, Part, RowKey};
use crate::segment::{Segment, segments_in};
use crate::tree::MAX_VALUE;

/// Index nodes that one changed row may cost: its leaf, a second leaf if that splits, and the parent.
const NODES_PER_ROW: u64 = 3;
/// Allowance for nodes near the root, plus a margin.
const EXTRA_NODES: u64 = 16;
/// New log entries are adjacent, so this many bytes of them weigh as much as one row.
const LOG_BYTES_PER_ROW: u64 = 3 << 10;
/// Trimmed entries remove whole leaves, so only the leaves at both ends are written.
pub(super) const TRIM_ROWS: u64 = 2;
/// Size of the allocation that consecutive log entries share.
const LOG_PAGE: usize = 4096;

/// Nodes that a checkpoint of so many changed rows needs at most.
pub(super) fn nodes_for(rows: u64) -> u64 {
    if rows == 0 { 0 } else { NODES_PER_ROW * rows + EXTRA_NODES }
}

/// Rows of the index that a value of so many bytes takes.
pub(super) fn chunks_of(bytes: usize) -> u64 {
    bytes as u64 / MAX_VALUE as u64 + 1
}

/// What a log entry adds to the weight at most.
pub(super) fn log_rows(entry: &LogEntry) -> u64 {
    log_bytes(entry).div_ceil(LOG_BYTES_PER_ROW)
}

fn log_bytes(entry: &LogEntry) -> u64 {
    match &entry.op {
        EntryOp::Write { checksums, .. } => 256 + checksums.len() as u64 * 6,
        EntryOp::Zero { .. } | EntryOp::Remove { .. } => 256,
    }
}

fn weight(row: &Row) -> u64 {
    if let Row::Attribute(value) = row { chunks_of(value.len()) } else { 1 }
}

/// How one PG's log changed: it loses entries at its start, and gains them at its end.
#[derive(Debug, Default)]
struct LogRows {
    /// Trimmed positions that an earlier checkpoint wrote.
    gone: Range<u64>,
    /// The position of the first of `entries`.
    first: u64,
    /// Encoded right away, while they are in the CPU cache. Each has its contribution to `bytes`.
    entries: VecDeque<(Bytes, u64)>,
    /// The buffer for the next entries.
    page: BytesMut,
    bytes: u64,
}

impl LogRows {
    fn weight(&self) -> u64 {
        self.bytes.div_ceil(LOG_BYTES_PER_ROW) + if self.gone.is_empty() { 0 } else { TRIM_ROWS }
    }

    fn from(&self, seq: u64) -> impl Iterator<Item = (u64, Row)> {
        let gone = (self.gone.start.max(seq)..self.gone.end).map(|seq| (seq, Row::Gone));
        let entries = self.entries.iter().skip(seq.saturating_sub(self.first) as usize);
        gone.chain((seq.max(self.first)..).zip(entries.map(|(value, _)| Row::Log(value.clone()))))
    }
}

/// The changed rows of one object.
#[derive(Debug, Default)]
struct ObjectRows {
    info: Option<Row>,
    /// A bitmap of the changed segments.
    changed: u64,
    /// The changed segments in ascending order; `None` means removed.
    segments: Vec<Option<Arc<Segment>>>,
}

impl ObjectRows {
    fn find(&self, segment: u16) -> Result<usize, usize> {
        let at = (self.changed & ((1 << segment) - 1)).count_ones() as usize;
        if self.changed >> segment & 1 == 1 { Ok(at) } else { Err(at) }
    }

    fn get(&self, part: Part) -> Option<Row> {
        let Part::Segment(number) = part else { return self.info.clone() };
        Some(self.segments[self.find(number).ok()?].clone().map_or(Row::Gone, Row::Segment))
    }

    /// Sets a row. Returns whether this is its first change.
    fn put(&mut self, part: Part, row: Row) -> bool {
        let Part::Segment(number) = part else { return self.info.replace(row).is_none() };
        let segment = if let Row::Segment(segment) = row { Some(segment) } else { None };
        let found = self.find(number);
        match found {
            Ok(at) => self.segments[at] = segment,
            Err(at) => self.segments.insert(at, segment),
        }
        self.changed |= 1 << number;
        found.is_err()
    }

    /// In key order; `None` is before the first.
    fn after(&self, last: Option<Part>) -> impl Iterator<Item = (Part, Row)> {
        let segments = segments_in(self.changed).map(Part::Segment);
        let parts = std::iter::once(Part::Info).chain(segments).filter(move |part| Some(*part) > last);
        parts.filter_map(|part| Some((part, self.get(part)?)))
    }
}

/// The rows of one checkpoint. They are kept by kind, because a single ordered map would not fit in the CPU cache.
#[derive(Debug, Default)]
struct Generation {
    /// The rows of PGs and attributes.
    states: BTreeMap<RowKey, Row>,
    logs: BTreeMap<PgId, LogRows>,
    objects: FxHashMap<Key, ObjectRows>,
    /// The keys of `objects`.
    order: BTreeSet<Key>,
    /// Number of rows that hold memory: all except trimmed entries.
    held: usize,
    weight: u64,
}

impl Generation {
    fn get(&self, key: &RowKey) -> Option<Row> {
        match key {
            RowKey::Object(key, part) => self.objects.get(key)?.get(*part),
            RowKey::Log(pg, seq) => {
                self.logs.get(pg)?.from(*seq).next().filter(|(at, _)| at == seq).map(|(_, row)| row)
            }
            RowKey::Pg(_) | RowKey::Attribute(..) => self.states.get(key).cloned(),
        }
    }

    /// In key order.
    fn after(&self, last: Option<RowKey>) -> impl Iterator<Item = (RowKey, Row)> {
        let (log, object) = match last {
            Some(RowKey::Log(pg, seq)) => (Some((pg, seq)), None),
            Some(RowKey::Object(key, part)) => (None, Some((key, part))),
            _ => (None, None),
        };
        let states = self.states.range((last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let logs = self.logs.range(onwards(log)).take_while(move |_| object.is_none()).flat_map(move |(pg, rows)| {
            let next = within(log, pg).map_or(0, |seq| seq + 1);
            rows.from(next).map(|(seq, row)| (RowKey::Log(*pg, seq), row))
        });
        let objects = self.order.range(onwards(object)).flat_map(move |key| {
            self.objects[key].after(within(object, key)).map(|(part, row)| (RowKey::Object(*key, part), row))
        });
        states.map(|(key, row)| (key.clone(), row.clone())).chain(logs).chain(objects)
    }

    fn change_log(&mut self, pg: PgId, change: impl FnOnce(&mut LogRows)) {
        let log = self.logs.entry(pg).or_default();
        self.weight -= log.weight();
        self.held -= log.entries.len();
        change(log);
        self.weight += log.weight();
        self.held += log.entries.len();
    }
}

/// The range of logs or objects that starts with the one containing the last row.
fn onwards<K, P>(last: Option<(K, P)>) -> (Bound<K>, Bound<K>) {
    (last.map_or(Bound::Unbounded, |(key, _)| Bound::Included(key)), Bound::Unbounded)
}

/// The last row's position, if it is in this log or object.
fn within<K: PartialEq, P>(last: Option<(K, P)>, key: &K) -> Option<P> {
    last.filter(|(other, _)| other == key).map(|(_, place)| place)
}

/// The changed rows by key. Neither starting nor finishing a checkpoint iterates over them.
#[derive(Debug, Default)]
pub(super) struct DirtyRows {
    open: Generation,
    /// The rows of the running checkpoint. Those in `open` override them.
    frozen: Generation,
    /// The rows of the previous checkpoint, whose memory is still to be freed.
    retired: Generation,
    scratch: Writer,
}

impl DirtyRows {
    pub(super) fn get(&self, key: &RowKey) -> Option<Row> {
        self.open.get(key).or_else(|| self.frozen.get(key))
    }

    /// Sets any row except a log entry's.
    pub(super) fn put(&mut self, key: RowKey, row: Row) {
        let open = &mut self.open;
        open.weight += weight(&row);
        let replaced = if let RowKey::Object(key, part) = key {
            let rows = open.objects.entry(key).or_insert_with(|| {
                open.order.insert(key);
                ObjectRows::default()
            });
            u64::from(!rows.put(part, row))
        } else {
            open.states.insert(key, row).as_ref().map_or(0, weight)
        };
        open.weight -= replaced;
        open.held += usize::from(replaced == 0);
    }

    /// Adds the next entry of a log.
    pub(super) fn append(&mut self, pg: PgId, entry: &LogEntry) {
        encode_log_row(entry, &mut self.scratch);
        let value = &self.scratch.bytes;
        self.open.change_log(pg, |log| {
            if log.entries.is_empty() {
                log.first = entry.version.seq;
            }
            assert_eq!(log.first + log.entries.len() as u64, entry.version.seq, "positions rise by one");
            if log.page.capacity() < value.len() {
                log.page = BytesMut::with_capacity(value.len().max(LOG_PAGE));
            }
            log.page.extend_from_slice(value);
            log.bytes += log_bytes(entry);
            log.entries.push_back((log.page.split().freeze(), log_bytes(entry)));
        });
    }

    /// Trims the oldest entries of a log. Those that no checkpoint has written need no removal from the index.
    pub(super) fn trim(&mut self, pg: PgId, oldest: Range<u64>) {
        self.open.change_log(pg, |log| {
            let seen = if log.entries.is_empty() { oldest.end } else { oldest.end.min(log.first) };
            if oldest.start < seen {
                log.gone = if log.gone.is_empty() { oldest.start } else { log.gone.start }..seen;
            }
            while log.first < oldest.end
                && let Some((_, bytes)) = log.entries.pop_front()
            {
                log.bytes -= bytes;
                log.first += 1;
            }
        });
    }

    /// Freezes the open rows for a new checkpoint and returns their number.
    pub(super) fn freeze(&mut self) -> usize {
        assert_eq!(self.frozen.weight, 0, "one checkpoint at a time");
        self.frozen = std::mem::take(&mut self.open);
        // Growing the map would rehash all of it during one write.
        self.open.objects.reserve(self.frozen.objects.len());
        self.frozen.held + self.frozen.logs.values().map(|log| log.gone.clone().count()).sum::<usize>()
    }

    /// The frozen rows after this key.
    pub(super) fn frozen_after(&self, key: Option<RowKey>) -> impl Iterator<Item = (RowKey, Row)> {
        self.frozen.after(key)
    }

    /// Retires the frozen rows once their checkpoint is durable.
    pub(super) fn retire(&mut self) {
        self.retired = std::mem::take(&mut self.frozen);
    }

    /// Frees some retired rows: those of one object, or this many log entries.
    pub(super) fn sweep(&mut self, entries: usize) {
        let retired = &mut self.retired;
        retired.states.pop_first();
        if let Some(key) = retired.order.pop_first() {
            retired.objects.remove(&key);
        } else if let Some(mut log) = retired.logs.first_entry() {
            match log.get().entries.len().checked_sub(entries) {
                Some(rest) => log.get_mut().entries.truncate(rest),
                None => drop(log.remove()),
            }
        }
    }

    /// The memory of the open rows, as a row count in which a long value counts as several rows.
    pub(super) fn open_size(&self) -> u64 {
        self.open.weight.max(self.open.held as u64)
    }

    /// The weight of the open and frozen rows in [`nodes_for`].
    pub(super) fn weight(&self) -> u64 {
        self.open.weight + self.frozen.weight
    }

    /// The rows that no checkpoint has frozen yet.
    pub(super) fn open(&self) -> impl Iterator<Item = (RowKey, Row)> {
        self.open.after(None)
    }

    /// The objects from this key on, and whether each exists: according to the frozen rows, and to the open rows.
    pub(super) fn objects_from(&self, first: Key) -> [impl Iterator<Item = (Key, bool)>; 2] {
        [&self.frozen, &self.open].map(move |rows| {
            rows.order.range(first..).filter_map(|key| Some((*key, *rows.objects[key].info.as_ref()? != Row::Gone)))
        })
    }
}
