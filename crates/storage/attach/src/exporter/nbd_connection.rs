//! Serves one NBD connection: many requests are in flight, and each is answered when it completes.
//!
//! One task does all the work. Requests are futures of that task, first polled in order of arrival. Replies that are ready
//! together are sent as a batch.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Buf, Bytes, BytesMut};
use cairn_nbd::{Command, Errno, Event, PREFERRED_BLOCK, Request, Session, Ticket, Violation};
use futures::future::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::task::coop::{consume_budget, unconstrained};
use tokio_util::sync::CancellationToken;

use super::nbd_stream::Stream;
use crate::device::{BlockDevice, IoError, SharedDevice};

/// Maximum in-flight requests per connection.
const MAX_REQUESTS: usize = 128;
/// Maximum bytes in requests and unsent replies per connection. One request may exceed it.
const MAX_BYTES: usize = 64 << 20;
/// Blocks that one answer about block status covers; the client asks again for the rest.
const MAX_STATUS_BLOCKS: u32 = 16 << 10;
/// Maximum buffers per system call.
const MAX_SLICES: usize = 128;

/// What all connections of an export know of its device.
#[derive(Debug, Default)]
pub(super) struct Health {
    fenced: AtomicBool,
}

impl Health {
    pub(super) fn is_fenced(&self) -> bool {
        self.fenced.load(Ordering::Relaxed)
    }

    pub(super) fn fence(&self) {
        self.fenced.store(true, Ordering::Relaxed);
    }
}

