//! Fields of on-disk headers. Each accessor returns `None` or `false` where the header is too short.

/// The bytes of a header.
#[derive(Clone, Copy)]
pub(crate) struct Fields<'a>(pub(crate) &'a [u8]);

impl<'a> Fields<'a> {
    pub(crate) fn has(self, at: usize, magic: &[u8]) -> bool {
        self.0.get(at..).is_some_and(|rest| rest.starts_with(magic))
    }

    /// The bytes after the first occurrence of `pattern`.
    pub(crate) fn after(self, pattern: &[u8]) -> Option<Fields<'a>> {
        let at = self.0.windows(pattern.len()).position(|window| window == pattern)?;
        Some(Fields(&self.0[at + pattern.len()..]))
    }

    /// A big-endian number of `len` bytes, at most 8.
    pub(crate) fn be(self, at: usize, len: usize) -> Option<u64> {
        Some(self.0.get(at..at + len)?.iter().fold(0, |value, byte| value << 8 | u64::from(*byte)))
    }

    /// A little-endian number of `len` bytes, at most 8.
    pub(crate) fn le(self, at: usize, len: usize) -> Option<u64> {
        Some(self.0.get(at..at + len)?.iter().rfold(0, |value, byte| value << 8 | u64::from(*byte)))
    }
}
