//! An old metadata member and an old OSD, started on finalized data, must refuse it and leave it unchanged.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use cairn_tests::{capture, output};

use super::Cluster;

/// A daemon that is still running after this many seconds has not refused the data.
const REFUSAL_TIMEOUT_S: &str = "30";

// From docs/design/disk-format.md.
const SUPERBLOCKS: [u64; 2] = [0, 64 << 10];
const CHECKSUM: Range<usize> = 12..16;
const SEQUENCE: Range<usize> = 40..48;
const MOUNT: Range<usize> = 48..56;

/// Stops `host`, runs each old daemon with the arguments that the new one had, and starts the host again.
pub(super) fn old_daemons_refuse(cluster: &Cluster<'_>, host: usize) -> Result<()> {
    let hosts = cluster.hosts;
    let member = format!("meta-{}", host + 1);
    let member_args = arguments(cluster, host, &member)?;
    let osd_args = arguments(cluster, host, &hosts.osd_role(host)?)?;
    cluster.cairn(&cluster.new, host, "down")?;
    let copy = hosts.root().join("before");

    let directory = hosts.dir(host).join(member);
    capture(Command::new("cp").arg("-rT").args([&directory, &copy]))?;
    refuses(cluster, host, &member_args).context("the old metadata member")?;
    same(Command::new("diff").arg("-rq").args([&copy, &directory]))
        .context("the old metadata member changed its files")?;
    std::fs::remove_dir_all(&copy)?;

    let disk = hosts.disk_folder(host).join("osd.img");
    capture(Command::new("cp").arg("--sparse=always").args([&disk, &copy]))?;
    if refuses(cluster, host, &osd_args).context("the old OSD")?.contains("incompat") {
        same(Command::new("cmp").args([&copy, &disk])).context("the old OSD changed a disk that it cannot read")?;
    } else if compare_disks(&copy, &disk).context("the old OSD changed its disk")? {
        cluster.say("it has raised the two counters in its superblock, and changed nothing else");
    }
    std::fs::remove_file(&copy)?;

    cluster.cairn(&cluster.new, host, "up")?;
    cluster.recovered()
}

fn arguments(cluster: &Cluster<'_>, host: usize, role: &str) -> Result<Vec<String>> {
    let pid = cluster.hosts.pid(host, role)?.with_context(|| format!("{role} is not running"))?;
    let line = std::fs::read_to_string(format!("/proc/{pid}/cmdline"))?;
    Ok(line.split_terminator('\0').skip(1).map(str::to_owned).collect())
}

/// Checks that the old daemon refuses to start, and returns its message.
fn refuses(cluster: &Cluster<'_>, host: usize, args: &[String]) -> Result<String> {
    let mut daemon = cluster.hosts.network().enter(host, "timeout");
    let ended = output(daemon.args(["--signal=KILL", REFUSAL_TIMEOUT_S]).arg(&cluster.old).args(args))?;
    let log = String::from_utf8_lossy(&ended.stderr);
    let message = log.lines().last().unwrap_or_default();
    ensure!(
        ended.status.code() == Some(1),
        "it did not refuse the finalized data, and ended with {}: {log}",
        ended.status
    );
    // Release 0.1.0 names only the superblock's field when a disk has a newer layout.
    ensure!(
        message.contains("version") || message.contains("incompat"),
        "its refusal names no version or format: {log}"
    );
    cluster.say(&format!("the old `cairn {}` refuses: {message}", args[0]));
    Ok(message.to_owned())
}

fn same(comparison: &mut Command) -> Result<()> {
    let ended = output(comparison)?;
    ensure!(ended.status.success(), "{}", String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).trim());
    Ok(())
}

/// Returns whether the superblock's counters differ. Any other difference is an error.
///
/// Release 0.1.0 counts each opening in the superblock before it registers. Unless the disk has an `incompat` bit, only the
/// registration can refuse it.
fn compare_disks(before: &Path, after: &Path) -> Result<bool> {
    same(Command::new("cmp").arg(format!("--ignore-initial={}", SUPERBLOCKS[1] + 4096)).args([before, after]))?;
    let (before, mut after) = (newest_superblock(before)?, newest_superblock(after)?);
    let counted = before != after;
    for field in [CHECKSUM, SEQUENCE, MOUNT] {
        after[field.clone()].copy_from_slice(&before[field]);
    }
    let difference = before.iter().zip(after).position(|(before, after)| *before != after);
    difference.map_or(Ok(counted), |offset| bail!("the superblock differs at byte {offset}"))
}

fn newest_superblock(disk: &Path) -> Result<[u8; 4096]> {
    let (file, mut copies) = (File::open(disk)?, [[0; 4096]; 2]);
    for (copy, offset) in copies.iter_mut().zip(SUPERBLOCKS) {
        file.read_exact_at(copy, offset)?;
    }
    copies.sort_by_key(|copy| u64::from_le_bytes(copy[SEQUENCE].try_into().expect("it has 8 bytes")));
    Ok(copies[1])
}
