//! `cairn doctor` finds real faults, says how to fix them, and changes nothing.

use std::fs::{File, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use cairn_tests::{capture, find_program, output};
use serde_json::Value;

use super::{cairn, cairn_as_nobody};

/// Without the check of the ports, which other tests may hold.
const STORAGE: &str = "doctor --storage-only --base-port 0";

pub(super) struct Report(Vec<Value>);

impl Report {
    /// Also checks that the exit code, the overall status and the remedies agree with the checks.
    pub(super) fn of(command: &mut Command) -> Result<Self> {
        let answer = output(command.args(["-o", "json"]))?;
        let report: Value = serde_json::from_slice(&answer.stdout).with_context(|| format!("{answer:?}"))?;
        let checks = report["checks"].as_array().context("no checks")?.clone();
        let has_failed = checks.iter().any(|check| check["status"] == "failed");
        assert_eq!(answer.status.code(), Some(if has_failed { 5 } else { 0 }), "{report:#}");
        assert_eq!(report["status"] == "failed", has_failed, "{report:#}");
        assert!(checks.iter().all(|check| (check["status"] == "ok") == check["remedy"].is_null()), "{report:#}");
        Ok(Self(checks))
    }

    /// Asserts that a check of this name has this status, and these words in its subject, finding or remedy.
    #[track_caller]
    pub(super) fn has(&self, name: &str, status: &str, words: &[&str]) {
        let named: Vec<&Value> = self.0.iter().filter(|check| check["check"] == name).collect();
        let fits =
            |check: &&Value| check["status"] == status && words.iter().all(|word| check.to_string().contains(word));
        assert!(named.iter().any(fits), "no check `{name}` is {status} with {words:?}: {named:#?}");
    }

    fn count(&self, name: &str) -> usize {
        self.0.iter().filter(|check| check["check"] == name).count()
    }
}

/// A loop device over a sparse file. Dropping it unmounts and detaches it.
struct Disk {
    device: String,
    image: PathBuf,
    mounted_at: Option<PathBuf>,
}

impl Disk {
    fn new(image: PathBuf, size: u64, flags: &[&str]) -> Result<Self> {
        File::create(&image)?.set_len(size)?;
        let device = capture(Command::new("losetup").args(["--find", "--show"]).args(flags).arg(&image))?;
        Ok(Self { device: device.trim().to_owned(), image, mounted_at: None })
    }

    fn with_ext4(image: PathBuf) -> Result<Self> {
        let disk = Self::new(image, 1 << 30, &[])?;
        capture(Command::new("mkfs.ext4").args(["-q", "-O", "^has_journal", &disk.device, "16M"]))?;
        Ok(disk)
    }

    /// The kernel's counts of completed writes and discards, and the time of the file's last change.
    fn writes(&self) -> Result<String> {
        let stat = std::fs::read_to_string(format!("/sys/block/{}/stat", self.device.trim_start_matches("/dev/")))?;
        let fields: Vec<&str> = stat.split_whitespace().collect();
        Ok(format!("{} {} {:?}", fields[4], fields[11], self.image.metadata()?.modified()?))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if let Some(point) = &self.mounted_at {
            let _ = Command::new("umount").arg(point).status();
        }
        let _ = Command::new("losetup").args(["--detach", &self.device]).status();
    }
}

fn is_empty(dir: &Path) -> Result<bool> {
    Ok(std::fs::read_dir(dir)?.next().is_none())
}

#[test]
fn a_suitable_host_passes_and_is_left_as_it_was() -> Result<()> {
    let folder = tempfile::tempdir_in("/var/tmp")?;
    let dir = folder.path().join("new/cairn");
    let report = Report::of(&mut cairn(STORAGE, &dir)?)?;
    report.has("kernel", "ok", &[std::fs::read_to_string("/proc/sys/kernel/osrelease")?.trim()]);
    report.has("block-devices", "ok", &["exporter"]);
    report.has("filesystem", "ok", &["ext4"]);
    for name in ["privileges", "open-files", "memory", "clock", "directory", "flush-latency"] {
        assert_eq!(report.count(name), 1, "{name}");
    }
    assert!(report.0.iter().any(|check| check["finding"].to_string().contains("writes of 4 KiB")));
    assert!(report.0.iter().all(|check| check["status"] != "failed"), "{:#?}", report.0);
    assert!(is_empty(folder.path())?);
    Ok(())
}

#[test]
fn a_taken_port_is_reported_with_its_process() -> Result<()> {
    let (folder, listener) = (tempfile::tempdir()?, TcpListener::bind("127.0.0.1:0")?);
    let port = listener.local_addr()?.port();
    let doctor = |base: u16| cairn(&format!("doctor --storage-only --base-port {base}"), folder.path());
    let (subject, holder) = (format!("{port}/tcp"), format!("(pid {})", std::process::id()));
    Report::of(&mut doctor(port)?)?.has("ports", "failed", &[&subject, &holder, "--base-port"]);
    Report::of(&mut doctor(port - 10)?)?.has("ports", "warning", &[&subject, "an OSD may need"]);

    let answer = output(&mut doctor(port)?)?;
    let text = String::from_utf8(answer.stdout)?;
    assert!(text.lines().any(|line| line.starts_with("FAILED") && line.contains(&subject)), "{text}");
    assert!(answer.status.code() == Some(5) && text.contains("fix: stop that process"), "{text}");
    Ok(())
}

#[test]
fn only_a_blank_disk_passes_and_none_is_written() -> Result<()> {
    let folder = tempfile::tempdir_in("/var/tmp")?;
    let file = |name: &str| folder.path().join(name);
    let blank = Disk::new(file("blank"), 1 << 30, &[])?;
    let small = Disk::new(file("small"), 64 << 20, &[])?;
    let read_only = Disk::new(file("read-only"), 1 << 30, &["--read-only"])?;
    let held = Disk::new(file("held"), 1 << 30, &[])?;
    let flags = rustix::fs::OFlags::EXCL | rustix::fs::OFlags::CLOEXEC;
    let _holder = rustix::fs::open(&held.device, flags, rustix::fs::Mode::empty())?;
    let (formatted, mut mounted) = (Disk::with_ext4(file("formatted"))?, Disk::with_ext4(file("mounted"))?);
    std::fs::create_dir(file("point"))?;
    capture(Command::new("mount").args(["-o", "ro", &mounted.device]).arg(file("point")))?;
    mounted.mounted_at = Some(file("point"));
    symlink(&blank.device, file("same"))?;
    capture(Command::new("mkfifo").arg(file("fifo")))?;

    let disks = [&blank, &small, &read_only, &held, &formatted, &mounted];
    let writes = || disks.iter().map(|disk| disk.writes()).collect::<Result<Vec<_>>>();
    let (before, mut doctor) = (writes()?, cairn(STORAGE, &file("cairn"))?);
    doctor.args(disks.map(|disk| format!("--device={}", disk.device))).current_dir(folder.path());
    let report = Report::of(doctor.args(["--device=same", "--device=fifo", "--device=no such", "--device=formatted"]))?;
    assert_eq!(writes()?, before);

    let device = |disk: &Disk, status, words| report.has("device", status, &[&format!("\"{}\"", disk.device), words]);
    // A loop device is rotational if the disk below it is.
    let rotational = std::fs::read_to_string(blank.device.replace("/dev/", "/sys/block/") + "/queue/rotational")?;
    device(&blank, if rotational.trim() == "1" { "warning" } else { "ok" }, "is blank (1 GiB");
    device(&small, "failed", "too small");
    device(&read_only, "failed", "is read-only");
    device(&held, "failed", "is in use");
    device(&formatted, "failed", "ext4 filesystem");
    device(&mounted, "failed", &format!("is mounted at {}", file("point").display()));
    report.has("device", "failed", &["\"formatted\"", "ext4 filesystem"]);
    report.has("device", "failed", &["fifo", "neither a block device nor a file"]);
    report.has("device", "failed", &["does not exist", "cairn osd create 'no such'"]);
    assert_eq!(report.count("device"), 9, "two names of one device are one check");

    let report = Report::of(&mut cairn(STORAGE, &file("point/cairn"))?)?;
    report.has("flush-latency", "failed", &["Read-only file system"]);
    Ok(())
}

#[test]
fn a_missing_program_is_reported_with_its_package() -> Result<()> {
    let folder = tempfile::tempdir()?;
    for program in ["mkfs.ext4", "e2fsck", "debugfs", "losetup"] {
        symlink(find_program(program).context(program)?, folder.path().join(program))?;
    }
    let doctor = |line| Report::of(cairn(line, &folder.path().join("cairn"))?.env("PATH", folder.path()));
    let node = doctor("doctor --base-port 0")?;
    node.has("filesystem", "failed", &["without resize2fs\"", "apt-get install e2fsprogs"]);
    node.has("pod-programs", "failed", &["apt-get install containerd runc", "--storage-only"]);
    node.has("program", "warning", &["fstrim", "util-linux"]);
    let storage = doctor(STORAGE)?;
    storage.has("filesystem", "warning", &["resize2fs"]);
    assert_eq!((storage.count("pod-programs"), storage.count("program")), (0, 1));
    Ok(())
}

#[test]
fn a_user_is_told_what_only_root_can_check() -> Result<()> {
    let folder = tempfile::tempdir()?;
    std::fs::set_permissions(folder.path(), Permissions::from_mode(0o755))?;
    let disk = folder.path().join("disk");
    File::create(&disk)?.set_len(1 << 30)?;
    std::fs::set_permissions(&disk, Permissions::from_mode(0o600))?;
    let report = Report::of(cairn_as_nobody(STORAGE, &folder.path().join("cairn"))?.arg("--device").arg(disk))?;
    for name in ["privileges", "flush-latency", "device"] {
        report.has(name, "warning", &["sudo"]);
    }
    report.has("filesystem", "ok", &["ext4"]);
    Ok(())
}

#[test]
fn limits_and_unusable_directories_are_reported() -> Result<()> {
    let folder = tempfile::tempdir()?;
    std::fs::write(folder.path().join("cluster.json"), "{")?;
    let (plain, mut limited) = (cairn(STORAGE, folder.path())?, Command::new("prlimit"));
    limited.args(["--nofile=1024", "setpriv", "--bounding-set=-sys_admin"]);
    let report = Report::of(limited.arg(plain.get_program()).args(plain.get_args()))?;
    report.has("open-files", "warning", &["1024", "ulimit"]);
    report.has("privileges", "failed", &["CAP_SYS_ADMIN"]);
    report.has("directory", "failed", &["restore cluster.json"]);
    for (dir, words) in [("cluster.json/below".to_owned(), "not a directory"), ("x".repeat(100), "too deep")] {
        Report::of(&mut cairn(STORAGE, &folder.path().join(dir))?)?.has("directory", "failed", &[words]);
    }
    Ok(())
}
