//! Block devices and files behind one trait, which defines all that the store assumes about a disk.
//!
//! A disk is a byte range addressed in 4 KiB blocks. A write is volatile until a [`Disk::sync`] that was issued after the
//! write completed has returned. Until then a power cut may keep the write, lose it, keep parts of it in any order, or leave
//! garbage in its range; it affects nothing else. [`FileDisk`] is the real implementation. [`SimDisk`] simulates the same
//! contract, including its worst cases. [`FaultyDisk`] injects faults into a real disk in tests.
//!
//! This is the only crate that opens block files. It never retries, caches or interprets an error.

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

/// A disk error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The system call failed.
    #[error("{op} of {len} bytes at {offset} failed: {errno}")]
    Io {
        /// The operation.
        op: &'static str,
        /// Offset in bytes.
        offset: u64,
        /// Length in bytes.
        len: u64,
        /// The kernel's error code.
        errno: rustix::io::Errno,
    },
    /// The device or its filesystem has no space for the write.
    #[error("no space left to write {len} bytes at {offset}")]
    NoSpace {
        /// Offset in bytes.
        offset: u64,
        /// Length in bytes.
        len: u64,
    },
    /// Offset or length is not a multiple of [`BLOCK`], or the range ends beyond the device. A bug of the caller.
    #[error(
        "{op} of {len} bytes at {offset} is not aligned to 4096 bytes or exceeds the device size of {device} bytes"
    )]
    BadRange {
        /// The operation.
        op: &'static str,
        /// Offset in bytes.
        offset: u64,
        /// Length in bytes.
        len: u64,
        /// Size of the device.
        device: u64,
    },
    /// Another process holds the device, or the kernel does: a filesystem, a volume group, an array.
    #[error("{path} is in use by another process, or mounted; an OSD needs exclusive access to its device")]
    Busy {
        /// The device or file.
        path: String,
    },
    /// The device could not be opened or created.
    #[error("cannot open {path}: {errno}")]
    Open {
        /// The device or file.
        path: String,
        /// The kernel's error code.
        errno: rustix::io::Errno,
    },
    /// The simulated power is off, or this handle predates the last power cut.
    #[error("the disk is powered off")]
    PoweredOff,
}

impl Error {
    /// Whether the cause is a full medium, which a caller may survive.
    #[must_use]
    pub fn is_no_space(&self) -> bool {
        matches!(self, Self::NoSpace { .. })
    }
}

/// How a thread that must not block reads and writes the disk.
pub enum Access {
    /// It hands the I/O to other threads.
    Threads,
    /// It calls [`Disk`] directly: the medium is memory, so a call is cheaper than waking another thread.
    Inline,
    /// It uses io_uring.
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

/// A block device or a file. Calls may come from several threads at once; concurrent calls are unordered.
#[allow(clippy::len_without_is_empty)] // a device without bytes cannot be opened
pub trait Disk: Send + Sync + 'static {
    /// Size in bytes, a multiple of [`BLOCK`]. It never decreases; only [`Disk::probe`] increases it.
    fn len(&self) -> u64;

    /// Reads the current state without any data I/O. If the medium has grown, [`Disk::len`] follows it.
    ///
    /// # Errors
    /// If the kernel query fails.
    fn probe(&self) -> Result<Probe, Error> {
        Ok(Probe { len: self.len(), thin: false, host: None })
    }

    /// Fills `buf` from `offset`.
    ///
    /// # Errors
    /// If the read fails. The contents of `buf` are then unspecified.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), Error>;

    /// Writes the pieces one after another from `offset`. Each piece is whole blocks. The bytes may not change
    /// before the call returns (I13), which `Bytes` guarantees.
    ///
    /// # Errors
    /// If any byte was not written. The range is then unspecified.
    fn write_at(&self, offset: u64, pieces: &[Bytes]) -> Result<(), Error>;

    /// Makes every write that completed before this call durable.
    ///
    /// # Errors
    /// After an error the state of all unsynced writes is unknown, and the caller must not trust any later sync.
    fn sync(&self) -> Result<(), Error>;

    /// Writes with forced unit access: these bytes are durable when it returns, and others need not be.
    ///
    /// # Errors
    /// As [`Disk::write_at`] and [`Disk::sync`].
    fn write_fua(&self, offset: u64, pieces: &[Bytes]) -> Result<(), Error> {
        self.write_at(offset, pieces)?;
        self.sync()
    }

    /// Allocates filesystem space for the range, without writing it if possible. Its contents are then unspecified.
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

    /// The cheapest access method that this disk and kernel support.
    fn access(&self) -> Access {
        Access::Threads
    }

    /// Whether all I/O must currently go through this trait, and may block, regardless of [`Disk::access`].
    fn intercepts(&self) -> bool {
        false
    }

    /// Whether first writes to a range cost more than later ones (a sparse file), so that it pays to write ahead.
    fn wants_prewrite(&self) -> bool {
        false
    }

    /// Whether writing this range may need space that the filesystem has not allocated yet.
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
