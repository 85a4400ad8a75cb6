//! The programs that the runs here are about: built, with one set of features for all dependencies, and found.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cairn_tests::cargo;

/// Builds the workspace with all its tests.
pub(crate) fn build_all() -> Result<()> {
    cairn_tests::run(&mut cargo(&["build", "--workspace", "--all-targets", "--locked"]))
}

/// What `CAIRN_BIN` names, or what cargo builds.
pub(crate) fn cairn() -> Result<PathBuf> {
    if std::env::var_os("CAIRN_BIN").is_none() {
        build("cairn", "")?;
    }
    cairn_tests::binary()
}

/// The simulation's program, which links no RocksDB; with `planted`, one that bugs can be planted in.
pub(crate) fn sim(planted: bool) -> Result<Command> {
    build("cairn-sim", if planted { "cairn-sim/planted" } else { "" })?;
    Ok(Command::new(std::env::current_exe().context("cannot find this program")?.with_file_name("cairn-sim")))
}

/// Cargo gives dependencies the features of the whole workspace and of its tests only where both are asked for: so one small
/// test is built too. Otherwise they would be compiled again for each program.
fn build(program: &str, features: &str) -> Result<()> {
    let args = ["build", "--workspace", "--locked", "--bin", program, "--test", "storage", "--features", features];
    let status = cargo(&args).status().context("cannot start cargo")?;
    ensure!(status.success(), "{program} could not be built");
    Ok(())
}
