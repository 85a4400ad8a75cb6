//! Fuzz target for the SPDY frames of a container runtime's streaming server.

use bytes::BytesMut;
use cairn_fuzz::{Target, rejected};

use super::spdy::{self, Corrupt, Encoder, Frame};

fn frames(input: &[u8], piece: usize) -> Result<Vec<Frame>, Corrupt> {
    let (mut received, mut frames) = (BytesMut::new(), Vec::new());
    for chunk in input.chunks(piece) {
        received.extend_from_slice(chunk);
        while let Some(frame) = spdy::decode(&mut received)? {
            frames.push(frame);
        }
    }
    Ok(frames)
}

#[test]
fn spdy() {
    let (mut encoder, mut seed) = (Encoder::default(), Vec::new());
    let stream = encoder.open(&[("streamtype", "stdout")], &mut seed);
    encoder.data(stream, b"hello", false, &mut seed);
    encoder.pong(2, &mut seed);
    encoder.data(stream, b"", true, &mut seed);
    let reset_and_goaway = b"\x80\x03\0\x03\0\0\0\x08\0\0\0\x01\0\0\0\x05\x80\x03\0\x07\0\0\0\0".to_vec();
    Target::new("spdy", [seed, reset_and_goaway]).memory(64 << 10, 64).run(|input| {
        let whole = frames(input, usize::MAX);
        assert_eq!(frames(input, 7), whole, "the result depends on how the bytes arrive");
        let len = |frame: &Frame| 8 + if let Frame::Data { bytes, .. } = frame { bytes.len() } else { 0 };
        assert!(whole.map_err(rejected)?.iter().map(len).sum::<usize>() <= input.len());
        Ok(())
    });
}
