//! The per-block history of client operations, which is the input of the checkers.

use std::collections::BTreeMap;

use bytes::Bytes;
use cairn_store::Imitator;
use cairn_types::{BLOCK_SIZE, VolumeId};

use crate::bus::Nanos;

/// One client operation on one block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BlockOp {
    /// The write's own value, 0 for zeros; of a read, what it saw.
    pub(crate) value: u64,
    pub(crate) is_write: bool,
    pub(crate) begun: Nanos,
    /// `None`: it never ended, or its session was fenced; it may have happened or not.
    pub(crate) ended: Option<Nanos>,
    /// The end of its session. An unfinished write took effect before this time, or never.
    pub(crate) until: Option<Nanos>,
    /// The operation began after another session had attached the volume exclusively.
    pub(crate) fenced: bool,
}

impl BlockOp {
    /// The latest time at which it can have taken effect. Unknown for unfinished writes of zeros, which are all alike.
    pub(crate) fn over(&self) -> Option<Nanos> {
        self.ended.or(self.until.filter(|_| self.is_write && self.value != 0))
    }
}

/// One block of one volume.
pub(crate) type Block = (VolumeId, u64);

/// All client operations of a run, by block.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    pub(crate) blocks: BTreeMap<Block, Vec<BlockOp>>,
    last_value: u64,
    /// Set in runs whose clients write imitations of an OSD's structures.
    pub(crate) imitator: Option<Imitator>,
}

impl History {
    /// Returns a value that has not been written yet.
    pub(crate) fn fresh_value(&mut self) -> u64 {
        self.last_value += 1;
        self.last_value
    }

    /// The block that a client writes for a value. With an imitator, every second one is an imitation.
    pub(crate) fn payload(&self, value: u64) -> Bytes {
        match &self.imitator {
            Some(imitator) if value.is_multiple_of(2) => imitator.block(value / 2, value),
            _ => block_of(value),
        }
    }

    /// Records the start of an operation, and returns its index.
    pub(crate) fn begin(&mut self, block: Block, value: u64, is_write: bool, now: Nanos, fenced: bool) -> usize {
        let ops = self.blocks.entry(block).or_default();
        ops.push(BlockOp { value, is_write, begun: now, ended: None, until: None, fenced });
        ops.len() - 1
    }

    /// Records that a snapshot taken at `at` has this value.
    pub(crate) fn held(&mut self, block: Block, value: u64, at: Nanos) {
        let ops = self.blocks.entry(block).or_default();
        ops.push(BlockOp { value, is_write: false, begun: at, ended: Some(at), until: None, fenced: false });
    }

    /// Records a block's initial value.
    pub(crate) fn had(&mut self, block: Block, value: u64) {
        let ops = self.blocks.entry(block).or_default();
        ops.push(BlockOp { value, is_write: true, begun: 0, ended: Some(0), until: None, fenced: false });
    }

    /// Records that the operation's session was superseded.
    pub(crate) fn close(&mut self, block: Block, index: usize, now: Nanos) {
        let op = &mut self.blocks.get_mut(&block).expect("it began")[index];
        op.until.get_or_insert(now);
    }

    /// Records the end of an operation, with the `value` that a read returned.
    pub(crate) fn end(&mut self, block: Block, index: usize, value: Option<u64>, now: Nanos) {
        let op = &mut self.blocks.get_mut(&block).expect("it began")[index];
        op.ended = Some(now);
        if let Some(value) = value {
            op.value = value;
        }
    }
}

/// A block full of one value.
pub(crate) fn block_of(value: u64) -> Bytes {
    Bytes::from(value.to_le_bytes().repeat(BLOCK_SIZE as usize / 8))
}

/// The value a block is full of; `None` when it is full of several. An imitation has its value after its prefix.
pub(crate) fn value_of(block: &[u8]) -> Option<u64> {
    let imitates = [b"CWAL", b"CIDX", b"CAIR"].iter().any(|magic| block.starts_with(*magic));
    // A real structure ends in zeros, which no imitation does.
    let block = if imitates && !block.ends_with(&[0; 8]) { &block[Imitator::PREFIX..] } else { block };
    let first = &block[..8];
    let whole = block[8..] == block[..block.len() - 8];
    whole.then(|| u64::from_le_bytes(first.try_into().expect("8 bytes")))
}
