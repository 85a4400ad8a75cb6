//! Writes a file or a pipe into a volume: raw bytes, or a diff.

use std::pin::pin;

use bytes::{Bytes, BytesMut};
use cairn_types::BLOCK_SIZE;
use futures::stream::{FuturesUnordered, TryStreamExt as _};
use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::container::{TRAILER_LEN, Trailer};
use crate::diff::{DiffReader, Record};
use crate::{Blocks, PIECE, Progress, Since, TransferError, WINDOW, extents_from};

const BLOCK: u64 = BLOCK_SIZE as u64;

/// A bounded set of in-flight writes.
struct Writes<'a> {
    volume: &'a dyn Blocks,
    under_way: FuturesUnordered<futures::future::BoxFuture<'a, Result<(), TransferError>>>,
}

impl<'a> Writes<'a> {
    fn new(volume: &'a dyn Blocks) -> Self {
        Self { volume, under_way: FuturesUnordered::new() }
    }

    async fn make_space(&mut self) -> Result<(), TransferError> {
        while self.under_way.len() >= WINDOW {
            self.under_way.try_next().await?;
        }
        Ok(())
    }

    async fn write(&mut self, offset: u64, data: Bytes) -> Result<(), TransferError> {
        self.make_space().await?;
        let volume = self.volume;
        let write = async move { volume.write(offset, data).await.map_err(TransferError::volume(offset)) };
        self.under_way.push(Box::pin(write));
        Ok(())
    }

    async fn discard(&mut self, offset: u64, len: u64) -> Result<(), TransferError> {
        self.make_space().await?;
        let volume = self.volume;
        let zero = async move { volume.discard(offset, len).await.map_err(TransferError::volume(offset)) };
        self.under_way.push(Box::pin(zero));
        Ok(())
    }

    async fn drain(&mut self) -> Result<(), TransferError> {
        while self.under_way.try_next().await?.is_some() {}
        Ok(())
    }
}

/// Copies `first` and then all of `input` into an empty volume. Zeros are not written. Returns the number of bytes.
///
/// # Errors
/// [`TransferError`]; some of it may have been written.
pub async fn import_raw(
    volume: &dyn Blocks,
    first: Bytes,
    input: &mut (dyn AsyncRead + Unpin + Send),
    progress: Progress<'_>,
) -> Result<u64, TransferError> {
    Ok(copy(volume, &mut (&first[..]).chain(input), false, progress).await?.bytes)
}

/// The result of [`import_disk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Copied {
    /// Bytes of the disk.
    pub bytes: u64,
    /// The footer of a fixed VHD followed them, and was left out.
    pub vhd_footer: bool,
}

/// Like [`import_raw`], but examines the end of the stream for a [`Trailer`].
///
/// # Errors
/// [`TransferError`]; some of it may have been written.
pub async fn import_disk(
    volume: &dyn Blocks,
    first: Bytes,
    input: &mut (dyn AsyncRead + Unpin + Send),
    progress: Progress<'_>,
) -> Result<Copied, TransferError> {
    copy(volume, &mut (&first[..]).chain(input), true, progress).await
}

async fn copy(
    volume: &dyn Blocks,
    input: &mut (dyn AsyncRead + Unpin + Send),
    find_trailer: bool,
    progress: Progress<'_>,
) -> Result<Copied, TransferError> {
    let mut writes = Writes::new(volume);
    let (mut at, mut vhd_footer) = (0, false);
    let mut next = read_piece(input).await?;
    while !next.is_empty() {
        let mut piece = std::mem::take(&mut next);
        if piece.len() as u64 == PIECE {
            next = read_piece(input).await?;
        }
        if let Some(body) = piece.len().checked_sub(TRAILER_LEN).filter(|_| find_trailer && next.is_empty()) {
            match Trailer::of(&piece[body..], at + body as u64) {
                Some(Trailer::FixedVhd) => (piece, vhd_footer) = (piece.slice(..body), true),
                Some(Trailer::Container(container)) => return Err(TransferError::Container(container)),
                None => {}
            }
        }
        let end = at + piece.len() as u64;
        if end > volume.size() {
            return Err(TransferError::TooLarge { end, size: volume.size() });
        }
        for (start, end) in filled(&piece) {
            writes.write(at + start as u64, piece.slice(start..end)).await?;
        }
        at = end;
        progress(at);
    }
    writes.drain().await?;
    Ok(Copied { bytes: at, vhd_footer })
}

/// A whole piece, or less at the end of the stream.
async fn read_piece(input: &mut (dyn AsyncRead + Unpin + Send)) -> Result<Bytes, TransferError> {
    let (mut piece, mut input) = (BytesMut::with_capacity(PIECE as usize), input.take(PIECE));
    while input.limit() > 0 && input.read_buf(&mut piece).await.map_err(TransferError::Input)? > 0 {}
    Ok(piece.freeze())
}

/// Runs of blocks that are not all zeros.
fn filled(piece: &[u8]) -> Vec<(usize, usize)> {
    let mut runs: Vec<(usize, usize)> = Vec::new();
    for (index, block) in piece.chunks(BLOCK_SIZE as usize).enumerate() {
        let start = index * BLOCK_SIZE as usize;
        if block.iter().any(|byte| *byte != 0) {
            match runs.last_mut().filter(|(_, end)| *end == start) {
                Some((_, end)) => *end += block.len(),
                None => runs.push((start, start + block.len())),
            }
        }
    }
    runs
}

/// Applies the records that follow a diff's header.
///
/// # Errors
/// [`TransferError`]; some of it may have been written.
pub async fn apply_diff<R: AsyncRead + Unpin + Send>(
    volume: &dyn Blocks,
    diff: &mut DiffReader<R>,
    progress: Progress<'_>,
) -> Result<(), TransferError> {
    let mut writes = Writes::new(volume);
    let mut through = 0;
    loop {
        let (offset, len, data) = match diff.record().await? {
            Record::Data { offset, len } => (offset, len, true),
            Record::Zero { offset, len } => (offset, len, false),
            Record::End => break,
        };
        let end = offset + len;
        if end > volume.size() {
            return Err(TransferError::TooLarge { end, size: volume.size() });
        }
        // The format does not order ranges, and they need not be aligned. Writes in flight must not share a block.
        if offset - offset % BLOCK < through {
            writes.drain().await?;
        }
        through = end;
        if !data && len > 0 {
            writes.discard(offset, len).await?;
        }
        let mut from = if data { offset } else { end };
        while from < end {
            let piece = (PIECE - from % PIECE).min(end - from);
            let bytes = diff.data(piece).await?;
            writes.write(from, bytes).await?;
            from += piece;
        }
        progress(end);
    }
    writes.drain().await
}

/// Makes the volume read as zeros from `size` on. This stands in for shrinking it: when the source of a diff shrinks and
/// grows again, no later diff mentions the range that was cut off.
///
/// # Errors
/// [`TransferError`]; some of it may have been discarded.
pub async fn clear_beyond(volume: &dyn Blocks, size: u64) -> Result<(), TransferError> {
    if size >= volume.size() {
        return Ok(());
    }
    let mut extents = pin!(extents_from(volume, Since::Ever { parents: true }, size - size % BLOCK));
    while let Some(extent) = extents.try_next().await? {
        if extent.data {
            let (start, end) = (extent.offset.max(size), extent.offset + extent.len);
            volume.discard(start, end - start).await.map_err(TransferError::volume(start))?;
        }
    }
    Ok(())
}
