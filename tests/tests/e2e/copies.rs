//! Raises and lowers the number of copies of a pool in use. Writes continue, no PG has fewer in-sync copies than it needs,
//! and impossible changes fail with an error message.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, Copying, UpOptions, capture, nbd, nbdcopy, noise, output, run, until};
use serde_json::json;

/// The minimum and maximum number of in-sync copies over all PGs.
fn in_sync(cluster: &Cluster) -> Result<(usize, usize)> {
    let groups = cluster.cairn_json(&["pg", "ls"])?;
    let copies = groups.as_array().into_iter().flatten().filter_map(|group| Some(group["in_sync"].as_array()?.len()));
    let copies: Vec<usize> = copies.collect();
    copies.iter().min().copied().zip(copies.iter().max().copied()).context("there are no groups")
}

/// The `size` and `min_size` of the only pool.
fn size(cluster: &Cluster) -> Result<(Option<u64>, Option<u64>)> {
    let pools = cluster.cairn_json(&["pool", "ls"])?;
    Ok((pools[0]["size"].as_u64(), pools[0]["min_size"].as_u64()))
}

/// Changes the pool, and checks its PGs until all data has moved.
fn change(cluster: &Cluster, size: &str, min_size: &str, needed: usize) -> Result<()> {
    let args = ["pool", "set", "default", "--size", size, "--min-size", min_size, "--wait", "--timeout", "120"];
    let mut change = cluster.cairn(&args);
    let mut change = change.stdout(Stdio::null()).stderr(Stdio::null()).spawn().context("cannot start the change")?;
    let ended = loop {
        if let Some(ended) = change.try_wait()? {
            break ended;
        }
        let (fewest, _) = in_sync(cluster)?;
        assert!(fewest >= needed, "a group has {fewest} copies in sync while there are to be {size}");
    };
    ensure!(ended.success(), "the change to {size} copies ended with {ended}");
    Ok(())
}

#[test]
fn a_pool_gets_more_copies_and_fewer_while_a_client_writes() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions { storage_only: true, osds: Some(4), ..UpOptions::default() })?;
    let folder = tempfile::tempdir()?;
    let (written, read) = (folder.path().join("written"), folder.path().join("read"));
    noise(&written, 32, 1)?;
    let from = written.to_string_lossy();
    run(&mut cluster.cairn(&["volume", "create", "v", "--size", "32Mi"]))?;
    let uri = nbd(&cluster, "v")?;
    nbdcopy(&from, &uri)?;
    run(&mut cluster.cairn(&["osd", "set", "nobalance"]))?;
    until("nothing to move", 60, || Ok((cluster.cairn_json(&["osd", "moves"])?["moves"] == json!([])).then_some(())))?;
    assert_eq!(size(&cluster)?, (Some(3), Some(2)));

    for (flag, value, why) in [
        ("--size", "5", "5 copies on different OSDs"),
        ("--size", "1", "min_size 2 is more than the 1 copies"),
        ("--min-size", "4", "min_size 4 is more than the 3 copies"),
        ("--device-class", "nvme", "with nvme disks"),
    ] {
        let refused = output(&mut cluster.cairn(&["pool", "set", "default", flag, value]))?;
        let words = String::from_utf8_lossy(&refused.stderr);
        assert!(refused.status.code() == Some(1) && words.contains(why), "{flag} {value}: {words}");
    }
    let more = ["pool", "set", "default", "--size", "4", "--min-size", "3", "--dry-run"];
    // OSDs report their usage periodically.
    let plan = until("bytes to copy", 30, || {
        let plan = cluster.cairn_json(&more)?;
        Ok((plan["bytes"].as_u64() > Some(0)).then_some(plan))
    })?;
    let moves = plan["moves"].as_array().context("no moves")?;
    assert!(!moves.is_empty() && moves.iter().all(|one| one["copies"] == 3 && one["wanted"] == 4), "{plan}");
    assert_eq!(size(&cluster)?, (Some(3), Some(2)), "nothing was changed");

    let copy = Copying::start(&from, &uri)?;
    change(&cluster, "4", "3", 2)?;
    copy.finish()?;
    assert_eq!((size(&cluster)?, in_sync(&cluster)?), ((Some(4), Some(3)), (4, 4)));

    let fewer = ["pool", "set", "default", "--size", "2", "--min-size", "2", "--dry-run"];
    let words = capture(&mut cluster.cairn(&fewer))?;
    assert!(words.contains("is to keep 2 copies of everything, and keeps 4 now"), "{words}");
    let copy = Copying::start(&from, &uri)?;
    change(&cluster, "2", "2", 2)?;
    copy.finish()?;
    assert_eq!((size(&cluster)?, in_sync(&cluster)?), ((Some(2), Some(2)), (2, 2)));

    nbdcopy(&uri, &read.to_string_lossy())?;
    assert_eq!(std::fs::read(&written)?, std::fs::read(&read)?, "what was written is what is read");
    let scrub = cluster.cairn_json(&["pool", "scrub", "default", "--deep", "--wait"])?;
    assert!(scrub["blocks"].as_u64() > Some(0) && scrub["bad_copies"] == 0 && scrub["damaged_blocks"] == 0, "{scrub}");
    cluster.reset()
}
