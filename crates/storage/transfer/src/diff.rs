//! The diff format of Ceph's `rbd`: the changes between two snapshots, or the whole content. Cairn writes version 1 and
//! reads versions 1 and 2. Numbers are little-endian.
//!
//! | record | bytes |
//! |---|---|
//! | banner | `rbd diff v1\n` or `rbd diff v2\n` |
//! | start snapshot, optional | `f`, length u32, name |
//! | end snapshot, optional | `t`, length u32, name |
//! | end snapshot is protected; version 2 only | `p`, u8 |
//! | volume size at the end | `s`, u64 |
//! | data | `w`, offset u64, length u64, the bytes |
//! | zeros | `z`, offset u64, length u64 |
//! | end | `e` |
//!
//! In version 2 every tag but `e` is followed by the length of its record as a u64, so unknown records can be skipped.

use bytes::{BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::TransferError;

/// The banner of version 1.
pub const MAGIC: &[u8] = b"rbd diff v1\n";
/// The banner of version 2.
pub(crate) const MAGIC_V2: &[u8] = b"rbd diff v2\n";

/// The longest snapshot name, in bytes. `rbd` has the same limit.
const MAX_NAME: u32 = 4096;
/// The largest volume size that a diff may state: 1 EiB.
const MAX_SIZE: u64 = 1 << 60;
/// The longest record that is skipped, in bytes.
const MAX_SKIPPED_LEN: u64 = 16 << 20;
/// The most records of one stream that are skipped.
const MAX_SKIPPED: u32 = 65_536;

/// The metadata records of a diff.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The diff holds what was written after this snapshot; absent: everything.
    pub from: Option<String>,
    /// The snapshot at which the diff ends.
    pub to: Option<String>,
    /// Volume size in bytes.
    pub size: u64,
}

impl Header {
    /// The banner and the metadata records, in version 1.
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::from(MAGIC);
        for (tag, name) in [(b'f', &self.from), (b't', &self.to)] {
            if let Some(name) = name {
                out.put_u8(tag);
                out.put_u32_le(name.len() as u32);
                out.put_slice(name.as_bytes());
            }
        }
        out.put_u8(b's');
        out.put_u64_le(self.size);
        out.freeze()
    }
}

/// The head of a data or zero record.
pub(crate) fn encode_extent(offset: u64, len: u64, data: bool) -> Bytes {
    let mut out = BytesMut::with_capacity(17);
    out.put_u8(if data { b'w' } else { b'z' });
    out.put_u64_le(offset);
    out.put_u64_le(len);
    out.freeze()
}

/// The last record.
pub(crate) const END: &[u8] = b"e";

/// A record after the header. Its range lies within the size that the header states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Record {
    /// `len` bytes follow; read them with [`DiffReader::data`].
    Data { offset: u64, len: u64 },
    /// Zeros.
    Zero { offset: u64, len: u64 },
    /// The end of the diff.
    End,
}

/// The start of a record.
#[derive(Clone, Copy, Debug)]
struct Tag {
    kind: u8,
    /// Position in the stream.
    at: u64,
    /// The record's length; version 2 only.
    len: Option<u64>,
}

impl Tag {
    fn check_len(self, actual: u64) -> Result<(), TransferError> {
        let Some(stated) = self.len.filter(|stated| *stated != actual) else { return Ok(()) };
        let kind = char::from(self.kind);
        Err(wrong(self.at, format!("a record of kind {kind:?} states {stated} bytes and has {actual}: it is damaged")))
    }
}

/// Reads a diff from a stream.
#[derive(Debug)]
pub struct DiffReader<R> {
    input: R,
    /// Bytes of the stream that were consumed.
    at: u64,
    is_v2: bool,
    /// The size from the header.
    size: u64,
    skipped: u32,
    /// The first tag after the header.
    next: Option<Tag>,
}

impl<R: AsyncRead + Unpin> DiffReader<R> {
    /// Reads version 1. The banner was consumed already.
    pub fn new(input: R) -> Self {
        Self { input, at: MAGIC.len() as u64, is_v2: false, size: 0, skipped: 0, next: None }
    }

    /// Reads version 2. The banner was consumed already.
    pub fn v2(input: R) -> Self {
        Self::v2_at(input, MAGIC_V2.len() as u64)
    }

    pub(crate) fn v2_at(input: R, at: u64) -> Self {
        Self { at, is_v2: true, ..Self::new(input) }
    }

    pub(crate) fn position(&self) -> u64 {
        self.at
    }

    /// Reads the metadata records. Call it once, before the content is read.
    ///
    /// # Errors
    /// When the stream cannot be read, or is damaged.
    pub async fn header(&mut self) -> Result<Header, TransferError> {
        let (mut from, mut to, mut size) = (None, None, None);
        loop {
            let tag = self.tag().await?;
            let repeated = match tag.kind {
                b'f' => from.replace(self.name(tag).await?).is_some(),
                b't' => to.replace(self.name(tag).await?).is_some(),
                b's' => size.replace(self.size(tag).await?).is_some(),
                _ => {
                    self.size = size.ok_or_else(|| {
                        wrong(tag.at, "a valid diff names the volume's size before its content, and this one does not")
                    })?;
                    self.next = Some(tag);
                    return Ok(Header { from, to, size: self.size });
                }
            };
            if repeated {
                return Err(wrong(
                    tag.at,
                    format!("a second record of kind {:?}: it is damaged", char::from(tag.kind)),
                ));
            }
        }
    }

