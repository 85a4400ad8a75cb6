//! Reads and writes through io_uring: many per system call, with no thread between the event loop and the device.
//!
//! Syncs do not use the ring, because the kernel would hand each to a worker thread. A sync of [`crate::FileDisk`] covers the
//! ring's completed writes, because both use the same open file. For the same reason the kernel reports a failure to only one
//! of the syncs and FUA writes in flight, so the caller issues one at a time and none after a failure.
//!
//! Invariant: memory passed to the kernel stays in `flights` until its completion has been read.

use std::collections::BTreeMap;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use bytes::{Buf as _, Bytes};
use cairn_buffer::is_aligned;
use io_uring::{IoUring, opcode, types};
use rustix::io::Errno;

use crate::file::{MAX_PIECES, io_error};
use crate::{AlignedBuf, BLOCK, BufferPool, Error, check_range};

/// Maximum number of operations in flight.
const DEPTH: u32 = 256;

/// The io_uring of one disk. Its descriptor is readable while completions are pending.
pub struct Ring {
    queues: IoUring,
    file: OwnedFd,
    len: u64,
    flights: BTreeMap<u64, Flight>,
    /// Allocations of completed operations, for reuse.
    spare: Vec<Lists>,
}

/// The remaining part of an operation in flight.
struct Flight {
    offset: u64,
    left: usize,
    kind: Kind,
    lists: Lists,
}

enum Kind {
    Read(AlignedBuf),
    Write { fua: bool },
}

/// The remaining bytes of a write, and the iovecs of a read or write.
#[derive(Default)]
struct Lists {
    pieces: Vec<Bytes>,
    vectors: Vec<libc::iovec>,
}

// SAFETY: the pointers in `vectors` lead into memory that their flight owns and that may be sent; outside a flight there
// are none.
unsafe impl Send for Lists {}

impl Ring {
    pub(crate) fn new(file: OwnedFd, len: u64) -> std::io::Result<Self> {
        Ok(Self { queues: IoUring::new(DEPTH)?, file, len, flights: BTreeMap::new(), spare: Vec::new() })
    }

    /// Follows [`crate::Disk::len`] after the disk has grown.
    pub fn set_len(&mut self, len: u64) {
        self.len = len;
    }

    /// Queues a read under an `id` that is not in flight. Returns `false` if not queued: use [`crate::Disk::read_at`] then.
    pub fn read(&mut self, id: u64, offset: u64, len: usize, pool: &BufferPool) -> bool {
        self.take(id, offset, len, &[], || Kind::Read(pool.take(len)))
    }

    /// Like [`Ring::read`], for a write with the semantics of [`crate::Disk::write_at`] or [`crate::Disk::write_fua`].
    pub fn write(&mut self, id: u64, offset: u64, pieces: &[Bytes], fua: bool) -> bool {
        let fits = |piece: &Bytes| is_aligned(piece) && piece.len().is_multiple_of(BLOCK as usize);
        let len = pieces.iter().map(Bytes::len).sum();
        pieces.len() <= MAX_PIECES
            && pieces.iter().all(fits)
            && self.take(id, offset, len, pieces, || Kind::Write { fua })
    }

    /// Submits the queued operations. Returns `false` if the kernel could not take all of them: call it again.
    ///
    /// # Errors
    /// If the ring has failed permanently.
    pub fn submit(&mut self) -> std::io::Result<bool> {
        if !self.queues.submission().is_empty()
            && let Err(error) = self.queues.submit()
            && !matches!(Errno::from_io_error(&error), Some(Errno::INTR | Errno::AGAIN | Errno::BUSY))
        {
            return Err(error);
        }
        Ok(self.queues.submission().is_empty())
    }

    /// The next result: the data of a read, or empty for a write. It may requeue the rest of a short read or write.
    pub fn poll_done(&mut self) -> Option<(u64, Result<Bytes, Error>)> {
        loop {
            let completion = self.queues.completion().next()?;
            let id = completion.user_data();
            let mut flight = self.flights.remove(&id).expect("what completes was under way");
            match flight.advance(completion.result()) {
                Err(error) => return Some((id, Err(error))),
                Ok(()) if flight.left > 0 => self.queue(id, flight),
                Ok(()) => {
                    flight.lists.vectors.clear();
                    self.spare.push(flight.lists);
                    let read = if let Kind::Read(buffer) = flight.kind { buffer.freeze() } else { Bytes::new() };
                    return Some((id, Ok(read)));
                }
            }
        }
    }

    fn take(&mut self, id: u64, offset: u64, len: usize, pieces: &[Bytes], kind: impl FnOnce() -> Kind) -> bool {
        let taken =
            self.flights.len() < DEPTH as usize && len > 0 && check_range("", offset, len as u64, self.len).is_ok();
        if taken {
            let mut lists = self.spare.pop().unwrap_or_default();
            lists.pieces.extend_from_slice(pieces);
            self.queue(id, Flight { offset, left: len, kind: kind(), lists });
        }
        taken
    }