/// Why the server closed a connection.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionEnd {
    #[error("the NBD client broke the protocol: {0}")]
    Violation(#[from] Violation),
    #[error("the NBD socket failed: {0}")]
    Io(#[from] io::Error),
}

/// One client's session and what it has in flight.
pub(super) struct Connection {
    session: Session,
    device: SharedDevice,
    health: Arc<Health>,
    input: BytesMut,
    outbox: VecDeque<Bytes>,
    /// Bytes in in-flight requests and unsent replies.
    held_bytes: usize,
    /// One side is closing the connection, so no more requests are taken.
    ending: bool,
    /// No request is taken until replies were written and the limits allow it. While not reading, the server cannot see a
    /// disconnect, and a dead client's requests must not be executed after the writes of its successor.
    full: bool,
}

/// A completed request.
struct Ended {
    ticket: Ticket,
    held_bytes: usize,
    result: Result<Bytes, Errno>,
}

impl Connection {
    pub(super) fn new(session: Session, device: SharedDevice, health: Arc<Health>) -> Self {
        let (input, outbox) = (BytesMut::new(), VecDeque::new());
        Self { session, device, health, input, outbox, held_bytes: 0, ending: false, full: false }
    }

    /// Serves until the client is done, or until `stop`, and what was in flight then is answered.
    pub(super) async fn serve(mut self, mut stream: Stream, stop: &CancellationToken) -> Result<(), ConnectionEnd> {
        let (device, health) = (Arc::clone(&self.device), Arc::clone(&self.health));
        let mut stopped = pin!(stop.cancelled());
        let mut running = FuturesUnordered::new();
        loop {
            // Yield to other tasks here and not between the first polls, whose order is the order of the writes.
            consume_budget().await;
            self.session.resize(self.device.size());
            let mut hungry = false;
            while !self.ending && !hungry && !self.full {
                match self.session.handle_input(&mut self.input)? {
                    None => hungry = true,
                    Some(Event::Send(bytes)) => self.send(bytes),
                    Some(Event::Request(request)) => {
                        let held_bytes = cost(&request.command);
                        self.held_bytes += held_bytes;
                        running.push(run(request, held_bytes, &*device, &health));
                    }
                    Some(Event::End) => self.ending = true,
                }
                self.full = self.is_full(running.len());
            }
            self.write_out(&stream, running.len())?;
            if self.ending && running.is_empty() && self.outbox.is_empty() {
                return Ok(());
            }
            if !self.ending && !hungry && !self.full {
                continue;
            }
            stream = stream.awaiting_writable(!self.outbox.is_empty())?;
            tokio::select! {
                biased;
                Some(ended) = unconstrained(running.next()), if !running.is_empty() => {
                    self.answer(ended);
                    while let Some(Some(ended)) = unconstrained(running.next()).now_or_never() {
                        self.answer(ended);
                    }
                }
                writable = stream.writable(), if !self.outbox.is_empty() => writable?,
                received = stream.receive(&mut self.input), if hungry => self.ending = received? == 0,
                () = &mut stopped, if !self.ending => self.ending = true,
            }
        }
    }

    /// Writes replies until all are sent or the socket buffer is full.
    fn write_out(&mut self, stream: &Stream, running: usize) -> io::Result<()> {
        while !self.outbox.is_empty() {
            let mut slices = [IoSlice::new(&[]); MAX_SLICES];
            let count = gather(&self.outbox, &mut slices);
            match stream.send_now(&slices[..count])? {
                0 => break,
                written => self.sent(written, running),
            }
        }
        Ok(())
    }

    fn is_full(&self, running: usize) -> bool {
        running >= MAX_REQUESTS || self.held_bytes >= MAX_BYTES
    }

    fn answer(&mut self, ended: Ended) {
        self.held_bytes -= ended.held_bytes;
        let reply = self.session.reply(ended.ticket, ended.result);
        self.send(reply.head);
        self.send(reply.data);
    }

    fn send(&mut self, bytes: Bytes) {
        if !bytes.is_empty() {
            self.held_bytes += bytes.len();
            self.outbox.push_back(bytes);
        }
    }

    fn sent(&mut self, mut written: usize, running: usize) {
        self.held_bytes -= written;
        self.full = self.is_full(running);
        while let Some(piece) = self.outbox.front_mut() {
            if written < piece.len() {
                piece.advance(written);
                break;
            }
            written -= piece.len();
            self.outbox.pop_front();
        }
    }
}

fn gather<'a>(outbox: &'a VecDeque<Bytes>, slices: &mut [IoSlice<'a>]) -> usize {
    let mut count = 0;
    for (slot, piece) in slices.iter_mut().zip(outbox) {
        *slot = IoSlice::new(piece);
        count += 1;
    }
    count
}

/// Bytes that a request holds while it runs.
fn cost(command: &Command) -> usize {
    match command {
        Command::Read { len, .. } => *len as usize,
        Command::Write { data, .. } => data.len(),
        Command::BlockStatus { .. } => MAX_STATUS_BLOCKS as usize * size_of::<[u32; 2]>(),
        Command::Flush | Command::Trim { .. } | Command::WriteZeroes { .. } | Command::Cache { .. } => 0,
    }
}

async fn run(request: Request, held_bytes: usize, device: &dyn BlockDevice, health: &Health) -> Ended {
    let result = if health.is_fenced() { Err(IoError::Fenced.into()) } else { execute(request.command, device).await };
    let result = result.map_err(|failure| match failure {
        Failure::Device(error) => {
            if error == IoError::Fenced {
                health.fence();
            }
            errno(error)
        }
        Failure::NotFast => Errno::NotSupported,
    });
    Ended { ticket: request.ticket, held_bytes, result }
}

enum Failure {
    Device(IoError),
    NotFast,
}

impl From<IoError> for Failure {
    fn from(error: IoError) -> Self {
        Self::Device(error)
    }
}

/// Every change is durable when its call returns, so the FUA flag needs no handling.
async fn execute(command: Command, device: &dyn BlockDevice) -> Result<Bytes, Failure> {
    match command {
        Command::Read { len: 0, .. } | Command::Cache { .. } => {}
        Command::Read { offset, len } => return Ok(device.read(offset, len).await?),
        Command::Write { offset, data, .. } if !data.is_empty() => device.write(offset, data).await?,
        Command::Write { .. } => {}
        Command::BlockStatus { offset, len } => return Ok(block_status(device, offset, len).await?),
        Command::Flush => device.flush().await?,
        Command::Trim { offset, len, .. } => {
            let (offset, len) = whole_blocks(offset, u64::from(len));
            if len > 0 {
                device.zero(offset, len, true).await?;
            }
        }
        Command::WriteZeroes { offset, len, may_unmap, only_if_fast, .. } => {
            let len = u64::from(len);
            if only_if_fast && whole_blocks(offset, len) != (offset, len) {
                return Err(Failure::NotFast);
            }
            if len > 0 {
                device.zero(offset, len, may_unmap).await?;
            }
        }
    }
    Ok(Bytes::new())
}

async fn block_status(device: &dyn BlockDevice, offset: u64, len: u32) -> Result<Bytes, IoError> {
    let block = u64::from(PREFERRED_BLOCK);
    let (first, skipped) = (offset / block, offset % block);
    let count = ((skipped + u64::from(len)).div_ceil(block) as u32).min(MAX_STATUS_BLOCKS);
    Ok(cairn_nbd::descriptors(runs(&device.allocated(first, count).await?, skipped as u32, len)))
}

/// Merges blocks of equal state into runs of bytes, omitting the first `skipped` bytes, up to `len` in total.
fn runs(blocks: &[bool], mut skipped: u32, mut len: u32) -> impl Iterator<Item = (u32, bool)> {
    blocks.chunk_by(PartialEq::eq).map(move |run| {
        let bytes = (run.len() as u32 * PREFERRED_BLOCK - std::mem::take(&mut skipped)).min(len);
        len -= bytes;
        (bytes, run[0])
    })
}

/// The whole blocks within a range, which a discard can free without reading first.
fn whole_blocks(offset: u64, len: u64) -> (u64, u64) {
    let block = u64::from(PREFERRED_BLOCK);
    let start = offset.next_multiple_of(block);
    let end = (offset + len) / block * block;
    (start, end.saturating_sub(start))
}

/// The NBD error for a device failure.
fn errno(error: IoError) -> Errno {
    match error {
        IoError::Fenced | IoError::Corrupt | IoError::Protocol => Errno::Io,
        IoError::ReadOnly => Errno::NotPermitted,
        IoError::NoSpace => Errno::NoSpace,
        IoError::OutOfRange => Errno::Invalid,
        IoError::Closed => Errno::Shutdown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resume::Fenced;

    #[test]
    fn a_client_that_reads_little_gets_no_more_memory() {
        let export = cairn_nbd::Export { name: String::new(), size: 4096, read_only: false, min_block: 1 };
        let device = Arc::new(Fenced { size: 4096 });
        let mut connection = Connection::new(Session::transmitting(export), device, Arc::default());
        connection.send(Bytes::from(vec![0; MAX_BYTES + 2]));
        connection.sent(1, 0);
        assert!(connection.full, "nearly all of it is still held");
        connection.sent(2, 0);
        assert!(!connection.full);
    }

    #[tokio::test]
    async fn answers_that_found_no_room_leave_when_there_is_some_and_requests_are_taken_again() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let export = cairn_nbd::Export { name: String::new(), size: 4096, read_only: false, min_block: 1 };
        let device = Arc::new(Fenced { size: 4096 });
        let mut connection = Connection::new(Session::transmitting(export), device, Arc::default());
        connection.send(Bytes::from(vec![0; MAX_BYTES]));
        let (ours, mut theirs) = tokio::net::UnixStream::pair().unwrap();
        let flush = [&[0x25, 0x60, 0x95, 0x13, 0, 0, 0, 3][..], &[0; 20]].concat();
        theirs.write_all(&flush.repeat(3 * MAX_REQUESTS)).await.unwrap();
        theirs.shutdown().await.unwrap();
        let (stream, stop) = (Stream::new(ours.into_std().unwrap()).unwrap(), CancellationToken::new());
        let mut answers = Vec::new();
        let (served, received) = tokio::join!(connection.serve(stream, &stop), theirs.read_to_end(&mut answers));
        served.unwrap();
        assert_eq!(received.unwrap(), MAX_BYTES + 3 * MAX_REQUESTS * 16);
    }

    #[test]
    fn block_status_begins_and_ends_where_it_was_asked() {
        let told: Vec<_> = runs(&[true, false, false, true], 96, 12_200).collect();
        assert_eq!(told, [(4000, true), (8192, false), (8, true)]);
    }

    #[test]
    fn a_discard_touches_no_block_that_it_covers_in_part() {
        assert_eq!(whole_blocks(0, 8192), (0, 8192));
        assert_eq!(whole_blocks(1, 8191), (4096, 4096));
        assert_eq!(whole_blocks(100, 200).1, 0);
        assert_eq!(whole_blocks(4000, 4192), (4096, 4096));
    }
}
