//! Huge pages for the heap: direct I/O pins fewer pages, and index lookups need fewer page table walks.

use rustix::mm::{Advice, madvise};

/// Requests huge pages for the mapping from which this thread allocates, at a cost of some MiB. Returns whether the kernel
/// accepted the advice.
pub fn prefer_huge_pages() -> bool {
    let maps = std::fs::read_to_string("/proc/self/maps").unwrap_or_default();
    let range = |line: &str| {
        let mut ends = line.split(['-', ' ']).map(|hex| usize::from_str_radix(hex, 16).ok());
        Some(ends.next()??..ends.next()??)
    };
    maps.lines().filter_map(range).find(|range| range.contains(&maps.as_ptr().addr())).is_some_and(|heap| {
        // SAFETY: this advice changes neither what memory holds nor who may use it.
        unsafe { madvise(std::ptr::without_provenance_mut(heap.start), heap.len(), Advice::LinuxHugepage) }.is_ok()
    })
}
