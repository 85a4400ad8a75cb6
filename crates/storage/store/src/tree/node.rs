//! One index node: its encoding and its entries. It is searched in its on-disk form, without being unpacked.

use std::sync::Arc;

use bytes::Bytes;
use cairn_disk::BufferPool;
use smallvec::SmallVec;

use crate::codec::{Malformed, Reader, Writer, check_version, fill};

/// Bytes of a node on the device.
pub(crate) const NODE_SIZE: usize = 4096;
/// The longest key.
pub(crate) const MAX_KEY: usize = 96;
/// The longest value: at least three entries fit in a leaf.
pub(crate) const MAX_VALUE: usize = 1152;
/// "CIDX".
pub(crate) const MAGIC: u32 = u32::from_le_bytes(*b"CIDX");
/// The node format.
pub(crate) const VERSION: u8 = 1;
/// Bytes before the first entry.
pub(crate) const HEADER: usize = 32;
/// Bytes for entries.
pub(crate) const ENTRY_SPACE: usize = NODE_SIZE - HEADER;

/// A node's location and checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeRef {
    /// Block number on the device; 0 is no node.
    pub block: u64,
    /// crc32c of its 4 KiB.
    pub crc: u32,
}

/// A row: key and value.
pub(crate) type Row<'a> = (&'a [u8], &'a [u8]);

/// A node that is well formed; its entries are in key order. In an inner node the key of each child is a lower bound of its keys.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    page: Bytes,
    level: u8,
    /// Where in the page each entry begins, and where the last one ends.
    starts: Arc<[u16]>,
}

/// Bytes before a row's key: its length and that of the value.
const ROW_HEAD: usize = 4;
/// Bytes before a child's key, and behind it.
const CHILD_HEAD: usize = 2;
const CHILD_TAIL: usize = 12;

/// Bytes one row takes in a leaf.
pub(crate) fn row_len((key, value): Row<'_>) -> usize {
    ROW_HEAD + key.len() + value.len()
}

/// Bytes one child takes in an inner node.
pub(crate) fn child_len(key: &[u8]) -> usize {
    CHILD_HEAD + key.len() + CHILD_TAIL
}

/// No key is longer: the longest is that of a PG's attribute.
const _: () = assert!(1 + 1 + 8 + 2 + crate::key::MAX_ATTRIBUTE_NAME + 2 <= MAX_KEY);
/// Three of the largest rows fit.
const _: () = assert!(3 * (4 + MAX_KEY + MAX_VALUE) <= ENTRY_SPACE);

/// Adds a row to the entries of a leaf.
pub(crate) fn put_row((key, value): Row<'_>, w: &mut Writer) {
    w.u16(key.len() as u16).u16(value.len() as u16).raw(key).raw(value);
}

/// Adds a child to the entries of an inner node.
pub(crate) fn put_child(key: &[u8], child: NodeRef, w: &mut Writer) {
    w.u16(key.len() as u16).raw(key).u64(child.block).u32(child.crc);
}

/// The rows in the entries of a leaf that is well formed.
pub(crate) fn rows_in(entries: &[u8]) -> impl Iterator<Item = Row<'_>> {
    let mut r = Reader::new(entries);
    std::iter::from_fn(move || take_row(&mut r).ok())
}

fn take_row<'a>(r: &mut Reader<'a>) -> Result<Row<'a>, Malformed> {
    let (key_len, value_len) = (r.u16("key length")?, r.u16("value length")?);
    Ok((r.raw(key_len.into(), "key")?, r.raw(value_len.into(), "value")?))
}

fn take_child<'a>(r: &mut Reader<'a>) -> Result<(&'a [u8], NodeRef), Malformed> {
    let key_len = r.u16("key length")?;
    let key = r.raw(key_len.into(), "key")?;
    Ok((key, NodeRef { block: r.u64("child block")?, crc: r.u32("child checksum")? }))
}

