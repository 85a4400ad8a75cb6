//! A batch of changes becomes a new tree that shares what did not change with the old one.
//!
//! Changes come in slices of rising keys. A slice is applied only when every node on its paths is cached; until
//! then the missing ones are named. Leaves left of the newest change are final and can be written at once, inner
//! nodes are written at the end, so that memory holds one slice and the inner nodes above what changed.

use bytes::Bytes;
use cairn_disk::BufferPool;
use smallvec::SmallVec;

use super::leaf::{Change, Leaf};
use super::node::{ENTRY_SPACE, Header, Node, NodeRef, child_len, put_child, rows_in};
use super::{Miss, NodeCache};
use crate::Few;
use crate::codec::Writer;

/// Leaves smaller than this are joined with a neighbour that is being rewritten anyway.
const JOIN_BELOW: usize = ENTRY_SPACE * 3 / 4;

/// A subtree during a rewrite: unchanged on the disk, or a changed leaf or inner node (with its level) in memory.
#[derive(Debug)]
enum Child {
    Clean(NodeRef),
    Leaf(Leaf),
    Inner(u8, Vec<(Bytes, Child)>),
}

/// A rewrite in progress.
#[derive(Debug)]
pub(crate) struct Rewrite {
    root: Option<Child>,
    checkpoint: u64,
    salt: u64,
    pool: BufferPool,
    freed: Vec<u64>,
}

impl Rewrite {
    pub(crate) fn new(root: Option<NodeRef>, checkpoint: u64, salt: u64, pool: BufferPool) -> Self {
        Self { root: root.map(Child::Clean), checkpoint, salt, pool, freed: Vec::new() }
    }

