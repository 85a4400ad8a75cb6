//! The offline check of a device. It writes nothing, and reads everything that is referenced once.
//!
//! It checks the superblocks, the log, the index of the newest checkpoint, and then the store as replay would leave it: every
//! block of every object against its checksum, and every location for double use. What a crash may leave (a torn superblock
//! copy or log tail) is not a problem; anything that replay could not explain is.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use cairn_disk::{AlignedBuf, Disk};
use cairn_types::{ObjectId, block_checksum};

use crate::alloc::UsedMap;
use crate::engine::Store;
use crate::error::Error;
use crate::format::read_superblock;
use crate::key::{Key, Part, RowKey};
use crate::scan::{Log, scan};
use crate::segment::{Block, SEGMENT_BLOCKS, Segment};
use crate::superblock::{COPIES, Superblock};
use crate::walk::{Found, walk};

/// Maximum number of problems that are described. Further ones are only counted.
pub const MAX_PROBLEMS: usize = 1000;

/// One problem that the check found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The affected object, if any.
    pub object: Option<ObjectId>,
    /// The byte offset in the object.
    pub offset: Option<u64>,
    /// A description of the problem.
    pub what: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.object, self.offset) {
            (Some(object), Some(offset)) => write!(f, "object {object} at byte {offset}: {}", self.what),
            (Some(object), None) => write!(f, "object {object}: {}", self.what),
            _ => f.write_str(&self.what),
        }
    }
}

/// What a check found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The superblock in force.
    pub superblock: Option<Superblock>,
    /// Number of intact superblock copies: 2, or 1 after a power cut during a superblock write.
    pub superblocks: u32,
    /// Objects in the index.
    pub objects: u64,
    /// Index nodes.
    pub nodes: u64,
    /// Records of the log after the checkpoint.
    pub records: u64,
    /// Entries of the log that are not committed.
    pub pending: u64,
    /// Blocks of data that something refers to.
    pub blocks: u64,
    /// Those of them whose bytes were read and compared.
    pub verified: u64,
    /// Blocks whose bytes do not match their checksum, cannot be read, or are known to be lost.
    pub bad_blocks: u64,
    /// Total number of problems.
    pub found: u64,
    /// The first [`MAX_PROBLEMS`] problems.
    pub problems: Vec<Problem>,
}

impl Report {
    /// Whether no problem was found.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.found == 0
    }

    fn problem(&mut self, object: Option<ObjectId>, offset: Option<u64>, what: String) {
        self.found += 1;
        if self.problems.len() < MAX_PROBLEMS {
            self.problems.push(Problem { object, offset, what });
        }
    }
}

/// Checks a device that is not in use.
///
/// # Errors
/// Only if no report is possible: the device fails, has no superblock, or has a format that this build does not read. All
/// other problems are in the report.
pub fn verify(disk: &dyn Disk) -> Result<Report, Error> {
    let superblock = read_superblock(disk)?.ok_or(Error::NotFormatted)?;
    let mut check = Check::new(disk, &superblock);
    check.report.superblocks = whole_copies(disk);
    let log = match scan(disk, &superblock) {
        Ok(log) => Some(log),
        Err(error) if error.is_unsupported_format() => return Err(error),
        Err(error) => {
            check.report.problem(None, None, error.to_string());
            None
        }
    };
    let store = log.map_or(Ok(None), |log| check.replay(&superblock, &log))?;
    check.index(&superblock, store.as_ref());
    if let Some(store) = &store {
        check.replayed(store);
    }
    Ok(check.report)
}

fn whole_copies(disk: &dyn Disk) -> u32 {
    let mut block = vec![0; 4096];
    let mut whole =
        |copy: &u64| disk.read_at(*copy, &mut block).is_ok() && matches!(Superblock::decode(&block), Ok(Some(_)));
    COPIES.iter().filter(|copy| whole(copy)).count() as u32
}

/// A check in progress.
struct Check<'a> {
    disk: &'a dyn Disk,
    report: Report,
    /// Blocks that the checkpointed index refers to.
    indexed: UsedMap,
    /// Blocks that the store refers to after replay.
    live: UsedMap,
    /// Blocks of committed data that a pending entry may overwrite.
    pending: BTreeMap<u64, (Key, u32)>,
    buffer: AlignedBuf,
}

