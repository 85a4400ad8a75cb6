//! The clusters under test, each with one fully written volume, and the code for one run against them.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, capture, nbd, root, tool};
use serde_json::{Value, json};

use super::meter::{self, Process};
use super::{AccessPath, Job, Medium, Options};
use crate::machine::{self, Package};

const VOLUME: &str = "bench";
const COPIES: f64 = 3.0;

pub(super) const CEPH: [Package; 3] = [
    Package { name: "ceph-mon", shown_by: &["/usr/bin/ceph-mon"], purpose: "the peer's monitor" },
    Package { name: "ceph-osd", shown_by: &["/usr/bin/ceph-osd"], purpose: "the peer's OSDs" },
    Package { name: "ceph-common", shown_by: &["/usr/bin/rbd"], purpose: "the peer's commands" },
];

/// The clusters under test. Dropping this removes them.
pub(super) struct Testbed {
    pub(super) cairn: Cluster,
    /// The directory of the Ceph cluster, if there is one.
    ceph: PathBuf,
}

impl Testbed {
    pub(super) fn up(options: &Options) -> Result<Self> {
        Self::of(options.medium, options.mib, options.peer.is_some(), 3)
    }

    pub(super) fn of(medium: Medium, mib: u64, peer: bool, osds: u32) -> Result<Self> {
        let place = match medium {
            Medium::Disk => "/var/tmp",
            Medium::Memory => "/dev/shm",
        };
        let up = UpOptions { storage_only: true, place: Some(place), osd_size: Some("10Gi"), ..UpOptions::default() };
        let up = UpOptions { osds: Some(osds), ..up };
        let testbed =
            Self { cairn: Cluster::up(up)?, ceph: format!("{place}/ceph-peer-{}", std::process::id()).into() };
        cairn_tests::run(&mut testbed.cairn.cairn(&["volume", "create", VOLUME, "--size", &format!("{mib}Mi")]))?;
        testbed.fill(AccessPath::Nbd)?;
        if peer {
            machine::install(&CEPH.each_ref())?;
            cairn_tests::run(testbed.peer("up").args([mib.to_string(), osds.to_string()]))?;
            testbed.fill(AccessPath::Ceph)?;
        }
        Ok(testbed)
    }

    pub(super) fn down(mut self) -> Result<()> {
        if self.bare().exists() {
            std::fs::remove_file(self.bare())?;
        }
        self.cairn.reset()
    }

    /// Runs one job and returns its measurements, under the names that `results` uses.
    pub(super) fn run(&self, job: Job, way: AccessPath, options: &Options) -> Result<Value> {
        cairn_tests::until("three copies", 120, || Ok((!self.is_degraded()?).then_some(())))?;
        let mut client = self.client(job, way)?;
        client
            .arg(format!("--runtime={}", options.seconds))
            .args((way != AccessPath::Library).then_some("--time_based"));
        let daemons = self.processes(way)?;
        if options.syscalls {
            client = meter::counting_syscalls(&client, &daemons, self.cairn.dir())?;
        }
        let flushes = || self.cairn.counted(["cairn_osd_disk_operations_total{", "flush"]);
        let recovery = || self.cairn.counted(["cairn_osd_recovery_bytes_total"]);
        let (flushed, recovered, before) = (flushes()?, recovery()?, meter::used(&daemons));
        let printed = capture(&mut client)?;
        let (after, flushed) = (meter::used(&daemons), flushes()? - flushed);
        // A degraded pool would inflate the result. Checked only now, because a metrics scrape would distort the tail latency.
        let degraded = self.is_degraded()? || recovery()? > recovered;
        self.detach(way)?;
        let died = daemons.iter().find(|(_, pid)| !PathBuf::from(format!("/proc/{pid}")).exists());
        ensure!(died.is_none(), "{died:?} died during the run");
        let told: Value =
            serde_json::from_str(&printed[printed.find('{').context("the client printed no results")?..])?;
        let mut measurements = if way == AccessPath::Library { told } else { of_fio(&told["jobs"][0]["mixed"]) };
        let requests =
            measurements["requests"].as_f64().filter(|count| *count > 0.0).context("no request was answered")?;
        measurements["cpu_us"] = json!((after.cpu_s - before.cpu_s) * 1e6 / requests);
        measurements["syscalls"] = json!(meter::syscalls(self.cairn.dir()).map(|calls| calls / requests));
        measurements["degraded"] = json!(degraded && way != AccessPath::Ceph);
        measurements["stolen_ms"] = json!((after.stolen_s - before.stolen_s) * 1e3 / options.seconds as f64);
        measurements["osd_mb"] = json!(after.resident_mb);
        if job.0.ends_with("write") && way != AccessPath::Bare {
            let amplified = (after.written - before.written) / (COPIES * requests * (job.1 << 10) as f64);
            measurements["amplified"] = json!((amplified > 0.0).then_some(amplified));
            measurements["flushes"] = json!((way != AccessPath::Ceph).then_some(flushed / (COPIES * requests)));
        }
        Ok(measurements)
    }

