//! This build opens the golden clusters of every cluster version (`tests/golden/`), uses them and finalizes them.

use anyhow::{Context, Result};
use cairn_tests::binary;
use cairn_tests::golden::{self, Ending, Opened};

/// The version of release 0.1.0.
const FIRST: [u64; 1] = [1];

fn later() -> Result<Vec<u64>> {
    Ok(golden::versions()?.into_iter().filter(|version| !FIRST.contains(version)).collect())
}

fn for_each(versions: &[u64], ending: Ending, test: impl Fn(&mut Opened, u64) -> Result<()>) -> Result<()> {
    assert!(!versions.is_empty(), "golden clusters are missing");
    for &version in versions {
        let mut cluster = Opened::unpack(&binary()?, &golden::folder(version), version, ending)?;
        test(&mut cluster, version).with_context(|| format!("golden cluster of version {version}, {ending:?}"))?;
        cluster.remove()?;
    }
    Ok(())
}

fn open(cluster: &Opened, version: u64) -> Result<()> {
    cluster.cairn("up")?;
    assert_eq!(cluster.cluster_version()?, version);
    cluster.check_listings()
}

/// A scrub is paced and mostly waits, so the reads run beside it.
fn scrub_and_read(cluster: &Opened, new_claim: &str) -> Result<()> {
    std::thread::scope(|scope| {
        let scrub = scope.spawn(|| cluster.scrub());
        let read = cluster.check_data().and_then(|()| cluster.check_claim(new_claim));
        read.and(scrub.join().expect("a scrub does not panic"))
    })
}

fn use_and_finalize(cluster: &mut Opened, version: u64) -> Result<()> {
    open(cluster, version)?;
    scrub_and_read(cluster, "before-finalize")?;
    cluster.check_backups()?;
    cluster.undelete()?;
    cluster.import_diffs()?;
    cluster.write("before finalize")?;
    assert_eq!(cluster.cluster_version()?, version, "only `cairn upgrade finalize` may raise the version");

    let newest = cluster.json("upgrade status")?["target_version"].as_u64().context("there is no target version")?;
    cluster.cairn("upgrade finalize")?;
    assert_eq!(cluster.cluster_version()?, newest);
    if newest == version {
        return cluster.check_data();
    }
    cluster.write("after finalize")?;
    cluster.cairn("down")?;
    cluster.cairn("up")?;
    assert_eq!(cluster.cluster_version()?, newest);
    scrub_and_read(cluster, "after-finalize")
}

/// The metadata backup restores at the version that it was taken at.
fn restore(cluster: &mut Opened, version: u64) -> Result<()> {
    cluster.restore_backup()?;
    open(cluster, version)?;
    cluster.check_data()
}

#[test]
fn a_cleanly_stopped_cluster_of_the_first_release_opens_and_is_finalized() -> Result<()> {
    for_each(&FIRST, Ending::Clean, use_and_finalize)
}

#[test]
fn a_killed_cluster_of_the_first_release_recovers_and_is_finalized() -> Result<()> {
    for_each(&FIRST, Ending::Killed, use_and_finalize)
}

#[test]
fn a_metadata_backup_of_the_first_release_is_restored() -> Result<()> {
    for_each(&FIRST, Ending::Clean, restore)
}

#[test]
fn a_killed_cluster_of_the_newest_version_recovers() -> Result<()> {
    for_each(later()?.last_chunk::<1>().context("golden clusters are missing")?, Ending::Killed, use_and_finalize)
}

#[test]
fn killed_clusters_of_later_versions_recover_and_are_finalized() -> Result<()> {
    for_each(later()?.split_last().context("golden clusters are missing")?.1, Ending::Killed, use_and_finalize)
}

#[test]
fn cleanly_stopped_clusters_and_backups_of_later_versions_open() -> Result<()> {
    for_each(&later()?, Ending::Clean, use_and_finalize)?;
    for_each(&later()?, Ending::Clean, restore)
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
