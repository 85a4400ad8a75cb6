//! Moves data with the administrator's commands while a client writes. No data is lost, no PG loses a copy, and unsafe
//! commands fail with an error message.

use std::process::Stdio;

use anyhow::{Context, Result};
use cairn_tests::{Cluster, Copying, UpOptions, beside_a_client, capture, nbd, nbdcopy, noise, output, run, until};

/// Runs a command, and returns its exit code and error output.
fn refused(cluster: &Cluster, args: &[&str]) -> Result<(Option<i32>, String)> {
    let output = output(&mut cluster.cairn(args))?;
    Ok((output.status.code(), String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}

/// PGs that have fewer copies than they should.
fn degraded(cluster: &Cluster) -> Result<u64> {
    let pools = cluster.cairn_json(&["pool", "ls"])?;
    Ok(pools.as_array().into_iter().flatten().filter_map(|pool| pool["degraded_pgs"].as_u64()).sum())
}

/// The number of PG moves in progress.
fn moves_under_way(cluster: &Cluster) -> Result<usize> {
    let moves = cluster.cairn_json(&["osd", "moves"])?;
    moves["moves"].as_array().map(Vec::len).context("no moves")
}

#[test]
fn osds_are_drained_removed_and_replaced_while_a_client_writes() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions { storage_only: true, osds: Some(5), ..UpOptions::default() })?;
    let folder = tempfile::tempdir()?;
    let (written, read) = (folder.path().join("written"), folder.path().join("read"));
    noise(&written, 64, 1)?;
    run(&mut cluster.cairn(&["volume", "create", "v", "--size", "64Mi"]))?;
    let uri = nbd(&cluster, "v")?;

    // The balancer may have started to even out the initial placement, and would continue.
    run(&mut cluster.cairn(&["osd", "set", "nobalance"]))?;
    until("nothing to move", 60, || Ok((moves_under_way(&cluster)? == 0).then_some(())))?;
    let plan = cluster.cairn_json(&["osd", "drain", "0", "--dry-run"])?;
    let moves = plan["moves"].as_array().context("no moves")?;
    assert!(!moves.is_empty() && moves.iter().all(|one| one["degraded"] == false), "{plan}");
    assert_eq!(moves_under_way(&cluster)?, 0, "nothing was changed");
    run(&mut cluster.cairn(&["osd", "unset", "nobalance"]))?;
    let (code, words) = refused(&cluster, &["osd", "remove", "0"])?;
    assert!(code == Some(1) && words.contains("cairn osd drain 0 --wait"), "{words}");

    let copy = Copying::start(&written.to_string_lossy(), &uri)?;
    let mut drain = cluster.cairn(&["osd", "drain", "0", "--wait", "--timeout", "240"]);
    let mut drain = drain.stdout(Stdio::null()).stderr(Stdio::null()).spawn().context("cannot start the drain")?;
    let ended = loop {
        if let Some(ended) = drain.try_wait()? {
            break ended;
        }
        assert_eq!(degraded(&cluster)?, 0, "a group lost a copy because it moves");
    };
    assert!(ended.success(), "the drain ended with {ended}");
    copy.finish()?;
    run(&mut cluster.cairn(&["osd", "remove", "0"]))?;

    // The fifth OSD replaces the second. Three then remain for three copies, so none may be removed.
    beside_a_client(&cluster, "data moves", || {
        run(&mut cluster.cairn(&["osd", "drain", "4", "--wait", "--timeout", "240"]))?;
        run(&mut cluster.cairn(&["osd", "replace", "1", "--with", "4", "--wait", "--timeout", "240"]))
    })?;
    run(&mut cluster.cairn(&["osd", "remove", "1"]))?;
    let (code, words) = refused(&cluster, &["osd", "drain", "4"])?;
    assert!(code == Some(1) && words.contains("3 copies on different OSDs"), "{words}");
    let (code, words) = refused(&cluster, &["osd", "drain", "77"])?;
    assert!(code == Some(4) && words.contains("there is no osd-77"), "{words}");

    run(&mut cluster.cairn(&["osd", "set", "noout"]))?;
    assert_eq!(cluster.cairn_json(&["osd", "set"])?["noout"], true);
    run(&mut cluster.cairn(&["osd", "unset", "noout"]))?;

    nbdcopy(&uri, &read.to_string_lossy())?;
    assert_eq!(std::fs::read(&written)?, std::fs::read(&read)?, "what was written is what is read");
    assert_eq!(degraded(&cluster)?, 0);
    cluster.reset()
}

/// The current and target number of PGs of every pool.
fn groups(cluster: &Cluster) -> Result<Vec<(u64, u64)>> {
    let pools = cluster.cairn_json(&["pool", "ls"])?;
    let of = |pool: &serde_json::Value| Some((pool["pg_count"].as_u64()?, pool["pg_target"].as_u64()?));
    Ok(pools.as_array().into_iter().flatten().filter_map(of).collect())
}

