//! Test payloads that imitate the store's own structures, for the crash tests and the simulation. The OSD does not use them.

use bytes::Bytes;
use cairn_disk::BufferPool;

use super::Store;
use crate::record::{HEADER, Header, MASKED_VERSION, checksum};
use crate::superblock::Superblock;
use crate::tree;

/// Builds blocks that imitate the records, index nodes and superblocks of one store, with its uuid and checksum chain.
#[derive(Clone, Debug)]
pub struct Imitator {
    superblock: Superblock,
    /// The header that the store's next record would have without transactions.
    next: Header,
}

impl Store {
    /// An imitator of this store in its current state.
    #[doc(hidden)]
    #[must_use]
    pub fn imitator(&self) -> Imitator {
        Imitator { superblock: self.superblock.clone(), next: self.header(false, HEADER as u32, 1, 0) }
    }
}

impl Imitator {
    /// Number of kinds of imitation.
    pub const KINDS: u64 = 11;
    /// Bytes at the start of a block that hold the imitation.
    pub const PREFIX: usize = 256;

    /// A block of the given kind (modulo [`Self::KINDS`]). After the prefix it repeats `fill`.
    #[must_use]
    pub fn block(&self, kind: u64, fill: u64) -> Bytes {
        let (next, version) = (self.next.clone(), self.next.version());
        let kind = kind % Self::KINDS;
        let mut block = match kind {
            // The next record: valid, of a newer version, with malformed transactions, with absurd lengths.
            0 => record(&next, version),
            1 => record(&next, MASKED_VERSION + 1),
            2 => record(&Header { transactions: 3, ..next }, version),
            3 => record(&Header { blocks: 0, ..next }, version),
            4 => record(&Header { meta_len: u32::MAX, blocks: u32::MAX, ..next }, version),
            5 => record(&Header { osd_uuid: 0, lsn: 0, ..next }, 9),
            6 => return self.witness(1, fill),
            7 => return self.witness(3, fill),
            8 => return self.witness(1 << 20, fill),
            9 => {
                let root = self.superblock.checkpoint.root.map_or(0, |root| root.block);
                let checkpoint = self.superblock.checkpoint.number + 1;
                tree::Header { level: 0, count: 0, checkpoint, block: root, salt: 0 }
                    .seal(&[], BufferPool::shared())
                    .to_vec()
            }
            _ => Superblock { sequence: self.superblock.sequence + 2, ..self.superblock.clone() }.encode(),
        };
        fill_tail(&mut block, fill);
        if kind == Self::KINDS - 1 {
            let crc = crate::superblock::checksum(&block);
            block[12..16].copy_from_slice(&crc.to_le_bytes());
        }
        block.into()
    }

    /// A record `ahead` places after the next one, which says that all records before it were durable.
    #[must_use]
    pub fn witness(&self, ahead: u64, fill: u64) -> Bytes {
        let lsn = self.next.lsn + ahead;
        let mut block = record(&Header { lsn, durable_lsn: lsn - 1, ..self.next.clone() }, self.next.version());
        fill_tail(&mut block, fill);
        block.into()
    }
}

/// A header block whose checksum covers the header alone, whatever `meta_len` says.
fn record(header: &Header, version: u16) -> Vec<u8> {
    let mut block = Header { meta_len: HEADER as u32, ..header.clone() }.seal(&[], BufferPool::shared()).0.to_vec();
    block[4..6].copy_from_slice(&version.to_le_bytes());
    block[44..48].copy_from_slice(&header.meta_len.to_le_bytes());
    let crc = checksum(&block[..HEADER]);
    block[8..12].copy_from_slice(&crc.to_le_bytes());
    block
}

fn fill_tail(block: &mut [u8], fill: u64) {
    block[Imitator::PREFIX..].copy_from_slice(&fill.to_le_bytes().repeat((4096 - Imitator::PREFIX) / 8));
}