    fn queue(&mut self, id: u64, flight: Flight) {
        assert!(!self.flights.contains_key(&id), "operation {id} is under way already");
        let Flight { offset, left, kind, lists: Lists { pieces, vectors } } = self.flights.entry(id).or_insert(flight);
        let file = types::Fd(self.file.as_raw_fd());
        vectors.clear();
        let entry = match kind {
            Kind::Read(buffer) => {
                let done = buffer.len() - *left;
                vectors.push(libc::iovec { iov_base: buffer[done..].as_mut_ptr().cast(), iov_len: *left });
                opcode::Readv::new(file, vectors.as_ptr(), 1).offset(*offset).build()
            }
            Kind::Write { fua } => {
                let flags = if *fua { libc::RWF_DSYNC } else { 0 };
                vectors.extend(joined(pieces));
                opcode::Writev::new(file, vectors.as_ptr(), vectors.len() as u32)
                    .offset(*offset)
                    .rw_flags(flags)
                    .build()
            }
        };
        // SAFETY: the vectors and their buffers are on the heap, so they stay in place when the flight moves, and they are
        // not touched or freed before the completion is read; see `drop`. The file lives as long as the ring.
        unsafe { self.queues.submission().push(&entry.user_data(id)) }.expect("the queue has a place for each flight");
    }
}

/// Merges pieces that are adjacent in memory, because the kernel pins and maps each vector separately.
fn joined(pieces: &[Bytes]) -> impl Iterator<Item = libc::iovec> {
    let runs = pieces.chunk_by(|piece, next| piece.as_ptr_range().end == next.as_ptr());
    runs.map(|run| libc::iovec {
        iov_base: run[0].as_ptr().cast_mut().cast(),
        iov_len: run.iter().map(Bytes::len).sum(),
    })
}

impl Flight {
    /// Applies a completion result: a byte count, or a negative errno.
    fn advance(&mut self, result: i32) -> Result<(), Error> {
        let op = if matches!(self.kind, Kind::Read(_)) { "read" } else { "write" };
        let mut moved = match result {
            1.. => result as usize,
            0 => return Err(io_error(op, self.offset, self.left as u64, Errno::IO)),
            _ if matches!(-result, libc::EINTR | libc::EAGAIN) => 0,
            _ => return Err(io_error(op, self.offset, self.left as u64, Errno::from_raw_os_error(-result))),
        };
        (self.offset, self.left) = (self.offset + moved as u64, self.left - moved);
        self.lists.pieces.retain_mut(|piece| {
            let part = moved.min(piece.len());
            piece.advance(part);
            moved -= part;
            !piece.is_empty()
        });
        Ok(())
    }
}

impl AsRawFd for Ring {
    fn as_raw_fd(&self) -> RawFd {
        self.queues.as_raw_fd()
    }
}

impl Drop for Ring {
    /// Waits for the operations in flight. If that fails, their memory is leaked, because the kernel may still use it.
    fn drop(&mut self) {
        while !self.flights.is_empty() {
            match self.queues.submit_and_wait(1) {
                Err(error) if error.kind() != std::io::ErrorKind::Interrupted => {
                    std::mem::forget(std::mem::take(&mut self.flights));
                }
                _ => self.queues.completion().for_each(|done| drop(self.flights.remove(&done.user_data()))),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(fill: u8) -> Bytes {
        let mut buffer = AlignedBuf::zeroed(4096);
        buffer.fill(fill);
        buffer.freeze()
    }

    fn next(ring: &mut Ring) -> (u64, Result<Bytes, Error>) {
        loop {
            let _ = ring.queues.submit_and_wait(1);
            if let Some(done) = ring.poll_done() {
                return done;
            }
        }
    }

    #[test]
    fn what_is_written_is_read_and_half_a_read_is_an_error() {
        let mut ring = match Ring::new(tempfile::tempfile().unwrap().into(), 1 << 20) {
            Ok(ring) => ring,
            Err(error) => return assert!(matches!(error.raw_os_error(), Some(libc::EPERM | libc::ENOSYS)), "{error}"),
        };
        let pool = BufferPool::new(0);
        assert!(ring.write(1, 4096, &[block(1), block(2)], true));
        assert_eq!(next(&mut ring), (1, Ok(Bytes::new())));
        assert!(ring.read(2, 8192, 4096, &pool));
        assert_eq!(next(&mut ring), (2, Ok(block(2))));
        assert!(ring.read(3, 8192, 8192, &pool));
        assert_eq!(next(&mut ring), (3, Err(io_error("read", 12288, 4096, Errno::IO))));
        assert!(!ring.write(4, 0, &[block(1).slice(1..)], false) && !ring.read(4, 1 << 20, 4096, &pool));
        assert_eq!((0..1000).filter(|id| ring.read(*id, 0, 4096, &pool)).count(), DEPTH as usize);
    }

    #[test]
    fn a_short_write_goes_on_where_it_ended_until_there_is_no_room() {
        let lists = Lists { pieces: vec![block(1), block(2), block(3)], vectors: Vec::new() };
        let mut flight = Flight { offset: 0, left: 12288, kind: Kind::Write { fua: false }, lists };
        flight.advance(4608).unwrap();
        assert_eq!(flight.lists.pieces, [block(2).slice(512..), block(3)]);
        assert_eq!(flight.advance(-libc::ENOSPC), Err(Error::NoSpace { offset: 4608, len: 7680 }));
    }
}
