//! Measures volumes on real processes: the time to create, snapshot and clone one, the space of a snapshot, the effect of
//! deletion on other clients, and flushes per write. Each result is printed on a line that begins with `figure:`.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cairn_proto::csi;
use cairn_tests::{Cluster, UpOptions, against_target, beside_a_client, capture, nbd, run, tool, until};
use csi::controller_client::ControllerClient;
use csi::volume_capability::access_mode::Mode;
use csi::volume_capability::{AccessMode, AccessType, BlockVolume};
use csi::volume_content_source::{SnapshotSource, Type as Source, VolumeSource};

use crate::driver;

const ROUNDS: usize = 15;

fn storage() -> Result<Cluster> {
    Cluster::up(UpOptions { storage_only: true, osd_size: Some("16Gi"), ..UpOptions::default() })
}

fn fio(uri: &str, args: &str) -> Result<()> {
    capture(tool("fio")?.args(["--name=figures", "--ioengine=nbd", &format!("--uri={uri}")]).args(args.split(' ')))
        .map(drop)
}

/// Compares the median time of several rounds, each with a unique name, with a target. Returns the last round's result.
fn timed(what: &str, target_ms: u64, mut round: impl FnMut(String) -> Result<String>) -> Result<String> {
    let (mut took, mut made) = (Vec::new(), String::new());
    for number in 0..ROUNDS {
        let began = Instant::now();
        made = round(format!("{}-{number}", what.replace(' ', "-")))?;
        took.push(began.elapsed());
    }
    took.sort_unstable();
    let what = format!("{what} ({:.1?} to {:.1?})", took[0], took[ROUNDS - 1]);
    against_target(&what, took[ROUNDS / 2], Duration::from_millis(target_ms)).map(|()| made)
}

#[test]
fn snapshots_and_clones_cost_the_same_at_any_size() -> Result<()> {
    let mut cluster = storage()?;
    let runtime = tokio::runtime::Runtime::new()?;
    let controller = ControllerClient::new(driver::dial(&runtime, &cluster)?);
    let stored = || cluster.counted(["cairn_osd_space_bytes{", "used"]);
    // Warm up with a write, because new OSDs keep the disk busy for a moment.
    let mut written = stored()? + f64::from(3 * (256 << 20));
    run(&mut cluster.cairn(&["volume", "create", "first", "--size", "256Mi"]))?;
    fio(&nbd(&cluster, "first")?, "--rw=write --bs=1m --iodepth=4")?;
    run(&mut cluster.cairn(&["snapshot", "create", "first", "--volume", "first"]))?;
    until("it to be counted", 60, || Ok((stored()? >= written).then_some(())))?;
    for mib in [64, 10 << 10] {
        let create = |name, source: Option<Source>| {
            let request = csi::CreateVolumeRequest {
                name,
                capacity_range: Some(csi::CapacityRange { required_bytes: mib << 20, limit_bytes: 0 }),
                volume_capabilities: vec![csi::VolumeCapability {
                    access_type: Some(AccessType::Block(BlockVolume {})),
                    access_mode: Some(AccessMode { mode: Mode::SingleNodeWriter.into() }),
                }],
                volume_content_source: source.map(|source| csi::VolumeContentSource { r#type: Some(source) }),
                ..Default::default()
            };
            let reply = runtime.block_on(controller.clone().create_volume(request))?.into_inner();
            Ok(reply.volume.context("no volume")?.volume_id)
        };
        let volume = timed(&format!("create {mib} MiB"), 10, |name| create(name, None))?;
        // 64 KiB into each of its objects; it stays attached.
        let uri = nbd(&cluster, &format!("id:{volume}"))?;
        fio(&uri, &format!("--rw=write:4032k --bs=64k --iodepth=16 --io_size={}k", mib * 16))?;
        let snapshot = timed(&format!("snapshot {mib} MiB"), 50, |name| {
            let request = csi::CreateSnapshotRequest { name, source_volume_id: volume.clone(), ..Default::default() };
            let reply = runtime.block_on(controller.clone().create_snapshot(request))?.into_inner();
            Ok(reply.snapshot.filter(|snapshot| snapshot.ready_to_use).context("it is not ready")?.snapshot_id)
        })?;
        let of_snapshot = Some(Source::Snapshot(SnapshotSource { snapshot_id: snapshot }));
        timed(&format!("restore {mib} MiB"), 30, |name| create(name, of_snapshot.clone()))?;
        let of_volume = Some(Source::Volume(VolumeSource { volume_id: volume }));
        timed(&format!("clone {mib} MiB"), 30, |name| create(name, of_volume.clone()))?;
        // OSDs report usage periodically. Once these 8 MiB are counted, so is any space that snapshots and clones took before.
        fio(&uri, "--rw=write --bs=1m --size=8m")?;
        written += (3 * ((mib << 14) + (8 << 20))) as f64;
    }
    let stored = until("all to be counted", 60, || Ok(Some(stored()?).filter(|stored| *stored >= written)))?;
    let extra = (stored / written - 1.0) * 100.0;
    println!("figure: space of index, snapshots and clones together: {extra:.2} % of the data (target 1 %)");
    ensure!(extra < 1.0, "{stored} bytes are stored, {written} were written");
    cluster.reset()
}

#[test]
fn deleting_shows_its_progress_and_gives_way_to_clients() -> Result<()> {
    let mut cluster = storage()?;
    let cairn = |line: &str| run(&mut cluster.cairn(&line.split(' ').collect::<Vec<_>>()));
    let fill = |volume| fio(&nbd(&cluster, volume)?, "--rw=write --bs=1m --iodepth=4");
    cairn("volume create v --size 96Mi")?;
    fill("v")?;
    cairn("snapshot create s --volume v")?;
    cairn("volume create c --from s")?;
    fill("v")?;
    fill("c")?;
    cairn("volume detach c")?;
    beside_a_client(&cluster, "a clone and a snapshot are deleted", || {
        cairn("volume rm c")?;
        cairn("snapshot rm s")?;
        let progress = "of volume `v`: ";
        until("progress", 60, || Ok(capture(&mut cluster.cairn(&["status"]))?.contains(progress).then_some(())))?;
        until("its end", 120, || Ok((cluster.cairn_json(&["status"])?["deleting"] == 0).then_some(())))
    })?;
    let found = capture(&mut cluster.cairn(&["gc", "--dry-run"]))?;
    ensure!(found.starts_with("0 orphans") || found.contains(" 0 orphans"), "{found}");
    cluster.reset()
}

#[test]
fn writes_that_come_together_share_their_flushes() -> Result<()> {
    const WRITES: u32 = 4000;
    let mut cluster = storage()?;
    run(&mut cluster.cairn(&["volume", "create", "v", "--size", "64Mi"]))?;
    let uri = nbd(&cluster, "v")?;
    let flushes = || cluster.counted(["cairn_osd_disk_operations_total{", "flush"]);
    // A single write is flushed by at least two of three OSDs, even if one falls out of sync.
    for (depth, allowed) in [(1, 0.66..2.0), (32, 0.0..1.0)] {
        let before = flushes()?;
        fio(&uri, &format!("--rw=randwrite --bs=4k --iodepth={depth} --number_ios={WRITES}"))?;
        let each = (flushes()? - before) / f64::from(3 * WRITES);
        println!("figure: flushes for each 4 KiB write and OSD at queue depth {depth}: {each:.2}");
        ensure!(allowed.contains(&each), "it should be within {allowed:?}");
    }
    cluster.reset()
}
