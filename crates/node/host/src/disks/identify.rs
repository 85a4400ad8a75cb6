//! Reads a disk's superblock without locking or writing it, so that it is safe on foreign disks and beside a running OSD.

use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairn_disk::{AlignedBuf, Disk, Error};
use cairn_store::Identity;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

/// A failing device can block a read for minutes.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Anything shorter has no space for both superblocks.
const MIN_LEN: u64 = 1 << 20;

/// What a path holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Contents {
    /// A formatted OSD.
    Osd(Identity),
    /// No OSD: it is blank, or holds other data.
    Other,
    /// The path does not exist.
    Missing,
    /// The read failed, with this error.
    Unreadable(String),
}

impl Contents {
    /// The OSD, if there is one.
    #[must_use]
    pub fn identity(&self) -> Option<Identity> {
        if let Self::Osd(identity) = self { Some(*identity) } else { None }
    }
}

/// Reads one disk. Blocks for at most 10 s.
#[must_use]
pub fn identify(path: &Path) -> Contents {
    identify_all(&[path.to_owned()]).remove(0)
}

/// Reads the disks in parallel. A thread whose read hangs is left behind.
pub(super) fn identify_all(paths: &[PathBuf]) -> Vec<Contents> {
    let deadline = Instant::now() + READ_TIMEOUT;
    let start = |path: &PathBuf| {
        let ((sender, receiver), path) = (mpsc::channel(), path.clone());
        std::thread::Builder::new().spawn(move || sender.send(read(&path))).map(|_| receiver)
    };
    let finish = |reader: std::io::Result<mpsc::Receiver<Contents>>| match reader {
        Ok(receiver) => receiver
            .recv_timeout(deadline.saturating_duration_since(Instant::now()))
            .unwrap_or_else(|_| Contents::Unreadable(format!("no reply to a read in {} s", READ_TIMEOUT.as_secs()))),
        Err(error) => Contents::Unreadable(error.to_string()),
    };
    let readers: Vec<_> = paths.iter().map(start).collect();
    readers.into_iter().map(finish).collect()
}

fn read(path: &Path) -> Contents {
    match ReadOnly::open(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Contents::Missing,
        Err(error) => Contents::Unreadable(error.to_string()),
        Ok(disk) if disk.len < MIN_LEN => Contents::Other,
        Ok(disk) => match cairn_store::read_superblock(&disk) {
            Ok(superblock) => superblock.map_or(Contents::Other, |superblock| Contents::Osd(superblock.identity)),
            Err(error) => Contents::Unreadable(error.to_string()),
        },
    }
}

struct ReadOnly {
    file: File,
    len: u64,
}

impl ReadOnly {
    fn open(path: &Path) -> std::io::Result<Self> {
        let kind = std::fs::metadata(path)?.file_type();
        if !kind.is_file() && !kind.is_block_device() {
            return Err(std::io::Error::other("it is neither a block device nor a file"));
        }
        // The OSD writes past the page cache, so a cached superblock may be stale.
        let open = |flags| rustix::fs::open(path, OFlags::RDONLY | OFlags::CLOEXEC | flags, Mode::empty());
        let mut file = File::from(match open(OFlags::DIRECT) {
            Err(Errno::INVAL) => open(OFlags::empty())?,
            opened => opened?,
        });
        let len = file.seek(SeekFrom::End(0))?;
        Ok(Self { file, len })
    }
}

impl Disk for ReadOnly {
    fn len(&self) -> u64 {
        self.len
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), Error> {
        let (len, mut aligned) = (buf.len(), AlignedBuf::zeroed(buf.len()));
        self.file.read_exact_at(&mut aligned[..len], offset).map_err(|error| Error::Io {
            op: "read",
            offset,
            len: len as u64,
            errno: Errno::from_io_error(&error).unwrap_or(Errno::IO),
        })?;
        buf.copy_from_slice(&aligned[..len]);
        Ok(())
    }

    fn write_at(&self, offset: u64, _: &[Bytes]) -> Result<(), Error> {
        Err(Error::Io { op: "write", offset, len: 0, errno: Errno::ROFS })
    }

    fn sync(&self) -> Result<(), Error> {
        Ok(())
    }

    fn discard(&self, offset: u64, len: u64) -> Result<(), Error> {
        Err(Error::Io { op: "discard", offset, len, errno: Errno::ROFS })
    }
}

/// Formats a file as OSD `id` of `cluster`, and returns its uuid.
#[cfg(test)]
pub(crate) fn format_for_test(path: &Path, cluster: uuid::Uuid, id: u32) -> uuid::Uuid {
    let options = cairn_disk::OpenOptions { path: path.to_owned(), create_len: Some(1 << 30), read_only: false };
    let (disk, osd_uuid) = (cairn_disk::FileDisk::open(&options).unwrap(), uuid::Uuid::new_v4());
    let format = cairn_store::FormatOptions { osd_uuid, ring_len: Some(cairn_store::MIN_RING), force: false };
    cairn_store::format(&disk, &format).unwrap();
    let mut opened = cairn_store::open(&disk, cairn_store::Config::default()).unwrap();
    let (osd, incarnation) = (Some(cairn_types::OsdId(id)), cairn_types::Incarnation(1));
    cairn_store::write_identity(&disk, &mut opened.store, Identity { cluster, osd_uuid, osd, incarnation }).unwrap();
    osd_uuid
}
