//! Scans the log: follows the chain of valid records from the checkpoint, and decides whether it ends in a torn tail or in
//! corruption. Both replay and the offline check start here.
//!
//! A ring written by release 0.1.0 can hold volume data that looks like a record. So a block counts as a record only
//! if its position supports that too: it continues the chain, or it passes the tests of [`find_witness`].
//! From the conversion on it also needs the log id, which such data cannot have.

use std::collections::BTreeSet;

use cairn_disk::Disk;
use cairn_types::block_checksum;
use cairn_types::peer::EntryOp;

use crate::codec::{Malformed, Reader};
use crate::error::Error;
use crate::planted::{Bug, planted};
use crate::record::{HEADER, Header, PieceTo, TxnImage, Unchecked, checksum};
use crate::superblock::{MaskedLog, Superblock};

/// One valid record.
#[derive(Debug)]
pub(crate) struct Scanned {
    pub(crate) header: Header,
    /// Bytes from the ring's start.
    pub(crate) pos: u64,
    pub(crate) transactions: Vec<TxnImage>,
}

/// The log as it was found.
#[derive(Debug)]
pub(crate) struct Log {
    pub(crate) records: Vec<Scanned>,
    /// Where the next record goes.
    pub(crate) head: u64,
    pub(crate) next_lsn: u64,
    pub(crate) prev_crc: u32,
    /// The highest lsn that any record, or the superblock, says was durable.
    pub(crate) durable_lsn: u64,
}

/// Reads the chain.
///
/// # Errors
/// If the disk fails, a record of an unknown version continues the chain, or a later record proves that a missing one was
/// durable.
pub(crate) fn scan(disk: &dyn Disk, superblock: &Superblock) -> Result<Log, Error> {
    let start = superblock.checkpoint;
    let ring_len = superblock.shard().ring_len;
    let mut log = Log {
        records: Vec::new(),
        head: start.ring_pos,
        next_lsn: start.next_lsn,
        prev_crc: start.prev_crc,
        durable_lsn: start.durable_lsn,
    };
    let mut mount = 0;
    let mut scanned = 0;
    while scanned < ring_len {
        let Some((header, crc, meta)) = next_record(disk, superblock, &log)? else { break };
        let bytes = u64::from(header.blocks) * 4096;
        if header.mount < mount || scanned + bytes > ring_len {
            break;
        }
        let transactions = decode_transactions(&header, &meta)?;
        (mount, log.prev_crc, log.next_lsn) = (header.mount, crc, header.lsn + 1);
        log.durable_lsn = log.durable_lsn.max(header.durable_lsn);
        log.records.push(Scanned { header, pos: log.head, transactions });
        log.head = (log.head + bytes) % ring_len;
        scanned += bytes;
    }
    if !planted(Bug::CutAtRot) {
        check_end(disk, superblock, &log, ring_len - scanned)?;
    }
    Ok(log)
}

/// The record that continues the chain, if its header and transactions are whole. Version and lengths mean nothing in
/// a block that does not continue the chain, so that is checked first.
fn next_record(disk: &dyn Disk, superblock: &Superblock, log: &Log) -> Result<Option<(Header, u32, Vec<u8>)>, Error> {
    let (shard, pos) = (superblock.shard(), log.head);
    let mut block = vec![0; 4096];
    read_blocks(disk, shard.ring_start + pos, &mut block)?;
    let uuid = superblock.identity.osd_uuid.as_u128();
    let Ok(Some(Unchecked { header, crc, .. })) = Header::parse(&block, uuid) else { return Ok(None) };
    if header.lsn != log.next_lsn || header.prev_crc != log.prev_crc {
        return Ok(None);
    }
    let masked = superblock.masked_log.filter(|masked| header.lsn >= masked.first_lsn);
    if masked.is_some_and(|masked| !has_log_id(&header, masked)) {
        return Ok(None);
    }
    let Some(meta) = read_meta(disk, superblock, pos, &header, crc)? else { return Ok(None) };
    let refuse = |malformed| Error::Malformed { place: format!("the record at ring offset {pos}"), malformed };
    let decoded = Header::decode(&meta, uuid).map_err(refuse)?;
    if header.mask.is_some() && masked.is_none() {
        let field = "version of a record that precedes the log's conversion";
        return Err(refuse(Malformed::Value { field, value: header.version().into() }));
    }
    Ok(decoded.filter(|_| fits(superblock, pos, header.blocks.into())).map(|(header, crc)| (header, crc, meta)))
}

