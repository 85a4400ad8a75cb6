//! Scripted tests of a primary that joins the layers of a deleted snapshot: which results it accepts, what it keeps of a
//! scan, and what happens when more snapshots are deleted meanwhile. These windows are too short for random tests to hit
//! often. Also covers which writes it admits above a snapshot, and how deletion is throttled.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use cairn_osd_core::{Config, ConnId, ListToken, OsdCore, Output, PgChange, ReadToken, Time};
use cairn_types::io::{BlockState, ClientOp, ClientRequest, ReadData, Refusal, ReplyBody};
use cairn_types::map::{ClusterMap, PgConfig, SnapPhase, VolumeFence};
use cairn_types::peer::{EntryOp, HeartbeatReply, LogPoint, LogReport, Logged, PeerMessage, PgMessage, Room};
use cairn_types::{
    BLOCK_SIZE, ConfVersion, Epoch, Generation, Incarnation, ObjectId, OsdId, PgId, PoolId, RequestId, SessionId,
    SnapId, TraceId, VolumeId, block_checksum,
};

use crate::maps;

const PG: PgId = PgId { pool: PoolId(1), index: 0 };
const ME: OsdId = OsdId(1);
const OTHER: OsdId = OsdId(2);
const LIFE: Incarnation = Incarnation(1);
/// Its only snapshot goes.
const VOLUME: VolumeId = VolumeId(1);
const GOING: SnapId = SnapId(5);
/// Another volume, whose attachment is fenced at this epoch.
const FENCED: VolumeId = VolumeId(2);
const FENCED_AT: Epoch = Epoch(2);

/// One group of these members, in sync under one interval, and the two volumes.
fn map(epoch: Epoch, c: u64, members: &[OsdId]) -> Arc<ClusterMap> {
    map_with(epoch, c, members, &[(GOING, SnapPhase::Going)])
}

/// The same, where the volume has these snapshots.
fn map_with(epoch: Epoch, c: u64, members: &[OsdId], snapshots: &[(SnapId, SnapPhase)]) -> Arc<ClusterMap> {
    let pool = maps::pool(members.len() as u32, 1, 1);
    let config = PgConfig {
        c: ConfVersion(c),
        interval: ConfVersion(1),
        primary: Some(ME),
        isr: members.to_vec(),
        acting: members.to_vec(),
        up: members.to_vec(),
        ..PgConfig::default()
    };
    let held = |by| VolumeFence { pool: PoolId(1), generations: [Generation(by)].into(), ..VolumeFence::default() };
    let going = VolumeFence { snapshots: snapshots.iter().copied().collect(), ..held(1) };
    let fenced = held(if epoch < FENCED_AT { 1 } else { 2 });
    Arc::new(ClusterMap {
        epoch,
        pools: [(pool.id, pool)].into(),
        osds: members.iter().map(|id| (*id, maps::osd(*id))).collect(),
        pgs: [(PG, config)].into(),
        volumes: [(VOLUME, going), (FENCED, fenced)].into(),
        ..ClusterMap::default()
    })
}

/// Its lowest layer.
fn first_object(volume: VolumeId) -> ObjectId {
    ObjectId { pool: PG.pool, volume, index: 0, snapshot: SnapId(0) }
}

struct Primary {
    core: OsdCore,
    now: Time,
    lists: VecDeque<ListToken>,
    reports: usize,
    /// Layers that were written to.
    written: Vec<ObjectId>,
    /// What each layer of the volume's object holds: a byte that stands for a block.
    layers: BTreeMap<SnapId, BTreeMap<u32, u8>>,
    reads: VecDeque<(ReadToken, ObjectId, u32, u32)>,
    proposed: Vec<PgChange>,
    /// The other member's log, and whether it acknowledges what comes.
    log: Vec<LogPoint>,
    acknowledges: bool,
    /// The space level that the other OSD reports.
    other_room: Room,
    requests: u64,
    replies: Vec<Result<ReplyBody, Refusal>>,
    map: Arc<ClusterMap>,
}

