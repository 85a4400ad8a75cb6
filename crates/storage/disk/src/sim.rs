//! An in-memory disk that guarantees only what the [`Disk`] contract promises, and simulates power cuts.
//!
//! All randomness comes from the seed. Each write since the last completed sync is recorded. A power cut applies these writes
//! in shuffled order: whole, in part (per 512-byte sector), not at all, or with a flipped bit. Each call that changes the
//! medium counts as one I/O, so that a test can cut the power at every index. After a cut only a handle from
//! [`SimDisk::power_on`] works, so that late I/O through an old handle cannot change the medium.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use rustix::io::Errno;

use crate::{BLOCK, Disk, Error, check_range};

const SECTOR: usize = 512;
type Page = Arc<[u8; BLOCK as usize]>;

/// What a power cut may do to writes that were not synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CrashPolicy {
    /// Parts per thousand: the write is lost whole.
    pub lose: u32,
    /// Parts per thousand: each sector of the write is kept or lost at random.
    pub tear: u32,
    /// Parts per thousand: it is kept, with one bit flipped.
    pub flip: u32,
    /// Later writes may land before earlier ones.
    pub reorder: bool,
}

impl CrashPolicy {
    /// A mix of lost, torn, corrupted and reordered writes.
    pub const HARSH: Self = Self { lose: 300, tear: 300, flip: 50, reorder: true };
    /// Everything unsynced is gone: what a volatile cache does.
    pub const LOSE_ALL: Self = Self { lose: 1000, tear: 0, flip: 0, reorder: false };
    /// Everything is kept: what `kill -9` of the process leaves.
    pub const KEEP_ALL: Self = Self { lose: 0, tear: 0, flip: 0, reorder: false };
}

/// A fault to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Injection {
    /// The power goes when the I/O with this index (from 0, see [`SimDisk::io_index`]) is attempted. A write in
    /// flight then is unsynced, a sync does not happen.
    PowerOffAt(u64),
    /// The next sync fails; what was unsynced stays so.
    SyncError,
    /// A sync fails after this many more have succeeded.
    SyncErrorAt(u64),
    /// The next write that touches this byte fails.
    WriteError(u64),
    /// Reads that touch this byte fail, until it is written again.
    ReadError(u64),
    /// While true, writes to blocks that were never written, or were punched, fail for lack of space.
    Full(bool),
}

/// A handle on a simulated disk. Clones share the medium.
#[derive(Clone, Debug)]
pub struct SimDisk {
    medium: Arc<Mutex<Medium>>,
    len: u64,
    power_cycle: u64,
}

#[derive(Debug, Clone)]
struct Medium {
    random: u64,
    power_cycle: u64,
    powered: bool,
    io_index: u64,
    syncs: u64,
    seen: BTreeMap<u64, Page>,
    durable: BTreeMap<u64, Page>,
    unsynced: Vec<(u64, Bytes)>,
    power_off_at: Option<u64>,
    sync_error_in: Option<u64>,
    write_errors: Vec<u64>,
    read_errors: Vec<u64>,
    full: bool,
    prewrite: bool,
    /// Discards punch holes.
    thin: bool,
    /// Punched blocks: now, and at the last sync.
    holes: BTreeSet<u64>,
    synced_holes: BTreeSet<u64>,
}

impl SimDisk {
    /// A blank disk, powered on.
    #[must_use]
    pub fn new(len: u64, seed: u64) -> Self {
        let medium = Medium {
            random: seed,
            power_cycle: 1,
            powered: true,
            io_index: 0,
            syncs: 0,
            seen: BTreeMap::new(),
            durable: BTreeMap::new(),
            unsynced: Vec::new(),
            power_off_at: None,
            sync_error_in: None,
            write_errors: Vec::new(),
            read_errors: Vec::new(),
            full: false,
            prewrite: false,
            thin: false,
            holes: BTreeSet::new(),
            synced_holes: BTreeSet::new(),
        };
        Self { medium: Arc::new(Mutex::new(medium)), len: len / BLOCK * BLOCK, power_cycle: 1 }
    }

    /// A blank disk that [asks for prewriting](Disk::wants_prewrite).
    #[must_use]
    pub fn sparse(len: u64, seed: u64) -> Self {
        let disk = Self::new(len, seed);
        disk.medium().prewrite = true;
        disk
    }

    /// A sparse disk on which a discard punches a hole, which [`Disk::next_hole`] reports. Until the next sync, a power
    /// cut can bring back any of the old data, and can undo the filling of a hole with zeros.
    #[must_use]
    pub fn thin(len: u64, seed: u64) -> Self {
        let disk = Self::sparse(len, seed);
        disk.medium().thin = true;
        disk
    }

