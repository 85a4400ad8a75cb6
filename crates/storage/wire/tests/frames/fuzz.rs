//! Fuzz target for the frame decoder: handshake and operations.

use cairn_fuzz::{Target, Verdict, rejected};
use cairn_types::{Epoch, Incarnation, OsdId};
use cairn_wire::{
    CloseReason, Decoder, Frame, FrameBuilder, HEADER_LEN, PROTOCOL, PayloadCheck, Welcome, WireError, encode_close,
    encode_hello, encode_welcome,
};
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;

use super::{encode, flat, hello, messages, peer_message};

const OPERATIONS: u8 = 4;

/// Corrects both checksums. For half of the inputs it first corrects the lengths, so that inserted and deleted bytes
/// reach the operations.
fn repair(frame: &mut [u8]) {
    let Some((header, rest)) = frame.split_first_chunk_mut::<HEADER_LEN>() else { return };
    let word = |bytes: &[u8], at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap());
    if let Some(len) = rest.len().checked_sub(word(header, 16) as usize).filter(|len| len % 2 == 0) {
        header[12..16].copy_from_slice(&(len as u32).to_le_bytes());
        if header[6] == OPERATIONS && header[10] == 1 && len >= 40 {
            rest[4..8].copy_from_slice(&(len as u32 - 40).to_le_bytes());
        }
    }
    let fields = &rest[..rest.len().min(word(header, 12) as usize)];
    header[20..24].copy_from_slice(&crc32c::crc32c(fields).to_le_bytes());
    let crc = crc32c::crc32c(&header[..28]);
    header[28..].copy_from_slice(&crc.to_le_bytes());
}

/// The first frame, received in pieces of this size. Payload checksums are left to the receiver, as on an OSD.
fn first_frame(input: &[u8], piece: usize) -> Result<Option<Frame>, WireError> {
    let mut decoder = Decoder::new(PayloadCheck::ByReceiver);
    if input.get(6) == Some(&OPERATIONS) {
        decoder.establish(PROTOCOL.max);
    }
    input.chunks(piece).find_map(|mut chunk| decoder.decode(&mut chunk).transpose()).transpose()
}

fn check(input: &[u8]) -> Verdict {
    let whole = first_frame(input, usize::MAX);
    assert_eq!(first_frame(input, 61), whole, "the result depends on how the bytes arrive");
    let frame = whole.map_err(rejected)?.ok_or("incomplete")?;
    let encoded = match &frame {
        Frame::Hello(hello) => encode_hello(hello),
        Frame::Welcome(welcome) => encode_welcome(welcome),
        Frame::Close(reason) => encode_close(*reason),
        Frame::Operations { shard, messages } => {
            let mut builder = FrameBuilder::new(PROTOCOL.max, *shard);
            messages.iter().for_each(|message| builder.push(message).expect("it came in one frame"));
            builder.finish()
        }
    };
    assert_eq!(first_frame(&flat(&encoded), usize::MAX), Ok(Some(frame)));
    Ok(())
}

#[test]
fn wire() {
    let welcome = Welcome {
        version: PROTOCOL.max,
        features: 4,
        cluster: uuid::Uuid::from_u128(77),
        osd: OsdId(2),
        incarnation: Incarnation(6),
        shards: 1,
        epoch: Epoch(99),
    };
    let handshake = [encode_hello(&hello()), encode_welcome(&welcome), encode_close(CloseReason::BadFrame)];
    let mut seeds: Vec<Vec<u8>> = handshake.iter().map(flat).collect();
    let (mut runner, batches, peers) = (TestRunner::deterministic(), messages(), peer_message());
    for _ in 0..60 {
        seeds.push(encode(&batches.new_tree(&mut runner).unwrap().current()));
        seeds.push(encode(&[peers.new_tree(&mut runner).unwrap().current().into()]));
    }
    // The payload buffer is taken when the header arrives. A run of absent blocks in a scrub expands to 32 KiB.
    Target::new("wire", seeds).repair(|frame| repair(frame)).memory(24 << 20, 64).short_runs(10_000).run(check);
}
