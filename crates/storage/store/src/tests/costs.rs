//! What a write costs: flushes, operations and bytes of the device.

use cairn_disk::{BufferPool, SimDisk};

use super::harness::{Bench, DISK_LEN, appended, bytes, formatted, object, pg, write};
use crate::{IoOp, Output};

/// Flushes and acknowledged writes of 4 KiB, with so many of different groups under way. The disk completes one
/// operation at a time, and the group of writes that wait for a flush is everything that came since the last one.
fn flushes(depth: u32, writes: u64) -> f64 {
    let mut bench = Bench::new(1);
    let mut ends = vec![0u64; depth as usize];
    let (mut begun, mut acked) = (0, 0);
    let before = bench.disk.syncs();
    let mut under_way = std::collections::BTreeMap::new();
    while acked < writes {
        for group in 0..depth {
            if begun < writes && !under_way.values().any(|other| *other == group) {
                let end = &mut ends[group as usize];
                let (p, at) = (pg(group), (*end % 64) as u32);
                let t = appended(p, *end, vec![write(*end + 1, object(pg(group % 4), 0), at, bytes(begun, 1))]);
                under_way.insert(bench.store.submit(t), group);
                *end += 1;
                begun += 1;
            }
        }
        assert!(bench.step(), "something is under way");
        for output in std::mem::take(&mut bench.outputs) {
            let Output::Persisted { token } = output else { panic!("{output:?}") };
            under_way.remove(&token);
            acked += 1;
        }
    }
    (bench.disk.syncs() - before) as f64 / acked as f64
}

#[test]
fn a_write_alone_costs_one_flush_and_many_share_one() {
    let (alone, many) = (flushes(1, 2000), flushes(32, 8000));
    println!("flushes per acknowledged 4 KiB write: {alone:.3} at QD1, {many:.3} at QD32");
    assert!(alone <= 1.05, "{alone}");
    assert!(many <= 0.1, "{many}");
}

/// Writes to many segments, so that a checkpoint has many nodes and blocks to write.
#[test]
fn a_checkpoint_that_nobody_waits_for_comes_in_no_burst() {
    let mut bench = Bench::new(1);
    let (mut most, mut syncs) = (0, 0);
    for end in 0..1500 {
        let entry = write(end + 1, object(pg(0), 0), (end * 67 % 512) as u32, bytes(end, 1));
        bench.store.submit(appended(pg(0), end, vec![entry]));
        let before = bench.disk.syncs();
        let operations = std::iter::from_fn(|| bench.step().then_some(())).count();
        // By then every block has its place.
        if end >= 600 {
            (most, syncs) = (most.max(operations), syncs + bench.disk.syncs() - before);
        }
    }
    assert!(syncs > 904, "there were checkpoints: {syncs}");
    assert!(most <= 10, "{most} operations of the disk for one write");
}

/// For overwrites of so many blocks at these, one after the other: writes to their places, and the most that one of them causes.
fn copies(len: u32, blocks: impl Iterator<Item = u32>) -> (usize, usize) {
    let mut bench = Bench::new(1);
    let o = object(pg(0), 0);
    bench.store.submit(appended(pg(0), 0, vec![write(1, o, 0, bytes(0, 1024))]));
    bench.store.submit(appended(pg(0), 1, Vec::new()));
    bench.settle();
    let area = crate::read_superblock(&bench.disk).unwrap().unwrap().shard().area_start;
    let (mut all, mut most) = (0, 0);
    for (end, at) in (1..).zip(blocks) {
        bench.store.submit(appended(pg(0), end, vec![write(end + 1, o, at, bytes(end, len))]));
        let before = all;
        while let Some(io) = bench.store.poll_io() {
            all += usize::from(matches!(io.op, IoOp::Write { offset, .. } if offset >= area));
            bench.store.handle_io(io.id, io.op.perform(&bench.disk, BufferPool::shared()));
        }
        most = most.max(all - before);
    }
    (all, most)
}

#[test]
fn a_lone_block_goes_to_its_place_at_once_and_others_wait_for_company() {
    assert_eq!(copies(1, (0..21).map(|far| far * 48)), (20, 1), "all but the last, which is not committed");
    for at in 0..16 {
        assert_eq!(copies(2, std::iter::repeat_n(at, 20)), (1, 1), "again and again at {at}");
    }
    assert_eq!(copies(1, 0..60), (2, 1), "the first, and a run of all that may wait");
}

/// For writes of so many blocks at these places: MiB that go to a new sparse file, and how many MiB into its area they reach.
fn on_a_sparse_file(blocks: u32, places: impl Iterator<Item = u32>) -> (usize, u64) {
    let mut bench = Bench::open(formatted(SimDisk::sparse(DISK_LEN, 1)), 1);
    bench.settle();
    let (mut written, mut last) = (0, 0);
    for (end, at) in (0..).zip(places) {
        bench.store.submit(appended(pg(0), end, vec![write(end + 1, object(pg(0), 0), at, bytes(end, blocks))]));
        while let Some(io) = bench.store.poll_io() {
            if let IoOp::Write { offset, pieces, .. } = &io.op {
                written += pieces.iter().map(|piece| piece.len()).sum::<usize>();
                last = last.max(*offset);
            }
            bench.store.handle_io(io.id, io.op.perform(&bench.disk, BufferPool::shared()));
        }
    }
    let area = crate::read_superblock(&bench.disk).unwrap().unwrap().shard().area_start;
    (written >> 20, (last - area) >> 20)
}

#[test]
fn large_writes_fill_a_sparse_file_without_zeros_before_them() {
    assert_eq!(on_a_sparse_file(64, (0..32).map(|segment| segment * 64)).0, 8);
}

#[test]
fn overwrites_do_not_grow_a_sparse_file() {
    assert!(on_a_sparse_file(1, std::iter::repeat_n(0, 600)).1 < 2);
}
