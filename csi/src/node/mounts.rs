//! Mounting, unmounting and mount table lookups. All of it may block: call it from blocking threads only.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub(super) use cairn_mountinfo::{Mount, read as table};
use rustix::mount::{MountFlags, UnmountFlags};

use super::NodeError;
use super::mount_options::{ATIME_MODES, MountOptions};
use crate::filesystem::Filesystem;

/// The flags that belong to one mount and not to the filesystem, with their bits in statfs(2)'s `f_flags`.
const PER_MOUNT: [(u64, MountFlags); 8] = [
    (0x1, MountFlags::RDONLY),
    (0x2, MountFlags::NOSUID),
    (0x4, MountFlags::NODEV),
    (0x8, MountFlags::NOEXEC),
    (0x400, MountFlags::NOATIME),
    (0x800, MountFlags::NODIRATIME),
    (0x1000, MountFlags::RELATIME),
    (0x2000, MountFlags::NOSYMFOLLOW),
];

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

/// Whether the kernel has made the filesystem read-only or shut it down after an error.
pub(super) fn has_stopped(mount: &Mount) -> bool {
    mount.forced_read_only || std::fs::metadata(&mount.point).is_err()
}

pub(super) fn mount(
    device: &Path,
    point: &Path,
    kind: Filesystem,
    options: &MountOptions,
    read_only: bool,
) -> io::Result<()> {
    let mut flags = options.applied_to(MountFlags::empty());
    flags.set(MountFlags::RDONLY, read_only);
    let mut data = options.data.clone();
    if kind == Filesystem::Xfs {
        // A clone, or a dead mount of the same volume that is still open, has the same UUID.
        data.push("nouuid".to_owned());
    }
    let data = CString::new(data.join(",")).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    retry_while_busy(|| rustix::mount::mount(device, point, kind.as_str(), flags, data.as_c_str()).map_err(Into::into))
}

/// Opens a device exclusively. Fails with `EBUSY` while it is mounted in any namespace, or a tool is rewriting it.
pub(super) fn claim(device: &Path, write: bool) -> io::Result<File> {
    let exclusive = rustix::fs::OFlags::EXCL.bits() as i32;
    retry_while_busy(|| File::options().read(true).write(write).custom_flags(exclusive).open(device))
}

/// Retries for a short time while the device is busy. A child process of another call inherits this process's descriptors
/// until it calls `exec`, which may include a device that was just formatted.
fn retry_while_busy<T>(mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let end = Instant::now() + Duration::from_secs(2);
    loop {
        match attempt() {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy && Instant::now() < end => {}
            other => return other,
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// The per-mount flags of the mount at a path, with exactly one of the atime modes.
pub(super) fn flags_at(point: &Path) -> io::Result<MountFlags> {
    let bits = rustix::fs::statvfs(point)?.f_flag.bits();
    let flags: MountFlags = PER_MOUNT.iter().filter(|(bit, _)| bits & bit != 0).map(|(_, flag)| *flag).collect();
    Ok(if flags.intersects(ATIME_MODES) { flags } else { flags | MountFlags::STRICTATIME })
}

/// Binds `source` at `point` with exactly the per-mount flags among `flags`.
///
/// A bind mount copies its source's flags, and a remount does not reach the copies that propagation has made in other
/// namespaces, such as the host's. So other flags are set on a mount at `scratch` first, which is then bound in turn.
pub(super) fn bind_with(source: &Path, point: &Path, flags: MountFlags, scratch: &Path) -> Result<(), NodeError> {
    let mut flags = flags & (PER_MOUNT.iter().map(|(_, flag)| *flag).collect::<MountFlags>() | ATIME_MODES);
    if !flags.intersects(ATIME_MODES) {
        flags |= MountFlags::RELATIME;
    }
    let bind = || -> io::Result<()> {
        if flags == flags_at(source)? {
            return Ok(rustix::mount::mount_bind(source, point)?);
        }
        std::fs::create_dir_all(scratch)?;
        rustix::mount::mount_bind(source, scratch)?;
        rustix::mount::mount_remount(scratch, flags | MountFlags::BIND, c"")?;
        Ok(rustix::mount::mount_bind(scratch, point)?)
    };
    bind().map_err(NodeError::system("mounting at the target path", point)).and(remove_scratch(scratch))
}

/// Removes the scratch mount of [`bind_with`], which a killed plugin may have left.
pub(super) fn remove_scratch(scratch: &Path) -> Result<(), NodeError> {
    unmount_all(scratch)
        .and_then(|()| remove_point(scratch))
        .map_err(NodeError::system("removing a scratch mount", scratch))
}

/// Unmounts a staging path here and in every other mount namespace.
///
/// A container that has a private copy of the mount would keep the device busy. The kernel detaches all such copies when the
/// directory is removed. The directory belongs to the caller of the driver, so it is made again.
pub(super) fn release(point: &Path) -> Result<(), NodeError> {
    unmount(point)?;
    let Ok(found) = std::fs::symlink_metadata(point) else { return Ok(()) };
    if let Err(error) = std::fs::remove_dir(point) {
        tracing::warn!(%error, directory = %point.display(), "cannot remove the staging directory");
        return Ok(());
    }
    std::fs::create_dir(point)
        .and_then(|()| std::os::unix::fs::chown(point, Some(found.uid()), Some(found.gid())))
        .and_then(|()| std::fs::set_permissions(point, found.permissions()))
        .map_err(NodeError::system("making the staging path again", point))
}

/// [`unmount_all`] with the error for a caller.
pub(super) fn unmount(point: &Path) -> Result<(), NodeError> {
    unmount_all(point).map_err(|error| match error.kind() {
        io::ErrorKind::ResourceBusy => NodeError::Busy(point.to_owned()),
        _ => NodeError::system("unmounting", point)(error),
    })
}

/// Unmounts everything that is stacked at a path; nothing there is fine.
pub(super) fn unmount_all(point: &Path) -> io::Result<()> {
    while at(point)?.is_some() {
        rustix::mount::unmount(point, UnmountFlags::NOFOLLOW)?;
    }
    Ok(())
}

/// Lazily unmounts a dead filesystem. Processes that have its files open keep getting errors.
pub(super) fn detach(point: &Path) -> io::Result<()> {
    rustix::mount::unmount(point, UnmountFlags::NOFOLLOW | UnmountFlags::DETACH).map_err(Into::into)
}

/// Removes the directory or file that was a mount point, but only if it is empty.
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

/// The device number at a path, if it is a block device node.
pub(super) fn block_device_number(node: &Path) -> Option<u64> {
    std::fs::metadata(node).ok().filter(|found| found.file_type().is_block_device()).map(|found| found.rdev())
}

/// The mount points at which a device node may be bound.
pub(super) fn device_points() -> io::Result<Vec<PathBuf>> {
    let nodes = table()?.into_iter().filter(|mount| mount.filesystem == "devtmpfs" || mount.filesystem == "tmpfs");
    Ok(nodes.map(|mount| mount.point).collect())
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
