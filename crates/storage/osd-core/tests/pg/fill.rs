//! Interrupted backfills between two OSDs with their own disks: after a restart, the backfilled OSD gets the remainder and
//! what changed meanwhile. Also covers the same two OSDs when both are in sync.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use cairn_osd_core::{Config, ConnId, LoadedPg, OsdCore, Output, Time, Transaction};
use cairn_types::io::{BlockState, ClientOp, ClientRequest, ReadData};
use cairn_types::map::{ClusterMap, PgConfig, VolumeFence};
use cairn_types::peer::{EntryOp, LogEntry, LogPoint, Missing, ObjectKey, PeerMessage, PgMessage, RunContent};
use cairn_types::{
    BLOCK_SIZE, ConfVersion, Epoch, Generation, Incarnation, ObjectId, OsdId, PgId, PoolId, RequestId, SessionId,
    SnapId, TraceId, Version, VolumeId, block_checksum,
};

use crate::maps;

const PG: PgId = PgId { pool: PoolId(1), index: 0 };
const PRIMARY: OsdId = OsdId(1);
const JOINER: OsdId = OsdId(2);
const VOLUME: VolumeId = VolumeId(1);
const OBJECTS: u64 = 40;
const OBJECT_BLOCKS: u32 = 16;

/// A map in which the second OSD is backfilled in the given incarnation. With incarnation 0 there is only one OSD.
fn map(epoch: u64, life: u64) -> Arc<ClusterMap> {
    let pool = maps::pool(2, 1, 1);
    let joiner = Some(JOINER).filter(|_| life > 0);
    let config = PgConfig {
        c: ConfVersion(1 + life.min(1)),
        interval: ConfVersion(1),
        primary: Some(PRIMARY),
        isr: vec![PRIMARY],
        acting: vec![PRIMARY],
        backfill: joiner.into_iter().collect(),
        up: [PRIMARY].into_iter().chain(joiner).collect(),
        ..PgConfig::default()
    };
    let mut osds: BTreeMap<_, _> = [PRIMARY, JOINER].map(|id| (id, maps::osd(id))).into();
    osds.get_mut(&JOINER).unwrap().incarnation = Incarnation(life);
    let fence = VolumeFence { pool: PG.pool, generations: [Generation(1)].into(), ..VolumeFence::default() };
    Arc::new(ClusterMap {
        epoch: Epoch(epoch),
        pools: [(pool.id, pool)].into(),
        osds,
        pgs: [(PG, config)].into(),
        volumes: [(VOLUME, fence)].into(),
        ..ClusterMap::default()
    })
}

/// Both are members, and these in sync.
fn wanted(epoch: u64, c: u64, life: u64, isr: &[OsdId]) -> Arc<ClusterMap> {
    let mut map = Arc::unwrap_or_clone(map(epoch, life));
    let config = map.pgs.get_mut(&PG).unwrap();
    config.c = ConfVersion(c);
    config.isr = isr.to_vec();
    config.acting = vec![PRIMARY, JOINER];
    config.backfill.clear();
    Arc::new(map)
}

fn object(index: u64) -> ObjectId {
    ObjectId { pool: PG.pool, volume: VOLUME, index, snapshot: SnapId(0) }
}

/// A byte stands for a block.
type Content = BTreeMap<ObjectKey, BTreeMap<u32, u8>>;

fn blocks(offset: u32, len: u32) -> std::ops::Range<u32> {
    offset / BLOCK_SIZE..(offset + len) / BLOCK_SIZE
}

fn apply(content: &mut Content, op: &EntryOp, byte: u8) {
    let key = ObjectKey::new(op.object());
    let (offset, len) = op.span(OBJECT_BLOCKS * BLOCK_SIZE);
    let object = content.entry(key).or_default();
    match op {
        EntryOp::Write { .. } => object.extend(blocks(offset, len).map(|block| (block, byte))),
        EntryOp::Zero { .. } | EntryOp::Remove { .. } => object.retain(|block, _| !blocks(offset, len).contains(block)),
    }
    content.retain(|_, object| !object.is_empty());
}

/// The state that survives a restart.
#[derive(Clone, Default)]
struct Disk {
    content: Content,
    log: Vec<LogEntry>,
    pending: BTreeMap<u64, (EntryOp, Bytes)>,
    commit: u64,
    attributes: BTreeMap<Vec<u8>, Bytes>,
}

