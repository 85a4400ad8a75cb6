//! The binary that a host is restarted on: which file it is, and which cluster versions it supports.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use cairn_types::ClusterVersion;
use tokio::process::Command;

use super::UpgradeError;
use crate::process::{FileId, ProcessId};

/// How long the binary may take to print its version.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// A `cairn` executable.
#[derive(Clone, Debug)]
pub struct Binary {
    /// Absolute, without symbolic links.
    pub path: PathBuf,
    /// What `--version` prints.
    pub build: String,
    /// The newest cluster version that it supports.
    pub supported: ClusterVersion,
    file: FileId,
}

impl Binary {
    /// Runs the binary to ask for its versions.
    ///
    /// # Errors
    /// When it cannot be run, or is another program.
    pub async fn inspect(given: &Path) -> Result<Self, UpgradeError> {
        let unusable = |why: String| UpgradeError::Binary(given.to_owned(), why);
        let path = std::fs::canonicalize(given).map_err(|error| unusable(error.to_string()))?;
        let file = FileId::of(&path).map_err(|error| unusable(error.to_string()))?;
        let build = query(&path, &["--version"]).await.map_err(unusable)?;
        let build = build.filter(|build| build.starts_with("cairn "));
        let build = build.ok_or_else(|| unusable("`--version` does not print a version of cairn".to_owned()))?;
        let supported = match query(&path, &["upgrade", "supported-version"]).await.map_err(unusable)? {
            Some(text) => text.parse().map_err(|_| unusable(format!("its supported version is `{text}`")))?,
            // Release 0.1.0 does not have the command.
            None => ClusterVersion::FIRST.0,
        };
        Ok(Self { path, build, supported: ClusterVersion(supported), file })
    }

    /// Whether `process` runs this very file. A file that was replaced in place has the same path and another inode.
    #[must_use]
    pub fn is_run_by(&self, process: ProcessId) -> bool {
        process.executable() == Some(self.file)
    }

    pub(super) fn check_supports(&self, cluster: ClusterVersion) -> Result<(), UpgradeError> {
        if self.supported >= cluster {
            return Ok(());
        }
        Err(UpgradeError::TooOld { binary: self.path.clone(), supported: self.supported, cluster })
    }
}

/// The first line of its output; `None` when it exits with an error.
async fn query(path: &Path, args: &[&str]) -> Result<Option<String>, String> {
    let output = Command::new(path).args(args).stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(QUERY_TIMEOUT, output).await;
    let output = output.map_err(|_| format!("`{}` does not return", args.join(" ")))?;
    let output = output.map_err(|error| error.to_string())?;
    let line = || String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or_default().trim().to_owned();
    Ok(output.status.success().then(line))
}