    /// A handle on the same medium with another size.
    #[must_use]
    pub fn resized(&self, len: u64) -> Self {
        Self { len: len / BLOCK * BLOCK, ..self.clone() }
    }

    fn medium(&self) -> MutexGuard<'_, Medium> {
        self.medium.lock().expect("no panic happens under this lock")
    }

    /// Cuts the power: applies `policy` to unsynced writes and invalidates all handles.
    pub fn power_off(&self, policy: CrashPolicy) {
        let mut medium = self.medium();
        medium.powered = false;
        medium.settle(policy);
    }

    /// Applies `policy` to writes that are still unsynced, restores the power, and returns the only valid handle. Pending
    /// injections are dropped.
    #[must_use]
    pub fn power_on(&self, policy: CrashPolicy) -> Self {
        let mut medium = self.medium();
        medium.settle(policy);
        medium.power_cycle += 1;
        medium.powered = true;
        medium.power_off_at = None;
        medium.sync_error_in = None;
        medium.write_errors.clear();
        Self { medium: Arc::clone(&self.medium), len: self.len, power_cycle: medium.power_cycle }
    }

    /// A separate disk with the same contents, the same unsynced writes and the same future randomness.
    #[must_use]
    pub fn fork(&self) -> Self {
        let copy = self.medium().clone();
        Self { medium: Arc::new(Mutex::new(copy)), len: self.len, power_cycle: self.power_cycle }
    }

    /// Schedules a fault.
    pub fn inject(&self, fault: Injection) {
        let mut medium = self.medium();
        match fault {
            Injection::PowerOffAt(index) => medium.power_off_at = Some(index),
            Injection::SyncError => medium.sync_error_in = Some(0),
            Injection::SyncErrorAt(more) => medium.sync_error_in = Some(more),
            Injection::WriteError(at) => medium.write_errors.push(at / BLOCK),
            Injection::ReadError(at) => medium.read_errors.push(at / BLOCK),
            Injection::Full(full) => medium.full = full,
        }
    }

    /// Simulates bit rot: flips one stored bit, synced or not.
    pub fn flip_bit(&self, offset: u64, bit: u8) {
        let mut medium = self.medium();
        let (page, at) = (offset / BLOCK, (offset % BLOCK) as usize);
        for map in ["seen", "durable"] {
            let map = if map == "seen" { &mut medium.seen } else { &mut medium.durable };
            if let Some(page) = map.get_mut(&page) {
                Arc::make_mut(page)[at] ^= 1 << (bit % 8);
            }
        }
    }

    /// How many I/Os that change the medium (writes, syncs, discards) were attempted so far.
    #[must_use]
    pub fn io_index(&self) -> u64 {
        self.medium().io_index
    }

    /// How many syncs and FUA writes completed.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        self.medium().syncs
    }

    /// Whether the power is on.
    #[must_use]
    pub fn powered(&self) -> bool {
        self.medium().powered
    }

    fn alive(&self) -> Result<MutexGuard<'_, Medium>, Error> {
        let medium = self.medium();
        if medium.powered && medium.power_cycle == self.power_cycle { Ok(medium) } else { Err(Error::PoweredOff) }
    }

    /// Makes the writes durable that touch these bytes.
    fn sync_range(&self, range: Range<u64>) -> Result<(), Error> {
        let mut medium = self.alive()?;
        if Self::count(&mut medium) {
            return Err(Error::PoweredOff);
        }
        let due = medium.sync_error_in == Some(0);
        medium.sync_error_in = medium.sync_error_in.and_then(|more| more.checked_sub(1));
        if due {
            return Err(Error::Io { op: "sync", offset: 0, len: self.len, errno: Errno::IO });
        }
        let touches = |(at, data): &mut (u64, Bytes)| *at < range.end && range.start < *at + data.len() as u64;
        let writes: Vec<_> = medium.unsynced.extract_if(.., touches).collect();
        for (offset, data) in writes {
            for page in offset / BLOCK..(offset + data.len() as u64) / BLOCK {
                let now = Arc::clone(&medium.seen[&page]);
                medium.durable.insert(page, now);
            }
        }
        if range == (0..self.len) {
            medium.synced_holes = medium.holes.clone();
        }
        medium.syncs += 1;
        Ok(())
    }

    /// Counts one I/O. Returns true if the power is cut at it.
    fn count(medium: &mut Medium) -> bool {
        let index = medium.io_index;
        medium.io_index += 1;
        medium.powered = medium.power_off_at.is_none_or(|at| index < at);
        !medium.powered
    }
}

impl Medium {
    fn next(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.random;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, n: u64) -> u64 {
        self.next() % n.max(1)
    }

