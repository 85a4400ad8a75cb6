//! A volume that is being restored, with replies and fetches in any order: reads return the backup under what was written, and
//! copying the backup in never overwrites a write or a discard.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_types::id::mix;
use cairn_types::io::{BlockState, ClientOp, ClientReply, ClientRequest, ReadData, ReplyBody};
use cairn_types::{OsdId, TraceId, block_checksum};
use proptest::prelude::{any, proptest};

use super::{BLOCK, OBJECT, SIZE, config, map};
use crate::{Config, Core, IoError, Op, OpId, Output, StallCause};

const NOW: Duration = Duration::ZERO;
/// The volume is larger than its backup.
const BACKUP: usize = SIZE as usize - BLOCK;

struct World {
    core: Core,
    backup: Bytes,
    /// By block number. `None`: a zero block.
    blocks: BTreeMap<usize, Option<Vec<u8>>>,
    requests: Vec<(OsdId, ClientRequest)>,
    fetches: Vec<(u64, u64, u64)>,
    done: BTreeMap<OpId, Result<Bytes, IoError>>,
}

impl World {
    fn new() -> Self {
        let mut core =
            Core::new(Config { backing_size: BACKUP as u64, max_ops: 64, max_bytes: 1 << 20, ..config() }, 1);
        core.handle_map(NOW, Arc::new(map(2)));
        let backup = (0..BACKUP).map(|at| if at / BLOCK == 2 { 0 } else { 0x80 + (at / BLOCK) as u8 }).collect();
        Self { core, backup, blocks: BTreeMap::new(), requests: Vec::new(), fetches: Vec::new(), done: BTreeMap::new() }
    }

    fn drain(&mut self) {
        while let Some(output) = self.core.poll_output() {
            match output {
                Output::Connect { osd, .. } => self.core.handle_link_up(NOW, osd),
                Output::Send { to, request } => self.requests.push((to, request)),
                Output::Fetch { id, offset, len } => self.fetches.push((id, offset, len)),
                Output::Done { op, result } => drop(self.done.insert(op, result)),
                Output::Disconnect { .. } | Output::Drained { .. } => {}
            }
        }
        self.core.invariants();
    }

    fn start(&mut self, op: Op) -> OpId {
        let id = self.core.handle_op(NOW, op, TraceId(1));
        self.drain();
        id
    }

    fn execute(&mut self, op: &ClientOp) -> ReplyBody {
        let (offset, len) = op.range();
        let first = (op.object().index * u64::from(OBJECT) + u64::from(offset)) as usize / BLOCK;
        let numbers = first..first + len as usize / BLOCK;
        let state = |number| match self.blocks.get(&number) {
            None => BlockState::Absent,
            Some(None) => BlockState::Zero,
            Some(Some(data)) => BlockState::Data { checksum: block_checksum(data) },
        };
        match op {
            ClientOp::Status { .. } => return ReplyBody::Status(numbers.map(state).collect()),
            ClientOp::Read { .. } => {
                let data = numbers
                    .clone()
                    .flat_map(|number| self.blocks.get(&number).cloned().flatten().unwrap_or(vec![0; BLOCK]));
                return ReplyBody::Data(ReadData { data: data.collect(), blocks: numbers.map(state).collect() });
            }
            ClientOp::Zero { unmap: true, .. } => self.blocks.retain(|number, _| !numbers.contains(number)),
            ClientOp::Zero { .. } => self.blocks.extend(numbers.map(|number| (number, None))),
            ClientOp::Write { data, .. } => {
                self.blocks.extend(numbers.zip(data.chunks(BLOCK).map(|block| Some(block.to_vec()))))
            }
        }
        ReplyBody::Done
    }

    /// Answers requests, and fetches if the backup is reachable, until none is left.
    fn settle(&mut self, mut below: impl FnMut(usize) -> usize, reachable: bool) {
        while let waiting @ 1.. = self.requests.len() + if reachable { self.fetches.len() } else { 0 } {
            let chosen = below(waiting);
            if let Some(fetch) = chosen.checked_sub(self.requests.len()) {
                let (id, offset, len) = self.fetches.remove(fetch);
                self.core.handle_fetched(NOW, id, Some(self.backup.slice(offset as usize..(offset + len) as usize)));
            } else {
                let (from, request) = self.requests.remove(chosen);
                let result = Ok(self.execute(&request.op));
                self.core.handle_reply(NOW, from, ClientReply { id: request.id, result });
            }
            self.drain();
        }
    }

    fn read_all(&mut self, reachable: bool) -> Bytes {
        let read = self.start(Op::Read { offset: 0, len: SIZE });
        self.settle(|_| 0, reachable);
        self.done[&read].clone().unwrap()
    }
}

proptest! {
    #[test]
    fn a_restore_keeps_every_write_and_discard(seed in any::<u64>()) {
        let mut random = seed;
        let mut below = |limit: usize| {
            random = mix(random.wrapping_add(1));
            (random >> 16) as usize % limit
        };
        let mut world = World::new();
        let mut expected = [&world.backup[..], &[0; BLOCK]].concat();
        for (round, at) in (0..BACKUP).step_by(3 * BLOCK).enumerate() {
            let mut ops = Vec::new();
            for fill in 1..4 {
                let size = [1, 512, 4096, 9000][below(4)];
                let at = below(SIZE as usize - size) / [1, BLOCK][round % 2] * [1, BLOCK][round % 2];
                let (offset, len) = (at as u64, size as u64);
                let zero = below(3) == 0;
                let data = vec![fill; size].into();
                ops.push(if zero { Op::Zero { offset, len, unmap: true } } else { Op::Write { offset, data } });
                expected[at..at + size].fill(if zero { 0 } else { fill });
            }
            ops.insert(below(4), Op::CopyIn { offset: at as u64, data: world.backup.slice(at..BACKUP.min(at + 3 * BLOCK)) });
            for op in ops {
                world.start(op);
            }
            world.settle(&mut below, true);
            assert!(world.read_all(true) == expected);
        }
        world.start(Op::LetGo);
        assert!(world.read_all(false) == expected);
        assert!(world.done.values().all(Result::is_ok) && world.core.is_idle());
    }
}

#[test]
fn an_unreachable_backup_delays_only_the_reads_that_need_it() {
    let mut world = World::new();
    let read = world.start(Op::Read { offset: 0, len: 1 });
    let others =
        [Op::Write { offset: 0, data: vec![1; BLOCK].into() }, Op::Flush, Op::Read { offset: BACKUP as u64, len: 9 }];
    world.settle(|_| 0, false);
    let others = others.map(|op| world.start(op));
    world.settle(|_| 0, false);
    assert!(others.iter().all(|op| world.done[op].is_ok()) && !world.done.contains_key(&read));
    assert_eq!(world.core.stall(Duration::from_secs(9)), Some((Duration::from_secs(9), StallCause::Backing)));
    world.core.handle_fetched(NOW, world.fetches[0].0, None);
    world.drain();
    assert_eq!(world.done[&read], Err(IoError::Corrupt), "lost data never reads as zeros");
}
