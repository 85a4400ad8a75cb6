//! Buffers for O_DIRECT: aligned to 4 KiB, and returned to a bounded pool when their last slice is dropped.
//!
//! The payload of a write is copied once, into one of these, and only sliced after that (`Bytes::from_owner`).

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;
use std::sync::{Arc, LazyLock, Mutex, Weak};

use bytes::Bytes;

/// Alignment of every buffer, in bytes. Lengths are multiples of it too.
const BLOCK: usize = 4096;

/// Idle bytes that [`BufferPool::shared`] keeps.
const SHARED: usize = 24 << 20;

/// A size class is freed once it has gone unused for this many requests to the pool.
const STALE_AFTER_REQUESTS: u64 = 1 << 14;

/// Whole blocks of memory, aligned to a block.
pub struct AlignedBuf {
    start: NonNull<u8>,
    capacity: usize,
    len: usize,
    home: Weak<FreeList>,
}

// SAFETY: the buffer owns its memory alone, as a `Vec<u8>` does; the pool is behind a mutex.
unsafe impl Send for AlignedBuf {}
// SAFETY: shared access only reads.
unsafe impl Sync for AlignedBuf {}

impl AlignedBuf {
    /// `len` zero bytes, rounded up to whole blocks, outside any pool.
    #[must_use]
    pub fn zeroed(len: usize) -> Self {
        Self::allocate(len, Weak::new())
    }

    fn allocate(len: usize, home: Weak<FreeList>) -> Self {
        let len = len.max(1).next_multiple_of(BLOCK);
        let layout = layout(len);
        // SAFETY: the layout's size is not zero.
        let raw = unsafe { alloc_zeroed(layout) };
        let Some(start) = NonNull::new(raw) else { handle_alloc_error(layout) };
        Self { start, capacity: len, len, home }
    }

    /// Freezes the contents: slices share the memory, which goes back to its pool with the last of them.
    #[must_use]
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

fn layout(len: usize) -> Layout {
    Layout::from_size_align(len, BLOCK).expect("a buffer is far smaller than the address space")
}

impl Deref for AlignedBuf {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        // SAFETY: `start` points to `capacity >= len` initialised bytes owned by `self`.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.len) }
    }
}

impl DerefMut for AlignedBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `deref`, and `&mut self` makes the access exclusive.
        unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr(), self.len) }
    }
}

impl AsRef<[u8]> for AlignedBuf {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for AlignedBuf {
    fn drop(&mut self) {
        let memory = Memory { start: self.start, capacity: self.capacity };
        match self.home.upgrade() {
            Some(free_list) => free_list.put(memory),
            None => drop(memory),
        }
    }
}

impl std::fmt::Debug for AlignedBuf {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "AlignedBuf({} bytes)", self.len)
    }
}

/// An owned allocation that is freed on drop.
struct Memory {
    start: NonNull<u8>,
    capacity: usize,
}

// SAFETY: it owns its memory alone.
unsafe impl Send for Memory {}

impl Drop for Memory {
    fn drop(&mut self) {
        // SAFETY: allocated by `AlignedBuf::allocate` with this very layout, and not freed before.
        unsafe { dealloc(self.start.as_ptr(), layout(self.capacity)) }
    }
}

struct FreeList {
    limit: usize,
    free: Mutex<Free>,
}

#[derive(Default)]
struct Free {
    bytes: usize,
    by_size: std::collections::BTreeMap<usize, SizeClass>,
    /// Number of buffer requests so far: the clock for `STALE_AFTER_REQUESTS`.
    requests: u64,
}

/// The idle buffers of one size.
#[derive(Default)]
struct SizeClass {
    idle: Vec<Memory>,
    last_request: u64,
}

impl FreeList {
    /// Adds an idle buffer. Over the limit, frees buffers of the least recently requested size.
    fn put(&self, memory: Memory) {
        let mut free = self.free.lock().expect("no panic happens under this lock");
        free.bytes += memory.capacity;
        free.by_size.entry(memory.capacity).or_default().idle.push(memory);
        while free.bytes > self.limit {
            let stacks = free.by_size.values_mut().filter(|stack| !stack.idle.is_empty());
            let stalest = stacks.min_by_key(|stack| stack.last_request).and_then(|stack| stack.idle.pop());
            free.bytes -= stalest.expect("a non-zero byte count implies an idle buffer").capacity;
        }
    }