    fn settle(&mut self, policy: CrashPolicy) {
        let mut writes = std::mem::take(&mut self.unsynced);
        if policy.reorder {
            for i in (1..writes.len()).rev() {
                let j = self.below(i as u64 + 1) as usize;
                writes.swap(i, j);
            }
        }
        for (offset, data) in writes {
            let fate = self.below(1000) as u32;
            if fate < policy.lose {
                continue;
            }
            let torn = fate < policy.lose + policy.tear;
            let flipped = !torn && fate < policy.lose + policy.tear + policy.flip;
            let flip = flipped.then(|| (self.below(data.len() as u64) as usize, self.below(8) as u8));
            for (i, sector) in data.chunks(SECTOR).enumerate() {
                if torn && self.below(2) == 0 {
                    continue;
                }
                let mut sector = sector.to_vec();
                if let Some((at, bit)) = flip.filter(|(at, _)| at / SECTOR == i) {
                    sector[at % SECTOR] ^= 1 << bit;
                }
                put(&mut self.durable, offset + (i * SECTOR) as u64, &sector);
            }
        }
        self.seen = self.durable.clone();
        self.holes.append(&mut self.synced_holes);
        self.holes.retain(|page| self.durable.get(page).is_none_or(|page| **page == [0; BLOCK as usize]));
        self.synced_holes = self.holes.clone();
    }

    fn write(&mut self, offset: u64, data: Bytes) {
        put(&mut self.seen, offset, &data);
        let (first, last) = (offset / BLOCK, (offset + data.len() as u64 - 1) / BLOCK);
        self.read_errors.retain(|page| !(first..=last).contains(page));
        if self.thin {
            self.holes.extract_if(first..=last, |_| true).for_each(drop);
        }
        self.unsynced.push((offset, data));
    }
}

fn put(map: &mut BTreeMap<u64, Page>, offset: u64, data: &[u8]) {
    let mut done = 0;
    while done < data.len() {
        let at = offset + done as u64;
        let (page, start) = (at / BLOCK, (at % BLOCK) as usize);
        let n = (BLOCK as usize - start).min(data.len() - done);
        let page = map.entry(page).or_insert_with(|| Arc::new([0; BLOCK as usize]));
        Arc::make_mut(page)[start..start + n].copy_from_slice(&data[done..done + n]);
        done += n;
    }
}

impl Disk for SimDisk {
    fn len(&self) -> u64 {
        self.len
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), Error> {
        check_range("read", offset, buf.len() as u64, self.len)?;
        let medium = self.alive()?;
        for (i, chunk) in buf.chunks_mut(BLOCK as usize).enumerate() {
            let page = offset / BLOCK + i as u64;
            if medium.read_errors.contains(&page) {
                return Err(Error::Io { op: "read", offset: page * BLOCK, len: BLOCK, errno: Errno::IO });
            }
            match medium.seen.get(&page) {
                Some(page) => chunk.copy_from_slice(&page[..]),
                None => chunk.fill(0),
            }
        }
        Ok(())
    }

    fn write_at(&self, offset: u64, pieces: &[Bytes]) -> Result<(), Error> {
        let len: usize = pieces.iter().map(Bytes::len).sum();
        check_range("write", offset, len as u64, self.len)?;
        let mut medium = self.alive()?;
        let off = Self::count(&mut medium);
        let pages = offset / BLOCK..(offset + len as u64) / BLOCK;
        if let Some(at) = medium.write_errors.iter().position(|page| pages.contains(page)) {
            medium.write_errors.remove(at);
            return Err(Error::Io { op: "write", offset, len: len as u64, errno: Errno::IO });
        }
        if medium.full && pages.clone().any(|page| !medium.seen.contains_key(&page) || medium.holes.contains(&page)) {
            return Err(Error::NoSpace { offset, len: len as u64 });
        }
        if len > 0 {
            let mut whole = Vec::with_capacity(len);
            pieces.iter().for_each(|piece| whole.extend_from_slice(piece));
            medium.write(offset, Bytes::from(whole));
        }
        if off { Err(Error::PoweredOff) } else { Ok(()) }
    }

    fn sync(&self) -> Result<(), Error> {
        self.sync_range(0..self.len)
    }

    fn write_fua(&self, offset: u64, pieces: &[Bytes]) -> Result<(), Error> {
        self.write_at(offset, pieces)?;
        self.sync_range(offset..offset + pieces.iter().map(|piece| piece.len() as u64).sum::<u64>())
    }

    /// Leaves a hole on a thin disk, and garbage on any other.
    fn discard(&self, offset: u64, len: u64) -> Result<(), Error> {
        check_range("discard", offset, len, self.len)?;
        let mut medium = self.alive()?;
        let off = Self::count(&mut medium);
        let fill = if medium.thin { 0 } else { medium.next() as u8 };
        medium.write(offset, Bytes::from(vec![fill; len as usize]));
        if medium.thin {
            medium.holes.extend(offset / BLOCK..(offset + len) / BLOCK);
        }
        if off { Err(Error::PoweredOff) } else { Ok(()) }
    }

