//! Fuzz targets for what the store reads from its device: superblock, WAL records, index nodes and index rows.

use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::Bytes;
use cairn_disk::{BufferPool, Disk, SimDisk};
use cairn_fuzz::{Target, Verdict, rejected};
use cairn_types::peer::{EntryOp, LogEntry, LogPoint};
use cairn_types::{
    ConfVersion, Epoch, Generation, ObjectId, PgId, PoolId, RequestId, SessionId, SnapId, Version, VolumeId,
};

use crate::codec::{Reader, Writer};
use crate::key::{Key, Part, RowKey};
use crate::mask::Mask;
use crate::record::{self, BLOCK, HEADER, Image, Origin, Piece, PieceTo, TxnImage};
use crate::segment::{Block, ObjectInfo, Segment};
use crate::superblock::{self, MaskedLog, REGIONS_START, Superblock};
use crate::tree::{self, NODE_SIZE, Node};

const OBJECT: ObjectId = ObjectId { pool: PoolId(1), volume: VolumeId(2), index: 3, snapshot: SnapId::HEAD };
const PG: PgId = PgId { pool: PoolId(1), index: 9 };
const MASK: Mask = Mask { log_id: 0x1122_3344_5566_7788, salt: 5 };
const RING_LEN: usize = 4 * BLOCK;

fn written(write: impl FnOnce(&mut Writer)) -> Vec<u8> {
    let mut w = Writer::default();
    write(&mut w);
    w.bytes
}

/// Inputs leave out the zeros at the end of a block.
fn padded(input: &[u8], len: usize) -> Vec<u8> {
    let mut block = input.to_vec();
    block.resize(len, 0);
    block
}

#[test]
fn superblock() {
    let plain = Superblock { masked_log: None, ..superblock::example() };
    let seeds = [superblock::example(), plain].map(|superblock| superblock.encode()[..320].to_vec());
    let repair = |input: &mut Vec<u8>| {
        input.resize(input.len().max(16), 0);
        let crc = superblock::checksum(&padded(input, BLOCK));
        input[12..16].copy_from_slice(&crc.to_le_bytes());
    };
    Target::new("superblock", seeds).repair(repair).run(|input| {
        let decoded = Superblock::decode(&padded(input, BLOCK)).map_err(rejected)?.ok_or("no superblock")?;
        let shard = decoded.shard();
        assert!(REGIONS_START <= shard.ring_start && shard.ring_start + shard.ring_len <= shard.area_start);
        assert!(shard.area_start + shard.area_len <= decoded.device_len);
        assert!(decoded.checkpoint.ring_pos < shard.ring_len);
        assert_eq!(Superblock::decode(&decoded.encode()), Ok(Some(decoded)));
        Ok(())
    });
}

fn transactions() -> [TxnImage; 2] {
    let version = Version { c: ConfVersion(1), seq: 2 };
    let append = |op: EntryOp, to: PieceTo| {
        let remove = matches!(op, EntryOp::Remove { .. });
        let entry = LogEntry {
            version,
            prev: 3,
            epoch: Epoch(4),
            request: RequestId { session: SessionId(5), seq: 6 },
            acked_through: 5,
            generation: Generation(7),
            snap_context: SnapId(8),
            op,
        };
        let pieces = smallvec::smallvec![Piece { block: 2, count: 1, to }];
        (Arc::new(entry), Image { object: OBJECT, remove, pieces, checksums: Vec::new() })
    };
    let write = EntryOp::Write { object: OBJECT, offset: 8192, checksums: vec![1].into() };
    let entries = smallvec::smallvec![
        append(write, PieceTo::Inline { at: 900, record_block: 1 }),
        append(EntryOp::Zero { object: OBJECT, offset: 8192, len: 4096, unmap: false }, PieceTo::Zero),
        append(EntryOp::Remove { object: OBJECT }, PieceTo::Absent),
    ];
    let pieces = [PieceTo::Placed { at: 905 }, PieceTo::Lost { at: 906 }].map(|to| Piece { block: 4, count: 1, to });
    let others = TxnImage {
        relog: Some(Origin { lsn: 3, index: 1 }),
        rewind: Some(1),
        restart: Some(LogPoint { version, hash: 9 }),
        direct: vec![Image { object: OBJECT, remove: false, pieces: pieces.into_iter().collect(), checksums: vec![7] }],
        trim: Some(0),
        attributes: vec![(Bytes::from_static(b"k"), None), (Bytes::from_static(b"l"), Some(Bytes::from_static(b"v")))],
        dropped: Some((Origin { lsn: 1, index: 0 }, 2)),
        ..TxnImage::default()
    };
    [TxnImage { scope: Some(PG), commit: 1, append: entries, ..TxnImage::default() }, others]
}

