//! Reads and listings. Data comes from planned changes, deferred writes or the disk. Every block's checksum is verified,
//! whatever its source.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use cairn_types::{BLOCK_SIZE, ObjectId, PgId, block_checksum};

use super::pins::RUN;
use super::plan::state_of;
use super::view::{Wait, split};
use super::{Purpose, Store};
use crate::Few;
use crate::io::{IoOp, IoResult};
use crate::key::{Key, Part, RowKey};
use crate::segment::{Block, MAX_SEGMENTS, SEGMENT_BLOCKS};
use crate::transaction::{Output, ReadFailure, ReadReply, Token};
use crate::tree;

/// A read in flight.
#[derive(Debug)]
pub(super) struct ReadRun {
    token: Token,
    object: ObjectId,
    first: u32,
    blocks: Few<Block>,
    data: Few<Option<Bytes>>,
    /// Used instead of `data` if a single disk read returned everything.
    whole: Option<Bytes>,
    left: u32,
    bad: Vec<u32>,
    /// A scrub inspection: the result describes the blocks, and the reads are background work.
    inspection: bool,
}

/// The current state of an object's blocks, with the data that is in memory.
pub(super) struct Seen {
    first: u32,
    pub(super) blocks: Few<Block>,
    data: Few<Option<Bytes>>,
}

impl Seen {
    /// The read that fetches the rest of the bytes.
    pub(super) fn run(self, token: Token, object: ObjectId, inspection: bool) -> ReadRun {
        let Self { first, blocks, data } = self;
        ReadRun { token, object, first, blocks, data, whole: None, left: 0, bad: Vec::new(), inspection }
    }
}

impl Store {
    pub(super) fn start_read(&mut self, token: Token, object: ObjectId, offset: u32, len: u32) -> Result<(), Wait> {
        let seen = self.block_view(object, offset, len)?;
        self.read_from_medium(seen.run(token, object, false));
        Ok(())
    }

    pub(super) fn block_view(&mut self, object: ObjectId, offset: u32, len: u32) -> Result<Seen, Wait> {
        let key = Key::new(object);
        let first = offset / BLOCK_SIZE;
        let count = (len / BLOCK_SIZE).min((MAX_SEGMENTS * SEGMENT_BLOCKS as u32).saturating_sub(first));
        let mut blocks = Few::from_elem(Block::Absent, count as usize);
        let mut data = Few::from_elem(None, count as usize);
        let mut waiting = false;
        for block in first..first + count {
            let (segment, slot) = split(block);
            if slot != 0 && block != first {
                continue;
            }
            let Ok(stored) = self.segment(key, segment) else {
                waiting = true;
                continue;
            };
            let from = (block - first) as usize;
            let len = (SEGMENT_BLOCKS - slot).min(blocks.len() - from);
            blocks[from..from + len].iter_mut().zip(slot..).for_each(|(block, slot)| *block = stored.block(slot));
        }
        if waiting {
            return Err(Wait);
        }
        for delta in self.above.get(&key).into_iter().flat_map(|above| above.deltas()) {
            if delta.remove {
                blocks.fill(Block::Absent);
            }
            let start = delta.changes.partition_point(|change| change.block < first);
            for change in &delta.changes[start..] {
                let Some(slot) = blocks.get_mut((change.block - first) as usize) else { break };
                *slot = change.to;
                data[(change.block - first) as usize].clone_from(&change.data);
            }
        }
        for (slot, data) in blocks.iter().zip(&mut data) {
            match slot.readable_at() {
                None => *data = None,
                Some(at) if data.is_none() => *data = self.deferred.get(at).cloned(),
                Some(_) => {}
            }
        }
        Ok(Seen { first, blocks, data })
    }

    pub(super) fn read_from_medium(&mut self, mut run: ReadRun) {
        let id = self.number().0;
        let missing = |i: usize| run.data[i].is_none().then(|| run.blocks[i].readable_at()).flatten();
        let mut reads: Few<(usize, Range<u64>)> = Few::new();
        for i in 0..run.blocks.len() {
            let Some(at) = missing(i) else { continue };
            match reads.last_mut() {
                Some((first, places))
                    if places.end == at && at - places.start == (i - *first) as u64 && at - places.start < RUN =>
                {
                    places.end += 1;
                }
                _ => reads.push((i, at..at + 1)),
            }
        }
        run.left = reads.len() as u32;
        if run.left == 0 {
            return self.finish_read(run);
        }
        let background = run.inspection;
        self.reads.insert(id, run);
        for (first, blocks) in reads {
            self.issue_read(id, first, blocks, background);
        }
    }

    fn issue_read(&mut self, read: u64, first: usize, blocks: Range<u64>, background: bool) {
        self.pins.pin(&blocks);
        let (offset, len) = (blocks.start * 4096, (blocks.end - blocks.start) as usize * 4096);
        self.issue(IoOp::Read { offset, len }, Purpose::Data { read, first, blocks });
        self.io.back_mut().expect("it was put there").background = background;
    }

    fn read_singly(&mut self, read: u64, first: usize, places: Range<u64>) {
        let Some(run) = self.reads.get_mut(&read) else { return };
        run.left += (places.end - places.start) as u32 - 1;
        let background = run.inspection;
        for (i, at) in places.enumerate() {
            self.issue_read(read, first + i, at..at + 1, background);
        }
    }

