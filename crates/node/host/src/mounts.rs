//! Finds and unmounts filesystems, always from the kernel's mount table.

use std::path::{Path, PathBuf};

use rustix::mount::UnmountFlags;

/// Mount points at or below `root`, the deepest first.
#[must_use]
pub(crate) fn beneath(root: &Path) -> Vec<PathBuf> {
    let mounts = cairn_mountinfo::read().unwrap_or_default().into_iter();
    let mut points: Vec<PathBuf> = mounts.map(|mount| mount.point).filter(|p| p.starts_with(root)).collect();
    points.sort();
    points.reverse();
    points
}

/// Where filesystems on this device are mounted.
pub(crate) fn of(device: &str) -> Vec<PathBuf> {
    let mounts = cairn_mountinfo::read().unwrap_or_default().into_iter();
    mounts.filter(|mount| mount.source == Path::new(device)).map(|mount| mount.point).collect()
}

/// Unmounts, by force if the device is gone. That also aborts a FUSE connection, so that no process keeps waiting on it.
pub(crate) fn unmount(point: &Path) {
    if rustix::mount::unmount(point, UnmountFlags::empty()).is_ok() {
        return;
    }
    if let Err(error) = rustix::mount::unmount(point, UnmountFlags::FORCE | UnmountFlags::DETACH) {
        tracing::warn!(mount_point = %point.display(), %error, "cannot unmount a filesystem, even by force");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_root_is_always_there() {
        assert_eq!(beneath(Path::new("/")).last().unwrap(), Path::new("/"));
    }
}
