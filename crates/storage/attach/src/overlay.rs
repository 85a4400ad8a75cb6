//! A copy-on-write overlay on a read-only volume: writes stay in a file on this node, and the volume never changes.
//!
//! It lets the kernel replay a filesystem's journal for a read-only mount, on any number of nodes at once. The file
//! outlives a restart of the daemon and is deleted with the export. It is never synced, because no mount survives a
//! reboot; a file from an earlier boot is emptied.
//!
//! Format: the boot id, padded to [`HEADER`] bytes, then one entry per written block: its number (8 bytes,
//! little-endian) and its contents.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_types::{BLOCK_SIZE, VolumeId};
use tokio::runtime::Handle;
use tokio::sync::RwLock;

use crate::device::{BlockDevice, IoError};
use crate::exporter::ExportError;
use crate::source::{AttachedDevice, SourceError};

const BLOCK: u64 = BLOCK_SIZE as u64;
const HEADER: u64 = 64;
const NUMBER: u64 = 8;
const ENTRY: u64 = NUMBER + BLOCK;
/// Blocks in one overlay: 4 GiB, twice the largest xfs log. Further writes fail with `ENOSPC`.
const MAX_BLOCKS: u64 = (4 << 30) / BLOCK;

/// Puts an overlay on `base`. With `resume`, it keeps the writes that an earlier process of this boot took.
pub(crate) async fn wrap(
    dir: &Path,
    volume: VolumeId,
    base: Arc<dyn AttachedDevice>,
    resume: bool,
) -> Result<Arc<dyn AttachedDevice>, ExportError> {
    let path = path(dir, volume);
    let opened = blocking(move || open(&path, &std::fs::read("/proc/sys/kernel/random/boot_id")?, resume)).await;
    let (file, index) = opened.map_err(ExportError::system("opening the overlay file"))?;
    Ok(Arc::new(Overlay { base, file: Arc::new(file), index: RwLock::new(index) }))
}

/// Deletes the volume's overlay file, if it has one.
pub(crate) async fn remove(dir: &Path, volume: VolumeId) {
    match tokio::fs::remove_file(path(dir, volume)).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(
                %volume, %error,
                "cannot delete the overlay file, the local scratch file for journal replay on a read-only volume"
            );
        }
        _ => {}
    }
}

fn path(dir: &Path, volume: VolumeId) -> PathBuf {
    dir.join(format!("overlay-{}", volume.0))
}

/// The file position of each written block's entry.
type Index = BTreeMap<u64, u64>;

fn open(path: &Path, boot_id: &[u8], resume: bool) -> io::Result<(File, Index)> {
    let file = File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
    let (mut header, mut found) = (boot_id.to_vec(), [0; HEADER as usize]);
    header.resize(HEADER as usize, 0);
    if !resume || file.read_exact_at(&mut found, 0).is_err() || found[..] != header {
        file.set_len(0)?;
        file.write_all_at(&header, 0)?;
    }
    // A partial last entry was never acknowledged; the next new block overwrites it.
    let entries = ((file.metadata()?.len() - HEADER) / ENTRY).min(MAX_BLOCKS);
    let mut index = Index::new();
    for position in (0..entries).map(|entry| HEADER + entry * ENTRY) {
        let mut number = [0; NUMBER as usize];
        file.read_exact_at(&mut number, position)?;
        index.insert(u64::from_le_bytes(number), position);
    }
    Ok((file, index))
}

struct Overlay {
    base: Arc<dyn AttachedDevice>,
    file: Arc<File>,
    /// A write holds the lock throughout, which keeps writes in order.
    index: RwLock<Index>,
}

impl Overlay {
    /// Reads from the volume, and replaces the bytes of the `written` blocks (number, position).
    async fn merged(&self, offset: u64, len: u32, written: Vec<(u64, u64)>) -> Result<Bytes, IoError> {
        let base = self.base.read(offset, len).await?;
        if written.is_empty() {
            return Ok(base);
        }
        let (file, end) = (self.file.clone(), offset + u64::from(len));
        let merge = move || {
            let mut data = Vec::from(base);
            for (block, position) in written {
                let (from, to) = (offset.max(block * BLOCK), end.min((block + 1) * BLOCK));
                let part = &mut data[(from - offset) as usize..(to - offset) as usize];
                file.read_exact_at(part, position + NUMBER + from % BLOCK)?;
            }
            Ok(data.into())
        };
        blocking(merge).await.map_err(file_error)
    }

    /// Writes `data`, or zeros without it.
    async fn store(&self, offset: u64, len: u64, data: Option<Bytes>) -> Result<(), IoError> {
        let end = offset.checked_add(len).filter(|end| *end <= self.size()).ok_or(IoError::OutOfRange)?;
        let blocks = offset / BLOCK..end.div_ceil(BLOCK);
        let mut index = self.index.write().await;
        let new = blocks.end - blocks.start - index.range(blocks.clone()).count() as u64;
        if index.len() as u64 + new > MAX_BLOCKS {
            tracing::warn!(
                limit_bytes = MAX_BLOCKS * BLOCK,
                "write refused: the local scratch file (overlay) for journal replay on a read-only volume is full"
            );
            return Err(IoError::NoSpace);
        }
        for block in blocks {
            let (from, to) = (offset.max(block * BLOCK), end.min((block + 1) * BLOCK));
            let known = index.get(&block).copied();
            let mut entry = block.to_le_bytes().to_vec();
            if to - from < BLOCK {
                let written = known.map(|position| (block, position)).into_iter().collect();
                entry.extend_from_slice(&self.merged(block * BLOCK, BLOCK_SIZE, written).await?);
            }
            entry.resize(ENTRY as usize, 0);
            let part = &mut entry[(NUMBER + from % BLOCK) as usize..][..(to - from) as usize];
            match &data {
                Some(data) => part.copy_from_slice(&data[(from - offset) as usize..(to - offset) as usize]),
                None => part.fill(0),
            }
            let (file, position) = (self.file.clone(), known.unwrap_or(HEADER + index.len() as u64 * ENTRY));
            blocking(move || file.write_all_at(&entry, position)).await.map_err(file_error)?;
            index.insert(block, position);
        }
        Ok(())
    }
}

