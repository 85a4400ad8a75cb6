//! Inspection for a scrub: the index's state of an object's blocks and, optionally, whether their data matches it. A bad
//! block is part of the result, not an error. These reads have the lowest priority.

use cairn_types::scrub::BlockCopy;
use cairn_types::{BLOCK_SIZE, ObjectId, PgId};

use super::view::Wait;
use super::{Item, Store};
use crate::segment::Block;
use crate::transaction::{Output, Token};

impl Store {
    /// Describes whole blocks, including everything submitted before, committed or not. With `deep` their data is read too.
    /// The result is [`Output::Inspected`].
    pub fn inspect(&mut self, pg: PgId, object: ObjectId, offset: u32, len: u32, deep: bool) -> Token {
        let token = self.number().1;
        self.pgs.entry(pg).or_default().queue.push_back(Item::Inspect { token, object, offset, len, deep });
        self.runnable.insert(pg);
        token
    }

    pub(super) fn start_inspection(
        &mut self,
        token: Token,
        object: ObjectId,
        offset: u32,
        len: u32,
        deep: bool,
    ) -> Result<(), Wait> {
        let seen = self.block_view(object, offset, len)?;
        if deep {
            self.read_from_medium(seen.run(token, object, true));
        } else {
            self.inspected(token, offset / BLOCK_SIZE, &seen.blocks, &[]);
        }
        Ok(())
    }

    /// `bad`: byte offsets within the object, rising.
    pub(super) fn inspected(&mut self, token: Token, first: u32, blocks: &[Block], bad: &[u32]) {
        let copy = |(i, block): (usize, &Block)| match *block {
            Block::Absent => BlockCopy::Absent,
            Block::Zero => BlockCopy::Zero,
            Block::Lost { .. } => BlockCopy::Lost,
            Block::Data { checksum, .. } if bad.binary_search(&((first + i as u32) * BLOCK_SIZE)).is_ok() => {
                BlockCopy::Rotten { checksum }
            }
            Block::Data { checksum, .. } => BlockCopy::Data { checksum },
        };
        let blocks = blocks.iter().enumerate().map(copy).collect();
        self.outputs.push_back(Output::Inspected { token, blocks });
    }
}
