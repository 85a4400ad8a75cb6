//! The scenario that runs inside the guest, using the built binary and standard Linux tools.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use cairn_tests::{Cluster, UpOptions, capture, device_len, output};
use serde_json::Value;

use super::Suite;
use super::writer::{Writer, Written};
use crate::report::Report;

/// The last line that the guest prints when all steps passed.
pub(super) const PASSED: &str = "== all steps passed in the guest";

const KILLS: u32 = 3;
const MIB: u64 = 1 << 20;
pub(super) const MOUNT_POINT: &str = "/tmp/volume";
/// The exporters under test with their kernel modules. The preferred one is last.
const EXPORTERS: [(&str, &str); 2] = [(UBLK, "/modules/ublk_drv.ko"), ("kernel-nbd", "/modules/nbd.ko")];
const UBLK: &str = "ublk";

/// Runs the suite, and prints the logs if a step fails.
pub(super) fn run(suite: Suite) -> Result<()> {
    let mut report = Report::default();
    let told = run_suite(suite, &mut report);
    report.print();
    if let Err(error) = told {
        let logs = "tail -n 40 /var/tmp/cairn-*-logs/attach.log; dmesg | tail -n 40";
        print!("{}", capture(Command::new("sh").args(["-c", logs])).unwrap_or_default());
        return Err(error);
    }
    println!("{PASSED}");
    Ok(())
}

fn run_suite(suite: Suite, report: &mut Report) -> Result<()> {
    let mut cluster = report.step("a single-host cluster", None, || {
        let options = UpOptions { storage_only: true, members: Some(1), osds: Some(1), ..UpOptions::default() };
        // The scenarios start attach daemons of further nodes, which have no certificates.
        let options = UpOptions { plaintext: true, ..options };
        Ok((Cluster::up(options)?, fs::read_to_string("/proc/sys/kernel/osrelease")?.trim().to_owned()))
    })?;
    if suite == Suite::Pod {
        return super::pod::run(&cluster, report);
    }
    if kernel()? >= (6, 9) {
        report.step("csi-sanity: a mounted ext4 grows", None, || {
            crate::conformance::growth(&cluster, Path::new("/bin/csi-sanity")).map(|()| ((), String::new()))
        })?;
    }
    without_modules(&cluster, report)?;
    let exporters: Vec<_> = EXPORTERS.iter().filter(|(_, module)| Path::new(module).exists()).collect();
    report.fact("exporters that this kernel has modules for", exporters.len());
    ensure!(!exporters.is_empty(), "this kernel has neither nbd nor ublk as a module");
    for (exporter, module) in &exporters {
        capture(Command::new("insmod").arg(module))?;
        exercise(&cluster, exporter, report)?;
    }
    report.step("teardown with filesystems still mounted", None, || {
        for (exporter, _) in &exporters {
            let device = path(&cluster.cairn_json(&["volume", "attach", exporter, "--exporter", exporter])?)?;
            let point = Path::new("/tmp").join(exporter);
            fs::create_dir(&point)?;
            capture(Command::new("mount").args(["-t", "ext4"]).arg(device).arg(point))?;
        }
        cluster.cut_power()?;
        cluster.reset()?;
        ensure!(!Path::new("/dev/ublkc0").exists(), "a ublk device is left");
        Ok(((), String::new()))
    })
}

/// Tests the kernel without the modules. Then removes loop devices, so that only the modules' exporters can be chosen.
fn without_modules(cluster: &Cluster, report: &mut Report) -> Result<()> {
    cairn(cluster, &["volume", "create", "v", "--size", "8Mi"])?;
    report.step("attach without the modules", None, || {
        if kernel()? >= (6, 9) {
            let exported = cluster.cairn_json(&["volume", "attach", "v"])?;
            ensure!(exported["exporter"] == "fuse-loop", "{exported}");
            cairn(cluster, &["volume", "detach", "v"])?;
            capture(Command::new("rmmod").arg("loop"))?;
        }
        Ok(((), refused(cluster, &["volume", "attach", "v"], "modprobe nbd")?))
    })
}