    fn wants_prewrite(&self) -> bool {
        self.medium().prewrite
    }

    fn next_hole(&self, offset: u64) -> Result<Option<Range<u64>>, Error> {
        let medium = self.alive()?;
        let Some(&first) = medium.holes.range(offset / BLOCK..).next() else { return Ok(None) };
        let count = medium.holes.range(first..).zip(first..).take_while(|(page, next)| *page == next).count();
        Ok(Some(first * BLOCK..(first + count as u64) * BLOCK))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(fill: u8) -> Bytes {
        Bytes::from(vec![fill; BLOCK as usize])
    }

    fn read(disk: &SimDisk, page: u64) -> Vec<u8> {
        let mut buf = vec![0; BLOCK as usize];
        disk.read_at(page * BLOCK, &mut buf).unwrap();
        buf
    }

    #[test]
    fn synced_writes_survive_every_cut() {
        for seed in 0..50 {
            let disk = SimDisk::new(1 << 20, seed);
            disk.write_at(0, &[block(1)]).unwrap();
            disk.sync().unwrap();
            disk.write_at(BLOCK, &[block(2)]).unwrap();
            let disk = disk.power_on(CrashPolicy::HARSH);
            assert_eq!(read(&disk, 0), &block(1)[..]);
        }
    }

    #[test]
    fn a_fua_write_saves_only_itself() {
        let disk = SimDisk::new(1 << 20, 1);
        disk.write_at(0, &[block(1)]).unwrap();
        disk.write_fua(BLOCK, &[block(2)]).unwrap();
        let disk = disk.power_on(CrashPolicy::LOSE_ALL);
        assert_eq!([read(&disk, 0)[0], read(&disk, 1)[0]], [0, 2]);
    }

    #[test]
    fn unsynced_writes_are_lost_torn_and_flipped_sooner_or_later() {
        let (mut kept, mut lost, mut torn) = (0, 0, 0);
        for seed in 0..200 {
            let disk = SimDisk::new(1 << 20, seed);
            disk.write_at(0, &[block(1)]).unwrap();
            let disk = disk.power_on(CrashPolicy::HARSH);
            match read(&disk, 0).iter().filter(|b| **b == 1).count() {
                0 => lost += 1,
                4096 => kept += 1,
                _ => torn += 1,
            }
        }
        assert!(kept > 20 && lost > 20 && torn > 20, "{kept} {lost} {torn}");
    }

    #[test]
    fn a_handle_dies_with_its_power() {
        let old = SimDisk::new(1 << 20, 1);
        let new = old.power_on(CrashPolicy::KEEP_ALL);
        assert_eq!(old.write_at(0, &[block(9)]), Err(Error::PoweredOff));
        assert_eq!(read(&new, 0), &block(0)[..]);
    }

    #[test]
    fn the_power_goes_at_the_chosen_io() {
        let disk = SimDisk::new(1 << 20, 1);
        disk.inject(Injection::PowerOffAt(2));
        disk.write_at(0, &[block(1)]).unwrap();
        disk.sync().unwrap();
        assert_eq!(disk.write_at(0, &[block(2)]), Err(Error::PoweredOff));
        let disk = disk.power_on(CrashPolicy::LOSE_ALL);
        assert_eq!(read(&disk, 0), &block(1)[..]);
    }

    #[test]
    fn faults_come_as_ordered() {
        let disk = SimDisk::new(1 << 20, 1);
        disk.inject(Injection::SyncError);
        assert!(disk.sync().is_err());
        assert!(disk.sync().is_ok());
        disk.inject(Injection::ReadError(BLOCK));
        let mut buf = vec![0; BLOCK as usize];
        assert!(disk.read_at(BLOCK, &mut buf).is_err());
        disk.write_at(BLOCK, &[block(1)]).unwrap();
        assert!(disk.read_at(BLOCK, &mut buf).is_ok());
        disk.inject(Injection::Full(true));
        assert!(disk.write_at(8 * BLOCK, &[block(1)]).unwrap_err().is_no_space());
        disk.write_at(BLOCK, &[block(2)]).unwrap();
        disk.flip_bit(BLOCK, 0);
        disk.read_at(BLOCK, &mut buf).unwrap();
        assert_eq!(buf[0], 3);
    }

    #[test]
    fn a_fork_goes_its_own_way() {
        let disk = SimDisk::new(1 << 20, 1);
        disk.write_at(0, &[block(1)]).unwrap();
        let fork = disk.fork();
        fork.write_at(0, &[block(2)]).unwrap();
        assert_eq!(read(&disk, 0), &block(1)[..]);
        assert_eq!(read(&fork, 0), &block(2)[..]);
    }
}
