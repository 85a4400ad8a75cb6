//! Read-only views of a writable device, for block volumes that are published with `readonly`. All of it blocks.
//!
//! A read-only bind mount of a device node does not stop writes to the device, and the device's own read-only flag would
//! stop the other pods too. A view is a read-only loop device on top of the volume's device, one per target path.

use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use rustix::io::Errno;

use super::{NodeError, mounts, tool};

/// The sysfs directory of a block device node.
fn sysfs(node: &Path) -> Option<PathBuf> {
    let number = mounts::block_device_number(node)?;
    Some(format!("/sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number)).into())
}

fn attribute(directory: &Path, name: &str) -> Option<String> {
    Some(std::fs::read_to_string(directory.join(name)).ok()?.trim_end().to_owned())
}

pub(super) fn is_read_only(node: &Path) -> bool {
    sysfs(node).and_then(|directory| attribute(&directory, "ro")).is_some_and(|flag| flag == "1")
}

/// The device below `node`, if `node` is a view.
pub(super) fn base_of(node: &Path) -> Option<PathBuf> {
    let backing = PathBuf::from(attribute(&sysfs(node)?, "loop/backing_file")?);
    // The path loses its `/dev` once the container that made the view is gone.
    let in_dev = matches!(backing.parent()?.to_str(), Some("/dev" | "/"));
    let base = Path::new("/dev").join(backing.file_name()?);
    (in_dev && is_read_only(node) && mounts::block_device_number(&base).is_some()).then_some(base)
}

/// The path in `/dev` of the view at `node`, if it is one.
pub(super) fn view_at(node: &Path) -> Option<PathBuf> {
    base_of(node)?;
    Some(Path::new("/dev").join(std::fs::read_link(sysfs(node)?).ok()?.file_name()?))
}

/// Makes a view of `device`.
pub(super) fn create(device: &Path) -> Result<PathBuf, NodeError> {
    let sector_size = std::fs::File::open(device).and_then(|file| Ok(rustix::fs::ioctl_blksszget(file)?));
    let sector_size = sector_size.map_err(NodeError::system("reading the sector size", device))?;
    create_missing_node()?;
    let mut losetup = Command::new("losetup");
    // Direct I/O keeps the base device's page cache out of the way.
    losetup.args(["--find", "--show", "--read-only", "--direct-io=on", "--sector-size", &sector_size.to_string()]);
    let output = tool::run(losetup.arg(device))?;
    let view = output.lines().find(|line| line.starts_with("/dev/")).ok_or(NodeError::NoLoopDevice)?;
    Ok(view.into())
}

/// Creates the node of the next free loop device where `/dev` is not a devtmpfs, as in kind: the kernel adds none there.
fn create_missing_node() -> Result<(), NodeError> {
    let output = tool::run(Command::new("losetup").arg("--find"))?;
    let name = output.split_whitespace().find_map(|word| word.strip_prefix("/dev/")).ok_or(NodeError::NoLoopDevice)?;
    let node = Path::new("/dev").join(name);
    if node.exists() {
        return Ok(());
    }
    let numbers = attribute(&Path::new("/sys/block").join(name), "dev").unwrap_or_default();
    let numbers = numbers.split_once(':').and_then(|(major, minor)| Some((major.parse().ok()?, minor.parse().ok()?)));
    let (major, minor) = numbers.ok_or(NodeError::NoLoopDevice)?;
    match mknodat(CWD, &node, FileType::BlockDevice, Mode::RUSR | Mode::WUSR, makedev(major, minor)) {
        Ok(()) | Err(Errno::EXIST) => Ok(()),
        Err(error) => Err(NodeError::system("creating the device node", &node)(error)),
    }
}

fn views_of(device: &Path) -> Vec<PathBuf> {
    let all = std::fs::read_dir("/sys/block").into_iter().flatten().flatten();
    let loops = all.map(|entry| entry.file_name()).filter(|name| name.as_encoded_bytes().starts_with(b"loop"));
    loops
        .map(|name| Path::new("/dev").join(name))
        .filter(|node| base_of(node).is_some_and(|base| base == device))
        .collect()
}

/// Gives the views of `device` its present size.
pub(super) fn resize_all(device: &Path) -> Result<(), NodeError> {
    for view in views_of(device) {
        tool::run(Command::new("losetup").arg("--set-capacity").arg(view))?;
    }
    Ok(())
}

/// Detaches a view unless it is published at a path. One that is still open goes when it is closed.
pub(super) fn remove(view: &Path) -> Result<(), NodeError> {
    let number = mounts::block_device_number(view);
    let points = mounts::device_points().map_err(NodeError::system("reading the mount table", view))?;
    if !points.iter().any(|point| mounts::block_device_number(point) == number) {
        tool::run(Command::new("losetup").arg("--detach").arg(view))?;
    }
    Ok(())
}

/// Detaches the views that a killed plugin left on `device`.
pub(super) fn remove_all(device: &Path) -> Result<(), NodeError> {
    views_of(device).iter().try_for_each(|view| remove(view))
}