impl Disk {
    fn store(&mut self, transaction: Transaction) {
        if let Some(to) = transaction.rewind {
            self.pending.split_off(&(to + 1));
            self.log.retain(|entry| entry.version.seq <= to);
        }
        self.commit = transaction.commit;
        while let Some(entry) = self.pending.first_entry().filter(|entry| *entry.key() <= self.commit) {
            let (op, data) = entry.remove();
            apply(&mut self.content, &op, data.first().copied().unwrap_or_default());
        }
        if transaction.restart.is_some() {
            self.log.clear();
        }
        for logged in transaction.append {
            self.pending.insert(logged.entry.version.seq, (logged.entry.op.clone(), logged.data));
            self.log.push(logged.entry);
        }
        for (object, runs) in transaction.content {
            let object = self.content.entry(ObjectKey::new(object)).or_default();
            for run in runs {
                match &run.content {
                    RunContent::Data { data, .. } => {
                        let byte = |block: u32| data[(block * BLOCK_SIZE - run.offset) as usize];
                        object.extend(blocks(run.offset, run.len).map(|block| (block, byte(block))));
                    }
                    RunContent::Absent => object.retain(|block, _| !blocks(run.offset, run.len).contains(block)),
                    RunContent::Zero => unreachable!("nobody writes zeros here"),
                }
            }
        }
        self.content.retain(|object, blocks| !transaction.remove.contains(&object.object()) && !blocks.is_empty());
        self.log.retain(|entry| transaction.trim.is_none_or(|through| entry.version.seq > through));
        for (key, value) in transaction.attributes {
            match value {
                Some(value) => self.attributes.insert(key, value),
                None => self.attributes.remove(&key),
            };
        }
    }

    /// Pending entries count.
    fn seen(&self) -> Content {
        let mut content = self.content.clone();
        for (op, data) in self.pending.values() {
            apply(&mut content, op, data.first().copied().unwrap_or_default());
        }
        content
    }

    fn read(&self, object: ObjectId, offset: u32, len: u32) -> ReadData {
        let content = self.seen().remove(&ObjectKey::new(object)).unwrap_or_default();
        let (mut data, mut states) = (Vec::new(), Vec::new());
        for block in blocks(offset, len) {
            let bytes = vec![content.get(&block).copied().unwrap_or_default(); BLOCK_SIZE as usize];
            let state = BlockState::Data { checksum: block_checksum(&bytes) };
            states.push(if content.contains_key(&block) { state } else { BlockState::Absent });
            data.extend(bytes);
        }
        ReadData { data: data.into(), blocks: states }
    }

    fn load(&self) -> LoadedPg {
        LoadedPg {
            commit: self.commit,
            log: self.log.clone(),
            pending: self.pending.iter().map(|(seq, (_, data))| (*seq, data.clone())).collect(),
            attributes: self.attributes.clone().into_iter().collect(),
        }
    }
}

struct World {
    now: Time,
    cores: BTreeMap<OsdId, (Incarnation, OsdCore)>,
    disks: BTreeMap<OsdId, Disk>,
    under_way: VecDeque<(OsdId, Incarnation, OsdId, PeerMessage)>,
    /// Blocks that were copied, objects that were emptied away, and how recoveries began.
    pushed: u32,
    removed: usize,
    began: Vec<Missing>,
    /// The primary asks that the other be taken for whole.
    is_whole: bool,
    requests: u64,
    pushes: u32,
    beats: u32,
    replies: u32,
    reported_down: bool,
}

impl World {
    /// The primary has all objects, and the joiner's first incarnation is running.
    fn new() -> Self {
        let mut world = Self::alone();
        world.start(JOINER, 1, &map(2, 1));
        world
    }

    /// The primary has all objects.
    fn alone() -> Self {
        let mut world = Self {
            now: Time(0),
            cores: BTreeMap::new(),
            disks: [PRIMARY, JOINER].map(|id| (id, Disk::default())).into(),
            under_way: VecDeque::new(),
            pushed: 0,
            removed: 0,
            began: Vec::new(),
            is_whole: false,
            requests: 0,
            pushes: 0,
            beats: 0,
            replies: 0,
            reported_down: false,
        };
        world.start(PRIMARY, 1, &map(1, 0));
        for index in 0..OBJECTS {
            world.write(index, 0, OBJECT_BLOCKS, 1);
        }
        world.until(|world| world.disks[&PRIMARY].seen().len() as u64 == OBJECTS);
        world.write_much(0..OBJECTS, 2);
        world
    }

