//! The file `frozen/<volume>` in the daemon's directory: the devices whose filesystems a worker may have frozen.
//!
//! Its first line is the boot id, and each further line names a device. It is not synced, because a reboot thaws
//! everything. A worker holds the file's lock until it exits, so that no thaw can overtake a freeze that is still in the kernel.

use std::fs::{File, TryLockError};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use cairn_types::VolumeId;

const FOLDER: &str = "frozen";
/// Bytes that are read; enough for thousands of devices.
const MAX_LEN: u64 = 64 << 10;

/// A locked journal.
pub(crate) struct Journal(File);

/// The volumes that have a journal.
pub(crate) fn volumes(dir: &Path) -> io::Result<Vec<VolumeId>> {
    let names = super::filesystems::entries(&dir.join(FOLDER))?;
    Ok(names.iter().filter_map(|name| name.parse().ok().map(VolumeId)).collect())
}

fn path(dir: &Path, volume: VolumeId) -> PathBuf {
    dir.join(FOLDER).join(volume.0.to_string())
}

fn boot_id() -> io::Result<String> {
    Ok(std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim_end().to_owned())
}

impl Journal {
    /// Creates the file if it is missing. `None` while another holds the lock.
    pub(crate) fn try_lock(dir: &Path, volume: VolumeId) -> io::Result<Option<Self>> {
        std::fs::create_dir_all(dir.join(FOLDER))?;
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path(dir, volume))?;
        match file.try_lock() {
            // The previous holder may have removed it after it was opened here.
            Ok(()) => Ok((file.metadata()?.nlink() > 0).then_some(Self(file))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// The devices that were recorded since the machine started.
    pub(crate) fn read(&self) -> io::Result<Vec<String>> {
        let mut bytes = vec![0; self.0.metadata()?.len().min(MAX_LEN) as usize];
        self.0.read_exact_at(&mut bytes, 0)?;
        let text = String::from_utf8_lossy(&bytes);
        let mut lines = text.lines();
        if lines.next() != Some(&boot_id()?) {
            return Ok(Vec::new());
        }
        Ok(lines.map(str::to_owned).collect())
    }

    /// Replaces the list. Add to or remove from its end only: then a kill between the two system calls does no harm.
    pub(super) fn write(&self, devices: &[&str]) -> io::Result<()> {
        let text = devices.iter().fold(boot_id()? + "\n", |text, device| text + device + "\n");
        self.0.write_all_at(text.as_bytes(), 0)?;
        self.0.set_len(text.len() as u64)
    }

    pub(super) fn remove(self, dir: &Path, volume: VolumeId) -> io::Result<()> {
        std::fs::remove_file(path(dir, volume))
    }
}

impl From<OwnedFd> for Journal {
    fn from(descriptor: OwnedFd) -> Self {
        Self(descriptor.into())
    }
}

impl AsFd for Journal {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_journal_has_one_holder_and_counts_for_this_boot_only() {
        let (dir, volume) = (tempfile::tempdir().unwrap(), VolumeId(7));
        assert_eq!(volumes(dir.path()).unwrap(), []);
        let journal = Journal::try_lock(dir.path(), volume).unwrap().unwrap();
        assert!(Journal::try_lock(dir.path(), volume).unwrap().is_none());
        journal.write(&["loop3p1", "loop3p2"]).unwrap();
        journal.write(&["loop3p1"]).unwrap();
        assert_eq!((journal.read().unwrap(), volumes(dir.path()).unwrap()), (vec!["loop3p1".to_owned()], vec![volume]));
        std::fs::write(path(dir.path(), volume), "another boot\nloop3p1\n").unwrap();
        assert!(journal.read().unwrap().is_empty());
    }
}
