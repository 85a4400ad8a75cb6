//! This build opens the golden clusters of every cluster version (`tests/golden/`), uses them and finalizes them.

use anyhow::{Context, Result};
use cairn_tests::binary;
use cairn_tests::golden::{self, Ending, Opened};

fn for_each_version(ending: Ending, test: impl Fn(&mut Opened, u64) -> Result<()>) -> Result<()> {
    let versions = golden::versions()?;
    assert_eq!(versions.first(), Some(&1), "the golden clusters of release 0.1.0 are missing");
    for version in versions {
        let mut cluster = Opened::unpack(&binary()?, &golden::folder(version), version, ending)?;
        test(&mut cluster, version).with_context(|| format!("golden cluster of version {version}, {ending:?}"))?;
        cluster.remove()?;
    }
    Ok(())
}

fn open(cluster: &Opened, version: u64) -> Result<()> {
    cluster.cairn("up")?;
    assert_eq!(cluster.cluster_version()?, version);
    cluster.check_listings()?;
    cluster.check_data()
}

fn use_and_finalize(cluster: &mut Opened, version: u64) -> Result<()> {
    open(cluster, version)?;
    cluster.scrub()?;
    cluster.check_claim("before-finalize")?;
    cluster.undelete()?;
    cluster.import_diffs()?;
    cluster.write("before finalize")?;
    assert_eq!(cluster.cluster_version()?, version, "only `cairn upgrade finalize` may raise the version");

    let newest = cluster.json("upgrade status")?["target_version"].as_u64().context("there is no target version")?;
    cluster.cairn("upgrade finalize")?;
    assert_eq!(cluster.cluster_version()?, newest);
    if newest > version {
        cluster.write("after finalize")?;
        cluster.cairn("down")?;
        cluster.cairn("up")?;
        assert_eq!(cluster.cluster_version()?, newest);
        cluster.check_claim("after-finalize")?;
    }
    cluster.check_data()?;
    cluster.scrub()
}

#[test]
fn a_cleanly_stopped_cluster_opens_and_is_finalized() -> Result<()> {
    for_each_version(Ending::Clean, use_and_finalize)
}

#[test]
fn a_killed_cluster_recovers_and_is_finalized() -> Result<()> {
    for_each_version(Ending::Killed, use_and_finalize)
}

#[test]
fn a_metadata_backup_is_restored_at_its_own_version() -> Result<()> {
    for_each_version(Ending::Clean, |cluster, version| {
        cluster.restore_backup()?;
        open(cluster, version)
    })
}

#[test]
fn every_cluster_version_has_golden_clusters() -> Result<()> {
    let newest = golden::version_of_new_cluster(&binary()?)?;
    let all: Vec<u64> = (1..=newest).collect();
    assert_eq!(
        golden::versions()?,
        all,
        "write those of the newest version with `cargo xtask golden`, and commit them"
    );
    Ok(())
}
