//! The server of one ublk device. It has its own thread, because the driver accepts completions only from the thread that
//! fetched the requests, and treats that thread's exit as the server's.
//!
//! Requests are futures of that thread. It sleeps in its ring, and an eventfd wakes it when one of them can make progress.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};

use futures::future::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use io_uring::{IoUring, opcode, squeue, types};
use rustix::event::{EventfdFlags, eventfd};
use rustix::ioctl::opcode::read_write;
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
use tokio_util::sync::CancellationToken;

use super::control::build_struct;
use super::{DEPTH, SECTOR, UblkDevice};
use crate::device::{BlockDevice, IoError, SharedDevice};

/// `struct ublksrv_io_cmd`.
type Command = [u8; 16];
const FETCH: u32 = read_write::<Command>(b'u', 0x20);
const ANSWER_AND_FETCH: u32 = read_write::<Command>(b'u', 0x21);

const READ: u8 = 0;
const WRITE: u8 = 1;
const FLUSH: u8 = 2;
const DISCARD: u8 = 3;
const WRITE_ZEROES: u8 = 5;
const NO_UNMAP: u32 = 1 << 15;

/// Where in the character node the data of the requests begin, and how far apart they lie.
const DATA_AT: u64 = 1 << 31;
const DATA_STRIDE: u64 = 1 << 25;
/// The `user_data` of a wakeup, in place of a request's tag.
const WAKEUP: u64 = u64::MAX;

/// A device that is being served. Dropping it stops the server; unanswered requests wait in the driver.
pub(crate) struct Queue(Signals);

#[derive(Clone, Default)]
struct Signals {
    /// Fails every request, including those in flight.
    fenced: CancellationToken,
    stop: CancellationToken,
    ended: CancellationToken,
}

impl Queue {
    /// Returns once the driver can hand requests over. Called from a blocking thread of a runtime.
    pub(crate) fn serve(device: UblkDevice, served: SharedDevice) -> io::Result<Self> {
        let (queue, runtime) = (Self(Signals::default()), tokio::runtime::Handle::current());
        let signals = queue.0.clone();
        let (ready, is_ready) = mpsc::sync_channel(1);
        std::thread::Builder::new().name("ublk".into()).spawn(move || {
            let (_ended, _within) = (signals.ended.clone().drop_guard(), runtime.enter());
            let server = match Server::open(device) {
                Ok(server) => server,
                Err(error) => return drop(ready.send(Err(error))),
            };
            drop(ready.send(Ok(())));
            if let Err(error) = server.run(served.as_ref(), &signals) {
                tracing::error!(
                    device = %device.path().display(), %error,
                    "ublk device server failed; the device's I/O is no longer served"
                );
            }
        })?;
        is_ready.recv().map_err(io::Error::other)??;
        Ok(queue)
    }

    /// Fails the in-flight requests and all later ones.
    pub(crate) fn fence(&self) {
        self.0.fenced.cancel();
    }

    pub(crate) fn is_fenced(&self) -> bool {
        self.0.fenced.is_cancelled()
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.0.ended.is_cancelled()
    }

    /// Stops answering requests.
    pub(crate) async fn stop(&self) {
        self.0.stop.cancel();
        self.0.ended.cancelled().await;
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.0.stop.cancel();
    }
}

struct Server {
    ring: IoUring,
    node: File,
    requests: Requests,
}

impl Server {
    fn open(device: UblkDevice) -> io::Result<Self> {
        crate::process::mark_io_thread();
        let (mut ring, node) = (IoUring::new(u32::from(DEPTH) * 2)?, device.open()?);
        // The driver scans for partitions only if the server has this capability. A volume's content is its user's concern,
        // and a server that died during the scan would leave the device locked.
        let mut rights = capabilities(None)?;
        rights.effective.remove(CapabilitySet::SYS_ADMIN);
        set_capabilities(None, rights)?;
        (0..DEPTH).for_each(|tag| push(&mut ring, &command(&node, FETCH, tag, 0)));
        ring.submit()?;
        if let Some(refused) = ring.completion().next() {
            return Err(io::Error::from_raw_os_error(-refused.result()));
        }
        // Not earlier: the driver forgets which process mapped them only if that server had fetched requests.
        Ok(Self { requests: Requests::map(&node)?, ring, node })
    }

