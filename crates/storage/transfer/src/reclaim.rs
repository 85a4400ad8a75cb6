//! Measures a volume's space usage, and reclaims zeros that were written as data.

use std::future::ready;

use cairn_types::{BLOCK_SIZE, SnapId};
use futures::stream::{self, TryStreamExt as _};

use crate::{Blocks, PIECE, Since, TransferError, WINDOW, extents};

/// The shortest run of zeros that is worth a discard, in bytes.
const MIN_DISCARD_BYTES: usize = 64 << 10;

/// Bytes of the volume's own data, before replication. Data that a clone reads from its parents is not counted.
///
/// # Errors
/// [`TransferError`].
pub async fn usage(volume: &dyn Blocks) -> Result<u64, TransferError> {
    let data = extents(volume, Since::Ever { parents: false }).try_filter(|extent| ready(extent.data));
    data.try_fold(0, |sum, extent| ready(Ok(sum + extent.len))).await
}

/// Discards long runs of zeros, which does not change the content, and returns the number of bytes. Data older than the
/// newest snapshot is skipped, because the snapshot needs it. No other client may write meanwhile.
///
/// # Errors
/// [`TransferError`]; some of it may be discarded by then.
pub async fn reclaim(volume: &dyn Blocks, newest: Option<SnapId>) -> Result<u64, TransferError> {
    let since = newest.map_or(Since::Ever { parents: false }, Since::Snapshot);
    let data = extents(volume, since).try_filter(|extent| ready(extent.data));
    let pieces = data.map_ok(|extent| {
        let end = extent.offset + extent.len;
        let starts = (extent.offset..end).step_by(PIECE as usize);
        stream::iter(starts.map(move |offset| Ok((offset, PIECE.min(end - offset)))))
    });
    let freed = pieces.try_flatten().map_ok(|(offset, len)| free(volume, offset, len));
    freed.try_buffered(WINDOW).try_fold(0, |sum, freed| ready(Ok(sum + freed))).await
}

async fn free(volume: &dyn Blocks, offset: u64, len: u64) -> Result<u64, TransferError> {
    let data = volume.read(offset, len).await.map_err(TransferError::volume(offset))?;
    let mut freed = 0;
    for (start, len) in zeros(&data) {
        let at = offset + start;
        volume.discard(at, len).await.map_err(TransferError::volume(at))?;
        freed += len;
    }
    Ok(freed)
}

/// Block-aligned runs of zeros that are long enough to discard, as (offset, length).
fn zeros(data: &[u8]) -> Vec<(u64, u64)> {
    let blocks = data.chunks(BLOCK_SIZE as usize).map(|block| block.iter().all(|byte| *byte == 0));
    let (mut runs, mut begun, mut at) = (Vec::new(), 0, 0);
    for is_zero in blocks.chain([false]) {
        if !is_zero {
            if at - begun >= MIN_DISCARD_BYTES {
                runs.push((begun as u64, (at - begun) as u64));
            }
            begun = at + BLOCK_SIZE as usize;
        }
        at += BLOCK_SIZE as usize;
    }
    runs
}
