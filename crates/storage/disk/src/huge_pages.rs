//! Huge pages under the heap: direct I/O pins fewer of them, and the index is found with fewer walks of page tables.

use rustix::mm::{Advice, madvise};

/// Asks for them under the mapping from which this thread allocates; whether the kernel took the advice. It costs some MiB.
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
