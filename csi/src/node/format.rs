//! Formats a device atomically: the filesystem is built in memory, its blocks are copied, and its superblock is written last.
//! A marker identifies a half-formatted device, which is formatted again. So it is never mistaken for user data, nor user
//! data for it.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use rustix::fs::{MemfdFlags, SeekFrom, memfd_create, seek};

use super::probe::{DeviceContent, MARK, ProbeError, probe};
use super::{NodeError, mounts, tool};
use crate::filesystem::Filesystem;

const BLOCK: u64 = 4096;
const CHUNK: u64 = 1 << 20;
/// Size of the xfs log. Unlike the rest of a new filesystem it is written in full, so the default of up to 2 GiB is not used.
const XFS_LOG: &str = "size=64m";

/// Formats a device that `probe` finds empty or unfinished; anything else is refused, whatever was found before.
pub(super) fn format(device: &Path, filesystem: Filesystem) -> Result<(), NodeError> {
    match probe(device)? {
        DeviceContent::Empty | DeviceContent::Unfinished => {}
        DeviceContent::Filesystem { kind, .. } => return Err(foreign(device, &format!("a filesystem ({kind})"))),
        DeviceContent::Foreign { what } => return Err(foreign(device, &what)),
    }
    let wrong = |step| move |source| NodeError::System { step, path: device.to_owned(), source };
    let target = mounts::claim(device, true).map_err(wrong("opening the device to format it"))?;
    let size = io::Seek::seek(&mut &target, io::SeekFrom::End(0)).map_err(wrong("measuring the device"))?;
    if size < filesystem.least() {
        return Err(NodeError::TooSmall { kind: filesystem, size });
    }
    let image = filesystem_of(size, filesystem)?;

    let mut first = vec![0; BLOCK as usize];
    first[..MARK.len()].copy_from_slice(MARK);
    write_durably(&target, &first).map_err(wrong("marking the device"))?;
    copy(&image, &target, size).map_err(wrong("writing the filesystem"))?;
    target.sync_all().map_err(wrong("writing the filesystem"))?;
    image.read_exact_at(&mut first, 0).map_err(wrong("reading the new filesystem"))?;
    write_durably(&target, &first).map_err(wrong("writing the superblock"))
}

pub(super) fn foreign(device: &Path, what: &str) -> NodeError {
    NodeError::Foreign { device: device.to_owned(), what: what.to_owned() }
}

fn write_durably(target: &File, first: &[u8]) -> io::Result<()> {
    target.write_all_at(first, 0)?;
    target.sync_all()
}

/// A new filesystem of `size` bytes, as a sparse file in memory: only its metadata uses memory.
fn filesystem_of(size: u64, filesystem: Filesystem) -> Result<File, NodeError> {
    let wrong = |step| move |error: io::Error| NodeError::System { step, path: "memory".into(), source: error };
    let image = memfd_create("cairn-filesystem", MemfdFlags::CLOEXEC)
        .map_err(|e| wrong("making a file in memory")(e.into()))?;
    let image = File::from(image);
    image.set_len(size).map_err(wrong("making a file in memory"))?;
    let path = format!("/proc/{}/fd/{}", std::process::id(), image.as_raw_fd());
    let mut command = match filesystem {
        Filesystem::Ext4 => {
            let mut command = Command::new("mkfs.ext4");
            command.args(["-q", "-F", "-b", "4096", "-m", "0"]);
            // With meta_bg, growth of any size adds block groups and moves nothing.
            command.args(["-O", "meta_bg,^resize_inode"]);
            command.args(["-E", "lazy_itable_init=1,lazy_journal_init=1,nodiscard"]);
            command
        }
        Filesystem::Xfs => {
            let mut command = Command::new("mkfs.xfs");
            // 4096-byte sectors mount on devices with either sector size.
            command.args(["-q", "-f", "-K", "-b", "size=4096", "-s", "size=4096", "-l", XFS_LOG]);
            command
        }
        Filesystem::Btrfs => {
            let mut command = Command::new("mkfs.btrfs");
            command.args(["-q", "-f", "-K", "-s", "4096"]);
            command
        }
    };
    tool::run(command.arg(path))?;
    Ok(image)
}

