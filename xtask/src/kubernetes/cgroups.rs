//! A cgroup in every hierarchy for one host, so that each kubelet manages a tree of its own.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

const ROOT: &str = "/sys/fs/cgroup";

/// Makes them, after listing them in the file `list`.
pub(super) fn create(name: &str, list: &Path) -> Result<()> {
    let read = |file| std::fs::read_to_string(file).with_context(|| format!("cannot read {file}"));
    let parents = parents(&read("/proc/self/mounts")?, &read("/proc/self/cgroup")?);
    std::fs::write(
        list,
        parents.iter().map(|parent| format!("{}\n", parent.join(name).display())).collect::<String>(),
    )?;
    for parent in parents {
        let group = parent.join(name);
        std::fs::create_dir_all(&group).with_context(|| format!("cannot make the cgroup {}", group.display()))?;
        // With cgroup v1, a new cpuset is empty and accepts no process.
        for file in ["cpuset.cpus", "cpuset.mems"] {
            if let Ok(value) = std::fs::read(parent.join(file)) {
                std::fs::write(group.join(file), value)?;
            }
        }
    }
    Ok(())
}

/// Our own cgroups, so that their limits still apply. With only cgroup v2 it is the root, because there a cgroup that has
/// processes cannot give controllers to its children.
fn parents(mounts: &str, own: &str) -> Vec<PathBuf> {
    let parent = |line: &str| {
        let [_, point, kind, options, ..] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
        if !point.starts_with(ROOT) || !kind.starts_with("cgroup") {
            return None;
        }
        if point == ROOT {
            return Some(PathBuf::from(ROOT));
        }
        own.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
            let mounted = |controller| options.split(',').any(|option| option == controller);
            let matches = if kind == "cgroup2" { controllers.is_empty() } else { controllers.split(',').all(mounted) };
            matches.then(|| Path::new(point).join(path))
        })
    };
    mounts.lines().filter_map(parent).collect()
}

/// Removes the listed cgroups with all below them, and then the list. Fails while one has a process.
pub(super) fn remove(list: &Path) -> Result<()> {
    let Ok(groups) = std::fs::read_to_string(list) else { return Ok(()) };
    for group in groups.lines() {
        remove_tree(Path::new(group)).with_context(|| format!("cannot remove the cgroup {group}"))?;
    }
    Ok(std::fs::remove_file(list)?)
}

fn remove_tree(group: &Path) -> std::io::Result<()> {
    let entries = match std::fs::read_dir(group) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove_tree(&entry.path())?;
        }
    }
    std::fs::remove_dir(group)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_stay_below_our_cgroups_where_the_kernel_allows_it() {
        let hybrid = "tmpfs /sys/fs/cgroup tmpfs rw 0 0\ncgroup /sys/fs/cgroup/cpu,cpuacct cgroup rw,cpu,cpuacct 0 0\n\
                      cgroup /sys/fs/cgroup/memory cgroup rw,memory 0 0\ncgroup2 /sys/fs/cgroup/unified cgroup2 rw 0 0\n";
        let own = "2:memory:/job\n1:cpu,cpuacct:/\n0::/session\n";
        let expected = ["cpu,cpuacct", "memory/job", "unified/session"].map(|path| Path::new(ROOT).join(path));
        assert_eq!(parents(hybrid, own), expected);
        assert_eq!(parents("cgroup2 /sys/fs/cgroup cgroup2 rw 0 0\n", "0::/session\n"), [PathBuf::from(ROOT)]);
    }
}
