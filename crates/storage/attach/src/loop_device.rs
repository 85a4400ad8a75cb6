//! Kernel loop devices: binding to a file with direct I/O, resizing, unbinding and listing.
//!
//! A device number does not identify an export: once a device is free, any process can take it. So each destructive operation
//! takes the name of the backing file, and does nothing if the device is bound to another file.
//!
//! `unsafe` is used for the driver's ioctls. All of it blocks, and binding and resizing wait for the backing filesystem: call
//! it from blocking threads only.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::device_node::{self, Class};
use crate::exporter::ExportError;
use crate::numbered;

const LOOP_CLR_FD: libc::Ioctl = 0x4c01;
const LOOP_SET_STATUS64: libc::Ioctl = 0x4c04;
const LOOP_GET_STATUS64: libc::Ioctl = 0x4c05;
const LOOP_SET_CAPACITY: libc::Ioctl = 0x4c07;
const LOOP_CONFIGURE: libc::Ioctl = 0x4c0a;
const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4c82;

const READ_ONLY: u32 = 1;
const AUTOCLEAR: u32 = 4;
const DIRECT_IO: u32 = 16;

/// `struct loop_info64` of `include/uapi/linux/loop.h`.
#[repr(C)]
#[derive(Clone, Copy)]
struct Info {
    device: u64,
    inode: u64,
    rdevice: u64,
    offset: u64,
    size_limit: u64,
    number: u32,
    encrypt_type: u32,
    encrypt_key_size: u32,
    flags: u32,
    file_name: [u8; 64],
    crypt_name: [u8; 64],
    encrypt_key: [u8; 32],
    init: [u64; 2],
}

/// `struct loop_config`.
#[repr(C)]
struct Configuration {
    fd: u32,
    block_size: u32,
    info: Info,
    reserved: [u64; 8],
}

impl Info {
    fn empty() -> Self {
        Self {
            device: 0,
            inode: 0,
            rdevice: 0,
            offset: 0,
            size_limit: 0,
            number: 0,
            encrypt_type: 0,
            encrypt_key_size: 0,
            flags: 0,
            file_name: [0; 64],
            crypt_name: [0; 64],
            encrypt_key: [0; 32],
            init: [0; 2],
        }
    }
}

/// One loop device, by number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoopDevice {
    /// The N of `/dev/loopN`.
    pub number: u32,
}

/// Checks that the driver is available.
///
/// # Errors
/// When its control device cannot be opened.
pub fn probe() -> io::Result<()> {
    open_control().map(drop)
}

