//! Lets the kubelet call the registration socket.
//!
//! The kubelet sends the socket's percent-encoded path as the HTTP/2 `:authority`. That is not a valid host name, and the
//! `h2` crate resets such a request before any service sees it. So the value is overwritten on the way in.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::net::UnixStream;

// From RFC 9113.
const PREFACE_BYTES: u64 = 24;
const FRAME_HEADER_BYTES: usize = 9;
/// The default of `SETTINGS_MAX_FRAME_SIZE`, which the server does not raise.
const MAX_FRAME_BYTES: usize = 16_384;
const HEADERS_FRAME: u8 = 0x1;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// Index of `:authority` in HPACK's static table (RFC 7541).
const AUTHORITY_INDEX: usize = 1;

/// The connection as the server is to see it. A task copies the bytes until either side closes.
pub(crate) fn with_valid_authority(client: UnixStream) -> DuplexStream {
    let (server, inner) = tokio::io::duplex(MAX_FRAME_BYTES);
    tokio::spawn(async move {
        let ((from_client, mut to_client), (mut from_server, to_server)) =
            (client.into_split(), tokio::io::split(inner));
        tokio::select! {
            _ = copy_frames(from_client, to_server) => {}
            _ = tokio::io::copy(&mut from_server, &mut to_client) => {}
        }
    });
    server
}

async fn copy_frames(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    tokio::io::copy(&mut (&mut from).take(PREFACE_BYTES), &mut to).await?;
    loop {
        let mut header = [0; FRAME_HEADER_BYTES];
        from.read_exact(&mut header).await?;
        let [high, middle, low, kind, flags, ..] = header;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        if length > MAX_FRAME_BYTES {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut payload = vec![0; length];
        from.read_exact(&mut payload).await?;
        // The kubelet uses neither flag. What is not understood here goes to the server unchanged.
        if kind == HEADERS_FRAME && flags & (PADDED | PRIORITY) == 0 {
            overwrite_authority(&mut payload);
        }
        to.write_all(&header).await?;
        to.write_all(&payload).await?;
    }
}

/// Replaces a literal `:authority` in an HPACK block by as many `x`. `None` if there is none.
///
/// Encoders use Huffman coding only where it is shorter. So the server's dynamic table gets no larger an entry than the
/// client's, and keeps everything that the client may refer to later.
fn overwrite_authority(block: &mut [u8]) -> Option<()> {
    let mut at = 0;
    loop {
        let (prefix_bits, literal) = match block.get(at)? {
            0x80.. => (7, false),
            0x40..0x80 => (6, true),
            // A new size of the dynamic table.
            0x20..0x40 => (5, false),
            ..0x20 => (4, true),
        };
        let index = read_integer(block, &mut at, prefix_bits)?;
        if !literal {
            continue;
        }
        if index == 0 {
            let name_length = read_integer(block, &mut at, 7)?;
            at += name_length;
        }
        let length_at = at;
        let length = read_integer(block, &mut at, 7)?;
        let value = block.get_mut(at..at + length)?;
        if index == AUTHORITY_INDEX {
            value.fill(b'x');
            // No longer Huffman coded.
            block[length_at] &= 0x7f;
            return Some(());
        }
        at += length;
    }
}

/// An HPACK integer with at most three continuation bytes, which is more than any length within a frame needs.
fn read_integer(block: &[u8], at: &mut usize, prefix_bits: u32) -> Option<usize> {
    let mut next = || {
        *at += 1;
        block.get(*at - 1).copied().map(usize::from)
    };
    let mask = (1 << prefix_bits) - 1;
    let mut value = next()? & mask;
    if value < mask {
        return Some(value);
    }
    for shift in [0, 7, 14] {
        let byte = next()?;
        value += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A table size, an indexed field, a field with a literal name, `:path`, a long Huffman `:authority`, an indexed field.
    fn block(length_byte: u8, fill: u8) -> Vec<u8> {
        let before = b"\x3f\xe1\x1f\x83\x00\x02te\x01\x41\x44\x02/a\x41";
        [&before[..], &[length_byte, 3], &[fill; 130], b"\x86"].concat()
    }

    #[test]
    fn only_the_authority_changes() {
        let mut bytes = block(0xff, b'%');
        assert_eq!(overwrite_authority(&mut bytes), Some(()));
        assert_eq!(bytes, block(0x7f, b'x'));
    }

    #[test]
    fn a_damaged_block_without_a_whole_authority_stays_as_it_is() {
        let whole = block(0xff, b'%');
        let truncated = (0..whole.len()).map(|length| whole[..length].to_vec());
        let changed = (0..20).flat_map(|at| (0..=255).map(move |byte| (at, byte)));
        for damaged in truncated.chain(changed.map(|(at, byte)| [&whole[..at], &[byte], &whole[at + 1..]].concat())) {
            let mut bytes = damaged.clone();
            assert!(overwrite_authority(&mut bytes).is_some() || bytes == damaged, "{damaged:?}");
        }
    }
}
