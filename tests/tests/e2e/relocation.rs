//! Moves a volume to another pool: while it is written, while its attach daemon is killed, and while it is detached. No data
//! is lost, and none is left in the old pool.

use std::path::Path;

use anyhow::{Result, ensure};
use cairn_tests::{Cluster, Copying, UpOptions, capture, nbd, nbdcopy, noise, output, run, until};

const MIB: usize = 1 << 20;

/// Checks that the whole volume is in this pool.
fn arrived(cluster: &Cluster, pool: &str) -> Result<Option<()>> {
    let info = cluster.cairn_json(&["volume", "info", "v"])?;
    Ok((info["pool"] == pool && info["moves_to"].is_null()).then_some(()))
}

#[test]
fn a_volume_goes_to_another_pool_while_it_is_written() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions { storage_only: true, ..UpOptions::default() })?;
    let folder = tempfile::tempdir()?;
    let file = |name: &str| folder.path().join(name).to_string_lossy().into_owned();
    let (first, second, read) = (file("first"), file("second"), file("read"));
    noise(Path::new(&first), 48, 1)?;
    noise(Path::new(&second), 32, 2)?;
    let expected = [std::fs::read(&second)?, std::fs::read(&first)?[32 * MIB..].to_vec(), vec![0; 16 * MIB]].concat();
    let same = |uri: &str| -> Result<()> {
        nbdcopy(uri, &read)?;
        ensure!(std::fs::read(&read)? == expected, "the volume is something else");
        Ok(std::fs::remove_file(&read)?)
    };
    let pool = ["pool", "create", "other", "--size", "2", "--min-size", "1", "--failure-domain", "osd", "--pg-count"];
    run(&mut cluster.cairn(&[&pool[..], &["8"]].concat()))?;
    run(&mut cluster.cairn(&["volume", "create", "v", "--size", "64Mi", "--pool", "default"]))?;
    let uri = nbd(&cluster, "v")?;
    nbdcopy(&first, &uri)?;
    let to = |pool: &'static str| ["volume", "move", "v", "--pool", pool];
    let dry = capture(&mut cluster.cairn(&[&to("other")[..], &["--dry-run"]].concat()))?;
    ensure!(dry.contains("would copy 48 MiB of volume v from pool default to pool other"), "{dry}");

    // Each block is written once, so an overwrite by the copy would be detected.
    let before = cluster.cairn_json(&["volume", "info", "v"])?;
    let writing = Copying::start(&second, &uri)?;
    run(&mut cluster.cairn(&[&to("other")[..], &["--wait"]].concat()))?;
    writing.finish()?;
    let after = cluster.cairn_json(&["volume", "info", "v"])?;
    ensure!(after["pool"] == "other" && after["moves_to"].is_null(), "{after}");
    ensure!(after["id"] == before["id"] && after["attachments"] == before["attachments"], "{before}, {after}");
    same(&uri)?;

    // The attach daemon is killed while it moves the volume back, and its successor continues.
    run(&mut cluster.cairn(&to("default")))?;
    cluster.kill("attach")?;
    until("the volume in its old pool", 60, || arrived(&cluster, "default"))?;
    same(&nbd(&cluster, "v")?)?;

    // A volume with snapshots cannot move. A detached volume is moved by the command itself.
    run(&mut cluster.cairn(&["snapshot", "create", "one", "--volume", "v"]))?;
    let refused = output(&mut cluster.cairn(&to("other")))?;
    let words = String::from_utf8_lossy(&refused.stderr);
    ensure!(refused.status.code() == Some(1) && words.contains("has 1 snapshot, which would stay behind"), "{words}");
    run(&mut cluster.cairn(&["snapshot", "rm", "one"]))?;
    run(&mut cluster.cairn(&["volume", "detach", "v"]))?;
    cluster.kill("osd-1")?;
    run(&mut cluster.cairn(&to("other")))?;
    ensure!(arrived(&cluster, "other")?.is_some(), "it is somewhere else");
    same(&nbd(&cluster, "v")?)?;

    // Deleting the volume frees its data in every pool that it has been in.
    run(&mut cluster.cairn(&["volume", "detach", "v"]))?;
    run(&mut cluster.cairn(&["volume", "rm", "v"]))?;
    until("no object left", 60, || {
        let found = cluster.cairn_json(&["gc", "--dry-run"])?;
        Ok((found["objects"] == 0).then_some(()))
    })?;
    cluster.reset()
}
