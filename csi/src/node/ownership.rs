//! Sets the group of a volume's files, as Kubernetes' fsGroup does: the group owns everything and gets the owner's access,
//! and directories get the set-group-ID bit, so that new files inherit the group.
//!
//! The root directory is checked first and changed last: if it has the group, so does the rest, and an interrupted walk
//! starts again. Other programs may use the volume meanwhile, so the walk uses only directory descriptors and follows no
//! symbolic link. It cannot touch anything outside the volume.

use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, Dir, FileType, Gid, Mode, OFlags, chownat, fchmod, fchown, fstat, openat};
use rustix::io::Errno;
use rustix::thread::CapabilitySet;

use super::NodeError;

/// Mode bits added to files. Directories also get the search and set-group-ID bits.
const FILE_MODE: Mode = Mode::RUSR.union(Mode::WUSR).union(Mode::RGRP).union(Mode::WGRP);
const DIRECTORY_MODE: Mode = FILE_MODE.union(Mode::XUSR).union(Mode::XGRP).union(Mode::SGID);
/// Maximum directory depth; each level takes two descriptors during the walk. A deeper tree is an error, and is not silently
/// skipped.
const MAX_DEPTH: usize = 256;

/// Whether this process has the privileges to change the group of files.
pub(super) fn is_possible() -> bool {
    let needed = CapabilitySet::CHOWN | CapabilitySet::FOWNER | CapabilitySet::FSETID | CapabilitySet::DAC_OVERRIDE;
    rustix::thread::capabilities(None).is_ok_and(|sets| sets.effective.contains(needed))
}

/// Sets the group of `root` and of everything below it. May block.
pub(super) fn set_group(root: &Path, group: u32) -> Result<(), NodeError> {
    let failed = |error: Errno| NodeError::system("changing file ownership to the volume mount group", root)(error);
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let opened = rustix::fs::open(root, flags, Mode::empty()).map_err(failed)?;
    let found = fstat(&opened).map_err(failed)?;
    if found.st_gid == group && Mode::from_raw_mode(found.st_mode).contains(DIRECTORY_MODE) {
        return Ok(());
    }
    tracing::info!(root = %root.display(), group, "changing the group of the volume's files");
    set_group_below(opened.as_fd(), Gid::from_raw(group), found.st_dev, 0).map_err(failed)?;
    set_directory_group(opened.as_fd(), Gid::from_raw(group)).map_err(failed)
}

fn set_directory_group(directory: BorrowedFd<'_>, group: Gid) -> Result<(), Errno> {
    fchown(directory, None, Some(group))?;
    let mode = Mode::from_raw_mode(fstat(directory)?.st_mode);
    fchmod(directory, mode | DIRECTORY_MODE)
}

fn set_group_below(directory: BorrowedFd<'_>, group: Gid, device: u64, depth: usize) -> Result<(), Errno> {
    if depth > MAX_DEPTH {
        return Err(Errno::NAMETOOLONG);
    }
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        match set_entry_group(directory, name, group, device, depth) {
            // Another process removed it, or replaced it with a link.
            Err(Errno::NOENT | Errno::LOOP | Errno::NXIO | Errno::NOTDIR) => {}
            other => other?,
        }
    }
    Ok(())
}

fn set_entry_group(directory: BorrowedFd<'_>, name: &CStr, group: Gid, device: u64, depth: usize) -> Result<(), Errno> {
    let found = rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)?;
    let open = |kind| -> Result<OwnedFd, Errno> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        openat(directory, name, flags | kind, Mode::empty())
    };
    match FileType::from_raw_mode(found.st_mode) {
        // Something else is mounted there.
        _ if found.st_dev != device => Ok(()),
        FileType::Directory => {
            let inner = open(OFlags::DIRECTORY)?;
            set_group_below(inner.as_fd(), group, device, depth + 1)?;
            set_directory_group(inner.as_fd(), group)
        }
        FileType::RegularFile => {
            let file = open(OFlags::empty())?;
            fchown(&file, None, Some(group))?;
            let mode = Mode::from_raw_mode(fstat(&file)?.st_mode);
            fchmod(&file, mode | FILE_MODE)
        }
        // Links, sockets, pipes and devices get the group, but no mode bits.
        _ => chownat(directory, name, None, Some(group), AtFlags::SYMLINK_NOFOLLOW),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    use super::*;

    /// Group and permission bits.
    fn of(path: &Path) -> (u32, u32) {
        let found = fs::symlink_metadata(path).unwrap();
        (found.gid(), found.mode() & 0o7777)
    }

    #[test]
    fn everything_below_is_the_groups_and_nothing_outside() {
        let dir = tempfile::tempdir().unwrap();
        let (root, outside) = (dir.path().join("root"), dir.path().join("outside"));
        fs::create_dir_all(root.join("a/b")).unwrap();
        fs::write(root.join("a/b/file"), "x").unwrap();
        fs::set_permissions(root.join("a/b/file"), Permissions::from_mode(0o700)).unwrap();
        fs::write(&outside, "x").unwrap();
        fs::set_permissions(&outside, Permissions::from_mode(0o600)).unwrap();
        symlink(&outside, root.join("link")).unwrap();
        symlink(dir.path(), root.join("a/up")).unwrap();
        let before = of(&outside);
        set_group(&root, 2000).unwrap();
        assert_eq!((of(&root), of(&root.join("a/b"))), ((2000, 0o2775), (2000, 0o2775)));
        assert_eq!(of(&root.join("a/b/file")), (2000, 0o760));
        assert_eq!(of(&root.join("link")).0, 2000);
        assert_eq!(of(&outside), before);
        fs::write(root.join("later"), "x").unwrap();
        assert_eq!(of(&root.join("later")).0, 2000, "what is made later is the group's too");
        // Where the root is the group's, nothing is walked: what a program gave away on purpose stays so.
        rustix::fs::chown(root.join("later"), None, Some(Gid::from_raw(7))).unwrap();
        set_group(&root, 2000).unwrap();
        assert_eq!(of(&root.join("later")).0, 7);
        set_group(&root, 3000).unwrap();
        assert_eq!((of(&root).0, of(&root.join("later")).0), (3000, 3000));
        assert!(set_group(&outside, 2000).unwrap_err().to_string().contains("volume mount group"));
        let deep: std::path::PathBuf = std::iter::repeat_n("d", MAX_DEPTH + 2).collect();
        fs::create_dir_all(root.join(deep)).unwrap();
        let refused = set_group(&root, 4000).unwrap_err().to_string();
        assert!(refused.contains("too long"), "{refused}");
        assert_eq!(of(&root).0, 3000, "the root says that it is not done");
    }
}
