//! Copies a backup into the volume that reads from it, while the volume is in use.
//!
//! Data is fetched before the range is locked, so a slow bucket never delays the volume's own writes and flushes.

use std::ops::Range;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cairn_client::{ABSENT, Backing, BackingError, Volume, VolumeError};
use cairn_meta_client::{MetaClient, MetaError};
use cairn_proto::backups::MAX_EXTENTS_RANGE;
use cairn_proto::meta::{self, change_backups_request::Change};
use cairn_types::{BLOCK_SIZE, Generation, SnapId, VolumeId};
use futures::stream::{self, StreamExt as _};

const PIECE: u64 = 2 << 20;
/// A piece that cannot be read is tried again in parts of this size, the unit in which backups are damaged.
const PART: u64 = 256 << 10;
const WINDOW: usize = 4;
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Why a restore has not ended.
#[derive(Debug, thiserror::Error)]
pub enum HydrateError {
    /// The backup cannot be read.
    #[error("cannot read the backup at byte {at}: {error}")]
    Backup {
        /// Byte offset in the volume.
        at: u64,
        /// The cause.
        error: BackingError,
    },
    /// The volume cannot be written.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// The metadata service refused, or did not answer.
    #[error(transparent)]
    Meta(#[from] MetaError),
}

/// Copies what is left of the backup, and makes the volume independent of it. Progress and errors go to the metadata service.
///
/// # Errors
/// [`HydrateError`]. A lost range is reported only after all others have been copied. Overwriting it lets a later call end.
pub async fn hydrate(
    meta: &MetaClient,
    (id, generation): (VolumeId, Generation),
    volume: &Volume,
    backing: &dyn Backing,
) -> Result<(), HydrateError> {
    let Some(source) = meta.volume(id).await?.backup_source else { return Ok(()) };
    let through = AtomicU64::new(source.restored_through);
    let report = |error: String| {
        let restored_through = through.load(Ordering::Relaxed);
        let report = meta::ReportRestore { volume: id.0, generation: generation.0, restored_through, error };
        meta.change_backups(Change::ReportRestore(report))
    };
    let reports = async {
        let mut reported = source.restored_through;
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            let now = through.load(Ordering::Relaxed);
            if now != reported && report(String::new()).await.is_ok() {
                reported = now;
            }
        }
    };
    let copied = tokio::select! {
        copied = copy_all(volume, backing, &through) => copied,
        never = reports => never,
    };
    if let Err(error) = copied {
        if !matches!(error, HydrateError::Volume(VolumeError::Closed)) {
            drop(report(error.to_string()).await);
        }
        return Err(error);
    }
    volume.let_go_of_parents().await?;
    let volume = Some(meta::VolumeRef { by: Some(meta::volume_ref::By::Id(id.0)) });
    meta.release_parents(meta::ReleaseParentsRequest { mutation: None, volume, generation: generation.0, nearest: 0 })
        .await?;
    Ok(())
}

fn split(range: Range<u64>, size: u64) -> impl Iterator<Item = Range<u64>> {
    let end = range.end;
    (range.start / size * size..end).step_by(size as usize).map(move |at| at.max(range.start)..(at + size).min(end))
}

fn is_lost(error: &HydrateError) -> bool {
    matches!(error, HydrateError::Backup { error: BackingError::Lost(_), .. })
}

async fn copy_all(volume: &Volume, backing: &dyn Backing, through: &AtomicU64) -> Result<(), HydrateError> {
    let mut lost = None;
    for step in split(through.load(Ordering::Relaxed)..backing.size(), MAX_EXTENTS_RANGE) {
        let extents = match backing.extents(step.start, step.end - step.start).await {
            Ok(extents) => extents,
            // The blocks that the volume has by now need no index.
            Err(BackingError::Lost(_)) => vec![step.clone()],
            Err(error) => return Err(HydrateError::Backup { at: step.start, error }),
        };
        let pieces: Vec<_> = extents.into_iter().flat_map(|extent| split(extent, PIECE)).collect();
        let copies =
            stream::iter(pieces).map(|piece| async move { (piece.end, copy_piece(volume, backing, piece).await) });
        let mut copies = pin!(copies.buffered(WINDOW));
        while let Some((end, result)) = copies.next().await {
            match result {
                Err(error) if is_lost(&error) => lost = lost.or(Some(error)),
                Err(error) => return Err(error),
                Ok(()) if lost.is_none() => through.store(end, Ordering::Relaxed),
                Ok(()) => {}
            }
        }
        if lost.is_none() {
            through.store(step.end, Ordering::Relaxed);
        }
    }
    lost.map_or(Ok(()), Err)
}

async fn copy_piece(volume: &Volume, backing: &dyn Backing, piece: Range<u64>) -> Result<(), HydrateError> {
    let mut outcome = copy(volume, backing, piece.clone()).await;
    if outcome.as_ref().is_err_and(is_lost) {
        outcome = Ok(());
        for part in split(piece, PART) {
            match copy(volume, backing, part).await {
                Err(error) if !is_lost(&error) => return Err(error),
                result => outcome = outcome.and(result),
            }
        }
    }
    outcome
}

async fn copy(volume: &Volume, backing: &dyn Backing, range: Range<u64>) -> Result<(), HydrateError> {
    let own = volume.status_at(range.start, range.end - range.start, SnapId(0), false).await?;
    let Some(first) = own.iter().position(|state| *state == ABSENT) else { return Ok(()) };
    let blocks = own.iter().rposition(|state| *state == ABSENT).unwrap_or(first) + 1 - first;
    let (at, len) = (range.start + first as u64 * u64::from(BLOCK_SIZE), blocks as u64 * u64::from(BLOCK_SIZE));
    let data = backing.read(at, len).await.map_err(|error| HydrateError::Backup { at, error })?;
    Ok(volume.copy_in_at(at, data).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_split_at_multiples_of_the_size() {
        assert_eq!(Vec::from_iter(split(3..21, 8)), [3..8, 8..16, 16..21]);
        assert_eq!(split(16..16, 8).count(), 0);
    }
}
