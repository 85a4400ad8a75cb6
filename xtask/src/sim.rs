//! `cargo xtask sim`: builds the simulation program and runs it with the given flags.

use anyhow::Result;
use clap::Args;

use crate::binary;

#[derive(Args)]
pub(crate) struct Options {
    /// Number of seeds to run. Default: 100, or one with --seed.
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
