//! Serves one FUSE connection over a [`BlockDevice`](crate::device::BlockDevice): one task reads all requests that
//! wait, and runs them as its own futures, in the order in which they came and at most [`IN_FLIGHT`] at once.
//!
//! There is one reader and no ring: `docs/decisions/0118-one-reader-for-each-fuse-connection.md`.

use std::io::IoSlice;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use bytes::Bytes;
use futures::future::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use rustix::io::Errno;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tokio::task::coop::{consume_budget, unconstrained};
use tokio::time::Duration;
use tokio_util::sync::CancellationToken;

use super::abi::{self, Attributes, FILE, FOLDER, Op, ROOT, Request, WRITE_DATA};
use super::buffer::RequestBuffer;
use crate::device::{IoError, SharedDevice};
use crate::exporter::{ExportError, ExportState};

/// Maximum concurrent requests; the kernel queues the rest.
const IN_FLIGHT: usize = 256;
/// How many of these may be reads and writes. The rest is for flushes and metadata requests, which must not wait behind stuck
/// I/O.
const KERNEL_BACKGROUND: u16 = 192;

/// A connection that the kernel ended is in error, and not readable.
const INTEREST: Interest = Interest::READABLE.add(Interest::ERROR);

const SERVING: u8 = 0;
const FENCED: u8 = 1;
const GONE: u8 = 2;

/// The state of the `FUSE_INIT` handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Handshake {
    Awaited,
    Done,
    /// The kernel lacks what we need.
    Refused,
}

/// A connection that is being served, until it ends or is left.
#[derive(Debug)]
pub struct Session {
    server: Arc<Server>,
    greeting: watch::Receiver<Handshake>,
    ended: watch::Receiver<bool>,
}

struct Server {
    fd: AsyncFd<SharedFd>,
    file: String,
    read_only: bool,
    device: SharedDevice,
    state: AtomicU8,
    /// No further request is read.
    stop: CancellationToken,
    /// Requests in flight are dropped unanswered.
    kill: CancellationToken,
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server").field("file", &self.file).finish_non_exhaustive()
    }
}

struct SharedFd(Arc<OwnedFd>);

impl AsRawFd for SharedFd {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

impl Session {
    /// Serves a new connection. `file` is `NAME` or `FOLDER/NAME`.
    ///
    /// # Errors
    /// When the descriptor cannot be polled.
    pub fn start(fd: Arc<OwnedFd>, file: &str, read_only: bool, device: SharedDevice) -> Result<Self, ExportError> {
        Self::serve(fd, file, read_only, device, Handshake::Awaited)
    }

    /// Takes over a predecessor's connection. Its unanswered requests are resent before anything else is read, so that no old
    /// write can overtake a newer one.
    ///
    /// # Errors
    /// When the connection is dead.
    pub fn resume(fd: Arc<OwnedFd>, file: &str, read_only: bool, device: SharedDevice) -> Result<Self, ExportError> {
        rustix::io::write(&fd, &abi::resend()).map_err(ExportError::system("asking the kernel to resend requests"))?;
        Self::serve(fd, file, read_only, device, Handshake::Done)
    }

