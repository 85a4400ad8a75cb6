//! Performs the store's I/O without blocking the event loop. Reads and writes use the cheapest method that the disk supports.
//! Syncs, bulk background work, and all I/O on a disk without such a method go to a few threads, which return results through
//! a queue and the loop's waker. The store enforces all necessary ordering itself.
//!
//! A write that fails for lack of space is kept and retried; the store only sees a slow write. Even an overwrite can need
//! space: on a copy-on-write filesystem, in a sparse copy of the file, or on a thin-provisioned device.

use std::collections::VecDeque;
use std::os::fd::AsRawFd as _;
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::Instant;

use cairn_disk::{Access, BufferPool, Disk, Error};
use cairn_store::{Io, IoId, IoOp, IoResult};
use mio::unix::SourceFd;
use mio::{Interest, Registry, Token, Waker};
use rustc_hash::{FxHashMap, FxHashSet};

use crate::spin::Spin;

/// Number of disk threads. One may be in a flush while others read and write.
const THREADS: usize = 4;

/// Maximum number of threads busy with background work.
const BACKGROUND: usize = 2;

/// Background writes larger than this many bytes count as bulk work.
const BULK: usize = 64 << 10;

/// The disk's I/O engines and the operations in flight.
pub(crate) struct DiskIo {
    access: Access,
    /// I/O that the loop performs itself, after it has sent the messages that peers can work on in the meantime.
    inline: Vec<Io>,
    done: Vec<(IoId, IoResult)>,
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    started: FxHashMap<IoId, Instant>,
    spin: Spin,
    /// Unfinished writes, kept for a retry in case they fail for lack of space.
    writes: FxHashMap<IoId, Io>,
    /// Writes that failed for lack of space. `retries` has those that wait for the next attempt.
    stalled: FxHashSet<IoId>,
    retries: Vec<Io>,
    last_error: Option<(Instant, Error)>,
}

struct Shared {
    disk: Arc<dyn Disk>,
    pool: BufferPool,
    waker: Arc<Waker>,
    wanted: Mutex<WorkQueue>,
    some: Condvar,
    done: Mutex<Vec<(IoId, IoResult)>>,
}

#[derive(Default)]
struct WorkQueue {
    urgent: VecDeque<Io>,
    background: VecDeque<Io>,
    /// Threads that are busy with background work.
    busy: usize,
    stop: bool,
}

impl WorkQueue {
    fn take(&mut self) -> Option<Io> {
        if let Some(io) = self.urgent.pop_front() {
            return Some(io);
        }
        if self.busy >= BACKGROUND {
            return None;
        }
        let io = self.background.pop_front()?;
        self.busy += 1;
        Some(io)
    }
}

/// The likely cause of the fallback to threads.
fn why_no_io_uring() -> &'static str {
    let read = |file| std::fs::read_to_string(file).unwrap_or_default();
    if read("/proc/sys/kernel/io_uring_disabled").trim() == "2" {
        "the sysctl kernel.io_uring_disabled forbids io_uring"
    } else if read("/proc/self/status").contains("Seccomp:\t2") {
        "a seccomp profile is active, and default profiles forbid io_uring; see the chart's osds[].seccompProfile"
    } else {
        "io_uring or direct I/O is not available for this disk"
    }
}

impl DiskIo {
    pub(crate) fn start(
        disk: Arc<dyn Disk>,
        pool: BufferPool,
        waker: Arc<Waker>,
        registry: &Registry,
    ) -> std::io::Result<Self> {
        let access = disk.access();
        let engine = match &access {
            Access::Threads => "threads",
            Access::Inline => "plain calls",
            Access::Ring(ring) => {
                // The waker's token: it only ends the wait.
                registry.register(&mut SourceFd(&ring.as_raw_fd()), Token(0), Interest::READABLE)?;
                "io_uring"
            }
        };
        match access {
            Access::Threads => tracing::info!(engine, reason = why_no_io_uring(), "disk I/O engine"),
            _ => tracing::info!(engine, "disk I/O engine"),
        }
        let shared = Arc::new(Shared {
            disk,
            pool,
            waker,
            wanted: Mutex::default(),
            some: Condvar::new(),
            done: Mutex::default(),
        });
        let mut threads = Vec::with_capacity(THREADS);
        for number in 0..THREADS {
            let shared = Arc::clone(&shared);
            let thread = std::thread::Builder::new().name(format!("disk-{number}")).stack_size(256 << 10);
            threads.push(thread.spawn(move || shared.work())?);
        }
        Ok(Self {
            access,
            inline: Vec::new(),
            done: Vec::new(),
            shared,
            threads,
            started: FxHashMap::default(),
            spin: Spin::default(),
            writes: FxHashMap::default(),
            stalled: FxHashSet::default(),
            retries: Vec::new(),
            last_error: None,
        })
    }

