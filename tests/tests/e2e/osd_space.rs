//! An OSD's thin file on a small filesystem: the host fills up and recovers, space returns, and the file grows.

use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, capture, noise, output, run, until};

const MIB: u64 = 1 << 20;

/// A tmpfs of 400 MiB, which is unmounted when this is dropped.
struct SmallFilesystem(PathBuf);

impl SmallFilesystem {
    fn mount() -> Result<Self> {
        let dir = PathBuf::from(format!("/var/tmp/cairn-{}-small", std::process::id()));
        std::fs::create_dir(&dir)?;
        let small = Self(dir);
        capture(Command::new("mount").args(["-t", "tmpfs", "-o", "size=400M", "cairn-test"]).arg(&small.0))?;
        Ok(small)
    }
}

impl Drop for SmallFilesystem {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
        let _ = std::fs::remove_dir(&self.0);
    }
}

/// The health check with this code, as JSON text.
fn check(cluster: &Cluster, code: &str) -> Result<Option<String>> {
    let health: serde_json::Value =
        serde_json::from_slice(&output(&mut cluster.cairn(&["health", "-o", "json"]))?.stdout)?;
    let mut checks = health["checks"].as_array().into_iter().flatten();
    Ok(checks.find(|check| check["code"] == code).map(ToString::to_string))
}

fn allocated(file: &Path) -> Result<u64> {
    Ok(file.metadata()?.blocks() * 512)
}

#[test]
fn an_osd_follows_the_space_of_its_host() -> Result<()> {
    let small = SmallFilesystem::mount()?;
    let options = UpOptions { storage_only: true, members: Some(1), osds: Some(1), ..UpOptions::default() };
    let cluster = Cluster::up(options)?;
    // The only OSD that holds data is the one on the small filesystem.
    let file = small.0.join("osd.img");
    run(cluster.cairn(&["osd", "create", "--size", "1Gi", "--device-class", "small"]).arg(&file))?;
    run(&mut cluster.cairn(&[
        "pool",
        "create",
        "small",
        "--size",
        "1",
        "--failure-domain",
        "osd",
        "--device-class",
        "small",
    ]))?;
    let pid = cluster.pid("osd-1")?.context("osd-1 does not run")?;
    let source = cluster.dir().join("data");
    noise(&source, 160, 1)?;
    let data = std::fs::read(&source)?;

    let ballast = small.0.join("ballast");
    let mut filler = File::create(&ballast)?;
    while filler.write_all(&data[..MIB as usize]).is_ok() {}
    drop(filler);
    let nearfull = until("OSD_HOST_NEARFULL", 60, || check(&cluster, "OSD_HOST_NEARFULL"))?;
    ensure!(nearfull.contains("osd-1") && nearfull.contains(&*file.to_string_lossy()), "{nearfull}");
    std::thread::scope(|scope| {
        let import = scope.spawn(|| run(cluster.cairn(&["volume", "import", "--pool", "small"]).arg(&source).arg("v")));
        let full = until("OSD_HOST_FULL", 60, || check(&cluster, "OSD_HOST_FULL"));
        std::fs::remove_file(&ballast)?;
        import.join().expect("the import does not panic")?;
        ensure!(full?.contains("less than 16 MiB"), "the detail lacks the free space");
        Ok(())
    })?;
    until("the end of OSD_HOST_FULL", 60, || Ok(check(&cluster, "OSD_HOST_FULL")?.is_none().then_some(())))?;
    let copy = cluster.dir().join("copy");
    run(cluster.cairn(&["volume", "export", "v"]).arg(&copy))?;
    ensure!(std::fs::read(&copy)? == data, "the volume differs");

    let before = allocated(&file)?;
    run(&mut cluster.cairn(&["volume", "rm", "v", "--now"]))?;
    OpenOptions::new().write(true).open(&file)?.set_len(3 << 30)?;
    until("a volume that needs the new capacity", 60, || {
        Ok(capture(&mut cluster.cairn(&["volume", "create", "big", "--pool", "small", "--size", "2Gi"])).ok())
    })?;
    until("the return of the space", 120, || Ok((allocated(&file)? < before - 128 * MIB).then_some(())))?;
    ensure!(cluster.pid("osd-1")? == Some(pid), "the OSD restarted");

    OpenOptions::new().write(true).open(&file)?.set_len(2 << 30)?;
    let log = cluster.dir().join("log/osd-1.log");
    until("the refusal of a smaller file", 60, || {
        Ok(std::fs::read_to_string(&log)?.contains("has shrunk").then_some(()))
    })
}