/// Copies everything except holes and the first block.
fn copy(image: &File, target: &File, size: u64) -> io::Result<()> {
    let mut at = BLOCK;
    while at < size {
        let data = match seek(image, SeekFrom::Data(at)) {
            Err(rustix::io::Errno::NXIO) => return Ok(()),
            other => other?,
        };
        let end = seek(image, SeekFrom::Hole(data))?.min(size);
        at = data;
        while at < end {
            let mut chunk = vec![0; (end - at).min(CHUNK) as usize];
            image.read_exact_at(&mut chunk, at)?;
            target.write_all_at(&chunk, at)?;
            at += chunk.len() as u64;
        }
    }
    Ok(())
}

impl From<ProbeError> for NodeError {
    fn from(error: ProbeError) -> Self {
        Self::Probe(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::ext;
    use crate::node::tool::run;

    fn device(size: u64) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(size).unwrap();
        file
    }

    #[test]
    fn a_format_is_whole_or_known_to_be_unfinished_at_every_step() {
        let least = |kind: Filesystem| (kind, kind.least());
        for (kind, size) in [(Filesystem::Ext4, 64 << 20), least(Filesystem::Xfs), least(Filesystem::Btrfs)] {
            let file = device(size);
            let image = filesystem_of(size, kind).unwrap();
            let mut mark = vec![0; 4096];
            mark[..MARK.len()].copy_from_slice(MARK);
            write_durably(file.as_file(), &mark).unwrap();
            assert_eq!(probe(file.path()).unwrap(), DeviceContent::Unfinished, "marked, {kind}");
            copy(&image, file.as_file(), size).unwrap();
            assert_eq!(probe(file.path()).unwrap(), DeviceContent::Unfinished, "everything but the superblock, {kind}");
            format(file.path(), kind).unwrap();
            assert_eq!(probe(file.path()).unwrap(), DeviceContent::Filesystem { kind, bytes: size });
            match kind {
                Filesystem::Ext4 => ext::verify(file.path()).unwrap(),
                Filesystem::Btrfs => {
                    drop(run(Command::new("btrfs").args(["check", "--readonly"]).arg(file.path())).unwrap());
                }
                Filesystem::Xfs => drop(run(Command::new("xfs_repair").args(["-n", "-f"]).arg(file.path())).unwrap()),
            }
            let again = format(file.path(), kind).unwrap_err().to_string();
            assert!(again.contains(&format!("a filesystem ({kind})")) && again.contains("not formatted"), "{again}");
        }
    }

    #[test]
    fn a_filesystem_takes_little_room_and_grows_with_its_device() {
        let used = |file: &tempfile::NamedTempFile| {
            std::os::unix::fs::MetadataExt::blocks(&file.as_file().metadata().unwrap()) * 512
        };
        let file = device(1 << 30);
        format(file.path(), Filesystem::Ext4).unwrap();
        assert!(used(&file) < 8 << 20, "{} bytes of metadata for 1 GiB", used(&file));
        file.as_file().set_len(2 << 30).unwrap();
        ext::grow_offline(file.path(), 2 << 30).unwrap();
        assert_eq!(probe(file.path()).unwrap(), DeviceContent::Filesystem { kind: Filesystem::Ext4, bytes: 2 << 30 });
        for kind in [Filesystem::Xfs, Filesystem::Btrfs] {
            let large = device(1 << 42);
            format(large.path(), kind).unwrap();
            assert!(used(&large) < 80 << 20, "{} bytes of metadata for 4 TiB of {kind}", used(&large));
        }
    }

    #[test]
    fn a_small_new_filesystem_survives_a_plain_resize2fs_to_any_size() {
        let file = device(64 << 20);
        format(file.path(), Filesystem::Ext4).unwrap();
        file.as_file().set_len(100 << 30).unwrap();
        run(Command::new("resize2fs").arg(file.path())).unwrap();
        ext::verify(file.path()).unwrap();
        assert_eq!(probe(file.path()).unwrap(), DeviceContent::Filesystem { kind: Filesystem::Ext4, bytes: 100 << 30 });
    }
}
