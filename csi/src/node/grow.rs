//! Growing a mounted filesystem, and the record of why a volume's filesystem was not grown when it was staged.

use std::collections::HashMap;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};

use cairn_types::BLOCK_SIZE;
use rustix::thread::CapabilitySet;

use super::ext::{self, Superblock};
use super::probe::{DeviceContent, probe};
use super::{NodeError, format, mounts, tool};
use crate::filesystem::Filesystem;

/// Why growth failed, by volume number. An entry lasts until the volume is grown or unstaged, or the plugin restarts.
#[derive(Clone, Default)]
pub(super) struct GrowthFailures(Arc<Mutex<HashMap<u64, String>>>);

impl GrowthFailures {
    pub(super) fn set(&self, volume: u64, failure: Option<NodeError>) {
        let mut failures = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match failure {
            Some(error) => {
                tracing::error!(volume, %error, "growing the filesystem failed; the filesystem keeps its old size");
                failures.insert(volume, error.to_string())
            }
            None => failures.remove(&volume),
        };
    }

    pub(super) fn get(&self, volume: u64) -> Option<NodeError> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(&volume).cloned().map(NodeError::NotGrown)
    }
}

/// The kernel grows a mounted ext filesystem only for a process with `CAP_SYS_RESOURCE`.
pub(super) fn can_grow_mounted_ext() -> bool {
    rustix::thread::capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_RESOURCE))
}

/// Grows the mounted filesystem of a device of `size` bytes. Blocks.
pub(super) fn mounted(device: &Path, size: u64) -> Result<(), NodeError> {
    let (kind, bytes) = match probe(device)? {
        DeviceContent::Filesystem { kind, bytes } => (kind, bytes.next_multiple_of(BLOCK_SIZE.into())),
        _ => return Err(format::foreign(device, "something other than the mounted filesystem")),
    };
    if bytes >= size {
        return Ok(());
    }
    let mut command = match kind {
        Filesystem::Ext4 => return mounted_ext(device, size),
        Filesystem::Xfs => Command::new("xfs_growfs"),
        Filesystem::Btrfs => {
            let mut command = Command::new("btrfs");
            command.args(["-q", "filesystem", "resize", "max"]);
            command
        }
    };
    // Where it is published read-only it cannot grow, where it is staged it can.
    let all = mounts::table().map_err(NodeError::system("reading the mount table", device))?;
    let writable = all.into_iter().find(|mount| mount.source == device && !mount.read_only);
    tracing::info!(device = %device.display(), filesystem_bytes = bytes, device_bytes = size, "growing the filesystem");
    Ok(tool::run(command.arg(writable.ok_or(NodeError::ReadOnlyGrowth)?.point)).map(drop)?)
}

fn mounted_ext(device: &Path, size: u64) -> Result<(), NodeError> {
    let superblock = Superblock::of(device)?;
    if let Some(blocks) = superblock.growth_target(size) {
        if !can_grow_mounted_ext() {
            return Err(NodeError::CannotGrow);
        }
        ext::resize(device, blocks)?;
    }
    match superblock.max_bytes() {
        limit if limit + u64::from(superblock.block_size()) < size => Err(NodeError::FormatLimit { limit, size }),
        _ => Ok(()),
    }
}
