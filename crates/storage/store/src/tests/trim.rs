//! Returning free space to the host: what is trimmed, when, and what a power cut or a full filesystem does to it.

use std::collections::BTreeSet;

use cairn_disk::{CrashPolicy, Disk, Injection, SimDisk};

use super::crash::seeds;
use super::harness::{Bench, DISK_LEN, appended, bytes, formatted, object, pg, write};
use super::random::objects;
use super::world::{POLICIES, World};
use crate::key::{Part, RowKey};
use crate::segment::{Block, Segment};
use crate::superblock::{COPIES, Superblock};
use crate::walk::{Found, walk};
use crate::{IoOp, Output, Transaction};

/// Blocks that are holes.
fn holes(disk: &SimDisk) -> BTreeSet<u64> {
    let runs = std::iter::successors(disk.next_hole(0).unwrap(), |hole| disk.next_hole(hole.end).unwrap());
    runs.flat_map(|hole| hole.start / 4096..hole.end / 4096).collect()
}

/// The superblock in each slot, where it is valid.
pub(super) fn copies(disk: &SimDisk) -> [Option<Superblock>; 2] {
    COPIES.map(|at| {
        let mut block = vec![0; 4096];
        disk.read_at(at, &mut block).unwrap();
        Superblock::decode(&block).unwrap()
    })
}

/// The nodes and data blocks of both superblocks' checkpoints.
fn referenced(disk: &SimDisk) -> BTreeSet<u64> {
    let mut blocks = BTreeSet::new();
    for superblock in copies(disk) {
        let mut visit = |found: Found<'_>| {
            match found {
                Found::Node(block) => _ = blocks.insert(block),
                Found::Row(key, value) => {
                    if let (RowKey::Object(_, Part::Segment(_)), _) = RowKey::decode(key).unwrap() {
                        blocks.extend(Segment::decode(value).unwrap().blocks().filter_map(Block::at));
                    }
                }
            }
            Ok(())
        };
        walk(disk, superblock.unwrap().checkpoint.root, &mut visit).unwrap();
    }
    blocks
}

/// Writes `count` objects of 1 MiB after entry `end`, and commits them.
fn fill(bench: &mut Bench, end: u64, count: u64) {
    for n in end..end + count {
        bench.persist(appended(pg(0), n, vec![write(n + 1, object(pg(0), n), 0, bytes(n, 256))]));
    }
    bench.persist(Transaction::new(pg(0), end + count));
}

/// A store with `count` objects of 1 MiB in its last checkpoint, which are deleted since.
fn emptied(disk: SimDisk, count: u64) -> Bench {
    let mut bench = Bench::open(formatted(disk), 1);
    fill(&mut bench, 0, count);
    bench.checkpoint();
    let remove = (0..count).map(|n| object(pg(0), n)).collect();
    bench.persist(Transaction { remove, ..Transaction::new(pg(0), count) });
    bench
}

/// Runs trim rounds as the OSD does, and checks after every I/O that neither superblock leads to a hole.
fn trim_all(bench: &mut Bench) {
    for _ in 0..20 {
        if !bench.store.wants_trim() {
            return;
        }
        bench.store.trim();
        while bench.step() {
            assert!(holes(&bench.disk).is_disjoint(&referenced(&bench.disk)));
        }
    }
    panic!("trimming does not end");
}

#[test]
fn deleted_space_is_punched_and_filled_again_before_the_file_grows() {
    let mut bench = emptied(SimDisk::thin(48 << 20, 1), 20);
    let available = bench.store.usage().available();
    trim_all(&mut bench);
    let punched = holes(&bench.disk).len();
    assert!(punched > 18 * 256, "{punched} blocks");
    assert!(bench.store.usage().available() >= available, "holes count as free space");
    fill(&mut bench, 20, 10);
    assert!(holes(&bench.disk).len() < punched - 8 * 256);
}

#[test]
fn space_that_was_freed_before_a_restart_is_punched() {
    let mut bench = emptied(SimDisk::thin(48 << 20, 1), 20);
    bench.checkpoint();
    let mut bench = bench.reopen(CrashPolicy::LOSE_ALL, 1);
    trim_all(&mut bench);
    assert!(holes(&bench.disk).len() > 18 * 256);
}

#[test]
fn space_that_overwrites_reuse_is_not_punched() {
    let mut bench = Bench::open(formatted(SimDisk::thin(48 << 20, 1)), 1);
    for end in 0..96 {
        bench.persist(appended(pg(0), end, vec![write(end + 1, object(pg(0), 0), 0, bytes(end, 256))]));
        if end % 8 == 7 {
            bench.checkpoint();
        }
        if end % 4 == 3 {
            bench.store.trim();
            bench.settle();
            assert_eq!(holes(&bench.disk).len(), 0, "after {end} MiB");
        }
    }
    assert!(bench.store.wants_trim(), "there was a surplus");
}

