//! Group commit: everything that was planned while the previous flush ran becomes one record, one write and one
//! flush. The flush is asked for when all writes of the group have completed, those to fresh extents too.
//! A record that carries all its data is one FUA write instead.

use std::collections::VecDeque;
use std::sync::Arc;

use super::apply::Durable;
use super::{Delta, LogPosition, Pending, Planned, Purpose, Store, Waiter};
use crate::Few;
use crate::codec::Writer;
use crate::io::{IoOp, Pieces};
use crate::planted::{Bug, planted as is_planted};
use crate::record::{HEADER, Header, Image, Origin, Piece, PieceTo, TxnImage, looks_like_header};
use crate::segment::Block;
use crate::transaction::Output;

/// Distinct positions in a block to which empty transactions (22 bytes each) can move a transaction. Each occurrence of
/// the record magic in the transaction rules out at most one.
const SHIFTS: usize = 2048;

/// The record in flight.
#[derive(Debug)]
pub(super) struct Group {
    writes: u32,
    syncing: bool,
    lsn: u64,
    position: LogPosition,
    transactions: VecDeque<Planned>,
}

/// A record before it has a position in the ring.
struct Draft {
    meta: Writer,
    data: Pieces,
    transactions: VecDeque<Planned>,
}

impl Draft {
    fn bytes(&self) -> u64 {
        ((HEADER + self.meta.bytes.len()).next_multiple_of(4096) + self.data.len() * 4096) as u64
    }

    /// Keeps the transaction that was encoded from `start` on from beginning a block with the record magic. It lists
    /// checksums, which a guest can choose. Empty transactions before it move it off the block boundary.
    fn shift_lookalikes(&mut self, start: usize) {
        let encoded = &self.meta.bytes[start..];
        let is_clean = |shift: usize| {
            let at = HEADER + start + shift;
            let mut boundaries = (at.next_multiple_of(4096) - at..encoded.len()).step_by(4096);
            !boundaries.any(|boundary| looks_like_header(&encoded[boundary..]))
        };
        if is_clean(0) {
            return;
        }
        let mut empty = Writer::default();
        TxnImage::default().encode(&mut empty);
        let count = (1..SHIFTS).find(|count| is_clean(count * empty.bytes.len())).unwrap_or(0);
        self.meta.bytes.splice(start..start, empty.bytes.repeat(count));
        self.transactions.extend(std::iter::repeat_with(Planned::default).take(count));
    }
}

impl Store {
    pub(super) fn build_group(&mut self) {
        if self.group.is_some() || self.log_is_paused() || (self.planned.is_empty() && self.relogs.is_empty()) {
            return;
        }
        let (relogging, record_max) = (!self.relogs.is_empty(), self.record_max());
        self.scratch.clear();
        let mut draft = Draft {
            meta: std::mem::take(&mut self.scratch),
            data: Pieces::with_capacity(self.planned.len() + 1),
            transactions: std::mem::take(&mut self.spare),
        };
        while draft.bytes() < record_max {
            let queue = if relogging { &mut self.relogs } else { &mut self.planned };
            let Some(planned) = queue.front() else { break };
            let size = planned.inline_bytes() + 8192;
            if !draft.transactions.is_empty() && draft.bytes() + size > 2 * record_max {
                break;
            }
            let Some(planned) = queue.pop_front() else { break };
            // The record's first data block follows header and transactions, whose length is known only at the
            // end: block numbers in pieces count from the first data block.
            let start = draft.meta.bytes.len();
            image_of(&planned, &mut draft.data).encode(&mut draft.meta);
            if self.superblock.masked_log.is_none() {
                draft.shift_lookalikes(start);
            }
            draft.transactions.push_back(planned);
        }
        let reserve = if relogging { 0 } else { self.ring.len / 4 };
        if !self.has_ring_space(draft.bytes(), reserve) {
            self.checkpoint_wanted = true;
            let queue = if relogging { &mut self.relogs } else { &mut self.planned };
            // The empty transactions of `shift_lookalikes` have no id and were never in the queue.
            draft.transactions.retain(|planned| planned.id != 0);
            while let Some(planned) = draft.transactions.pop_back() {
                queue.push_front(planned);
            }
            return;
        }
        if !relogging {
            let queued = draft.transactions.iter().filter(|planned| planned.id != 0);
            let planned = queued.map(|planned| planned.inline_bytes() + 4096);
            self.planned_bytes = self.planned_bytes.saturating_sub(planned.sum());
        }
        self.write_group(draft);
        if self.planned_bytes < record_max {
            self.plan_ready();
        }
    }

