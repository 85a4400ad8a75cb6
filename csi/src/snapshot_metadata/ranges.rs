//! Merges the extents of a snapshot into ranges, and splits those into pages.

use cairn_proto::csi::BlockMetadata;
use cairn_transfer::Extent;
use cairn_types::BLOCK_SIZE;

use super::MetadataError;

/// Upper bound on ranges per page, whatever the caller requests. It keeps a message below 100 KiB.
const MAX_RANGES_PER_PAGE: usize = 4096;

/// The start offset and page size of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Window {
    /// Start of the block that contains the requested offset, in bytes.
    pub(super) start: u64,
    /// Maximum ranges per page.
    pub(super) page_size: usize,
}

impl Window {
    /// Validates a request for a snapshot of `size` bytes. An offset of `size` is valid: a caller that has everything resumes
    /// there.
    pub(super) fn of(starting_offset: i64, max_results: i32, size: u64) -> Result<Self, MetadataError> {
        let page_size = match usize::try_from(max_results) {
            Err(_) => return Err(MetadataError::Count(max_results)),
            Ok(0) => MAX_RANGES_PER_PAGE,
            Ok(wanted) => wanted.min(MAX_RANGES_PER_PAGE),
        };
        let start = u64::try_from(starting_offset).ok().filter(|start| *start <= size);
        let start = start.ok_or(MetadataError::Offset { offset: starting_offset, size })?;
        Ok(Self { start: start - start % u64::from(BLOCK_SIZE), page_size })
    }
}

/// Gathers extents, which come in order, into ranges that neither touch nor overlap.
#[derive(Debug)]
pub(super) struct Ranges {
    page_size: usize,
    page: Vec<BlockMetadata>,
}

impl Ranges {
    pub(super) fn new(page_size: usize) -> Self {
        assert!(page_size > 0, "a page holds at least one range");
        Self { page_size, page: Vec::new() }
    }

    /// Adds an extent. A full page is returned only when the next range starts, because its last range may grow until then.
    pub(super) fn push(&mut self, extent: &Extent) -> Option<Vec<BlockMetadata>> {
        let (byte_offset, size_bytes) = (extent.offset.cast_signed(), extent.len.cast_signed());
        match self.page.last_mut() {
            Some(last) if last.byte_offset + last.size_bytes == byte_offset => {
                last.size_bytes += size_bytes;
                None
            }
            last => {
                assert!(
                    last.is_none_or(|last| last.byte_offset + last.size_bytes < byte_offset),
                    "extents are in order"
                );
                let full = (self.page.len() == self.page_size).then(|| std::mem::take(&mut self.page));
                self.page.push(BlockMetadata { byte_offset, size_bytes });
                full
            }
        }
    }

    /// The last page.
    pub(super) fn rest(self) -> Vec<BlockMetadata> {
        self.page
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: u64 = BLOCK_SIZE as u64;

    fn pages(page_size: usize, extents: &[(u64, u64)]) -> Vec<Vec<(i64, i64)>> {
        let mut ranges = Ranges::new(page_size);
        let mut pages = Vec::new();
        for (offset, len) in extents {
            pages.extend(ranges.push(&Extent { offset: *offset, len: *len, data: true }));
        }
        pages.push(ranges.rest());
        let shown = |range: &BlockMetadata| (range.byte_offset, range.size_bytes);
        pages.iter().map(|page| page.iter().map(shown).collect()).collect()
    }

    #[test]
    fn extents_that_touch_are_one_range() {
        assert_eq!(pages(9, &[(0, 8), (8, 8), (16, 4), (24, 4)]), [[(0, 20), (24, 4)]]);
        // Also across what would be the end of a page.
        assert_eq!(pages(1, &[(0, 8), (8, 8), (24, 4), (28, 4)]), [[(0, 16)], [(24, 8)]]);
    }

    #[test]
    fn pages_are_full_but_for_the_last_and_nothing_is_lost() {
        let extents = [(0, 1), (2, 1), (4, 1), (6, 1), (8, 1)];
        assert_eq!(pages(2, &extents), [vec![(0, 1), (2, 1)], vec![(4, 1), (6, 1)], vec![(8, 1)]]);
        assert_eq!(pages(5, &extents).len(), 1);
        assert_eq!(pages(3, &[]), [vec![]], "a page says how large the snapshot is, at least");
    }

    #[test]
    #[should_panic(expected = "extents are in order")]
    fn ranges_that_go_back_are_a_bug() {
        pages(2, &[(8, 8), (12, 8)]);
    }

    #[test]
    fn a_window_begins_with_the_block_that_holds_its_first_byte() {
        let start = |offset| Window::of(offset, 0, 4 * BLOCK).map(|window| window.start);
        let block = BLOCK.cast_signed();
        for (offset, expected) in [(0, 0), (1, 0), (block - 1, 0), (block, BLOCK), (3 * block + 9, 3 * BLOCK)] {
            assert_eq!(start(offset), Ok(expected), "{offset}");
        }
        assert_eq!(start(4 * block), Ok(4 * BLOCK), "its end is where nothing is left");
        for offset in [-1, i64::MIN, 4 * block + 1, i64::MAX] {
            assert_eq!(start(offset), Err(MetadataError::Offset { offset, size: 4 * BLOCK }));
        }
    }

    #[test]
    fn a_page_is_as_long_as_is_asked_for_and_not_longer_than_is_good() {
        let page_size = |count| Window::of(0, count, BLOCK).map(|window| window.page_size);
        assert_eq!((page_size(0), page_size(1), page_size(4095)), (Ok(MAX_RANGES_PER_PAGE), Ok(1), Ok(4095)));
        assert_eq!((page_size(4097), page_size(i32::MAX)), (Ok(MAX_RANGES_PER_PAGE), Ok(MAX_RANGES_PER_PAGE)));
        assert_eq!(page_size(-1), Err(MetadataError::Count(-1)));
    }
}
