//! Reads from the backing of a volume that is being restored: the last place to look for a block.
//!
//! A fetch is not among the requests. It can take hours, and OSDs must be able to forget the replies that come after it.

use std::ops::Range;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use cairn_types::BLOCK_SIZE;
use cairn_types::io::{BlockState, ReadData};

use super::{Core, Output};
use crate::op::{BadAnswer, IoError, OpId};

const BLOCK: usize = BLOCK_SIZE as usize;

/// A piece of a read that waits for some of its blocks.
#[derive(Debug)]
pub(super) struct Fetch {
    op: OpId,
    slot: usize,
    /// What the volume has.
    read: ReadData,
    /// The blocks of `read` that are fetched.
    blocks: Range<usize>,
    pub(super) since: Duration,
}

impl Core {
    /// Returns a piece that starts at the volume's byte `base`, unless some of its blocks must be fetched.
    pub(super) fn read_from_backing(
        &mut self,
        now: Duration,
        seq: u64,
        mut read: ReadData,
        base: u64,
    ) -> Option<ReadData> {
        let inside =
            (self.config.backing_size.saturating_sub(base) / BLOCK as u64).min(read.blocks.len() as u64) as usize;
        let is_absent = |state: &BlockState| *state == BlockState::Absent;
        let Some(first) = read.blocks[..inside].iter().position(is_absent) else { return Some(read) };
        let end = read.blocks[..inside].iter().rposition(is_absent).unwrap_or(first) + 1;
        if read.data.is_empty() {
            // A status does not wait for the backing, and reports whatever may come from there as data.
            read.blocks[first..end]
                .iter_mut()
                .filter(|state| is_absent(state))
                .for_each(|state| *state = BlockState::Data { checksum: 0 });
            return Some(read);
        }
        let request = self.requests.remove(seq).expect("looked up before");
        self.fetches.insert(seq, Fetch { op: request.op, slot: request.slot, read, blocks: first..end, since: now });
        let (offset, len) = (base + (first * BLOCK) as u64, ((end - first) * BLOCK) as u64);
        self.outputs.push_back(Output::Fetch { id: seq, offset, len });
        self.issue(now);
        None
    }

    /// Fails the reads that wait for the backing.
    pub fn abandon_fetches(&mut self, now: Duration) {
        while let Some(id) = self.fetches.keys().next().copied() {
            self.handle_fetched(now, id, None);
        }
    }

    /// The answer to an [`Output::Fetch`]. `None`: the backing has lost the range, and the read fails.
    pub fn handle_fetched(&mut self, now: Duration, id: u64, data: Option<Bytes>) {
        let Some(Fetch { op, slot, read, blocks, .. }) = self.fetches.remove(&id) else { return };
        let result = match data {
            None => Err(IoError::Corrupt),
            Some(data) if data.len() != blocks.len() * BLOCK => Err(IoError::BadAnswer(BadAnswer::Shape)),
            Some(data) => {
                let mut merged = BytesMut::from(read.data);
                for (index, block) in blocks.zip(data.chunks(BLOCK)) {
                    if read.blocks[index] == BlockState::Absent {
                        merged[index * BLOCK..][..BLOCK].copy_from_slice(block);
                    }
                }
                Ok(merged.freeze())
            }
        };
        self.end_piece(op, slot, result);
        self.pass_barriers(now);
        self.issue(now);
    }
}
