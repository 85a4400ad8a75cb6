//! `cargo xtask golden`: writes the golden clusters of the cluster version that a build creates.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use cairn_tests::golden::{self, Ending, Opened};
use clap::Args;

use crate::binary::{self, Profile};
use crate::machine::{self, Need};
use crate::old_build::Source;

#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    source: Source,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    machine::prepare(Need::Test)?;
    machine::check_host()?;
    let binary = options.source.binary(Profile::Dev)?.map_or_else(|| binary::cairn(Profile::Dev), Ok)?;
    cairn_tests::interrupt::install()?;
    let version = golden::version_of_new_cluster(&binary)?;
    let folder = golden::folder(version);
    ensure!(
        !folder.exists(),
        "{} exists, and golden clusters are never replaced; a new format needs a new cluster version",
        folder.display()
    );
    let parent = folder.parent().expect("it is below tests");
    std::fs::create_dir_all(parent)?;
    // The folder gets its name only when it is complete and checked.
    let draft = tempfile::tempdir_in(parent).with_context(|| format!("cannot write into {}", parent.display()))?;
    let written = draft.path().join("new");
    std::fs::create_dir(&written)?;
    golden::write(&binary, version, &written)?;
    for ending in [Ending::Clean, Ending::Killed] {
        read_back(&binary, &written, version, ending).context("the build cannot read the cluster that it wrote")?;
    }
    std::fs::rename(written, &folder)?;
    println!("wrote {}; commit it", folder.display());
    Ok(())
}

fn read_back(binary: &Path, folder: &Path, version: u64, ending: Ending) -> Result<()> {
    let cluster = Opened::unpack(binary, folder, version, ending)?;
    cluster.cairn("up")?;
    cluster.check_listings()?;
    cluster.check_data()?;
    cluster.check_claim("restored")?;
    cluster.remove()
}