    fn run(mut self, device: &dyn BlockDevice, signals: &Signals) -> io::Result<()> {
        let bell = Arc::new(Wakeup(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?));
        let listen = opcode::PollAdd::new(types::Fd(bell.0.as_raw_fd()), libc::POLLIN as u32).build().user_data(WAKEUP);
        let waker = Waker::from(Arc::clone(&bell));
        let mut context = Context::from_waker(&waker);
        let mut stop = std::pin::pin!(signals.stop.cancelled());
        let (mut running, mut listens) = (FuturesUnordered::new(), false);
        loop {
            for completed in self.ring.completion() {
                match (completed.user_data(), completed.result()) {
                    (WAKEUP, _) => listens = false,
                    (tag, 0) => {
                        let (tag, request) = (tag as u16, self.requests.at(tag as u16));
                        running.push(answer(&self.node, tag, request, device, &signals.fenced));
                    }
                    (_, deleted) if deleted == -libc::ENODEV => return Ok(()),
                    (_, failed) => return Err(io::Error::from_raw_os_error(-failed)),
                }
            }
            if !std::mem::replace(&mut listens, true) {
                bell.silence();
                push(&mut self.ring, &listen);
            }
            if stop.poll_unpin(&mut context).is_ready() {
                return Ok(());
            }
            while let Poll::Ready(Some(answer)) = running.poll_next_unpin(&mut context) {
                push(&mut self.ring, &answer);
            }
            match self.ring.submit_and_wait(1) {
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
        }
    }
}

/// A command for the only queue, with a request's tag and result.
fn command(node: &File, command: u32, tag: u16, result: i32) -> squeue::Entry {
    let body: Command = build_struct(&[(2, &tag.to_ne_bytes()), (4, &result.to_ne_bytes())]);
    opcode::UringCmd16::new(types::Fd(node.as_raw_fd()), command).cmd(body).build().user_data(tag.into())
}

fn push(ring: &mut IoUring, entry: &squeue::Entry) {
    // SAFETY: no entry that is made in this file points at memory.
    unsafe { ring.submission().push(entry) }.expect("the ring fits every request and the wakeup");
}

/// Executes a request, and returns the command that tells the driver.
async fn answer(
    node: &File,
    tag: u16,
    request: Request,
    device: &dyn BlockDevice,
    fenced: &CancellationToken,
) -> squeue::Entry {
    let executed = fenced.run_until_cancelled(execute(node, tag, request, device)).await;
    let result = match executed.unwrap_or(Err(IoError::Fenced.into())) {
        Ok(()) => request.len() as i32,
        Err(Failure::Device(error)) => {
            if error == IoError::Fenced {
                fenced.cancel();
            }
            -error.errno()
        }
        Err(Failure::Driver(error)) => -error.raw_os_error().unwrap_or(libc::EIO),
    };
    command(node, ANSWER_AND_FETCH, tag, result)
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Device(#[from] IoError),
    #[error(transparent)]
    Driver(#[from] io::Error),
}

async fn execute(node: &File, tag: u16, request: Request, device: &dyn BlockDevice) -> Result<(), Failure> {
    let (offset, len, data_at) = (request.sector * SECTOR, request.len(), DATA_AT + u64::from(tag) * DATA_STRIDE);
    match request.operation as u8 {
        READ => node.write_all_at(&device.read(offset, len as u32).await?, data_at)?,
        WRITE => {
            let mut data = vec![0; len as usize];
            node.read_exact_at(&mut data, data_at)?;
            device.write(offset, data.into()).await?;
        }
        FLUSH => device.flush().await?,
        DISCARD | WRITE_ZEROES => device.zero(offset, len, request.operation & NO_UNMAP == 0).await?,
        _ => return Err(io::Error::from_raw_os_error(libc::EOPNOTSUPP).into()),
    }
    Ok(())
}

/// `struct ublksrv_io_desc`.
#[derive(Clone, Copy)]
#[repr(C)]
struct Request {
    /// In the lowest byte, with flags above it.
    operation: u32,
    sectors: u32,
    sector: u64,
    _address: u64,
}

impl Request {
    fn len(self) -> u64 {
        u64::from(self.sectors) * SECTOR
    }
}

/// The driver's table of requests, by their tags.
struct Requests(*mut Request);

impl Requests {
    const BYTES: usize = DEPTH as usize * size_of::<Request>();

    fn map(node: &File) -> io::Result<Self> {
        // SAFETY: a new mapping at an address of the kernel's choice overlaps nothing.
        let table = unsafe { mmap(std::ptr::null_mut(), Self::BYTES, ProtFlags::READ, MapFlags::SHARED, node, 0) }?;
        Ok(Self(table.cast()))
    }

    /// One that the driver has handed over.
    fn at(&self, tag: u16) -> Request {
        assert!(tag < DEPTH, "the driver knows the depth of its queue");
        // SAFETY: within the mapping, any bits are a `Request`, and the driver leaves it alone until it is answered.
        unsafe { self.0.add(tag.into()).read_volatile() }
    }
}

impl Drop for Requests {
    fn drop(&mut self) {
        // SAFETY: what `map` has mapped, into which nothing refers.
        let _ = unsafe { munmap(self.0.cast(), Self::BYTES) };
    }
}

/// An eventfd that wakes the thread. A read fails only if it is not signalled, a write only if it is signalled already.
struct Wakeup(OwnedFd);

impl Wakeup {
    fn silence(&self) {
        let _ = rustix::io::read(&self.0, &mut [0; 8]);
    }
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        let _ = rustix::io::write(&self.0, &1_u64.to_ne_bytes());
    }
}
