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
        build("cairn", &[])?;
    }
    cairn_tests::binary()
}

/// The same with the data path compiled as for a release. A whole release build would compile RocksDB again.
pub(crate) fn optimised_cairn() -> Result<PathBuf> {
    const DATA_PATH: [&str; 12] = [
        "attach",
        "bench",
        "buffer",
        "client",
        "client-core",
        "disk",
        "nbd",
        "osd",
        "osd-core",
        "rpc",
        "store",
        "wire",
    ];
    if std::env::var_os("CAIRN_BIN").is_none() {
        let settings = ["opt-level=3", "debug-assertions=false", "incremental=false"];
        let flags =
            DATA_PATH.map(|name| settings.map(|one| format!("--config=profile.dev.package.cairn-{name}.{one}")));
        build("cairn", &flags.iter().flatten().map(String::as_str).collect::<Vec<_>>())?;
    }
    cairn_tests::binary()
}

/// The simulation's program, which links no RocksDB; with `planted`, one that bugs can be planted in.
pub(crate) fn sim(planted: bool) -> Result<Command> {
    build("cairn-sim", if planted { &["--features=cairn-sim/planted"] } else { &[] })?;
    Ok(Command::new(std::env::current_exe().context("cannot find this program")?.with_file_name("cairn-sim")))
}

/// Cargo gives dependencies the features of the whole workspace and of its tests only where both are asked for: so one small
/// test is built too. Otherwise they would be compiled again for each program.
fn build(program: &str, more: &[&str]) -> Result<()> {
    let args = ["build", "--workspace", "--locked", "--bin", program, "--test", "storage"];
    let status = cargo(&args).args(more).status().context("cannot start cargo")?;
    ensure!(status.success(), "{program} could not be built");
    Ok(())
}
