//! One slice of a checkpoint: a batch of changed rows, encoded as index keys and values. Its memory is reused for each slice.

use std::collections::BTreeMap;
use std::ops::Range;

use super::Row;
use super::checkpoint::{ROW_VERSION, encode_pg_row};
use crate::codec::Writer;
use crate::key::RowKey;
use crate::tree::{Change, MAX_VALUE};

/// A batch of encoded index changes.
#[derive(Debug, Default)]
pub(super) struct Slice {
    bytes: Writer,
    /// The byte ranges of each key and value. A row without a value is removed.
    changes: Vec<(Range<usize>, Range<usize>)>,
}

impl Slice {
    /// Number of index rows.
    pub(super) fn len(&self) -> usize {
        self.changes.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.changes.clear();
    }

    /// The changes in insertion order.
    pub(super) fn changes(&self) -> impl Iterator<Item = Change<'_>> {
        let bytes = |range: &Range<usize>| &self.bytes.bytes[range.clone()];
        self.changes.iter().map(move |(key, value)| (bytes(key), (!value.is_empty()).then(|| bytes(value))))
    }

    /// Attributes and log entries may take several rows of the index: `chunks` has those that do, and how many.
    pub(super) fn push(&mut self, key: &RowKey, row: &Row, chunks: &mut BTreeMap<RowKey, u16>) {
        let value = self.written(|w| encode_row(row, w));
        let (before, count) = (chunks.get(key).copied().unwrap_or(1), value.len().div_ceil(MAX_VALUE) as u16);
        for chunk in 0..count.max(before) {
            let start = value.end.min(value.start + usize::from(chunk) * MAX_VALUE);
            let key = self.written(|w| key.put(chunk, w));
            self.changes.push((key, start..value.end.min(start + MAX_VALUE)));
        }
        if count > 1 {
            chunks.insert(key.clone(), count);
        } else if before > 1 {
            chunks.remove(key);
        }
    }

    fn written(&mut self, write: impl FnOnce(&mut Writer)) -> Range<usize> {
        let start = self.bytes.bytes.len();
        write(&mut self.bytes);
        start..self.bytes.bytes.len()
    }
}

fn encode_row(row: &Row, w: &mut Writer) {
    match row {
        Row::Gone => {}
        Row::Pg(row) => encode_pg_row(*row, w),
        Row::Object(info) => info.encode(w),
        Row::Segment(segment) => segment.encode(w),
        // With its length, so that the first chunk tells how many there must be.
        Row::Attribute(value) => _ = w.u8(ROW_VERSION).blob(value),
        Row::Log(value) => _ = w.raw(value),
    }
}
