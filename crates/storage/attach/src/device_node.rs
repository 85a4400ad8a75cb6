//! Creates device nodes where the kernel does not. In a node that is itself a container, such as kind's, `/dev` is a tmpfs
//! with only the devices that existed at its start. Blocks: called from blocking threads only.

use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use rustix::io::Errno;

/// The folder of a device in `/sys/class`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Class {
    Block,
    Misc,
    Ublk,
}

/// Returns `/dev/NAME`, after creating it if the kernel has the device and the node is missing or has another number.
pub(crate) fn ensure(class: Class, name: &str) -> io::Result<PathBuf> {
    ensure_in(Path::new("/dev"), class, name)
}

fn ensure_in(dev: &Path, class: Class, name: &str) -> io::Result<PathBuf> {
    let (folder, kind) = match class {
        Class::Block => ("block", FileType::BlockDevice),
        Class::Misc => ("misc", FileType::CharacterDevice),
        Class::Ublk => ("ublk-char", FileType::CharacterDevice),
    };
    let node = dev.join(name);
    // Without the device, opening the node reports the error, or loads the driver.
    let Ok(numbers) = std::fs::read_to_string(format!("/sys/class/{folder}/{name}/dev")) else { return Ok(node) };
    let parse = |(major, minor): (&str, &str)| Some(makedev(major.parse().ok()?, minor.parse().ok()?));
    let number = numbers.trim_end().split_once(':').and_then(parse).ok_or(io::ErrorKind::InvalidData)?;
    match rustix::fs::stat(&node) {
        // An administrator may have masked a control device on purpose.
        Ok(found) if found.st_rdev == number || matches!(class, Class::Misc) => return Ok(node),
        // The numbers of ublk devices change from one device of a name to the next.
        Ok(_) => std::fs::remove_file(&node)?,
        Err(Errno::NOENT) => {}
        Err(error) => return Err(error.into()),
    }
    match mknodat(CWD, &node, kind, Mode::RUSR | Mode::WUSR, number) {
        Ok(()) | Err(Errno::EXIST) => Ok(node),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::loop_device::LoopDevice;

    #[test]
    fn a_missing_or_outdated_node_is_created() {
        let (dev, file) = (tempfile::tempdir().unwrap(), tempfile::NamedTempFile::new().unwrap());
        let device = LoopDevice::bind(file.as_file(), "test", false, 4096).unwrap();
        // The kernel frees the device when this is closed.
        let _open = std::fs::File::open(device.path()).unwrap();
        device.clear(file.path().to_str().unwrap(), std::time::Duration::ZERO).unwrap();
        let describe =
            |node: &Path| rustix::fs::stat(node).map(|found| (FileType::from_raw_mode(found.st_mode), found.st_rdev));
        let name = format!("loop{}", device.number);
        let node = ensure_in(dev.path(), Class::Block, &name).unwrap();
        assert_eq!(describe(&node).unwrap(), describe(&device.path()).unwrap());

        std::fs::remove_file(&node).unwrap();
        mknodat(CWD, &node, FileType::BlockDevice, Mode::empty(), makedev(7, device.number + 1)).unwrap();
        assert_eq!(describe(&ensure_in(dev.path(), Class::Block, &name).unwrap()), describe(&device.path()));
        assert_eq!(describe(&ensure_in(dev.path(), Class::Misc, "fuse").unwrap()), describe(Path::new("/dev/fuse")));
        assert!(!ensure_in(dev.path(), Class::Block, "no-such-device").unwrap().exists());
    }
}