    fn serve(
        fd: Arc<OwnedFd>,
        file: &str,
        read_only: bool,
        device: SharedDevice,
        greeted: Handshake,
    ) -> Result<Self, ExportError> {
        let runtime = device.runtime();
        let _within = runtime.enter();
        // SAFETY: the descriptor is owned by what is registered and stays open as long as it lives.
        let fd = unsafe { AsyncFd::register_with_interest(SharedFd(fd), INTEREST) }
            .map_err(ExportError::system("polling the FUSE connection"))?;
        let server = Arc::new(Server {
            fd,
            file: file.to_owned(),
            read_only,
            device,
            state: AtomicU8::new(SERVING),
            stop: CancellationToken::new(),
            kill: CancellationToken::new(),
        });
        let (greet, greeting) = watch::channel(greeted);
        let (end, ended) = watch::channel(false);
        let reader = server.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = reader.kill.cancelled() => {}
                served = reader.run(&greet) => served.unwrap_or_else(|error| reader.gone(&error)),
            }
            end.send_replace(true);
        });
        Ok(Self { server, greeting, ended })
    }

    /// Waits until the kernel and we agreed on the protocol.
    ///
    /// # Errors
    /// When the kernel lacks what we need, or the connection ended.
    pub async fn greeted(&mut self) -> Result<(), ExportError> {
        let unavailable = |reason: &str| ExportError::Unavailable { exporter: "fuse-loop", reason: reason.to_owned() };
        match self.greeting.wait_for(|greeting| *greeting != Handshake::Awaited).await.map(|greeting| *greeting) {
            Ok(Handshake::Done) => Ok(()),
            Ok(Handshake::Refused | Handshake::Awaited) => Err(unavailable(super::TOO_OLD)),
            Err(_) => Err(unavailable("the kernel closed the connection before its first request")),
        }
    }

    /// The current state of the connection.
    #[must_use]
    pub fn state(&self) -> ExportState {
        match self.server.state.load(Ordering::Acquire) {
            SERVING => ExportState::Serving,
            FENCED => ExportState::Fenced,
            _ => ExportState::Failed,
        }
    }

    /// Fails every request from now on.
    pub fn fence(&self) {
        self.server.fence();
    }

    /// Waits up to `timeout` until the kernel has ended the connection. Returns whether it has.
    pub async fn ended_within(&self, timeout: Duration) -> bool {
        let mut ended = self.ended.clone();
        tokio::time::timeout(timeout, ended.wait_for(|ended| *ended)).await.is_ok()
    }

    /// Reads no further request, answers what is in flight, and stops. What cannot be answered within `timeout` is
    /// dropped: the successor gets it again.
    pub async fn leave(&self, timeout: Duration) {
        self.server.stop.cancel();
        let drained = self.ended_within(timeout).await;
        self.end();
        if !drained {
            tracing::warn!(
                file = self.server.file,
                "stopping with requests in flight; the kernel resends them to the next attach daemon"
            );
        }
    }

    /// Stops at once; what is in flight is dropped unanswered.
    pub fn end(&self) {
        self.server.stop.cancel();
        self.server.kill.cancel();
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.end();
    }
}

impl Server {
    /// Until `stop`, and what was in flight then is answered; or until the connection fails.
    async fn run(&self, greet: &watch::Sender<Handshake>) -> std::io::Result<()> {
        let (mut buffer, mut running) = (RequestBuffer::new(), FuturesUnordered::new());
        let mut stopped = pin!(self.stop.cancelled());
        loop {
            // Yield to other tasks here and not between the first polls, whose order is the order of the writes.
            consume_budget().await;
            tokio::select! {
                biased;
                () = &mut stopped => break,
                Some(()) = unconstrained(running.next()) => {
                    while let Some(Some(())) = unconstrained(running.next()).now_or_never() {}
                }
                ready = self.fd.ready(INTEREST), if running.len() < IN_FLIGHT => {
                    let mut ready = ready?;
                    for _ in running.len()..IN_FLIGHT {
                        let Some(len) = self.read(&mut buffer)? else {
                            ready.clear_ready();
                            break;
                        };
                        if let Some((unique, work)) = self.accept(&mut buffer, len, greet) {
                            running.push(self.perform(unique, work));
                        }
                    }
                }
            }
        }
        unconstrained(running.collect::<()>()).await;
        Ok(())
    }

    /// The length of the next request, if one waits.
    fn read(&self, buffer: &mut RequestBuffer) -> std::io::Result<Option<usize>> {
        loop {
            match rustix::io::read(&self.fd.get_ref().0, &mut buffer.0[..]) {
                // Interrupted before it was read, or by a signal.
                Err(Errno::NOENT | Errno::INTR) => {}
                Err(Errno::AGAIN) => return Ok(None),
                read => return Ok(Some(read?)),
            }
        }
    }

