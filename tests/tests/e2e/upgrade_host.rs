//! `cairn upgrade host` and `cairn osd ok-to-stop` under a mounted volume. A copy of the binary is the new build.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use cairn_tests::{Cluster, UpOptions, binary, capture, output, run, until};
use serde_json::Value;

struct Mounted<'a>(&'a Path);

impl Drop for Mounted<'_> {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(self.0).status();
    }
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Asserts the exit code, and returns standard error.
fn fails(cluster: &Cluster, args: &[&str], code: i32) -> Result<String> {
    let output = output(&mut cluster.cairn(args))?;
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{args:?}: {error}");
    Ok(error)
}

fn signal(signal: &str, pid: u32) -> Result<()> {
    run(Command::new("kill").args([signal, &pid.to_string()]))
}

fn steps<'a>(report: &'a Value, action: &str) -> Vec<&'a str> {
    let steps = report["steps"].as_array().into_iter().flatten();
    steps.filter(|step| step["action"] == action).filter_map(|step| step["name"].as_str()).collect()
}

fn assert_all_but_the_keeper_run(cluster: &Cluster, binary: &Path) -> Result<()> {
    for (name, pid) in cluster.processes()?.into_iter().filter(|(name, _)| name != "keeper") {
        assert_eq!(std::fs::read_link(format!("/proc/{pid}/exe"))?, binary.canonicalize()?, "{name}");
    }
    Ok(())
}

/// While osd-2 is down nothing is stopped, and a second command is told who holds the lease.
fn refusals(cluster: &Cluster, upgrade: &[&str]) -> Result<()> {
    let before = cluster.processes()?;
    let osd = cluster.pid("osd-2")?.context("osd-2 does not run")?;
    signal("-STOP", osd)?;
    until("the OSD to be marked down", 60, || {
        let osds = cluster.cairn_json(&["osd", "ls"])?;
        Ok(osds.as_array().into_iter().flatten().any(|osd| osd["up"] == false).then_some(()))
    })?;
    let mut first = KillOnDrop(cluster.cairn(upgrade).stdout(Stdio::piped()).spawn()?);
    let mut line = String::new();
    BufReader::new(first.0.stdout.as_mut().context("no pipe")?).read_line(&mut line)?;
    assert!(line.contains("lease: acquired"), "{line}");
    signal("-STOP", first.0.id())?;
    let error = fails(cluster, upgrade, 1)?;
    assert!(error.contains(&format!("(pid {}) holds the upgrade lease", first.0.id())), "{error}");
    drop(first);
    let error = fails(cluster, &[upgrade, &["--timeout", "1s", "--allow-downtime"]].concat(), 1)?;
    assert!(error.contains("of pool `default` below min_size 2"), "{error}");
    assert_eq!(cluster.processes()?, before);
    signal("-CONT", osd)?;
    until("recovery", 120, || Ok(output(&mut cluster.cairn(&["health"]))?.status.success().then_some(())))
}

#[test]
fn a_host_restarts_on_another_binary_under_a_mounted_volume() -> Result<()> {
    let folder = tempfile::tempdir_in("/var/tmp")?;
    let (old, new, mountpoint) = (binary()?, folder.path().join("cairn"), folder.path().join("mounted"));
    run(Command::new("cp").arg(&old).arg(&new))?;
    let upgrade = ["upgrade", "host", "--binary", new.to_str().context("not UTF-8")?];
    let mut cluster = Cluster::up(UpOptions { storage_only: true, ..UpOptions::default() })?;
    run(&mut cluster.cairn(&["volume", "create", "v", "--size", "32Mi"]))?;
    let attached = cluster.cairn_json(&["volume", "attach", "v"])?;
    let device = attached["device"].as_str().context("no device")?;
    run(Command::new("mkfs.ext4").args(["-q", device]))?;
    std::fs::create_dir(&mountpoint)?;
    run(Command::new("mount").args(["-o", "sync", device]).arg(&mountpoint))?;
    let mounted = Mounted(&mountpoint);

    assert_eq!(cluster.cairn_json(&["osd", "ok-to-stop", "osd-1"])?["ok_to_stop"], true);
    assert!(fails(&cluster, &["osd", "ok-to-stop", "0", "1"], 1)?.contains("of pool `default` below min_size 2"));
    fails(&cluster, &["osd", "ok-to-stop", "0", "9"], 4)?;
    assert!(fails(&cluster, &["upgrade", "host", "--binary", "/bin/true"], 1)?.contains("--version"));

    let (before, keeper) = (cluster.processes()?, cluster.pid("keeper")?);
    let plan = cluster.cairn_json(&[&upgrade[..], &["--dry-run"]].concat())?;
    assert_eq!((steps(&plan, "would-restart").len(), steps(&plan, "skipped")), (before.len() - 1, vec!["keeper"]));
    assert_eq!(cluster.processes()?, before);
    refusals(&cluster, &upgrade)?;

    // The upgrade stops at an OSD that cannot open its disk, and the rollback does not wait for that OSD.
    let (disk, aside) = (cluster.dir().join("osd-1.img"), cluster.dir().join("aside.img"));
    std::fs::rename(&disk, &aside)?;
    std::fs::create_dir(&disk)?;
    let untouched = cluster.pid("osd-2")?;
    let error = fails(&cluster, &upgrade, 1)?;
    assert!(error.starts_with("osd-1 does not start") && error.contains("osd-1.img"), "{error}");
    assert_eq!(cluster.pid("osd-2")?, untouched);
    std::fs::remove_dir(&disk)?;
    std::fs::rename(&aside, &disk)?;
    run(&mut cluster.cairn(&["upgrade", "host"]))?;
    assert_all_but_the_keeper_run(&cluster, &old)?;

    run(&mut cluster.cairn(&["osd", "set", "noout"]))?;
    let mut upgrading = KillOnDrop(cluster.cairn(&upgrade).spawn()?);
    let mut writes = 0;
    until("the upgrade to end", 300, || {
        writes += 1;
        std::fs::write(mountpoint.join("count"), writes.to_string())?;
        Ok(upgrading.0.try_wait()?.map(|status| assert!(status.success())))
    })?;
    assert_all_but_the_keeper_run(&cluster, &new)?;
    assert_eq!(cluster.pid("keeper")?, keeper);
    assert_eq!(steps(&cluster.cairn_json(&upgrade)?, "unchanged").len(), before.len() - 1);
    drop(mounted);
    let read = capture(Command::new("debugfs").args(["-R", "cat count", device]))?;
    assert_eq!(read.trim(), writes.to_string());
    cluster.reset()
}
