//! Writes the golden clusters of one build. Expected hashes come from a model in memory, not from the cluster.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::site::{KEY_FILE, NODE, OSD_SIZE, Site};
use super::{Ending, items, pattern};
use crate::cluster::processes_of;
use crate::shell::{capture, sha256, until};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
/// The limit for the archives of one version together.
const MAX_BYTES: u64 = 5_000_000;
const LISTINGS: [&str; 6] =
    ["pool ls", "volume ls", "snapshot ls", "snapshot-group ls", "volume-group ls", "trash list"];
/// The volume that only an uncommitted Raft entry creates.
const UNCOMMITTED: &str = "created-by-uncommitted-entry";

/// Writes both clusters of `version` into `folder`, which exists.
///
/// # Errors
/// When a command fails, or the killed cluster has no pending entries.
pub fn write(binary: &Path, version: u64, folder: &Path) -> Result<()> {
    let mut bytes = 0;
    for (number, ending) in [Ending::Clean, Ending::Killed].into_iter().enumerate() {
        println!("writing the {} cluster of version {version}", ending.name());
        let site = Site::new(binary, &format!("v{version}-{}", ending.name()))?;
        // The name of a cluster's cgroup contains a port, so golden clusters that run at once need different ones.
        let port = 20_000 + 200 * version + 100 * number as u64;
        site.line(&format!("up --node {NODE} --osd-size {OSD_SIZE} --base-port {port}"))?;
        let mut writer = Writer { site: &site, volumes: BTreeMap::new(), expected: json!({}) };
        writer.expected["build"] = site.line("--version")?.into();
        writer.fill()?;
        if version >= 5 {
            writer.encrypted()?;
        }
        if version >= 7 {
            writer.backed_up()?;
        }
        match ending {
            Ending::Clean => writer.stop()?,
            Ending::Killed => writer.kill()?,
        }
        for (name, content) in &writer.volumes {
            writer.expected["volumes"][name] = sha256(content)?.into();
        }
        std::fs::write(ending.expected(folder), format!("{:#}\n", writer.expected))?;
        bytes += pack(&site, &ending.archive(folder))?;
        site.remove()?;
    }
    ensure!(bytes <= MAX_BYTES, "the archives have {bytes} bytes, and the limit is {MAX_BYTES}; write less data");
    Ok(())
}

struct Writer<'a> {
    site: &'a Site,
    /// What each volume must contain.
    volumes: BTreeMap<String, Vec<u8>>,
    expected: Value,
}

