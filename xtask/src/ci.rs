//! `cargo xtask ci`: runs the pre-merge checks in order, and prints their times.

use std::time::Instant;

use anyhow::{Context, Result};
use cairn_tests::cargo;

use crate::background::Job;
use crate::machine::{self, Need};
use crate::{chart, suite, tidy, tools};

/// Everything a change must pass before it lands.
pub(crate) fn run() -> Result<()> {
    let start = Instant::now();
    machine::prepare(Need::Test)?;
    let mut times = Vec::new();
    stage(&mut times, "fmt", || cairn_tests::run(&mut cargo(&["fmt", "--all", "--check"])))?;
    stage(&mut times, "tidy", tidy::run)?;
    stage(&mut times, "deny", deny)?;
    stage(&mut times, "chart", || chart::run(&chart::Options::default()))?;
    let clippy = cargo(&["clippy", "--workspace", "--all-targets", "--locked", "--", "-D", "warnings"]);
    stage(&mut times, "test, clippy", || suite::run(&suite::Options::default(), vec![Job::new("clippy", clippy)]))?;
    println!("\nstage            s");
    for (name, seconds) in &times {
        println!("{name:<12} {seconds:>6}");
    }
    println!("{:<12} {:>6}", "total", start.elapsed().as_secs());
    Ok(())
}

/// Licences, sources and banned crates. Advisories need a database that is not in a package registry.
fn deny() -> Result<()> {
    cairn_tests::run(tools::DENY.command()?.args(["check", "--hide-inclusion-graph", "bans", "licenses", "sources"]))
}

fn stage(times: &mut Vec<(&'static str, u64)>, name: &'static str, action: impl FnOnce() -> Result<()>) -> Result<()> {
    println!("\n---- {name}");
    let start = Instant::now();
    action().with_context(|| format!("stage `{name}` failed"))?;
    times.push((name, start.elapsed().as_secs()));
    Ok(())
}
