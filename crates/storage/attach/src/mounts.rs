//! Finds the users of a block device: exclusive claims, open descriptors and mounts. All of it may block: call it from
//! blocking threads only.

use std::collections::HashSet;
use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairn_mountinfo::Mount;
use rustix::mount::{UnmountFlags, unmount};

use crate::exporter::ExportError;
use crate::numbered;

/// Maximum number of a device's users that an error lists.
const MAX_LISTED_USERS: usize = 3;

/// Whether something holds the device exclusively: a mounted filesystem, in any namespace, or a device mapped onto it.
///
/// # Errors
/// When this process is out of file descriptors, so that the answer is unknown.
pub(crate) fn is_claimed(device: &Path) -> io::Result<bool> {
    match OpenOptions::new().read(true).custom_flags(libc::O_EXCL).open(device) {
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => Ok(true),
        Err(error) if matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE)) => Err(error),
        _ => Ok(false),
    }
}

/// Whether the device is claimed exclusively, and still is after `timeout`. Brief claims are common: udev makes them, and
/// each starting container has a copy of all mounts for a moment.
pub(crate) fn stays_claimed(device: &Path, timeout: Duration) -> io::Result<bool> {
    numbered::ends_within(timeout, || is_claimed(device)).map(|ended| !ended)
}

/// Describes the device's users for an error message: its mounts in any namespace, and the processes that have it open. Lists
/// only the first few, and only processes that this one can see.
pub(crate) fn users(device: &Path) -> Vec<String> {
    let number = std::fs::metadata(device).map(|node| node.rdev()).ok();
    let (mut users, mut namespaces, mut shown) = (Vec::new(), HashSet::new(), HashSet::new());
    for (id, process) in processes() {
        if users.len() >= MAX_LISTED_USERS {
            break;
        }
        let program = std::fs::read_to_string(process.join("comm")).unwrap_or_default();
        let who = format!("process {id} ({})", program.trim_end());
        // Processes share namespaces, and namespaces have copies of each other's mounts.
        if let Ok(namespace) = std::fs::read_link(process.join("ns/mnt"))
            && !namespaces.contains(&namespace)
        {
            let table = std::fs::read(process.join("mountinfo")).unwrap_or_default();
            // On newer kernels, kernel threads are in the initial namespace and see none of its mounts.
            namespaces.extend((!table.is_empty()).then_some(namespace));
            let points = points(cairn_mountinfo::parse(&table), device);
            let fresh = points.into_iter().filter(|point| shown.insert(point.clone()));
            users.extend(fresh.map(|point| format!("mounted at {} for {who}", point.display())));
        }
        if number.is_some_and(|number| has_open(&process, number)) {
            users.push(format!("open in {who}"));
        }
    }
    users.truncate(MAX_LISTED_USERS);
    users
}

/// The id and `/proc` directory of each process.
fn processes() -> impl Iterator<Item = (u32, PathBuf)> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())))
}

fn has_open(process: &Path, device: u64) -> bool {
    let files = std::fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
    files.map(|file| file.path()).any(|file| {
        // Only paths in /dev are examined: the filesystem of another file may hang.
        std::fs::read_link(&file).is_ok_and(|path| path.starts_with("/dev"))
            && std::fs::metadata(&file).is_ok_and(|node| node.file_type().is_block_device() && node.rdev() == device)
    })
}

/// Unmounts every filesystem on this device. Processes keep their open files, and get errors on them.
///
/// # Errors
/// When the kernel refuses.
pub(crate) fn unmount_all(device: &Path) -> Result<(), ExportError> {
    let points = mounted_from(device).map_err(ExportError::system("listing mounts"))?;
    points.iter().rev().try_for_each(|point| {
        tracing::warn!(device = %device.display(), mount = %point.display(), "unmounting a leftover filesystem");
        unmount(point, UnmountFlags::DETACH).map_err(ExportError::system("unmounting"))
    })
}

/// Mount points of filesystems on this device, innermost last.
fn mounted_from(device: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(points(cairn_mountinfo::read()?, device))
}

/// The mount points of those of `mounts` whose source is `device`.
fn points(mounts: Vec<Mount>, device: &Path) -> Vec<PathBuf> {
    mounts.into_iter().filter(|mount| mount.source == device).map(|mount| mount.point).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::loop_device::LoopDevice;

    #[test]
    fn who_has_a_device_open_is_named() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(1 << 20).unwrap();
        let device = LoopDevice::bind(file.as_file(), "test", false, 4096).unwrap();
        let opener = OpenOptions::new().read(true).custom_flags(libc::O_EXCL).open(device.path()).unwrap();
        let own = format!("open in process {} (", std::process::id());
        let users = users(&device.path());
        assert!(users.iter().any(|user| user.starts_with(&own)), "{users:?}");
        assert!(stays_claimed(&device.path(), Duration::ZERO).unwrap());

        let release = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(50));
            drop(opener);
        });
        assert!(!stays_claimed(&device.path(), Duration::from_secs(60)).unwrap(), "it was held for a moment only");
        release.join().unwrap();
        let name = file.path().file_name().unwrap().to_str().unwrap();
        assert!(device.clear(name, Duration::from_secs(5)).unwrap());
    }

    #[test]
    fn only_this_devices_mounts_are_found() {
        let table = "29 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
                     31 29 7:3 / /var/lib/a\\040b rw shared:5 - ext4 /dev/loop3 rw\n\
                     32 29 7:3 / /pods/x rw - ext4 /dev/loop3 rw\n\
                     33 29 7:33 / /other rw - ext4 /dev/loop33 rw\n";
        let found = points(cairn_mountinfo::parse(table.as_bytes()), Path::new("/dev/loop3"));
        assert_eq!(found, [PathBuf::from("/var/lib/a b"), PathBuf::from("/pods/x")]);
    }
}
