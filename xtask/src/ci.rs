//! The gate: which checks run, in which order, with their times.

use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, bail};
use cairn_tests::cargo;

use crate::machine::{self, Need};
use crate::{chart, conformance, suite, tidy};

/// The version of cargo-deny that the gate is written for.
const CARGO_DENY: &str = "0.20.2";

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
    stage(&mut times, "test", || suite::run(&suite::Options::default()))?;
    stage(&mut times, "conformance", || conformance::run(&conformance::Options::default()))?;
    println!("\nstage            s");
    for (name, seconds) in &times {
        println!("{name:<12} {seconds:>6}");
    }
    println!("{:<12} {:>6}", "total", start.elapsed().as_secs());
    Ok(())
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
