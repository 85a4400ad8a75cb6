//! What the attach daemon does for an attached volume: freezing for snapshots, flattening, and health conditions.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, capture, output, run, until};
use serde_json::Value;

fn storage() -> Result<Cluster> {
    Cluster::up(UpOptions { storage_only: true, members: Some(1), ..UpOptions::default() })
}

fn sh(line: &str) -> Result<String> {
    capture(Command::new("sh").args(["-c", line]))
}

fn cairn(cluster: &Cluster, line: &str) -> Result<String> {
    Ok(capture(&mut cluster.cairn(&line.split(' ').collect::<Vec<_>>()))?.trim().to_owned())
}

fn json(cluster: &Cluster, line: &str) -> Result<Value> {
    cluster.cairn_json(&line.split(' ').collect::<Vec<_>>())
}

/// Creates and attaches a volume, and returns its device.
fn attach_new(cluster: &Cluster, name: &str, options: &str) -> Result<String> {
    cairn(cluster, &format!("volume create {name} {options}"))?;
    cairn(cluster, &format!("volume attach {name}"))
}

/// A filesystem that is mounted only in a mount namespace of its own, as the daemon's container sees those of pods.
struct Mounted {
    process: std::process::Child,
    root: PathBuf,
    mounted: bool,
}

impl Mounted {
    fn new(device: &str, options: &str) -> Result<Self> {
        // Copies of other tests' mounts would keep their devices busy.
        let others = "findmnt -rn -o TARGET,SOURCE | awk '$1 != \"/\" && $2 ~ \"^/dev/(loop|nbd|ublk)\" {print $1}'";
        let line =
            format!("{others} | xargs -r umount -l 2>/dev/null; mount -o {options} {device} /mnt && echo ok && read _");
        let mut command = Command::new("unshare");
        let mut process =
            command.args(["--mount", "sh", "-c", &line]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut answer = String::new();
        BufReader::new(process.stdout.take().context("no pipe")?).read_line(&mut answer)?;
        let mounted =
            Self { root: format!("/proc/{}/root/mnt", process.id()).into(), process, mounted: answer == "ok\n" };
        ensure!(mounted.mounted, "cannot mount {device}");
        Ok(mounted)
    }

    fn formatted(device: &str, filesystem: &str) -> Result<Self> {
        sh(&format!("mkfs.{filesystem} -q {device}"))?;
        Self::new(device, "rw")
    }

    fn fsfreeze(&self, flag: &str) -> Result<bool> {
        Ok(output(Command::new("fsfreeze").arg(flag).arg(&self.root))?.status.success())
    }

    /// Fails if a write blocks for a minute.
    fn takes_writes(&self) -> Result<()> {
        let file = self.root.join("probe");
        let writer = std::thread::spawn(move || std::fs::write(file, "probe"));
        until("the filesystem to be thawed", 60, || Ok(writer.is_finished().then_some(())))?;
        Ok(writer.join().expect("it does not panic")?)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // If the mount failed, the path is not that of this filesystem.
        if self.mounted {
            drop(self.fsfreeze("--unfreeze"));
        }
        drop(self.process.stdin.take());
        drop(self.process.wait());
    }
}

/// The file `hello` in a restore of the snapshot. The journal is not replayed, so only a freeze puts it there.
fn restored_hello(cluster: &Cluster, snapshot: &str, options: &str) -> Result<String> {
    let device = attach_new(cluster, &format!("from-{snapshot}"), &format!("--from {snapshot}"))?;
    Ok(std::fs::read_to_string(Mounted::new(&device, options)?.root.join("hello"))?)
}

fn freeze_of(cluster: &Cluster, create: &str) -> Result<Value> {
    Ok(json(cluster, &format!("snapshot create {create}"))?["freeze"].clone())
}

#[test]
fn a_snapshot_has_what_was_not_synced() -> Result<()> {
    let mut cluster = storage()?;
    let device = attach_new(&cluster, "v", "--size 32Mi")?;
    ensure!(freeze_of(&cluster, "raw --volume v")? == "not-mounted");
    let mounted = Mounted::formatted(&device, "ext4")?;
    std::fs::write(mounted.root.join("hello"), "hello")?;
    ensure!(freeze_of(&cluster, "skipped --volume v --no-freeze")? == "skipped");
    let frozen = json(&cluster, "snapshot create frozen --volume v")?;
    ensure!(frozen["freeze"] == "frozen", "{frozen}");
    mounted.takes_writes()?;
    ensure!(restored_hello(&cluster, "frozen", "ro,noload")? == "hello");

    ensure!(mounted.fsfreeze("--freeze")?);
    ensure!(freeze_of(&cluster, "by-user --volume v")? == "frozen");
    until("the worker to end", 60, || Ok(journals(&cluster)?.is_empty().then_some(())))?;
    ensure!(mounted.fsfreeze("--unfreeze")?, "the user's freeze was ended");
    drop(mounted);
    cluster.reset()
}

fn journals(cluster: &Cluster) -> Result<Vec<PathBuf>> {
    std::fs::read_dir(cluster.dir().join("attach/frozen"))?.map(|entry| Ok(entry?.path())).collect()
}

fn freezes_logged(cluster: &Cluster) -> Result<usize> {
    Ok(std::fs::read_to_string(cluster.dir().join("log/attach.log"))?.matches("filesystem frozen").count())
}

#[test]
fn no_filesystem_stays_frozen_after_a_timeout_or_a_kill() -> Result<()> {
    let mut cluster = storage()?;
    let fast = Mounted::formatted(&attach_new(&cluster, "fast", "--size 300Mi")?, "xfs")?;
    let disk = attach_new(&cluster, "slow", "--size 128Mi")?;
    sh(&format!("addpart {disk} 1 2048 250000"))?;
    let slow = Mounted::formatted(&format!("{disk}p1"), "ext4")?;
    std::fs::write(fast.root.join("hello"), "hello")?;
    cairn(&cluster, "volume set slow --bandwidth 1Mi")?;
    std::fs::write(slow.root.join("large"), vec![1; 80 << 20])?;

    // In a group, `fast` stays frozen while `slow` is flushed. So one worker is killed with a frozen filesystem, and
    // the other while it waits for I/O of the daemon.
    for (group, kill_workers) in [("first", true), ("second", false)] {
        let before = freezes_logged(&cluster)?;
        let mut create = cluster.cairn(&["snapshot-group", "create", group, "--volume", "fast", "--volume", "slow"]);
        let mut create = create.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        until("a freeze", 60, || Ok((freezes_logged(&cluster)? > before).then_some(())))?;
        let daemon = cluster.pid("attach")?.context("attach does not run")?;
        let keeper = cluster.pid("keeper")?.context("the keeper does not run")?;
        let workers = if kill_workers { sh(&format!("pgrep -P {keeper}"))?.replace('\n', " ") } else { String::new() };
        sh(&format!("kill -STOP {daemon}; kill -9 {workers} {daemon}"))?;
        until("the daemon to exit", 60, || Ok((!Path::new(&format!("/proc/{daemon}")).exists()).then_some(())))?;
        fast.takes_writes()?;
        create.wait()?;
    }

    let group = json(&cluster, "snapshot-group create third --volume fast --volume slow")?;
    let (frozen, late) = (json(&cluster, "snapshot info third.fast")?, json(&cluster, "snapshot info third.slow")?);
    ensure!(frozen["freeze"] == "frozen" && late["freeze"] == "failed", "{group}");
    ensure!(late["freeze_error"].as_str().is_some_and(|error| error.contains("did not finish within")), "{late}");
    cairn(&cluster, "volume set slow --bandwidth 1Gi")?;
    until("the workers to end", 60, || Ok(journals(&cluster)?.is_empty().then_some(())))?;
    slow.takes_writes()?;
    fast.takes_writes()?;
    ensure!(restored_hello(&cluster, "third.fast", "ro,nouuid")? == "hello");
    ensure!(freeze_of(&cluster, "partition --volume slow")? == "frozen");
    drop((fast, slow));
    cluster.reset()
}

/// Waits until `cairn health` has the check with these words, or until it lacks the check.
fn health_says(cluster: &Cluster, code: &str, words: Option<&str>) -> Result<()> {
    until(&format!("{code} to say {words:?}"), 60, || {
        let health: Value = serde_json::from_slice(&output(&mut cluster.cairn(&["health", "-o", "json"]))?.stdout)?;
        let check = health["checks"].as_array().into_iter().flatten().find(|check| check["code"] == code);
        let as_wanted = match words {
            Some(words) => check.is_some_and(|check| check.to_string().contains(words)),
            None => check.is_none(),
        };
        Ok(as_wanted.then_some(()))
    })
}

#[test]
fn deep_clones_are_flattened_and_dead_or_stalled_devices_are_reported() -> Result<()> {
    let mut cluster = storage()?;
    let device = attach_new(&cluster, "g0", "--size 8Mi")?;
    sh(&format!("yes | dd of={device} bs=1M count=3 iflag=fullblock oflag=direct status=none"))?;
    let content = sh(&format!("md5sum <{device}"))?;
    for generation in 1..=8 {
        cairn(&cluster, &format!("snapshot create s{generation} --volume g{}", generation - 1))?;
        cairn(&cluster, &format!("volume create g{generation} --from s{generation}"))?;
    }
    let is_clone = |name: &str| {
        Ok::<_, anyhow::Error>(!json(&cluster, &format!("volume info {name}"))?["parent_snapshot"].is_null())
    };
    cairn(&cluster, "volume attach g7")?;
    let deep = cairn(&cluster, "volume attach g8")?;
    until("the deep clone to be flattened", 60, || Ok((!is_clone("g8")?).then_some(())))?;
    ensure!(is_clone("g7")? && sh(&format!("md5sum <{deep}"))? == content);

    sh(&format!("losetup -d {deep}"))?;
    health_says(&cluster, "VOLUME_DEVICE_FAILED", Some("volume `g8`"))?;
    cairn(&cluster, "volume detach g8")?;
    let deep = cairn(&cluster, "volume attach g8")?;
    ensure!(sh(&format!("md5sum <{deep}"))? == content);
    health_says(&cluster, "VOLUME_DEVICE_FAILED", None)?;

    let osds = ["osd-0", "osd-1", "osd-2"].map(|osd| cluster.pid(osd)?.context("an OSD does not run"));
    let osds = osds.into_iter().map(|pid| Ok(pid?.to_string())).collect::<Result<Vec<_>>>()?;
    run(Command::new("kill").arg("-STOP").args(&osds))?;
    let writer =
        std::thread::spawn(move || sh(&format!("dd if=/dev/zero of={deep} bs=4k count=1 oflag=direct status=none")));
    let stalled = health_says(&cluster, "VOLUME_IO_STALLED", Some("volume `g8`"));
    run(Command::new("kill").arg("-CONT").args(&osds))?;
    stalled?;
    writer.join().expect("it does not panic")?;
    health_says(&cluster, "VOLUME_IO_STALLED", None)?;
    cluster.reset()
}
