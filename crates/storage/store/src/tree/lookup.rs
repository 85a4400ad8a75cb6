//! Index lookups. They use only cached nodes, and return the missing node on a cache miss.

use bytes::Bytes;

use super::node::{Node, NodeRef, Row, rows_in};
use super::{Miss, NodeCache};

/// Looks up a key and passes its value to `read`.
pub(crate) fn get<T>(
    root: Option<NodeRef>,
    key: &[u8],
    cache: &mut NodeCache,
    read: impl FnOnce(&[u8]) -> T,
) -> Result<Option<T>, Miss> {
    let Some(mut at) = root else { return Ok(None) };
    loop {
        let node = cache.get(at).ok_or(Miss(at))?;
        if node.level() == 0 {
            let row = rows_in(node.entries_from(node.row_of(key))).next();
            return Ok(row.filter(|(found, _)| *found == key).map(|(_, value)| read(value)));
        }
        at = node.child(node.child_of(key));
    }
}

/// A page of rows in key order, and where to continue.
#[derive(Debug)]
pub(crate) struct Rows {
    /// The leaf, and its first row that is not below the key that was asked for.
    from: Option<(Node, usize)>,
    /// The key at which to continue; `None` at the end of the index.
    pub(crate) next: Option<Bytes>,
}

impl Rows {
    /// The rows. There may be none even though more follow.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Row<'_>> {
        self.from.iter().flat_map(|(leaf, first)| rows_in(leaf.entries_from(*first)))
    }
}

/// The rows of one leaf from a key on.
pub(crate) fn rows_from(root: Option<NodeRef>, from: &[u8], cache: &mut NodeCache) -> Result<Rows, Miss> {
    let Some(mut at) = root else { return Ok(Rows { from: None, next: None }) };
    let mut next = None;
    loop {
        let node = cache.get(at).ok_or(Miss(at))?;
        if node.level() == 0 {
            return Ok(Rows { from: Some((node.clone(), node.row_of(from))), next });
        }
        let child = node.child_of(from);
        if child + 1 < node.count() {
            next = Some(node.shared_key(child + 1));
        }
        at = node.child(child);
    }
}
