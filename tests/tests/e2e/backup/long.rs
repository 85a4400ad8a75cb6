//! Backups as VolumeSnapshots, a frozen worker, and a full disk.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use cairn_tests::{capture, root, until};

use super::{MIB, Site, noise, small, text};

fn example(name: &str) -> Result<String> {
    Ok(std::fs::read_to_string(root().join("examples").join(name))?)
}

fn with_snapshot_kinds(site: Site) -> Result<Site> {
    site.add_directory("")?;
    site.kube("apply -f tests/tests/group_kinds.yaml")?;
    until("the snapshot kinds", 30, || site.kube("get volumesnapshotclass").map(Some))?;
    Ok(site)
}

fn read_claim(site: &Site, claim: &str) -> Result<String> {
    site.apply(&example("pod.yaml")?.replace("claimName: data", &format!("claimName: {claim}")))?;
    until("the pod", 90, || site.cluster.in_pod("shell", "cat /data/file").map(Some))
}

#[test]
fn a_volume_snapshot_is_a_backup_that_another_cluster_restores() -> Result<()> {
    let mut old = with_snapshot_kinds(Site::on(small(false)?)?)?;
    old.kube("apply -f examples/claim.yaml -f examples/pod.yaml")?;
    until("the pod", 60, || old.cluster.in_pod("shell", "echo saved > /data/file").map(Some))?;
    let manifest = example("backup.yaml")?.replace("backupTarget: offsite", "backupTarget: t");
    old.apply(&manifest)?;
    until("the restored claim", 90, || {
        Ok(old.cluster.object("pvc", "from-backup")?.filter(|claim| claim["status"]["phase"] == "Bound"))
    })?;
    old.cluster.in_pod("shell", "echo later > /data/file")?;
    old.kube("delete pod shell")?;
    ensure!(read_claim(&old, "from-backup")? == "saved\n");
    let backup = old.list("backup ls pvc/default/data")?.pop().context("no backup")?;

    let mut site = with_snapshot_kinds(old.beside(small(false)?))?;
    site.apply(&format!(
        "apiVersion: snapshot.storage.k8s.io/v1\nkind: VolumeSnapshotContent\nmetadata: {{name: imported}}\n\
         spec: {{driver: csi.cairn.dev, deletionPolicy: Retain, source: {{snapshotHandle: '{}'}},\n  \
         volumeSnapshotRef: {{name: data-backup, namespace: default}}}}\n---\n\
         apiVersion: snapshot.storage.k8s.io/v1\nkind: VolumeSnapshot\nmetadata: {{name: data-backup}}\n\
         spec: {{source: {{volumeSnapshotContentName: imported}}}}\n---\n{}",
        text(&backup["handle"]),
        manifest.rsplit("---\n").next().unwrap_or_default().replace("1Gi", "2Gi"),
    ))?;
    ensure!(read_claim(&site, "from-backup")? == "saved\n");
    let blocks: u64 = site.cluster.in_pod("shell", "df -m /data | awk 'NR == 2 {print $2}'")?.trim().parse()?;
    ensure!(blocks > 1800, "the filesystem has {blocks} MiB");
    site.cluster.reset()?;

    old.run("backup wait --timeout 2m")?;
    old.kube("delete volumesnapshot data-backup")?;
    until("the backup to be deleted", 60, || Ok(old.ids("")?.is_empty().then_some(())))?;
    old.cluster.reset()
}

/// A child process that is killed when this is dropped.
struct Worker(std::process::Child);

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_frozen_worker_that_wakes_after_a_collection_harms_nothing() -> Result<()> {
    let mut site = Site::on(small(true)?)?;
    site.add_directory("--bandwidth 24Mi --delete-delay 0")?;
    let model = noise(96 * MIB, 1);
    site.import("v", &model, "")?;
    let job = site.json("backup create v --no-wait")?;
    until("a pack", 60, || Ok((!site.packs()?.is_empty()).then_some(())))?;
    let frozen = site.cluster.pid("backup-worker")?.context("no worker")?.to_string();
    capture(Command::new("kill").args(["-STOP", &frozen]))?;

    let meta = text(&site.json("meta ls")?[0]["address"]);
    let mut second = Command::new(cairn_tests::binary()?);
    second.args(["backup-worker", "--name", "second", "--listen", "127.0.0.1:0", "--meta", &meta, "--secrets"]);
    second.arg(site.cluster.dir().join("backup")).env("CAIRN_CREDENTIALS", site.cluster.credentials("backup-worker"));
    let second = Worker(second.spawn()?);
    ensure!(site.await_job(&job)?["state"] == "done");
    site.run(&format!("backup rm {}", site.ids("")?[0]))?;
    until("the packs to be deleted", 30, || Ok(site.run("backup gc").and(site.packs())?.is_empty().then_some(())))?;
    let id = text(&site.back_up("v")?["id"]);

    capture(Command::new("kill").args(["-CONT", &frozen]))?;
    drop(second);
    until("the first worker's lease", 90, || {
        Ok(site.list("backup target ls")?[0]["worker"].as_str().filter(|name| *name != "second").map(drop))
    })?;
    site.run("backup target sync")?;
    site.run("backup gc")?;
    ensure!(site.ids("")? == [&*id] && site.json("backup verify")?["succeeded"] == 1);
    site.check_restore(&id, &model)?;
    site.cluster.reset()
}

struct Mount(std::path::PathBuf);

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
fn a_full_directory_lists_nothing_and_the_backup_succeeds_once_there_is_space() -> Result<()> {
    let mut site = Site::on(small(true)?)?;
    std::fs::create_dir(site.path("bucket"))?;
    let mount = Mount(site.path("bucket"));
    capture(Command::new("mount").args(["-t", "tmpfs", "-o", "size=40M", "tmpfs"]).arg(&mount.0))?;
    site.add_directory("")?;
    let model = noise(64 * MIB, 2);
    site.import("v", &model, "")?;
    site.refuses("backup create v", "free space there")?;
    ensure!(site.ids("")?.is_empty());
    capture(Command::new("mount").args(["-o", "remount,size=100M"]).arg(&mount.0))?;
    site.check_restore(&text(&site.back_up("v")?["id"]), &model)?;
    site.cluster.reset()
}
