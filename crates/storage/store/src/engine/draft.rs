//! Drafts: the per-block effect of a transaction's steps, before fresh blocks are allocated. Each step sees the segments as
//! the earlier steps left them. The store itself is not changed, so a transaction that must wait is simply drafted again.

use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::Bytes;
use cairn_types::peer::{EntryOp, LogEntry, Run, RunContent};
use cairn_types::{BLOCK_SIZE, ObjectId};

use super::BlockChange;
use super::view::{replace, split};
use crate::Few;
use crate::key::Key;
use crate::mask::resembles_log_id;
use crate::planted::{Bug, planted};
use crate::record::looks_like_header;
use crate::segment::{Block, SEGMENT_BLOCKS, Segment};

/// Block numbers from here on stand for fresh blocks that are not chosen yet.
pub(super) const PROVISIONAL: u64 = 1 << 60;

/// How the blocks of a write reach the device.
#[derive(Clone, Copy)]
pub(super) enum Route {
    /// Straight to fresh blocks.
    Placed,
    /// Through the ring, except for blocks that look like a record header: those go straight to fresh blocks.
    Inline { log_id: Option<NonZeroU64> },
    /// Through the ring without exception, as release 0.1.0 writes.
    #[cfg(test)]
    AllInline,
}

impl Route {
    fn inlines(self, block: &[u8]) -> bool {
        match self {
            Self::Placed => false,
            Self::Inline { log_id } => {
                !looks_like_header(block) && !log_id.is_some_and(|id| resembles_log_id(block, id))
            }
            #[cfg(test)]
            Self::AllInline => true,
        }
    }
}

/// One object's change before its fresh blocks are chosen.
pub(super) struct Draft {
    pub(super) object: ObjectId,
    pub(super) remove: bool,
    pub(super) changes: Few<BlockChange>,
}

/// Segments, in key order.
#[derive(Default)]
pub(super) struct View(Few<((Key, u16), Arc<Segment>)>);

impl View {
    /// Appends a segment whose key follows all existing ones.
    pub(super) fn push(&mut self, key: Key, segment: u16, blocks: Arc<Segment>) {
        self.0.push(((key, segment), blocks));
    }

    fn segment(&mut self, key: Key, segment: u16) -> &mut Arc<Segment> {
        let found = self.0.binary_search_by_key(&(key, segment), |(of, _)| *of);
        &mut self.0[found.expect("every touched segment was gathered")].1
    }

    fn object(&mut self, key: Key) -> impl Iterator<Item = (u16, &mut Arc<Segment>)> {
        let first = self.0.partition_point(|((of, _), _)| *of < key);
        let own = self.0[first..].iter_mut().take_while(move |((of, _), _)| *of == key);
        own.map(|((_, segment), blocks)| (*segment, blocks))
    }
}

/// Segments as the steps of one transaction see and change them.
#[derive(Default)]
pub(super) struct Scratch {
    pub(super) tip: View,
    pub(super) bottom: View,
    /// Number of new blocks that the steps so far need.
    pub(super) fresh: u64,
    /// Number of previously absent segments that now contain zeros. Each is a new index row.
    pub(super) grown: u64,
}

pub(super) fn draft_entry(entry: &LogEntry, data: &Bytes, route: Route, scratch: &mut Scratch) -> Draft {
    let object = entry.op.object();
    let mut draft = Draft { object, remove: false, changes: Few::new() };
    let Scratch { tip, fresh, grown, .. } = scratch;
    match &entry.op {
        EntryOp::Write { offset, checksums, .. } => {
            draft_data(&mut draft, *offset, data, checksums, route, tip, fresh);
        }
        EntryOp::Zero { offset, len, unmap, .. } => {
            let (to, content) = (if *unmap { Block::Absent } else { Block::Zero }, RunContent::Zero);
            draft_state(&mut draft, &Run { offset: *offset, len: *len, content }, to, tip, grown);
        }
        EntryOp::Remove { .. } => return draft_remove(object, tip),
    }
    draft
}

pub(super) fn draft_data(
    draft: &mut Draft,
    offset: u32,
    data: &Bytes,
    checksums: &[u32],
    route: Route,
    view: &mut View,
    fresh: &mut u64,
) {
    let key = Key::new(draft.object);
    draft.changes.reserve_exact(checksums.len());
    for (i, checksum) in checksums.iter().enumerate() {
        let block = offset / BLOCK_SIZE + i as u32;
        let (segment, slot) = split(block);
        let now = view.segment(key, segment);
        let bytes = data.slice(i * BLOCK_SIZE as usize..(i + 1) * BLOCK_SIZE as usize);
        let inline = route.inlines(&bytes);
        let at = match now.block(slot) {
            Block::Data { at, .. } | Block::Lost { at } if inline || planted(Bug::WriteInPlace) => at,
            _ => {
                *fresh += 1;
                PROVISIONAL + *fresh - 1
            }
        };
        let to = Block::Data { at, checksum: *checksum };
        replace(now, slot, to);
        draft.changes.push(BlockChange { block, to, data: Some(bytes), inline });
    }
}

pub(super) fn draft_state(draft: &mut Draft, run: &Run, to: Block, view: &mut View, grown: &mut u64) {
    let key = Key::new(draft.object);
    let first = run.offset / BLOCK_SIZE;
    for block in first..(run.offset + run.len) / BLOCK_SIZE {
        let (segment, slot) = split(block);
        let now = view.segment(key, segment);
        if to == Block::Zero && (block == first || slot == 0) {
            *grown += u64::from(now.is_absent());
        }
        replace(now, slot, to);
        draft.changes.push(BlockChange { block, to, data: None, inline: false });
    }
}

pub(super) fn draft_remove(object: ObjectId, view: &mut View) -> Draft {
    let key = Key::new(object);
    let mut changes = Few::new();
    for (segment, blocks) in view.object(key) {
        let old = std::mem::take(blocks);
        for slot in (0..SEGMENT_BLOCKS).filter(|slot| old.block(*slot) != Block::Absent) {
            let block = u32::from(segment) * SEGMENT_BLOCKS as u32 + slot as u32;
            changes.push(BlockChange { block, to: Block::Absent, data: None, inline: false });
        }
    }
    Draft { object, remove: true, changes }
}