    /// Applies a slice of changes with rising keys, all above those of earlier slices; or names the nodes that
    /// must be in the cache first.
    pub(crate) fn apply(&mut self, changes: &[Change<'_>], cache: &mut NodeCache) -> Result<(), Vec<Miss>> {
        let mut misses = Vec::new();
        if let Some(root) = &self.root {
            collect_misses(root, changes, cache, &mut misses);
        }
        if !misses.is_empty() {
            return Err(misses);
        }
        let root = self.root.take().unwrap_or_else(|| Child::Leaf(Leaf::default()));
        let mut level = level_of(&root, cache);
        let mut pieces = self.change(root, None, changes, cache);
        while pieces.len() > 1 {
            level += 1;
            pieces = split_inner(level, pieces.into_vec());
        }
        self.root = pieces.pop().map(|(_, child)| child);
        while let Some(Child::Inner(_, children)) = &mut self.root {
            if children.len() > 1 {
                break;
            }
            self.root = children.pop().map(|(_, child)| child);
        }
        Ok(())
    }

    /// Applies changes to `child`, whose neighbour is `left`, and returns its replacement.
    fn change(
        &mut self,
        child: Child,
        left: Option<&mut Child>,
        changes: &[Change<'_>],
        cache: &mut NodeCache,
    ) -> Few<(Bytes, Child)> {
        match child {
            Child::Leaf(leaf) => change_leaf(leaf.entries(), left, changes),
            Child::Inner(level, children) => self.change_inner(level, children, changes, cache),
            Child::Clean(at) => {
                // It is free when the new tree is durable.
                self.freed.push(at.block);
                let node = cache.get(at).expect("all nodes on the paths of a slice are cached before it is applied");
                if node.level() == 0 {
                    return change_leaf(node.entries_from(0), left, changes);
                }
                let children = (0..node.count()).map(|i| (node.shared_key(i), Child::Clean(node.child(i)))).collect();
                self.change_inner(node.level(), children, changes, cache)
            }
        }
    }

    fn change_inner(
        &mut self,
        level: u8,
        mut children: Vec<(Bytes, Child)>,
        changes: &[Change<'_>],
        cache: &mut NodeCache,
    ) -> Few<(Bytes, Child)> {
        let before = children.len();
        for (i, part) in split_changes(before, |i| &children[i].0, changes) {
            // The number of children to its left may have changed.
            let i = i + children.len() - before;
            let child = std::mem::replace(&mut children[i].1, Child::Leaf(Leaf::default()));
            let left = children[..i].last_mut().map(|(_, left)| left);
            let pieces = self.change(child, left, part, cache);
            let after = i + pieces.len();
            children.splice(i..=i, pieces);
            (i.max(1)..after).rev().for_each(|right| join_small(&mut children, right));
        }
        split_inner(level, children)
    }

    /// The nodes to write: the final leaves, and with `last` all remaining nodes. `place` allocates a block. Returns false if
    /// it ran out; the nodes returned are placed, and another call continues with the rest.
    pub(crate) fn take_writes(
        &mut self,
        last: bool,
        cache: &mut NodeCache,
        place: &mut impl FnMut() -> Option<u64>,
    ) -> (Vec<(u64, Bytes)>, bool) {
        let mut writes = Vec::new();
        let (checkpoint, salt) = (self.checkpoint, self.salt);
        let Some(root) = &mut self.root else { return (writes, true) };
        let mut sink = Sink { cache, place, checkpoint, salt, pool: &self.pool, writes: &mut writes };
        let whole = sink.settle(root, !last);
        (writes, whole)
    }

    /// How many nodes only the old tree has, so far.
    pub(crate) fn replaced(&self) -> usize {
        self.freed.len()
    }

    /// The new root and the blocks of nodes that only the old tree has. Everything must have been written.
    pub(crate) fn finish(self) -> (Option<NodeRef>, Vec<u64>) {
        let root = self.root.map(|root| match root {
            Child::Clean(at) => at,
            _ => unreachable!("the last writes were taken before the rewrite is finished"),
        });
        (root, self.freed)
    }
}

/// Receives finished nodes: it chooses their blocks, caches them and collects their writes.
struct Sink<'a, P> {
    cache: &'a mut NodeCache,
    place: &'a mut P,
    checkpoint: u64,
    salt: u64,
    pool: &'a BufferPool,
    writes: &'a mut Vec<(u64, Bytes)>,
}

impl<P: FnMut() -> Option<u64>> Sink<'_, P> {
    /// Writes the dirty nodes below `child`. `keep_right` skips the right edge, which the next slice may change. Returns
    /// false if there is no space.
    fn settle(&mut self, child: &mut Child, keep_right: bool) -> bool {
        let clean = match child {
            Child::Clean(_) => return true,
            Child::Leaf(_) if keep_right => return true,
            Child::Leaf(leaf) => self.write(0, rows_in(leaf.entries()).count(), leaf.entries()),
            Child::Inner(level, children) => {
                let last_dirty = children.iter().rposition(|(_, child)| !matches!(child, Child::Clean(_)));
                for (i, (_, child)) in children.iter_mut().enumerate() {
                    // The leaf before the last may be topped up.
                    let edge = Some(i) == last_dirty || (*level == 1 && Some(i + 1) == last_dirty);
                    if !self.settle(child, keep_right && edge) {
                        return false;
                    }
                }
                if keep_right {
                    return true;
                }
                let mut entries = Writer::with_capacity(ENTRY_SPACE);
                for (key, child) in &*children {
                    let Child::Clean(at) = child else { unreachable!("all children were written just now") };
                    put_child(key, *at, &mut entries);
                }
                self.write(*level, children.len(), &entries.bytes)
            }
        };
        clean.is_some_and(|at| {
            *child = Child::Clean(at);
            true
        })
    }

    /// Allocates and queues a node; `None` if no block is free.
    fn write(&mut self, level: u8, count: usize, entries: &[u8]) -> Option<NodeRef> {
        let block = (self.place)()?;
        let page =
            Header { level, count, checkpoint: self.checkpoint, block, salt: self.salt }.seal(entries, self.pool);
        let at = NodeRef { block, crc: crc32c::crc32c(&page) };
        self.cache.insert(at, Node::decode(&page).expect("a node that was just encoded is well formed"));
        self.writes.push((block, page));
        Some(at)
    }
}

fn level_of(child: &Child, cache: &mut NodeCache) -> u8 {
    match child {
        Child::Leaf(_) => 0,
        Child::Inner(level, _) => *level,
        Child::Clean(at) => cache.get(*at).map_or(0, Node::level),
    }
}

fn collect_misses(child: &Child, changes: &[Change<'_>], cache: &mut NodeCache, misses: &mut Vec<Miss>) {
    match child {
        Child::Leaf(_) => {}
        Child::Inner(_, children) => {
            for (i, part) in split_changes(children.len(), |i| &children[i].0, changes) {
                collect_misses(&children[i].1, part, cache, misses);
            }
        }
        Child::Clean(at) => match cache.get(*at) {
            None => misses.push(Miss(*at)),
            Some(node) if node.level() == 0 => {}
            Some(node) => {
                let node = node.clone();
                for (i, part) in split_changes(node.count(), |i| node.key(i), changes) {
                    collect_misses(&Child::Clean(node.child(i)), part, cache, misses);
                }
            }
        },
    }
}

/// Which of `count` children change, in order, with their changes. The first takes everything below the second one's `bound`.
fn split_changes<'b, 'c, 'k>(
    count: usize,
    bound: impl Fn(usize) -> &'b [u8],
    mut rest: &'c [Change<'k>],
) -> SmallVec<[(usize, &'c [Change<'k>]); 8]> {
    let mut parts = SmallVec::new();
    while let Some((first, _)) = rest.first() {
        let (mut i, mut beyond) = (0, count);
        while i + 1 < beyond {
            let middle = i.midpoint(beyond);
            if bound(middle) <= *first { i = middle } else { beyond = middle }
        }
        let end = if beyond < count { rest.partition_point(|(key, _)| *key < bound(beyond)) } else { rest.len() };
        parts.push((i, &rest[..end]));
        rest = &rest[end..];
    }
    parts
}