/// The input is the first record of a ring, which is scanned as at a start.
fn check_ring(input: &[u8]) -> Verdict {
    let header = record::example_header();
    let mut superblock = superblock::example();
    superblock.identity.osd_uuid = uuid::Uuid::from_u128(header.osd_uuid);
    superblock.shards[0].ring_len = RING_LEN as u64;
    let start = &mut superblock.checkpoint;
    (start.ring_pos, start.next_lsn, start.prev_crc, start.durable_lsn) = (0, header.lsn, header.prev_crc, 0);
    let id = NonZeroU64::new(MASK.log_id).filter(|_| input.get(4) != Some(&1));
    superblock.masked_log = id.map(|id| MaskedLog { id, first_lsn: 1 });
    let disk = SimDisk::sparse(REGIONS_START + RING_LEN as u64, 0);
    let mut ring = BufferPool::shared().take(RING_LEN);
    ring[..RING_LEN].copy_from_slice(&padded(input, RING_LEN));
    disk.write_at(REGIONS_START, &[ring.freeze().slice(..RING_LEN)]).expect("the ring lies on the disk");

    let log = crate::scan::scan(&disk, &superblock).map_err(rejected)?;
    let first = log.records.first().ok_or("no record")?;
    assert!(first.header.blocks as usize * BLOCK <= RING_LEN && log.head < RING_LEN as u64);
    assert_eq!(first.transactions.len(), first.header.transactions as usize);
    for transaction in &first.transactions {
        let encoded = written(|w| transaction.encode(w));
        assert_eq!(TxnImage::decode(&mut Reader::new(&encoded)).as_ref(), Ok(transaction));
    }
    Ok(())
}

#[test]
fn wal_record() {
    let seed = |transaction: &TxnImage, mask| {
        let body = written(|w| transaction.encode(w));
        let header = record::Header { meta_len: (HEADER + body.len()) as u32, mask, ..record::example_header() };
        header.seal(&body, BufferPool::shared()).0[..HEADER + body.len()].to_vec()
    };
    let [entries, others] = transactions();
    let seeds = [seed(&entries, None), seed(&others, None), seed(&entries, Some(MASK))];
    let repair = |input: &mut Vec<u8>| {
        const META_LEN: std::ops::Range<usize> = 44..48;
        input.resize(input.len().clamp(HEADER, RING_LEN), 0);
        let len = input.len() as u32;
        if len.is_multiple_of(2) {
            input[META_LEN].copy_from_slice(&len.to_le_bytes());
        }
        let declared = u32::from_le_bytes(input[META_LEN].try_into().unwrap()) as usize;
        let crc = record::checksum(&padded(input, declared.clamp(HEADER, RING_LEN)));
        input[8..12].copy_from_slice(&crc.to_le_bytes());
    };
    // The scan reads ahead through a buffer of 1 MiB.
    Target::new("wal_record", seeds).repair(repair).memory(4 << 20, 32).short_runs(3000).run(check_ring);
}

fn row_keys() -> [Vec<u8>; 5] {
    let key = Key::new(OBJECT);
    let attribute = RowKey::attribute(Some(PG), Bytes::from_static(b"name"));
    [RowKey::Pg(PG), attribute, RowKey::Log(PG, 7), RowKey::Object(key, Part::Info), RowKey::segment(key, 3)]
        .map(|key| key.encode(0).to_vec())
}

/// The parent holds a node's checksum, so there is nothing to repair.
#[test]
fn index_node() {
    let node = |level, entries: Vec<u8>| {
        let header = tree::Header { level, count: row_keys().len(), checkpoint: 1, block: 2, salt: 3 };
        header.seal(&entries, BufferPool::shared())[..32 + entries.len()].to_vec()
    };
    let rows = written(|w| row_keys().iter().for_each(|key| tree::put_row((&key[..], &b"value"[..]), w)));
    let children = written(|w| {
        for key in row_keys() {
            w.u16(key.len() as u16).raw(&key).u64(900).u32(7);
        }
    });
    Target::new("index_node", [node(0, rows), node(1, children)]).run(|input| {
        let node = Node::decode(&padded(input, NODE_SIZE).into()).map_err(rejected)?;
        let in_order = node.is_in_order();
        for entry in 0..node.count() {
            let key = node.shared_key(entry);
            let found = if node.level() == 0 { node.row_of(&key) } else { node.child_of(&key) };
            assert!(found == entry || !in_order, "entry {entry} is found at {found}");
            if node.level() > 0 {
                node.child(found);
            }
        }
        if node.level() == 0 {
            assert_eq!(tree::rows_in(node.entries_from(0)).count(), node.count());
        }
        Ok(())
    });
}

/// Keys, extent maps and object rows. Every input goes to all three decoders.
#[test]
fn index_row() {
    let (mut full, mut mixed) = (Segment::default(), Segment::default());
    (0..64).for_each(|slot| full.set(slot, Block::Data { at: 500 + slot as u64, checksum: 1 }));
    let blocks = [Block::Zero, Block::Lost { at: 70 }, Block::Data { at: 71, checksum: 2 }, Block::Lost { at: 9 }];
    blocks.into_iter().enumerate().for_each(|(slot, block)| mixed.set(slot, block));
    let values =
        [written(|w| full.encode(w)), written(|w| mixed.encode(w)), written(|w| ObjectInfo::default().encode(w))];
    Target::new("index_row", row_keys().into_iter().chain(values)).short_runs(20_000).run(|input| {
        let key = RowKey::decode(input).map(|(key, chunk)| {
            assert_eq!(RowKey::decode(&key.encode(chunk)), Ok((key, chunk)));
        });
        let info = ObjectInfo::decode(input).map(|info| assert_eq!(written(|w| info.encode(w)), input));
        let segment = Segment::decode(input).map(|segment| {
            // A row has 48 bits for a place. An extent that runs past them lies on no device.
            if segment.blocks().filter_map(Block::at).all(|at| at < 1 << 48) {
                assert_eq!(Segment::decode(&written(|w| segment.encode(w))), Ok(segment));
            }
        });
        key.or(info).or(segment).map_err(rejected)
    });
}
