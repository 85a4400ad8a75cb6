//! Tests that a rejoin copies little more than what was written during the absence, and that the OSD regains its share of
//! primaries. The amount written comes from the clients' history, since the primary's own record is under test. Snapshots are
//! off, because merges also change blocks.

use cairn_types::{ObjectId, PoolId, SnapId};

use crate::Options;
use crate::bus::{MS, Nanos, SECOND};
use crate::history::{Block, BlockOp};
use crate::world::{BLOCKS_PER_OBJECT, World};

const AWAY: Nanos = 5 * SECOND;

/// Takes an OSD down for a while, and returns how many of its blocks clients changed meanwhile.
fn dirtied_in_absence(world: &mut World, index: usize) -> u64 {
    let (id, left) = (world.osds[index].id().expect("it has registered"), world.bus.now);
    world.kill_osd(index, false, AWAY, Some(5 * MS));
    world.until(left + AWAY + 3 * SECOND, |_| false);
    let map = world.newest_map();
    assert!(map.pgs.values().all(|config| config.isr.len() == 3), "it is back");
    let is_its = |(volume, block): Block| {
        let object = ObjectId { pool: PoolId(1), volume, index: block / BLOCKS_PER_OBJECT, snapshot: SnapId::HEAD };
        map.pg_of(object.pool, object.hash()).is_some_and(|(_, config)| config.isr.contains(&id))
    };
    let missed = |op: &BlockOp| op.is_write && op.begun < left + AWAY && op.ended.is_none_or(|at| at > left);
    world.history.blocks.iter().filter(|(block, ops)| is_its(**block) && ops.iter().any(missed)).count() as u64
}

#[test]
fn a_rejoin_copies_what_was_dirtied() {
    let (mut dirty, mut pushed) = (0, 0);
    for seed in 1..=3 {
        let options = Options { groups: false, writes_until: Some(Nanos::MAX), ..Options::default() };
        let mut world = World::new(seed, options);
        world.clients.iter_mut().for_each(|client| client.profile.snapshots = 0);
        world.begin();
        world.until(12 * SECOND, |_| false);
        dirty += dirtied_in_absence(&mut world, 1) + dirtied_in_absence(&mut world, 3);
        assert_eq!(world.failure, None, "seed {seed}");
        assert!(!world.bus.stats.sometimes.contains_key("a fill from nothing"));
        pushed += world.bus.stats.pushed_blocks;
    }
    println!("{dirty} blocks dirtied while an OSD was away, {pushed} copied: {:.2}", pushed as f64 / dirty as f64);
    assert!(dirty > 100 && pushed * 10 <= dirty * 11, "{pushed} blocks copied for {dirty} that were dirtied");
}

#[test]
fn who_has_come_back_leads_again_after_a_while() {
    let options = Options { groups: false, missed_maps: false, lead_back_ms: Some(6000), ..Options::default() };
    let mut world = World::new(1, options);
    world.begin();
    world.until(12 * SECOND, |_| false);
    let id = world.osds[1].id();
    let led = |world: &World| world.newest_map().pgs.values().filter(|config| config.primary == id).count();
    let before = led(&world);
    dirtied_in_absence(&mut world, 1);
    assert!(before > 0 && led(&world) == 0, "it led {before} groups, and leads none so soon");
    world.until(world.bus.now + 8 * SECOND, |_| false);
    assert_eq!((led(&world), &world.failure), (before, &None));
}
