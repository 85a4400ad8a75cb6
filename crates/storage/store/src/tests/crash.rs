//! Random histories with the power cut at any I/O, again and again on the same disk. `CAIRN_SEEDS` asks for more of
//! them.

use cairn_disk::{CrashPolicy, Injection, SimDisk};
use cairn_types::{ObjectId, PgId};

use super::harness::{DISK_LEN, Rng, appended, bytes, formatted, pg, write, zero};
use super::random::{join_slice, joins, objects};
use super::world::{POLICIES, World};
use crate::{Transaction, read_superblock};

const PGS: u32 = 3;

pub(super) fn new_world(seed: u64) -> World {
    World::on(formatted(SimDisk::new(DISK_LEN, seed)), seed, PGS)
}

fn policy(rng: &mut Rng) -> CrashPolicy {
    POLICIES[rng.below(POLICIES.len() as u64) as usize]
}

/// How many seeds: more on demand, by the environment.
pub(super) fn seeds(usual: u64) -> u64 {
    std::env::var("CAIRN_SEEDS").ok().and_then(|text| text.parse().ok()).unwrap_or(usual)
}

/// Several runs on one disk, each ended by a power cut at some I/O.
pub(super) fn lives(seed: u64) {
    let mut world = new_world(seed);
    for life in 0..6 {
        let cut = world.bench.disk.io_index() + 1 + world.rng.below(120);
        world.bench.disk.inject(Injection::PowerOffAt(cut));
        while world.bench.disk.powered() {
            world.operate();
        }
        let policy = policy(&mut world.rng);
        world = world.recover(policy, &format!("seed {seed} life {life}"));
    }
}

#[test]
fn random_histories_survive_random_power_cuts() {
    (0..seeds(60)).for_each(lives);
}

#[test]
fn long_histories_wrap_the_log_and_reuse_space() {
    for seed in 100..100 + seeds(60) / 15 {
        let mut world = new_world(seed);
        for life in 0..3 {
            for _ in 0..400 {
                world.operate();
            }
            assert_eq!(world.bench.store.failure(), None);
            let policy = policy(&mut world.rng);
            world = world.recover(policy, &format!("seed {seed} life {life}"));
        }
    }
}

/// One history, and what every one of its I/Os leaves under every policy, checkpoints included.
pub(super) fn every_io(seed: u64) -> u64 {
    let mut world = new_world(seed);
    world.images = POLICIES.len();
    world.checkpoints = if seed.is_multiple_of(2) { 3 } else { 30 };
    for _ in 0..40 {
        world.operate();
    }
    world.bench.store.request_checkpoint();
    world.settle();
    world.looked_at
}

/// The same for a later run: the older superblock refers to an index whose nodes are eventually reused.
pub(super) fn every_io_of_a_later_life(seed: u64) {
    let mut world = new_world(seed);
    world.checkpoints = 30;
    for _ in 0..30 {
        world.operate();
    }
    world.bench.store.request_checkpoint();
    world.settle();
    let mut world = world.recover(CrashPolicy::KEEP_ALL, &format!("seed {seed}"));
    for _ in 0..20 {
        world.operate();
        world.bench.store.request_checkpoint();
        world.settle();
    }
    world.images = POLICIES.len();
    for _ in 0..6 {
        world.operate();
        world.bench.store.request_checkpoint();
        world.settle();
    }
}

#[test]
fn later_lives_survive_a_cut_at_every_io() {
    (0..seeds(60) / 15).for_each(every_io_of_a_later_life);
}

#[test]
fn random_histories_survive_a_cut_at_every_io() {
    let images: u64 = (0..seeds(60) / 10).map(every_io).sum();
    assert!(images > 300 * (seeds(60) / 10), "{images} images");
}

