//! Receive buffers for FUSE requests. A large write takes ownership of its buffer, which avoids a copy.
//!
//! Killing the process must not fail a request. But the kernel's copy into a non-resident page fails once the process is
//! dying, and so does the request. So a buffer is touched before use (and locked, see [`crate::process`]). That makes a new
//! buffer more expensive than a copy, so buffers are reused.

use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::abi::READ_BUFFER;

/// A write of at least this many bytes takes its buffer instead of being copied.
const LARGE: usize = 256 << 10;
/// Buffers of the process beyond one for each connection. While all are lent, writes are copied.
const MAX_SPARES: usize = 16;

/// One connection's buffer.
pub(super) struct RequestBuffer(pub(super) Vec<u8>);

/// A buffer that returns to the spares when it is dropped.
struct LentBuffer(Vec<u8>);

struct Spares {
    idle: Vec<Vec<u8>>,
    made: usize,
}

impl RequestBuffer {
    pub(super) fn new() -> Self {
        Self(touched())
    }

    /// Returns the bytes in `range` so that the next request does not overwrite them.
    pub(super) fn keep(&mut self, range: Range<usize>) -> Bytes {
        match (range.len() >= LARGE).then(spare).flatten() {
            Some(next) => Bytes::from_owner(LentBuffer(std::mem::replace(&mut self.0, next))).slice(range),
            None => Bytes::copy_from_slice(&self.0[range]),
        }
    }
}

impl AsRef<[u8]> for LentBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for LentBuffer {
    fn drop(&mut self) {
        spares().idle.push(std::mem::take(&mut self.0));
    }
}

fn spare() -> Option<Vec<u8>> {
    let mut spares = spares();
    if spares.idle.is_empty() && spares.made < MAX_SPARES {
        spares.made += 1;
        return Some(touched());
    }
    spares.idle.pop()
}

fn spares() -> MutexGuard<'static, Spares> {
    static SPARES: Mutex<Spares> = Mutex::new(Spares { idle: Vec::new(), made: 0 });
    SPARES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Zeroed memory may not be present yet; written memory is.
fn touched() -> Vec<u8> {
    vec![1; READ_BUFFER]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_writes_are_copied_only_while_all_spares_are_lent_and_none_is_overwritten() {
        let mut buffer = RequestBuffer::new();
        for _ in 0..2 {
            let mut kept = Vec::new();
            for number in 0..MAX_SPARES + 2 {
                buffer.0[80..].fill(number as u8);
                let landed = buffer.0[80..].as_ptr();
                kept.push(buffer.keep(80..80 + LARGE));
                assert_eq!(kept[number].as_ptr() == landed, number < MAX_SPARES);
            }
            assert!(kept.iter().zip(0u8..).all(|(data, number)| *data == vec![number; LARGE]));
        }
    }
}
