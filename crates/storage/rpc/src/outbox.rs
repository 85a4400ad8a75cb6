//! The send queue of one connection: bounded, batched and zero-copy.

use std::collections::VecDeque;
use std::io::{self, IoSlice, Write};

use bytes::{Buf, Bytes};
use cairn_wire::{EncodedFrame, FrameBuilder, Message};

/// The most pieces handed to one system call; well below IOV_MAX.
const MAX_SLICES: usize = 64;

/// A frame of this many bytes takes no further message, because the peer processes a frame only when it has all of it.
const FRAME_BYTES: usize = 256 << 10;

/// A message that was not queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum QueueError {
    /// The handshake is not done, or the connection is over.
    #[error("the connection is not open")]
    NotOpen,
    /// The queue has reached its limit.
    #[error("the connection's send queue is full")]
    Full,
}

/// Frames to be written. Messages are batched into one frame until the next write.
#[derive(Debug)]
pub(crate) struct Outbox {
    pieces: VecDeque<Bytes>,
    pieces_len: usize,
    /// From the first message on: version and shard are those of the handshake.
    open: Option<FrameBuilder>,
    limit: usize,
}

impl Outbox {
    pub(crate) fn new(limit: usize) -> Self {
        Self { pieces: VecDeque::new(), pieces_len: 0, open: None, limit }
    }

    /// Bytes that wait.
    pub(crate) fn len(&self) -> usize {
        self.pieces_len + self.open.as_ref().map_or(0, FrameBuilder::len)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pieces.is_empty() && self.open.as_ref().is_none_or(FrameBuilder::is_empty)
    }

    pub(crate) fn clear(&mut self) {
        self.pieces.clear();
        self.pieces_len = 0;
        self.open = None;
    }

    /// Adds a message to the open frame. A queue that is below its limit accepts one more whole message.
    pub(crate) fn push(&mut self, version: u16, shard: u16, message: &Message) -> Result<(), QueueError> {
        if self.len() >= self.limit {
            return Err(QueueError::Full);
        }
        let builder = self.open.get_or_insert_with(|| FrameBuilder::new(version, shard));
        if builder.len() >= FRAME_BYTES || builder.push(message).is_err() {
            self.seal();
            let builder = self.open.as_mut().expect("it was there above");
            builder.push(message).expect("an empty frame takes any message, or push panics");
        }
        Ok(())
    }

    pub(crate) fn push_frame(&mut self, frame: EncodedFrame) {
        self.seal();
        self.pieces_len += frame.len();
        self.pieces.push_back(frame.head);
        self.pieces.extend(frame.payload);
    }

    fn seal(&mut self) {
        if let Some(builder) = self.open.as_mut().filter(|builder| !builder.is_empty()) {
            self.pieces_len += builder.len();
            self.pieces.extend(builder.take());
        }
    }

    /// Writes until everything is written or `to` would block.
    pub(crate) fn write(&mut self, to: &mut impl Write) -> io::Result<()> {
        self.seal();
        while !self.pieces.is_empty() {
            let mut slices = [IoSlice::new(&[]); MAX_SLICES];
            let mut count = 0;
            for (slot, piece) in slices.iter_mut().zip(&self.pieces) {
                *slot = IoSlice::new(piece);
                count += 1;
            }
            match to.write_vectored(&slices[..count]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => self.advance(written),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn advance(&mut self, mut written: usize) {
        self.pieces_len -= written;
        while written > 0 {
            let front = self.pieces.front_mut().expect("no more was written than waited");
            if written < front.len() {
                front.advance(written);
                return;
            }
            written -= front.len();
            self.pieces.pop_front();
        }
    }
}