    /// Whether a record fits, with the filler that may have to go before it.
    fn has_ring_space(&self, bytes: u64, reserve: u64) -> bool {
        let tail = self.ring.len - self.ring.head;
        let filler = if bytes > tail { tail } else { 0 };
        self.ring.used + filler + bytes + reserve + 4096 <= self.ring.len
    }

    fn write_group(&mut self, draft: Draft) {
        let bytes = draft.bytes();
        let mut writes = 1;
        let tail = self.ring.len - self.ring.head;
        if bytes > tail {
            let header = self.header(true, HEADER as u32, (tail / 4096) as u32, 0);
            self.write_record(&header, &[], Pieces::new(), false);
            writes += 1;
        }
        let alone = writes == 1 && !self.syncing && self.want_sync.is_empty();
        let careless =
            is_planted(Bug::FlushBeforeWrites) || (is_planted(Bug::FuaAfterWrites) && self.placed.is_empty());
        let whole = careless || !draft.transactions.iter().any(Planned::places_data);
        // The blocks that it refers to must not turn back into holes after a power cut.
        let backed = self.synced_through == self.written_through && !self.prewrite.unsynced_holes;
        let fua = alone && whole && backed && !is_planted(Bug::AckUnflushed);
        self.syncing |= fua;
        let meta_len = (HEADER + draft.meta.bytes.len()) as u32;
        let header = self.header(false, meta_len, (bytes / 4096) as u32, draft.transactions.len() as u32);
        self.write_record(&header, &draft.meta.bytes, draft.data, fua);
        for (index, planned) in draft.transactions.iter().enumerate() {
            self.stamp(planned, Origin { lsn: header.lsn, index: index as u32 });
        }
        let position =
            LogPosition { lsn: header.lsn, pos: self.ring.head, crc: self.ring.prev_crc, written: self.ring.written };
        let transactions = draft.transactions;
        self.scratch = draft.meta;
        self.group = Some(Group { writes, syncing: false, lsn: header.lsn, position, transactions });
    }

    pub(super) fn header(&self, filler: bool, meta_len: u32, blocks: u32, transactions: u32) -> Header {
        let identity = &self.superblock.identity;
        Header {
            filler,
            osd_uuid: identity.osd_uuid.as_u128(),
            lsn: self.ring.next_lsn,
            prev_crc: self.ring.prev_crc,
            meta_len,
            blocks,
            mount: self.superblock.mount,
            incarnation: identity.incarnation.0,
            durable_lsn: self.ring.durable_lsn,
            transactions,
            mask: self.next_mask(),
        }
    }

    fn write_record(&mut self, header: &Header, meta: &[u8], mut pieces: Pieces, fua: bool) {
        let (head, crc) = header.seal(meta, &self.pool);
        pieces.insert(0, head);
        let offset = self.superblock.shard().ring_start + self.ring.head;
        self.issue(IoOp::Write { offset, pieces, fua }, Purpose::Record { synced: fua });
        let bytes = u64::from(header.blocks) * 4096;
        self.ring.used += bytes;
        self.ring.written += bytes;
        self.ring.head = (self.ring.head + bytes) % self.ring.len;
        self.ring.next_lsn += 1;
        self.ring.prev_crc = crc;
    }

    /// Remembers where the entries were first logged.
    pub(super) fn stamp(&mut self, planned: &Planned, origin: Origin) {
        if let (Some(id), None) = (planned.scope, planned.relog) {
            if is_planted(Bug::CopyBeforeCommit) {
                self.copy_too_early(planned);
            }
            let pg = self.pgs.entry(id).or_default();
            for (entry, delta) in &planned.append {
                let pending = Pending { entry: Arc::clone(entry), delta: Arc::clone(delta) };
                pg.unapplied.insert((entry.version.seq, origin), pending);
            }
        }
    }

    /// Used only by an injected bug.
    fn copy_too_early(&mut self, planned: &Planned) {
        for change in planned.append.iter().flat_map(|(_, delta)| &delta.changes).filter(|change| change.inline) {
            if let (Some(at), Some(data)) = (change.to.at(), &change.data) {
                self.deferred.put(at, data.clone(), self.epoch);
            }
        }
    }

