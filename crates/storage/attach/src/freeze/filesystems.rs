//! Finds the mounted filesystems of a disk, its partitions and the devices stacked on them, in any mount namespace.
//!
//! ext2/3/4, xfs and btrfs list their superblocks in `/sys/fs`. Mounting such a device again returns the existing
//! superblock, so a detached mount reaches the filesystem wherever it is mounted. Other filesystems are found only
//! in this process's mount table.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen,
};

/// Devices of one disk that are examined.
const MAX_DEVICES: usize = 1024;
const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Driver {
    Ext4,
    Xfs,
    Btrfs,
}

/// The kernel's names of the devices of `disk` that have a mounted filesystem. Causes no I/O on them.
pub(crate) fn on_disk(disk: &str) -> io::Result<Vec<String>> {
    let (sys, mounts) = (Path::new("/sys"), cairn_mountinfo::read()?);
    let mut found = Vec::new();
    for device in stacked(sys, disk)? {
        if driver(sys, &device)?.is_some() || writable_mounts(&mounts, &device).next().is_some() {
            found.push(device);
        }
    }
    Ok(found)
}

/// Opens a directory of the device's filesystem. `None`: it is not mounted, or only for reading. May wait for I/O.
pub(super) fn open(device: &str) -> io::Result<Option<OwnedFd>> {
    let sys = Path::new("/sys");
    let failure = match driver(sys, device)?.map(|driver| mount_again(driver, device)) {
        Some(Ok(directory)) => return Ok(directory),
        Some(Err(_)) if driver(sys, device)?.is_none() => None,
        Some(Err(error)) => Some(error),
        None => None,
    };
    for point in writable_mounts(&cairn_mountinfo::read()?, device) {
        // Another filesystem may be mounted over it.
        if let Ok(directory) = rustix::fs::open(point, DIRECTORY, Mode::empty())
            && rustix::fs::fstat(&directory)?.st_dev == rustix::fs::stat(node(device))?.st_rdev
        {
            return Ok(Some(directory));
        }
    }
    failure.map_or(Ok(None), |error| Err(error.into()))
}

/// The names in a folder; none if it does not exist.
pub(super) fn entries(folder: &Path) -> io::Result<Vec<String>> {
    match std::fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
    }
}

fn node(device: &str) -> PathBuf {
    Path::new("/dev").join(device)
}

/// The disk, its partitions, and what is built on either, such as dm-crypt or LVM.
fn stacked(sys: &Path, disk: &str) -> io::Result<Vec<String>> {
    let (mut devices, mut next) = (vec![disk.to_owned()], 0);
    while let Some(device) = devices.get(next) {
        let folder = sys.join("class/block").join(device);
        let mut above = entries(&folder)?;
        above.retain(|name| name.starts_with(device) && folder.join(name).join("partition").exists());
        above.extend(entries(&folder.join("holders"))?);
        above.retain(|name| !devices.contains(name));
        above.sort_unstable();
        devices.extend(above);
        if devices.len() > MAX_DEVICES {
            return Err(io::Error::other(format!("{disk} has more than {MAX_DEVICES} partitions and stacked devices")));
        }
        next += 1;
    }
    Ok(devices)
}

fn driver(sys: &Path, device: &str) -> io::Result<Option<Driver>> {
    // Every driver has entries of its own there, but none is named like a block device.
    for (folder, driver) in [("fs/ext4", Driver::Ext4), ("fs/xfs", Driver::Xfs)] {
        if sys.join(folder).join(device).try_exists()? {
            return Ok(Some(driver));
        }
    }
    let btrfs = sys.join("fs/btrfs");
    let is_member = |filesystem: &String| btrfs.join(filesystem).join("devices").join(device).exists();
    Ok(entries(&btrfs)?.iter().any(is_member).then_some(Driver::Btrfs))
}

fn writable_mounts<'a>(mounts: &'a [cairn_mountinfo::Mount], device: &str) -> impl Iterator<Item = &'a Path> {
    let node = node(device);
    // Only sources in /dev are resolved: another path may be on a filesystem that does not answer.
    let is_device = move |source: &Path| source.starts_with("/dev") && source.canonicalize().is_ok_and(|to| to == node);
    mounts.iter().filter(move |mount| !mount.read_only && is_device(&mount.source)).map(|mount| &*mount.point)
}

