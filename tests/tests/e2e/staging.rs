//! The CSI node service on a real cluster: safety snapshots around tools that fail or are killed, read-only mounts of a
//! filesystem that was in use, fenced devices, and the scheduled trim.
//!
//! The test runs a node plugin of its own, whose `PATH` starts with a directory of faulty tools.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};
use cairn_proto::csi;
use cairn_tests::{Cluster, UpOptions, binary, capture, run, until};
use csi::controller_client::ControllerClient;
use csi::node_client::NodeClient;
use csi::volume_capability::access_mode::Mode;
use csi::volume_capability::{AccessMode, AccessType, MountVolume};
use serde_json::Value;
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint, Uri};

/// Overwrites the start of the device, as a resize2fs that goes wrong might.
const DESTROY: &str = r#"dd if=/dev/urandom of="$1" bs=64k seek=1 count=100 conv=fsync"#;

fn sh(script: &str) -> Result<String> {
    Ok(capture(Command::new("sh").args(["-ec", script]))?.trim().to_owned())
}

struct Plugin<'a> {
    cluster: &'a Cluster,
    runtime: Runtime,
    dir: PathBuf,
    process: Option<Child>,
}

impl<'a> Plugin<'a> {
    fn start(cluster: &'a Cluster) -> Result<Self> {
        let dir = cluster.dir().join("plugin");
        std::fs::create_dir_all(dir.join("bin"))?;
        let mut plugin = Self { cluster, runtime: Runtime::new()?, dir, process: None };
        std::os::unix::fs::symlink(plugin.flag("--attach")?, plugin.dir.join("attach.sock"))?;
        plugin.restart("0")?;
        Ok(plugin)
    }

    /// As the cluster's own plugin has it.
    fn flag(&self, name: &str) -> Result<String> {
        let line = std::fs::read_to_string(format!("/proc/{}/cmdline", self.cluster.pid("csi")?.context("no csi")?))?;
        Ok(line.split(['\0', '=']).skip_while(|word| *word != name).nth(1).context("no such flag")?.to_owned())
    }

    fn restart(&mut self, trim_interval: &str) -> Result<()> {
        self.stop();
        let socket = self.dir.join("csi.sock");
        let mut command = Command::new(binary()?);
        command.args(["csi", "--mode", "node", "--node", &self.flag("--node")?, "--meta", &self.flag("--meta")?]);
        command.args(["--trim-interval", trim_interval]).arg("--endpoint").arg(&socket);
        command.arg("--attach").arg(self.dir.join("attach.sock"));
        command.env("CAIRN_CREDENTIALS", self.cluster.credentials("node"));
        command.env("PATH", format!("{}/bin:{}", self.dir.display(), std::env::var("PATH")?));
        self.process = Some(command.spawn()?);
        until("the plugin's socket", 30, || Ok(std::os::unix::net::UnixStream::connect(&socket).ok().map(drop)))
    }

    fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            drop((process.kill(), process.wait()));
        }
    }

    /// Replaces a tool for its next run.
    fn sabotage(&self, tool: &str, script: &str) -> Result<()> {
        let path = self.dir.join("bin").join(tool);
        std::fs::write(&path, format!("#!/bin/sh\nrm \"$0\"\n{script}\n"))?;
        Ok(std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755))?)
    }

    fn node(&self) -> Result<NodeClient<Channel>> {
        let socket = self.dir.join("csi.sock");
        let connect = tower::service_fn(move |_: Uri| {
            let socket = socket.clone();
            async move { tokio::net::UnixStream::connect(socket).await.map(hyper_util::rt::TokioIo::new) }
        });
        let endpoint = Endpoint::from_static("http://csi.invalid");
        Ok(NodeClient::new(self.runtime.block_on(endpoint.connect_with_connector(connect))?))
    }

    fn cairn(&self, line: &str) -> Result<String> {
        Ok(capture(&mut self.cluster.cairn(&line.split(' ').collect::<Vec<_>>()))?.trim().to_owned())
    }

    fn handle(&self, volume: &str) -> Result<String> {
        Ok(self.cluster.cairn_json(&["volume", "info", volume])?["handle"].as_str().context("no handle")?.to_owned())
    }

    fn point(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }

    fn publish(&self, volume: &str, fs_type: &str, mode: Mode) -> Result<()> {
        let channel = crate::driver::dial(&self.runtime, self.cluster)?;
        Ok(crate::driver::publish(&self.runtime, &channel, &self.handle(volume)?, capability(fs_type, mode))?)
    }

    fn stage_as(&self, volume: &str, fs_type: &str, mode: Mode) -> Result<String> {
        self.publish(volume, fs_type, mode)?;
        let request = csi::NodeStageVolumeRequest {
            volume_id: self.handle(volume)?,
            staging_target_path: self.point(volume),
            volume_capability: Some(capability(fs_type, mode)),
            ..Default::default()
        };
        self.runtime.block_on(self.node()?.node_stage_volume(request))?;
        Ok(self.point(volume))
    }

    fn stage(&self, volume: &str) -> Result<String> {
        self.stage_as(volume, "", Mode::SingleNodeWriter)
    }

    fn unstage(&self, volume: &str) -> Result<()> {
        let request =
            csi::NodeUnstageVolumeRequest { volume_id: self.handle(volume)?, staging_target_path: self.point(volume) };
        self.runtime.block_on(self.node()?.node_unstage_volume(request))?;
        self.fence(volume)
    }

    /// Unpublishes the volume. That takes an attachment away, without telling the node.
    fn fence(&self, volume: &str) -> Result<()> {
        let mut controller = ControllerClient::new(crate::driver::dial(&self.runtime, self.cluster)?);
        let request = csi::ControllerUnpublishVolumeRequest { volume_id: self.handle(volume)?, ..Default::default() };
        Ok(self.runtime.block_on(controller.controller_unpublish_volume(request)).map(drop)?)
    }

    fn safety_snapshots(&self) -> Result<usize> {
        let all = self.cluster.cairn_json(&["snapshot", "ls"])?;
        let ready = |snapshot: &&Value| snapshot.to_string().contains("fs-maintenance") && snapshot["state"] == "ready";
        Ok(all.as_array().context("no list")?.iter().filter(ready).count())
    }

    /// Stages `old`, checks its file, and returns the filesystem's size in MiB.
    fn intact(&self) -> Result<u64> {
        let point = self.stage("old")?;
        ensure!(self.safety_snapshots()? == 0);
        Ok(sh(&format!("cd {point}; md5sum --quiet -c sum; df -m --output=size . | tail -1"))?.parse()?)
    }

    fn grow(&self, size: &str) -> Result<()> {
        self.unstage("old")?;
        self.cairn(&format!("volume resize old --size {size}")).map(drop)
    }

    /// Stages `old` with a resize2fs that runs `script` and then kills the plugin.
    fn die_in_resize(&mut self, script: &str) -> Result<()> {
        self.sabotage("resize2fs", &format!("{script}; kill -9 $PPID"))?;
        ensure!(self.stage("old").is_err() && self.safety_snapshots()? == 1);
        self.restart("0")
    }
}

impl Drop for Plugin<'_> {
    fn drop(&mut self) {
        self.stop();
        drop(sh(&format!("grep -o ' {}/[^ ]*' /proc/self/mounts | xargs -r -n1 umount -l", self.dir.display())));
    }
}

fn capability(fs_type: &str, mode: Mode) -> csi::VolumeCapability {
    csi::VolumeCapability {
        access_type: Some(AccessType::Mount(MountVolume { fs_type: fs_type.into(), ..MountVolume::default() })),
        access_mode: Some(AccessMode { mode: mode.into() }),
    }
}

fn cluster() -> Result<Cluster> {
    let (members, osds, osd_size) = (Some(1), Some(1), Some("40Gi"));
    Cluster::up(UpOptions { storage_only: true, members, osds, osd_size, ..UpOptions::default() })
}

#[test]
fn no_failure_of_a_filesystem_tool_loses_data() -> Result<()> {
    let mut cluster = cluster()?;
    let mut plugin = Plugin::start(&cluster)?;
    plugin.cairn("volume create old --size 8Mi")?;
    // As release 0.1.0 formats.
    run(Command::new("mkfs.ext4").args(["-q", "-b", "4096", "-m", "0", &plugin.cairn("volume attach old")?]))?;
    sh(&format!("cd {}; head -c 1M /dev/urandom > file; md5sum file > sum", plugin.stage("old")?))?;

    // A resize that fails, or that succeeds with a damaged result, is undone. The volume mounts, and says why it is small.
    for (end, words) in
        [("exit 1", "`resize2fs` failed with exit code 1"), ("kill -9 $$", "signal 9"), ("exit 0", "`e2fsck`")]
    {
        plugin.grow("64Mi")?;
        plugin.sabotage("resize2fs", &format!("{DESTROY}; {end}"))?;
        ensure!(plugin.intact()? < 8);
        let (volume_id, volume_path) = (plugin.handle("old")?, plugin.point("old"));
        let stats = csi::NodeGetVolumeStatsRequest { volume_id, volume_path, ..Default::default() };
        let stats = plugin.runtime.block_on(plugin.node()?.node_get_volume_stats(stats))?.into_inner();
        let message = stats.volume_condition.context("no condition")?.message;
        ensure!(message.contains(words) && message.contains("rolled back"), "{message}");
    }

    // So is a repair that gives up.
    plugin.unstage("old")?;
    sh(&format!("debugfs -w -R 'ssv state 3' {}", plugin.cairn("volume attach old")?))?;
    plugin.sabotage("e2fsck", &format!("shift 2; {DESTROY}; exit 4"))?;
    let error = plugin.stage("old").err().context("damage is reported")?.to_string();
    ensure!(error.contains("needs a decision") && error.contains("rolled back"), "{error}");
    ensure!(plugin.intact()? > 50);

    // The plugin dies, with the superblock gone too. The next stage rolls back, and grows.
    plugin.grow("128Mi")?;
    plugin.die_in_resize(&DESTROY.replace("seek=1", "seek=0"))?;
    ensure!(plugin.intact()? > 100);

    // The same after other attachments, as when the pod has moved between nodes.
    plugin.grow("256Mi")?;
    plugin.die_in_resize(DESTROY)?;
    for line in ["volume detach old", "volume attach old", "volume detach old"] {
        plugin.cairn(line)?;
    }
    ensure!(plugin.intact()? > 200);

    // What was written after the plugin died is kept. This growth also exceeds the reserved descriptor blocks.
    plugin.grow("512Mi")?;
    plugin.die_in_resize("true")?;
    let (device, point) = (plugin.cairn("volume attach old")?, plugin.point("old"));
    sh(&format!("mount {device} {point}; echo later > {point}/later; umount {point}"))?;
    plugin.grow("10Gi")?;
    ensure!(plugin.intact()? > 9000 && sh(&format!("cat {point}/later"))? == "later");
    plugin.unstage("old")?;
    drop(plugin);
    cluster.reset()
}

