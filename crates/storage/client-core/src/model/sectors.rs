//! A volume with 512-byte sectors as a kernel drives it: requests in flight never share a sector, but often share a block.
//! Messages are reordered, snapshots are taken, and the session is killed and followed by one that gets every unanswered
//! request again. At every step each stored sector holds its last acknowledged value or the one being written.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_types::id::mix;
use cairn_types::io::{ClientReply, ClientRequest};
use cairn_types::map::{ClusterMap, SnapPhase};
use cairn_types::{ObjectId, OsdId, PoolId, SnapId, TraceId, VolumeId};

use super::{BLOCK, OBJECT, SIZE, Store, config, map};
use crate::{Config, Core, Op, OpId, Output};

const SECTOR: usize = 512;
const SECTORS: usize = SIZE as usize / SECTOR;

/// A request of the kernel.
struct Request {
    sectors: Range<usize>,
    /// The byte that it writes; `None` for a read.
    fill: Option<u8>,
    op: Op,
}

/// How often the situations under test were reached.
#[derive(Debug, Default)]
struct Reached {
    shared_blocks: u32,
    kills_amid_rmw: u32,
    snapshots_amid_rmw: u32,
}

struct World<'a> {
    random: u64,
    core: Core,
    map: ClusterMap,
    store: Store,
    /// The last acknowledged byte of each sector.
    acked: [u8; SECTORS],
    in_flight: BTreeMap<OpId, Request>,
    requests: Vec<(OsdId, ClientRequest)>,
    replies: Vec<(OsdId, ClientReply)>,
    /// The newest snapshot that was cut.
    context: SnapId,
    taking: bool,
    /// Counts submissions. The store checks that a block's writes arrive in this order.
    submitted: u64,
    /// The request behind each trace id of the current session.
    traces: BTreeMap<TraceId, OpId>,
    reached: &'a mut Reached,
}

impl<'a> World<'a> {
    fn new(seed: u64, reached: &'a mut Reached) -> Self {
        let mut world = Self {
            random: seed,
            core: Core::new(config(), seed),
            map: map(1),
            store: Store::default(),
            acked: [0; SECTORS],
            in_flight: BTreeMap::new(),
            requests: Vec::new(),
            replies: Vec::new(),
            context: SnapId(0),
            taking: false,
            submitted: 0,
            traces: BTreeMap::new(),
            reached,
        };
        world.publish_map();
        world
    }

    fn below(&mut self, limit: usize) -> usize {
        self.random = mix(self.random.wrapping_add(1));
        (self.random >> 16) as usize % limit
    }

    fn publish_map(&mut self) {
        self.map.epoch = self.map.epoch.next();
        self.core.handle_map(Duration::ZERO, Arc::new(self.map.clone()));
    }

    fn set_phase(&mut self, snapshot: SnapId, phase: SnapPhase) {
        self.map.volumes.get_mut(&VolumeId(1)).expect("the map has it").snapshots.insert(snapshot, phase);
        self.publish_map();
    }

    fn new_request(&mut self) {
        let len = [1, 1, 1, 2, 3, 8, 8, 19][self.below(8)];
        let mut first = self.below(SECTORS - len + 1);
        if self.below(3) == 0 {
            first -= first % (BLOCK / SECTOR);
        }
        let sectors = first..first + len;
        let overlaps = |one: &Range<usize>, other: &Range<usize>| one.start < other.end && other.start < one.end;
        if !self.core.can_accept_op() || self.in_flight.values().any(|other| overlaps(&other.sectors, &sectors)) {
            return;
        }
        let (offset, len) = ((first * SECTOR) as u64, (len * SECTOR) as u64);
        let fill = 1 + self.below(255) as u8;
        let (fill, op) = match self.below(6) {
            0 => (None, Op::Read { offset, len }),
            1 => (Some(0), Op::Zero { offset, len, unmap: fill.is_multiple_of(2) }),
            _ => (Some(fill), Op::Write { offset, data: vec![fill; len as usize].into() }),
        };
        let shares = |other: &Request| other.op.is_write() && other.op.blocks().overlaps(op.blocks());
        self.reached.shared_blocks += u32::from(op.is_write() && self.in_flight.values().any(shares));
        self.submit(Request { sectors, fill, op });
    }

    fn submit(&mut self, request: Request) {
        self.submitted += 1;
        let id = self.core.handle_op(Duration::ZERO, request.op.clone(), TraceId(self.submitted));
        self.traces.insert(TraceId(self.submitted), id);
        self.in_flight.insert(id, request);
    }

    fn drain(&mut self) {
        while let Some(output) = self.core.poll_output() {
            match output {
                Output::Connect { osd, .. } => self.core.handle_link_up(Duration::ZERO, osd),
                Output::Disconnect { .. } | Output::Fetch { .. } => {}
                Output::Send { to, request } => {
                    self.check_sent(&request);
                    self.requests.push((to, request));
                }
                Output::Drained { snapshot } => {
                    assert!(self.requests.iter().all(|(_, request)| !request.op.is_write()), "a write crosses the cut");
                    (self.context, self.taking) = (snapshot, false);
                    self.set_phase(snapshot, SnapPhase::Ready);
                }
                Output::Done { op, result } => self.complete(op, &result.expect("nothing fails here")),
            }
        }
        self.core.invariants();
    }