    /// Submits a batch. Its operations may run in any order.
    pub(crate) fn submit(&mut self, batch: &mut Vec<Io>) {
        if batch.is_empty() {
            return;
        }
        let now = Instant::now();
        match &batch[..] {
            [io] if self.started.is_empty() && is_quick_read(io) => self.spin.begin(io.id, now),
            _ => self.spin.cancel(),
        }
        // Scrub reads can wait behind all other I/O indefinitely, so their age says nothing about the disk.
        let counts = |io: &&Io| !(io.background && matches!(io.op, IoOp::Read { .. }));
        self.started.extend(batch.iter().filter(counts).map(|io| (io.id, now)));
        let repeatable = |io: &&Io| !io.may_lack_space && matches!(io.op, IoOp::Write { .. });
        self.writes.extend(batch.iter().filter(repeatable).map(|io| (io.id, io.clone())));
        match &mut self.access {
            _ if self.shared.disk.intercepts() => {}
            Access::Threads => {}
            Access::Inline => self.inline.extend(batch.extract_if(.., |io| !is_bulk(io))),
            Access::Ring(ring) => batch.retain(|io| match &io.op {
                _ if is_bulk(io) => true,
                IoOp::Read { offset, len } => !ring.read(io.id.0, *offset, *len, &self.shared.pool),
                IoOp::Write { offset, pieces, fua } => !ring.write(io.id.0, *offset, pieces, *fua),
                _ => true,
            }),
        }
        if !batch.is_empty() {
            self.hand_over(batch);
        }
    }

    /// Whether the loop itself performs reads and writes, so that it never waits for them.
    pub(crate) fn is_inline(&self) -> bool {
        matches!(self.access, Access::Inline)
    }

    /// Ends a loop iteration. Returns whether the next one must follow without waiting.
    pub(crate) fn end_iteration(&mut self) -> std::io::Result<bool> {
        if let Access::Ring(ring) = &mut self.access {
            return Ok(!ring.submit()? || self.spin.should_spin(Instant::now));
        }
        let Shared { disk, pool, .. } = &*self.shared;
        self.done.extend(self.inline.drain(..).map(|io| (io.id, io.op.perform(disk.as_ref(), pool))));
        Ok(!self.done.is_empty())
    }

    fn hand_over(&self, batch: &mut Vec<Io>) {
        let many = batch.len() > 1;
        let mut wanted = self.shared.wanted.lock().expect("the lock is not poisoned");
        for io in batch.drain(..) {
            if io.background { wanted.background.push_back(io) } else { wanted.urgent.push_back(io) }
        }
        drop(wanted);
        if many { self.shared.some.notify_all() } else { self.shared.some.notify_one() }
    }

    /// The operations completed since the last call.
    pub(crate) fn take_done(&mut self) -> impl Iterator<Item = (IoId, IoResult)> {
        let done = &mut self.done;
        done.append(&mut self.shared.done.lock().expect("the lock is not poisoned"));
        if let Access::Ring(ring) = &mut self.access {
            done.extend(std::iter::from_fn(|| ring.poll_done()).map(|(id, result)| (IoId(id), result)));
        }
        done.retain(|(id, result)| {
            match result {
                Err(Error::NoSpace { .. }) if self.writes.contains_key(id) => {
                    self.stalled.insert(*id);
                    self.retries.push(self.writes[id].clone());
                    return false;
                }
                // A disk may refuse a discard and be healthy.
                Err(error @ Error::Io { op, .. }) if *op != "discard" => {
                    self.last_error = Some((Instant::now(), error.clone()));
                }
                _ => {}
            }
            self.writes.remove(id);
            self.stalled.remove(id);
            self.started.remove(id);
            self.spin.done(*id);
            true
        });
        done.drain(..)
    }

    /// Whether a write has failed for lack of space and has not succeeded since.
    pub(crate) fn is_stalled(&self) -> bool {
        !self.stalled.is_empty()
    }

    /// Retries the writes that failed for lack of space.
    pub(crate) fn retry_stalled(&mut self) {
        let mut retries = std::mem::take(&mut self.retries);
        if !retries.is_empty() {
            self.hand_over(&mut retries);
        }
    }

    /// The latest I/O error, and when it happened.
    pub(crate) fn last_error(&self) -> Option<(Instant, Error)> {
        self.last_error.clone()
    }

    /// Lets the ring use all of a disk that has grown.
    pub(crate) fn follow_len(&mut self) {
        if let Access::Ring(ring) = &mut self.access {
            ring.set_len(self.shared.disk.len());
        }
    }