impl Writer<'_> {
    fn fill(&mut self) -> Result<()> {
        let site = self.site;
        std::fs::create_dir(site.root().join("files"))?;
        site.line("pool create split --failure-domain osd --pg-count 2")?;
        site.line("pool create pair --failure-domain osd --pg-count 4 --size 2")?;
        site.line("pool set pair --quota 1Gi --max-volumes 50")?;
        self.snapshots_and_clones()?;
        self.diffs()?;

        self.create("divided", 32, "--pool split")?;
        self.write(
            "divided",
            "before the split",
            &(0..8).map(|object| (object * 4 * MIB, 16 * KIB)).collect::<Vec<_>>(),
        )?;
        self.snapshot("divided", "divided-1")?;
        site.line("pool set split --pgs 8 --wait")?;
        self.write("divided", "after the split", &[(4 * KIB, 4 * KIB), (21 * MIB, 128 * KIB)])?;

        self.create("moved", 8, "--pool default")?;
        self.write("moved", "before the move", &[(0, 128 * KIB), (5 * MIB, 8 * KIB)])?;
        site.line("volume move moved --pool pair --wait")?;
        self.write("moved", "after the move", &[(64 * KIB, 4 * KIB)])?;

        // Ten years is the longest retention.
        self.create("trashed", 4, "--pool default --retention 3650d")?;
        self.write("trashed", "trashed", &[(MIB, 32 * KIB)])?;
        site.line("volume rm trashed")?;
        self.expected["trash"]["trashed"] = sha256(&self.volumes.remove("trashed").context("no model")?)?.into();
        self.claim()
    }

    /// Keys of two versions, a clone that shares its source's key, an encrypted clone of plain data, and a rekeyed volume.
    fn encrypted(&mut self) -> Result<()> {
        let site = self.site;
        site.line(&format!("key generate {KEY_FILE}"))?;
        self.create("secret", 8, "--pool default --encryption secret")?;
        self.write("secret", "secret 1", &[(0, 8 * KIB), (4 * MIB - 4 * KIB, 8 * KIB)])?;
        self.snapshot("secret", "secret-1")?;
        site.line("volume create secret-clone --from secret-1")?;
        site.line(&format!("key generate {KEY_FILE}"))?;
        site.line("volume rotate-key secret")?;
        site.line("snapshot create plain-parent --volume moved")?;
        site.line("volume create encrypted-clone --from plain-parent --pool default --encryption secret")?;
        for (clone, source) in [("secret-clone", "secret"), ("encrypted-clone", "moved")] {
            self.volumes.insert(clone.into(), self.volumes[source].clone());
            self.write(clone, clone, &[(4 * KIB, 4 * KIB)])?;
        }
        self.create("rekeyed", 4, "--pool default")?;
        self.write("rekeyed", "before the rekey", &[(MIB, 8 * KIB)])?;
        site.line("volume rekey rekeyed --encryption secret").map(drop)
    }

    /// A target, a policy, and a volume that has changed since its backup.
    fn backed_up(&mut self) -> Result<()> {
        let site = self.site;
        let bucket = site.root().join("files/bucket");
        site.line(&format!("backup target add golden {} --key-file {KEY_FILE}", bucket.display()))?;
        site.line("backup policy add golden --schedule @daily --selector backup --keep 9 --paused")?;
        self.create("backed-up", 4, "--pool default --label backup=yes")?;
        self.write("backed-up", "before the backup", &[(0, 8 * KIB), (2 * MIB, 8 * KIB)])?;
        let id = site.json("backup policy run golden")?["backups"][0]["id"].take();
        self.expected["backup"] = json!({"id": id, "sha256": self.hash("backed-up")?});
        self.write("backed-up", "after the backup", &[(4 * KIB, 4 * KIB)])
    }

    fn snapshots_and_clones(&mut self) -> Result<()> {
        self.create("base", 12, "--pool default --label purpose=golden --iops 100000")?;
        // Small writes go through the OSD's log and large ones beside it. One crosses an object boundary.
        self.write("base", "base 1", &[(0, 4 * KIB), (MIB, 512 * KIB), (4 * MIB - 8 * KIB, 16 * KIB)])?;
        self.snapshot("base", "base-1")?;
        self.site.line("volume create clone --from base-1")?;
        self.volumes.insert("clone".into(), self.volumes["base"].clone());
        self.write("base", "base 2", &[(MIB + 4 * KIB, 8 * KIB), (9 * MIB, 128 * KIB)])?;
        self.discard("base", MIB + 256 * KIB, 128 * KIB)?;
        self.snapshot("base", "base-2")?;
        self.write("base", "base 3", &[(0, 8 * KIB), (12 * MIB - 4 * KIB, 4 * KIB)])?;
        self.write("clone", "clone 1", &[(MIB, 4 * KIB), (6 * MIB, 96 * KIB)])?;
        self.snapshot("clone", "clone-1")?;
        self.site.line("volume create second-clone --from clone-1")?;
        self.volumes.insert("second-clone".into(), self.volumes["clone"].clone());
        self.write("second-clone", "second clone", &[(6 * MIB + 8 * KIB, 4 * KIB)])?;

        self.site.line("volume-group create both --volume base --volume clone")?;
        self.site.line("snapshot-group create moment --volume-group both")?;
        for volume in ["base", "clone"] {
            self.expected["snapshots"][format!("moment.{volume}")] =
                json!({"volume": volume, "sha256": self.hash(volume)?});
            self.write(volume, "after the group", &[(2 * MIB, 4 * KIB)])?;
        }
        Ok(())
    }

    /// Snapshot names are unique in a cluster, so the source of the diffs is deleted to let them be imported.
    fn diffs(&mut self) -> Result<()> {
        self.create("origin", 8, "--pool default")?;
        self.write("origin", "origin 1", &[(0, 256 * KIB), (7 * MIB, 4 * KIB)])?;
        self.site.line("snapshot create origin-1 --volume origin")?;
        self.site.line("volume export origin files/full.diff --snapshot origin-1 --diff")?;
        let full = self.hash("origin")?;
        self.write("origin", "origin 2", &[(8 * KIB, 4 * KIB), (5 * MIB, 64 * KIB)])?;
        self.discard("origin", 128 * KIB, 64 * KIB)?;
        self.site.line("snapshot create origin-2 --volume origin")?;
        self.site.line("volume export origin files/incremental.diff --snapshot origin-2 --from origin-1")?;
        self.expected["diffs"] = json!([
            {"file": "files/full.diff", "sha256": full},
            {"file": "files/incremental.diff", "sha256": self.hash("origin")?},
        ]);
        for line in ["snapshot rm origin-1", "snapshot rm origin-2", "volume rm origin"] {
            self.site.line(line)?;
        }
        self.volumes.remove("origin");
        Ok(())
    }

    fn claim(&mut self) -> Result<()> {
        let site = self.site;
        site.create_claim("data", None)?;
        site.in_pod(&["data"], "seq 1 20000 >/data/file")?;
        let file: String = (1..=20_000).map(|number| format!("{number}\n")).collect();
        let spec = json!({"source": {"persistentVolumeClaimName": "data"}});
        let version = "snapshot.storage.k8s.io/v1";
        site.apply(
            &json!({"apiVersion": version, "kind": "VolumeSnapshot", "metadata": {"name": "data"}, "spec": spec}),
        )?;
        until("the VolumeSnapshot", 60, || {
            Ok((site.json("get volumesnapshot data")?["status"]["readyToUse"] == true).then_some(()))
        })?;
        self.expected["claim"] = json!({
            "sha256": sha256(file.as_bytes())?,
            "volume_handle": site.json("get pv")?["items"][0]["spec"]["csi"]["volumeHandle"],
            "snapshot_handle": site.json("get volumesnapshotcontents")?["items"][0]["status"]["snapshotHandle"],
        });
        Ok(())
    }

    /// Records the listings and writes the metadata backup, once no deletion is in progress.
    fn record(&mut self) -> Result<()> {
        self.site.finish_deletions()?;
        // `cairn up` waits for this state.
        until("a healthy cluster", 20, || self.site.line("health").map(Some))?;
        self.expected["cluster_id"] = self.site.json("status")?["cluster_id"].take();
        for listing in LISTINGS {
            self.expected["listings"][listing] = self.site.json(listing)?;
        }
        self.site.line("meta backup files/meta.backup").map(drop)
    }

    fn stop(&mut self) -> Result<()> {
        self.record()?;
        let checkpoint = self.site.gauge("meta-1", "cairn_meta_raft_checkpoint_index")?;
        ensure!(checkpoint == 0, "the Raft log may be truncated: there is a checkpoint at index {checkpoint}");
        self.site.line("down").map(drop)
    }

    /// Leaves acknowledged writes that the OSDs have only as pending log entries, a deleted snapshot that is not merged yet,
    /// an attached volume, and an uncommitted Raft entry.
    fn kill(&mut self) -> Result<()> {
        let site = self.site;
        self.create("busy", 16, "--pool default")?;
        self.write("busy", "busy 1", &[(0, 256 * KIB), (8 * MIB, 8 * KIB)])?;
        self.record()?;
        site.line("snapshot create merging --volume busy")?;
        let processes = Processes::of(site)?;
        let last = [(4 * KIB, 8 * KIB), (4 * MIB, 256 * KIB), (8 * MIB, 4 * KIB), (12 * MIB, 4 * KIB)];
        site.write("busy", &self.model("busy", "busy 2", &last))?;
        processes.signal("osd-", Signal::STOP)?;
        site.line("snapshot rm merging")?;
        let deletions = site.json("status")?["deletions"].take();
        ensure!(items(&deletions).count() == 1, "the snapshot's deletion is not in progress: {deletions}");
        self.expected["pending"]["deletions"] = deletions;
        self.leave_raft_entry(&processes)?;
        drop(processes);

        for osd in 0..3 {
            let report = until("the OSD's file to be released", 30, || {
                site.json(&format!("osd verify cluster/osd-{osd}.img")).map(Some)
            })?;
            ensure!(
                report["pending_entries"].as_u64() > Some(0),
                "osd-{osd} has no pending entry; run this again: {report}"
            );
            self.expected["pending"][format!("osd-{osd}")] =
                json!({"log_records": report["log_records"], "pending_entries": report["pending_entries"]});
        }
        Ok(())
    }

    /// Two of the three members store the entry and none knows that. Every later leader therefore has it, and commits it.
    fn leave_raft_entry(&mut self, processes: &Processes) -> Result<()> {
        let site = self.site;
        let members = site.json("meta ls")?;
        let leader = items(&members).find(|member| member["leader"] == true).context("there is no leader")?;
        let (id, address) =
            leader["id"].as_u64().zip(leader["address"].as_str()).context("the leader has no address")?;
        let [leader, follower, other] = [id, id % 3 + 1, (id + 1) % 3 + 1].map(|id| format!("meta-{id}"));
        let stored = |member: &str| {
            let mut grep = Command::new("grep");
            grep.args(["-rqF", UNCOMMITTED]).arg(site.dir().join(member));
            until(&format!("the entry in the log of {member}"), 20, || Ok(grep.status()?.success().then_some(())))?;
            until(&format!("an uncommitted entry on {member}"), 20, || {
                let [commit, last] =
                    ["commit", "last"].map(|name| site.gauge(member, &format!("cairn_meta_raft_{name}_index")));
                let (commit, last) = (commit?, last?);
                Ok((last > commit).then(|| json!({"commit_index": commit, "last_index": last})))
            })
        };
        processes.signal(&other, Signal::STOP)?;
        processes.signal(&follower, Signal::STOP)?;
        let mut create =
            site.cairn(&["volume", "create", UNCOMMITTED, "--size", "4Mi", "--pool", "default", "--meta", address]);
        let mut client = create.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let on_leader = stored(&leader);
        client.kill()?;
        client.wait()?;
        self.expected["pending"][&leader] = on_leader?;
        processes.signal(&leader, Signal::STOP)?;
        // The entry waits in the follower's socket.
        processes.signal(&follower, Signal::CONT)?;
        self.expected["pending"][&follower] = stored(&follower)?;
        self.expected["uncommitted_volume"] = UNCOMMITTED.into();
        let default_pool = &mut self.expected["listings"]["pool ls"][0];
        for (key, more) in [("volumes", 1), ("provisioned", 4 * MIB)] {
            default_pool[key] = default_pool[key].as_u64().map(|before| before + more).into();
        }
        self.volumes.insert(UNCOMMITTED.into(), vec![0; 4 * MIB as usize]);
        Ok(())
    }

    fn create(&mut self, volume: &str, mib: u64, flags: &str) -> Result<()> {
        self.volumes.insert(volume.into(), vec![0; (mib * MIB) as usize]);
        self.site.line(&format!("volume create {volume} --size {mib}Mi {flags}")).map(drop)
    }

    /// Applies writes, given as offset and length, to the model, and returns their data.
    fn model(&mut self, volume: &str, tag: &str, extents: &[(u64, u64)]) -> Vec<(u64, Vec<u8>)> {
        let content = self.volumes.get_mut(volume).expect("the volume was created");
        let apply = |&(offset, len): &(u64, u64)| {
            let data = pattern(tag, offset, len as usize);
            content[offset as usize..][..data.len()].copy_from_slice(&data);
            (offset, data)
        };
        extents.iter().map(apply).collect()
    }

    fn write(&mut self, volume: &str, tag: &str, extents: &[(u64, u64)]) -> Result<()> {
        self.site.write(volume, &self.model(volume, tag, extents))?;
        self.site.line(&format!("volume detach {volume}")).map(drop)
    }

    fn discard(&mut self, volume: &str, offset: u64, len: u64) -> Result<()> {
        self.volumes.get_mut(volume).expect("the volume was created")[offset as usize..][..len as usize].fill(0);
        let device = self.site.line(&format!("volume attach {volume}"))?;
        capture(Command::new("blkdiscard").args([format!("--offset={offset}"), format!("--length={len}"), device]))?;
        self.site.line(&format!("volume detach {volume}")).map(drop)
    }

    fn snapshot(&mut self, volume: &str, name: &str) -> Result<()> {
        self.expected["snapshots"][name] = json!({"volume": volume, "sha256": self.hash(volume)?});
        self.site.line(&format!("snapshot create {name} --volume {volume}")).map(drop)
    }

    fn hash(&self, volume: &str) -> Result<String> {
        sha256(&self.volumes[volume])
    }
}

