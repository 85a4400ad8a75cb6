//! `cargo xtask mutants`: injects each known bug into the simulated code, and checks that the simulation detects it.
//!
//! There is one build with the `planted` feature, and the bug is selected at run time. The simulation program does the
//! search; this task builds and runs it and prints its table. The store's bugs are injected into the store alone, and its own
//! crash enumeration must detect them.

use anyhow::{Context, Result};
use cairn_tests::cargo;
use clap::Args;

use crate::binary;

#[derive(Args)]
pub(crate) struct Options {
    /// Give up on a bug after this many seeds.
    #[arg(long, default_value_t = 10_000)]
    seeds: u64,
    /// Print the table as JSON.
    #[arg(long)]
    json: bool,
    /// Only replay the seed at which each bug was found: it must fail with the bug and pass without.
    #[arg(long)]
    pinned: bool,
    /// Search again for bugs that their pinned seed no longer detects, and rewrite the file of pinned seeds.
    #[arg(long, conflicts_with = "pinned")]
    repin: bool,
}

/// The file of pinned seeds, relative to the repository root.
const PINNED: &str = "crates/testing/sim/planted.txt";

/// Builds once and runs the table, or the pinned seeds.
pub(crate) fn run(options: &Options) -> Result<()> {
    let seeds = options.seeds.to_string();
    let (mut program, mut args) = (binary::sim(true)?, Vec::new());
    if options.repin {
        args.extend(["--repin", "--seeds", &seeds]);
        let table = cairn_tests::capture(program.args(args))?;
        return std::fs::write(cairn_tests::root().join(PINNED), table).context("cannot write the pinned seeds");
    }
    if options.pinned {
        args.push("--pinned");
    } else {
        args.extend(["--mutants", "--seeds", &seeds]);
    }
    if options.json {
        args.push("--json");
    }
    cairn_tests::run(program.args(args))?;
    engine(options.json)
}

/// Searches for each of the store's bugs until its first failure. The same attempts must pass without the bug. These bugs
/// need no pinned seeds, because all are found within seconds.
fn engine(json: bool) -> Result<()> {
    let mut args = vec!["test", "--quiet", "--package", "cairn-store", "--lib", "--features", "planted", "--"];
    args.extend(["tests::planted", "--nocapture"]);
    if json {
        // Standard output is reserved for the simulation's table.
        return cairn_tests::capture(&mut cargo(&args)).map(drop);
    }
    cairn_tests::run(&mut cargo(&args))
}
