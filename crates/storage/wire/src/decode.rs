//! Incremental frame decoder. Input may arrive in pieces of any size.

use bytes::{Buf, Bytes};
use cairn_buffer::{AlignedBuf, BufferPool};

use crate::encode::{FRAME_CLOSE, FRAME_HELLO, FRAME_OPERATIONS, FRAME_WELCOME, Head, OPERATION_HEAD};
use crate::{
    CloseReason, HANDSHAKE_VERSION, HEADER_LEN, Hello, KEPT_BYTES, MAGIC, MAX_FIELDS, MAX_FRAME_PAYLOAD,
    MAX_HANDSHAKE_FRAME, MAX_OPERATIONS, Message, Welcome, WireError, client, peer, peer_take,
};

/// Maximum bytes allocated for a frame's fields before they arrive.
const FIELDS_AHEAD: usize = 64 << 10;

/// A complete, verified frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// The dialling side identifies itself.
    Hello(Hello),
    /// The accepting side completes the handshake.
    Welcome(Welcome),
    /// The other side closes the connection.
    Close(CloseReason),
    /// Operations, in the order in which they were added.
    Operations {
        /// The destination shard.
        shard: u16,
        /// The operations; never empty.
        messages: Vec<Message>,
    },
}

/// Where the payload is verified against the checksums in the fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PayloadCheck {
    /// In the decoder, which returns only verified data.
    AtDecode,
    /// In the receiver of the messages, which has to verify the data anyway.
    ByReceiver,
}

/// Decodes a byte stream into frames. An error is permanent, because the frame boundary is lost.
///
/// Until [`Decoder::establish`] is called, it accepts only handshake frames, of at most 4 KiB.
#[derive(Debug)]
pub struct Decoder {
    version: Option<u16>,
    check: PayloadCheck,
    stage: Stage,
    /// The fields of the frame being received.
    fields: Vec<u8>,
    /// An empty vector to reuse for its operations.
    spare: Vec<Message>,
}

#[derive(Debug)]
enum Stage {
    Header { bytes: [u8; HEADER_LEN], have: usize },
    Fields { header: Header },
    Payload { header: Header, bytes: AlignedBuf, have: usize },
    Failed(WireError),
}

impl Stage {
    const START: Self = Self::Header { bytes: [0; HEADER_LEN], have: 0 };
}

/// A header whose checksum and limits were verified.
#[derive(Clone, Copy, Debug)]
struct Header {
    kind: u8,
    shard: u16,
    count: u16,
    fields_len: usize,
    payload_len: usize,
    fields_crc: u32,
}

impl Decoder {
    /// A decoder at the start of a connection.
    #[must_use]
    pub fn new(check: PayloadCheck) -> Self {
        Self { version: None, check, stage: Stage::START, fields: Vec::new(), spare: Vec::new() }
    }

    /// Ends the handshake and accepts frames of this version from now on.
    pub fn establish(&mut self, version: u16) {
        self.version = Some(version);
    }

    /// Sets where the payload of later frames is verified.
    pub fn set_payload_check(&mut self, check: PayloadCheck) {
        self.check = check;
    }

    /// Consumes bytes from the front of `input` until a frame is complete. Returns `None` if it consumed all and needs more.
    ///
    /// # Errors
    /// If the bytes are not a valid frame. All later calls return the same error.
    pub fn decode(&mut self, input: &mut &[u8]) -> Result<Option<Frame>, WireError> {
        loop {
            match self.step(input) {
                Ok(Step::Frame(frame)) => return Ok(Some(frame)),
                Ok(Step::Further) => {}
                Ok(Step::Hungry) => return Ok(None),
                Err(error) => {
                    self.stage = Stage::Failed(error);
                    return Err(error);
                }
            }
        }
    }

    /// Returns a frame's message vector for reuse by the next frame.
    pub fn recycle(&mut self, mut messages: Vec<Message>) {
        messages.clear();
        messages.shrink_to(KEPT_BYTES / size_of::<Message>());
        self.spare = messages;
    }

    /// Payload bytes still to be received. They can be read directly into [`Decoder::payload_space`].
    #[must_use]
    pub fn payload_missing(&self) -> usize {
        match &self.stage {
            Stage::Payload { header, have, .. } => header.payload_len - have,
            Stage::Header { .. } | Stage::Fields { .. } | Stage::Failed(_) => 0,
        }
    }

