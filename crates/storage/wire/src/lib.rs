//! Encoding and decoding of data path frames.
//!
//! A connection opens with a handshake ([`Hello`], answered by [`Welcome`] or [`CloseReason`]) and then carries frames of
//! many operations each. A frame has a fixed header, the operations' fields, and a separate payload. Data is therefore
//! received into an aligned buffer and afterwards only sliced:
//!
//! ```text
//! header, 32 bytes little-endian
//!    0 magic u32     4 version u16   6 kind u8      7 flags u8, 0
//!    8 shard u16    10 count u16    12 fields_len u32
//!   16 payload_len u32              20 fields_crc u32
//!   24 zero u32                     28 header_crc u32, of the 28 bytes before it
//! fields: `count` operations, each 40 fixed bytes and a body
//!    0 kind u16      2 flags u16, 0  4 body_len u32  8 payload_len u32  12 zero u32
//!   16 c u64        24 g u64        32 v u64        40 body: volume, object, offset, checksums ...
//! payload: the operations' data, one after the other
//! ```
//!
//! The two CRCs cover everything but the payload. Each 4 KiB payload block has its own checksum in the fields. Handshake
//! frames are at most 4 KiB and always carry version 0; all other frames carry the negotiated version.
//!
//! This crate does no I/O and has no clock. Invalid input gives a typed [`WireError`]. A declared length is not used or
//! allocated before its checksum and limit are verified.

#![forbid(unsafe_code)]

mod body;
mod client;
mod decode;
mod encode;
mod error;
mod hello;
mod peer;
mod peer_take;
mod scrub;
mod zeros;

pub use decode::{Decoder, Frame, PayloadCheck};
pub use encode::{EncodedFrame, FrameBuilder, FrameFull, encode_close, encode_hello, encode_welcome};
pub use error::WireError;
pub use hello::{CloseReason, FEATURE_ENCRYPTION, FEATURE_TLS, Hello, Identity, VersionRange, Welcome};
pub use zeros::zeros;

use cairn_types::io::{ClientReply, ClientRequest};
use cairn_types::peer::PeerMessage;

/// First bytes of every frame: "CRNF".
pub const MAGIC: u32 = u32::from_le_bytes(*b"CRNF");
/// The protocol versions this build supports.
pub const PROTOCOL: VersionRange = VersionRange { min: 2, max: 2 };
/// The version in handshake frames. It never changes.
pub const HANDSHAKE_VERSION: u16 = 0;
/// Bytes of the fixed header.
pub const HEADER_LEN: usize = 32;

/// Buffers larger than this are not kept for a connection's next frame.
const KEPT_BYTES: usize = 16 << 10;
/// The longest frame before the handshake is done.
pub const MAX_HANDSHAKE_FRAME: usize = 4096;
/// Maximum bytes of operation fields in a frame. Large, because the message that starts a recovery carries whole dirty maps.
pub const MAX_FIELDS: usize = 16 << 20;
/// Maximum payload bytes in a frame.
pub const MAX_FRAME_PAYLOAD: usize = (4 << 20) + (64 << 10);
/// Maximum number of operations in a frame.
pub const MAX_OPERATIONS: usize = 1024;

/// One operation of the data path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// A client's request to the primary of a PG.
    Request(ClientRequest),
    /// The primary's reply.
    Reply(ClientReply),
    /// A message between OSDs.
    Peer(PeerMessage),
}

impl From<ClientRequest> for Message {
    fn from(request: ClientRequest) -> Self {
        Self::Request(request)
    }
}

impl From<ClientReply> for Message {
    fn from(reply: ClientReply) -> Self {
        Self::Reply(reply)
    }
}

impl From<PeerMessage> for Message {
    fn from(message: PeerMessage) -> Self {
        Self::Peer(message)
    }
}