    pub(super) fn record_written(&mut self, synced: bool) {
        if synced {
            self.syncing = false;
            return self.group_durable();
        }
        if let Some(group) = &mut self.group {
            group.writes -= 1;
        }
        self.sync_group_if_written();
    }

    pub(super) fn placed_written(&mut self, planned: u64) {
        if let Some(left) = self.placed.get_mut(&planned) {
            *left -= 1;
            if *left == 0 {
                self.placed.remove(&planned);
            }
        }
        self.sync_group_if_written();
    }

    fn sync_group_if_written(&mut self) {
        let placed = &self.placed;
        let Some(group) = self.group.as_mut().filter(|group| group.writes == 0 && !group.syncing) else { return };
        let placed = |planned: &Planned| placed.contains_key(&planned.id) && !is_planted(Bug::FlushBeforeWrites);
        if !group.transactions.iter().any(placed) {
            group.syncing = true;
            if is_planted(Bug::AckUnflushed) {
                let tokens = group.transactions.iter_mut().filter_map(|planned| planned.token.take());
                self.outputs.extend(tokens.map(|token| Output::Persisted { token }));
            }
            self.want_sync.push(Waiter::Group);
        }
    }

    pub(super) fn group_durable(&mut self) {
        let Some(group) = self.group.take() else { return };
        self.ring.durable_lsn = group.lsn;
        for token in group.transactions.iter().filter_map(|planned| planned.token) {
            self.outputs.push_back(Output::Persisted { token });
        }
        self.apply.push_back(Durable { position: group.position, transactions: group.transactions });
    }
}

/// The transaction as the record has it; its inline bytes go to the end of `data`.
fn image_of(planned: &Planned, data: &mut Pieces) -> TxnImage {
    let append = planned.append.iter().map(|(entry, delta)| (Arc::clone(entry), delta_image(delta, data))).collect();
    let direct = |delta: &Arc<Delta>| Image { checksums: checksums_of(delta), ..delta_image(delta, data) };
    TxnImage {
        scope: planned.scope,
        relog: planned.relog,
        rewind: planned.rewind,
        commit: planned.commit,
        restart: planned.restart,
        append,
        direct: planned.direct.iter().map(direct).collect(),
        trim: planned.trim,
        attributes: planned.attributes.clone(),
        dropped: planned.dropped,
    }
}

fn checksums_of(delta: &Delta) -> Vec<u32> {
    let checksum = |to| if let Block::Data { checksum, .. } = to { Some(checksum) } else { None };
    delta.changes.iter().filter_map(|change| checksum(change.to)).collect()
}

fn delta_image(delta: &Delta, data: &mut Pieces) -> Image {
    let mut image =
        Image { object: delta.key.object(), remove: delta.remove, pieces: Few::new(), checksums: Vec::new() };
    for change in &delta.changes {
        let record_block = data.len() as u32;
        let to = match (change.to, change.inline, &change.data) {
            (Block::Absent, ..) => PieceTo::Absent,
            (Block::Zero, ..) => PieceTo::Zero,
            (Block::Lost { at }, ..) => PieceTo::Lost { at },
            (Block::Data { at, .. }, true, Some(bytes)) => {
                data.push(bytes.clone());
                PieceTo::Inline { at, record_block }
            }
            (Block::Data { at, .. }, ..) => PieceTo::Placed { at },
        };
        match image.pieces.last_mut() {
            Some(last) if continues(last, change.block, to) => last.count += 1,
            _ => image.pieces.push(Piece { block: change.block, count: 1, to }),
        }
    }
    image
}

fn continues(last: &Piece, block: u32, to: PieceTo) -> bool {
    let n = u64::from(last.count);
    let same = match (last.to, to) {
        (PieceTo::Inline { at, record_block }, PieceTo::Inline { at: next, record_block: next_block }) => {
            at + n == next && record_block + last.count == next_block
        }
        (PieceTo::Placed { at }, PieceTo::Placed { at: next }) | (PieceTo::Lost { at }, PieceTo::Lost { at: next }) => {
            at + n == next
        }
        (a, b) => a == b,
    };
    same && last.block + last.count == block
}