    /// Both are in sync, and have had nothing to do for long.
    fn at_rest() -> Self {
        let mut world = Self::new();
        world.finish();
        world.follow(&wanted(3, 3, 1, &[PRIMARY, JOINER]));
        world.pass(10_000);
        world
    }

    fn follow(&mut self, map: &Arc<ClusterMap>) {
        for (_, core) in self.cores.values_mut() {
            core.handle_map(self.now, Arc::clone(map));
        }
    }

    fn pass(&mut self, ms: u64) {
        let end = self.now.plus_ms(ms);
        self.until(|world| world.now >= end);
    }

    /// Starts an incarnation from what is on its disk.
    fn start(&mut self, osd: OsdId, life: u64, map: &Arc<ClusterMap>) {
        let life = Incarnation(life);
        let config = Config { log_entries: 8, page: 6, ..Config::new(osd, life, Epoch(1)) };
        let disk = &self.disks[&osd];
        let pgs = if disk.attributes.is_empty() { Vec::new() } else { vec![(PG, disk.load())] };
        let (core, damaged) = OsdCore::load(config, 1, self.now, Epoch(1), pgs);
        assert!(damaged.is_empty(), "{damaged:?}");
        self.cores.insert(osd, (life, core));
        self.follow(map);
    }

    fn kill(&mut self, osd: OsdId) {
        self.cores.remove(&osd);
        self.under_way.retain(|(from, _, to, _)| *from != osd && *to != osd);
    }

    fn until(&mut self, done: impl Fn(&Self) -> bool) {
        let end = self.now.plus_ms(120_000);
        while !done(self) {
            assert!(self.now < end, "not in two minutes");
            self.step();
        }
    }

    /// One message arrives, or time goes on.
    fn step(&mut self) {
        for osd in self.cores.keys().copied().collect::<Vec<_>>() {
            while let Some(output) = self.cores.get_mut(&osd).and_then(|(_, core)| core.poll_output()) {
                self.carry_out(osd, output);
            }
        }
        if let Some((from, life, to, message)) = self.under_way.pop_front() {
            if let Some((_, core)) = self.cores.get_mut(&to) {
                match &message {
                    PeerMessage::Pg { body: PgMessage::Push(push), .. } => {
                        self.pushes += 1;
                        self.pushed += push.runs.iter().map(|run| run.len / BLOCK_SIZE).sum::<u32>();
                    }
                    PeerMessage::Pg { body: PgMessage::StartRecovery(start), .. } => {
                        self.began.push(start.missing.clone());
                    }
                    PeerMessage::Heartbeat(_) => self.beats += 1,
                    _ => {}
                }
                core.handle_peer(self.now, from, life, message);
            }
            return;
        }
        let next = self.cores.values_mut().filter_map(|(_, core)| core.poll_timeout()).min();
        self.now = self.now.max(next.expect("a group has a clock"));
        for (_, core) in self.cores.values_mut() {
            core.handle_timeout(self.now);
        }
    }

    fn carry_out(&mut self, osd: OsdId, output: Output) {
        let (now, disk) = (self.now, self.disks.get_mut(&osd).unwrap());
        let (life, core) = self.cores.get_mut(&osd).unwrap();
        match output {
            Output::Persist { token, transaction } => {
                self.removed += transaction.remove.len();
                disk.store(transaction);
                core.handle_persisted(now, token);
            }
            Output::PersistEpoch { token, .. } => core.handle_persisted(now, token),
            Output::Read { token, object, offset, len, .. } => {
                core.handle_read(now, token, Ok(disk.read(object, offset, len)));
            }
            Output::List { token, after, limit, .. } => {
                let objects = disk.seen().into_keys().filter(|key| after.is_none_or(|after| *key > after));
                core.handle_list(now, token, objects.take(limit).map(|key| key.object()).collect());
            }
            Output::SendPeer { to, message } => {
                self.under_way.push_back((osd, *life, to, message));
            }
            Output::Reply { reply, .. } => self.replies += u32::from(reply.result.is_ok()),
            Output::ReportDown { .. } => self.reported_down = true,
            Output::ProposePgs { changes, .. } => {
                self.is_whole |= changes.iter().any(|change| change.acting.contains(&JOINER));
            }
            _ => {}
        }
    }

