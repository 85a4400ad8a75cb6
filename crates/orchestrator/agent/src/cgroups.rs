//! Removes the cgroup directories that pods leave behind (v1 and v2), and reads the memory left under a cgroup's limit.
//!
//! Only empty directories can be removed, so running processes are never affected.

use std::path::Path;

const ROOT: &str = "/sys/fs/cgroup";

/// Removes a cgroup and those beneath it. `name` is relative to each hierarchy's root.
pub(crate) fn remove(name: &str) {
    let name = name.trim_matches('/');
    if name.is_empty() {
        return;
    }
    remove_empty(&Path::new(ROOT).join(name));
    for hierarchy in std::fs::read_dir(ROOT).into_iter().flatten().flatten() {
        remove_empty(&hierarchy.path().join(name));
    }
}

/// Bytes between the working set of a cgroup and its limit; None where it has none.
pub(crate) fn memory_left(name: &str) -> Option<u64> {
    let name = name.trim_matches('/');
    let left = |dir: &Path, limit: &str, used: &str, idle: &str| {
        let text = |file: &str| std::fs::read_to_string(dir.join(name).join(file)).ok();
        let number = |file: &str| text(file)?.trim().parse::<u64>().ok();
        let idle = text("memory.stat")?.lines().find_map(|line| line.strip_prefix(idle)?.trim().parse().ok())?;
        Some(number(limit)?.saturating_sub(number(used)?.saturating_sub(idle)))
    };
    left(Path::new(ROOT), "memory.max", "memory.current", "inactive_file").or_else(|| {
        left(&Path::new(ROOT).join("memory"), "memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file")
    })
}

fn remove_empty(dir: &Path) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_empty(&entry.path());
        }
    }
    let _ = std::fs::remove_dir(dir);
}
