//! The seccomp profiles of OSDs in files, disks selected by a pattern, and `kubectl cairn`.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cairn_tests::{capture, noise, output};
use serde_json::{Value, json};

use super::plugin::Plugin;
use crate::kubernetes::{Kube, Writer};

const TIMEOUT_SECONDS: u64 = 120;
const NODE: &str = "node-1";

/// A loop device, and the only link to it that the chart's pattern matches.
struct Disk {
    device: PathBuf,
    link: PathBuf,
}

impl Disk {
    fn attach(image: &Path, link: PathBuf) -> Result<Self> {
        File::create(image)?.set_len(2 << 30)?;
        let device = capture(Command::new("losetup").args(["--find", "--show"]).arg(image))?.trim().into();
        let disk = Self { device, link };
        symlink(&disk.device, &disk.link)?;
        Ok(disk)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.link);
        // A device that is still open goes when the node stops.
        let _ = Command::new("losetup").arg("--detach").arg(&self.device).status();
    }
}

pub(super) fn platform(k: &Kube) -> Result<()> {
    let folder = tempfile::tempdir_in("/var/tmp")?;
    // The chart accepts only paths below /dev, which the node shares with this machine.
    let names = tempfile::Builder::new().prefix("cairn-test-").tempdir_in("/dev")?;
    let link = names.path().join("disk-1");
    let first = Disk::attach(&folder.path().join("first"), link.clone())?;
    let selected = json!({"device": names.path().join("disk-*"), "match": {"minSize": "2Gi"}});
    let values = json!({"osds": [
        {"name": "files", "disks": [{"size": "2Gi"}, {"size": "2Gi"}]},
        {
            "name": "fast", "nodeSelector": {"disks": "yes"}, "seccompProfile": {"type": "Unconfined"},
            "disks": [{"size": "2Gi"}, selected],
        },
    ]});
    k.kubectl(&format!("label node {NODE} disks=yes"))?;
    k.install(&[&k.values(&values.to_string())?])?;
    k.wait_ready_for_claims()?;
    let writer = Writer::start(k, "w")?;

    let log = |set: &str, osd: &str| k.kubectl(&format!("logs -n cairn daemonset/cairn-osd-{set} -c {osd}"));
    // Whether the default profile allows io_uring depends on the version of containerd.
    for (set, osd, engine) in [("files", "osd-0", ""), ("fast", "osd-0", "io_uring"), ("fast", "osd-1", "io_uring")] {
        let log = log(set, osd)?;
        ensure!(log.contains(&format!("engine=\"{engine}")), "{osd} of {set} does not log the engine {engine}: {log}");
    }
    for (set, mode) in [("files", "2"), ("fast", "0")] {
        let status = k.kubectl(&format!("exec -n cairn daemonset/cairn-osd-{set} -c osd-0 -- cat /proc/1/status"))?;
        ensure!(
            status.contains(&format!("Seccomp:\t{mode}")),
            "osd-0 of {set} is not in seccomp mode {mode}: {status}"
        );
    }

    let plugin = Plugin::install(k, folder.path())?;
    commands(&plugin, &writer)?;

    // The disk is lost while its pod is away, and a blank one takes its name.
    k.kubectl(&format!("label node {NODE} disks-"))?;
    k.until("the OSD pod to stop", TIMEOUT_SECONDS, || {
        Ok(k.items("pods -n cairn -l app.kubernetes.io/component=osd-fast")?.is_empty().then_some(()))
    })?;
    drop(first);
    let second = Disk::attach(&folder.path().join("second"), link.clone())?;
    k.kubectl(&format!("label node {NODE} disks=yes"))?;
    k.until("the slot to wait", TIMEOUT_SECONDS, || Ok(log("fast", "osd-1")?.contains("is blank").then_some(())))?;
    let mut start = vec![0; 1 << 20];
    File::open(&second.device)?.read_exact(&mut start)?;
    ensure!(start.iter().all(|byte| *byte == 0), "a disk that appeared later was formatted");
    ensure!(
        plugin.json(&format!("--node {NODE} disk ls"))?["waiting"] == json!(["fast-1"]),
        "no slot is shown as waiting"
    );
    plugin.json(&format!("--node {NODE} disk add {}", link.display()))?;
    k.until("the new OSD", TIMEOUT_SECONDS, || Ok((k.cairn_json("osd ls")?[4]["up"] == true).then_some(())))?;
    // Two OSDs stopped together, so some PGs may wait for the lost one until it is replaced.
    let lost = k.until("the other OSD of the pod", TIMEOUT_SECONDS, || {
        let osds = k.cairn_json("osd ls")?;
        let down: Vec<&Value> = osds.as_array().into_iter().flatten().filter(|osd| osd["up"] == false).collect();
        Ok((down.len() == 1).then(|| down[0]["id"].clone()))
    })?;
    capture(&mut plugin.command(&format!("osd replace {lost} --with 4 --wait --timeout {TIMEOUT_SECONDS}")))?;
    capture(&mut plugin.command(&format!("osd remove {lost}")))?;
    writer.wait_progress(TIMEOUT_SECONDS)?;
    writer.verify().map(drop)
}

/// Each way in which the plugin runs a command.
fn commands(plugin: &Plugin<'_>, writer: &Writer) -> Result<()> {
    let (k, file) = (plugin.k, |name: &str| plugin.folder.join(name));
    let context = k.kubectl("config current-context")?;
    let osds = plugin.json(&format!("osd ls -n cairn --context {}", context.trim()))?;
    ensure!(osds.as_array().map(Vec::len) == Some(4), "expected four OSDs: {osds}");
    for (line, expected) in [("volume info none", 4), ("status --context none", 3), ("status -n default", 3), ("up", 2)]
    {
        let ended = output(&mut plugin.command(line))?;
        ensure!(ended.status.code() == Some(expected), "`{line}` should exit with {expected}: {ended:?}");
    }

    noise(&file("in"), 32, 7)?;
    File::options().write(true).open(file("in"))?.write_all_at(&[1; 4096], (1 << 30) - 4096)?;
    plugin.json("volume import in imported")?;
    plugin.json("volume export imported out")?;
    capture(Command::new("cmp").args([file("in"), file("out")]))?;
    plugin.json("meta backup backup")?;
    ensure!(fs::read(file("backup"))?.starts_with(b"CAIRNMB1"), "the backup is not in the local file");
    plugin.json("upgrade finalize --dry-run")?;
    let explained = plugin.json(&format!("-n cairn explain pvc {} -n default", writer.claim()))?;
    ensure!(explained["whole"] == true, "{explained}");
    let attached = plugin.json(&format!("--node {NODE} volume attach imported"))?;
    ensure!(attached["device"].as_str().is_some_and(|device| device.starts_with("/dev/")), "{attached}");
    plugin.json(&format!("--node {NODE} volume detach imported"))?;

    // The command in the pod ends with the plugin.
    let is_running = || anyhow::Ok(k.exec("cairn", "cairn-meta-0", "ps")?.contains("cairn bench"));
    let mut bench = plugin.command("bench --size 8Mi --iodepth 1 --runtime 600").spawn()?;
    let began = k.until("the benchmark to run", TIMEOUT_SECONDS, || Ok(is_running()?.then_some(())));
    capture(Command::new("kill").args(["-INT", &bench.id().to_string()]))?;
    let status = bench.wait().context("cannot wait for the plugin")?;
    began?;
    ensure!(!status.success() && !is_running()?, "the benchmark outlived the plugin, which ended with {status}");
    Ok(())
}