/// Holes are never given out, in this incarnation or the next: a write to one would fail the store.
#[test]
fn holes_are_refused_on_a_full_filesystem_until_it_has_space() {
    for restart in [false, true] {
        let mut bench = emptied(SimDisk::thin(48 << 20, 1), 20);
        trim_all(&mut bench);
        if restart {
            bench = bench.reopen(CrashPolicy::KEEP_ALL, 1);
        }
        bench.disk.inject(Injection::Full(true));
        let is_taken = |bench: &mut Bench, end| {
            let token =
                bench.store.submit(appended(pg(0), end, vec![write(end + 1, object(pg(0), end), 0, bytes(1, 64))]));
            bench.answer(token) == Output::Persisted { token }
        };
        let end = (20..).find(|end| !is_taken(&mut bench, *end)).unwrap();
        bench.checkpoint();
        assert!((22..40).contains(&end) && bench.store.host_is_full(), "{end}");
        assert_eq!(bench.store.failure(), None);
        bench.disk.inject(Injection::Full(false));
        bench.checkpoint();
        assert!(!bench.store.host_is_full() && is_taken(&mut bench, end));
    }
}

#[test]
fn a_filled_hole_is_durable_before_a_record_names_it() {
    let mut bench = emptied(SimDisk::thin(48 << 20, 1), 20);
    trim_all(&mut bench);
    bench.disk.sync().unwrap();
    let punched = holes(&bench.disk).len();
    // Short writes, whose records need no sync of their own.
    let mut end = 20;
    let mut write_short = |bench: &mut Bench| {
        bench.persist(appended(pg(0), end, vec![write(end + 1, object(pg(0), end), 0, bytes(end, 15))]));
        end += 1;
    };
    while holes(&bench.disk).len() == punched {
        write_short(&mut bench);
    }
    let left = holes(&bench.disk).len();
    write_short(&mut bench);
    assert_eq!(holes(&bench.disk.power_on(CrashPolicy::LOSE_ALL)).len(), left);
}

#[test]
fn a_device_is_swept_once_after_a_start() {
    let mut bench = Bench::open(formatted(SimDisk::new(48 << 20, 1)), 1);
    fill(&mut bench, 0, 5);
    let mut bench = bench.reopen(CrashPolicy::KEEP_ALL, 1);
    bench.checkpoint();
    let (available, mut discarded) = (bench.store.usage().available(), 0);
    bench.store.trim();
    while let Some(io) = bench.store.poll_io() {
        if let IoOp::Discard { len, .. } = io.op {
            assert_eq!(bench.store.poll_io().map(|io| io.id), None, "one extent at a time");
            discarded += len;
        }
        bench.store.handle_io(io.id, io.op.perform(&bench.disk, cairn_disk::BufferPool::shared()));
    }
    assert!(discarded <= available && discarded > available - (1 << 20), "{discarded} of {available}");
    assert!(!bench.store.wants_trim() && bench.store.usage().available() == available);
    for n in 0..5 {
        assert!(bench.read(pg(0), object(pg(0), n), 0, 1 << 20).unwrap().data == bytes(n, 256));
    }
}

/// Overwrites that leave large free runs after a checkpoint.
fn churn(world: &mut World) {
    for n in 0..8 {
        let end = world.pgs[&pg(0)].now.end;
        let data = bytes(world.rng.next(), 150);
        world.submit(appended(pg(0), end, vec![write(end + 1, objects(pg(0))[n % 2], 0, data)]));
        world.settle();
    }
    world.bench.store.request_checkpoint();
    world.settle();
}

/// Trims run among writes, reads and checkpoints. Lost punches leave old data, kept ones zeros.
#[test]
fn trims_survive_a_cut_at_every_io() {
    for seed in 0..seeds(60) / 15 {
        let is_file = seed % 4 != 3;
        let disk = if is_file { SimDisk::thin(DISK_LEN, seed) } else { SimDisk::new(DISK_LEN, seed) };
        let mut world = World::on(formatted(disk), seed, 2);
        world.checkpoints = 20;
        for life in 0..2 {
            world.images = 0;
            churn(&mut world);
            let before = holes(&world.bench.disk);
            (0..4).for_each(|_| world.bench.store.trim());
            world.images = 3;
            let mut punched = false;
            for _ in 0..6 {
                world.bench.store.trim();
                world.operate();
                world.step();
                punched |= !holes(&world.bench.disk).is_subset(&before);
            }
            world.settle();
            assert!(punched || !is_file, "seed {seed}, life {life}: nothing was punched");
            let policy = POLICIES[world.rng.below(POLICIES.len() as u64) as usize];
            world = world.recover(policy, &format!("seed {seed}, life {life}"));
        }
    }
}