    fn gone(&self, error: &std::io::Error) {
        self.state.store(GONE, Ordering::Release);
        if Errno::from_io_error(error) == Some(Errno::NODEV) {
            tracing::debug!(file = self.file, "the kernel ended the FUSE connection");
        } else {
            tracing::error!(
                file = self.file, %error,
                "reading from the FUSE connection failed; the volume's device is no longer served"
            );
        }
    }

    /// Answers the received request at once, or returns its id and the work to do.
    fn accept(&self, buffer: &mut RequestBuffer, len: usize, greet: &watch::Sender<Handshake>) -> Option<(u64, Work)> {
        let request = Request::decode(&buffer.0[..len])
            .inspect_err(
                |error| tracing::error!(file = self.file, %error, "ignored a FUSE request that could not be decoded"),
            )
            .ok()?;
        let unique = request.unique;
        match request.op {
            Op::Init { major, minor, flags } => self.greet(unique, (major, minor), flags, greet),
            Op::Lookup { name } => match self.look_up(request.node, name) {
                Some(node) => self.answer(unique, Ok(&abi::entry_reply(self.attributes(node)))),
                None => self.answer(unique, Err(libc::ENOENT)),
            },
            Op::Attributes => self.answer(unique, Ok(&abi::attributes_reply(self.attributes(request.node)))),
            Op::Open { directory } => self.answer(unique, Ok(&abi::open_reply(directory))),
            Op::Statfs => self.answer(unique, Ok(&abi::statfs_reply(self.device.size()))),
            Op::Release | Op::Destroy => self.answer(unique, Ok(&[])),
            Op::Silent => {}
            Op::Read { offset, len } => return Some((unique, Work::Read { offset, len })),
            Op::Write { offset, data } => {
                let range = WRITE_DATA..WRITE_DATA + data.len();
                return Some((unique, Work::Write { offset, data: buffer.keep(range) }));
            }
            Op::Allocate { offset, len, mode } => match Work::of_allocate(offset, len, mode) {
                Some(work) => return Some((unique, work)),
                None => self.answer(unique, Err(libc::EOPNOTSUPP)),
            },
            Op::Sync => return Some((unique, Work::Flush)),
            Op::Other { opcode } => {
                tracing::trace!(file = self.file, opcode, "unsupported FUSE request");
                self.answer(unique, Err(libc::ENOSYS));
            }
        }
        None
    }

    fn greet(&self, unique: u64, version: (u32, u32), flags: u64, greet: &watch::Sender<Handshake>) {
        if version.0 == 7 && abi::can_resend(flags) {
            self.answer(unique, Ok(&abi::init_reply(flags, KERNEL_BACKGROUND)));
            greet.send_replace(Handshake::Done);
        } else {
            tracing::error!(?version, "the kernel's FUSE is too old to export a volume; Linux 6.9 or later is needed");
            self.answer(unique, Err(libc::EPROTO));
            greet.send_replace(Handshake::Refused);
        }
    }

    fn look_up(&self, parent: u64, name: &[u8]) -> Option<u64> {
        let (node, expected) = match (parent, self.file.split_once('/')) {
            (ROOT, None) => (FILE, self.file.as_str()),
            (ROOT, Some((folder, _))) => (FOLDER, folder),
            (FOLDER, Some((_, file))) => (FILE, file),
            _ => return None,
        };
        (name == expected.as_bytes()).then_some(node)
    }

    fn attributes(&self, node: u64) -> Attributes {
        Attributes { node, size: self.device.size(), read_only: self.read_only }
    }