    /// Lets `receive` write up to `limit` missing payload bytes into their final buffer; it returns how many it wrote. Call
    /// [`Decoder::decode`] afterwards, even with empty input.
    ///
    /// # Errors
    /// The error of `receive`.
    pub fn payload_space<E>(
        &mut self,
        limit: usize,
        receive: impl FnOnce(&mut [u8]) -> Result<usize, E>,
    ) -> Result<usize, E> {
        let space = self.payload_missing().min(limit);
        let Stage::Payload { bytes, have, .. } = &mut self.stage else {
            return receive(&mut []);
        };
        let received = receive(&mut bytes[*have..*have + space])?;
        *have += received.min(space);
        Ok(received)
    }

    fn step(&mut self, input: &mut &[u8]) -> Result<Step, WireError> {
        match std::mem::replace(&mut self.stage, Stage::START) {
            Stage::Header { mut bytes, mut have } => {
                let taken = input.len().min(HEADER_LEN - have);
                bytes[have..have + taken].copy_from_slice(&input[..taken]);
                input.advance(taken);
                have += taken;
                if have < HEADER_LEN {
                    self.stage = Stage::Header { bytes, have };
                    return Ok(Step::Hungry);
                }
                let header = Header::take(&bytes, self.version)?;
                self.fields.reserve(header.fields_len.min(FIELDS_AHEAD));
                self.stage = Stage::Fields { header };
                Ok(Step::Further)
            }
            Stage::Fields { header } => {
                fill(&mut self.fields, header.fields_len, input);
                if self.fields.len() < header.fields_len {
                    self.stage = Stage::Fields { header };
                    return Ok(Step::Hungry);
                }
                let found = crc32c::crc32c(&self.fields);
                if found != header.fields_crc {
                    return Err(WireError::Corrupt { what: "frame fields", expected: header.fields_crc, found });
                }
                if header.payload_len == 0 {
                    return self.frame(header, Bytes::new()).map(Step::Frame);
                }
                let payload = BufferPool::shared().take(header.payload_len);
                self.stage = Stage::Payload { header, bytes: payload, have: 0 };
                Ok(Step::Further)
            }
            Stage::Payload { header, mut bytes, have } => {
                let end = header.payload_len.min(have + input.len());
                input.copy_to_slice(&mut bytes[have..end]);
                if end < header.payload_len {
                    self.stage = Stage::Payload { header, bytes, have: end };
                    return Ok(Step::Hungry);
                }
                let mut payload = bytes.freeze();
                payload.truncate(end);
                self.frame(header, payload).map(Step::Frame)
            }
            Stage::Failed(error) => Err(error),
        }
    }

    fn frame(&mut self, header: Header, payload: Bytes) -> Result<Frame, WireError> {
        let frame = match header.kind {
            FRAME_HELLO => Frame::Hello(Hello::take(&self.fields)?),
            FRAME_WELCOME => Frame::Welcome(Welcome::take(&self.fields)?),
            FRAME_CLOSE => Frame::Close(CloseReason::take(&self.fields)?),
            _ => Frame::Operations { shard: header.shard, messages: self.operations(header.count, payload)? },
        };
        self.fields.clear();
        self.fields.shrink_to(KEPT_BYTES);
        Ok(frame)
    }

    fn operations(&mut self, count: u16, mut payload: Bytes) -> Result<Vec<Message>, WireError> {
        const MALFORMED: WireError = WireError::Malformed { what: "operation" };
        let mut messages = std::mem::take(&mut self.spare);
        messages.reserve_exact(count.into());
        let mut rest = &self.fields[..];
        for _ in 0..count {
            let (mut fixed, after) = rest.split_at_checked(OPERATION_HEAD).ok_or(MALFORMED)?;
            let (kind, flags) = (fixed.get_u16_le(), fixed.get_u16_le());
            let (body_len, payload_len) = (fixed.get_u32_le() as usize, fixed.get_u32_le() as usize);
            let zero = fixed.get_u32_le();
            let head = Head { kind, c: fixed.get_u64_le(), g: fixed.get_u64_le(), v: fixed.get_u64_le() };
            let (body, after) = after.split_at_checked(body_len).ok_or(MALFORMED)?;
            if flags != 0 || zero != 0 || payload_len > payload.len() {
                return Err(MALFORMED);
            }
            messages.push(operation(head, body, payload.split_to(payload_len), self.check)?);
            rest = after;
        }
        if rest.is_empty() && payload.is_empty() { Ok(messages) } else { Err(MALFORMED) }
    }
}