impl Primary {
    /// Serves, and waits for the first answer of its walk.
    fn new(members: &[OsdId]) -> Self {
        Self::under(map(Epoch(1), 1, members))
    }

    fn under(map: Arc<ClusterMap>) -> Self {
        let mut primary = Self {
            core: OsdCore::new(Config::new(ME, LIFE, Epoch(1)), 1, Time(0)),
            now: Time(0),
            lists: VecDeque::new(),
            reports: 0,
            written: Vec::new(),
            layers: BTreeMap::new(),
            reads: VecDeque::new(),
            proposed: Vec::new(),
            log: Vec::new(),
            acknowledges: true,
            other_room: Room::ForData,
            requests: 0,
            replies: Vec::new(),
            map: Arc::default(),
        };
        primary.hear_map(map);
        primary.until(|primary| !primary.lists.is_empty());
        primary
    }

    fn hear_map(&mut self, map: Arc<ClusterMap>) {
        self.map = Arc::clone(&map);
        self.core.handle_map(self.now, map);
        self.settle();
    }

    fn until(&mut self, done: impl Fn(&Self) -> bool) {
        let end = self.now.plus_ms(60_000);
        while !done(self) {
            assert!(self.now < end, "not in a minute");
            self.tick();
        }
    }

    /// Advances to the next tick.
    fn tick(&mut self) {
        let next = self.core.poll_timeout().expect("a group has a clock");
        self.now = self.now.max(next);
        self.core.handle_timeout(self.now);
        self.settle();
    }

    fn settle(&mut self) {
        while let Some(output) = self.core.poll_output() {
            match output {
                Output::Persist { token, transaction } => {
                    self.written.extend(transaction.append.iter().map(|logged| logged.entry.op.object()));
                    for Logged { entry, data } in &transaction.append {
                        self.apply(&entry.op, data);
                    }
                    self.core.handle_persisted(self.now, token);
                }
                Output::Read { token, object, offset, len, .. } => {
                    self.reads.push_back((token, object, offset, len));
                }
                Output::PersistEpoch { token, .. } => self.core.handle_persisted(self.now, token),
                Output::List { token, .. } => self.lists.push_back(token),
                Output::ReportPurged { .. } => self.reports += 1,
                Output::ProposePgs { changes, .. } => self.proposed.extend(changes),
                Output::SendPeer { message, .. } => self.answer(message),
                Output::Reply { reply, .. } => self.replies.push(reply.result),
                _ => {}
            }
        }
        self.core.invariants();
    }

    fn apply(&mut self, op: &EntryOp, data: &[u8]) {
        if op.object().volume != VOLUME {
            return;
        }
        let blocks = |offset: u32, len: usize| offset / BLOCK_SIZE..offset / BLOCK_SIZE + len as u32 / BLOCK_SIZE;
        let layer = self.layers.entry(op.object().snapshot).or_default();
        match op {
            EntryOp::Write { offset, .. } => layer.extend(blocks(*offset, data.len()).map(|block| (block, data[0]))),
            EntryOp::Zero { offset, len, .. } => {
                let gone = blocks(*offset, *len as usize);
                layer.retain(|block, _| !gone.contains(block));
            }
            EntryOp::Remove { .. } => layer.clear(),
        }
    }

    /// Answers the oldest question for content.
    fn read(&mut self) {
        let (token, object, offset, len) = self.reads.pop_front().expect("a walk reads");
        let layer = self.layers.entry(object.snapshot).or_default();
        let (mut data, mut blocks) = (Vec::new(), Vec::new());
        for block in offset / BLOCK_SIZE..(offset + len) / BLOCK_SIZE {
            let content = vec![layer.get(&block).copied().unwrap_or(0); BLOCK_SIZE as usize];
            let known = layer.contains_key(&block);
            blocks.push(if known {
                BlockState::Data { checksum: block_checksum(&content) }
            } else {
                BlockState::Absent
            });
            data.extend(content);
        }
        self.core.handle_read(self.now, token, Ok(ReadData { data: data.into(), blocks }));
        self.settle();
    }

