//! Corrupts one block in each kind of file of one node, in turn. Reads stay correct. The node either repairs itself or
//! reports what must be replaced, and the test then replaces it.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use cairn_tests::{Cluster, UpOptions, nbd, nbdcopy, noise, run, until};

const BLOCK: u64 = 4096;

/// The outcome for a process whose files were corrupted.
#[derive(Debug, PartialEq, Eq)]
enum End {
    Heals,
    IsReplaced,
}

/// Changes every byte of one block.
fn rot(file: &Path, at: u64) -> Result<()> {
    let file = OpenOptions::new().read(true).write(true).open(file).context("cannot open what is to rot")?;
    let len = (file.metadata()?.len() - at).min(BLOCK);
    let mut block = vec![0; len as usize];
    file.read_exact_at(&mut block, at)?;
    block.iter_mut().for_each(|byte| *byte ^= 0x5a);
    file.write_all_at(&block, at)?;
    Ok(file.sync_all()?)
}

/// The files below a folder by their kind, which is their name without numbers; the largest of each.
fn kinds(dir: &Path, found: &mut BTreeMap<String, PathBuf>) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        // Files may be deleted while they are listed.
        let Ok(metadata) = path.metadata() else { continue };
        if metadata.is_dir() {
            kinds(&path, found)?;
            continue;
        }
        let below = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let kind = format!("{below}/{name}").replace(|c: char| c.is_ascii_digit(), "");
        let len = |path: &PathBuf| path.metadata().map_or(0, |metadata| metadata.len());
        if metadata.len() > found.get(&kind).map_or(0, len) {
            found.insert(kind, path);
        }
    }
    Ok(())
}

/// A process's log from this byte offset on.
fn said(cluster: &Cluster, role: &str, since: usize) -> Result<String> {
    let log = std::fs::read(cluster.dir().join(format!("log/{role}.log")))?;
    Ok(String::from_utf8_lossy(log.get(since..).unwrap_or_default()).into_owned())
}

fn members(cluster: &Cluster) -> Result<Vec<serde_json::Value>> {
    cluster.cairn_json(&["meta", "ls"])?.as_array().cloned().context("no list of members")
}

/// Picks a running voter that is not the leader.
fn follower(cluster: &Cluster) -> Result<u64> {
    until("three members that are there", 60, || {
        let Ok(members) = members(cluster) else { return Ok(None) };
        let there = members.iter().filter(|m| m["reachable"] == true && m["learner"] == false).count();
        let follower = members.iter().find(|m| m["leader"] == false).and_then(|m| m["id"].as_u64());
        Ok(follower.filter(|_| there == 3))
    })
}

/// Kills a process, and waits for the outcome of its restart.
fn end_of(cluster: &Cluster, role: &str, is_well: impl Fn() -> Result<bool>) -> Result<End> {
    let since = said(cluster, role, 0)?.len();
    let killed = cluster.kill(role)?;
    let mut life = (killed, Instant::now());
    until(&format!("{role} to heal or to say what to do"), 60, || {
        if said(cluster, role, since)?.contains("replace") {
            return Ok(Some(End::IsReplaced));
        }
        let pid = cluster.pid(role)?.unwrap_or(killed);
        if pid != life.0 {
            life = (pid, Instant::now());
        }
        let stays = pid != killed && life.1.elapsed() > Duration::from_secs(2);
        Ok((stays && is_well()?).then_some(End::Heals))
    })
}

/// Checks that the volume still has the data that was written.
fn holds(cluster: &Cluster, written: &Path) -> Result<()> {
    let read = written.with_extension("read");
    nbdcopy(&nbd(cluster, "v")?, &read.to_string_lossy())?;
    assert!(std::fs::read(written)? == std::fs::read(&read)?, "what was written is not what is read");
    Ok(std::fs::remove_file(read)?)
}

/// A cluster with a volume, and what was written to it.
fn begin(folder: &Path) -> Result<(Cluster, PathBuf)> {
    let cluster = Cluster::up(UpOptions { storage_only: true, ..UpOptions::default() })?;
    let written = folder.join("written");
    noise(&written, 16, 1)?;
    run(&mut cluster.cairn(&["volume", "create", "v", "--size", "16Mi"]))?;
    nbdcopy(&written.to_string_lossy(), &nbd(&cluster, "v")?)?;
    Ok((cluster, written))
}

#[test]
fn a_rotten_block_in_any_file_of_a_member_costs_nothing() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (mut cluster, written) = begin(folder.path())?;
    rot_members(&cluster, &written)?;
    cluster.reset()
}

#[test]
fn a_rotten_block_in_any_part_of_an_osd_costs_nothing() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (mut cluster, written) = begin(folder.path())?;
    rot_osds(&cluster, &written)?;
    cluster.reset()
}

