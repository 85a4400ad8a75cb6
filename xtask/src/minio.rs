//! Installs MinIO, the S3 server of the backup tests and their benchmark.

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::{Context, Result};
use cairn_tests::find_program;

use crate::{machine, tools};

const VERSION: &str = "2025.01.20.14.49.07";

/// From the PATH, or from conda-forge in the user's cache.
pub(crate) fn installed() -> Result<PathBuf> {
    let prefix = machine::cache()?.join(format!("cairn/minio-{VERSION}"));
    let cached = prefix.join("bin/minio");
    if let Some(found) = find_program("minio").or(cached.exists().then(|| cached.clone())) {
        return Ok(found);
    }
    let micromamba = find_program("micromamba").context("put the program `minio` into PATH, or install micromamba")?;
    tools::install_package(&micromamba, &prefix, "minio-server", VERSION)?;
    Ok(cached)
}

/// A PATH that has it. Debian has no S3 server, so a machine may be unable to install one.
pub(crate) fn path_if_installable() -> Option<OsString> {
    let with_folder = |program: PathBuf| {
        let path = std::env::var_os("PATH").unwrap_or_default();
        Ok(std::env::join_paths(std::env::split_paths(&path).chain(program.parent().map(PathBuf::from)))?)
    };
    let report = |error: &anyhow::Error| {
        let rule = "!".repeat(100);
        println!("\n{rule}\nBACKUPS ARE NOT TESTED WITH S3: MinIO cannot be installed.\n{error:#}\n{rule}\n");
    };
    installed().and_then(with_folder).inspect_err(report).ok()
}
