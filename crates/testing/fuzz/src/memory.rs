//! The allocator of test programs that contain a fuzz target: the system's, with a per-thread count of live bytes.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// A measured call cannot allocate more than this many bytes: the process aborts instead of exhausting the host.
const HARD_LIMIT: isize = 1 << 30;

#[derive(Clone, Copy)]
struct Usage {
    /// Negative if the call freed older memory.
    live: isize,
    peak: isize,
}

thread_local! {
    /// `None` outside [`measure`]. It has no destructor, so reading it never allocates.
    static USAGE: Cell<Option<Usage>> = const { Cell::new(None) };
}

/// Returns the result of `work` and its peak heap use on this thread, in bytes.
pub(crate) fn measure<T>(work: impl FnOnce() -> T) -> (T, usize) {
    struct Stop;
    impl Drop for Stop {
        fn drop(&mut self) {
            USAGE.set(None);
        }
    }
    let _stop = Stop;
    USAGE.set(Some(Usage { live: 0, peak: 0 }));
    let result = work();
    (result, USAGE.get().map_or(0, |usage| usage.peak.unsigned_abs()))
}

/// Records a change in live bytes. Returns false if it would pass the hard limit.
fn record(change: isize) -> bool {
    let Some(usage) = USAGE.get() else { return true };
    let live = usage.live.saturating_add(change);
    if live <= HARD_LIMIT {
        USAGE.set(Some(Usage { live, peak: usage.peak.max(live) }));
    }
    live <= HARD_LIMIT
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: every call goes unchanged to the system allocator, or returns null, which reports failure. Nothing unwinds.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if !record(layout.size().cast_signed()) {
            return std::ptr::null_mut();
        }
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if !record(layout.size().cast_signed()) {
            return std::ptr::null_mut();
        }
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        if !record(new_size.cast_signed() - layout.size().cast_signed()) {
            return std::ptr::null_mut();
        }
        // SAFETY: the caller upholds the same contract, and `System` allocated the block.
        unsafe { System.realloc(pointer, layout, new_size) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        record(-layout.size().cast_signed());
        // SAFETY: the caller upholds the same contract, and `System` allocated the block.
        unsafe { System.dealloc(pointer, layout) }
    }
}
