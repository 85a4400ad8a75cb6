//! Microbenchmarks of the hot code paths, in memory and on one thread. Inputs are fixed, and each benchmark checks its result.

use std::hint::black_box;

use bytes::Bytes;
use cairn_cipher::{Cipher, DataKey};
use cairn_disk::{BufferPool, SimDisk};
use cairn_meta_core::{Machine, MemoryState};
use cairn_placement::Placer;
use cairn_proto::etcdserverpb::PutRequest;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_store::{Config, FormatOptions, Output, Transaction};
use cairn_types::id::mix;
use cairn_types::io::{ClientOp, ClientRequest};
use cairn_types::peer::{EntryOp, LogEntry, Logged};
use cairn_types::{
    BLOCK_SIZE, ConfVersion, Epoch, Generation, ObjectId, PgId, PoolId, RequestId, SessionId, SnapId, TraceId, Version,
    VolumeId, block_checksum,
};
use cairn_wire::{Decoder, EncodedFrame, FrameBuilder, Message, PROTOCOL, PayloadCheck};
use divan::Bencher;

use crate::synthetic;

const PG: PgId = PgId { pool: PoolId(1), index: 0 };
const OBJECT: ObjectId = ObjectId { pool: PG.pool, volume: VolumeId(1), index: 0, snapshot: SnapId::HEAD };
static BLOCK: [u8; BLOCK_SIZE as usize] = [7; BLOCK_SIZE as usize];

#[divan::bench(bytes_count = BLOCK_SIZE)]
fn checksum_of_a_block() -> u32 {
    block_checksum(black_box(&BLOCK))
}

#[divan::bench(args = [32, 4096])]
fn checksum_crc32c(bytes: usize) -> u32 {
    crc32c::crc32c(black_box(&BLOCK[..bytes]))
}

#[divan::bench(args = [4096, 1 << 20])]
fn cipher_encrypt(bencher: Bencher, bytes: usize) {
    bench_cipher(bencher, bytes, Cipher::encrypt);
}

#[divan::bench(args = [4096, 1 << 20])]
fn cipher_decrypt(bencher: Bencher, bytes: usize) {
    bench_cipher(bencher, bytes, Cipher::decrypt);
}

fn bench_cipher(bencher: Bencher, bytes: usize, apply: fn(&Cipher, u64, &mut [u8])) {
    let key: Vec<u8> = (0..DataKey::LEN as u8).collect();
    let (cipher, mut data) = (Cipher::new(&DataKey::from_bytes(&key).unwrap()), vec![7; bytes]);
    bencher.counter(divan::counter::BytesCount::new(bytes)).bench_local(|| apply(&cipher, 1, black_box(&mut data)));
    apply(&cipher, 2, &mut data);
    assert_ne!(data[..BLOCK.len()], BLOCK);
}

#[divan::bench(args = [1, 32])]
fn wire_encode(bencher: Bencher, writes: u64) {
    let messages: Vec<Message> = (0..writes).map(request).collect();
    bencher.counter(writes).bench_local(|| frame(black_box(&messages)));
}

#[divan::bench(args = [1, 32])]
fn wire_decode(bencher: Bencher, writes: u64) {
    let frame = frame(&(0..writes).map(request).collect::<Vec<_>>());
    let bytes = [&frame.head[..], &frame.payload.concat()].concat();
    let mut decoder = Decoder::new(PayloadCheck::AtDecode);
    decoder.establish(PROTOCOL.max);
    bencher.counter(writes).bench_local(|| decoder.decode(&mut black_box(&bytes[..])).unwrap().expect("a whole frame"));
}

