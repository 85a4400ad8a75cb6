//! `cargo xtask test`: which tests there are, and which of them share the machine.
//!
//! Stories on real processes mostly wait, and the simulation only computes and has no clock. So the stories run two at a time,
//! and the simulation gets the processors whenever they do not want them. What measures comes last, and has the machine alone.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cairn_tests::cargo;
use clap::Args;

use crate::machine::{self, Need};
use crate::queue::{self, Job};
use crate::{bench, binary, demo, faults};

/// Seeds of the simulation that every change must pass, and what they may take on a machine of their own.
const SEEDS: &str = "1000";
const SEEDS_BAR: Duration = Duration::from_secs(5 * 60);

/// The packages whose tests only compute.
const SIMULATED: [&str; 2] = ["crates/testing/sim", "crates/storage/store"];
/// The package of the stories, each of which starts a cluster of its own, and how many of them run at a time.
const STORIES: &str = "tests";
const STORIES_AT_ONCE: usize = 2;

#[derive(Args, Default)]
pub(crate) struct Options {
    /// Leave out the end-to-end tests, which start clusters and need root.
    #[arg(long)]
    no_e2e: bool,
}

/// A test program that cargo has built.
struct Program {
    /// Its package's folder, from the root.
    package: String,
    name: String,
    file: PathBuf,
}

/// Unit and property tests, the simulation in its short form, the stories, and the short form of each long run.
pub(crate) fn run(options: &Options) -> Result<()> {
    machine::prepare(Need::Test)?;
    if !options.no_e2e {
        machine::check_host()?;
    }
    binary::build_all()?;
    cairn_tests::run(&mut cargo(&["test", "--workspace", "--locked", "--doc", "--quiet"]))?;

    let programs = programs()?;
    let (stories, others): (Vec<_>, Vec<_>) = programs.iter().partition(|program| program.package == STORIES);
    let (simulated, units): (Vec<_>, Vec<_>) = others.into_iter().partition(|one| SIMULATED.contains(&&*one.package));
    let stories = stories.into_iter().filter(|_| !options.no_e2e);
    let (measuring, stories): (Vec<_>, Vec<_>) = stories.partition(|program| program.name.ends_with("figures"));
    let simulation = simulated.into_iter().map(Program::job).chain(simulation()?).map(Job::yielding).collect();
    let units = units.into_iter().map(Program::job).chain([apiserver_on_meta(&programs)?]).collect();

    let failures = std::thread::scope(|scope| {
        let simulating = scope.spawn(|| queue::run(simulation, 1));
        let mut failures = queue::run(units, 1);
        failures.extend(queue::run(stories.into_iter().map(Program::story).collect(), STORIES_AT_ONCE));
        failures.extend(simulating.join().expect("running jobs does not panic"));
        failures
    });
    queue::verdict(&failures)?;
    if options.no_e2e {
        println!("the end-to-end tests were left out (--no-e2e)");
        return Ok(());
    }
    queue::verdict(&queue::run(measuring.into_iter().map(Program::story).collect(), 1))?;
    demo::run(&demo::Options::for_ci())?;
    bench::short()?;
    faults::run(&faults::Options::for_ci())
}

/// The seeds, then the planted bugs.
fn simulation() -> Result<[Job; 2]> {
    let xtask = binary::beside_us("xtask")?;
    let task = |name, args: &[&str]| {
        let mut command = Command::new(&xtask);
        command.args(args);
        Job { shown: |line| !line.trim_start().starts_with("Compiling"), ..Job::new(name, command) }
    };
    Ok([
        Job { bar: Some(SEEDS_BAR), ..task("the simulation", &["sim", "--seeds", SEEDS]) },
        task("planted bugs", &["mutants", "--pinned"]),
    ])
}

/// The API server's tests once more, with the metadata service where they had etcd.
fn apiserver_on_meta(programs: &[Program]) -> Result<Job> {
    let real =
        programs.iter().find(|program| program.package == "crates/orchestrator/apiserver" && program.name == "real");
    let mut job = real.context("cargo names no test of the API server called real")?.job();
    job.name += " on the metadata service";
    job.command.env("STAND_META", cairn_tests::binary()?);
    Ok(job)
}

/// Every test program of the workspace, to be run without cargo.
fn programs() -> Result<Vec<Program>> {
    let mut build = cargo(&["test", "--workspace", "--locked", "--no-run", "--quiet", "--message-format=json"]);
    let mut programs: Vec<_> = cairn_tests::capture(&mut build)?.lines().filter_map(Program::from_message).collect();
    programs.sort_by(|a, b| (&a.package, &a.name).cmp(&(&b.package, &b.name)));
    for package in SIMULATED.into_iter().chain([STORIES]) {
        ensure!(programs.iter().any(|program| program.package == package), "cargo names no test in {package}");
    }
    Ok(programs)
}

impl Program {
    fn from_message(line: &str) -> Option<Self> {
        let built = serde_json::from_str::<serde_json::Value>(line).ok()?;
        let file = built["executable"].as_str().filter(|_| built["profile"]["test"] == true)?.into();
        let folder = Path::new(built["manifest_path"].as_str()?).parent()?;
        let package = folder.strip_prefix(cairn_tests::root()).unwrap_or(folder).to_string_lossy().into_owned();
        Some(Self { package, name: built["target"]["name"].as_str()?.to_owned(), file })
    }

    /// As cargo would start it.
    fn job(&self) -> Job {
        let folder = cairn_tests::root().join(&self.package);
        let mut command = Command::new(&self.file);
        command.current_dir(&folder).env("CARGO_MANIFEST_DIR", folder);
        Job::new(format!("{}/{}", self.package, self.name), command)
    }

    /// One cluster after another, with what each is told.
    fn story(&self) -> Job {
        let mut job = self.job();
        job.command.args(["--test-threads=1", "--nocapture"]);
        job
    }
}