    fn check_sent(&self, sent: &ClientRequest) {
        let op = &self.in_flight[&self.traces[&sent.trace]].op;
        if sent.op.is_write() {
            assert_eq!(sent.snap_context, self.context, "the write would change a snapshot");
        } else if op.is_write() {
            assert_ne!(op.range().1, op.blocks().len(), "an aligned write reads nothing");
        }
    }

    fn complete(&mut self, id: OpId, data: &Bytes) {
        let Request { sectors, fill, .. } = self.in_flight.remove(&id).expect("it ends once");
        if let Some(fill) = fill {
            self.acked[sectors].fill(fill);
        } else {
            let expected: Vec<u8> = self.acked[sectors.clone()].iter().flat_map(|fill| [*fill; SECTOR]).collect();
            assert!(*data == expected, "a read of sectors {sectors:?}");
        }
    }

    fn deliver_request(&mut self) {
        if !self.requests.is_empty() {
            let at = self.below(self.requests.len());
            let (osd, request) = self.requests.swap_remove(at);
            self.replies.push((osd, ClientReply { id: request.id, result: self.store.handle(&request) }));
        }
    }

    fn deliver_reply(&mut self) {
        if !self.replies.is_empty() {
            let at = self.below(self.replies.len());
            let (osd, reply) = self.replies.swap_remove(at);
            self.core.handle_reply(Duration::ZERO, osd, reply);
        }
    }

    /// Whether a partial write is waiting for the blocks at its edges.
    fn is_amid_rmw(&self) -> bool {
        let of_write = |sent: &ClientRequest| self.in_flight[&self.traces[&sent.trace]].op.is_write();
        self.requests.iter().any(|(_, sent)| !sent.op.is_write() && of_write(sent))
    }

    fn begin_snapshot(&mut self) {
        if !std::mem::replace(&mut self.taking, true) {
            self.reached.snapshots_amid_rmw += u32::from(self.is_amid_rmw());
            self.set_phase(SnapId(self.context.0 + 1), SnapPhase::Taking);
        }
    }

    /// Some of the old session's requests arrive before the fence, the rest never. The kernel resends in any order.
    fn kill(&mut self) {
        self.reached.kills_amid_rmw += u32::from(self.is_amid_rmw());
        for _ in 0..self.below(self.requests.len() + 1) {
            self.deliver_request();
        }
        self.requests.clear();
        self.replies.clear();
        self.traces.clear();
        (self.store.executed, self.store.acked_through) = Default::default();
        self.core = Core::new(Config { snap_context: self.context, ..config() }, self.random);
        self.publish_map();
        let mut unanswered: Vec<_> = std::mem::take(&mut self.in_flight).into_values().collect();
        while !unanswered.is_empty() {
            let at = self.below(unanswered.len());
            self.submit(unanswered.swap_remove(at));
        }
    }

    fn check_store(&self) {
        for (sector, acked) in self.acked.iter().enumerate() {
            let (index, at) = (sector * SECTOR / OBJECT as usize, sector * SECTOR % OBJECT as usize);
            let id = ObjectId { pool: PoolId(1), volume: VolumeId(1), index: index as u64, snapshot: SnapId::HEAD };
            let stored = self.store.objects.get(&id).map_or(&[0; SECTOR][..], |bytes| &bytes[at..at + SECTOR]);
            let pending = self.in_flight.values().find(|request| request.sectors.contains(&sector));
            let allowed = [Some(*acked), pending.and_then(|request| request.fill)];
            assert!(allowed.into_iter().flatten().any(|fill| stored == [fill; SECTOR]), "sector {sector}");
        }
    }

    fn step(&mut self, choice: usize) {
        match choice {
            0..14 => self.deliver_request(),
            14..28 => self.deliver_reply(),
            28..38 => self.new_request(),
            38 => self.begin_snapshot(),
            _ => self.kill(),
        }
        self.drain();
        self.check_store();
    }
}

#[test]
fn sector_writes_keep_their_neighbours_through_snapshots_and_kills() {
    let mut reached = Reached::default();
    for seed in 0..40 {
        println!("seed {seed}");
        let mut world = World::new(seed, &mut reached);
        for _ in 0..400 {
            let choice = world.below(40);
            world.step(choice);
        }
        while !(world.requests.is_empty() && world.replies.is_empty()) {
            let choice = world.below(28);
            world.step(choice);
        }
        assert!(world.in_flight.is_empty() && !world.taking, "everything ends");
    }
    let Reached { shared_blocks, kills_amid_rmw, snapshots_amid_rmw } = reached;
    assert!(shared_blocks.min(kills_amid_rmw).min(snapshots_amid_rmw) >= 50, "{reached:?}");
}
