//! Consistency of group snapshots under dependent writes across volumes, and of snapshots of a volume that two hosts write to.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, capture, run, until};

fn attached(cluster: &Cluster, volume: &str) -> Result<File> {
    let device = capture(&mut cluster.cairn(&["volume", "attach", volume]))?.trim().to_owned();
    OpenOptions::new().read(true).write(true).open(&device).with_context(|| format!("cannot open {device}"))
}

/// The number in the first block of a volume that was made from a snapshot.
fn number_in(cluster: &Cluster, snapshot: &str) -> Result<u64> {
    let clone = format!("of-{snapshot}");
    run(&mut cluster.cairn(&["volume", "create", &clone, "--from", snapshot]))?;
    let mut number = [0; 8];
    attached(cluster, &clone)?.read_exact_at(&mut number, 0)?;
    run(&mut cluster.cairn(&["volume", "detach", &clone]))?;
    run(&mut cluster.cairn(&["volume", "rm", &clone]))?;
    Ok(u64::from_le_bytes(number))
}

/// Writes increasing numbers to each volume in turn, starting the next number once the last is durable on all. Returns the
/// last number and the longest write latency.
fn count(devices: &[File], go_on: &AtomicBool) -> Result<(u64, Duration)> {
    let mut block = vec![0; 4096];
    let mut longest = Duration::ZERO;
    for number in 1_u64.. {
        block[..8].copy_from_slice(&number.to_le_bytes());
        for device in devices {
            let began = Instant::now();
            device.write_all_at(&block, 0).context("cannot count")?;
            device.sync_data().context("cannot count")?;
            longest = longest.max(began.elapsed());
        }
        if !go_on.load(Ordering::Relaxed) {
            return Ok((number, longest));
        }
    }
    unreachable!("there are enough numbers")
}

#[test]
fn a_group_is_one_moment_across_volumes() -> Result<()> {
    const ROUNDS: usize = 20;
    const VOLUMES: [&str; 3] = ["a", "b", "c"];
    let mut cluster = Cluster::up(UpOptions { storage_only: true, ..UpOptions::default() })?;
    for volume in VOLUMES {
        run(&mut cluster.cairn(&["volume", "create", volume, "--size", "16Mi"]))?;
    }
    let devices = VOLUMES.iter().map(|volume| attached(&cluster, volume)).collect::<Result<Vec<_>>>()?;
    let go_on = Arc::new(AtomicBool::new(true));
    let counter = std::thread::spawn({
        let go_on = Arc::clone(&go_on);
        move || count(&devices, &go_on)
    });
    let create = |name: &str| {
        let mut words = vec!["snapshot-group", "create", name];
        VOLUMES.iter().for_each(|volume| words.extend(["--volume", volume]));
        run(&mut cluster.cairn(&words))
    };
    let mut took = Vec::new();
    for round in 0..ROUNDS {
        let began = Instant::now();
        create(&format!("g{round}"))?;
        took.push(began.elapsed().as_millis());
    }
    create("g0").context("asked for again")?;
    go_on.store(false, Ordering::Relaxed);
    let (last, longest) = counter.join().expect("the counter does not panic")?;
    println!("counted to {last}, a write took {} ms at most; groups took {took:?} ms", longest.as_millis());
    let mut before = 0;
    for round in 0..ROUNDS {
        let numbers = VOLUMES.iter().map(|volume| number_in(&cluster, &format!("g{round}.{volume}")));
        let numbers = numbers.collect::<Result<Vec<_>>>()?;
        let (first, end) = (numbers[0], numbers[2]);
        ensure!(numbers.is_sorted_by(|a, b| a >= b) && first <= end + 1, "group {round} holds {numbers:?}");
        ensure!(before <= first && first <= last, "group {round} holds {first} after {before}");
        before = first;
    }
    // A member snapshot cannot be deleted alone, only with the whole group.
    let refused = cluster.cairn(&["snapshot", "rm", "g0.a"]).output()?;
    let words = String::from_utf8_lossy(&refused.stderr).into_owned();
    ensure!(!refused.status.success() && words.contains("cairn snapshot-group rm g0"), "{words}");
    ensure!(cluster.cairn_json(&["snapshot-group", "ls"])?.as_array().is_some_and(|all| all.len() == ROUNDS));
    let shown = cluster.cairn_json(&["snapshot-group", "info", "g0"])?;
    ensure!(shown["snapshots"].as_array().is_some_and(|all| all.len() == 3), "{shown}");
    for round in 0..ROUNDS {
        let group = format!("g{round}");
        run(&mut cluster.cairn(&["snapshot-group", "rm", &group, "--dry-run"]))?;
        run(&mut cluster.cairn(&["snapshot-group", "rm", &group]))?;
    }
    let none =
        |what: &str| -> Result<bool> { Ok(cluster.cairn_json(&[what, "ls"])?.as_array().is_some_and(Vec::is_empty)) };
    ensure!(none("snapshot-group")? && none("snapshot")?, "nothing is left of them");
    until("the volumes to have no snapshots", 60, || {
        let left = |volume: &&&str| {
            let info = cluster.cairn_json(&["volume", "info", volume]);
            info.is_ok_and(|info| info["snapshots"].as_u64() != Some(0))
        };
        Ok((VOLUMES.iter().filter(left).count() == 0).then_some(()))
    })?;
    cluster.reset()
}
