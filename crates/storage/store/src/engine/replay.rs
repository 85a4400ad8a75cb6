//! Replay: applies the records after the checkpoint again, in the order in which they were first logged.
//!
//! A bad transaction above the durable mark was never acknowledged. It and all later ones of its PG are dropped, and a new
//! record notes that, because later records will raise the mark. Bad data at or below the mark is corruption: the entry stays
//! and its blocks count as lost.
//!
//! Fresh extents are checked only above the mark, and not where a later applied change may have been copied over them, since
//! that data may be newer. This exception holds only if nothing else above the mark is bad; otherwise none of it was applied.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use cairn_disk::Disk;
use cairn_types::peer::{EntryOp, LogEntry};
use cairn_types::{BLOCK_SIZE, ObjectId, PgId, block_checksum};

use super::view::Wait;
use super::{BlockChange, Delta, LogPosition, Planned, Store};
use crate::Few;
use crate::alloc::UsedMap;
use crate::codec::Malformed;
use crate::error::Error;
use crate::key::Key;
use crate::planted::{Bug, planted};
use crate::record::{Image, Origin, PieceTo, TxnImage};
use crate::scan::{Log, Scanned, read_blocks};
use crate::segment::{Block, MAX_SEGMENTS, SEGMENT_BLOCKS};

/// A transaction of the log and its place in the order of replay.
struct Step<'a> {
    order: Origin,
    relog: bool,
    record: &'a Scanned,
    image: &'a TxnImage,
}

/// The state that replay accumulates.
struct ReplayState<'a> {
    disk: &'a dyn Disk,
    ring_start: u64,
    durable_lsn: u64,
    /// Blocks that an applied change may have overwritten in place, each with the newest such change.
    overlaid: BTreeMap<u64, Origin>,
    /// Nothing above the durable mark is known to be torn, so its changes may have been applied.
    whole: bool,
    /// For each PG, the origin from which all its transactions are dropped.
    dropped: BTreeMap<PgId, Origin>,
    lost: Vec<(ObjectId, u32)>,
}

impl Store {
    /// Replays the log. Gives back the blocks whose bytes are lost.
    pub(super) fn replay(
        &mut self,
        disk: &dyn Disk,
        log: &Log,
        used: &mut UsedMap,
        nodes: &BTreeSet<u64>,
    ) -> Result<Vec<(ObjectId, u32)>, Error> {
        let steps = steps_of(log);
        let mut course = ReplayState {
            disk,
            ring_start: self.superblock.shard().ring_start,
            durable_lsn: log.durable_lsn,
            overlaid: overlaid_by(&steps),
            whole: true,
            dropped: BTreeMap::new(),
            lost: Vec::new(),
        };
        course.whole = course.is_whole(&steps)?;
        for step in &steps {
            self.replay_step(step, &mut course, used, nodes)?;
        }
        let scanned: u64 = log.records.iter().map(|record| u64::from(record.header.blocks) * 4096).sum();
        let ring = &mut self.ring;
        (ring.head, ring.next_lsn, ring.prev_crc) = (log.head, log.next_lsn, log.prev_crc);
        (ring.used, ring.written, ring.durable_lsn) = (scanned, scanned, log.next_lsn - 1);
        ring.applied = LogPosition { lsn: log.next_lsn - 1, pos: log.head, crc: log.prev_crc, written: scanned };
        let dropped = if planted(Bug::ForgetDropped) { BTreeMap::new() } else { course.dropped };
        for (pg, from) in dropped {
            let (id, commit) = (self.number().0, self.pgs.entry(pg).or_default().planned_commit);
            let dropped = Some((from, log.next_lsn - 1));
            self.planned.push_back(Planned { id, scope: Some(pg), commit, dropped, ..Planned::default() });
        }
        self.deferred.begin(self.config.deferred_max);
        Ok(course.lost)
    }

