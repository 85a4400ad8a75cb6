//! Helpers shared by loop and nbd devices. Each device has a number, which is reused as soon as the device is free, and a
//! name that identifies it as Cairn's. The kernel sends no event when a device becomes free, so that is polled. All of it
//! blocks: call it from blocking threads only.

use std::io;
use std::time::{Duration, Instant};

/// The number and name of each device of a driver whose name satisfies `wanted`.
///
/// # Errors
/// When the kernel's list cannot be read.
pub(crate) fn known(
    driver: &str,
    text: impl Fn(u32) -> io::Result<Option<String>>,
    wanted: impl Fn(&str) -> bool,
) -> io::Result<Vec<(u32, String)>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/sys/block")? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(driver)).and_then(|number| number.parse().ok());
        let Some(number) = number else { continue };
        found.extend(text(number)?.filter(|text| wanted(text)).map(|text| (number, text)));
    }
    found.sort_unstable();
    Ok(found)
}

/// Reads a sysfs attribute of a device (`loop3`, `nbd0`). `None` if it is absent, as some are on a free device.
///
/// # Errors
/// Any other error. Running out of file descriptors must not make a device of ours look like a foreign one.
pub(crate) fn attribute(device: &str, name: &str) -> io::Result<Option<String>> {
    match std::fs::read_to_string(format!("/sys/block/{device}/{name}")) {
        Ok(text) => Ok(Some(text.trim_end().to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        // The device was freed during the read.
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The size in bytes of a device (`loop3`, `nbd0`).
///
/// # Errors
/// When the kernel does not know it.
pub(crate) fn size(name: &str) -> io::Result<u64> {
    let text = std::fs::read_to_string(format!("/sys/block/{name}/size"))?;
    let sectors: u64 = text.trim().parse().map_err(|_| io::Error::from(io::ErrorKind::InvalidData))?;
    Ok(sectors * 512)
}

/// Polls `lasts` until it returns `false` or `timeout` has passed. Returns whether it did return `false`.
///
/// # Errors
/// The first error of `lasts`.
pub(crate) fn ends_within(timeout: Duration, mut lasts: impl FnMut() -> io::Result<bool>) -> io::Result<bool> {
    let deadline = Instant::now() + timeout;
    while lasts()? {
        if Instant::now() > deadline {
            return Ok(false);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_not_there_is_nothing() {
        assert_eq!(attribute("no-such-device", "size").unwrap(), None);
        assert!(attribute("", "").is_err(), "a folder has no text");
    }

    #[test]
    fn what_lasts_is_looked_at_until_it_ends() {
        let mut left = 3;
        let mut lasts = || {
            left -= 1;
            Ok(left > 0)
        };
        assert!(ends_within(Duration::from_secs(60), &mut lasts).unwrap());
        assert_eq!(left, 0);
        assert!(!ends_within(Duration::ZERO, || Ok(true)).unwrap());
    }
}
