//! Project automation: `cargo xtask --help` lists the tasks.
//!
//! This program prepares the machine, calls cargo, and runs the demo and other scenarios through the `cairn` binary and
//! `kubectl`, as a user would. It links none of the product's crates, so it builds in seconds.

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
mod minio;
mod mutants;
mod old_build;
mod package;
mod report;
mod sidecars;
mod sim;
mod suite;
mod tidy;
mod tools;
mod vault;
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
    /// Install missing packages, build, and run the demo on a cluster on this machine.
    Demo(demo::Options),
    /// Install what is missing, build the binary and print its path.
    Build {
        /// Build with the release profile.
        #[arg(long)]
        release: bool,
    },
    /// Install what is missing and run every kind of test in a short form; with --full, at full length.
    Test(suite::Options),
    /// Run the pre-merge checks: formatting, tidy, licences, the chart, then `test` and clippy in parallel.
    Ci,
    /// Check the repository's rules: allowed dependencies, file headers and banned words.
    Tidy,
    /// Run the deterministic simulation; a failure prints the command that replays it.
    Sim(sim::Options),
    /// Inject each known bug into the simulated code, and check that the simulation detects it.
    Mutants(mutants::Options),
    /// Run the fuzz targets of the decoders; a failure saves its input and prints the command that replays it.
    Fuzz(fuzz::Options),
    /// Inject host, process, network and disk faults while clients verify all data.
    Faults(faults::Options),
    /// Upgrade a running cluster from an old build (by default release 0.1.0), roll back, and finalize.
    Compat(compat::Options),
    /// Write the golden clusters of a build (by default this checkout's) into tests/golden.
    Golden(golden::Options),
    /// Test the Vault key provider against a real Vault server.
    Vault,
    /// Benchmark the data path, optionally against a real Ceph cluster.
    Bench(bench::Options),
    /// Run csi-sanity, the Kubernetes CSI project's test suite, against the driver.
    Conformance(conformance::Options),
    /// Run the stock CSI sidecars against the API server and the driver, in place of the built-in controllers.
    Sidecars(sidecars::Options),
    /// Install the chart on real Kubernetes, in namespaces of this machine, and run failure scenarios there.
    Kubernetes(kubernetes::Options),
    /// Build the container image for Kubernetes, and test it.
    Image(image::Options),
    /// Build the Debian package, and check it.
    Package(package::Options),
    /// Lint the Helm chart, and compare the plain manifests with its output.
    Chart(chart::Options),
    /// Test the nbd and ublk exporters in an emulated machine that runs Debian's kernel.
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
        Task::Vault => vault::run(),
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