/// A transaction of `writes` 4 KiB writes, until durable on a simulated disk. Checkpoints affect the mean, not the median.
#[divan::bench(args = [1, 32])]
fn store_transaction(bencher: Bencher, writes: u64) {
    let (disk, pool) = (SimDisk::new(128 << 20, 1), BufferPool::new(1 << 20));
    let options = FormatOptions { osd_uuid: uuid::Uuid::from_u128(1), ring_len: None, force: false };
    cairn_store::format(&disk, &options).unwrap();
    let mut store = cairn_store::open(&disk, Config::default()).unwrap().store;
    let mut end = 0;
    let next = || {
        let commit = end;
        end += writes;
        Transaction {
            append: (commit + 1..=end).map(logged).collect(),
            trim: Some(commit),
            ..Transaction::new(PG, commit)
        }
    };
    bencher.counter(writes).with_inputs(next).bench_local_values(|transaction| {
        let token = store.submit(transaction);
        while let Some(io) = store.poll_io() {
            store.handle_io(io.id, io.op.perform(&disk, &pool));
        }
        assert_eq!(store.poll_output(), Some(Output::Persisted { token }));
    });
}

#[divan::bench(args = [30, 1000])]
fn placement_of_a_pg(bencher: Bencher, osds: u32) {
    let meta = Meta::of(osds);
    let map = meta.machine.map();
    let (placer, mut indexes) = (Placer::new(map, &map.pools[&PG.pool]), 0..);
    bencher.bench_local(|| placer.place(indexes.next().unwrap()).unwrap());
}

#[divan::bench(args = [30, 1000])]
fn meta_apply_create_volume(bencher: Bencher, osds: u32) {
    Meta::of(osds).bench(bencher, synthetic::volume);
}

#[divan::bench]
fn meta_apply_put(bencher: Bencher) {
    Meta::of(30).bench(bencher, |number| {
        let (key, value) = (format!("key/{}", number % 1000).into(), Bytes::from_static(&BLOCK[..256]));
        Payload::KvPut(PutRequest { key, value, ..Default::default() })
    });
}

struct Meta {
    state: MemoryState,
    machine: Machine,
    index: u64,
}

impl Meta {
    fn of(osds: u32) -> Self {
        let state = MemoryState::default();
        let mut meta = Self { machine: Machine::open(&state).unwrap(), state, index: 0 };
        for payload in synthetic::cluster(osds).chain(synthetic::pools(16)) {
            meta.apply(&synthetic::command(meta.index + 1, payload));
        }
        meta
    }

    fn bench(mut self, bencher: Bencher, payload: fn(u32) -> Payload) {
        let mut commands = (self.index + 1..).map(|seq| synthetic::command(seq, payload(seq as u32)));
        bencher.with_inputs(|| commands.next().unwrap()).bench_local_refs(|command| self.apply(command));
    }

    fn apply(&mut self, command: &[u8]) {
        self.index += 1;
        let applied = self.machine.apply(&self.state, self.index, command).unwrap();
        assert!(!matches!(applied.reply.result, Some(Answer::Error(_))), "{:?}", applied.reply);
        self.state.write(&applied.batch);
    }
}

fn frame(messages: &[Message]) -> EncodedFrame {
    let mut builder = FrameBuilder::new(PROTOCOL.max, 0);
    messages.iter().for_each(|message| builder.push(message).unwrap());
    builder.finish()
}

fn request(seq: u64) -> Message {
    let (data, checksums) = (Bytes::from_static(&BLOCK), vec![block_checksum(&BLOCK)].into());
    Message::Request(ClientRequest {
        id: RequestId { session: SessionId(1), seq: seq + 1 },
        acked_through: 0,
        trace: TraceId::default(),
        pg: PG,
        c: ConfVersion(1),
        epoch: Epoch(1),
        volume: OBJECT.volume,
        generation: Generation(1),
        snap_context: SnapId(0),
        op: ClientOp::Write { object: OBJECT, offset: 0, data, checksums },
    })
}

fn logged(seq: u64) -> Logged {
    let (object, block) = (ObjectId { index: mix(seq) >> 61, ..OBJECT }, mix(seq) as u32 % 1024);
    let entry = LogEntry {
        version: Version { c: ConfVersion(1), seq },
        prev: seq,
        epoch: Epoch(1),
        request: RequestId { session: SessionId(1), seq },
        acked_through: seq - 1,
        generation: Generation(1),
        snap_context: SnapId(0),
        op: EntryOp::Write { object, offset: block * BLOCK_SIZE, checksums: vec![block_checksum(&BLOCK)].into() },
    };
    Logged { entry, data: Bytes::from_static(&BLOCK) }
}
