//! What is mounted where, mounting and unmounting. All of it may block: called from blocking threads only.

use std::ffi::CString;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

pub(super) use cairn_mountinfo::{Mount, read as table};
use rustix::mount::{MountFlags, UnmountFlags};

use crate::filesystem::Filesystem;

/// What is visible at a path; the topmost, where several are stacked.
pub(super) fn at(point: &Path) -> io::Result<Option<Mount>> {
    // The kernel shows resolved paths.
    let point = match std::fs::canonicalize(point) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(_) => point.to_owned(),
        Ok(point) => point,
    };
    Ok(table()?.into_iter().rfind(|mount| mount.point == point))
}

/// Mounts a filesystem. Options that the kernel has flags for become flags, the others are the filesystem's own.
pub(super) fn mount(
    device: &Path,
    point: &Path,
    kind: Filesystem,
    options: &[String],
    read_only: bool,
) -> io::Result<()> {
    let (mut flags, mut own) = split(options);
    if read_only {
        flags |= MountFlags::RDONLY;
    }
    if kind == Filesystem::Xfs {
        // A dead mount of the same volume, which somebody holds open, has the same UUID.
        own.push("nouuid");
    }
    let own = CString::new(own.join(",")).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    patiently(|| rustix::mount::mount(device, point, kind.as_str(), flags, own.as_c_str()).map_err(Into::into))
}

/// Tries again for a while what finds a device busy: a program that another call is about to start holds, until it
/// runs, whatever this process had open a moment ago, and so a device that was just formatted.
pub(super) fn patiently<T>(mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let end = Instant::now() + Duration::from_secs(2);
    loop {
        match attempt() {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy && Instant::now() < end => {}
            other => return other,
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn split(options: &[String]) -> (MountFlags, Vec<&str>) {
    let mut flags = MountFlags::empty();
    let mut own = Vec::new();
    for option in options.iter().flat_map(|option| option.split(',')) {
        match option {
            "" | "defaults" | "rw" => {}
            "ro" => flags |= MountFlags::RDONLY,
            "noatime" => flags |= MountFlags::NOATIME,
            "nodiratime" => flags |= MountFlags::NODIRATIME,
            "relatime" => flags |= MountFlags::RELATIME,
            "strictatime" => flags |= MountFlags::STRICTATIME,
            "lazytime" => flags |= MountFlags::LAZYTIME,
            "nodev" => flags |= MountFlags::NODEV,
            "noexec" => flags |= MountFlags::NOEXEC,
            "nosuid" => flags |= MountFlags::NOSUID,
            "sync" => flags |= MountFlags::SYNCHRONOUS,
            "dirsync" => flags |= MountFlags::DIRSYNC,
            option => own.push(option),
        }
    }
    (flags, own)
}

/// Shows what is at one path at another, there read-only if so wanted.
pub(super) fn bind(source: &Path, point: &Path, read_only: bool) -> io::Result<()> {
    rustix::mount::mount_bind(source, point)?;
    if read_only {
        let flags = MountFlags::BIND | MountFlags::RDONLY;
        if let Err(error) = rustix::mount::mount_remount(point, flags, c"") {
            unmount_all(point)?;
            return Err(error.into());
        }
    }
    Ok(())
}

/// Unmounts everything that is stacked at a path; nothing there is fine.
pub(super) fn unmount_all(point: &Path) -> io::Result<()> {
    while at(point)?.is_some() {
        rustix::mount::unmount(point, UnmountFlags::NOFOLLOW)?;
    }
    Ok(())
}

/// Takes a dead filesystem away from a path; whoever has files of it open keeps failing by themselves.
pub(super) fn detach(point: &Path) -> io::Result<()> {
    rustix::mount::unmount(point, UnmountFlags::NOFOLLOW | UnmountFlags::DETACH).map_err(Into::into)
}

/// Removes the directory or the file that a mount stood on; never anything with something in it.
pub(super) fn remove_point(point: &Path) -> io::Result<()> {
    let removed = match std::fs::symlink_metadata(point) {
        Err(error) => Err(error),
        Ok(found) if found.is_dir() => std::fs::remove_dir(point),
        Ok(found) if found.len() == 0 => std::fs::remove_file(point),
        Ok(_) => Err(io::ErrorKind::DirectoryNotEmpty.into()),
    };
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// The device number of a device node.
pub(super) fn device_number(node: &Path) -> io::Result<u64> {
    Ok(std::fs::metadata(node)?.rdev())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mount_at_a_path_is_found() {
        assert!(at(Path::new("/proc")).unwrap().is_some_and(|mount| mount.filesystem == "proc"));
        assert_eq!(at(Path::new("/no/such/path")).unwrap(), None);
    }

    #[test]
    fn options_become_flags_where_the_kernel_has_them() {
        let options = ["noatime,nodev".to_owned(), "data=journal".to_owned(), "rw".to_owned()];
        let (flags, own) = split(&options);
        assert_eq!(flags, MountFlags::NOATIME | MountFlags::NODEV);
        assert_eq!(own, ["data=journal"]);
    }

    #[test]
    fn a_path_with_something_in_it_is_never_removed() {
        let dir = tempfile::tempdir().unwrap();
        let (point, file) = (dir.path().join("point"), dir.path().join("point/file"));
        std::fs::create_dir(&point).unwrap();
        std::fs::write(&file, "data").unwrap();
        assert!(remove_point(&point).is_err());
        assert!(remove_point(&file).is_err());
        std::fs::write(&file, "").unwrap();
        remove_point(&file).unwrap();
        remove_point(&point).unwrap();
        remove_point(&point).unwrap();
    }
}
