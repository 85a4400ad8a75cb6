//! Encoding and decoding of little-endian fields. Decoding never panics, because all input comes from a disk: short or
//! invalid bytes give a descriptive [`Malformed`].

use std::ops::RangeInclusive;

use bytes::Bytes;
use cairn_types::UnsupportedFormat;

/// Bytes read from the disk cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// The bytes end in the middle of a field.
    #[error("data is truncated in {0}")]
    Short(&'static str),
    /// A field has an invalid value.
    #[error("invalid {field}: {value}")]
    Value {
        /// The field's name.
        field: &'static str,
        /// The value found.
        value: u64,
    },
    /// Another release wrote it. This is not damage.
    #[error(transparent)]
    Version(Box<UnsupportedFormat>),
    /// A later release set feature bits in the superblock. This is not damage.
    #[error(
        "it has {field} feature bits {found:#x}, and this build supports {known:#x}; run the newer release of Cairn that \
         wrote it, or a later one"
    )]
    Features {
        /// Which set of bits.
        field: &'static str,
        /// The bits that are set.
        found: u64,
        /// The bits that this build supports.
        known: u64,
    },
    /// Unexpected bytes follow the end of the structure.
    #[error("{0} unexpected trailing bytes")]
    Trailing(usize),
}

/// Refuses a structure whose version is not among the `supported` ones.
#[inline]
pub(crate) fn check_version<V: Into<u32>>(what: &str, found: V, supported: RangeInclusive<V>) -> Result<(), Malformed> {
    let (oldest, newest) = supported.into_inner();
    UnsupportedFormat::check(found.into(), oldest.into()..=newest.into(), || what.to_owned())
        .map_err(|unsupported| Malformed::Version(Box::new(unsupported)))
}

/// Appends fields to a byte string.
#[derive(Debug, Default)]
pub(crate) struct Writer {
    pub(crate) bytes: Vec<u8>,
}

impl Writer {
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        Self { bytes: Vec::with_capacity(bytes) }
    }

    /// Clears the contents and keeps the allocation.
    pub(crate) fn clear(&mut self) -> &mut Self {
        self.bytes.clear();
        self
    }

    #[inline]
    pub(crate) fn u8(&mut self, value: u8) -> &mut Self {
        self.bytes.push(value);
        self
    }

    #[inline]
    pub(crate) fn u16(&mut self, value: u16) -> &mut Self {
        self.raw(&value.to_le_bytes())
    }

    #[inline]
    pub(crate) fn u32(&mut self, value: u32) -> &mut Self {
        self.raw(&value.to_le_bytes())
    }

    #[inline]
    pub(crate) fn u64(&mut self, value: u64) -> &mut Self {
        self.raw(&value.to_le_bytes())
    }

    pub(crate) fn u128(&mut self, value: u128) -> &mut Self {
        self.raw(&value.to_le_bytes())
    }

    #[inline]
    pub(crate) fn raw(&mut self, value: &[u8]) -> &mut Self {
        self.bytes.extend_from_slice(value);
        self
    }

    /// Length (u32), then the bytes.
    pub(crate) fn blob(&mut self, value: &[u8]) -> &mut Self {
        self.u32(u32::try_from(value.len()).expect("a blob is bounded far below 4 GiB")).raw(value)
    }
}

/// Concatenates the parts into `out` and fills the rest with zeros.
pub(crate) fn fill<'a>(mut out: &mut [u8], parts: impl IntoIterator<Item = &'a [u8]>) {
    for part in parts {
        out.split_off_mut(..part.len()).expect("the parts were measured before").copy_from_slice(part);
    }
    out.fill(0);
}

/// Takes fields off the front of a byte string.
#[derive(Debug, Clone)]
pub(crate) struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    #[inline]
    pub(crate) fn raw(&mut self, len: usize, what: &'static str) -> Result<&'a [u8], Malformed> {
        let (head, rest) = self.rest.split_at_checked(len).ok_or(Malformed::Short(what))?;
        self.rest = rest;
        Ok(head)
    }

    #[inline]
    fn array<const N: usize>(&mut self, what: &'static str) -> Result<[u8; N], Malformed> {
        self.raw(N, what).map(|bytes| bytes.try_into().expect("`raw` gave exactly N bytes"))
    }

    #[inline]
    pub(crate) fn u8(&mut self, what: &'static str) -> Result<u8, Malformed> {
        self.array::<1>(what).map(|[byte]| byte)
    }

    #[inline]
    pub(crate) fn u16(&mut self, what: &'static str) -> Result<u16, Malformed> {
        self.array(what).map(u16::from_le_bytes)
    }

    #[inline]
    pub(crate) fn u32(&mut self, what: &'static str) -> Result<u32, Malformed> {
        self.array(what).map(u32::from_le_bytes)
    }

    #[inline]
    pub(crate) fn u64(&mut self, what: &'static str) -> Result<u64, Malformed> {
        self.array(what).map(u64::from_le_bytes)
    }

    pub(crate) fn u128(&mut self, what: &'static str) -> Result<u128, Malformed> {
        self.array(what).map(u128::from_le_bytes)
    }

    pub(crate) fn blob(&mut self, what: &'static str) -> Result<&'a [u8], Malformed> {
        let len = self.u32(what)? as usize;
        self.raw(len, what)
    }

    pub(crate) fn blob_bytes(&mut self, what: &'static str) -> Result<Bytes, Malformed> {
        self.blob(what).map(Bytes::copy_from_slice)
    }

    /// A count that the remaining bytes can hold, each item at least `least` bytes long.
    pub(crate) fn count(&mut self, least: usize, what: &'static str) -> Result<usize, Malformed> {
        let count = self.u32(what)? as usize;
        if count.saturating_mul(least) > self.rest.len() {
            return Err(Malformed::Value { field: what, value: count as u64 });
        }
        Ok(count)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    pub(crate) fn finish(self) -> Result<(), Malformed> {
        if self.is_empty() { Ok(()) } else { Err(Malformed::Trailing(self.rest.len())) }
    }
}