/// The leaves that replace one with these entries after the changes.
fn change_leaf(entries: &[u8], left: Option<&mut Child>, changes: &[Change<'_>]) -> Few<(Bytes, Child)> {
    let mut leaf = Leaf::merged(entries, changes);
    let last = changes.last().map_or(&[][..], |(key, _)| key);
    if let Some(Child::Leaf(left)) = left {
        left.top_up(&mut leaf, last);
    }
    let bound = |leaf: &Leaf| Some(Bytes::copy_from_slice(rows_in(leaf.entries()).next()?.0));
    leaf.split(last).into_iter().filter_map(|leaf| Some((bound(&leaf)?, Child::Leaf(leaf)))).collect()
}

fn split_inner(level: u8, children: Vec<(Bytes, Child)>) -> Few<(Bytes, Child)> {
    let total: usize = children.iter().map(|(key, _)| child_len(key)).sum();
    if (1..=ENTRY_SPACE).contains(&total) {
        return [(children[0].0.clone(), Child::Inner(level, children))].into();
    }
    let target = total.div_ceil(total.div_ceil(ENTRY_SPACE).max(1));
    let mut out: Vec<Vec<(Bytes, Child)>> = Vec::new();
    let mut used = usize::MAX;
    for child in children {
        let len = child_len(&child.0);
        match out.last_mut() {
            Some(node) if used < target && used + len <= ENTRY_SPACE => node.push(child),
            _ => {
                out.push(vec![child]);
                used = 0;
            }
        }
        used += len;
    }
    out.into_iter().map(|node| (node[0].0.clone(), Child::Inner(level, node))).collect()
}

/// Joins a leaf with the one before it, where both are small.
fn join_small(children: &mut Vec<(Bytes, Child)>, at: usize) {
    if let [(_, Child::Leaf(left)), (_, Child::Leaf(right))] = &mut children[at - 1..=at]
        && left.entries().len() + right.entries().len() <= JOIN_BELOW
    {
        left.join(right);
        children.remove(at);
    }
}
