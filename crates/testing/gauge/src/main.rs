//! The program behind `cargo xtask bench control`, `scale` and `micro`: the benchmarks that must link the product.
//! Under `cargo test` it runs small versions of the last two.

#![forbid(unsafe_code)]

mod claims;
mod control;
mod dashboard;
mod kv;
mod measurements;
mod metering;
mod micro;
mod scale;
mod synthetic;
mod watchers;

use anyhow::Result;
use clap::Parser;

fn main() -> Result<()> {
    let args = || std::env::args().skip(1);
    match args().next().as_deref() {
        Some("control") => control::run(&control::Options::parse_from(args())),
        Some("scale") => scale::run(&scale::Options::parse_from(args())),
        // How cargo-nextest lists tests. It asks a second time for the ignored ones.
        _ if args().any(|arg| arg == "terse") => {
            if args().all(|arg| arg != "--ignored") {
                println!("tiny_benchmarks: test");
            }
            Ok(())
        }
        _ if args().any(|arg| arg == "--bench" || arg == "--list") => {
            divan::main();
            Ok(())
        }
        _ => {
            divan::Divan::default().test_benches();
            let tiny = "scale --osds 60 --pgs 300 --volumes 200 --watchers 10 --runs 1";
            scale::run(&scale::Options::parse_from(tiny.split(' ')))
        }
    }
}
