//! A shared zero buffer, so that reading absent blocks allocates nothing.

use std::sync::LazyLock;

use bytes::Bytes;

use crate::MAX_FRAME_PAYLOAD;

/// Returns `len` zero bytes from one shared allocation.
///
/// # Panics
/// When `len` is above [`MAX_FRAME_PAYLOAD`].
#[must_use]
pub fn zeros(len: usize) -> Bytes {
    static ZEROS: LazyLock<Bytes> = LazyLock::new(|| Bytes::from(vec![0; MAX_FRAME_PAYLOAD]));
    ZEROS.slice(..len)
}
