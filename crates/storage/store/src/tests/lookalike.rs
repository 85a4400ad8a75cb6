//! Volume data that looks like a WAL record: the writer keeps it out of the ring, and the reader copes with rings in
//! which release 0.1.0 left some.

use bytes::Bytes;
use cairn_disk::{CrashPolicy, Disk, SimDisk};
use cairn_types::peer::EntryOp;

use super::harness::{Bench, appended, bytes, data_run, object, pg, write};
use crate::record::checksum;
use crate::scan::{Log, scan};
use crate::superblock::{COPIES, REGIONS_START};
use crate::{Error, Imitator, Transaction, read_superblock, verify};

/// A store that puts lookalikes in its ring, as release 0.1.0 does.
pub(super) fn old_writer() -> Bench {
    let mut bench = Bench::new(1);
    bench.store.inlines_lookalikes = true;
    bench
}

fn both_layouts() -> [Bench; 2] {
    [Bench::new(1), Bench::masked(1)]
}

pub(super) fn log_of(disk: &SimDisk) -> Result<Log, Error> {
    scan(disk, &read_superblock(disk).unwrap().unwrap())
}

/// Device offset of the chain's end.
pub(super) fn head(disk: &SimDisk) -> u64 {
    REGIONS_START + log_of(disk).unwrap().head
}

pub(super) fn read(disk: &SimDisk, at: u64, len: usize) -> Bytes {
    let mut data = vec![0; len];
    disk.read_at(at, &mut data).unwrap();
    data.into()
}

/// A copy of the disk with other bytes at one offset.
pub(super) fn patched(disk: &SimDisk, at: u64, data: Bytes) -> SimDisk {
    let disk = disk.fork();
    disk.write_at(at, &[data]).unwrap();
    disk.sync().unwrap();
    disk
}

pub(super) fn put(bench: &mut Bench, seq: u64, data: Bytes) {
    bench.persist(appended(pg(0), seq - 1, vec![write(seq, object(pg(0), 0), 0, data)]));
}

/// Laps the ring twice with records of varying length. The log must be readable wherever the chain ends.
fn lap(mut bench: Bench, convert_at: Option<u64>, block: impl Fn(&Imitator) -> Bytes) {
    let mut data = Bytes::new();
    for seq in 1..=100 {
        if Some(seq) == convert_at {
            bench.store.inlines_lookalikes = false;
            bench.store.convert_log();
        }
        data = block(&bench.store.imitator()).repeat(6 + seq as usize * 7 % 11).into();
        put(&mut bench, seq, data.clone());
        assert_eq!(log_of(&bench.disk).err(), None, "after write {seq}");
    }
    assert_eq!(verify(&bench.disk).unwrap().problems, []);
    let mut bench = bench.reopen(CrashPolicy::LOSE_ALL, 1);
    assert!(bench.read(pg(0), object(pg(0), 0), 0, data.len() as u32).unwrap().data == data);
}

#[test]
fn foreign_records_of_another_version_are_only_data() {
    for bench in [Bench::new(1), Bench::masked(1), old_writer()] {
        lap(bench, None, |imitator| imitator.block(5, 1));
    }
}

#[test]
fn payload_of_an_older_lap_is_no_witness() {
    for convert_at in [None, Some(50)] {
        lap(old_writer(), convert_at, |imitator| imitator.witness(100, 1));
    }
}

#[test]
fn stale_lookalikes_at_the_end_of_the_chain_are_ignored() {
    for mut bench in both_layouts() {
        put(&mut bench, 1, bytes(1, 1));
        let imitator = bench.store.imitator();
        put(&mut bench, 2, bytes(2, 1));
        let stale = (0..Imitator::KINDS).filter(|kind| *kind != 7).map(|kind| imitator.block(kind, 1));
        let chained_but_absurd = [3, 4].map(|kind| bench.store.imitator().block(kind, 1));
        for (n, block) in stale.chain(chained_but_absurd).enumerate() {
            let opened = Bench::try_open(patched(&bench.disk, head(&bench.disk), block), 1);
            assert_eq!(opened.map(|bench| bench.loaded[&pg(0)].end), Ok(2), "block {n}");
        }
    }
}

#[test]
fn payload_of_a_torn_record_is_no_witness() {
    for (mut bench, ahead) in [(Bench::new(1), 1), (Bench::masked(1), 1), (old_writer(), 9)] {
        put(&mut bench, 1, bytes(1, 1));
        let at = head(&bench.disk);
        let data = bench.store.imitator().witness(ahead, 1).repeat(8);
        put(&mut bench, 2, data.into());
        let opened = Bench::try_open(patched(&bench.disk, at, vec![0; 4096].into()), 1);
        assert_eq!(opened.map(|bench| bench.loaded[&pg(0)].end), Ok(1), "{ahead} ahead");
    }
}

