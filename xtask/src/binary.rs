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

/// The same with what is measured compiled as for a release. A whole release build would compile RocksDB again.
pub(crate) fn optimised_cairn() -> Result<PathBuf> {
    if std::env::var_os("CAIRN_BIN").is_none() {
        build("cairn", &optimising().iter().map(String::as_str).collect::<Vec<_>>())?;
    }
    cairn_tests::binary()
}

fn optimising() -> Vec<String> {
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
    const CONTROL: [&str; 6] = ["gauge", "meta", "meta-client", "meta-core", "meta-raft", "placement"];
    let settings = ["opt-level=3", "debug-assertions=false", "incremental=false"];
    let flags = |name| settings.map(|one| format!("--config=profile.dev.package.cairn-{name}.{one}"));
    // The futures of the others are compiled where they are polled, which for many is the program itself.
    let program = "--config=profile.dev.package.cairn.opt-level=2".to_owned();
    DATA_PATH.into_iter().chain(CONTROL).flat_map(flags).chain([program]).collect()
}

/// The benches that link the product: what `CAIRN_GAUGE` names, or what cargo builds.
pub(crate) fn gauge(optimised: bool) -> Result<Command> {
    if let Some(named) = std::env::var_os("CAIRN_GAUGE") {
        return Ok(Command::new(named));
    }
    let mut build =
        cargo(&["build", "--workspace", "--locked", "--bench=gauge", "--message-format=json-render-diagnostics"]);
    build.args(if optimised { optimising() } else { Vec::new() }).stderr(std::process::Stdio::inherit());
    let program = |line: &str| {
        let built = serde_json::from_str::<serde_json::Value>(line).ok()?;
        built["executable"].as_str().filter(|_| built["target"]["name"] == "gauge").map(Command::new)
    };
    cairn_tests::capture(&mut build)?.lines().find_map(program).context("cargo names no bench called gauge")
}

/// The simulation's program, which links no RocksDB; with `planted`, one that bugs can be planted in.
pub(crate) fn sim(planted: bool) -> Result<Command> {
    build("cairn-sim", if planted { &["--features=cairn-sim/planted"] } else { &[] })?;
    beside_us("cairn-sim").map(Command::new)
}

/// A program of the workspace, where cargo has put this one.
pub(crate) fn beside_us(name: &str) -> Result<PathBuf> {
    Ok(std::env::current_exe().context("cannot find this program")?.with_file_name(name))
}

/// `inner` with its arguments and environment, as `outer` runs the program that follows its own arguments.
pub(crate) fn under(mut outer: Command, inner: &Command) -> Command {
    outer.arg(inner.get_program()).args(inner.get_args());
    outer.envs(inner.get_envs().filter_map(|(name, value)| Some((name, value?))));
    outer
}

/// Cargo gives dependencies the features of the whole workspace and of its tests only where both are asked for: so one small
/// test is built too. Otherwise they would be compiled again for each program.
fn build(program: &str, more: &[&str]) -> Result<()> {
    let args = ["build", "--workspace", "--locked", "--bin", program, "--test", "storage"];
    let status = cargo(&args).args(more).status().context("cannot start cargo")?;
    ensure!(status.success(), "{program} could not be built");
    Ok(())
}