/// The filesystem may be unmounted at any moment, and must not be mounted by this call then. So each attempt has an option
/// that the kernel ignores for an existing superblock, and that makes a new one fail (ext4, xfs) or write nothing (btrfs).
fn mount_again(driver: Driver, device: &str) -> Result<Option<OwnedFd>, Errno> {
    let (types, option): (&[&str], _) = match driver {
        Driver::Ext4 => (&["ext4", "ext3", "ext2"], ("sb", "4294967295")),
        Driver::Xfs => (&["xfs"], ("logbufs", "1")),
        // A writable mount would make a read-only btrfs writable. Flushing and freezing work through a read-only one.
        Driver::Btrfs => return mount("btrfs", device, ("rescue", "nologreplay"), true).map(Some),
    };
    // EBUSY: the superblock is of another type, or differs in being read-only. ENODEV: the kernel lacks the type.
    for name in types {
        for read_only in [false, true] {
            match mount(name, device, option, read_only) {
                Err(Errno::BUSY | Errno::NODEV) => {}
                mounted => return mounted.map(|directory| (!read_only).then_some(directory)),
            }
        }
    }
    Err(Errno::BUSY)
}

fn mount(name: &str, device: &str, (key, value): (&str, &str), read_only: bool) -> Result<OwnedFd, Errno> {
    let context = fsopen(name, FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "source", node(device))?;
    fsconfig_set_string(&context, key, value)?;
    if read_only {
        fsconfig_set_flag(&context, "ro")?;
    }
    fsconfig_create(&context)?;
    let mount = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::MOUNT_ATTR_RDONLY)?;
    rustix::fs::openat(mount, ".", DIRECTORY, Mode::empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_and_stacked_devices_are_found_with_their_drivers() {
        let sys = tempfile::tempdir().unwrap();
        let folders = [
            "class/block/loop3/queue",
            "class/block/loop3/loop3p1/partition",
            "class/block/loop3/loop3p2/partition",
            "class/block/loop3p1/holders/dm-0",
            "class/block/loop3p2/holders/dm-0",
            "class/block/dm-0/holders/dm-1",
            "class/block/loop33/holders/dm-2",
            "fs/ext4/loop33",
            "fs/xfs/dm-1",
            "fs/btrfs/1234/devices/loop3p1",
        ];
        folders.iter().for_each(|folder| std::fs::create_dir_all(sys.path().join(folder)).unwrap());
        let devices = stacked(sys.path(), "loop3").unwrap();
        assert_eq!(devices, ["loop3", "loop3p1", "loop3p2", "dm-0", "dm-1"]);
        let drivers: Vec<_> = devices.iter().map(|device| driver(sys.path(), device).unwrap()).collect();
        assert_eq!(drivers, [None, Some(Driver::Btrfs), None, None, Some(Driver::Xfs)]);
    }

    #[test]
    fn only_a_mounted_and_writable_filesystem_is_opened() {
        for (driver, name, size) in [(Driver::Ext4, "ext4", 16), (Driver::Ext4, "ext3", 16), (Driver::Xfs, "xfs", 300)]
        {
            let file = tempfile::NamedTempFile::new().unwrap();
            file.as_file().set_len(size << 20).unwrap();
            let device = crate::loop_device::LoopDevice::bind(file.as_file(), "test", false, 4096).unwrap();
            let (path, disk) = (device.path(), format!("loop{}", device.number));
            // The kernel frees the device when this is closed.
            let _open = std::fs::File::open(&path).unwrap();
            device.clear(file.path().file_name().unwrap().to_str().unwrap(), std::time::Duration::ZERO).unwrap();
            let mkfs = std::process::Command::new(format!("mkfs.{name}")).arg("-q").arg(&path).status();
            assert!(mkfs.unwrap().success());
            assert!(on_disk(&disk).unwrap().is_empty());
            assert!(mount_again(driver, &disk).is_err(), "{name} was mounted for real");
            for read_only in [true, false] {
                // It is in no mount table, like a mount in another namespace.
                let _mounted =
                    mount(name, &disk, (if name == "xfs" { "logbufs" } else { "commit" }, "8"), read_only).unwrap();
                assert_eq!(on_disk(&disk).unwrap(), [disk.as_str()]);
                assert_eq!(open(&disk).unwrap().is_none(), read_only, "{name}");
            }
        }
    }
}