    fn ask(&mut self, op: ClientOp) {
        self.requests += 1;
        let request = ClientRequest {
            id: RequestId { session: SessionId(9), seq: self.requests },
            acked_through: 0,
            trace: TraceId(0),
            pg: PG,
            c: ConfVersion(1),
            epoch: Epoch(1),
            volume: VOLUME,
            generation: Generation(1),
            snap_context: SnapId(0),
            op,
        };
        let (_, core) = self.cores.get_mut(&PRIMARY).unwrap();
        core.handle_client(self.now, ConnId(1), request);
    }

    fn write(&mut self, index: u64, block: u32, count: u32, byte: u8) {
        let data = Bytes::from(vec![byte; (count * BLOCK_SIZE) as usize]);
        let checksums = data.chunks(BLOCK_SIZE as usize).map(block_checksum).collect();
        let object = object(index).at(SnapId::HEAD);
        self.ask(ClientOp::Write { object, offset: block * BLOCK_SIZE, data, checksums });
    }

    fn discard(&mut self, index: u64) {
        let object = object(index).at(SnapId::HEAD);
        self.ask(ClientOp::Zero { object, offset: 0, len: OBJECT_BLOCKS * BLOCK_SIZE, unmap: true });
    }

    /// The objects in the order in which they are copied.
    fn in_order() -> Vec<u64> {
        let keys = (0..OBJECTS).map(|index| (ObjectKey::new(object(index)), index));
        keys.collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// About half of it is there, and some that was written ahead of it.
    fn fill_half(&mut self) {
        let last = World::in_order()[OBJECTS as usize - 1];
        self.until(|world| world.disks[&JOINER].content.len() >= 4);
        self.write(last, 3, 2, 9);
        self.until(|world| world.disks[&JOINER].content.len() as u64 > OBJECTS / 2);
        assert!(self.disks[&JOINER].content.contains_key(&ObjectKey::new(object(last))), "it was written ahead");
    }

    /// More than a log remembers, though it waits for a member for a while.
    fn write_much(&mut self, objects: impl Iterator<Item = u64> + Clone, byte: u8) {
        for index in objects.cycle().take(100) {
            self.write(index, 5, 1, byte);
            self.step();
        }
    }

    fn finish(&mut self) {
        self.until(|world| world.is_whole);
        let end = self.now.plus_ms(2000);
        self.until(|world| world.now >= end);
        assert!(self.disks[&JOINER].seen() == self.disks[&PRIMARY].seen(), "both have the same");
    }
}

#[test]
fn an_interrupted_fill_copies_little_more_than_once() {
    let mut world = World::new();
    world.fill_half();
    world.kill(JOINER);
    // More than the log remembers, on both sides of the cursor; and what is there ahead of it, and nowhere else any more.
    let order = World::in_order();
    world.write_much(order.iter().step_by(2).copied(), 7);
    world.discard(order[0]);
    world.discard(order[OBJECTS as usize - 1]);
    let now = world.now.plus_ms(3000);
    world.until(|world| world.now >= now);
    world.start(JOINER, 2, &map(3, 2));
    world.finish();
    let all = OBJECTS as u32 * OBJECT_BLOCKS;
    assert!(world.pushed <= all * 6 / 5, "{} blocks copied of {all}", world.pushed);
    assert!(matches!(world.began[..], [Missing::Everything, Missing::Rest(_)]), "{:?}", world.began);
    assert_eq!(world.removed, 0, "nothing that was there was thrown away");
}

/// A member of the in-sync set leaves it, and has nothing when it comes back: what is remembered of its absence does not help.
#[test]
fn the_fill_of_a_member_that_was_in_sync_goes_on_too() {
    let mut world = World::alone();
    let now = world.now;
    let (_, primary) = world.cores.get_mut(&PRIMARY).unwrap();
    primary.handle_map(now, wanted(2, 2, 1, &[PRIMARY, JOINER]));
    world.start(JOINER, 1, &wanted(3, 3, 1, &[PRIMARY]));
    world.fill_half();
    world.kill(JOINER);
    // More than the log remembers.
    world.write_much(0..20, 7);
    let now = world.now.plus_ms(3000);
    world.until(|world| world.now >= now);
    world.start(JOINER, 2, &wanted(4, 3, 2, &[PRIMARY]));
    world.finish();
    assert!(matches!(world.began[..], [Missing::Everything, Missing::Rest(_)]), "{:?}", world.began);
}

/// Who leads knows after the second time only what has changed since the first.
#[test]
fn what_was_gone_the_first_time_is_gone_after_the_second() {
    let mut world = World::new();
    world.fill_half();
    world.kill(JOINER);
    world.discard(World::in_order()[OBJECTS as usize - 1]);
    world.write_much(0..20, 7);
    world.start(JOINER, 2, &map(3, 2));
    world.until(|world| world.began.len() == 2 && world.disks[&JOINER].commit > 200);
    world.kill(JOINER);
    world.start(JOINER, 3, &map(4, 3));
    world.finish();
    assert!(matches!(world.began[..], [Missing::Everything, Missing::Rest(_), Missing::Rest(_)]), "{:?}", world.began);
}

#[test]
fn where_nobody_knows_what_has_changed_it_begins_anew() {
    let mut world = World::new();
    world.fill_half();
    world.kill(JOINER);
    world.write_much(0..20, 7);
    let now = world.now.plus_ms(3000);
    world.until(|world| world.now >= now);
    // Its log does not go back that far, and what it remembered beside it is gone.
    world.kill(PRIMARY);
    world.start(PRIMARY, 2, &map(2, 1));
    world.start(JOINER, 2, &map(3, 2));
    world.finish();
    assert!(world.began.iter().all(|missing| *missing == Missing::Everything), "{:?}", world.began);
    assert!(world.removed > 0);
}

/// All who were in sync are lost, and an older copy of the first is what is left. The second has more: some of it is lost.
#[test]
fn whoever_goes_on_with_an_older_copy_fills_the_others_from_nothing() {
    let mut world = World::new();
    let older = world.disks[&PRIMARY].clone();
    world.fill_half();
    world.kill(JOINER);
    world.kill(PRIMARY);
    world.disks.insert(PRIMARY, older);
    let mut left = Arc::unwrap_or_clone(map(3, 2));
    let config = left.pgs.get_mut(&PG).unwrap();
    config.c = ConfVersion(4);
    config.anew = Some(LogPoint { version: Version { c: ConfVersion(3), seq: 1 << 40 }, hash: 0 });
    let left = Arc::new(left);
    world.start(PRIMARY, 2, &left);
    world.start(JOINER, 2, &left);
    world.write(0, 0, 1, 8);
    world.finish();
    assert!(world.began.iter().all(|missing| *missing == Missing::Everything), "{:?}", world.began);
    assert!(world.removed > 0);
}

#[test]
fn scattered_blocks_come_back_together_and_nothing_else_does() {
    let mut world = World::at_rest();
    world.kill(JOINER);
    world.follow(&wanted(4, 4, 1, &[PRIMARY]));
    (0..8).for_each(|block| world.write(3, 2 * block, 1, 20 + block as u8));
    world.pass(3000);
    (world.pushes, world.pushed, world.is_whole) = (0, 0, false);
    world.start(JOINER, 2, &wanted(5, 4, 2, &[PRIMARY]));
    world.finish();
    assert_eq!((world.pushes, world.pushed), (1, 8));
}

#[test]
fn at_rest_each_beats_once_a_second_and_a_read_waits_for_nobody() {
    let mut world = World::at_rest();
    (world.beats, world.replies, world.reported_down) = (0, 0, false);
    world.pass(10_000);
    assert_eq!((world.beats, world.reported_down), (20, false));
    world.kill(JOINER);
    world.ask(ClientOp::Read { object: object(0).at(SnapId::HEAD), offset: 0, len: BLOCK_SIZE });
    world.step();
    assert_eq!(world.replies, 1);
}

#[test]
fn at_rest_all_of_one_host_beat_on_the_second() {
    let mut world = World::at_rest();
    world.until(|world| !world.under_way.is_empty());
    assert_eq!(world.now.0 % 1_000_000_000, 0, "{:?}", world.now);
}

#[test]
fn who_falls_silent_at_rest_is_missed_before_its_lease_ends() {
    for steps in 0..12 {
        let mut world = World::at_rest();
        (0..steps).for_each(|_| world.step());
        let since = world.now;
        world.kill(JOINER);
        world.reported_down = false;
        world.until(|world| world.reported_down);
        assert!((750..=2000).contains(&world.now.ms_since(since)), "from {since:?} to {:?}", world.now);
    }
}
