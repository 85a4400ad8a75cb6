//! Detects files, mounts, devices and processes that a removed cluster left behind.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail};

/// Checks that the directory is gone, that no mount or process refers to it, and that these attach daemons have no device.
pub(crate) fn check(dir: &Path, attach: &[PathBuf]) -> Result<()> {
    let shown = dir.to_string_lossy().into_owned();
    if dir.exists() {
        bail!("{shown} is still there");
    }
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    if let Some(line) = mounts.lines().find(|line| line.contains(&shown)) {
        bail!("a mount is left: {line}");
    }
    if let Some(left) = attach.iter().find_map(|attach| volume_device(attach)) {
        bail!("a block device is left: {left}");
    }
    if let Some(left) = processes_naming(&shown) {
        bail!("a process is left: {left}");
    }
    Ok(())
}

/// Finds a block device of one attach daemon, by its folder in `/sys/block`. The device's name starts with the FNV-1a hash of
/// the daemon's directory, which distinguishes it from those of other clusters on this machine.
pub(crate) fn volume_device(attach: &Path) -> Option<String> {
    let bytes = attach.as_os_str().as_encoded_bytes();
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    let prefix = format!("cairn-{:012x}-", bytes.iter().fold(0xcbf2_9ce4_8422_2325, step) >> 16);
    std::fs::read_dir("/sys/block").into_iter().flatten().flatten().find_map(|device| {
        let ours = ["loop/backing_file", "backend"].iter().any(|name| {
            let name = std::fs::read_to_string(device.path().join(name)).unwrap_or_default();
            name.rsplit('/').next().is_some_and(|name| name.starts_with(&prefix))
        });
        ours.then(|| device.path().display().to_string())
    })
}

/// A process other than ours whose command line names the directory.
fn processes_naming(dir: &str) -> Option<String> {
    let own = std::process::id().to_string();
    for entry in std::fs::read_dir("/proc").ok()?.flatten() {
        let pid = entry.file_name().to_string_lossy().into_owned();
        if pid == own || !pid.bytes().all(|byte| byte.is_ascii_digit()) {
            continue;
        }
        let line = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        if line.contains(dir) {
            return Some(format!("{pid}: {line}"));
        }
    }
    None
}
