//! The index: a copy-on-write B-tree of 4 KiB nodes in the data area.
//!
//! It does no I/O itself: a lookup either succeeds from cached nodes or names the missing node, and a batch of changes
//! becomes new nodes for the caller to write. A node is never overwritten while a durable superblock can reach it. Each
//! parent holds its child's crc32c, so a torn, lost, misdirected or corrupt node is detected on read. The index has no log of
//! its own: the WAL is authoritative, and a checkpoint is one new root.

mod cache;
mod leaf;
mod lookup;
mod node;
mod rewrite;

pub(crate) use cache::NodeCache;
pub(crate) use leaf::Change;
pub(crate) use lookup::{get, rows_from};
pub use node::NodeRef;
pub(crate) use node::{Header, MAX_VALUE, NODE_SIZE, Node, rows_in};
#[cfg(test)]
pub(crate) use node::{MAX_KEY, put_row};
pub(crate) use rewrite::Rewrite;

/// A node that must be read before the lookup can complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Miss(pub(crate) NodeRef);

#[cfg(test)]
mod tests;