enum Step {
    Frame(Frame),
    Further,
    Hungry,
}

fn fill(bytes: &mut Vec<u8>, len: usize, input: &mut &[u8]) {
    let taken = input.len().min(len - bytes.len());
    bytes.extend_from_slice(&input[..taken]);
    input.advance(taken);
}

impl Header {
    fn take(bytes: &[u8; HEADER_LEN], agreed: Option<u16>) -> Result<Self, WireError> {
        let mut rest = &bytes[..];
        let magic = rest.get_u32_le();
        if magic != MAGIC {
            return Err(WireError::NotAFrame { found: magic });
        }
        let (version, kind, flags) = (rest.get_u16_le(), rest.get_u8(), rest.get_u8());
        let (shard, count) = (rest.get_u16_le(), rest.get_u16_le());
        let (fields_len, payload_len) = (rest.get_u32_le() as usize, rest.get_u32_le() as usize);
        let (fields_crc, zero, expected) = (rest.get_u32_le(), rest.get_u32_le(), rest.get_u32_le());
        let found = crc32c::crc32c(&bytes[..HEADER_LEN - 4]);
        if found != expected {
            return Err(WireError::Corrupt { what: "frame header", expected, found });
        }
        let expected_version = match kind {
            FRAME_HELLO | FRAME_WELCOME | FRAME_CLOSE => HANDSHAKE_VERSION,
            FRAME_OPERATIONS => agreed.ok_or(WireError::OutOfPlace { what: "an operation before the handshake" })?,
            kind => return Err(WireError::UnknownFrame { kind }),
        };
        if version != expected_version {
            return Err(WireError::UnknownVersion { found: version, expected: expected_version });
        }
        if flags != 0 || zero != 0 {
            return Err(WireError::Malformed { what: "frame header" });
        }
        let header = Self { kind, shard, count, fields_len, payload_len, fields_crc };
        header.check_bounds(agreed.is_some())?;
        Ok(header)
    }

    fn check_bounds(&self, established: bool) -> Result<(), WireError> {
        let bound = |what, len, limit| {
            if len <= limit { Ok(()) } else { Err(WireError::TooLong { what, len, limit }) }
        };
        if self.kind != FRAME_OPERATIONS {
            bound("handshake frame", self.fields_len + HEADER_LEN, MAX_HANDSHAKE_FRAME)?;
            bound("handshake payload", self.payload_len, 0)?;
            if self.count != 0 || self.shard != 0 {
                return Err(WireError::Malformed { what: "handshake header" });
            }
            if established && self.kind != FRAME_CLOSE {
                return Err(WireError::OutOfPlace { what: "a second handshake" });
            }
            return Ok(());
        }
        bound("frame fields", self.fields_len, MAX_FIELDS)?;
        bound("frame payload", self.payload_len, MAX_FRAME_PAYLOAD)?;
        bound("operation count", usize::from(self.count), MAX_OPERATIONS)?;
        if self.count == 0 {
            return Err(WireError::Malformed { what: "frame without operations" });
        }
        Ok(())
    }
}

fn operation(head: Head, body: &[u8], payload: Bytes, check: PayloadCheck) -> Result<Message, WireError> {
    match head.kind {
        client::READ | client::WRITE | client::ZERO | client::STATUS => {
            client::take_request(head, body, payload, check).map(Message::Request)
        }
        client::REPLY_DONE | client::REPLY_DATA | client::REPLY_REFUSED | client::REPLY_STATUS => {
            client::take_reply(head, body, payload, check).map(Message::Reply)
        }
        peer::HEARTBEAT | peer::HEARTBEAT_REPLY | peer::FIRST_PG..=peer::LAST_PG => {
            peer_take::take_peer(head, body, payload, check).map(Message::Peer)
        }
        kind => Err(WireError::UnknownOperation { kind }),
    }
}