    fn replay_step(
        &mut self,
        step: &Step<'_>,
        course: &mut ReplayState<'_>,
        used: &mut UsedMap,
        nodes: &BTreeSet<u64>,
    ) -> Result<(), Error> {
        let scope = step.image.scope;
        let lsn = step.record.header.lsn;
        if scope.is_some_and(|pg| course.dropped.contains_key(&pg) && lsn > course.durable_lsn) {
            return Ok(());
        }
        let commit = scope.map_or(0, |pg| self.pgs.entry(pg).or_default().planned_commit);
        let mut planned = Planned {
            id: self.number().0,
            scope,
            rewind: step.image.rewind,
            commit: step.image.commit.max(commit),
            restart: step.image.restart,
            trim: step.image.trim,
            attributes: step.image.attributes.clone(),
            ..Planned::default()
        };
        if step.relog {
            planned.commit = commit;
        }
        let mut lost = Vec::new();
        for (entry, image) in &step.image.append {
            if step.relog && entry.version.seq <= commit {
                continue;
            }
            let delta = course.load(step, image, Some(entry), &mut lost)?;
            planned.append.push((Arc::clone(entry), Arc::new(delta)));
        }
        for image in &step.image.direct {
            planned.direct.push(Arc::new(course.load(step, image, None, &mut lost)?));
        }
        if !lost.is_empty() {
            if let Some(pg) = scope.filter(|_| lsn > course.durable_lsn) {
                course.dropped.insert(pg, step.order);
                return Ok(());
            }
            course.lost.append(&mut lost);
        }
        let deltas = planned.append.iter().map(|(_, delta)| delta).chain(&planned.direct);
        for at in deltas.flat_map(|delta| &delta.changes).filter_map(|change| change.to.at()) {
            if !used.mark(at) && !used.is_used(at) {
                return Err(Error::CorruptExtent { block: at });
            }
            // Freed and reused within one replay: the superblock that released the block is corrupt. The same can happen to
            // an index node, but that is still needed.
            if nodes.contains(&at) {
                return Err(Error::StaleSuperblock { block: at });
            }
            self.quarantine.remove(&at);
        }
        if let Some(pg) = scope {
            self.check_follows(pg, &planned, lsn)?;
            self.enter(pg, &mut planned);
            self.stamp(&planned, step.order);
        }
        self.apply_now(course.disk, &planned)
    }

    /// Checks that a record's entries continue the log. This program never writes any that do not.
    fn check_follows(&mut self, pg: PgId, planned: &Planned, lsn: u64) -> Result<(), Error> {
        let state = self.pgs.entry(pg).or_default();
        let end = planned.rewind.map_or(state.planned_end, |to| to.min(state.planned_end));
        let end = planned.restart.map_or(end, |point| point.seq());
        let expected = planned.append.iter().zip(end + 1..);
        for ((entry, _), seq) in expected {
            if entry.version.seq != seq {
                let malformed = Malformed::Value { field: "position of an entry", value: entry.version.seq };
                return Err(Error::Malformed { place: format!("record {lsn}"), malformed });
            }
        }
        Ok(())
    }

    /// Applies a transaction, reading missing index nodes synchronously.
    fn apply_now(&mut self, disk: &dyn Disk, planned: &Planned) -> Result<(), Error> {
        while let Err(Wait) = self.try_apply(planned) {
            while let Some(io) = self.io.pop_front() {
                let result = io.op.perform(disk, &self.pool);
                self.handle_io(io.id, result);
            }
            if let Some(error) = &self.failed {
                return Err(error.clone());
            }
        }
        self.failed.clone().map_or(Ok(()), Err)
    }
}

/// The transactions in the order of their first logging, without those that a record declared dropped and without
/// copies whose first record is still there.
fn steps_of(log: &Log) -> Vec<Step<'_>> {
    let mut steps = Vec::new();
    let mut dropped: Vec<(PgId, Origin, u64)> = Vec::new();
    for record in &log.records {
        for (index, image) in record.transactions.iter().enumerate() {
            let own = Origin { lsn: record.header.lsn, index: index as u32 };
            steps.push(Step { order: image.relog.unwrap_or(own), relog: image.relog.is_some(), record, image });
            if let (Some(pg), Some((from, through))) = (image.scope, image.dropped) {
                dropped.push((pg, from, through));
            }
        }
    }
    steps.retain(|step| {
        let covers = |(pg, from, through): &(PgId, Origin, u64)| {
            step.image.scope == Some(*pg) && step.order >= *from && step.record.header.lsn <= *through
        };
        !dropped.iter().any(covers)
    });
    steps.sort_by_key(|step| (step.order, step.relog, step.record.header.lsn));
    let mut seen = BTreeSet::new();
    steps.retain(|step| seen.insert(step.order));
    steps
}