fn has_log_id(header: &Header, masked: MaskedLog) -> bool {
    header.mask.is_some_and(|mask| mask.log_id == masked.id.get())
}

/// Whether so many blocks from `pos` on lie inside the ring.
fn fits(superblock: &Superblock, pos: u64, blocks: u64) -> bool {
    blocks * 4096 <= superblock.shard().ring_len - pos
}

/// Header and transactions of the record at `pos`, if they match the checksum.
fn read_meta(
    disk: &dyn Disk,
    superblock: &Superblock,
    pos: u64,
    header: &Header,
    crc: u32,
) -> Result<Option<Vec<u8>>, Error> {
    if !fits(superblock, pos, header.meta_blocks()) {
        return Ok(None);
    }
    let mut meta = vec![0; header.meta_blocks() as usize * 4096];
    read_blocks(disk, superblock.shard().ring_start + pos, &mut meta)?;
    meta.truncate(header.meta_len as usize);
    Ok((checksum(&meta) == crc).then_some(meta))
}

/// Reads checksummed blocks. An unreadable block is returned as zeros, so that it fails its checksum without hiding its
/// neighbours. A powered-off disk is still an error.
pub(crate) fn read_blocks(disk: &dyn Disk, offset: u64, bytes: &mut [u8]) -> Result<(), Error> {
    match disk.read_at(offset, bytes) {
        Err(cairn_disk::Error::Io { .. }) if bytes.len() > 4096 => {
            let mut blocks = bytes.chunks_mut(4096).zip((offset..).step_by(4096));
            blocks.try_for_each(|(block, at)| read_blocks(disk, at, block))
        }
        Err(cairn_disk::Error::Io { .. }) => {
            bytes.fill(0);
            Ok(())
        }
        result => result.map_err(Error::Disk),
    }
}

fn decode_transactions(header: &Header, meta: &[u8]) -> Result<Vec<TxnImage>, Error> {
    let mut plain = meta[HEADER..].to_vec();
    if let Some(mask) = header.mask {
        mask.apply(&mut plain);
    }
    let mut r = Reader::new(&plain);
    let decode = |r: &mut Reader<'_>| -> Result<Vec<TxnImage>, Malformed> {
        (0..header.transactions).map(|_| TxnImage::decode(r)).collect()
    };
    let transactions = decode(&mut r).and_then(|transactions| r.finish().map(|()| transactions));
    transactions.map_err(|malformed| Error::Malformed { place: format!("record {}", header.lsn), malformed })
}

/// Decides whether the chain ended at a torn tail. A later record that says that the position where the chain broke was
/// durable proves rot; older laps and dropped tails never say so.
fn check_end(disk: &dyn Disk, superblock: &Superblock, log: &Log, rest: u64) -> Result<(), Error> {
    let witness = if log.durable_lsn >= log.next_lsn {
        Some(log.durable_lsn)
    } else if let Some(masked) = superblock.masked_log.filter(|masked| masked.first_lsn > log.next_lsn) {
        Some(masked.first_lsn)
    } else {
        find_witness(disk, superblock, log, &headers_ahead(disk, superblock, log.head, rest)?)?
    };
    witness.map_or(Ok(()), |witness| Err(Error::CorruptLog { lsn: log.next_lsn, ring_pos: log.head, witness }))
}

/// A block past the chain's end that parses as a header of this OSD.
struct Candidate {
    /// Blocks from the chain's end.
    distance: u64,
    /// Bytes from the ring's start.
    pos: u64,
    header: Header,
    crc: u32,
}

/// The candidates in `rest` bytes from `head` on, nearest first.
fn headers_ahead(disk: &dyn Disk, superblock: &Superblock, head: u64, rest: u64) -> Result<Vec<Candidate>, Error> {
    let shard = superblock.shard();
    let uuid = superblock.identity.osd_uuid.as_u128();
    let mut candidates = Vec::new();
    let mut chunk = vec![0; 1 << 20];
    let mut done = 0;
    while done < rest {
        let start = (head + done) % shard.ring_len;
        let len = (rest - done).min(shard.ring_len - start).min(chunk.len() as u64);
        let bytes = &mut chunk[..len as usize];
        read_blocks(disk, shard.ring_start + start, bytes)?;
        for (block, i) in bytes.chunks(4096).zip(0..) {
            let pos = start + i * 4096;
            if let Ok(Some((header, crc))) = Header::decode(block, uuid)
                && fits(superblock, pos, header.blocks.into())
                && superblock.masked_log.is_none_or(|masked| has_log_id(&header, masked))
            {
                candidates.push(Candidate { distance: done / 4096 + i, pos, header, crc });
            }
        }
        done += len;
    }
    Ok(candidates)
}