/// The header of a node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Header {
    pub(crate) level: u8,
    pub(crate) count: usize,
    pub(crate) checkpoint: u64,
    pub(crate) block: u64,
    /// Makes the checksum unpredictable, so that a guest cannot prepare volume data that passes as a node. Readers ignore it.
    pub(crate) salt: u64,
}

impl Header {
    /// Encodes the node into memory aligned for direct I/O.
    pub(crate) fn seal(self, entries: &[u8], pool: &BufferPool) -> Bytes {
        assert!(entries.len() <= ENTRY_SPACE, "a node is split before it overflows");
        let mut page = pool.take(NODE_SIZE);
        let fields = [&MAGIC.to_le_bytes()[..], &[VERSION, self.level], &(self.count as u16).to_le_bytes()];
        let place = [self.checkpoint, self.block, self.salt].map(u64::to_le_bytes);
        fill(&mut page, fields.into_iter().chain([place.as_flattened(), entries]));
        page.freeze()
    }
}

impl Node {
    /// Decodes a node whose checksum was verified.
    pub(crate) fn decode(page: &Bytes) -> Result<Self, Malformed> {
        let mut r = Reader::new(page);
        let magic = r.u32("node magic")?;
        if magic != MAGIC {
            return Err(Malformed::Value { field: "node magic", value: magic.into() });
        }
        let version = r.u8("node version")?;
        check_version("index node", version, VERSION..=VERSION)?;
        let (level, count) = (r.u8("node level")?, r.u16("node count")?);
        r.raw(24, "node header")?;
        if level > 0 && count == 0 {
            return Err(Malformed::Value { field: "children of an inner node", value: 0 });
        }
        let mut starts = SmallVec::<[u16; 128]>::from_slice(&[HEADER as u16]);
        let mut end = HEADER;
        for _ in 0..count {
            end += if level == 0 { row_len(take_row(&mut r)?) } else { child_len(take_child(&mut r)?.0) };
            starts.push(end as u16);
        }
        Ok(Self { page: page.clone(), level, starts: starts[..].into() })
    }

    /// The node's level. Leaves are at 0.
    pub(crate) fn level(&self) -> u8 {
        self.level
    }

    /// Number of rows or children.
    pub(crate) fn count(&self) -> usize {
        self.starts.len() - 1
    }

    /// The bytes of its entries from this one on.
    pub(crate) fn entries_from(&self, entry: usize) -> &[u8] {
        &self.page[usize::from(self.starts[entry])..usize::from(self.starts[self.count()])]
    }

    /// The key of a row or child.
    pub(crate) fn key(&self, entry: usize) -> &[u8] {
        self.key_at(self.starts[entry])
    }

    fn key_at(&self, start: u16) -> &[u8] {
        let entry = &self.page[start.into()..];
        let head = if self.level == 0 { ROW_HEAD } else { CHILD_HEAD };
        &entry[head..][..u16::from_le_bytes([entry[0], entry[1]]).into()]
    }

    /// The key as a shared buffer that can outlive the node.
    pub(crate) fn shared_key(&self, entry: usize) -> Bytes {
        self.page.slice_ref(self.key(entry))
    }

    /// A child of an inner node.
    pub(crate) fn child(&self, entry: usize) -> NodeRef {
        take_child(&mut Reader::new(self.entries_from(entry))).expect("it was decoded before").1
    }

    /// The index of the leaf's first row whose key is at least `key`.
    pub(crate) fn row_of(&self, key: &[u8]) -> usize {
        self.starts[..self.count()].partition_point(|start| self.key_at(*start) < key)
    }

    /// The child of an inner node that covers `key`. Child 0 covers all keys less than that of child 1.
    pub(crate) fn child_of(&self, key: &[u8]) -> usize {
        self.starts[1..self.count()].partition_point(|start| self.key_at(*start) <= key)
    }

    /// Whether the keys are strictly ascending. Only full scans of the index check this.
    pub(crate) fn is_in_order(&self) -> bool {
        (0..self.count()).map(|entry| self.key(entry)).is_sorted_by(|key, next| key < next)
    }
}
