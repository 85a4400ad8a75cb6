//! Builds and finds the programs that the tasks run.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use cairn_tests::{capture, cargo};

/// A cargo profile.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Profile {
    /// Quick to compile; for tests.
    Dev,
    /// What is shipped and measured.
    Release,
}

impl Profile {
    /// From a `--release` flag.
    pub(crate) fn of(release: bool) -> Self {
        if release { Self::Release } else { Self::Dev }
    }
}

/// Builds `cairn` and makes it the binary that the harness runs. Nothing is built where `CAIRN_BIN` names a binary, or
/// where an earlier call has chosen one.
pub(crate) fn cairn(profile: Profile) -> Result<PathBuf> {
    if let Some(chosen) = cairn_tests::chosen_binary() {
        return Ok(chosen);
    }
    println!("Building cairn. A first build takes minutes, and cargo is silent while `cairn-meta` compiles RocksDB.");
    let binary = executable(&mut cairn_build(profile), "cairn")?;
    cairn_tests::choose_binary(&binary);
    Ok(binary)
}

/// Builds `cairn`, and returns the folder with the `librocksdb.a` that it links. None for a shared library.
pub(crate) fn rocksdb_dir(profile: Profile) -> Result<Option<PathBuf>> {
    let messages =
        capture(cairn_build(profile).arg("--message-format=json-render-diagnostics").stderr(Stdio::inherit()))?;
    let library = |line: &str| {
        let script = serde_json::from_str::<serde_json::Value>(line).ok()?;
        let paths = script["linked_paths"].as_array()?.iter().filter_map(|path| path.as_str());
        paths
            .map(|path| PathBuf::from(path.trim_start_matches("native=")))
            .find(|dir| dir.join("librocksdb.a").exists())
    };
    Ok(messages.lines().find_map(library))
}

fn cairn_build(profile: Profile) -> Command {
    match profile {
        Profile::Dev => dev_build(&["--bin=cairn"]),
        Profile::Release => release_build(&["--package=cairn"]),
    }
}

/// The benchmarks that link the product: what `CAIRN_GAUGE` names, or what cargo builds.
pub(crate) fn gauge(profile: Profile) -> Result<Command> {
    if let Some(named) = std::env::var_os("CAIRN_GAUGE") {
        return Ok(Command::new(named));
    }
    let mut build = match profile {
        Profile::Dev => dev_build(&["--bench=gauge"]),
        Profile::Release => release_build(&["--package=cairn", "--package=cairn-gauge", "--bench=gauge"]),
    };
    executable(&mut build, "gauge").map(Command::new)
}

/// The simulation; with `planted`, a build in which bugs can be injected.
pub(crate) fn sim(planted: bool) -> Result<Command> {
    let mut build = dev_build(&["--bin=cairn-sim"]);
    executable(build.args(planted.then_some("--features=cairn-sim/planted")), "cairn-sim").map(Command::new)
}

/// Runs `inner`, with its arguments and environment, through the wrapper program `outer`.
pub(crate) fn under(mut outer: Command, inner: &Command) -> Command {
    outer.arg(inner.get_program()).args(inner.get_args());
    for (name, value) in inner.get_envs() {
        match value {
            Some(value) => outer.env(name, value),
            None => outer.env_remove(name),
        };
    }
    if let Some(dir) = inner.get_current_dir() {
        outer.current_dir(dir);
    }
    outer
}

/// The abbreviated commit of the checkout, with `-dirty` if tracked files are changed. None without git.
pub(crate) fn commit() -> Option<String> {
    let mut git = Command::new("git");
    git.args(["describe", "--always", "--dirty", "--abbrev=12", "--exclude=*"]).current_dir(cairn_tests::root());
    capture(&mut git).ok().map(|commit| commit.trim().to_owned())
}

/// Cargo gives dependencies the features of the whole workspace and its tests only when both are asked for, so one
/// small test is built too. Otherwise the demo and the tests would each compile the dependencies.
fn dev_build(targets: &[&str]) -> Command {
    cargo(&[&["build", "--locked", "--workspace", "--test=protocol"], targets].concat())
}

fn release_build(targets: &[&str]) -> Command {
    let mut build = cargo(&[&["build", "--locked", "--release"], targets].concat());
    if std::env::var_os("CAIRN_COMMIT").is_none() {
        build.envs(commit().map(|commit| ("CAIRN_COMMIT", commit)));
    }
    build
}

/// Runs a build with cargo's progress on the terminal, and returns the program of this name.
fn executable(build: &mut Command, name: &str) -> Result<PathBuf> {
    let output = cairn_tests::output(build.arg("--message-format=json-render-diagnostics").stderr(Stdio::inherit()))?;
    ensure!(output.status.success(), "{name} could not be built; cargo's messages above say why");
    let program = |line: &str| {
        let built = serde_json::from_str::<serde_json::Value>(line).ok()?;
        built["executable"].as_str().filter(|_| built["target"]["name"] == name).map(PathBuf::from)
    };
    String::from_utf8_lossy(&output.stdout).lines().find_map(program).with_context(|| format!("cargo built no {name}"))
}
