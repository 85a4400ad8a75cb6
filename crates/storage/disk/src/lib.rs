//! Block devices and files behind one trait: what the store believes a medium is, and nothing more.
//!
//! A disk is a run of bytes addressed in 4 KiB blocks. A write is volatile until a later [`Disk::sync`] that was
//! issued after the write completed returns. Until then a power cut may keep it, lose it, keep parts of it in any
//! order, or leave rubbish where it was being written; it touches nothing else. [`FileDisk`] is the real thing;
//! [`SimDisk`] is the same contract with the cruelty on demand; [`FaultyDisk`] stands in front of a real one in tests.
//!
//! This is the only crate that opens block files. It never retries, never caches, and never decides what an error means.

mod extents;
mod faulty;
mod file;
mod huge_pages;
mod ring;
mod sim;

use std::ops::Range;

use bytes::Bytes;

pub use cairn_buffer::{AlignedBuf, BufferPool};
pub use faulty::{Fault, FaultKind, FaultyDisk, UnknownFault, parse_faults};
pub use file::{FileDisk, OpenOptions};
pub use huge_pages::prefer_huge_pages;
pub use ring::Ring;
pub use sim::{CrashPolicy, Injection, SimDisk};

/// Offsets and lengths of every call are multiples of this.
pub const BLOCK: u64 = 4096;

/// What went wrong, with what the medium said.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The system call failed.
    #[error("{op} of {len} bytes at {offset} failed: {errno}")]
    Io {
        /// Which call.
        op: &'static str,
        /// Where, in bytes.
        offset: u64,
        /// How much, in bytes.
        len: u64,
        /// What the kernel said.
        errno: rustix::io::Errno,
    },
    /// The device or its filesystem has no room for the write.
    #[error("no space left to write {len} bytes at {offset}")]
    NoSpace {
        /// Where, in bytes.
        offset: u64,
        /// How much, in bytes.
        len: u64,
    },
    /// Offset or length is not a multiple of [`BLOCK`], or the range ends beyond the device. A bug of the caller.
    #[error("{op} of {len} bytes at {offset} does not fit a device of {device} bytes in blocks of 4096")]
    BadRange {
        /// Which call.
        op: &'static str,
        /// Where, in bytes.
        offset: u64,
        /// How much, in bytes.
        len: u64,
        /// Size of the device.
        device: u64,
    },
    /// Another process holds the device, or the kernel does: a filesystem, a volume group, an array.
    #[error("{path} is in use by another process, or mounted; an OSD owns its device alone")]
    Busy {
        /// The device or file.
        path: String,
    },
    /// The device could not be opened or made.
    #[error("cannot open {path}: {errno}")]
    Open {
        /// The device or file.
        path: String,
        /// What the kernel said.
        errno: rustix::io::Errno,
    },
    /// The simulated power is off, or this handle belongs to a life before the last power cut.
    #[error("the disk has no power")]
    PoweredOff,
}

impl Error {
    /// Whether the cause is a full medium, which a caller may survive.
    #[must_use]
    pub fn is_no_space(&self) -> bool {
        matches!(self, Self::NoSpace { .. })
    }
}

/// How a thread that may not wait for a disk reads and writes it.
pub enum Access {
    /// It leaves that to other threads.
    Threads,
    /// By the calls of [`Disk`]: the medium is memory, and they take less time than waking another thread.
    Inline,
    /// Through the kernel's queues.
    Ring(Box<Ring>),
}

/// The state of a disk and of the storage under it, which others can change while the disk is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probe {
    /// Current size in bytes, a multiple of [`BLOCK`].
    pub len: u64,
    /// Whether [`Disk::discard`] is useful. False for a fully allocated file and for a device without discard support.
    pub thin: bool,
    /// The filesystem under a file that is not fully allocated.
    pub host: Option<HostSpace>,
}

/// Space of the filesystem under a thin file, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostSpace {
    /// Size of the filesystem.
    pub total: u64,
    /// Free space, without the part that is reserved for root.
    pub available: u64,
    /// What the file needs to become fully allocated.
    pub unallocated: u64,
}

