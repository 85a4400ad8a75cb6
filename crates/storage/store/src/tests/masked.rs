//! The masked log and the conversion to it. Each attempt of a guest runs on both layouts: it must succeed on the plain
//! log, which shows that it is real, and fail on the masked one.

use bytes::Bytes;
use cairn_disk::{CrashPolicy, SimDisk};

use super::harness::{Bench, bytes, object, pg};
use super::lookalike::{has_only_headers, head, log_of, old_writer, patched, put, read, reseal};
use crate::superblock::{COPIES, REGIONS_START};
use crate::{Error, read_superblock};

/// `attempt` gets a function that converts the store or does nothing, and says whether it fooled the store.
fn fools_only_the_plain_log(attempt: impl Fn(fn(&mut Bench)) -> bool) {
    assert!(attempt(|_| {}), "the plain log is not fooled");
    assert!(!attempt(Bench::convert), "the masked log is fooled");
}

fn is_refused(disk: SimDisk) -> bool {
    match Bench::try_open(disk, 1) {
        Ok(_) => false,
        Err(Error::CorruptLog { .. } | Error::CorruptIndex { .. }) => true,
        Err(error) => panic!("{error}"),
    }
}

fn note(bench: &mut Bench, value: &[u8]) {
    bench.store.put_note(b"note", Bytes::copy_from_slice(value));
    bench.settle();
}

/// A header as a guest could write it before the conversion: of version 1, or of version 2 with a guessed log id.
fn without_log_id(header: &[u8], version: u8) -> Bytes {
    let mut block = header.to_vec();
    block[4] = version;
    block[80..96].fill(version - 1);
    reseal(&mut block);
    block.into()
}

/// Other bytes with the same crc32c: adds the generator polynomial.
fn colliding(block: &[u8], at: usize) -> Bytes {
    let mut other = block.to_vec();
    other[at..].iter_mut().zip([0xf1, 0x76, 0xec, 0x05, 0x01]).for_each(|(byte, term)| *byte ^= term);
    assert_eq!(crc32c::crc32c(&other), crc32c::crc32c(block));
    other.into()
}

/// The store, and a guest's copy of it that differs only in the secret of its mount.
fn with_copy(convert: fn(&mut Bench)) -> (Bench, Bench) {
    let mut bench = Bench::new(1);
    convert(&mut bench);
    (Bench::open(bench.disk.fork(), 2), Bench::open(bench.disk.fork(), 3))
}

#[test]
fn an_old_block_does_not_continue_the_chain() {
    for (version, records) in [(1, 0), (1, 2), (2, 0), (2, 2)] {
        fools_only_the_plain_log(|convert| {
            let mut bench = Bench::new(1);
            convert(&mut bench);
            (1..=records).for_each(|seq| put(&mut bench, seq, bytes(seq, 1)));
            let next = without_log_id(&bench.store.imitator().block(0, 1), version);
            log_of(&patched(&bench.disk, head(&bench.disk), next)).map(|log| log.next_lsn) != Ok(records + 1)
        });
    }
}

/// Release 0.1.0 left the entry pending. A checkpoint logs it again, and only the data block of that record is written.
#[test]
fn an_old_entry_that_is_logged_again_is_no_witness() {
    for version in [1, 2] {
        fools_only_the_plain_log(|convert| {
            let mut bench = old_writer();
            let witness = without_log_id(&bench.store.imitator().witness(2, 1), version);
            put(&mut bench, 1, witness.clone());
            convert(&mut bench);
            let (before, at) = (bench.disk.fork(), head(&bench.disk) + 4096);
            bench.checkpoint();
            // With no index node to write, the record is built in the next turn.
            bench.settle();
            assert!(read(&bench.disk, at, 4096) == witness);
            is_refused(patched(&before, at, witness))
        });
    }
}

/// The note stands for a list of checksums with the magic at every offset modulo the block size.
#[test]
fn transactions_full_of_the_magic_put_no_lookalike_in_the_ring() {
    fools_only_the_plain_log(|convert| {
        let mut bench = Bench::new(1);
        convert(&mut bench);
        let value = [b"CWAL".repeat(1025), vec![0]].concat().repeat(4);
        note(&mut bench, &value);
        let bench = bench.reopen(CrashPolicy::LOSE_ALL, 1);
        assert!(bench.store.note(b"note").is_some_and(|found| *found == value));
        !has_only_headers(&bench)
    });
}

#[test]
fn stale_bytes_do_not_complete_a_torn_record() {
    fools_only_the_plain_log(|convert| {
        let (mut bench, mut copy) = with_copy(convert);
        let at = head(&bench.disk) + 4096;
        note(&mut copy, &[1; 6000]);
        note(&mut bench, &[1; 6000]);
        let torn = patched(&bench.disk, at, colliding(&read(&copy.disk, at, 4096), 100));
        Bench::open(torn, 1).store.note(b"note").is_some()
    });
}