fn rot_members(cluster: &Cluster, written: &Path) -> Result<()> {
    let mut files = BTreeMap::new();
    kinds(&cluster.dir().join(format!("meta-{}", follower(cluster)?)), &mut files)?;
    assert!(["MEMBER", "WITNESS", "CURRENT"].iter().all(|name| files.keys().any(|kind| kind.ends_with(name))));
    let mut ends = BTreeMap::new();
    for kind in files.into_keys() {
        let id = follower(cluster)?;
        let (role, mut files) = (format!("meta-{id}"), BTreeMap::new());
        kinds(&cluster.dir().join(&role), &mut files)?;
        // A new member does not have every file yet.
        let Some(file) = files.get(&kind) else { continue };
        rot(file, file.metadata()?.len() / 2 / BLOCK * BLOCK)?;
        let is_back = || Ok(members(cluster)?.iter().any(|m| m["id"] == id && m["reachable"] == true));
        let end = end_of(cluster, &role, is_back)?;
        if end == End::IsReplaced {
            run(&mut cluster.cairn(&["meta", "replace", &id.to_string()]))?;
        }
        holds(cluster, written)?;
        ends.insert(kind, end);
    }
    println!("members: {ends:?}");
    Ok(())
}

/// The offsets of the superblocks and of the newest log record in an OSD's file. Corruption of the index and of data is
/// tested by `store` and `scrub.rs`.
fn places(device: &Path) -> Result<BTreeMap<&'static str, u64>> {
    let file = File::open(device)?;
    let mut places = BTreeMap::from([("superblock A", 0), ("superblock B", 64 << 10)]);
    let (mut newest, mut head) = (0, [0; 40]);
    for at in (1 << 20..file.metadata()?.len()).step_by(BLOCK as usize) {
        file.read_exact_at(&mut head, at)?;
        let lsn = u64::from_le_bytes(head[32..].try_into()?);
        if head.starts_with(b"CWAL") && lsn >= newest {
            newest = lsn;
            places.insert("log", at);
        }
    }
    Ok(places)
}

/// Checks that every copy is healthy again.
fn healthy(cluster: &Cluster) -> Result<()> {
    let status = || Ok(cluster.cairn_json(&["health"]).ok().filter(|health| health["status"] == "OK"));
    until("the cluster to be healthy", 120, status).map(|_| ())
}

/// The process of an OSD. OSDs are numbered in the order in which they registered.
fn role_of(cluster: &Cluster, osd: usize) -> Result<String> {
    let osds = cluster.cairn_json(&["osd", "ls"])?;
    let one = osds.as_array().and_then(|osds| osds.iter().find(|one| one["id"] == osd));
    let addresses = one.with_context(|| format!("there is no osd-{osd}"))?["addresses"].to_string();
    let role = (0..3).map(|slot| format!("osd-{slot}")).find(|role| addresses.contains(&format!("{role}.")));
    role.with_context(|| format!("whose addresses are {addresses}?"))
}

fn rot_osds(cluster: &Cluster, written: &Path) -> Result<()> {
    let (mut ends, folder) = (Vec::new(), written.parent().context("it lies in a folder")?);
    for (osd, place) in [(0, "superblock A"), (0, "superblock B"), (1, "log")] {
        let role = role_of(cluster, osd)?;
        let device = cluster.dir().join(format!("{role}.img"));
        rot(&device, *places(&device)?.get(place).with_context(|| format!("no {place} in {role}"))?)?;
        let is_up = || {
            let osds = cluster.cairn_json(&["osd", "ls"])?;
            Ok(osds.as_array().is_some_and(|osds| osds.iter().any(|one| one["id"] == osd && one["up"] == true)))
        };
        let end = end_of(cluster, &role, is_up)?;
        holds(cluster, written)?;
        if end == End::IsReplaced {
            let other = folder.join(format!("instead-of-{osd}"));
            run(&mut cluster.cairn(&["osd", "create", "--size", "2Gi", &other.to_string_lossy()]))?;
            let osds = cluster.cairn_json(&["osd", "ls"])?;
            let newest = osds.as_array().into_iter().flatten().filter_map(|osd| osd["id"].as_u64()).max();
            let (old, new) = (osd.to_string(), newest.context("no OSDs")?.to_string());
            run(&mut cluster.cairn(&["osd", "replace", &old, "--with", &new, "--wait", "--timeout", "120"]))?;
            run(&mut cluster.cairn(&["osd", "remove", &old]))?;
        }
        healthy(cluster)?;
        let scrub = cluster.cairn_json(&["pool", "scrub", "default", "--deep", "--wait"])?;
        assert!(scrub["blocks"].as_u64() > Some(0) && scrub["damaged_blocks"] == 0, "{scrub}");
        holds(cluster, written)?;
        ends.push((place, end));
    }
    println!("OSDs: {ends:?}");
    assert!(ends[..2].iter().all(|(_, end)| *end == End::Heals), "one superblock is enough: {ends:?}");
    Ok(())
}
