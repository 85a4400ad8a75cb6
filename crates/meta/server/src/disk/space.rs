//! Free space on the filesystem of a member's directory. It is read only for a health reply, so it costs nothing when idle.

use std::path::{Path, PathBuf};

use cairn_proto::meta::{Condition, ConditionKind};

const MIB: u64 = 1 << 20;
/// Below this, the next flush of a memtable may fail.
const FULL_BYTES: u64 = 16 * MIB;
/// The warning comes at a tenth of the filesystem, within these bounds.
const LOW_BYTES: (u64, u64) = (64 * MIB, 1024 * MIB);
/// A checkpoint creates a few dozen files.
const LOW_INODES: u64 = 256;

/// One member's directory.
#[derive(Clone)]
pub(crate) struct DiskSpace {
    member: u64,
    dir: PathBuf,
}

impl DiskSpace {
    pub(crate) fn new(member: u64, dir: &Path) -> Self {
        Self { member, dir: dir.to_owned() }
    }

    /// What is wrong with the free space, if anything.
    pub(crate) async fn condition(&self) -> Option<Condition> {
        let dir = self.dir.clone();
        let stats = tokio::task::spawn_blocking(move || rustix::fs::statvfs(dir)).await.ok()?.ok()?;
        // Root may use the reserved blocks, but other programs on the host fail without them.
        let (free, size) =
            (stats.f_bavail.saturating_mul(stats.f_frsize), stats.f_blocks.saturating_mul(stats.f_frsize));
        // Filesystems that allocate inodes on demand report none.
        let (kind, left) = judge(free, size, (stats.f_files > 0).then_some(stats.f_favail))?;
        let detail = cairn_proto::announced_text(&format!("{left} free on the filesystem of {}", self.dir.display()));
        Some(Condition { kind: kind.into(), subject: format!("member {}", self.member), detail })
    }
}

fn judge(free: u64, size: u64, free_inodes: Option<u64>) -> Option<(ConditionKind, String)> {
    let bytes = format!("{} MiB", free / MIB);
    match free_inodes {
        _ if size == 0 => None,
        _ if free < FULL_BYTES => Some((ConditionKind::MetaDiskFull, bytes)),
        Some(0) => Some((ConditionKind::MetaDiskFull, "no inodes".to_owned())),
        _ if free < (size / 10).clamp(LOW_BYTES.0, LOW_BYTES.1) => Some((ConditionKind::MetaDiskLow, bytes)),
        Some(inodes) if inodes < LOW_INODES => Some((ConditionKind::MetaDiskLow, format!("{inodes} inodes"))),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_and_inodes_both_count() {
        let kind =
            |free_mib: u64, size_mib: u64, inodes| judge(free_mib * MIB, size_mib * MIB, inodes).map(|found| found.0);
        assert_eq!(kind(4, 600, None), Some(ConditionKind::MetaDiskFull));
        assert_eq!(kind(63, 600, None), Some(ConditionKind::MetaDiskLow));
        assert_eq!(kind(64, 600, None), None);
        assert_eq!(kind(1000, 1 << 20, None), Some(ConditionKind::MetaDiskLow));
        assert_eq!(kind(2000, 1 << 20, Some(5000)), None, "a large filesystem is not low at a few percent");
        assert_eq!(kind(2000, 1 << 20, Some(10)), Some(ConditionKind::MetaDiskLow));
        assert_eq!(kind(2000, 1 << 20, Some(0)), Some(ConditionKind::MetaDiskFull));
        assert_eq!(kind(0, 0, None), None, "a filesystem that reports no size");
    }
}
