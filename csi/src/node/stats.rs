//! Usage and condition of a published volume. Nothing is mounted, checked or repaired here: the results are the current state
//! in the kernel and in `attach`.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use cairn_proto::attach::Exported;
use cairn_proto::csi;
use cairn_proto::csi::volume_usage::Unit;
use cairn_types::BLOCK_SIZE;
use cairn_types::VolumeId;

use super::mounts::{self, Mount};
use super::{NodeError, read_only_device};

/// Usage and condition of the volume that is mounted at `path`. May block. `not_grown` says why its filesystem is smaller
/// than the volume, if that is known.
pub(super) fn of(
    volume: VolumeId,
    path: &Path,
    exports: &[Exported],
    not_grown: Option<String>,
) -> Result<csi::NodeGetVolumeStatsResponse, NodeError> {
    let elsewhere = || NodeError::NotPublished { volume, path: path.to_owned() };
    let table = NodeError::system("reading the mount table", path);
    let mount = mounts::at(path).map_err(table)?.ok_or_else(elsewhere)?;
    let raw = is_device(path);
    if !raw && !mount.source.starts_with("/dev") {
        return Err(elsewhere());
    }
    let base = read_only_device::base_of(path);
    let device = if raw { base.as_deref().unwrap_or(path) } else { &mount.source };
    let shown = exports.iter().find(|exported| is_same(device, Path::new(&exported.device)));
    let fault = match shown {
        Some(exported) if exported.volume == volume.0 => {
            of_export(&exported.state).or_else(|| of_mount(&mount)).or_else(|| of_path(path)).or(not_grown)
        }
        // The mount is not this volume's.
        Some(_) => return Err(elsewhere()),
        None if !is_dead(device) => return Err(elsewhere()),
        None => Some("the device is gone, and all I/O fails; delete the pod to attach the volume again".into()),
    };
    let usage = if raw { of_device(device) } else { of_filesystem(path) };
    Ok(csi::NodeGetVolumeStatsResponse { usage, volume_condition: Some(condition(fault)) })
}

/// A condition always has a message.
fn condition(fault: Option<String>) -> csi::VolumeCondition {
    csi::VolumeCondition {
        abnormal: fault.is_some(),
        message: fault.unwrap_or_else(|| "the device serves I/O and is mounted as requested".to_owned()),
    }
}

/// The fault that a value of `Exported.state` indicates, if any.
fn of_export(state: &str) -> Option<String> {
    Some(match state {
        "serving" => return None,
        "fenced" => {
            "another node has taken the volume over, and all I/O fails here; delete the pod to attach the volume again"
                .to_owned()
        }
        "failed" => {
            "the device has stopped serving, and all I/O fails; delete the pod to attach the volume again".to_owned()
        }
        "reconnecting" => {
            "the attach daemon is reconnecting the device, and accesses wait; if this persists, see the log of `cairn attach`"
                .to_owned()
        }
        other => format!("the attach daemon reports the unknown device state `{other}`; run the same version of the \
            daemon and this driver"),
    })
}

fn of_mount(mount: &Mount) -> Option<String> {
    mount.forced_read_only.then(|| {
        format!(
            "the kernel found the {} filesystem damaged and takes no more writes; see the kernel log, then delete the \
             pod so that the filesystem is checked at its next mount",
            mount.filesystem
        )
    })
}

/// A filesystem that was shut down does not even show its root.
fn of_path(path: &Path) -> Option<String> {
    let error = std::fs::metadata(path).err()?;
    Some(format!(
        "the filesystem does not answer ({error}); see the kernel log, then delete the pod so that the filesystem is \
         checked at its next mount"
    ))
}

/// Whether `device`, or a filesystem on it, is mounted at `path`.
pub(super) fn shows(path: &Path, device: &Path) -> Result<bool, NodeError> {
    let mount = mounts::at(path).map_err(NodeError::system("reading the mount table", path))?;
    let base = read_only_device::base_of(path);
    Ok(mount.is_some_and(|mount| mount.source == device || is_same(base.as_deref().unwrap_or(path), device)))
}

