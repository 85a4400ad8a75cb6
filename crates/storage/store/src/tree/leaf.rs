//! A leaf during a rewrite: its rows in on-disk encoding, possibly more than fit in one node.

use super::node::{ENTRY_SPACE, Row, put_row, row_len, rows_in};
use crate::Few;
use crate::codec::Writer;

/// A key and its new value; `None` removes it.
pub(crate) type Change<'a> = (&'a [u8], Option<&'a [u8]>);

/// The encoded rows of a leaf that is being rewritten.
#[derive(Debug, Default)]
pub(super) struct Leaf {
    entries: Vec<u8>,
}

impl Leaf {
    /// The entries of a leaf, after changes with rising keys.
    pub(super) fn merged(mut old: &[u8], changes: &[Change<'_>]) -> Self {
        let added = changes.iter().filter_map(|(key, value)| Some(row_len((key, (*value)?))));
        let mut w = Writer::with_capacity(ENTRY_SPACE.max(old.len() + added.sum::<usize>()));
        for (key, value) in changes {
            let below = len_while(old, |(other, _)| other < *key);
            w.raw(&old[..below]);
            let replaced = rows_in(&old[below..]).next().filter(|(other, _)| other == key);
            old = &old[below + replaced.map_or(0, row_len)..];
            if let Some(value) = value {
                put_row((key, value), &mut w);
            }
        }
        w.raw(old);
        Self { entries: w.bytes }
    }

    pub(super) fn entries(&self) -> &[u8] {
        &self.entries
    }

    /// Fills a leaf that is written anyway with the first rows of the next, as far as the `last` change: where most leaves
    /// change, a checkpoint writes as few as hold the rows.
    pub(super) fn top_up(&mut self, next: &mut Self, last: &[u8]) {
        let mut used = self.entries.len();
        let moved = len_while(&next.entries, |row| {
            used += row_len(row);
            used <= ENTRY_SPACE && row.0 <= last
        });
        self.entries.extend(next.entries.drain(..moved));
    }

    /// Takes all rows of the next.
    pub(super) fn join(&mut self, next: &Self) {
        self.entries.extend_from_slice(&next.entries);
    }

    /// As many leaves as hold its rows, none of them empty. `last` is the key of its last change.
    pub(super) fn split(self, last: &[u8]) -> Few<Self> {
        let total = self.entries.len();
        if total <= ENTRY_SPACE {
            return (total > 0).then_some(self).into_iter().collect();
        }
        // Rows appended in key order at the right edge (a log) fill their leaves. Other splits leave space on both sides.
        let appended = rows_in(&self.entries).last().is_some_and(|(key, _)| key == last);
        let target = if appended { ENTRY_SPACE } else { total.div_ceil(total.div_ceil(ENTRY_SPACE)) };
        let mut rest = self.entries();
        let next = || {
            let mut used = 0;
            let len = len_while(rest, |row| {
                let before = used;
                used += row_len(row);
                before < target && used <= ENTRY_SPACE
            });
            let entries = rest.split_off(..len).filter(|entries| !entries.is_empty())?;
            Some(Self::merged(entries, &[]))
        };
        std::iter::from_fn(next).collect()
    }
}

/// Bytes of the first rows, up to one that is not `taken`.
fn len_while(entries: &[u8], mut taken: impl FnMut(Row<'_>) -> bool) -> usize {
    rows_in(entries).take_while(|row| taken(*row)).map(row_len).sum()
}