#[async_trait]
impl BlockDevice for Overlay {
    fn size(&self) -> u64 {
        self.base.size()
    }

    fn runtime(&self) -> Handle {
        self.base.runtime()
    }

    async fn read(&self, offset: u64, len: u32) -> Result<Bytes, IoError> {
        let blocks = offset / BLOCK..offset.saturating_add(u64::from(len)).div_ceil(BLOCK);
        let written = self.index.read().await.range(blocks).map(|(block, position)| (*block, *position)).collect();
        self.merged(offset, len, written).await
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<(), IoError> {
        self.store(offset, data.len() as u64, Some(data)).await
    }

    async fn zero(&self, offset: u64, len: u64, _unmap: bool) -> Result<(), IoError> {
        self.store(offset, len, None).await
    }

    async fn flush(&self) -> Result<(), IoError> {
        Ok(())
    }
}

#[async_trait]
impl AttachedDevice for Overlay {
    async fn refresh(&self, request_id: &str) -> Result<u64, SourceError> {
        self.base.refresh(request_id).await
    }

    async fn flatten(&self, request_id: &str, progress: &mut (dyn FnMut(u64) + Send)) -> Result<(), SourceError> {
        self.base.flatten(request_id, progress).await
    }

    async fn move_to_pool(&self, request_id: &str) -> Result<bool, SourceError> {
        self.base.move_to_pool(request_id).await
    }

    async fn close(&self) {
        self.base.close().await;
    }

    fn is_fenced(&self) -> bool {
        self.base.is_fenced()
    }

    fn recent_error(&self) -> Option<IoError> {
        self.base.recent_error()
    }

    async fn stall(&self) -> Option<cairn_client::Stall> {
        self.base.stall().await
    }

    fn reading(&self) -> crate::meter::Reading {
        self.base.reading()
    }
}

fn file_error(error: io::Error) -> IoError {
    tracing::error!(%error, "I/O failed on the local scratch file of a read-only volume");
    if error.kind() == io::ErrorKind::StorageFull { IoError::NoSpace } else { IoError::Corrupt }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 8 GiB of ones that take no writes.
    struct Ones;

    #[async_trait]
    impl BlockDevice for Ones {
        fn size(&self) -> u64 {
            8 << 30
        }

        async fn read(&self, _: u64, len: u32) -> Result<Bytes, IoError> {
            Ok(vec![1; len as usize].into())
        }

        async fn write(&self, _: u64, _: Bytes) -> Result<(), IoError> {
            Err(IoError::ReadOnly)
        }

        async fn zero(&self, _: u64, _: u64, _: bool) -> Result<(), IoError> {
            Err(IoError::ReadOnly)
        }

        async fn flush(&self) -> Result<(), IoError> {
            Ok(())
        }
    }

    #[async_trait]
    impl AttachedDevice for Ones {
        async fn refresh(&self, _: &str) -> Result<u64, SourceError> {
            Ok(self.size())
        }

        async fn flatten(&self, _: &str, _: &mut (dyn FnMut(u64) + Send)) -> Result<(), SourceError> {
            Ok(())
        }

        async fn move_to_pool(&self, _: &str) -> Result<bool, SourceError> {
            Ok(false)
        }

        async fn close(&self) {}
    }

    #[tokio::test]
    async fn writes_are_read_back_after_a_restart_and_not_by_a_new_export() {
        let (dir, volume) = (tempfile::tempdir().unwrap(), VolumeId(7));
        let overlay = wrap(dir.path(), volume, Arc::new(Ones), false).await.unwrap();
        let mut model = vec![1; 32768];
        for (offset, len, byte) in [(4096, 4096, 2), (512, 512, 3), (7680, 9216, 4), (8192, 512, 0), (1024, 512, 5)] {
            model[offset..offset + len].fill(byte);
            match byte {
                0 => overlay.zero(offset as u64, len as u64, true).await.unwrap(),
                _ => overlay.write(offset as u64, vec![byte; len].into()).await.unwrap(),
            }
            assert_eq!(overlay.read(0, 32768).await.unwrap(), model);
        }
        assert_eq!(overlay.zero(0, 8 << 30, true).await, Err(IoError::NoSpace));
        assert_eq!(overlay.zero(8 << 30, 512, true).await, Err(IoError::OutOfRange));

        // The process was killed while it appended an entry.
        io::Write::write_all(&mut File::options().append(true).open(path(dir.path(), volume)).unwrap(), &[9; 100])
            .unwrap();
        let resumed = wrap(dir.path(), volume, Arc::new(Ones), true).await.unwrap();
        resumed.write(28672, vec![6; 4096].into()).await.unwrap();
        model[28672..].fill(6);
        assert_eq!(resumed.read(512, 32256).await.unwrap(), model[512..]);

        let fresh = wrap(dir.path(), volume, Arc::new(Ones), false).await.unwrap();
        assert_eq!(fresh.read(0, 32768).await.unwrap(), vec![1; 32768]);
        fresh.zero(0, 4096, true).await.unwrap();
        assert_eq!(open(&path(dir.path(), volume), b"another boot", true).unwrap().1, Index::new());
        remove(dir.path(), volume).await;
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