fn is_device(path: &Path) -> bool {
    mounts::block_device_number(path).is_some()
}

fn is_same(one: &Path, other: &Path) -> bool {
    mounts::block_device_number(one).is_some_and(|found| mounts::block_device_number(other) == Some(found))
}

/// Whether a device exists and fails a direct read. Only for devices that are no longer exported, whose reads never wait for
/// the cluster.
fn is_dead(device: &Path) -> bool {
    let read = || -> io::Result<()> {
        let direct = rustix::fs::OFlags::DIRECT.bits() as i32;
        let file = OpenOptions::new().read(true).custom_flags(direct).open(device)?;
        // Direct reads need block-aligned lengths and buffers.
        let block = BLOCK_SIZE as usize;
        let mut buffer = vec![0; 2 * block];
        let start = buffer.as_ptr().align_offset(block);
        file.read_exact_at(&mut buffer[start..start + block], 0)
    };
    // A device that cannot be opened is not known to be dead.
    read().is_err_and(|error| !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied))
}

/// Only the total size: the usage of a raw device is unknown.
fn of_device(device: &Path) -> Vec<csi::VolumeUsage> {
    let size = File::open(device).and_then(|file| io::Seek::seek(&mut &file, io::SeekFrom::End(0)));
    size.map(|size| csi::VolumeUsage { total: signed(size), unit: Unit::Bytes.into(), ..Default::default() })
        .into_iter()
        .collect()
}

/// Usage as df(1) reports it. Empty if the filesystem does not answer.
fn of_filesystem(path: &Path) -> Vec<csi::VolumeUsage> {
    let Ok(counted) = rustix::fs::statvfs(path) else { return Vec::new() };
    let usage = |total: u64, free: u64, available: u64, of_one: u64, unit: Unit| csi::VolumeUsage {
        available: signed(available.saturating_mul(of_one)),
        total: signed(total.saturating_mul(of_one)),
        used: signed(total.saturating_sub(free).saturating_mul(of_one)),
        unit: unit.into(),
    };
    let bytes = usage(counted.f_blocks, counted.f_bfree, counted.f_bavail, counted.f_frsize, Unit::Bytes);
    // btrfs makes inodes as it needs them, and counts none.
    let inodes = || usage(counted.f_files, counted.f_ffree, counted.f_favail, 1, Unit::Inodes);
    std::iter::once(bytes).chain((counted.f_files > 0).then(inodes)).collect()
}

fn signed(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_serving_device_is_well() {
        assert_eq!(of_export("serving"), None);
        for (state, words) in [
            ("fenced", "another node"),
            ("failed", "stopped serving"),
            ("reconnecting", "accesses wait"),
            ("dreaming", "`dreaming`"),
        ] {
            let said = condition(of_export(state));
            assert!(said.abnormal && said.message.contains(words), "{}", said.message);
        }
        let well = condition(None);
        assert!(!well.abnormal && !well.message.is_empty());
    }

    #[test]
    fn what_is_no_volume_of_ours_is_not_found() {
        let refused = |path: &str| of(VolumeId(7), Path::new(path), &[], None).unwrap_err();
        for path in ["some/path", "/proc", "/dev/null", "/"] {
            let error = refused(path);
            assert_eq!(error.code(), tonic::Code::NotFound, "{path}: {error}");
            assert!(error.to_string().contains(path), "{error}");
        }
    }

    #[test]
    fn a_filesystem_is_counted_as_df_counts() {
        let [bytes, inodes] = of_filesystem(Path::new("/")).try_into().unwrap();
        assert_eq!((bytes.unit(), inodes.unit()), (Unit::Bytes, Unit::Inodes));
        assert!(bytes.total > 0 && bytes.used > 0 && bytes.used + bytes.available <= bytes.total, "{bytes:?}");
        assert!(of_filesystem(Path::new("/no/such/path")).is_empty());
    }
}