#[test]
fn dirty_journals_fenced_devices_and_deleted_files_are_handled() -> Result<()> {
    let mut cluster = cluster()?;
    let mut plugin = Plugin::start(&cluster)?;
    for fs_type in ["ext4", "xfs", "btrfs"] {
        read_only_after_a_crash(&plugin, fs_type).with_context(|| fs_type)?;
    }

    // The attachment is taken away from an idle device, which does not notice.
    let (volume_id, staging) = (plugin.handle("ext4")?, plugin.stage("ext4")?);
    let target = plugin.point("pod");
    plugin.fence("ext4")?;
    plugin.publish("ext4", "ext4", Mode::SingleNodeWriter)?;
    let publish = csi::NodePublishVolumeRequest {
        volume_id: volume_id.clone(),
        staging_target_path: staging.clone(),
        target_path: target.clone(),
        volume_capability: Some(capability("ext4", Mode::SingleNodeWriter)),
        ..Default::default()
    };
    plugin.runtime.block_on(plugin.node()?.node_publish_volume(publish))?;
    sh(&format!("cd {target}; cat last; head -c 32M /dev/urandom > large; sync -f .; rm large; sync -f ."))?;
    let unpublish = csi::NodeUnpublishVolumeRequest { volume_id, target_path: target };
    plugin.runtime.block_on(plugin.node()?.node_unpublish_volume(unpublish))?;

    let used = || -> Result<u64> {
        let rows = cluster.cairn_json(&["volume", "du", "ext4"])?;
        Ok(rows.as_array().context("no list")?.iter().filter_map(|row| row["used"].as_u64()).sum())
    };
    ensure!(used()? >= 32 << 20);
    plugin.restart("1s")?;
    until("the scheduled trim", 60, || Ok((used()? < 24 << 20).then_some(())))?;
    plugin.unstage("ext4")?;
    drop(plugin);
    cluster.reset()
}

/// The file `last` is only in the journal. Each read-only mount has it, and none changes the volume.
fn read_only_after_a_crash(plugin: &Plugin<'_>, fs_type: &str) -> Result<()> {
    plugin.cairn(&format!("volume create {fs_type} --size 300Mi"))?;
    let point = plugin.stage_as(fs_type, fs_type, Mode::SingleNodeWriter)?;
    sh(&format!("cd {point}; sync -f .; echo synced > last; sync last"))?;
    plugin.fence(fs_type)?;
    let device = sh(&format!("findmnt --noheadings --output SOURCE {point}"))?;
    until("the fence", 30, || Ok(sh(&format!("dd if={device} of=/dev/null bs=4k count=1 iflag=direct")).err()))?;
    plugin.unstage(fs_type)?;
    plugin.cairn(&format!("snapshot create before-{fs_type} --volume {fs_type}"))?;

    plugin.stage_as(fs_type, fs_type, Mode::MultiNodeReaderOnly)?;
    if fs_type == "ext4" {
        plugin.cluster.kill("attach")?;
    }
    ensure!(sh(&format!("cat {point}/last"))? == "synced" && sh(&format!("touch {point}/other")).is_err());
    until("the unstage", 60, || Ok(plugin.unstage(fs_type).ok()))?;
    let changed = plugin.cluster.cairn_json(&["volume", "diff", fs_type, "--from", &format!("before-{fs_type}")])?;
    ensure!(changed.as_array().is_some_and(Vec::is_empty), "{changed}");
    Ok(())
}
