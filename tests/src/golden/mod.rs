//! Golden clusters: small clusters that an earlier build wrote, and that every later build must open.
//!
//! `tests/golden/vN/` holds those of cluster version N. Each is an archive, and a JSON file with its expected contents.
//! An archive has two folders: `cluster/` is the cluster's directory without logs, runtime state and the orchestrator's
//! keys, and `files/` holds a metadata backup and two diff files.

mod check;
mod site;
mod write;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::Value;

pub use check::Opened;
pub use write::write;

use crate::shell;

/// How a golden cluster was stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// By `cairn down`.
    Clean,
    /// By SIGKILL, with uncommitted entries in the OSDs' logs and in the Raft log.
    Killed,
}

impl Ending {
    fn name(self) -> &'static str {
        match self {
            Self::Clean => "clean",
            Self::Killed => "killed",
        }
    }

    fn archive(self, folder: &Path) -> PathBuf {
        folder.join(format!("{}.tar.gz", self.name()))
    }

    fn expected(self, folder: &Path) -> PathBuf {
        folder.join(format!("{}.json", self.name()))
    }
}

/// The folder of one cluster version.
#[must_use]
pub fn folder(version: u64) -> PathBuf {
    shell::root().join(format!("tests/golden/v{version}"))
}

/// The cluster versions that have a folder, in ascending order.
///
/// # Errors
/// When `tests/golden` cannot be read.
pub fn versions() -> Result<Vec<u64>> {
    let all = shell::root().join("tests/golden");
    let entries = std::fs::read_dir(&all).with_context(|| format!("cannot read {}", all.display()))?;
    let version = |entry: std::fs::DirEntry| entry.file_name().to_str()?.strip_prefix('v')?.parse().ok();
    let mut versions: Vec<u64> = entries.flatten().filter_map(version).collect();
    versions.sort_unstable();
    Ok(versions)
}

/// The version of a cluster that `binary` creates.
///
/// # Errors
/// When it cannot start a cluster.
pub fn version_of_new_cluster(binary: &Path) -> Result<u64> {
    let site = site::Site::new(binary, &format!("probe-{}", std::process::id()))?;
    site.run(&["up", "--storage-only", "--members", "1", "--osd-size", site::OSD_SIZE])?;
    let version = site.cluster_version()?;
    site.remove()?;
    Ok(version)
}

/// Compressible data in which every 4 KiB block names its writer and its position.
fn pattern(tag: &str, offset: u64, len: usize) -> Vec<u8> {
    let block = |at: u64| format!("{tag:>20.20} {at:010}\n").repeat(128).into_bytes();
    (offset..).step_by(4096).flat_map(block).take(len).collect()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