    pub(super) fn data_read(&mut self, read: u64, first: usize, places: Range<u64>, result: IoResult) {
        self.pins.unpin(&places);
        let count = (places.end - places.start) as usize;
        if let Err(error @ cairn_disk::Error::PoweredOff) = result {
            // That says nothing about the blocks.
            return self.fail(crate::Error::Disk(error));
        }
        if result.is_err() && count > 1 {
            // One bad block must not hide its neighbours.
            return self.read_singly(read, first, places);
        }
        let Some(run) = self.reads.get_mut(&read) else { return };
        if count == run.blocks.len() {
            run.whole = result.ok();
        } else if let Ok(bytes) = result {
            for i in 0..count {
                run.data[first + i] = Some(bytes.slice(i * 4096..(i + 1) * 4096));
            }
        }
        run.left -= 1;
        if run.left == 0
            && let Some(run) = self.reads.remove(&read)
        {
            self.finish_read(run);
        }
    }

    fn finish_read(&mut self, mut run: ReadRun) {
        for (i, block) in run.blocks.iter().enumerate() {
            let of_whole = run.whole.as_ref().map(|whole| &whole[i * 4096..(i + 1) * 4096]);
            let good = match (block, of_whole.or(run.data[i].as_deref())) {
                (Block::Absent | Block::Zero, _) => true,
                (Block::Data { checksum, .. }, Some(bytes)) => block_checksum(bytes) == *checksum,
                (Block::Lost { .. }, _) | (Block::Data { .. }, None) => false,
            };
            if !good {
                run.bad.push((run.first + i as u32) * BLOCK_SIZE);
            }
        }
        if run.inspection {
            return self.inspected(run.token, run.first, &run.blocks, &run.bad);
        }
        let result = if run.bad.is_empty() {
            let blocks = run.blocks.iter().map(|block| state_of(*block)).collect();
            Ok(ReadReply { data: run.whole.unwrap_or_else(|| self.assemble(&run.data)), blocks })
        } else {
            Err(ReadFailure { object: run.object, offsets: run.bad })
        };
        self.outputs.push_back(Output::Read { token: run.token, result });
    }

    /// Joins the parts into one buffer. Copies only if they come from several sources.
    fn assemble(&self, parts: &[Option<Bytes>]) -> Bytes {
        if let [Some(only)] = parts {
            return only.clone();
        }
        let mut buffer = self.pool.take(parts.len() * 4096);
        for (part, out) in parts.iter().zip(buffer.chunks_mut(4096)) {
            match part {
                Some(part) => out.copy_from_slice(part),
                None => out.fill(0),
            }
        }
        buffer.freeze().slice(..parts.len() * 4096)
    }

    pub(super) fn start_list(
        &mut self,
        token: Token,
        pg: PgId,
        pg_count: u32,
        after: Option<Key>,
        limit: usize,
    ) -> Result<(), Wait> {
        let inside = |key: &Key| key.is_in(pg, pg_count) && Some(*key) != after;
        let mut first = after.unwrap_or(Key::first_of(pg));
        let mut objects = Vec::new();
        // An index page may list objects that were removed since, so keep reading pages until there are enough.
        loop {
            let skip = objects.last().copied();
            let (found, end) = self.listed(first, limit.saturating_add(1), &inside)?;
            objects.extend(found.into_iter().filter(|object| Some(*object) != skip));
            match end {
                Some(end) if objects.len() <= limit => first = end,
                _ => break,
            }
        }
        let done = objects.len() <= limit;
        objects.truncate(limit);
        self.outputs.push_back(Output::Listed { token, objects, done });
        Ok(())
    }

    /// A page of objects from `first` on, and the last key looked at unless the range ended.
    fn listed(
        &mut self,
        first: Key,
        limit: usize,
        inside: &dyn Fn(&Key) -> bool,
    ) -> Result<(Vec<ObjectId>, Option<Key>), Wait> {
        let (mut found, end) = self.stored_objects(first, limit, inside)?;
        for objects in self.dirty.objects_from(first) {
            found.extend(objects.take_while(|(key, _)| *key == first || inside(key)).filter(|(key, _)| inside(key)));
        }
        let planned = self.above.iter().filter(|(key, _)| **key >= first && inside(key));
        found.extend(planned.filter_map(|(key, above)| Some((*key, !above.deltas().last()?.remove))));
        let listed = found.iter().filter(|(key, exists)| **exists && end.is_none_or(|end| **key <= end));
        Ok((listed.map(|(key, _)| key.object()).collect(), end))
    }

    /// Objects of the durable index in key order, and the last key looked at unless the range ended.
    fn stored_objects(
        &mut self,
        first: Key,
        limit: usize,
        inside: &dyn Fn(&Key) -> bool,
    ) -> Result<(BTreeMap<Key, bool>, Option<Key>), Wait> {
        let mut found = BTreeMap::new();
        let mut from = RowKey::Object(first, Part::Info).encode(0);
        loop {
            let rows = tree::rows_from(self.root, &from, &mut self.cache).map_err(|miss| self.missed(miss))?;
            for (key, _) in rows.iter() {
                let Ok((RowKey::Object(key, part), _)) = RowKey::decode(key) else { return Ok((found, None)) };
                if key != first && !inside(&key) {
                    return Ok((found, None));
                }
                if part == Part::Info && inside(&key) {
                    found.insert(key, true);
                    if found.len() >= limit {
                        return Ok((found, Some(key)));
                    }
                }
            }
            match rows.next {
                Some(next) => from = next,
                None => return Ok((found, None)),
            }
        }
    }
}