#[test]
fn stale_bytes_do_not_pass_for_a_lost_index_node() {
    fools_only_the_plain_log(|convert| {
        let (mut bench, mut copy) = with_copy(convert);
        for bench in [&mut bench, &mut copy] {
            note(bench, &[1; 500]);
            bench.checkpoint();
        }
        let at = read_superblock(&bench.disk).unwrap().unwrap().checkpoint.root.unwrap().block * 4096;
        !is_refused(patched(&bench.disk, at, colliding(&read(&copy.disk, at, 4096), 200)))
    });
}

/// The guest knows the log id. It stores a header with a wrong bit in the magic and eight in the id.
#[test]
fn rot_does_not_turn_data_into_a_header() {
    let bits = || (0..8).map(|bit| (80, bit)).chain([(0, 0)]);
    fools_only_the_plain_log(|convert| {
        let mut bench = Bench::new(1);
        convert(&mut bench);
        let mut block = bench.store.imitator().witness(1, 1).to_vec();
        bits().for_each(|(byte, bit)| block[byte] ^= 1 << bit);
        put(&mut bench, 1, block.into());
        let torn = patched(&bench.disk, REGIONS_START, vec![0; 4096].into());
        bits().for_each(|(byte, bit)| torn.flip_bit(REGIONS_START + 4096 + byte as u64, bit));
        is_refused(torn)
    });
}

#[test]
fn a_store_writes_nothing_new_until_it_is_converted() {
    let mut bench = Bench::new(1);
    put(&mut bench, 1, bytes(1, 1));
    put(&mut bench, 2, bytes(2, 1));
    bench.checkpoint();
    let root = read_superblock(&bench.disk).unwrap().unwrap().checkpoint.root.unwrap().block * 4096;
    let record = read(&bench.disk, REGIONS_START, 4096);
    assert_eq!((&record[4..6], &record[80..96]), (&[1, 0][..], &[0; 16][..]));
    assert_eq!(read(&bench.disk, root, 4096)[24..32], [0; 8]);
    let incompat = |disk: &SimDisk| COPIES.map(|at| read(disk, at, 4096)[32]);
    assert_eq!(incompat(&bench.disk), [0, 0]);
    bench.convert();
    assert_eq!(incompat(&bench.disk), [1, 1]);
    let mut bench = bench.reopen(CrashPolicy::LOSE_ALL, 2);
    let ios = bench.disk.io_index();
    bench.convert();
    assert_eq!(bench.disk.io_index(), ios, "a store is converted once");
}

#[test]
fn masked_writes_take_as_many_ios_as_plain_ones() {
    let [plain, masked] = [Bench::new(1), Bench::masked(1)].map(|mut bench| {
        let before = bench.disk.io_index();
        (1..=8).for_each(|seq| put(&mut bench, seq, bytes(seq, seq as u32 * 3)));
        (bench.disk.io_index() - before, head(&bench.disk))
    });
    assert_eq!(masked, plain);
}

#[test]
fn rot_in_the_last_plain_record_is_no_torn_tail() {
    let mut bench = Bench::new(1);
    put(&mut bench, 1, bytes(1, 1));
    bench.convert();
    bench.disk.flip_bit(REGIONS_START + 9, 1);
    assert!(matches!(log_of(&bench.disk), Err(Error::CorruptLog { lsn: 1, .. })));
}

/// The conversion comes before the record that declares the write dropped, so it must not raise the durable mark.
#[test]
fn a_torn_write_stays_dropped_across_the_conversion() {
    let mut bench = Bench::new(1);
    put(&mut bench, 1, bytes(1, 1));
    let torn = patched(&bench.disk, REGIONS_START + 4096, vec![0; 4096].into());
    for ios in 1..=3 {
        let mut bench = Bench::open(torn.fork(), 1);
        bench.store.convert_log();
        (0..ios).for_each(|_| assert!(bench.step()));
        let mut bench = bench.reopen(CrashPolicy::LOSE_ALL, 2);
        assert_eq!((bench.lost.len(), bench.list(pg(0), 4).contains(&object(pg(0), 0))), (0, false), "{ios} I/Os");
    }
}

#[test]
fn superblocks_from_before_the_conversion_do_not_cut_off_masked_records() {
    let mut bench = Bench::new(1);
    let old = COPIES.map(|at| (at, read(&bench.disk, at, 4096)));
    bench.convert();
    put(&mut bench, 1, bytes(1, 1));
    let disk = old.into_iter().fold(bench.disk.fork(), |disk, (at, block)| patched(&disk, at, block));
    assert!(log_of(&disk).unwrap_err().to_string().contains("precedes the log's conversion"));
}
