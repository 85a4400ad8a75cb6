//! Runs the benchmarks that link the product. They are in `crates/testing/gauge`, and get their flags unchanged.

use anyhow::Result;
use clap::Args;

use crate::binary::{self, Profile};
use crate::machine::{self, Need, Package};

const RBD: Package = Package {
    name: "python3-rbd",
    shown_by: &["/var/lib/dpkg/info/python3-rbd.list"],
    purpose: "calls Ceph's library directly, so that measurements exclude command startup",
};

#[derive(Args)]
#[command(disable_help_flag = true)]
pub(super) struct Flags {
    /// Flags for the benchmark; `--help` lists them.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    flags: Vec<String>,
}

impl Flags {
    pub(super) fn control(&self) -> Result<()> {
        machine::prepare(Need::Test)?;
        machine::check_host()?;
        if self.flags.iter().any(|flag| flag.starts_with("--peer")) {
            machine::install(&super::testbed::CEPH.iter().chain([&RBD]).collect::<Vec<_>>())?;
        }
        let (cairn, mut gauge) = (binary::cairn(Profile::Release)?, binary::gauge(Profile::Release)?);
        cairn_tests::run(gauge.env("CAIRN_BIN", cairn).arg("control").args(&self.flags))
    }

    pub(super) fn scale(&self) -> Result<()> {
        cairn_tests::run(binary::gauge(Profile::Release)?.arg("scale").args(&self.flags))
    }

    pub(super) fn micro(&self) -> Result<()> {
        cairn_tests::run(binary::gauge(Profile::Release)?.env("DIVAN_MIN_TIME", "0.5").arg("--bench").args(&self.flags))
    }
}

/// The short form, for the test suite. The other two benchmarks have small runs under `cargo test`.
pub(super) fn short() -> Result<()> {
    cairn_tests::run(
        binary::gauge(Profile::Dev)?.env("CAIRN_BIN", cairn_tests::binary()?).args(["control", "--runs=1", "--ms=100"]),
    )
}
