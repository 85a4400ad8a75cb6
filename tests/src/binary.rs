//! Which `cairn` binary the harness runs.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context, Result};

use crate::shell;

static CHOSEN: OnceLock<PathBuf> = OnceLock::new();

/// Makes this the binary for the rest of the process. The first choice stands, and `CAIRN_BIN` wins over it.
pub fn choose_binary(binary: &Path) {
    CHOSEN.get_or_init(|| binary.to_owned());
}

/// What `CAIRN_BIN` names, or what [`choose_binary`] was given.
#[must_use]
pub fn chosen_binary() -> Option<PathBuf> {
    std::env::var_os("CAIRN_BIN").map(PathBuf::from).or_else(|| CHOSEN.get().cloned())
}

/// The chosen binary, or else the last dev build.
///
/// # Errors
/// When there is none.
pub fn binary() -> Result<PathBuf> {
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| shell::root().join("target"), PathBuf::from);
    chosen_binary()
        .or_else(|| Some(target.join("debug/cairn")).filter(|built| built.exists()))
        .context("there is no target/debug/cairn; run `cargo xtask build`, or set CAIRN_BIN")
}
