//! Project automation: `cargo xtask --help` lists the tasks.
//!
//! This program decides nothing about the product. It prepares the machine (saying so), calls cargo, and tells the
//! demonstration's story by driving the `cairn` binary and `kubectl` the way a person would. It links none of the
//! product's crates, so that it builds in seconds.

#![forbid(unsafe_code)]

mod background;
mod bench;
mod binary;
mod chart;
mod ci;
mod compat;
mod conformance;
mod demo;
mod faults;
mod fuzz;
mod golden;
mod image;
mod kubernetes;
mod machine;
mod mutants;
mod old_build;
mod package;
mod report;
mod sidecars;
mod sim;
mod suite;
mod tidy;
mod tools;
mod vm;

use clap::{Parser, Subcommand};

use crate::binary::Profile;
use crate::machine::Need;

#[derive(Parser)]
#[command(name = "cargo xtask", about = "Automation of the Cairn project", max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Install what is missing, build, start a cluster on this machine and tell the whole story.
    Demo(demo::Options),
    /// Install what is missing, build the binary and print its path.
    Build {
        /// The build that is shipped and measured.
        #[arg(long)]
        release: bool,
    },
    /// Install what is missing and run every kind of test in a short form; with --full, at full length.
    Test(suite::Options),
    /// The gate: formatting, tidy, licences, the chart, then `test` with clippy beside it.
    Ci,
    /// Hold the tree against its own rules: allowed arrows, file headers, words that may not stand in code.
    Tidy,
    /// Run the deterministic simulation; a failure prints the command that replays it.
    Sim(sim::Options),
    /// Plant each known bug in the code under simulation, and find it.
    Mutants(mutants::Options),
    /// Run the fuzz targets of the decoders; a failure saves its input and prints the command that replays it.
    Fuzz(fuzz::Options),
    /// Let hosts, processes, links and disks fail under clients that check every byte.
    Faults(faults::Options),
    /// Upgrade a running cluster from an old build (by default release 0.1.0), roll back, and finalize.
    Compat(compat::Options),
    /// Write the golden clusters of a build (by default this checkout's) into tests/golden.
    Golden(golden::Options),
    /// Measure the data path, beside a real Ceph if asked.
    Bench(bench::Options),
    /// Hold the CSI driver against csi-sanity, the suite of the Kubernetes CSI project.
    Conformance(conformance::Options),
    /// Run the stock CSI sidecars against the API server and the driver, in place of the built-in controllers.
    Sidecars(sidecars::Options),
    /// Install the chart on real Kubernetes, in namespaces of this machine, and run failure scenarios there.
    Kubernetes(kubernetes::Options),
    /// Make the image that Kubernetes runs, and run it.
    Image(image::Options),
    /// Make the Debian package, and check it.
    Package(package::Options),
    /// Lint the Helm chart, and hold the plain manifests against what it renders.
    Chart(chart::Options),
    /// See volumes as devices of the kernel's nbd and ublk drivers, in an emulated machine under Debian's own kernel.
    Vm(vm::Options),
}

fn main() -> std::process::ExitCode {
    match run(Cli::parse().task) {
        Ok(()) => std::process::ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            std::process::ExitCode::FAILURE
        }
    }
}

fn run(task: Task) -> anyhow::Result<()> {
    match task {
        Task::Demo(options) => demo::run(&options),
        Task::Test(options) => suite::run(&options, Vec::new()),
        Task::Build { release } => build(Profile::of(release)),
        Task::Ci => ci::run(),
        Task::Tidy => tidy::run(),
        Task::Sim(options) => sim::run(&options),
        Task::Mutants(options) => mutants::run(&options),
        Task::Fuzz(options) => fuzz::run(&options),
        Task::Faults(options) => faults::run(&options),
        Task::Compat(options) => compat::run(&options),
        Task::Golden(options) => golden::run(&options),
        Task::Bench(options) => bench::run(&options),
        Task::Conformance(options) => conformance::run(&options),
        Task::Sidecars(options) => sidecars::run(&options),
        Task::Kubernetes(options) => kubernetes::run(&options),
        Task::Image(options) => image::run(&options),
        Task::Package(options) => package::run(&options),
        Task::Chart(options) => chart::run(&options),
        Task::Vm(options) => vm::run(&options),
    }
}

fn build(profile: Profile) -> anyhow::Result<()> {
    machine::prepare(Need::Build)?;
    println!("{}", binary::cairn(profile)?.display());
    Ok(())
}