    /// What the other member says to it.
    fn answer(&mut self, message: PeerMessage) {
        let answer = match message {
            PeerMessage::Heartbeat(beat) => PeerMessage::HeartbeatReply(HeartbeatReply {
                echo: beat.sent_at,
                echo_incarnation: LIFE,
                epoch: beat.epoch,
                lease: beat.want_lease,
                oldest_io_ms: 0,
                room: self.other_room,
            }),
            PeerMessage::HeartbeatReply(_) => return,
            PeerMessage::Pg { pg, c, attempt, body } => {
                let Some(body) = self.answer_of_pg(body) else { return };
                PeerMessage::Pg { pg, c, attempt, body }
            }
        };
        self.core.handle_peer(self.now, OTHER, LIFE, answer);
    }

    fn answer_of_pg(&mut self, body: PgMessage) -> Option<PgMessage> {
        match body {
            PgMessage::QueryLog => Some(PgMessage::LogReport(LogReport {
                commit: LogPoint::default(),
                tail: self.log.clone(),
                usable: true,
                missing: false,
                filled: None,
            })),
            PgMessage::Align { at } => {
                self.log.retain(|point| *point <= at);
                Some(PgMessage::Ack { persisted: at, gap: false })
            }
            PgMessage::Replicate { entries, .. } if self.acknowledges => {
                self.log.extend(entries.iter().map(|Logged { entry, .. }| entry.point()));
                let persisted = self.log.last().copied().unwrap_or_default();
                Some(PgMessage::Ack { persisted, gap: false })
            }
            _ => None,
        }
    }

    /// The first block of the first object is written, in the context of the snapshot that goes.
    fn write(&mut self, volume: VolumeId) {
        let data = Bytes::from(vec![7; BLOCK_SIZE as usize]);
        let object = ObjectId { snapshot: SnapId::HEAD, ..first_object(volume) };
        self.ask(ClientOp::Write { object, offset: 0, checksums: vec![block_checksum(&data)].into(), data });
    }

    /// The same block is made zero, or discarded.
    fn zero(&mut self, volume: VolumeId, unmap: bool) {
        let object = ObjectId { snapshot: SnapId::HEAD, ..first_object(volume) };
        self.ask(ClientOp::Zero { object, offset: 0, len: BLOCK_SIZE, unmap });
    }

    fn ask(&mut self, op: ClientOp) {
        self.requests += 1;
        let request = ClientRequest {
            id: RequestId { session: SessionId(9), seq: self.requests },
            acked_through: 0,
            trace: TraceId(0),
            pg: PG,
            c: self.map.pgs[&PG].c,
            epoch: self.map.epoch,
            volume: op.object().volume,
            generation: Generation(1),
            snap_context: GOING,
            op,
        };
        self.core.handle_client(self.now, ConnId(1), request);
        self.settle();
    }

    fn has_room(&mut self, room: Room) {
        self.core.handle_space(self.now, room);
        self.tick();
    }

    /// Answers all that a walk asks about the volume's object, for a while.
    fn serve(&mut self) {
        for _ in 0..1000 {
            while !self.reads.is_empty() {
                self.read();
            }
            if let Some(token) = self.lists.pop_front() {
                let objects = self.content().into_keys().map(|layer| first_object(VOLUME).at(layer)).collect();
                self.core.handle_list(self.now, token, objects);
                self.settle();
            }
            if self.reads.is_empty() && self.lists.is_empty() {
                self.tick();
            }
        }
    }

    /// The layers in which something is.
    fn content(&self) -> BTreeMap<SnapId, BTreeMap<u32, u8>> {
        self.layers.clone().into_iter().filter(|(_, blocks)| !blocks.is_empty()).collect()
    }

    /// Answers the oldest question of a walk: there is nothing.
    fn list(&mut self) {
        let token = self.lists.pop_front().expect("a walk asks");
        self.core.handle_list(self.now, token, Vec::new());
        self.settle();
    }
}