    /// Number of unfinished operations.
    pub(crate) fn waiting(&self) -> usize {
        self.started.len()
    }

    /// Age of the oldest unfinished operation in milliseconds; 0 if there is none.
    pub(crate) fn oldest_ms(&self) -> u32 {
        let oldest = self.started.values().min();
        oldest.map_or(0, |at| u32::try_from(at.elapsed().as_millis()).unwrap_or(u32::MAX))
    }
}

/// Whether this is background work large enough to delay foreground I/O.
fn is_bulk(io: &Io) -> bool {
    let small =
        matches!(&io.op, IoOp::Write { pieces, .. } if pieces.iter().map(|piece| piece.len()).sum::<usize>() <= BULK);
    io.background && !small
}

/// Whether this is a foreground read that a fast disk completes in microseconds.
fn is_quick_read(io: &Io) -> bool {
    !io.background && matches!(io.op, IoOp::Read { len, .. } if len <= BULK)
}

impl Drop for DiskIo {
    fn drop(&mut self) {
        self.shared.wanted.lock().expect("the lock is not poisoned").stop = true;
        self.shared.some.notify_all();
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("disk thread panicked");
            }
        }
    }
}

impl Shared {
    fn work(&self) {
        while let Some(io) = self.next() {
            let result = io.op.perform(self.disk.as_ref(), &self.pool);
            if io.background {
                self.wanted.lock().expect("the lock is not poisoned").busy -= 1;
            }
            let first = {
                let mut done = self.done.lock().expect("the lock is not poisoned");
                done.push((io.id, result));
                done.len() == 1
            };
            // One wake-up covers everything that completes before the loop collects the results.
            if first && let Err(error) = self.waker.wake() {
                tracing::error!(%error, "cannot wake the event loop of the OSD; completed disk I/O may be handled late");
            }
        }
    }

    fn next(&self) -> Option<Io> {
        let mut wanted = self.wanted.lock().expect("the lock is not poisoned");
        loop {
            if let Some(io) = wanted.take() {
                return Some(io);
            }
            if wanted.stop {
                return None;
            }
            wanted = self.some.wait(wanted).expect("the lock is not poisoned");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use cairn_disk::{Injection, SimDisk};
    use mio::{Events, Poll};

    use super::*;

    /// Waits for one completion, and returns what the store would get.
    fn complete(poll: &mut Poll, disk_io: &mut DiskIo) -> Vec<(IoId, IoResult)> {
        let mut events = Events::with_capacity(1);
        poll.poll(&mut events, Some(Duration::from_secs(60))).unwrap();
        assert!(!events.is_empty(), "the I/O did not complete");
        disk_io.take_done().collect()
    }

    #[test]
    fn a_write_without_space_waits_for_it_and_errors_are_remembered() {
        let (disk, mut poll) = (SimDisk::sparse(1 << 20, 1), Poll::new().unwrap());
        let waker = Arc::new(Waker::new(poll.registry(), Token(0)).unwrap());
        let mut disk_io = DiskIo::start(Arc::new(disk.clone()), BufferPool::new(0), waker, poll.registry()).unwrap();
        let op = IoOp::Write { offset: 0, pieces: [Bytes::from(vec![7; 4096])].into_iter().collect(), fua: true };
        let write = Io { id: IoId(1), op, background: false, may_lack_space: false };
        disk.inject(Injection::Full(true));
        disk_io.submit(&mut vec![Io { may_lack_space: true, ..write.clone() }]);
        assert!(matches!(complete(&mut poll, &mut disk_io)[..], [(_, Err(Error::NoSpace { .. }))]));
        assert!(!disk_io.is_stalled());

        disk_io.submit(&mut vec![write.clone()]);
        for still_full in [true, false] {
            assert_eq!(complete(&mut poll, &mut disk_io), []);
            assert!(disk_io.is_stalled());
            disk.inject(Injection::Full(still_full));
            disk_io.retry_stalled();
        }
        assert_eq!(complete(&mut poll, &mut disk_io), [(IoId(1), Ok(Bytes::new()))]);
        assert!(!disk_io.is_stalled() && disk_io.waiting() == 0 && disk_io.last_error().is_none());

        disk.inject(Injection::ReadError(0));
        disk_io.submit(&mut vec![Io { op: IoOp::Read { offset: 0, len: 4096 }, ..write }]);
        assert!(matches!(complete(&mut poll, &mut disk_io)[..], [(_, Err(_))]));
        assert!(matches!(disk_io.last_error(), Some((_, Error::Io { op: "read", .. }))));
    }
}
