//! Lost writes: the disk reports a block as durable but keeps its old contents. Unlike corrupt data, those bytes are valid in
//! themselves: a record of an older lap, a node of an older tree, an older superblock, older data. The allowed outcomes are
//! those of corruption, except that a single store cannot detect the loss of its last record. That case is tested as
//! `docs/design/disk-format.md` describes it.

use std::collections::BTreeMap;

use bytes::Bytes;
use cairn_disk::{CrashPolicy, Disk, SimDisk};
use cairn_types::PgId;

use super::crash::{new_world, seeds};
use super::harness::{Bench, Rng, appended, bytes, object, pg, write};
use super::model::PgModel;
use super::rot::{SPOTS, Spot, outcome, places, witnessed};
use crate::{Error, Transaction};

fn block(disk: &SimDisk, at: u64) -> Bytes {
    let mut block = vec![0; 4096];
    disk.read_at(at, &mut block).unwrap();
    block.into()
}

/// A copy of the disk in which one block is what it was on an earlier one.
fn with_old_block(disk: &SimDisk, earlier: &SimDisk, at: u64) -> SimDisk {
    let disk = disk.fork();
    disk.write_at(at, &[block(earlier, at)]).unwrap();
    disk.sync().unwrap();
    disk
}

/// Two runs, long enough to wrap the log and reuse blocks, and the disk as it was before each operation.
fn history(seed: u64) -> (SimDisk, BTreeMap<PgId, PgModel>, Vec<SimDisk>) {
    let mut world = new_world(seed);
    world.checkpoints = [0, 3, 10][seed as usize % 3];
    let (mut past, cut) = (Vec::new(), 150 + world.rng.below(100));
    for n in 0..250 {
        if n == cut {
            world = world.recover(CrashPolicy::HARSH, &format!("seed {seed}"));
        }
        past.push(world.bench.disk.fork());
        world.operate();
    }
    let (disk, models) = witnessed(world);
    (disk, models, past)
}

/// The blocks that were written over something, each with the last disk that had that. The latest come first.
fn overwritten<'a>(disk: &SimDisk, past: &'a [SimDisk], spot: Spot) -> Vec<(u64, &'a SimDisk)> {
    let before = |at: u64| {
        let now = block(disk, at);
        let when = past.iter().rposition(|earlier| block(earlier, at) != now)?;
        block(&past[when], at).iter().any(|byte| *byte != 0).then_some((when, at))
    };
    let mut found: Vec<_> = places(disk, spot).into_iter().filter_map(before).collect();
    found.sort_unstable();
    found.into_iter().rev().map(|(when, at)| (at, &past[when])).collect()
}

#[test]
fn a_lost_write_is_refused_in_words_or_named_block_by_block() {
    let mut seen: BTreeMap<Spot, (u32, u32, u64)> = BTreeMap::new();
    for seed in 0..seeds(120) / 10 {
        let (disk, models, past) = history(seed);
        let mut rng = Rng(seed << 24);
        for spot in SPOTS {
            let (opened, refused, bad) = seen.entry(spot).or_default();
            let mut blocks = overwritten(&disk, &past, spot);
            // Prefer late writes: most early ones are obsolete by now.
            for among in [16, 32, 64, usize::MAX].into_iter().take(blocks.len()) {
                let (at, earlier) = blocks.remove(rng.below(among.min(blocks.len()) as u64) as usize);
                match outcome(with_old_block(&disk, earlier, at), models.clone(), spot, seed, 1) {
                    Some(count) => (*opened, *bad) = (*opened + 1, *bad + count),
                    None => *refused += 1,
                }
            }
        }
    }
    println!("where, opened, refused, bad blocks: {seen:?}");
    assert!(
        seen[&Spot::Log].1 > 0 && seen[&Spot::LogData].2 > 0 && seen[&Spot::Index].1 > 0 && seen[&Spot::Area].2 > 0
    );
    let (a, b) = (seen[&Spot::Superblock(0)], seen[&Spot::Superblock(1)]);
    assert!(a.0 > 0 && b.0 > 0 && a.1 + b.1 > 0);
}