    pub(crate) async fn record(&mut self) -> Result<Record, TransferError> {
        let tag = match self.next.take() {
            Some(tag) => tag,
            None => self.tag().await?,
        };
        let kind = char::from(tag.kind);
        match kind {
            'w' | 'z' => {}
            'e' => return Ok(Record::End),
            'f' | 't' | 's' => {
                return Err(wrong(tag.at, format!("a record of kind {kind:?} after data: it is damaged")));
            }
            _ => return Err(wrong(tag.at, format!("there is no record of kind {kind:?}: it is damaged"))),
        }
        let (offset, len) = (self.u64().await?, self.u64().await?);
        if offset.checked_add(len).is_none_or(|end| end > self.size) {
            let what = format!("{len} bytes at offset {offset} exceed the stated size of {}: it is damaged", self.size);
            return Err(wrong(tag.at, what));
        }
        match kind {
            'w' => tag.check_len(16 + len).map(|()| Record::Data { offset, len }),
            _ => tag.check_len(16).map(|()| Record::Zero { offset, len }),
        }
    }

    /// The next `len` bytes. The caller limits `len`.
    pub(crate) async fn data(&mut self, len: u64) -> Result<Bytes, TransferError> {
        let mut data = vec![0; len as usize];
        self.fill(&mut data).await?;
        Ok(data.into())
    }

    /// Reads on after the end record, and tells what follows it.
    ///
    /// # Errors
    /// When the stream cannot be read.
    pub async fn rest(&mut self) -> Result<Rest, TransferError> {
        let mut bytes = Vec::new();
        (&mut self.input).take(MAGIC.len() as u64).read_to_end(&mut bytes).await.map_err(TransferError::Input)?;
        Ok(match &bytes[..] {
            [] => Rest::Nothing,
            bytes if bytes.starts_with(b"rbd ") => Rest::Export { at: self.at },
            _ => Rest::Other { at: self.at },
        })
    }

    /// The next tag that matters to an import.
    async fn tag(&mut self) -> Result<Tag, TransferError> {
        loop {
            let (at, kind) = (self.at, self.u8().await?);
            if !self.is_v2 || kind == b'e' {
                return Ok(Tag { kind, at, len: None });
            }
            let len = self.u64().await?;
            match kind {
                b'f' | b't' | b's' | b'w' | b'z' => return Ok(Tag { kind, at, len: Some(len) }),
                // Some releases of Ceph state 8 bytes for this record. All of them write one.
                b'p' => self.skip(at, kind, 1).await?,
                _ => self.skip(at, kind, len).await?,
            }
        }
    }

    /// Skips the body of a version 2 record that starts at `at`.
    pub(crate) async fn skip(&mut self, at: u64, kind: u8, len: u64) -> Result<(), TransferError> {
        // Ceph's tags are letters. Anything else means that the reader has lost the record boundaries.
        if !kind.is_ascii_alphabetic() {
            return Err(wrong(at, format!("there is no record of kind {:?}: it is damaged", char::from(kind))));
        }
        if len > MAX_SKIPPED_LEN {
            let what = format!("a metadata record of {len} bytes, and the limit is {MAX_SKIPPED_LEN}: it is damaged");
            return Err(wrong(at, what));
        }
        self.skipped += 1;
        if self.skipped > MAX_SKIPPED {
            return Err(wrong(at, format!("more than {MAX_SKIPPED} metadata records: it is damaged")));
        }
        let (mut buffer, mut left) = ([0; 4096], len as usize);
        while left > 0 {
            let part = left.min(buffer.len());
            self.fill(&mut buffer[..part]).await?;
            left -= part;
        }
        Ok(())
    }

    async fn size(&mut self, tag: Tag) -> Result<u64, TransferError> {
        tag.check_len(8)?;
        match self.u64().await? {
            size @ ..=MAX_SIZE => Ok(size),
            size => Err(wrong(tag.at, format!("a size of {size} bytes, and the limit is 1 EiB: it is damaged"))),
        }
    }

    async fn name(&mut self, tag: Tag) -> Result<String, TransferError> {
        let mut len = [0; 4];
        self.fill(&mut len).await?;
        let len = u32::from_le_bytes(len);
        if len > MAX_NAME {
            return Err(wrong(tag.at, format!("a name of {len} bytes, and the limit is {MAX_NAME}: it is damaged")));
        }
        tag.check_len(4 + u64::from(len))?;
        let name = self.data(len.into()).await?;
        String::from_utf8(name.into()).map_err(|_| wrong(tag.at, "a snapshot name is not UTF-8"))
    }

    pub(crate) async fn u8(&mut self) -> Result<u8, TransferError> {
        let mut byte = [0];
        self.fill(&mut byte).await?;
        Ok(byte[0])
    }

    pub(crate) async fn u64(&mut self) -> Result<u64, TransferError> {
        let mut bytes = [0; 8];
        self.fill(&mut bytes).await?;
        Ok(u64::from_le_bytes(bytes))
    }

    async fn fill(&mut self, bytes: &mut [u8]) -> Result<(), TransferError> {
        match self.input.read_exact(bytes).await {
            Ok(count) => {
                self.at += count as u64;
                Ok(())
            }
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
                Err(wrong(self.at, "it ends before its last record: it was cut off; export or copy it again"))
            }
            Err(error) => Err(TransferError::Input(error)),
        }
    }
}

/// What follows the last record of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rest {
    /// The stream ends there.
    Nothing,
    /// Another diff or image.
    Export {
        /// Its position in the stream.
        at: u64,
    },
    /// Other bytes, such as padding.
    Other {
        /// Their position in the stream.
        at: u64,
    },
}

pub(crate) fn wrong(at: u64, what: impl Into<String>) -> TransferError {
    TransferError::Stream { at, what: what.into() }
}
