//! The index node cache. It has two generations, so that nodes used since the last rotation survive the next one.

use std::collections::hash_map::Entry;

use rustc_hash::FxHashMap;

use super::node::{Node, NodeRef};

/// By block: its checksum, and the node.
type Generation = FxHashMap<u64, (u32, Node)>;

/// At most `2 * capacity` nodes.
#[derive(Debug)]
pub(crate) struct NodeCache {
    young: Generation,
    old: Generation,
    capacity: usize,
}

impl NodeCache {
    pub(crate) fn new(capacity: usize) -> Self {
        Self { young: Generation::default(), old: Generation::default(), capacity: capacity.max(512) }
    }

    pub(crate) fn get(&mut self, at: NodeRef) -> Option<&Node> {
        let (crc, node) = match self.young.entry(at.block) {
            Entry::Occupied(young) => young.into_mut(),
            Entry::Vacant(place) => place.insert(self.old.remove(&at.block).filter(|(crc, _)| *crc == at.crc)?),
        };
        (*crc == at.crc).then_some(node)
    }

    pub(crate) fn insert(&mut self, at: NodeRef, node: Node) {
        if self.young.len() >= self.capacity {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(at.block, (at.crc, node));
    }

    /// Evicts the node in this block, which no tree refers to any more.
    pub(crate) fn forget(&mut self, block: u64) {
        self.young.remove(&block);
        self.old.remove(&block);
    }
}