/// The first block of the first object is written, committed and copied to its place.
fn put(bench: &mut Bench, seq: u64, data: Bytes) {
    bench.persist(appended(pg(0), seq - 1, vec![write(seq, object(pg(0), 0), 0, data)]));
    bench.persist(Transaction::new(pg(0), seq));
    bench.checkpoint();
}

fn first_block(bench: &mut Bench) -> Option<Bytes> {
    bench.read(pg(0), object(pg(0), 0), 0, 4096).ok().map(|reply| reply.data)
}

/// The disk is then what a power cut before the flush leaves.
#[test]
fn a_lost_record_is_a_torn_tail_until_another_follows_it() {
    let mut bench = Bench::new(1);
    put(&mut bench, 1, bytes(1, 1));
    let earlier = bench.disk.fork();
    bench.persist(appended(pg(0), 1, vec![write(2, object(pg(0), 0), 0, bytes(2, 1))]));
    let mut record = places(&bench.disk, Spot::Log);
    record.retain(|at| block(&bench.disk, *at) != block(&earlier, *at));
    let [header, data] = record[..] else { panic!("{record:?}") };
    for at in [header, data] {
        let mut after = Bench::open(with_old_block(&bench.disk, &earlier, at), 1);
        assert_eq!(after.loaded[&pg(0)].end, 1, "the log does not claim what is gone");
        assert_eq!(first_block(&mut after), Some(bytes(1, 1)));
    }
    bench.persist(Transaction::new(pg(0), 2));
    let without = |at| Bench::try_open(with_old_block(&bench.disk, &earlier, at), 1);
    assert!(matches!(without(header), Err(Error::CorruptLog { .. })));
    assert_eq!(first_block(&mut without(data).unwrap()), None);
}

/// All blocks that end in the crc32c of their other bytes have one and the same crc32c.
fn sealed(fill: u64) -> Bytes {
    let mut data = bytes(fill, 1)[..4092].to_vec();
    data.extend(crc32c::crc32c(&data).to_le_bytes());
    data.into()
}

#[test]
fn a_lost_write_in_place_is_found_also_between_blocks_that_end_in_their_own_crc() {
    let after_loss = |old: Bytes, new: Bytes| {
        let mut bench = Bench::new(1);
        put(&mut bench, 1, old);
        let earlier = bench.disk.fork();
        put(&mut bench, 2, new.clone());
        let at = places(&bench.disk, Spot::Area).into_iter().find(|at| block(&bench.disk, *at) == new).unwrap();
        first_block(&mut Bench::open(with_old_block(&bench.disk, &earlier, at), 1))
    };
    assert_eq!(crc32c::crc32c(&sealed(1)), crc32c::crc32c(&sealed(2)));
    assert_eq!(after_loss(bytes(1, 1), bytes(2, 1)), None);
    assert_eq!(after_loss(sealed(1), sealed(2)), None);
}

/// The power goes before the flush: the record is there, and in the place of one of its blocks lies one of long ago.
#[test]
fn a_torn_write_is_dropped_also_over_blocks_that_end_in_their_own_crc() {
    // Enough to lap the log.
    const BEFORE: u64 = 120;
    let data = |fill| Bytes::from(sealed(fill).repeat(8));
    let mut bench = Bench::new(1);
    (1..BEFORE).for_each(|seq| put(&mut bench, seq, data(1)));
    put(&mut bench, BEFORE, data(2));
    let earlier = bench.disk.fork();
    bench.persist(appended(pg(0), BEFORE, vec![write(BEFORE + 1, object(pg(0), 0), 0, data(3))]));
    let replaced = |at: &u64| block(&bench.disk, *at) == sealed(3) && block(&earlier, *at) == sealed(1);
    let at = places(&bench.disk, Spot::LogData).into_iter().find(replaced).expect("a place is used again");
    let mut after = Bench::open(with_old_block(&bench.disk, &earlier, at), 1);
    assert_eq!(after.loaded[&pg(0)].end, BEFORE);
    assert!(after.read(pg(0), object(pg(0), 0), 0, 8 * 4096).unwrap().data == data(2), "the write before it is read");
}