impl LoopDevice {
    /// Binds a free device to a file. Blocks until the file's filesystem answers. The driver reports `sector_size` (bytes)
    /// as both the logical and the physical sector size.
    ///
    /// # Errors
    /// When there is no free device or the driver refuses.
    pub fn bind(file: impl AsFd, name: &str, read_only: bool, sector_size: u32) -> Result<Self, ExportError> {
        let control = open_control().map_err(ExportError::system("opening /dev/loop-control"))?;
        // Another process may take the free device before it is bound here.
        for _ in 0..64 {
            // SAFETY: this request takes no argument.
            let number = check(unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) })
                .map_err(ExportError::system("asking for a free loop device"))?;
            let device = Self { number: number as u32 };
            if device.take(&file, name, read_only, sector_size)? {
                return Ok(device);
            }
        }
        let busy = io::Error::from_raw_os_error(libc::EBUSY);
        Err(ExportError::system("finding a loop device that no other process takes")(busy))
    }

    /// Binds this device to a file. Returns `false` if it is not free.
    fn take(self, file: &impl AsFd, name: &str, read_only: bool, sector_size: u32) -> Result<bool, ExportError> {
        let mut configuration = Configuration {
            fd: file.as_fd().as_raw_fd() as u32,
            block_size: sector_size,
            info: Info::empty(),
            reserved: [0; 8],
        };
        configuration.info.flags = DIRECT_IO | if read_only { READ_ONLY } else { 0 };
        let shown = &name.as_bytes()[..name.len().min(63)];
        configuration.info.file_name[..shown.len()].copy_from_slice(shown);
        let opened = self.open(!read_only).map_err(ExportError::system("opening the loop device"))?;
        // SAFETY: `configuration` is a `struct loop_config` that lives across the call; the kernel only reads it.
        match check(unsafe { libc::ioctl(opened.as_raw_fd(), LOOP_CONFIGURE, &raw const configuration) }) {
            Ok(_) => Ok(true),
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => Ok(false),
            Err(error) => Err(ExportError::system("binding the loop device")(error)),
        }
    }

    /// The path of the device node.
    #[must_use]
    pub fn path(self) -> PathBuf {
        PathBuf::from(format!("/dev/loop{}", self.number))
    }

    /// The loop device with this node path.
    #[must_use]
    pub fn of_path(path: &Path) -> Option<Self> {
        let number = path.to_str()?.strip_prefix("/dev/loop")?.parse().ok()?;
        Some(Self { number })
    }

    /// The file it is bound to, as the kernel names it. Never waits for the file's filesystem.
    ///
    /// # Errors
    /// When the kernel cannot be asked.
    pub fn backing_file(self) -> io::Result<Option<String>> {
        numbered::attribute(&self.name(), "loop/backing_file")
    }

    /// Whether it is bound to a file whose path ends with these components.
    ///
    /// # Errors
    /// When the kernel cannot be asked.
    pub fn is_of(self, file: &str) -> io::Result<bool> {
        let path = self.backing_file()?;
        Ok(path.is_some_and(|path| Path::new(&path).ends_with(file)))
    }

    fn name(self) -> String {
        format!("loop{}", self.number)
    }

    /// Resizes the device to the current size of `file`, and returns that size. Blocks until the filesystem answers.
    ///
    /// # Errors
    /// When the driver refuses, or the device is not bound to that file any more.
    pub fn update_size(self, file: &str) -> Result<u64, ExportError> {
        let opened = self.open_of(file).and_then(|device| device.ok_or(io::ErrorKind::NotFound.into()));
        let device = opened.map_err(ExportError::system("opening the loop device"))?;
        // On kernels before 6.17, reading the status refreshes the file's attributes.
        self.info(&device).map_err(ExportError::system("reading the loop device's status"))?;
        // SAFETY: this request takes no argument.
        check(unsafe { libc::ioctl(device.as_raw_fd(), LOOP_SET_CAPACITY) })
            .map_err(ExportError::system("resizing the loop device"))?;
        self.size().map_err(ExportError::system("reading the loop device's size"))
    }

    /// The size in bytes.
    ///
    /// # Errors
    /// When the kernel does not know the device.
    pub fn size(self) -> io::Result<u64> {
        numbered::size(&self.name())
    }

    /// Unbinds the device from `file` at its last close, and waits for that up to `timeout`. Returns whether it is no longer
    /// bound to `file`. If it still is, the kernel unbinds it at the last close, unless `keep_bound` is called.
    ///
    /// # Errors
    /// When the driver refuses.
    pub fn clear(self, file: &str, timeout: Duration) -> Result<bool, ExportError> {
        drop(self.clear_at_close(file)?);
        numbered::ends_within(timeout, || self.is_of(file)).map_err(ExportError::system("waiting for its last user"))
    }

    /// Has the kernel unbind it at its last close, if it is bound to the file of this name. Returns it open.
    fn clear_at_close(self, file: &str) -> Result<Option<File>, ExportError> {
        let opened = self.open_of(file).map_err(ExportError::system("opening the loop device"))?;
        let Some(device) = opened else { return Ok(None) };
        // SAFETY: this request takes no argument.
        match check(unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CLR_FD) }) {
            Err(error) if error.raw_os_error() == Some(libc::ENXIO) => Ok(None),
            other => other.map(|_| Some(device)).map_err(ExportError::system("clearing the loop device")),
        }
    }

    /// Cancels a `clear` that found the device open. Returns whether it is still bound to `file`. If there is a `clear` to
    /// cancel, it blocks until the device's in-flight requests complete.
    ///
    /// # Errors
    /// When the driver refuses.
    pub fn keep_bound(self, file: &str) -> io::Result<bool> {
        if self.is_of(file)? && !self.unbinds_at_last_close()? {
            return Ok(true);
        }
        let Some(device) = self.open_of(file)? else { return Ok(false) };
        let mut info = self.info(&device)?;
        info.flags &= !AUTOCLEAR;
        // SAFETY: `info` is a `struct loop_info64` that lives across the call; the kernel only reads it.
        check(unsafe { libc::ioctl(device.as_raw_fd(), LOOP_SET_STATUS64, &raw const info) }).map(|_| true)
    }

    /// Whether a `clear` found the device open and has not been cancelled.
    ///
    /// # Errors
    /// When the kernel cannot be asked.
    pub fn unbinds_at_last_close(self) -> io::Result<bool> {
        Ok(numbered::attribute(&self.name(), "loop/autoclear")?.as_deref() == Some("1"))
    }

    fn info(self, device: &File) -> io::Result<Info> {
        let mut info = Info::empty();
        // SAFETY: `info` is a `struct loop_info64`, all of whose bit patterns are valid, for the kernel to fill.
        check(unsafe { libc::ioctl(device.as_raw_fd(), LOOP_GET_STATUS64, &raw mut info) })?;
        Ok(info)
    }

    /// Opens the device if it is bound to `file`. The check comes after the open, because an open device cannot be rebound.
    fn open_of(self, file: &str) -> io::Result<Option<File>> {
        match self.open(false) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            // It is just being unbound.
            Err(error) if error.raw_os_error() == Some(libc::ENXIO) => Ok(None),
            opened => {
                let device = opened?;
                Ok(self.is_of(file)?.then_some(device))
            }
        }
    }

    fn open(self, write: bool) -> io::Result<File> {
        open(&device_node::ensure(Class::Block, &self.name())?, write)
    }
}