/// The lsn of a whole record that says that the break was durable. These candidates are data, not records:
/// - a block that a whole record before it lists as inline data, with a matching checksum;
/// - a block in the space that a filler skips;
/// - a header whose lsn is further ahead than its position allows, since every record takes at least one block.
///   But if such records fill half of the ring, they are real and the superblock is more than a lap old.
fn find_witness(
    disk: &dyn Disk,
    superblock: &Superblock,
    log: &Log,
    candidates: &[Candidate],
) -> Result<Option<u64>, Error> {
    let mount = log.records.last().map_or(0, |record| record.header.mount);
    let claims = |header: &Header| header.lsn > log.next_lsn && header.durable_lsn >= log.next_lsn;
    // The usual case, which needs no further read.
    let Some(last) = candidates.iter().rposition(|candidate| claims(&candidate.header)) else { return Ok(None) };
    let ring_blocks = superblock.shard().ring_len / 4096;
    let mut data = BTreeSet::new();
    let (mut skipped_until, mut lapped_blocks) = (0, 0);
    for (i, Candidate { distance, pos, header, crc }) in candidates[..=last].iter().enumerate() {
        // Transactions that span another header are not read, so forged lengths cannot make this loop quadratic.
        let overlaps = candidates.get(i + 1).is_some_and(|next| next.distance < distance + header.meta_blocks());
        if data.remove(pos) || *distance < skipped_until || overlaps {
            continue;
        }
        let Some(meta) = read_meta(disk, superblock, *pos, header, *crc)? else { continue };
        let is_later = claims(header) && header.mount >= mount;
        if is_later && header.lsn - log.next_lsn <= *distance {
            return Ok(Some(header.lsn));
        }
        // At the break itself a stale filler may be what a lost write left, with real records behind it.
        if header.filler && *distance > 0 && pos / 4096 + u64::from(header.blocks) == ring_blocks {
            skipped_until = distance + u64::from(header.blocks);
        }
        let inline = intact_inline_blocks(disk, superblock, *pos, header, &meta)?;
        if is_later {
            lapped_blocks += header.meta_blocks() + inline.len() as u64;
            if lapped_blocks > ring_blocks / 2 {
                return Ok(Some(header.lsn));
            }
        }
        data.extend(inline);
    }
    Ok(None)
}

/// Ring positions of the data blocks of the record at `pos` that still match their checksums.
fn intact_inline_blocks(
    disk: &dyn Disk,
    superblock: &Superblock,
    pos: u64,
    header: &Header,
    meta: &[u8],
) -> Result<BTreeSet<u64>, Error> {
    let mut intact = BTreeSet::new();
    let mut block = vec![0; 4096];
    for transaction in decode_transactions(header, meta).unwrap_or_default() {
        let entries = transaction.append.iter().filter_map(|(entry, image)| match &entry.op {
            EntryOp::Write { offset, checksums, .. } => Some((image, &checksums[..], Some(offset / 4096))),
            EntryOp::Zero { .. } | EntryOp::Remove { .. } => None,
        });
        let direct = transaction.direct.iter().map(|image| (image, &image.checksums[..], None));
        // An entry has a checksum for each block of its range, direct content for each block with data.
        for (image, checksums, first_block) in entries.chain(direct) {
            let mut with_data = 0;
            for piece in &image.pieces {
                let first = first_block.map_or(with_data, |first| piece.block.wrapping_sub(first) as usize);
                if matches!(piece.to, PieceTo::Inline { .. } | PieceTo::Placed { .. }) {
                    with_data += piece.count as usize;
                }
                let PieceTo::Inline { record_block, .. } = piece.to else { continue };
                let indices = header.meta_blocks() + u64::from(record_block)..u64::from(header.blocks);
                for (index, expected) in indices.zip(checksums.iter().skip(first).take(piece.count as usize)) {
                    read_blocks(disk, superblock.shard().ring_start + pos + index * 4096, &mut block)?;
                    if block_checksum(&block) == *expected {
                        intact.insert(pos + index * 4096);
                    }
                }
            }
        }
    }
    Ok(intact)
}