/// The cluster's processes by role, the supervisor first. Dropping this kills them all.
struct Processes(Vec<(String, Pid)>);

impl Processes {
    fn of(site: &Site) -> Result<Self> {
        let state: Value = serde_json::from_slice(&std::fs::read(site.dir().join("run/state.json"))?)?;
        let with_pid = |(name, pid): (String, u64)| Some((name, Pid::from_raw(pid as i32)?));
        Ok(Self(processes_of(&state).into_iter().filter_map(with_pid).collect()))
    }

    /// Signals the roles whose names start with `prefix`.
    fn signal(&self, prefix: &str, signal: Signal) -> Result<()> {
        let mut chosen = self.0.iter().filter(|(name, _)| name.starts_with(prefix));
        chosen.try_for_each(|(name, pid)| kill_process(*pid, signal).with_context(|| format!("cannot signal {name}")))
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for (_, pid) in &self.0 {
            let _ = kill_process(*pid, Signal::KILL);
        }
    }
}

/// Writes the archive and returns its size. `cairn up` makes again what is left out.
fn pack(site: &Site, archive: &Path) -> Result<u64> {
    for osd in 0..3 {
        // An OSD writes zeros ahead of use. As holes they read the same, and unpack faster.
        capture(Command::new("fallocate").arg("--dig-holes").arg(site.dir().join(format!("osd-{osd}.img"))))?;
    }
    let mut tar = Command::new("tar");
    tar.args([
        "--sparse",
        "--sort=name",
        "--mtime=@0",
        "--owner=0",
        "--group=0",
        "--numeric-owner",
        "--one-file-system",
    ]);
    // The storage credentials stay. They have expired in a later test, as those of a cluster that was off for months.
    let left_out = ["log", "run", "pki/*.*", "kubeconfig", "containerd", "agent"];
    tar.arg("--no-wildcards-match-slash").args(left_out.map(|name| format!("--exclude=cluster/{name}")));
    tar.args(["--exclude=LOG", "--exclude=LOG.old.*", "--use-compress-program=gzip -9n", "-cf"]).arg(archive);
    capture(tar.arg("-C").arg(site.root()).args(["cluster", "files"]))?;
    Ok(std::fs::metadata(archive)?.len())
}