impl<'a> Check<'a> {
    fn new(disk: &'a dyn Disk, superblock: &Superblock) -> Self {
        let shard = superblock.shard();
        let map = || UsedMap::new(shard.area_start / 4096, shard.area_len / 4096);
        let report = Report { superblock: Some(superblock.clone()), ..Report::default() };
        let buffer = AlignedBuf::zeroed(SEGMENT_BLOCKS * 4096);
        Self { disk, report, indexed: map(), live: map(), pending: BTreeMap::new(), buffer }
    }

    /// Replays the log in memory.
    fn replay(&mut self, superblock: &Superblock, log: &Log) -> Result<Option<Store>, Error> {
        self.report.records = log.records.len() as u64;
        match Store::replayed(self.disk, superblock, log) {
            Ok((store, lost)) => {
                for (object, offset) in lost {
                    let what = "its data in the log does not match its checksum; a peer has a copy".to_owned();
                    self.report.problem(Some(object), Some(offset.into()), what);
                }
                Ok(Some(store))
            }
            Err(error) if error.is_unsupported_format() => Err(error),
            Err(error) => {
                self.report.problem(None, None, format!("the log cannot be replayed: {error}"));
                Ok(None)
            }
        }
    }

    /// Checks the index: its nodes, its rows, double use of blocks, and the data of rows that the log does not change.
    fn index(&mut self, superblock: &Superblock, store: Option<&Store>) {
        let disk = self.disk;
        let walked = walk(disk, superblock.checkpoint.root, &mut |found| {
            match found {
                Found::Node(block) => {
                    self.report.nodes += 1;
                    if !self.indexed.mark(block) || !self.live.mark(block) {
                        self.report.problem(None, None, Error::CorruptExtent { block }.to_string());
                    }
                }
                Found::Row(key, value) => self.row(key, value, store),
            }
            Ok(())
        });
        if let Err(error) = walked {
            self.report.problem(None, None, error.to_string());
        }
    }

    fn row(&mut self, key: &[u8], value: &[u8], store: Option<&Store>) {
        let row = match RowKey::decode(key) {
            Ok((row, _)) => row,
            Err(malformed) => {
                return self.report.problem(None, None, format!("a row of the index cannot be read: {malformed}"));
            }
        };
        match row {
            RowKey::Object(_, Part::Info) => self.report.objects += 1,
            RowKey::Object(object, Part::Segment(number)) => match Segment::decode(value) {
                Ok(segment) => {
                    self.claims(object, number, &segment);
                    if !store.is_some_and(|store| store.has_replayed(&row)) {
                        self.segment(object, number, &segment, store);
                    }
                }
                Err(malformed) => {
                    self.report.problem(Some(object.object()), None, format!("segment {number}: {malformed}"));
                }
            },
            RowKey::Pg(_) | RowKey::Attribute(..) | RowKey::Log(..) => {}
        }
    }

    fn claims(&mut self, object: Key, number: u16, segment: &Segment) {
        for (slot, block) in segment.blocks().enumerate() {
            if let Some(at) = block.at()
                && !self.indexed.mark(at)
            {
                let what = format!("{} (in the index)", Error::CorruptExtent { block: at });
                self.report.problem(Some(object.object()), Some(offset_of(number, slot)), what);
            }
        }
    }

    /// Checks the rows that replay changed, and the pending entries.
    fn replayed(&mut self, store: &Store) {
        for (key, number, segment) in store.replayed_segments() {
            self.segment(key, number, &segment, Some(store));
        }
        let mut entries = BTreeSet::new();
        for pending in store.pending_blocks() {
            entries.insert((pending.pg, pending.seq));
            let key = (Key::new(pending.object), pending.block);
            let other = self.pending.insert(pending.at, key).is_some_and(|other| other != key);
            let outside = !self.live.mark(pending.at) && !self.live.is_used(pending.at);
            let offset = u64::from(pending.block) * 4096;
            if other || outside {
                let what = format!("entry {} of {}: {}", pending.seq, pending.pg, claimed(pending.at));
                self.report.problem(Some(pending.object), Some(offset), what);
            } else if pending.placed && !store.waits_for_copy(pending.at) {
                // A later pending entry may be copied over it only after both are committed.
                self.report.blocks += 1;
                self.compare(&[(pending.at, pending.checksum, offset)], pending.object);
            }
        }
        self.report.pending = entries.len() as u64;
    }

