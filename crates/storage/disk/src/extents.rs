//! `FS_IOC_FIEMAP`, which tells a hole from space that was allocated and never written. `SEEK_HOLE` reports both.

use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};

/// `struct fiemap` of linux/fiemap.h, followed by one `struct fiemap_extent`.
#[repr(C)]
#[derive(Default)]
struct Request {
    start: u64,
    length: u64,
    flags: u32,
    mapped_extents: u32,
    extent_count: u32,
    reserved: u32,
    extent_start: u64,
    extent_physical: u64,
    extent_length: u64,
    extent_rest: [u64; 4],
}

/// The first allocated extent that overlaps `range`. `None` if there is none, or if the filesystem cannot tell.
fn first_extent(fd: &OwnedFd, range: &Range<u64>) -> Option<Range<u64>> {
    // _IOWR('f', 11, struct fiemap), linux/fs.h.
    const FS_IOC_FIEMAP: libc::c_ulong = 0xc020_660b;
    let mut request =
        Request { start: range.start, length: range.end - range.start, extent_count: 1, ..Request::default() };
    // SAFETY: the kernel writes the header and at most `extent_count` extents, for which `request` has space. It
    // outlives the call, and the descriptor is open.
    let result = unsafe { libc::ioctl(fd.as_raw_fd(), FS_IOC_FIEMAP, &raw mut request) };
    let extent = request.extent_start..request.extent_start.saturating_add(request.extent_length);
    (result == 0 && request.mapped_extents == 1 && extent.end > range.start).then_some(extent)
}

/// The first part of `range` that is not known to be allocated.
pub(crate) fn first_unallocated(fd: &OwnedFd, mut range: Range<u64>) -> Option<Range<u64>> {
    while !range.is_empty() {
        match first_extent(fd, &range) {
            Some(extent) if extent.start <= range.start => range.start = extent.end,
            Some(extent) => return Some(range.start..extent.start.min(range.end)),
            None => return Some(range),
        }
    }
    None
}