/// Every device bound to a file whose name satisfies `wanted`, with that name.
///
/// # Errors
/// When the kernel's list cannot be read.
pub fn bound(wanted: impl Fn(&str) -> bool) -> io::Result<Vec<(LoopDevice, String)>> {
    let found = numbered::known("loop", |number| LoopDevice { number }.backing_file(), wanted)?;
    Ok(found.into_iter().map(|(number, file)| (LoopDevice { number }, file)).collect())
}

/// Clears the read-only loop devices stacked on `base`, which the CSI node creates for read-only block volumes. They would
/// keep a removed device open for ever.
///
/// They are unbound when the returned files are dropped. That closes `base`, which may write to it, so drop them only
/// once its requests fail instead of waiting.
///
/// # Errors
/// When the driver refuses.
pub(crate) fn clear_views(base: &Path) -> Result<Vec<File>, ExportError> {
    let step = "listing loop devices";
    let name = base.file_name().unwrap_or_default().to_string_lossy();
    let mut views = Vec::new();
    for (view, _) in bound(|file| Path::new(file) == base).map_err(ExportError::system(step))? {
        if numbered::attribute(&view.name(), "ro").map_err(ExportError::system(step))?.as_deref() == Some("1") {
            views.extend(view.clear_at_close(&name)?);
        }
    }
    Ok(views)
}

fn open_control() -> io::Result<File> {
    open(&device_node::ensure(Class::Misc, "loop-control")?, true)
}

fn open(path: &Path, write: bool) -> io::Result<File> {
    OpenOptions::new().read(true).write(write).open(path)
}