    async fn perform(&self, unique: u64, work: Work) {
        if self.state.load(Ordering::Acquire) == FENCED {
            return self.answer(unique, Err(libc::EIO));
        }
        match work.perform(&self.device, self.read_only).await {
            Ok(body) => match &work {
                Work::Write { data, .. } => self.answer(unique, Ok(&abi::write_reply(data.len() as u32))),
                _ => self.answer(unique, Ok(&body)),
            },
            Err(error) => {
                if error == IoError::Fenced {
                    self.fence();
                } else {
                    tracing::error!(
                        file = self.file, %error, request = ?work,
                        "volume I/O request failed; the device returns an error to its user"
                    );
                }
                self.answer(unique, Err(error.errno()));
            }
        }
    }

    fn fence(&self) {
        if self.state.swap(FENCED, Ordering::AcqRel) != FENCED {
            tracing::error!(file = self.file, "fenced: another attachment took the volume over; I/O fails now");
        }
    }

    /// Replies are written at once: the kernel never makes this descriptor wait.
    fn answer(&self, unique: u64, reply: Result<&[u8], i32>) {
        let (errno, body) = match reply {
            Ok(body) => (0, body),
            Err(errno) => (errno, &[][..]),
        };
        let header = abi::header(unique, errno, body.len());
        match rustix::io::writev(&self.fd.get_ref().0, &[IoSlice::new(&header), IoSlice::new(body)]) {
            Ok(_) => {}
            // The request was aborted or interrupted meanwhile.
            Err(Errno::NOENT | Errno::NODEV) => {}
            Err(error) => {
                tracing::error!(file = self.file, %error, "the kernel refused the FUSE reply to a volume I/O request")
            }
        }
    }
}

/// A request that needs device I/O.
enum Work {
    Read { offset: u64, len: u32 },
    Write { offset: u64, data: Bytes },
    Zero { offset: u64, len: u64, unmap: bool },
    Flush,
}

impl std::fmt::Debug for Work {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Read { offset, len } => write!(f, "read {offset}+{len}"),
            Self::Write { offset, data } => write!(f, "write {offset}+{}", data.len()),
            Self::Zero { offset, len, unmap } => write!(f, "zero {offset}+{len} unmap={unmap}"),
            Self::Flush => f.write_str("flush"),
        }
    }
}

impl Work {
    /// The loop driver makes discards and unmapping write-zeroes into PUNCH_HOLE, other write-zeroes into
    /// ZERO_RANGE, always with KEEP_SIZE. Both must read as zeros afterwards.
    fn of_allocate(offset: u64, len: u64, mode: u32) -> Option<Self> {
        const KEEP_SIZE: u32 = libc::FALLOC_FL_KEEP_SIZE as u32;
        const PUNCH: u32 = libc::FALLOC_FL_PUNCH_HOLE as u32 | KEEP_SIZE;
        const ZERO: u32 = libc::FALLOC_FL_ZERO_RANGE as u32 | KEEP_SIZE;
        match mode {
            PUNCH => Some(Self::Zero { offset, len, unmap: true }),
            ZERO => Some(Self::Zero { offset, len, unmap: false }),
            _ => None,
        }
    }

    async fn perform(&self, device: &SharedDevice, read_only: bool) -> Result<Bytes, IoError> {
        match self {
            Self::Read { offset, len } => {
                // As at the end of any file: fewer bytes than asked for.
                let rest = device.size().saturating_sub(*offset);
                let len = u64::from(*len).min(rest) as u32;
                if len == 0 { Ok(Bytes::new()) } else { device.read(*offset, len).await }
            }
            Self::Write { .. } | Self::Zero { .. } if read_only => Err(IoError::ReadOnly),
            Self::Write { offset, data } => {
                device.write(*offset, data.clone()).await?;
                Ok(Bytes::new())
            }
            Self::Zero { offset, len, unmap } => {
                device.zero(*offset, *len, *unmap).await?;
                Ok(Bytes::new())
            }
            Self::Flush => {
                device.flush().await?;
                Ok(Bytes::new())
            }
        }
    }
}
