//! An encrypted clone whose parents have another key and no key, against a model store: reads return what was written, before
//! and after a copy-up, and the clone's layer never holds plaintext.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_cipher::{Cipher, DataKey};
use cairn_types::id::mix;
use cairn_types::io::{BlockState, ClientOp, ClientReply, ReadData, ReplyBody};
use cairn_types::{PoolId, SnapId, TraceId, VolumeId, block_checksum};
use proptest::prelude::{any, proptest};

use super::{BLOCK, OBJECT, SIZE, config, map};
use crate::{BadAnswer, Ciphers, Config, Core, IoError, Op, Output, Parent};

const CLONE: u64 = 1;
const ENCRYPTED_PARENT: u64 = 2;
const PLAIN_PARENT: u64 = 3;

/// By layer and block number. `None`: a zero block.
type Blocks = BTreeMap<(u64, usize), Option<Vec<u8>>>;

fn cipher(layer: u64) -> Cipher {
    Cipher::new(&DataKey::from_bytes(&Vec::from_iter((0..64).map(|at| at + layer as u8))).unwrap())
}

fn clone_config() -> Config {
    let parent = |layer| Parent { volume: VolumeId(layer), pool: PoolId(1), snapshot: SnapId(layer), size: SIZE };
    let of = |layer| (VolumeId(layer), (layer != PLAIN_PARENT).then(|| Arc::new(cipher(layer))));
    let ciphers = Ciphers([CLONE, ENCRYPTED_PARENT, PLAIN_PARENT].map(of).into());
    Config { parents: [ENCRYPTED_PARENT, PLAIN_PARENT].map(parent).into(), ciphers, ..config() }
}

fn execute(blocks: &mut Blocks, op: &ClientOp) -> ReplyBody {
    let (object, (offset, len)) = (op.object(), op.range());
    let first = (object.index * u64::from(OBJECT) + u64::from(offset)) as usize / BLOCK;
    let keys = (first..first + len as usize / BLOCK).map(|number| (object.volume.0, number));
    let state = |key| match blocks.get(&key) {
        None => BlockState::Absent,
        Some(None) => BlockState::Zero,
        Some(Some(data)) => BlockState::Data { checksum: block_checksum(data) },
    };
    match op {
        ClientOp::Status { .. } => return ReplyBody::Status(keys.map(state).collect()),
        ClientOp::Read { .. } => {
            let data = keys.clone().flat_map(|key| blocks.get(&key).cloned().flatten().unwrap_or(vec![0; BLOCK]));
            return ReplyBody::Data(ReadData { data: data.collect(), blocks: keys.map(state).collect() });
        }
        ClientOp::Zero { .. } => blocks.extend(keys.map(|key| (key, None))),
        ClientOp::Write { data, checksums, .. } => {
            assert!(data.chunks(BLOCK).map(block_checksum).eq(checksums.iter().copied()));
            assert!(!data.windows(16).any(|run| run.iter().all(|byte| *byte == run[0])), "plaintext was sent");
            blocks.extend(keys.zip(data.chunks(BLOCK).map(|block| Some(block.to_vec()))));
        }
    }
    ReplyBody::Done
}

fn run(core: &mut Core, blocks: &mut Blocks, op: Op) -> Result<Bytes, IoError> {
    let now = Duration::ZERO;
    core.handle_op(now, op, TraceId(1));
    loop {
        match core.poll_output().expect("the operation completes") {
            Output::Connect { osd, .. } => core.handle_link_up(now, osd),
            Output::Send { to, request } => {
                core.handle_reply(now, to, ClientReply { id: request.id, result: Ok(execute(blocks, &request.op)) });
            }
            Output::Done { result, .. } => return result,
            Output::Disconnect { .. } | Output::Drained { .. } | Output::Fetch { .. } => {}
        }
    }
}

fn open(config: Config) -> Core {
    let mut core = Core::new(config, 1);
    core.handle_map(Duration::ZERO, Arc::new(map(2)));
    core
}

proptest! {
    #[test]
    fn an_encrypted_clone_reads_what_was_written_to_any_layer(seed in any::<u64>()) {
        let mut random = seed;
        let mut below = |limit: usize| {
            random = mix(random.wrapping_add(1));
            (random >> 16) as usize % limit
        };
        let (mut blocks, mut expected) = (Blocks::new(), vec![0; SIZE as usize]);
        for layer in [PLAIN_PARENT, ENCRYPTED_PARENT] {
            for (number, content) in expected.chunks_mut(BLOCK).enumerate().filter(|_| below(2) == 0) {
                content.fill(0x80 + 0x10 * layer as u8 + number as u8);
                let mut stored = content.to_vec();
                if layer == ENCRYPTED_PARENT {
                    cipher(layer).encrypt(number as u64, &mut stored);
                }
                blocks.insert((layer, number), Some(stored));
            }
        }
        let mut core = open(clone_config());
        let whole = Op::Read { offset: 0, len: SIZE };
        for fill in 1..4 {
            let size = [1, 512, 4096, 9000][below(4)];
            let at = below(SIZE as usize - size);
            let (offset, len) = (at as u64, size as u64);
            let (op, fill) = match below(3) {
                0 => (Op::Zero { offset, len, unmap: true }, 0),
                _ => (Op::Write { offset, data: vec![fill; size].into() }, fill),
            };
            run(&mut core, &mut blocks, op).unwrap();
            expected[at..at + size].fill(fill);
            assert!(run(&mut core, &mut blocks, whole.clone()).unwrap() == expected);
        }
        run(&mut core, &mut blocks, Op::CopyUp { offset: 0, len: SIZE }).unwrap();
        blocks.retain(|(layer, _), _| *layer == CLONE);
        assert!(run(&mut core, &mut blocks, whole).unwrap() == expected);
        // The stored format: the tweak is the block's number in the volume.
        for ((_, number), mut stored) in blocks.into_iter().filter_map(|(key, stored)| Some((key, stored?))) {
            cipher(CLONE).decrypt(number as u64, &mut stored);
            assert!(stored == expected[number * BLOCK..][..BLOCK]);
        }
    }
}

#[test]
fn ciphers_of_other_layers_are_not_taken_for_no_encryption() {
    let mut config = clone_config();
    config.ciphers.0.remove(&VolumeId(CLONE));
    let (write, mut blocks) = (Op::Write { offset: 0, data: vec![1; BLOCK].into() }, Blocks::new());
    assert_eq!(run(&mut open(config), &mut blocks, write), Err(IoError::BadAnswer(BadAnswer::NoKey)));
    assert!(blocks.is_empty());
}