fn check(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_structures_have_the_kernels_sizes() {
        assert_eq!(size_of::<Info>(), 232);
        assert_eq!(size_of::<Configuration>(), 304);
    }

    /// A file of 1 MiB, and its name.
    fn file() -> (tempfile::NamedTempFile, String) {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(1 << 20).unwrap();
        let name = file.path().file_name().unwrap().to_str().unwrap().to_owned();
        (file, name)
    }

    #[test]
    fn a_device_is_bound_found_grown_and_cleared() {
        let (file, name) = file();
        let device = LoopDevice::bind(file.as_file(), "test", false, 4096).unwrap();
        assert_eq!(LoopDevice::of_path(&device.path()), Some(device));
        let path = file.path().to_str().unwrap().to_owned();
        assert_eq!(bound(|name| name == path).unwrap(), [(device, path.clone())]);
        assert_eq!(device.size().unwrap(), 1 << 20);
        file.as_file().set_len(3 << 20).unwrap();
        assert_eq!(device.update_size(&name).unwrap(), 3 << 20);

        let opener = device.open(false).unwrap();
        assert!(!device.clear(&name, Duration::from_millis(20)).unwrap(), "open elsewhere");
        assert!(device.unbinds_at_last_close().unwrap());
        assert!(device.keep_bound(&name).unwrap());
        drop(opener);
        assert!(device.is_of(&name).unwrap(), "the clear was taken back");
        assert!(!crate::mounts::is_claimed(&device.path()).unwrap());
        assert!(device.clear(&name, Duration::from_secs(5)).unwrap());
        assert!(bound(|name| name == path).unwrap().is_empty());
        assert!(!device.keep_bound(&name).unwrap());
    }

    #[test]
    fn only_read_only_views_are_cleared() {
        let (file, name) = file();
        let base = LoopDevice::bind(file.as_file(), "base", false, 512).unwrap();
        assert_eq!(numbered::attribute(&base.name(), "queue/logical_block_size").unwrap().unwrap(), "512");
        let stack = |read_only| LoopDevice::bind(base.open(true).unwrap(), "view", read_only, 512).unwrap();
        let (view, writable) = (stack(true), stack(false));
        assert_eq!(clear_views(&base.path()).unwrap().len(), 1);
        assert!(numbered::ends_within(Duration::from_secs(60), || view.is_of(&base.name())).unwrap());
        assert!(!writable.unbinds_at_last_close().unwrap() && writable.is_of(&base.name()).unwrap());
        assert!(writable.clear(&base.name(), Duration::from_secs(60)).unwrap());
        assert!(base.clear(&name, Duration::from_secs(60)).unwrap());
    }

    #[test]
    fn a_device_that_is_anothers_by_now_is_left_alone() {
        let ((ours, our_name), (theirs, their_name)) = (file(), file());
        let device = LoopDevice::bind(ours.as_file(), "ours", false, 4096).unwrap();
        assert!(device.clear(&our_name, Duration::from_secs(5)).unwrap());
        // Other tests ask for free devices too, and give them back.
        let taken =
            || device.take(theirs.as_file(), "theirs", false, 4096).map(|taken| !taken).map_err(io::Error::other);
        assert!(numbered::ends_within(Duration::from_secs(60), taken).unwrap());

        let opener = device.open(false).unwrap();
        assert!(device.clear(&our_name, Duration::ZERO).unwrap(), "ours is gone");
        assert!(!device.keep_bound(&our_name).unwrap());
        assert!(device.update_size(&our_name).is_err(), "theirs was taken for ours");
        assert!(!device.unbinds_at_last_close().unwrap(), "theirs was changed");
        drop(opener);
        assert!(device.clear(&our_name, Duration::ZERO).unwrap());
        assert!(device.is_of(&their_name).unwrap(), "theirs was cleared");
        assert!(device.clear(&their_name, Duration::from_secs(5)).unwrap());
    }
}
