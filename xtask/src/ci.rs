//! The gate and the tests: which checks run, in which order, with their times.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;

use crate::machine::{self, Need};
use cairn_tests::cargo;

use crate::report::Report;
use crate::{bench, binary, chart, conformance, demo, faults, mutants, tidy};

/// The version of cargo-deny that the gate is written for.
const CARGO_DENY: &str = "0.20.2";

#[derive(Args, Default)]
pub(crate) struct TestOptions {
    /// Leave out the end-to-end tests, which start clusters and need root.
    #[arg(long)]
    no_e2e: bool,
}

#[derive(Args)]
pub(crate) struct SimOptions {
    /// How many seeds to run: 100 unless said otherwise, one with --seed.
    #[arg(long)]
    seeds: Option<u64>,
    /// Run this seed only, or start from it when --seeds is given too.
    #[arg(long)]
    seed: Option<u64>,
    /// Print the summary as JSON.
    #[arg(long)]
    json: bool,
}

/// Everything a change must pass before it lands.
pub(crate) fn run() -> Result<()> {
    let start = Instant::now();
    machine::prepare(Need::Test)?;
    let mut times = Vec::new();
    stage(&mut times, "fmt", || cairn_tests::run(&mut cargo(&["fmt", "--all", "--check"])))?;
    stage(&mut times, "tidy", tidy::run)?;
    stage(&mut times, "deny", deny)?;
    stage(&mut times, "chart", || chart::run(&chart::Options::default()))?;
    stage(&mut times, "clippy", || {
        cairn_tests::run(&mut cargo(&["clippy", "--workspace", "--all-targets", "--locked", "--", "-D", "warnings"]))
    })?;
    stage(&mut times, "test", || test(&TestOptions::default()))?;
    stage(&mut times, "conformance", || conformance::run(&conformance::Options::default()))?;
    println!("\nstage            s");
    for (name, seconds) in &times {
        println!("{name:<12} {seconds:>6}");
    }
    println!("{:<12} {:>6}", "total", start.elapsed().as_secs());
    Ok(())
}

/// `cargo xtask test`: unit and property tests, the simulation in its short form, then the stories on real processes.
pub(crate) fn test(options: &TestOptions) -> Result<()> {
    machine::prepare(Need::Test)?;
    binary::build_all()?;
    cairn_tests::run(&mut cargo(&["test", "--workspace", "--exclude", "cairn-tests", "--locked", "--no-fail-fast"]))?;
    apiserver_on_meta()?;
    short_sim()?;
    mutants::run(&mutants::Options::for_ci())?;
    if options.no_e2e {
        println!("the end-to-end tests were left out (--no-e2e)");
        return Ok(());
    }
    machine::check_host()?;
    end_to_end()?;
    demo::run(&demo::Options::for_ci())?;
    bench::short()?;
    faults::run(&faults::Options::for_ci())
}

/// Seeds of the simulation that every change must pass, and what they may take.
const SHORT_SIM_SEEDS: u64 = 1000;
const SHORT_SIM_BAR: Duration = Duration::from_secs(5 * 60);

/// The simulation in its short form, held against its bar.
fn short_sim() -> Result<()> {
    let mut program = binary::sim(false)?;
    let mut report = Report::default();
    let ran = report.step(&format!("{SHORT_SIM_SEEDS} seeds of the simulation"), Some(SHORT_SIM_BAR), || {
        cairn_tests::run(program.arg("--seeds").arg(SHORT_SIM_SEEDS.to_string()))?;
        Ok(((), String::new()))
    });
    report.print();
    ran
}

/// The stories on real processes, one at a time: each starts a cluster of its own on a machine that may have two cores.
fn end_to_end() -> Result<()> {
    let mut tests = built_tests("tests", None)?;
    tests.iter_mut().try_for_each(|test| cairn_tests::run(test.args(["--test-threads=1", "--nocapture"])))
}

/// The API server's tests once more, with the metadata service where they had etcd.
fn apiserver_on_meta() -> Result<()> {
    let cairn = cairn_tests::binary()?;
    let mut tests = built_tests("crates/apiserver", Some("real"))?;
    tests.iter_mut().try_for_each(|test| cairn_tests::run(test.env("STAND_META", &cairn)))
}

/// A package's test programs, or the one of a name: built with the workspace, to be run without cargo.
fn built_tests(package: &str, name: Option<&str>) -> Result<Vec<Command>> {
    let mut build = cargo(&["test", "--workspace", "--locked", "--no-run", "--quiet", "--message-format=json"]);
    let messages = cairn_tests::capture(&mut build)?;
    let folder = cairn_tests::root().join(package);
    let manifest = folder.join("Cargo.toml");
    let test = |line: &str| {
        let built = serde_json::from_str::<serde_json::Value>(line).ok()?;
        let ours = built["manifest_path"].as_str().map(Path::new) == Some(&manifest);
        let meant = built["profile"]["test"] == true && name.is_none_or(|name| built["target"]["name"] == name);
        let mut test = Command::new(built["executable"].as_str().filter(|_| ours && meant)?);
        test.current_dir(&folder);
        Some(test)
    };
    let tests = messages.lines().filter_map(test).collect::<Vec<_>>();
    ensure!(!tests.is_empty(), "cargo names no test of {}", manifest.display());
    Ok(tests)
}

/// Runs the simulation's own program.
pub(crate) fn sim(options: &SimOptions) -> Result<()> {
    let mut args = Vec::new();
    let seeds = options.seeds.map(|seeds| seeds.to_string());
    if let Some(seeds) = &seeds {
        args.extend(["--seeds", seeds]);
    }
    let seed = options.seed.map(|seed| seed.to_string());
    if let Some(seed) = &seed {
        args.extend(["--seed", seed]);
    }
    if options.json {
        args.push("--json");
    }
    cairn_tests::run(binary::sim(false)?.args(args))
}

/// Licences, sources and banned crates. Advisories only where their database can be reached.
fn deny() -> Result<()> {
    let has = Command::new("cargo-deny").arg("--version").output().is_ok_and(|output| output.status.success());
    if !has {
        println!("cargo-deny is missing; building it once with cargo install");
        // The dev profile: it runs for a second, so its own speed does not matter.
        cairn_tests::run(&mut cargo(&[
            "install",
            "--locked",
            "--quiet",
            "--debug",
            "--version",
            CARGO_DENY,
            "cargo-deny",
        ]))
        .context("cargo-deny could not be installed from the registry")?;
    }
    cairn_tests::run(&mut cargo(&["deny", "check", "--hide-inclusion-graph", "bans", "licenses", "sources"]))
}

fn stage(times: &mut Vec<(String, u64)>, name: &str, action: impl FnOnce() -> Result<()>) -> Result<()> {
    println!("\n---- {name}");
    let start = Instant::now();
    let result = action();
    times.push((name.to_owned(), start.elapsed().as_secs()));
    if let Err(error) = result {
        bail!("stage `{name}` failed: {error:#}");
    }
    Ok(())
}