/// Tests one exporter on a volume of the same name. Its module was just loaded, and no daemon was restarted.
fn exercise(cluster: &Cluster, exporter: &str, report: &mut Report) -> Result<()> {
    cairn(cluster, &["volume", "create", exporter, "--size", "128Mi"])?;
    let device = report.step(&format!("{exporter} is chosen"), None, || {
        let exported = cluster.cairn_json(&["volume", "attach", exporter])?;
        ensure!(exported["exporter"] == exporter, "{exported}");
        Ok((path(&exported)?, exported["device"].to_string()))
    })?;
    report.step("blocks of 4096 bytes, discards", None, || blocks_and_discards(&device))?;
    let written = write_through_kills(cluster, exporter, &device, report)?;
    report.step("mounted again, every block is there", None, || {
        mount(&device)?;
        written.verify()?;
        unmount()?;
        capture(Command::new("e2fsck").arg("-fn").arg(&device))?;
        Ok(((), format!("{} blocks written", written.blocks)))
    })?;
    report.step("not detached while it is open", None, || {
        let _open = File::open(&device)?;
        Ok(((), refused(cluster, &["volume", "detach", exporter], "still in use")?))
    })?;
    report.step("512-byte sectors, through a kill", None, || small_sectors(cluster, exporter))?;
    report.step("detached, attached for reading only, detached", None, || read_only(cluster, exporter, &device))
}

/// Direct I/O of parts of blocks, on a device that a restarted daemon has taken over.
fn small_sectors(cluster: &Cluster, exporter: &str) -> Result<((), String)> {
    cairn(cluster, &["volume", "create", "small", "--size", "8Mi", "--sector-size", "512"])?;
    let device = path(&cluster.cairn_json(&["volume", "attach", "small", "--exporter", exporter])?)?;
    cluster.kill("attach")?;
    let sectors = "/tmp/sectors";
    fs::write(sectors, [7; 9 * 512])?;
    let (from, to) = (format!("if={sectors}"), format!("of={}", device.display()));
    capture(Command::new("dd").args([&from, &to, "bs=512", "seek=3", "oflag=direct"]))?;
    let mut bytes = [0; 16 * 512];
    File::open(&device)?.read_exact(&mut bytes)?;
    let expected = |at: usize| if (3..12).contains(&(at / 512)) { 7 } else { 0 };
    ensure!(bytes.iter().enumerate().all(|(at, byte)| *byte == expected(at)), "other sectors were written");
    cairn(cluster, &["volume", "detach", "small"])?;
    cairn(cluster, &["volume", "rm", "small"])?;
    Ok(((), String::new()))
}

/// Checks that a command fails with a message that contains `words`, and returns the message.
fn refused(cluster: &Cluster, args: &[&str], words: &str) -> Result<String> {
    let ended = output(&mut cluster.cairn(args))?;
    let said = String::from_utf8_lossy(&ended.stderr).trim().to_owned();
    ensure!(
        !ended.status.success() && said.contains(words),
        "`{}` ended with {}: {said}",
        args.join(" "),
        ended.status
    );
    Ok(said)
}

/// The kernel's major and minor version.
pub(super) fn kernel() -> Result<(u32, u32)> {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let mut numbers = release.split(['.', '-']).map_while(|part| part.parse().ok());
    numbers.next().zip(numbers.next()).with_context(|| format!("cannot parse the kernel version {release}"))
}

fn blocks_and_discards(device: &Path) -> Result<((), String)> {
    let queue = |name: &str| -> Result<String> {
        let file = format!("/sys/block/{}/queue/{name}", device.file_name().unwrap_or_default().to_string_lossy());
        Ok(fs::read_to_string(&file).with_context(|| format!("cannot read {file}"))?.trim().to_owned())
    };
    let (logical, discard) = (queue("logical_block_size")?, queue("discard_granularity")?);
    ensure!(logical == "4096" && discard == "4096", "blocks of {logical} bytes, discards of {discard}");
    let file = File::options().write(true).open(device)?;
    file.write_all_at(&vec![7; MIB as usize], 0)?;
    file.sync_all()?;
    drop(file);
    capture(Command::new("blkdiscard").args(["--offset", "0", "--length", "524288"]).arg(device))?;
    let mut bytes = vec![0; MIB as usize];
    File::open(device)?.read_exact(&mut bytes)?;
    let (zeros, kept) = bytes.split_at(bytes.len() / 2);
    ensure!(zeros.iter().all(|byte| *byte == 0) && kept.iter().all(|byte| *byte == 7), "a discard hit other bytes");
    Ok(((), format!("write zeroes up to {} bytes at once", queue("write_zeroes_max_bytes")?)))
}