/// The target blocks of inline data, for direct changes and for entries that a commit point covers.
fn overlaid_by(steps: &[Step<'_>]) -> BTreeMap<u64, Origin> {
    let mut overlaid = BTreeMap::new();
    let mut pending: BTreeMap<PgId, BTreeMap<u64, (Origin, &Image)>> = BTreeMap::new();
    let mut overlay = |order: Origin, image: &Image| {
        for piece in &image.pieces {
            if let PieceTo::Inline { at, .. } = piece.to {
                overlaid.extend((at..at + u64::from(piece.count)).map(|at| (at, order)));
            }
        }
    };
    for step in steps {
        if let Some(pg) = step.image.scope {
            let pending = pending.entry(pg).or_default();
            if let Some(to) = step.image.rewind {
                pending.split_off(&(to + 1));
            }
            if !step.relog {
                let rest = pending.split_off(&(step.image.commit + 1));
                let committed = std::mem::replace(pending, rest);
                committed.into_values().for_each(|(order, image)| overlay(order, image));
            }
            if step.image.restart.is_some() {
                pending.clear();
            }
            for (entry, image) in &step.image.append {
                pending.insert(entry.version.seq, (step.order, image));
            }
        }
        step.image.direct.iter().for_each(|image| overlay(step.order, image));
    }
    overlaid
}

impl ReplayState<'_> {
    /// Whether everything above the durable mark is intact, except for blocks that may hold newer data.
    fn is_whole(&self, steps: &[Step<'_>]) -> Result<bool, Error> {
        for step in steps.iter().filter(|step| step.record.header.lsn > self.durable_lsn) {
            let mut lost = Vec::new();
            for (entry, image) in &step.image.append {
                self.load(step, image, Some(entry), &mut lost)?;
            }
            for image in &step.image.direct {
                self.load(step, image, None, &mut lost)?;
            }
            if !lost.is_empty() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Loads a change with its data, and reports its bad blocks.
    fn load(
        &self,
        step: &Step<'_>,
        image: &Image,
        entry: Option<&LogEntry>,
        lost: &mut Vec<(ObjectId, u32)>,
    ) -> Result<Delta, Error> {
        let lsn = step.record.header.lsn;
        let malformed = |field| {
            let malformed = Malformed::Value { field, value: lsn };
            Error::Malformed { place: format!("record {lsn}"), malformed }
        };
        let mut changes = Few::new();
        let mut checksums = image.checksums.iter().copied();
        for piece in &image.pieces {
            if piece.block.saturating_add(piece.count) > MAX_SEGMENTS * SEGMENT_BLOCKS as u32 {
                return Err(malformed("block range"));
            }
            let data = self.bytes_of(step, piece.to, piece.count)?;
            for i in 0..piece.count {
                let block = piece.block + i;
                let (at, inline) = match piece.to {
                    PieceTo::Inline { at, .. } => (at + u64::from(i), true),
                    PieceTo::Placed { at } => (at + u64::from(i), false),
                    PieceTo::Absent => {
                        changes.push(BlockChange { block, to: Block::Absent, data: None, inline: false });
                        continue;
                    }
                    PieceTo::Zero => {
                        changes.push(BlockChange { block, to: Block::Zero, data: None, inline: false });
                        continue;
                    }
                    PieceTo::Lost { at } => {
                        let to = Block::Lost { at: at + u64::from(i) };
                        changes.push(BlockChange { block, to, data: None, inline: false });
                        continue;
                    }
                };
                let checksum = match entry {
                    Some(entry) => checksum_in(entry, block),
                    None => checksums.next(),
                };
                let checksum = checksum.ok_or_else(|| malformed("checksums"))?;
                let bytes = data.as_ref().map(|data| data.slice(i as usize * 4096..(i as usize + 1) * 4096));
                // Equal counts too: placed blocks are fresh, so an overlay in the same transaction is a later entry.
                let newer = !planted(Bug::DropOverlaid)
                    && self.whole
                    && self.overlaid.get(&at).is_some_and(|order| *order >= step.order);
                let checked = inline || (lsn > self.durable_lsn && !newer && !planted(Bug::TrustUnflushed));
                let good = bytes.as_ref().is_some_and(|bytes| block_checksum(bytes) == checksum);
                if checked && !good {
                    lost.push((image.object, block * BLOCK_SIZE));
                    changes.push(BlockChange { block, to: Block::Lost { at }, data: None, inline: false });
                } else {
                    let data = bytes.filter(|_| good);
                    changes.push(BlockChange { block, to: Block::Data { at, checksum }, data, inline });
                }
            }
        }
        if changes.windows(2).any(|pair| pair[0].block >= pair[1].block) {
            return Err(malformed("order of blocks"));
        }
        Ok(Delta { key: Key::new(image.object), remove: image.remove, changes })
    }

    /// The data of a piece, from the record or from its extent; `None` if the disk is not read for it.
    fn bytes_of(&self, step: &Step<'_>, to: PieceTo, count: u32) -> Result<Option<Bytes>, Error> {
        let header = &step.record.header;
        let offset = match to {
            PieceTo::Absent | PieceTo::Zero | PieceTo::Lost { .. } => return Ok(None),
            // Durable extents are verified when a client reads them. There may be too many to check here.
            PieceTo::Placed { .. } if header.lsn <= self.durable_lsn => return Ok(None),
            PieceTo::Placed { at } => at * 4096,
            PieceTo::Inline { record_block, .. } => {
                let block = header.meta_blocks() + u64::from(record_block);
                if block + u64::from(count) > u64::from(header.blocks) {
                    let malformed = Malformed::Value { field: "record block", value: block };
                    return Err(Error::Malformed { place: format!("record {}", header.lsn), malformed });
                }
                self.ring_start + step.record.pos + block * 4096
            }
        };
        let mut buffer = cairn_disk::AlignedBuf::zeroed(count as usize * 4096);
        read_blocks(self.disk, offset, &mut buffer)?;
        Ok(Some(buffer.freeze()))
    }
}

fn checksum_in(entry: &LogEntry, block: u32) -> Option<u32> {
    match &entry.op {
        EntryOp::Write { offset, checksums, .. } => {
            let i = block.checked_sub(*offset / BLOCK_SIZE)?;
            checksums.get(i as usize).copied()
        }
        EntryOp::Zero { .. } | EntryOp::Remove { .. } => None,
    }
}