#[test]
fn the_answer_to_an_earlier_walk_is_not_taken_for_this_ones() {
    let mut primary = Primary::new(&[ME]);
    // A full disk ends the scan; a new one starts when there is space.
    primary.has_room(Room::None);
    primary.has_room(Room::ForData);
    assert_eq!((primary.lists.len(), primary.reports), (2, 0));
    // What the first one was to find is not what the second one asked for.
    primary.list();
    assert_eq!(primary.reports, 0, "nothing is known of the layers yet");
    primary.list();
    assert_eq!(primary.reports, 1);
}

/// Nothing lies below the layer any more: whatever is written there would be forgotten with the snapshot.
#[test]
fn what_was_reported_as_joined_stays_so_for_the_interval() {
    let members = [ME, OTHER];
    let mut primary = Primary::new(&members);
    primary.list();
    assert_eq!(primary.reports, 1);
    primary.write(VOLUME);
    assert_eq!(primary.written.pop().map(|layer| layer.snapshot), Some(SnapId(0)));
    // The other OSD has not acknowledged an entry, and never will: its generation is fenced.
    primary.acknowledges = false;
    primary.write(FENCED);
    assert!(primary.written.pop().is_some());
    primary.hear_map(map(FENCED_AT, 1, &members));
    primary.until(|primary| !primary.proposed.is_empty());
    // The entry is cut, and the same interval goes on.
    primary.acknowledges = true;
    primary.hear_map(map(Epoch(3), 2, &members));
    primary.write(VOLUME);
    primary.until(|primary| !primary.written.is_empty());
    assert_eq!(primary.written.pop().map(|layer| layer.snapshot), Some(SnapId(0)));
}

/// The layer that a join writes to may not have been there when the walk looked. When its snapshot goes too, what is in it
/// is older than what is above, and must not come down over that.
#[test]
fn a_layer_that_a_join_has_made_goes_before_those_above_it() {
    let (lower, higher) = (SnapId(4), SnapId(6));
    let members = [ME];
    let phases = |lower_phase, higher_phase| [(lower, lower_phase), (GOING, SnapPhase::Going), (higher, higher_phase)];
    let one = map_with(Epoch(1), 1, &members, &phases(SnapPhase::Ready, SnapPhase::Ready));
    let mut primary = Primary::under(one);
    primary.layers.insert(GOING, [(0, 5)].into());
    primary.layers.insert(higher, [(0, 6)].into());
    let object = first_object(VOLUME);
    let token = primary.lists.pop_front().expect("a walk asks");
    primary.core.handle_list(primary.now, token, vec![object.at(GOING), object.at(higher)]);
    primary.settle();
    // The first slice comes down to where nothing was.
    primary.until(|primary| !primary.reads.is_empty());
    primary.read();
    assert_eq!(primary.layers[&lower], [(0, 5)].into());
    // Now all three go.
    primary.hear_map(map_with(Epoch(2), 1, &members, &phases(SnapPhase::Going, SnapPhase::Going)));
    primary.serve();
    assert_eq!(primary.content(), [(SnapId(0), [(0, 6)].into())].into(), "the newest is what is left");
}

/// Or a full cluster could not be emptied of its snapshots.
#[test]
fn layers_are_joined_though_there_is_no_room_for_data() {
    for (room, layer) in [(Room::ForZeros, SnapId(0)), (Room::ForJoins, SnapId(0)), (Room::None, GOING)] {
        let mut primary = Primary::new(&[ME]);
        primary.layers.insert(GOING, [(0, 5), (9, 6)].into());
        primary.has_room(room);
        primary.serve();
        assert_eq!(primary.content(), [(layer, [(0, 5), (9, 6)].into())].into(), "{room:?}");
    }
}

