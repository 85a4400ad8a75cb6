//! Benchmarks the control plane on real processes and a disk: three members, three OSDs, every commit synced. Peer runs are
//! interleaved with Cairn's. Clients are spread over all members, as real ones are, although using only the leader is faster.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use cairn_meta_client::MetaClient;
use cairn_proto::meta::{CreateSnapshotRequest, CreateVolumeRequest, SnapshotRef, snapshot_ref};
use cairn_tests::{Cluster, UpOptions, capture, interrupt, nbd, nbdcopy, root};
use clap::{Parser, ValueEnum, value_parser};
use serde_json::Value;

use crate::kv::{self, Call, Etcd};
use crate::measurements::{CAIRN, Measurements, Runs};
use crate::{claims, dashboard, synthetic};

const CREATE: &str = "create a volume";
const ATTACHED: &str = "snapshot of an attached volume";
const DETACHED: &str = "snapshot of a detached volume";
const CLONE: &str = "clone of a snapshot";
const ROUNDS: u32 = 30;

#[derive(Parser)]
pub(crate) struct Options {
    /// What to measure.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "volumes,kv,claims")]
    parts: Vec<Part>,
    /// Also measure volumes on this other system. `kv` is always compared with etcd.
    #[arg(long, value_parser = ["ceph"])]
    peer: Option<String>,
    /// Milliseconds of each run of `kv`.
    #[arg(long, default_value_t = 3000, value_parser = value_parser!(u64).range(10..))]
    ms: u64,
    #[command(flatten)]
    runs: Runs,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Create, snapshot and clone, through the client library.
    Volumes,
    /// Commits and reads through the etcd API.
    Kv,
    /// From a claim to Bound.
    Claims,
    /// The pages of `cairn dashboard`. It leaves 10 000 volumes, so name it last.
    Dashboard,
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(options: &Options) -> Result<()> {
    interrupt::install()?;
    let storage_only = !options.parts.contains(&Part::Claims);
    // Without TLS, like the etcd and the Ceph that it is compared with.
    let up = UpOptions { storage_only, plaintext: true, osd_size: Some("16Gi"), ..UpOptions::default() };
    let mut cluster = Cluster::up(up)?;
    let file: Value = serde_json::from_slice(&std::fs::read(cluster.dir().join("cluster.json"))?)?;
    let members = file["members"].as_array().context("the cluster's file lists no members")?;
    let members: Vec<String> = members.iter().filter_map(|one| Some(one["address"].as_str()?.to_owned())).collect();
    let mut measurements = Measurements::default();
    for part in &options.parts {
        match part {
            Part::Volumes => volumes(&cluster, &members, options, &mut measurements).await?,
            Part::Kv => beside_etcd(&members, options, &mut measurements).await?,
            Part::Claims => claims::measure(&cluster, options.runs.count, &mut measurements).await?,
            Part::Dashboard => dashboard::measure(&cluster, &members, options.runs.count, &mut measurements).await?,
        }
    }
    measurements.report("control", &options.runs)?;
    cluster.reset()
}

async fn beside_etcd(members: &[String], options: &Options, measurements: &mut Measurements) -> Result<()> {
    let etcd = Etcd::up()?;
    for (call, clients) in [(Call::Put, 1), (Call::Put, 64), (Call::Range, 1), (Call::Range, 64)] {
        for _ in 0..options.runs.count {
            for (of, members) in [(CAIRN, members), ("etcd", &etcd.members)] {
                interrupt::check()?;
                for (unit, value) in kv::load(members, call, clients, Duration::from_millis(options.ms)).await? {
                    measurements.add(&format!("{call:?} by {clients}, {unit}").to_lowercase(), of, value);
                }
            }
        }
    }
    Ok(())
}

async fn volumes(
    cluster: &Cluster,
    members: &[String],
    options: &Options,
    measurements: &mut Measurements,
) -> Result<()> {
    let ceph = options.peer.as_ref().map(|_| Ceph::up()).transpose()?;
    let data = cluster.dir().join("data");
    std::fs::write(&data, vec![7; 1 << 20])?;
    for run in 0..options.runs.count {
        interrupt::check()?;
        let clients = members.iter().map(|member| MetaClient::new(&[member])).collect::<Result<Vec<_>, _>>()?;
        let client = |round: u32| &clients[round as usize % clients.len()];
        let name = |kind: &str, round: u32| format!("{kind}-{run}-{round}");
        let source = name("volume", 0);
        let create = async |kind, round, source| -> Result<()> {
            let request = CreateVolumeRequest { name: name(kind, round), size: 64 << 20, source, ..Default::default() };
            Ok(client(round).create_volume(request).await.map(drop)?)
        };
        let snapshot = async |kind, round| -> Result<()> {
            let request = CreateSnapshotRequest {
                name: name(kind, round),
                volume: synthetic::named(&source),
                ..Default::default()
            };
            Ok(client(round).create_snapshot(request).await.map(drop)?)
        };
        measurements.p50(CREATE, ROUNDS, async |round| create("volume", round, None).await).await?;
        nbdcopy(&data.to_string_lossy(), &nbd(cluster, &source)?)?;
        measurements.p50(ATTACHED, ROUNDS, async |round| snapshot("attached", round).await).await?;
        capture(&mut cluster.cairn(&["volume", "detach", &source]))?;
        measurements.p50(DETACHED, ROUNDS, async |round| snapshot("detached", round).await).await?;
        let of = |round| Some(SnapshotRef { by: Some(snapshot_ref::By::Name(name("attached", round))) });
        measurements.p50(CLONE, ROUNDS, async |round| create("clone", round, of(round)).await).await?;
        if let Some(ceph) = &ceph {
            let told = capture(Command::new(root().join("tests/peers/rbd-times")).arg(&ceph.0).arg(&source))?;
            for (what, ms) in [CREATE, ATTACHED, DETACHED, CLONE].into_iter().zip(told.lines()) {
                measurements.add(&format!("{what}, ms"), "ceph", ms.parse()?);
            }
        }
    }
    Ok(())
}

/// The directory of a Ceph cluster, which is removed on drop.
struct Ceph(PathBuf);

impl Ceph {
    fn up() -> Result<Self> {
        let ceph = Self(format!("/var/tmp/ceph-peer-{}", std::process::id()).into());
        ceph.script("up").map(|()| ceph)
    }

    fn script(&self, verb: &str) -> Result<()> {
        cairn_tests::run(Command::new(root().join("tests/peers/ceph")).arg(verb).arg(&self.0).arg("16"))
    }
}

impl Drop for Ceph {
    fn drop(&mut self) {
        if let Err(error) = self.script("down") {
            println!("the peer is left in {}: {error:#}", self.0.display());
        }
    }
}