/// A device, or a file that plays one. All calls may come from several threads at once; calls that overlap in time
/// have no order.
#[allow(clippy::len_without_is_empty)] // a device without bytes cannot be opened
pub trait Disk: Send + Sync + 'static {
    /// Bytes, a multiple of [`BLOCK`]. It never falls; only [`Disk::probe`] raises it.
    fn len(&self) -> u64;

    /// Reads the current state without any data I/O. If the medium has grown, [`Disk::len`] follows it.
    ///
    /// # Errors
    /// When the kernel does not give it.
    fn probe(&self) -> Result<Probe, Error> {
        Ok(Probe { len: self.len(), thin: false, host: None })
    }

    /// Fills `buf` from `offset`.
    ///
    /// # Errors
    /// When the medium cannot give the bytes; the contents of `buf` are then unspecified.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), Error>;

    /// Writes the pieces one after another from `offset`. Each piece is whole blocks. The bytes may not change
    /// before the call returns (I13), which `Bytes` guarantees.
    ///
    /// # Errors
    /// When any byte was not taken; the range is then unspecified.
    fn write_at(&self, offset: u64, pieces: &[Bytes]) -> Result<(), Error>;

    /// Makes every write that completed before this call durable.
    ///
    /// # Errors
    /// After an error nothing is known about any unsynced write; the caller must never sync again and believe it.
    fn sync(&self) -> Result<(), Error>;

    /// Writes with forced unit access: these bytes are durable when it returns, and others need not be.
    ///
    /// # Errors
    /// As [`Disk::write_at`] and [`Disk::sync`].
    fn write_fua(&self, offset: u64, pieces: &[Bytes]) -> Result<(), Error> {
        self.write_at(offset, pieces)?;
        self.sync()
    }

    /// Takes room for the range from the filesystem below, without writing it where that can be done. What it reads as afterwards
    /// is unspecified.
    ///
    /// # Errors
    /// As [`Disk::write_at`].
    fn allocate(&self, offset: u64, len: u64) -> Result<(), Error> {
        write_zeros(self, offset, len)
    }

    /// Says that the contents of the range are no longer needed. What it reads as afterwards is unspecified.
    ///
    /// # Errors
    /// When the medium refuses; the range is then unspecified.
    fn discard(&self, offset: u64, len: u64) -> Result<(), Error>;

    /// The cheapest way that this medium and this kernel allow.
    fn access(&self) -> Access {
        Access::Threads
    }

    /// Whether every call has to come through this trait for now, and may take long, whatever [`Disk::access`] said.
    fn intercepts(&self) -> bool {
        false
    }

    /// Whether first writes to a range cost more than later ones (a sparse file), so that it pays to write ahead.
    fn wants_prewrite(&self) -> bool {
        false
    }

    /// Whether writing this range may need room that the filesystem below has not given yet.
    fn has_hole(&self, offset: u64, len: u64) -> bool {
        let _ = (offset, len);
        false
    }

    /// The first range of whole blocks at or after `offset` that may have no space on the filesystem. Where the
    /// filesystem cannot tell them apart, it includes blocks that were allocated and never written.
    ///
    /// # Errors
    /// When the filesystem fails.
    fn next_hole(&self, offset: u64) -> Result<Option<Range<u64>>, Error> {
        let _ = offset;
        Ok(None)
    }
}

fn write_zeros(disk: &(impl Disk + ?Sized), offset: u64, len: u64) -> Result<(), Error> {
    disk.write_at(offset, &[AlignedBuf::zeroed(len as usize).freeze()])
}

/// Checks a range against the contract.
fn check_range(op: &'static str, offset: u64, len: u64, device: u64) -> Result<(), Error> {
    let fits = offset.checked_add(len).is_some_and(|end| end <= device);
    if fits && offset.is_multiple_of(BLOCK) && len.is_multiple_of(BLOCK) {
        Ok(())
    } else {
        Err(Error::BadRange { op, offset, len, device })
    }
}
