//! `cargo xtask sim`: builds the simulation's own program, and passes on what it is asked.

use anyhow::Result;
use clap::Args;

use crate::binary;

#[derive(Args)]
pub(crate) struct Options {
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

/// Runs the simulation's own program.
pub(crate) fn run(options: &Options) -> Result<()> {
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