    pub(super) fn processes(&self, way: AccessPath) -> Result<Vec<Process>> {
        if way == AccessPath::Ceph { ceph_processes(&self.ceph) } else { self.cairn.processes() }
    }

    fn is_degraded(&self) -> Result<bool> {
        Ok(self.cairn.counted(["cairn_osd_pgs{", "degraded"])? > 0.0)
    }

    fn fill(&self, way: AccessPath) -> Result<()> {
        capture(&mut self.client(Job("write", 1024, 8), way)?)?;
        self.detach(way)
    }

    /// Builds the client command, and attaches the volume if the access path needs that.
    pub(super) fn client(&self, job: Job, way: AccessPath) -> Result<Command> {
        let engine = match way {
            AccessPath::Library | AccessPath::Tcp | AccessPath::Tls | AccessPath::Xts => {
                let mut bench = self.cairn.cairn(&["bench", "--volume", VOLUME, "--overwrite", "-o", "json"]);
                bench.args(job.flags());
                return Ok(bench);
            }
            AccessPath::Nbd => format!("nbd --uri={}", nbd(&self.cairn, VOLUME)?),
            AccessPath::Device => format!(
                "libaio --direct=1 --filename={}",
                capture(&mut self.cairn.cairn(&["volume", "attach", VOLUME]))?
            ),
            AccessPath::Bare => format!("libaio --direct=1 --sync=dsync --filename={}", self.bare().display()),
            AccessPath::Ceph => format!("rbd --pool=rbd --rbdname={VOLUME}"),
        };
        let mut fio = fio(job, &engine)?;
        fio.env("CEPH_CONF", self.ceph.join("ceph.conf"));
        Ok(fio)
    }

    pub(super) fn detach(&self, way: AccessPath) -> Result<()> {
        if matches!(way, AccessPath::Nbd | AccessPath::Device) {
            capture(&mut self.cairn.cairn(&["volume", "detach", VOLUME]))?;
        }
        Ok(())
    }

    /// Makes the file for [`AccessPath::Bare`].
    pub(super) fn fill_bare(&self, mib: u64) -> Result<()> {
        std::fs::File::create(self.bare())?.set_len(mib << 20)?;
        self.fill(AccessPath::Bare)
    }

    fn bare(&self) -> PathBuf {
        self.cairn.dir().join("bare.img")
    }

    pub(super) fn peer(&self, verb: &str) -> Command {
        let mut command = Command::new(root().join("tests/peers/ceph"));
        command.arg(verb).arg(&self.ceph);
        command
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        if let Err(error) = capture(&mut self.peer("down")) {
            println!("the peer is left in {}: {error:#}", self.ceph.display());
        }
    }
}

/// The daemons of the Ceph cluster in this directory.
pub(super) fn ceph_processes(dir: &Path) -> Result<Vec<Process>> {
    let daemon =
        |role: &str| Ok((role.to_owned(), std::fs::read_to_string(dir.join(format!("{role}.pid")))?.trim().parse()?));
    ["mon", "osd-0", "osd-1", "osd-2"].into_iter().map(daemon).collect()
}

/// `engine` is the name of fio's engine, followed by its flags.
pub(super) fn fio(job: Job, engine: &str) -> Result<Command> {
    let mut fio = tool("fio")?;
    fio.args(["--output-format=json", "--name=bench", "--thread", "--norandommap", "--randrepeat=0", "--rwmixread=70"]);
    fio.args(["--unified_rw_reporting=1", "--lat_percentiles=1", "--clocksource=clock_gettime"]).args(job.flags());
    fio.args(format!("--ioengine={engine}").split_whitespace());
    Ok(fio)
}

/// Converts fio's results to the fields that `cairn bench` prints.
pub(super) fn of_fio(told: &Value) -> Value {
    let us = |ns: &Value| ns.as_f64().map(|ns| ns / 1e3);
    let (latency, at) = (&told["lat_ns"], &told["lat_ns"]["percentile"]);
    json!({"requests": told["total_ios"], "iops": told["iops"], "mb_s": told["bw_bytes"].as_f64().map(|bytes| bytes / 1e6),
        "mean_us": us(&latency["mean"]), "p50_us": us(&at["50.000000"]), "p99_us": us(&at["99.000000"]),
        "p999_us": us(&at["99.900000"]), "max_us": us(&latency["max"])})
}
