//! `cargo xtask test`: which tests run, in which form, and which of them share the machine.
//!
//! cargo-nextest runs the test programs; `.config/nextest.toml` says which tests the short form leaves to `--full`.
//! Tests on real processes mostly wait, so the simulations run beside them at idle priority.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use cairn_tests::{capture, cargo};
use clap::Args;
use tempfile::TempDir;

use crate::background::{self, Job};
use crate::binary::{self, Profile};
use crate::machine::{self, Need};
use crate::{bench, compat, conformance, demo, kubernetes, minio, package, tools, vault};

/// Seeds of the simulation in the short and in the full form, and what the full form may take on an idle machine.
const SHORT_SEEDS: &str = "100";
const FULL_SEEDS: &str = "1000";
const FULL_SEEDS_TARGET: Duration = Duration::from_secs(5 * 60);

// Filtersets of cargo-nextest.
const SIMULATED: &str = "package(cairn-sim) | package(cairn-store)";
const END_TO_END: &str = "binary_id(cairn-tests::e2e)";
const NEED_S3: &str = "test(/^backup::s3::/)";
const API_SERVER: &str = "binary_id(cairn-apiserver::real)";

#[derive(Args, Default)]
pub(crate) struct Options {
    /// Run every test at full length.
    #[arg(long)]
    full: bool,
    /// Leave out the end-to-end tests, which start clusters and need root.
    #[arg(long)]
    no_e2e: bool,
    /// Run only the tests that have this text in their names, one at a time and with their output.
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["full", "no_e2e"])]
    only: Vec<String>,
    /// Start the tests' clusters from the release build.
    #[arg(long)]
    release: bool,
}

/// Runs the suite. `background` is further work for the processors' idle time.
pub(crate) fn run(options: &Options, mut background: Vec<Job>) -> Result<()> {
    machine::prepare(Need::Test)?;
    if !options.no_e2e {
        machine::check_host()?;
    }
    cairn_tests::run(&mut cargo(&["build", "--workspace", "--all-targets", "--locked"]))?;
    let tests = Tests::list(options)?;
    if !options.only.is_empty() {
        return cairn_tests::run(tests.command("all()")?.arg("--no-capture").args(&options.only));
    }
    background.extend(simulations(&tests, options.full)?);
    background::beside(&background, || real_processes(&tests, options))?;
    if options.no_e2e {
        println!("the end-to-end tests were left out (--no-e2e)");
        return Ok(());
    }
    bench::short()?;
    if options.full {
        vault::if_installable()?;
        // Only here: both need a build of release 0.1.0.
        return compat::run(&compat::Options::for_suite(options.release)).and(kubernetes::full());
    }
    println!("\nThe short form passed. `cargo xtask test --full` runs every test at full length.");
    Ok(())
}

/// Nothing here may call cargo, whose lock a background job can hold for minutes.
fn real_processes(tests: &Tests, options: &Options) -> Result<()> {
    let skipped = if options.no_e2e { format!("{SIMULATED} | {END_TO_END}") } else { SIMULATED.to_owned() };
    let on_etcd = cairn_tests::run(&mut tests.command(&format!("not ({skipped})"))?);
    let on_cairn = || {
        println!("\nThe API server's tests again, with the metadata service in place of etcd:");
        cairn_tests::run(tests.command(API_SERVER)?.env("STAND_META", &tests.cairn))
    };
    if options.no_e2e {
        return on_etcd.and(on_cairn());
    }
    // The short form has each kind of fault once. The run mostly waits, so it shares the machine.
    let mut faults = task(&["faults", "--minutes", if options.full { "3" } else { "0" }]);
    faults.env("CAIRN_BIN", &tests.cairn);
    let stages = background::beside(&[Job::new("faults", faults).at_normal_priority()], || {
        on_cairn()?;
        demo::run(&demo::Options::for_ci())?;
        package::short()?;
        conformance::run(&conformance::Options::for_suite(options.full))?;
        // The full form runs it later, with the other scenarios.
        if options.full { Ok(()) } else { kubernetes::smoke() }
    });
    on_etcd.and(stages)
}

/// This program with other arguments. Not by its path: building the workspace replaces its file.
fn task(args: &[&str]) -> Command {
    let mut command = Command::new(format!("/proc/{}/exe", std::process::id()));
    command.args(args);
    command
}

fn simulations(tests: &Tests, full: bool) -> Result<[Job; 3]> {
    let seeds = Job::new("simulation", task(&["sim", "--seeds", if full { FULL_SEEDS } else { SHORT_SEEDS }]));
    Ok([
        Job::new("store and simulation tests", tests.command(SIMULATED)?),
        if full { seeds.with_target(FULL_SEEDS_TARGET) } else { seeds },
        Job::new("injected bugs", task(&["mutants", "--pinned"])),
    ])
}

/// The built test programs, listed in files so that cargo-nextest can run them without cargo.
struct Tests {
    lists: TempDir,
    /// A profile of `.config/nextest.toml`.
    profile: &'static str,
    cairn: PathBuf,
    /// The PATH with an S3 server, if one can be installed.
    path: Option<OsString>,
}

impl Tests {
    fn list(options: &Options) -> Result<Self> {
        let profile = if options.full || !options.only.is_empty() { "default" } else { "short" };
        let (cairn, path) = (binary::cairn(Profile::of(options.release))?, minio::path_if_installable());
        let tests = Self { lists: tempfile::tempdir()?, profile, cairn, path };
        let metadata = capture(&mut cargo(&["metadata", "--format-version=1", "--locked", "--no-deps"]))?;
        std::fs::write(tests.lists.path().join("cargo.json"), metadata)?;
        let list = ["list", "--workspace", "--locked", "--list-type=binaries-only", "--message-format=json"];
        let binaries = capture(tools::NEXTEST.command()?.args(list))?;
        ensure!(binaries.contains("cairn-tests::e2e"), "cargo-nextest did not list the end-to-end tests");
        std::fs::write(tests.lists.path().join("binaries.json"), binaries)?;
        Ok(tests)
    }

    fn command(&self, filterset: &str) -> Result<Command> {
        let mut command = tools::NEXTEST.command()?;
        let filterset = format!("({filterset}) & not {}", if self.path.is_some() { "none()" } else { NEED_S3 });
        command.args(["run", "--profile", self.profile, "--filterset", &filterset]).env("CAIRN_BIN", &self.cairn);
        command.envs(self.path.iter().map(|path| ("PATH", path)));
        command.arg("--cargo-metadata").arg(self.lists.path().join("cargo.json"));
        command.arg("--binaries-metadata").arg(self.lists.path().join("binaries.json"));
        Ok(command)
    }
}