/// The conversion begins at each of the first I/Os of a history with many checkpoints.
#[test]
fn conversions_survive_a_cut_at_every_io() {
    for seed in 0..seeds(60) / 3 {
        let mut world = new_world(2000 + seed);
        (world.convert_after, world.checkpoints) = (Some(seed % 20), 50);
        while world.convert_after != Some(0) {
            world.operate();
        }
        world.images = 2;
        world.operate();
        world.operate();
        world.settle();
        assert!(read_superblock(&world.bench.disk).unwrap().unwrap().masked_log.is_some(), "seed {seed}");
    }
}

/// Each layer of a PG gets a long write, zeros and a short write, which cover those of the layer below in part.
fn fill_layers(world: &mut World, id: PgId) {
    for (object, n) in objects(id).into_iter().zip(0..) {
        let end = world.pgs[&id].now.end;
        let long = write(end + 1, object, 3 * n, bytes(world.rng.next(), 18));
        let short = write(end + 3, object, 61 + n, bytes(world.rng.next(), 3));
        world.submit(appended(id, end, vec![long, zero(end + 2, object, 59 + n, 2, false), short]));
    }
    world.settle();
}

/// Entry by entry, and a slice only when the one before it is committed.
fn join(world: &mut World, id: PgId, layer: ObjectId, below: ObjectId) {
    while world.pgs[&id].now.tip().contains_key(&layer) {
        let commit = world.pgs[&id].now.end;
        for logged in join_slice(&world.pgs[&id].now, layer, below) {
            world.submit(appended(id, commit, vec![logged]));
            if world.rng.chance(20) {
                world.bench.store.request_checkpoint();
            }
            world.step();
        }
        world.settle();
    }
    world.submit(Transaction::new(id, world.pgs[&id].now.end));
    world.settle();
}

/// Snapshots are deleted one after the other. Each layer ends up over the one below, and is not named any more.
#[test]
fn joins_of_layers_survive_a_cut_at_every_io() {
    for seed in 0..seeds(60) / 30 {
        let (mut world, id) = (new_world(seed), pg(0));
        fill_layers(&mut world, id);
        world.images = POLICIES.len();
        for (layer, below) in joins(id) {
            let mut wanted = world.pgs[&id].now.tip();
            let above = wanted.remove(&layer).unwrap();
            wanted.get_mut(&below).unwrap().extend(above);
            join(&mut world, id, layer, below);
            world.bench.store.request_checkpoint();
            world.settle();
            let context = format!("seed {seed}, {layer} joined");
            world = world.recover(CrashPolicy::LOSE_ALL, &context);
            assert!(world.pgs[&id].now.tip() == wanted, "{context}");
            assert!(!world.bench.layers.contains(&(layer.volume, layer.snapshot)), "{context}");
        }
        assert!(world.looked_at > 200, "{} images", world.looked_at);
    }
}

/// Each sync of a history fails in turn. The store stops at once and permanently, acknowledges nothing more, and reopens as
/// it would after a power cut at that point.
#[test]
fn every_failed_sync_is_the_end() {
    let mut failed = 0;
    for seed in 0..seeds(60) / 15 {
        for nth in 0.. {
            let mut world = new_world(1000 + seed);
            world.bench.disk.inject(Injection::SyncErrorAt(nth));
            for _ in 0..20 {
                world.operate();
            }
            world.bench.store.request_checkpoint();
            world.settle();
            if world.bench.store.failure().is_none() {
                assert!(nth > 10, "{nth} syncs");
                break;
            }
            let (acknowledged, ios) = (world.acknowledged(), world.bench.disk.io_index());
            for _ in 0..10 {
                world.operate();
            }
            world.settle();
            assert_eq!((world.acknowledged(), world.bench.disk.io_index()), (acknowledged, ios));
            let policy = policy(&mut world.rng);
            world.recover(policy, &format!("seed {seed}, sync {nth} failed"));
            failed += 1;
        }
    }
    assert!(failed > 10 * (seeds(60) / 15), "{failed} syncs failed");
}