/// A filesystem with a writer on it, through kills and a stop of the daemon, and growth.
fn write_through_kills(cluster: &Cluster, volume: &str, device: &Path, report: &mut Report) -> Result<Written> {
    let writer = report.step("ext4, and a writer on it", None, || {
        capture(Command::new("mkfs.ext4").arg("-q").arg(device))?;
        mount(device)?;
        let writer = Writer::start(&Path::new(MOUNT_POINT).join("numbers"))?;
        let pause = writer.wait_for_blocks(50, 120)?;
        Ok((writer, format!("longest pause {} ms", pause.as_millis())))
    })?;
    for kill in 1..=KILLS {
        report.step(&format!("kill -9 attach, {kill} of {KILLS}: writes continue"), None, || {
            let pid = cluster.kill("attach")?;
            let pause = writer.wait_for_blocks(50, 120)?;
            Ok(((), format!("pid {pid} killed; longest pause {} ms", pause.as_millis())))
        })?;
    }
    report.step("attach stopped gracefully: writes continue", None, || {
        let pid = cluster.pid("attach")?.context("attach is not running")?;
        capture(Command::new("kill").arg(pid.to_string()))?;
        let pause = writer.wait_for_blocks(50, 120)?;
        Ok(((), format!("longest pause {} ms", pause.as_millis())))
    })?;
    report.step("the filesystem is frozen for a snapshot, and thawed", None, || {
        let snapshot = cluster.cairn_json(&["snapshot", "create", volume, "--volume", volume])?;
        ensure!(snapshot["freeze"] == "frozen", "{snapshot}");
        Ok(((), format!("longest pause {} ms", writer.wait_for_blocks(20, 120)?.as_millis())))
    })?;
    report.step("the volume grows under the mounted filesystem", None, || {
        let resize = ["volume", "resize", volume, "--size", "192Mi"];
        if volume == UBLK {
            return Ok(((), refused(cluster, &resize, "attach it again")?));
        }
        cairn(cluster, &resize)?;
        let size = device_len(&File::open(device)?)?;
        ensure!(size == 192 * MIB, "the device has {size} bytes");
        capture(Command::new("resize2fs").arg(device))?;
        writer.wait_for_blocks(20, 120)?;
        Ok(((), "128 -> 192 MiB".into()))
    })?;
    report.step("no write failed, no I/O error in the kernel's log", None, || {
        let written = writer.finish()?;
        unmount()?;
        let log = capture(&mut Command::new("dmesg"))?;
        if let Some(line) = log.lines().find(|line| line.contains("I/O error") || line.contains("EXT4-fs error")) {
            bail!("{line}");
        }
        Ok((written, String::new()))
    })
}

fn read_only(cluster: &Cluster, volume: &str, device: &Path) -> Result<((), String)> {
    cairn(cluster, &["volume", "detach", volume])?;
    ensure!(!device.exists() || device_len(&File::open(device)?)? == 0, "{} is still there", device.display());
    let exported = cluster.cairn_json(&["volume", "attach", volume, "--read-only"])?;
    let device = path(&exported)?;
    let written = File::options().write(true).open(&device).and_then(|file| file.write_all_at(&[1; 4096], 0));
    ensure!(written.is_err(), "the read-only device accepted a write");
    ensure!(device_len(&File::open(&device)?)? == 192 * MIB, "the device does not have its new size");
    cairn(cluster, &["volume", "detach", volume])?;
    Ok(((), device.display().to_string()))
}

fn cairn(cluster: &Cluster, args: &[&str]) -> Result<()> {
    capture(&mut cluster.cairn(args)).map(drop)
}

pub(super) fn path(exported: &Value) -> Result<PathBuf> {
    Ok(PathBuf::from(exported["device"].as_str().context("no device is named")?))
}

pub(super) fn mount(device: &Path) -> Result<()> {
    fs::create_dir_all(MOUNT_POINT)?;
    capture(Command::new("mount").args(["-t", "ext4", "-o", "errors=remount-ro"]).arg(device).arg(MOUNT_POINT))
        .map(drop)
}

pub(super) fn unmount() -> Result<()> {
    capture(Command::new("umount").arg(MOUNT_POINT)).map(drop)
}
