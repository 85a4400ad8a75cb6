//! Growing with the disk, and refusing one that has shrunk.

use cairn_disk::{CrashPolicy, SimDisk};

use super::crash::seeds;
use super::harness::{Bench, DISK_LEN, appended, bytes, formatted, object, pg, write};
use super::trim::copies;
use super::world::World;
use crate::superblock::COPIES;
use crate::{Error, Output, verify};

fn disk(len: u64, seed: u64) -> SimDisk {
    formatted(if seed.is_multiple_of(2) { SimDisk::new(len, seed) } else { SimDisk::thin(len, seed) })
}

/// Writes objects of 1 MiB until one is refused; returns the log's end.
fn fill_up(bench: &mut Bench, end: u64) -> u64 {
    let is_refused = |n: &u64| {
        let token = bench.store.submit(appended(pg(0), *n, vec![write(n + 1, object(pg(0), *n), 0, bytes(*n, 256))]));
        bench.answer(token) != Output::Persisted { token }
    };
    (end..).find(is_refused).unwrap()
}

#[test]
fn a_full_store_uses_new_space_and_either_superblock_leads_to_it() {
    for seed in 0..2 {
        let mut bench = Bench::open(disk(8 << 20, seed), seed);
        let before = fill_up(&mut bench, 0);
        let capacity = bench.store.usage().capacity;
        bench.disk = bench.disk.resized(16 << 20);
        bench.store.grow(16 << 20);
        bench.store.grow(4 << 20);
        bench.settle();
        assert_eq!((bench.store.device_len(), bench.store.usage().capacity), (16 << 20, capacity + (8 << 20)));
        assert_eq!(copies(&bench.disk).map(|copy| copy.unwrap().device_len), [16 << 20; 2]);
        let end = fill_up(&mut bench, before);
        assert!(end >= before + 7, "{before} {end}");
        for rotten in COPIES {
            let disk = bench.disk.fork().power_on(CrashPolicy::LOSE_ALL);
            assert_eq!(verify(&disk).unwrap().problems, []);
            disk.flip_bit(rotten + 200, 1);
            let mut bench = Bench::open(disk, seed);
            for n in 0..end {
                assert!(bench.read(pg(0), object(pg(0), n), 0, 1 << 20).unwrap().data == bytes(n, 256));
            }
        }
    }
}

#[test]
fn a_disk_that_has_shrunk_is_refused() {
    let error = Bench::try_open(disk(DISK_LEN, 0).resized(DISK_LEN - 4096), 0).err().unwrap();
    assert_eq!(error, Error::Shrunk { found: DISK_LEN - 4096, was: DISK_LEN });
    assert!(error.to_string().contains("give the disk its old size back"), "{error}");
}

/// Growth begins among records, checkpoints and the conversion of the log, and again while it is under way.
#[test]
fn growth_survives_a_cut_at_every_io() {
    for seed in 0..seeds(60) / 6 {
        let mut world = World::on(disk(DISK_LEN, seed), seed, 3);
        world.checkpoints = 50;
        (0..seed % 7).for_each(|_| world.operate());
        world.images = 2;
        for len in [DISK_LEN + (1 << 20), 2 * DISK_LEN] {
            world.bench.disk = world.bench.disk.resized(len);
            world.bench.store.grow(len);
            world.operate();
        }
        world.settle();
        let world = world.recover(CrashPolicy::LOSE_ALL, &format!("seed {seed}"));
        assert_eq!(world.bench.store.device_len(), 2 * DISK_LEN, "seed {seed}");
    }
}