    fn take(&self, capacity: usize) -> Option<Memory> {
        let free = &mut *self.free.lock().expect("no panic happens under this lock");
        free.requests += 1;
        if free.requests.is_multiple_of(STALE_AFTER_REQUESTS) {
            let stale =
                free.by_size.extract_if(.., |_, stack| stack.last_request + STALE_AFTER_REQUESTS < free.requests);
            free.bytes -= stale.map(|(size, stack)| size * stack.idle.len()).sum::<usize>();
        }
        let stack = free.by_size.entry(capacity).or_default();
        stack.last_request = free.requests;
        let memory = stack.idle.pop()?;
        free.bytes -= capacity;
        Some(memory)
    }
}

/// A bounded pool of buffers with power-of-two sizes. Memory over the limit returns to the allocator.
#[derive(Clone)]
pub struct BufferPool {
    free_list: Arc<FreeList>,
}

impl BufferPool {
    /// The process-wide pool, shared by network and disk I/O.
    #[must_use]
    pub fn shared() -> &'static Self {
        static POOL: LazyLock<BufferPool> = LazyLock::new(|| BufferPool::new(SHARED));
        &POOL
    }

    /// Keeps at most `limit` idle bytes.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self { free_list: Arc::new(FreeList { limit, free: Mutex::default() }) }
    }

    /// A buffer of `len` bytes rounded up to whole blocks, with unspecified (old, but initialised) contents.
    #[must_use]
    pub fn take(&self, len: usize) -> AlignedBuf {
        let len = len.max(1).next_multiple_of(BLOCK);
        let capacity = len.next_power_of_two();
        let home = Arc::downgrade(&self.free_list);
        match self.free_list.take(capacity) {
            Some(memory) => {
                let buffer = AlignedBuf { start: memory.start, capacity, len, home };
                std::mem::forget(memory);
                buffer
            }
            None => {
                let mut buffer = AlignedBuf::allocate(capacity, home);
                buffer.len = len;
                buffer
            }
        }
    }

    /// Copies `data` into a buffer from the pool.
    #[must_use]
    pub fn copy(&self, data: &[u8]) -> Bytes {
        let mut buffer = self.take(data.len());
        buffer[..data.len()].copy_from_slice(data);
        let mut bytes = buffer.freeze();
        bytes.truncate(data.len());
        bytes
    }
}

impl std::fmt::Debug for BufferPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "BufferPool({} bytes at most)", self.free_list.limit)
    }
}

/// Whether `data` is aligned as O_DIRECT requires.
#[must_use]
pub fn is_aligned(data: &[u8]) -> bool {
    (data.as_ptr() as usize).is_multiple_of(BLOCK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_comes_back_when_the_last_slice_is_gone() {
        let pool = BufferPool::new(1 << 20);
        let buffer = pool.take(5000);
        assert_eq!(buffer.len(), 8192);
        assert!(is_aligned(&buffer));
        let address = buffer.as_ptr();
        let bytes = buffer.freeze();
        let slice = bytes.slice(4096..);
        drop(bytes);
        assert_ne!(pool.take(8192).as_ptr(), address, "a slice still holds it");
        drop(slice);
        let again = pool.take(8192);
        let other = pool.take(8192);
        assert!(again.as_ptr() == address || other.as_ptr() == address);
    }

    #[test]
    fn the_shelf_is_bounded() {
        let pool = BufferPool::new(8192);
        let many: Vec<_> = (0..4).map(|_| pool.take(4096)).collect();
        drop(many);
        assert_eq!(pool.free_list.free.lock().unwrap().bytes, 8192);
    }

    #[test]
    fn large_buffers_go_when_only_small_ones_are_asked_for() {
        let pool = BufferPool::new(4 << 20);
        drop(pool.take(1 << 20));
        (0..2 * STALE_AFTER_REQUESTS).for_each(|_| drop(pool.take(4096)));
        assert_eq!(pool.free_list.free.lock().unwrap().bytes, 4096);
    }

    #[test]
    fn a_size_that_nobody_asks_for_makes_way() {
        let pool = BufferPool::new(8192);
        drop([pool.take(4096), pool.take(4096)]);
        pool.take(8192).fill(7);
        assert_eq!(pool.take(8192)[0], 7);
    }
}