#[test]
fn placement_groups_split_while_a_client_writes() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions { storage_only: true, osds: Some(4), ..UpOptions::default() })?;
    let folder = tempfile::tempdir()?;
    let (written, read) = (folder.path().join("written"), folder.path().join("read"));
    run(&mut cluster.cairn(&["volume", "create", "v", "--size", "64Mi"]))?;
    let uri = nbd(&cluster, "v")?;
    noise(&written, 64, 1)?;
    nbdcopy(&written.to_string_lossy(), &uri)?;

    let (before, _) = groups(&cluster)?[0];
    let wanted = before * 2;
    let (code, words) = refused(&cluster, &["pool", "set", "default", "--pgs", "3"])?;
    assert!(code == Some(1) && words.contains("power of two"), "{words}");
    let (code, words) = refused(&cluster, &["pool", "set", "default", "--pgs", "1"])?;
    assert!(code == Some(1) && words.contains("cannot be merged"), "{words}");
    let (code, words) = refused(&cluster, &["pool", "set", "default", "--pgs", &(before * 4).to_string()])?;
    assert!(code == Some(1) && words.contains("or add OSDs"), "{words}");
    let pgs = wanted.to_string();
    let words = capture(&mut cluster.cairn(&["pool", "set", "default", "--pgs", &pgs, "--dry-run"]))?;
    assert!(words.contains(&format!("{} more placement groups come", wanted - before)), "{words}");
    assert_eq!(groups(&cluster)?, [(before, before)], "nothing was changed");
    run(&mut cluster.cairn(&["pool", "set", "default", "--pgs", &pgs]))?;
    // Rewrite the same data until all PGs have split.
    until("all groups to split", 120, || {
        nbdcopy(&written.to_string_lossy(), &uri)?;
        Ok((groups(&cluster)? == [(wanted, wanted)]).then_some(()))
    })?;
    let wait = ["pool", "set", "default", "--pgs", &pgs, "--wait", "--timeout", "120", "-o", "json"];
    let done: serde_json::Value = serde_json::from_str(&capture(&mut cluster.cairn(&wait))?)?;
    assert!(done["to_come"] == 0 && done["moves"] == serde_json::json!([]), "{done}");
    cluster.kill("osd-1")?;
    until("every group to be whole again", 120, || {
        let pools = cluster.cairn_json(&["pool", "ls"])?;
        let pool = &pools[0];
        Ok((pool["active_pgs"] == wanted && pool["degraded_pgs"] == 0 && pool["misplaced_pgs"] == 0).then_some(()))
    })?;
    nbdcopy(&uri, &read.to_string_lossy())?;
    assert_eq!(std::fs::read(&written)?, std::fs::read(&read)?, "what was written is what is read");
    let scrub = cluster.cairn_json(&["pool", "scrub", "default", "--deep", "--wait"])?;
    assert!(scrub["blocks"].as_u64() > Some(0) && scrub["bad_copies"] == 0 && scrub["damaged_blocks"] == 0, "{scrub}");
    cluster.reset()
}

#[test]
fn dry_runs_change_nothing_and_health_is_explained_and_muted() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions { storage_only: true, osds: Some(4), ..UpOptions::default() })?;
    let command = |line: &str| cluster.cairn(&line.split(' ').collect::<Vec<_>>());
    let json = |line: &str| cluster.cairn_json(&line.split(' ').collect::<Vec<_>>());
    run(&mut command("osd set nobalance"))?;
    let (written, disk) = (cluster.dir().join("written"), cluster.dir().join("disk"));
    noise(&written, 32, 1)?;
    run(command("volume import").arg(&written).arg("v"))?;
    until("nothing to move", 60, || Ok((moves_under_way(&cluster)? == 0).then_some(())))?;
    until("a plan with bytes and a time", 60, || {
        let plan = json("osd drain 0 --dry-run")?;
        Ok((plan["bytes"].as_u64() > Some(8 << 20) && plan["eta_s"].as_u64() > Some(0)).then_some(()))
    })?;
    assert_ne!(json("osd reweight 0 0.002 --dry-run")?["moves"], serde_json::json!([]));
    run(command("osd create --size 2Gi --dry-run").arg(&disk))?;
    assert!(!disk.exists() && moves_under_way(&cluster)? == 0, "a dry run changed something");
    run(&mut command("osd reweight 0 0.002 --wait --timeout 120"))?;
    run(&mut command("osd balance --wait --timeout 120"))?;
    let plan = json("osd balance --dry-run")?;
    assert!(plan["spread_percent_before"].as_f64().is_some_and(|spread| spread <= 5.0), "{plan}");
    run(&mut command("osd drain 0 --wait --timeout 120"))?;
    assert_ne!(json("osd replace 1 --with 0 --dry-run")?["moves"], serde_json::json!([]));
    run(&mut command("osd remove 0 --dry-run"))?;
    run(&mut command("osd remove 0"))?;

    run(&mut command("osd unset nobalance"))?;
    let healthy = || Ok(output(&mut command("health"))?.status.success());
    until("health", 60, || healthy().map(|healthy| healthy.then_some(())))?;
    run(&mut command("pool set default --max-volumes 1"))?;
    let detail = String::from_utf8(output(&mut command("health detail"))?.stdout)?;
    assert!(["POOL_NEAR_FULL", "meaning: ", "remedy: "].iter().all(|words| detail.contains(words)), "{detail}");
    for (line, expected) in
        [("mute POOL_NEAR_FULL", true), ("unmute POOL_NEAR_FULL", false), ("mute POOL_NEAR_FULL --for 4s", true)]
    {
        run(&mut command(&format!("health {line}")))?;
        assert_eq!(healthy()?, expected, "after {line}");
    }
    until("the mute's end", 30, || healthy().map(|healthy| (!healthy).then_some(())))?;
    cluster.reset()
}
