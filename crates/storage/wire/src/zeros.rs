//! What absent blocks read as, without memory of their own.

use std::sync::LazyLock;

use bytes::Bytes;

use crate::MAX_FRAME_PAYLOAD;

/// `len` zero bytes out of one allocation that everybody shares.
///
/// # Panics
/// When `len` is above [`MAX_FRAME_PAYLOAD`].
#[must_use]
pub fn zeros(len: usize) -> Bytes {
    static ZEROS: LazyLock<Bytes> = LazyLock::new(|| Bytes::from(vec![0; MAX_FRAME_PAYLOAD]));
    ZEROS.slice(..len)
}
