//! OSD containers of the chart, as processes: they wait instead of exiting, find their disks under any name, and format only
//! what was there first. Selectors name only links in the test's directory, which lead to its own loop devices.

use std::fs::File;
use std::io::Read;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};
use cairn_tests::{binary, capture, output, until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

struct Disk {
    device: PathBuf,
    image: PathBuf,
}

impl Disk {
    fn is_blank(&self) -> Result<bool> {
        let mut start = vec![0; 1 << 20];
        File::open(&self.image)?.read_exact(&mut start)?;
        Ok(start.iter().all(|byte| *byte == 0))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("losetup").arg("--detach").arg(&self.device).status();
    }
}

struct Process {
    child: Child,
    log: tempfile::NamedTempFile,
}

impl Process {
    fn start(command: &mut Command) -> Result<Self> {
        let log = tempfile::NamedTempFile::new()?;
        Ok(Self { child: command.stderr(log.reopen()?).spawn()?, log })
    }

    fn wait_for_log(&self, text: &str) -> Result<()> {
        until(text, 120, || {
            let log = std::fs::read_to_string(self.log.path())?;
            ensure!(log.contains(text), "{log}");
            Ok(Some(()))
        })
    }

    /// Sends SIGTERM to the process, or to its child if it is `unshare`. Returns the exit code.
    fn stop(mut self) -> Result<Option<i32>> {
        let own = self.child.id();
        let children = std::fs::read_to_string(format!("/proc/{own}/task/{own}/children"))?;
        let pid = children.trim().parse().unwrap_or(own.cast_signed());
        kill_process(Pid::from_raw(pid).context("no pid")?, Signal::TERM)?;
        Ok(until("the process to stop", 30, || Ok(self.child.try_wait()?))?.code())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

struct Node {
    dir: tempfile::TempDir,
    meta: String,
    first_port: u16,
}

fn free_port() -> Result<u16> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?.port())
}

fn cairn(line: &str) -> Result<Command> {
    let mut command = Command::new(binary()?);
    command.args(line.split(' '));
    Ok(command)
}

/// As the first process of a container.
fn as_init(command: &Command) -> Command {
    let mut unshare = Command::new("unshare");
    unshare.args(["--pid", "--kill-child"]).arg(command.get_program()).args(command.get_args());
    unshare
}

impl Node {
    fn new() -> Result<Self> {
        let dir = tempfile::tempdir_in("/var/tmp")?;
        std::fs::create_dir(dir.path().join("names"))?;
        Ok(Self { dir, meta: format!("127.0.0.1:{}", free_port()?), first_port: free_port()? })
    }

    fn start_meta(&self) -> Result<Process> {
        let line = format!("meta --id=1 --listen={0} --members=1={0} --dir", self.meta);
        Process::start(cairn(&line)?.arg(self.dir.path().join("meta")))
    }

    fn disk(&self, name: &str) -> Result<Disk> {
        let image = self.dir.path().join(name);
        File::create(&image)?.set_len(1 << 30)?;
        let device = capture(Command::new("losetup").args(["--find", "--show"]).arg(&image))?.trim().into();
        Ok(Disk { device, image })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("names").join(name)
    }

    fn name(&self, name: &str, disk: &Disk) -> Result<()> {
        let _ = std::fs::remove_file(self.path(name));
        Ok(std::os::unix::fs::symlink(&disk.device, self.path(name))?)
    }

    /// Each index has its own loopback address, so that only the first port has to be free.
    fn osd(&self, index: u16) -> Result<Command> {
        let listen = format!("tcp:127.0.27.{}:{}", index + 1, self.first_port + index);
        cairn(&format!("osd --host=n1 --meta={} --listen={listen}", self.meta))
    }

    fn slot(&self, index: u16, entries: &Value) -> Result<Command> {
        let mut command = self.osd(index)?;
        command
            .args([format!("--slot=set-{index}"), format!("--slots={entries}")])
            .arg("--slots-dir")
            .arg(self.dir.path());
        Ok(command)
    }

    fn add(&self, device: &Path, flags: &str) -> Result<std::process::Output> {
        output(cairn(format!("disk add {flags}").trim())?.arg(device).arg("--slots-dir").arg(self.dir.path()))
    }
}

#[test]
fn an_osd_waits_for_the_cluster_follows_its_disk_and_is_replaced_only_on_request() -> Result<()> {
    let node = Node::new()?;
    let (original, newcomer) = (node.disk("original")?, node.disk("newcomer")?);
    let entries = json!([{"device": node.path("sdb")}]);
    node.name("sdb", &original)?;

    // The chart of release 0.1.0 names the device.
    let by_path = Process::start(node.osd(0)?.arg("--device").arg(node.path("sdb")))?;
    let unassigned = Process::start(&mut as_init(&node.slot(0, &entries)?))?;
    by_path.wait_for_log("waiting for the metadata service")?;
    unassigned.wait_for_log("waiting for the metadata service")?;
    assert_eq!(unassigned.stop()?, Some(0));
    let _meta = node.start_meta()?;
    by_path.wait_for_log("registered with the metadata service osd=osd-0")?;
    assert_eq!(by_path.stop()?, Some(0));

    // First without a record of the slot, then with one.
    node.name("sdb", &newcomer)?;
    for _ in 0..2 {
        let renamed = Process::start(&mut node.slot(0, &entries)?)?;
        renamed.wait_for_log("registered with the metadata service osd=osd-0")?;
        assert_eq!(renamed.stop()?, Some(0));
    }
    assert!(String::from_utf8(node.add(&node.path("sdb"), "")?.stderr)?.contains("every slot has its disk"));

    drop(original);
    let slot = Process::start(&mut node.slot(0, &entries)?)?;
    slot.wait_for_log("is missing")?;
    assert!(node.add(&node.path("sdb"), "--dry-run")?.status.success() && newcomer.is_blank()?);
    assert!(node.add(&node.path("sdb"), "")?.status.success());
    slot.wait_for_log("registered with the metadata service osd=osd-1")
}

#[test]
fn a_pattern_takes_the_blank_disks_of_the_first_start_and_no_later_one() -> Result<()> {
    let node = Node::new()?;
    let (used, first, late) = (node.disk("used")?, node.disk("first")?, node.disk("late")?);
    capture(Command::new("mkfs.ext4").args(["-q", "-F"]).arg(&used.device))?;
    let entry = json!({"device": node.path("ssd-*"), "match": {"minSize": "1Gi"}});
    let entries = json!([entry, entry]);
    node.name("ssd-used", &used)?;
    node.name("ssd-first", &first)?;
    let _meta = node.start_meta()?;
    let (zero, one) = (Process::start(&mut node.slot(0, &entries)?)?, Process::start(&mut node.slot(1, &entries)?)?);
    zero.wait_for_log("registered with the metadata service osd=osd-0")?;
    one.wait_for_log("holds other data")?;
    assert_eq!(one.stop()?, Some(0));

    node.name("ssd-late", &late)?;
    let one = Process::start(&mut node.slot(1, &entries)?)?;
    one.wait_for_log(&format!("{} is blank", late.device.display()))?;
    assert!(late.is_blank()? && !first.is_blank()?);
    let listed: Value = serde_json::from_str(&capture(cairn("disk ls -o json --slots-dir")?.arg(node.dir.path()))?)?;
    let shown = |disk: &Disk| {
        let found = listed["disks"].as_array()?.iter().find(|one| one["device"].as_str() == disk.device.to_str())?;
        Some((found["content"].as_str()?, found["slot"].as_str()))
    };
    assert_eq!([&used, &first, &late].map(shown), [("other", None), ("osd", Some("set-0")), ("blank", None)].map(Some));
    assert_eq!(listed["waiting"], json!(["set-1"]));
    for (disk, refusal) in [(&used, "holds other data"), (&first, "of slot set-0 already")] {
        assert!(String::from_utf8(node.add(&disk.device, "--slot=set-1")?.stderr)?.contains(refusal));
    }
    assert!(node.add(&late.device, "")?.status.success());
    one.wait_for_log("registered with the metadata service osd=osd-1")
}

#[test]
fn locate_waits_for_the_api_server_and_stops_as_a_containers_first_process() -> Result<()> {
    let (dir, silent) = (tempfile::tempdir()?, TcpListener::bind("127.0.0.1:0")?);
    let kubeconfig = json!({
        "clusters": [{"name": "c", "cluster": {"server": format!("http://{}", silent.local_addr()?)}}],
        "contexts": [{"name": "c", "context": {"cluster": "c"}}],
        "current-context": "c",
    });
    std::fs::write(dir.path().join("kubeconfig"), kubeconfig.to_string())?;
    let mut locate = as_init(cairn("locate n1 --wait --into")?.arg(dir.path()));
    let locate = Process::start(locate.env_clear().env("KUBECONFIG", dir.path().join("kubeconfig")))?;
    locate.wait_for_log("waiting for node n1")?;
    assert_eq!(locate.stop()?, Some(1));
    Ok(())
}