/// The guest stores a record of a sibling copy that has run further. The write is torn, and the store then writes the
/// same record as the sibling did, so the stored one would continue the chain exactly.
#[test]
fn a_record_of_a_sibling_copy_is_not_replayed() {
    let note = |bench: &mut Bench, name: &[u8]| {
        bench.store.put_note(name, Bytes::from_static(b"set"));
        bench.settle();
    };
    for mut bench in both_layouts() {
        put(&mut bench, 1, bytes(1, 1));
        let at = head(&bench.disk);
        let mut sibling = Bench::open(bench.disk.fork(), 1);
        note(&mut sibling, b"both");
        note(&mut sibling, b"sibling");
        let mut stolen = read(&sibling.disk, at + 4096, 4096).to_vec();
        // With a durable mark of zero it is no witness, so the torn store opens.
        stolen[72..80].fill(0);
        reseal(&mut stolen);
        put(&mut bench, 2, stolen.into());
        let mut bench = Bench::open(patched(&bench.disk, at, vec![0; 4096].into()), 1);
        note(&mut bench, b"both");
        assert_eq!(bench.reopen(CrashPolicy::KEEP_ALL, 1).store.note(b"sibling"), None);
    }
}

pub(super) fn reseal(meta: &mut [u8]) {
    let len = u32::from_le_bytes(meta[44..48].try_into().unwrap()) as usize;
    let crc = checksum(&meta[..len]);
    meta[8..12].copy_from_slice(&crc.to_le_bytes());
}

/// Whether the blocks of the ring that start with the magic are as many as the records written.
pub(super) fn has_only_headers(bench: &Bench) -> bool {
    let ring = read(&bench.disk, REGIONS_START, 2 << 20);
    let marked = ring.chunks(4096).filter(|block| block.starts_with(b"CWAL")).count();
    marked as u64 == log_of(&bench.disk).unwrap().next_lsn - 1
}

#[test]
fn direct_content_and_entries_logged_again_put_no_lookalike_in_the_ring() {
    for mut bench in both_layouts() {
        let data = Bytes::from([bytes(1, 1), bench.store.imitator().block(0, 1), bytes(2, 1)].concat());
        let content = vec![(object(pg(0), 1), vec![data_run(0, data.clone())])];
        bench.persist(Transaction { content, ..Transaction::new(pg(0), 0) });
        put(&mut bench, 1, data.clone());
        bench.checkpoint();
        assert!(has_only_headers(&bench));
        let mut bench = bench.reopen(CrashPolicy::LOSE_ALL, 1);
        for n in 0..2 {
            assert!(bench.read(pg(0), object(pg(0), n), 0, 3 * 4096).unwrap().data == data);
        }
    }
}

/// A guest chooses the checksums of its blocks, and a record's transactions list them.
#[test]
fn checksums_put_no_lookalike_in_the_ring() {
    for (shift, mut bench) in (0..4).flat_map(|shift| both_layouts().map(|bench| (shift, bench))) {
        let mut logged = write(1, object(pg(0), 0), 0, bytes(1, 1024));
        let EntryOp::Write { checksums, .. } = &mut logged.entry.op else { unreachable!() };
        *checksums = vec![u32::from_le_bytes(*b"CWAL").rotate_left(8 * shift); 1024].into();
        bench.persist(appended(pg(0), 0, vec![logged.clone()]));
        bench.persist(Transaction::new(pg(0), 0));
        assert!(has_only_headers(&bench));
        bench.checkpoint();
        assert!(has_only_headers(&bench));
        bench.persist(Transaction::new(pg(0), 1));
        assert_eq!(bench.reopen(CrashPolicy::LOSE_ALL, 1).loaded[&pg(0)].log, [logged.entry]);
    }
}

#[test]
fn a_newer_record_that_continues_the_chain_is_refused() {
    for (len, mut bench) in [10, 6000].into_iter().flat_map(|len| both_layouts().map(|bench| (len, bench))) {
        put(&mut bench, 1, bytes(1, 1));
        let at = head(&bench.disk);
        bench.store.put_note(b"note", vec![1; len].into());
        bench.settle();
        let mut record = read(&bench.disk, at, 8192).to_vec();
        record[4] = 3;
        reseal(&mut record);
        let refused = Bench::try_open(patched(&bench.disk, at, record.into()), 1).err().expect("it is refused");
        assert!(refused.to_string().contains("WAL record has format version 3"), "{refused}");
    }
}

/// The payload of the rotten record holds copies of an earlier header, whose length covers the only witness.
#[test]
fn lookalikes_do_not_hide_rot() {
    let mut bench = old_writer();
    put(&mut bench, 1, bytes(1, 16));
    let at = head(&bench.disk);
    let copy = read(&bench.disk, REGIONS_START, 4096);
    put(&mut bench, 2, copy.repeat(2).into());
    put(&mut bench, 3, bytes(3, 1));
    bench.disk.flip_bit(at + 9, 1);
    assert!(matches!(log_of(&bench.disk), Err(Error::CorruptLog { lsn: 2, witness: 3, .. })));
}

/// Every record is too far ahead to be a witness by its position, but together they fill the ring.
#[test]
fn superblocks_that_are_many_laps_old_are_refused() {
    for mut bench in both_layouts() {
        let old = COPIES.map(|at| (at, read(&bench.disk, at, 4096)));
        (1..=700).for_each(|seq| put(&mut bench, seq, bytes(seq, 4)));
        let disk = old.into_iter().fold(bench.disk.fork(), |disk, (at, block)| patched(&disk, at, block));
        assert!(matches!(log_of(&disk), Err(Error::CorruptLog { lsn: 1, .. })));
    }
}