    /// Checks the locations and data of one segment in its current state.
    fn segment(&mut self, object: Key, number: u16, segment: &Segment, store: Option<&Store>) {
        let mut run: Vec<(u64, u32, u64)> = Vec::new();
        for (slot, block) in segment.blocks().enumerate() {
            let offset = offset_of(number, slot);
            let (at, checksum) = match block {
                Block::Absent | Block::Zero => continue,
                Block::Lost { at } => {
                    self.report.bad_blocks += 1;
                    let what =
                        if self.live.mark(at) { "marked as lost; a peer has a copy".to_owned() } else { claimed(at) };
                    self.report.problem(Some(object.object()), Some(offset), what);
                    continue;
                }
                Block::Data { at, checksum } => (at, checksum),
            };
            self.report.blocks += 1;
            if !self.live.mark(at) {
                self.report.problem(Some(object.object()), Some(offset), claimed(at));
                continue;
            }
            // The log has newer bytes, whose checksum replay has compared.
            if store.is_some_and(|store| store.waits_for_copy(at)) {
                self.report.verified += 1;
                continue;
            }
            if run.last().is_some_and(|(last, ..)| last + 1 != at) {
                self.compare(&run, object.object());
                run.clear();
            }
            run.push((at, checksum, offset));
        }
        self.compare(&run, object.object());
    }

    /// Reads and verifies adjacent blocks. Each has its checksum and its offset in the object.
    fn compare(&mut self, run: &[(u64, u32, u64)], object: ObjectId) {
        let Some((first, ..)) = run.first() else { return };
        match self.disk.read_at(first * 4096, &mut self.buffer[..run.len() * 4096]) {
            Ok(()) => {}
            // One bad block must not hide its neighbours.
            Err(_) if run.len() > 1 => return run.chunks(1).for_each(|one| self.compare(one, object)),
            Err(error) => {
                self.report.bad_blocks += 1;
                return self.report.problem(Some(object), Some(run[0].2), error.to_string());
            }
        }
        for (i, (at, checksum, offset)) in run.iter().enumerate() {
            let bytes = &self.buffer[i * 4096..(i + 1) * 4096];
            let found = block_checksum(bytes);
            self.report.verified += 1;
            if found != *checksum {
                self.report.bad_blocks += 1;
                let what = format!("block {at} of the device has checksum {found:08x}, expected {checksum:08x}");
                self.report.problem(Some(object), Some(*offset), what);
            }
        }
    }
}

fn offset_of(segment: u16, slot: usize) -> u64 {
    (u64::from(segment) * SEGMENT_BLOCKS as u64 + slot as u64) * 4096
}

fn claimed(block: u64) -> String {
    format!("block {block} of the device is claimed twice or out of range")
}

#[cfg(test)]
mod tests {
    use cairn_disk::SimDisk;
    use cairn_types::{PoolId, SnapId, VolumeId};

    use super::*;
    use crate::{FormatOptions, format};

    #[test]
    fn a_place_that_is_claimed_twice_or_outside_is_named() {
        let disk = SimDisk::new(16 << 20, 1);
        let options = FormatOptions { osd_uuid: uuid::Uuid::from_u128(7), ring_len: Some(1 << 20), force: false };
        format(&disk, &options).unwrap();
        let superblock = read_superblock(&disk).unwrap().unwrap();
        let checksum = block_checksum(&[0; 4096]);
        let object = |index| ObjectId { pool: PoolId(1), volume: VolumeId(1), index, snapshot: SnapId::HEAD };
        let mut segment = Segment::default();
        let mut check = Check::new(&disk, &superblock);
        segment.set(3, Block::Data { at: 1000, checksum });
        check.segment(Key::new(object(1)), 0, &segment, None);
        assert!(check.report.is_clean());
        check.segment(Key::new(object(2)), 1, &segment, None);
        segment.set(3, Block::Data { at: 1 << 40, checksum });
        check.segment(Key::new(object(3)), 0, &segment, None);
        segment.set(3, Block::Data { at: 1001, checksum: checksum ^ 1 });
        check.segment(Key::new(object(4)), 0, &segment, None);
        let named: Vec<_> = check.report.problems.iter().map(|problem| (problem.object, problem.offset)).collect();
        let expected = [(object(2), 67 * 4096), (object(3), 3 * 4096), (object(4), 3 * 4096)];
        assert_eq!(named, expected.map(|(object, offset)| (Some(object), Some(offset))));
        assert_eq!((check.report.blocks, check.report.verified, check.report.bad_blocks), (4, 2, 1));
    }
}
