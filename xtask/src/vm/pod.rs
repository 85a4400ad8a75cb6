//! The attach daemon as the chart runs it, on a kernel that needs `kernel-nbd`: outside the host's network namespace, with
//! the module not loaded, and with a `/dev` in which the kernel creates no nodes, like that of a kind node.
//!
//! This process and the cluster are in a network namespace of their own already; see `init.sh`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, capture, output, until};

use super::guest::{MOUNT_POINT, kernel, mount, path, unmount};
use super::writer::Writer;
use crate::report::Report;

const NODE_DEV: &str = "/tmp/node-dev";
const HOST_NETNS: &str = "--host-netns=/proc/1/ns/net";
const TIMEOUT_SECONDS: u64 = 120;

/// An attach daemon with the chart's flags. Dropping it kills it.
struct Pod {
    process: Child,
    socket: PathBuf,
    status_socket: String,
}

impl Pod {
    /// Pods of one node share a directory. All replace the socket of the cluster's own daemon, where the CLI looks.
    fn start(cluster: &Cluster, node: &str, name: &str, flags: &[&str]) -> Result<Self> {
        let own =
            fs::read_to_string(format!("/proc/{}/cmdline", cluster.pid("attach")?.context("attach is not running")?))?;
        let meta = own.split('\0').skip_while(|word| *word != "--meta").nth(1).context("attach has no --meta")?;
        let (socket, status_socket) =
            (cluster.dir().join("run/attach.sock"), format!("--status-socket=/tmp/{name}.sock"));
        let mut command = Command::new("unshare");
        // A container has no copy of the host's mounts, which would keep the device in use.
        let script =
            format!("umount {MOUNT_POINT} 2>/dev/null; mount --bind {NODE_DEV} /dev && exec cairn attach \"$@\"");
        command.args(["-m", "sh", "-c", &script, "sh"]);
        command.args([
            "--node",
            node,
            "--dir",
            &format!("/var/tmp/{node}"),
            "--meta",
            meta,
            "--take-over",
            &status_socket,
        ]);
        command.arg("--socket").arg(&socket).arg("--keeper-socket").arg(cluster.dir().join("run/keeper.sock"));
        Ok(Self { process: command.args(flags).spawn()?, socket, status_socket })
    }

    /// Waits until the startup probe passes (`None`), or fails with these words. Returns what it printed.
    fn wait_for_probe(&self, failure: Option<&str>) -> Result<String> {
        let mut said = String::new();
        let probed = until("the startup probe", TIMEOUT_SECONDS, || {
            let ended = output(
                Command::new("cairn").args(["ready", "attach", &self.status_socket, "--socket"]).arg(&self.socket),
            )?;
            said = String::from_utf8_lossy(&ended.stderr).trim().to_owned();
            let expected =
                failure.map_or(ended.status.success(), |words| !ended.status.success() && said.contains(words));
            Ok(expected.then_some(()))
        });
        probed.with_context(|| format!("its last output was {said:?}")).map(|()| said)
    }
}

impl Drop for Pod {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

pub(super) fn run(cluster: &Cluster, report: &mut Report) -> Result<()> {
    ensure!(
        fs::read_link("/proc/self/ns/net")? != fs::read_link("/proc/1/ns/net")?,
        "this is the host's network namespace"
    );
    // Without loop devices a newer kernel needs nbd too.
    shell(&format!(
        "rmmod loop && mkdir {NODE_DEV} && mount -t tmpfs dev {NODE_DEV} && cp -a /dev/null /dev/urandom {NODE_DEV}"
    ))?;
    let old = Pod::start(cluster, "node", "old", &[HOST_NETNS])?;
    report.step("a host without the module: not ready, and why", None, || {
        Ok(((), old.wait_for_probe(Some("modprobe nbd"))?))
    })?;
    report.step("the module is installed: attach loads it", None, || {
        ensure!(!Path::new("/sys/module/nbd").exists(), "the module is loaded already");
        shell("m=/lib/modules/$(uname -r); mkdir -p $m /sbin && cp /modules/nbd.ko $m && depmod")?;
        std::os::unix::fs::symlink("/bin/busybox", "/sbin/modprobe")?;
        Ok(((), old.wait_for_probe(None)?))
    })?;
    let (device, writer) = report.step("a volume is attached from another network namespace", None, || {
        capture(&mut cluster.cairn(&["volume", "create", "v", "--size", "64Mi"]))?;
        let exported = cluster.cairn_json(&["volume", "attach", "v"])?;
        ensure!(exported["exporter"] == "kernel-nbd", "{exported}");
        // Through the node that attach has created.
        let device = Path::new(NODE_DEV).join(path(&exported)?.strip_prefix("/dev")?);
        capture(Command::new("mkfs.ext4").arg("-q").arg(&device))?;
        mount(&device)?;
        let writer = Writer::start(&Path::new(MOUNT_POINT).join("numbers"))?;
        writer.wait_for_blocks(20, TIMEOUT_SECONDS)?;
        Ok(((device, writer), exported["device"].to_string()))
    })?;
    let new = report.step("a new pod takes the device over", None, || {
        let new = Pod::start(cluster, "node", "new", &[HOST_NETNS])?;
        new.wait_for_probe(None)?;
        drop(old);
        let pause = writer.wait_for_blocks(20, TIMEOUT_SECONDS)?;
        Ok((new, format!("longest pause {} ms", pause.as_millis())))
    })?;
    report.step("mounted again, every block is there; detached", None, || {
        let written = writer.finish()?;
        unmount()?;
        mount(&device)?;
        written.verify()?;
        unmount()?;
        capture(&mut cluster.cairn(&["volume", "detach", "v"]))?;
        Ok(((), format!("{} blocks written", written.blocks)))
    })?;
    drop(new);
    if kernel()? < (6, 4) {
        report.step("without --host-netns: not ready, and why", None, || {
            Ok(((), Pod::start(cluster, "other", "other", &[])?.wait_for_probe(Some("--host-netns"))?))
        })?;
    }
    Ok(())
}

fn shell(line: &str) -> Result<()> {
    capture(Command::new("sh").args(["-c", line])).map(drop)
}