/// Above another layer a discard is zeros, and a clone sends nothing else: they are accepted when data is not. The
/// member with the least free space decides what is refused.
#[test]
fn a_full_disk_takes_discards_above_snapshots_and_in_clones() {
    let no = Err(Refusal::NoSpace);
    let yes = Ok(ReplyBody::Done);
    let cases =
        [(Room::ForData, &yes, &yes), (Room::ForZeros, &no, &yes), (Room::ForJoins, &no, &no), (Room::None, &no, &no)];
    for (room, data, zeros) in cases {
        for others in [false, true] {
            let mut primary = Primary::new(&[ME, OTHER]);
            if others {
                primary.other_room = room;
                primary.now = primary.now.plus_ms(500);
            } else {
                primary.core.handle_space(primary.now, room);
            }
            primary.tick();
            primary.write(VOLUME);
            primary.zero(VOLUME, true);
            primary.zero(VOLUME, false);
            // Of a volume without snapshots.
            primary.zero(FENCED, true);
            let answers = [data, zeros, zeros, &yes].map(Clone::clone);
            assert_eq!(primary.replies, answers, "{room:?}, the other's: {others}");
        }
    }
}

/// A writer that does not know of a completed snapshot would modify it. While it is being taken, writers may not know yet.
#[test]
fn a_write_that_knows_nothing_of_a_complete_snapshot_is_refused() {
    let cases = [(SnapPhase::Taking, Ok(ReplyBody::Done)), (SnapPhase::Ready, Err(Refusal::StaleSnapContext))];
    for (phase, answer) in cases {
        let newer = SnapId(GOING.0 + 1);
        let snapshots = [(GOING, SnapPhase::Going), (newer, phase)];
        let mut primary = Primary::under(map_with(Epoch(1), 1, &[ME], &snapshots));
        primary.write(VOLUME);
        assert_eq!(primary.written.is_empty(), answer.is_err(), "{phase:?}");
        assert_eq!(primary.replies, [answer], "{phase:?}");
    }
}

/// Deletes the volume, which has ten pages of objects; gives the milliseconds from the first page to the last.
fn purge_ms(primary: &mut Primary) -> u64 {
    let mut map = ClusterMap { epoch: Epoch(2), ..ClusterMap::clone(&primary.map) };
    map.volumes.insert(VOLUME, VolumeFence { pool: PG.pool, purging: true, ..VolumeFence::default() });
    primary.lists.clear();
    primary.hear_map(Arc::new(map));
    let began = primary.now;
    for page in 0..10 {
        primary.until(|primary| !primary.lists.is_empty());
        let token = primary.lists.pop_front().expect("a walk asks");
        let objects = (page * 64..(page + 1) * 64).map(|index| ObjectId { index, ..first_object(VOLUME) });
        primary.core.handle_list(primary.now, token, objects.collect());
        primary.settle();
    }
    assert!(primary.written.len() >= 640, "all are removed");
    primary.now.ms_since(began)
}

#[test]
fn a_volume_is_purged_at_a_pace_only_while_clients_work() {
    assert_eq!(purge_ms(&mut Primary::new(&[ME])), 0);
    let mut primary = Primary::new(&[ME]);
    primary.write(FENCED);
    let took = purge_ms(&mut primary);
    assert!((200..400).contains(&took), "{took} ms");
}

#[test]
fn a_write_that_waited_behind_a_join_slows_deletion_down() {
    let after_a_wait_of = |ms| {
        let mut primary = Primary::new(&[ME]);
        primary.layers.insert(GOING, [(0, 5)].into());
        let token = primary.lists.pop_front().expect("a walk asks");
        primary.core.handle_list(primary.now, token, vec![first_object(VOLUME).at(GOING)]);
        primary.settle();
        primary.until(|primary| !primary.reads.is_empty());
        primary.write(VOLUME);
        assert!(primary.replies.is_empty(), "its object is being joined");
        primary.now = primary.now.plus_ms(ms);
        while primary.replies.is_empty() {
            primary.until(|primary| !primary.reads.is_empty());
            primary.read();
        }
        purge_ms(&mut primary)
    };
    let (unfelt, felt) = (after_a_wait_of(0), after_a_wait_of(90));
    assert!(felt > unfelt * 3 / 2, "{felt} ms against {unfelt} ms");
}
