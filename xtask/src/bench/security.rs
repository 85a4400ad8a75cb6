//! `cargo xtask bench security`: what TLS and volume encryption cost, as ratios within one interleaved run.
//!
//! There are two clusters, one with security off and one with it enforced. Each is a single host in its own network
//! namespace, whose three OSDs listen on TCP and keep their files in memory.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use cairn_tests::{Hosts, address, capture, root};
use clap::{Args, value_parser};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::results::Results;
use super::testbed::{CEPH, fio, of_fio};
use super::{AccessPath, Job, meter};
use crate::machine;

const JOBS: [Job; 5] = [
    Job("randread", 4, 1),
    Job("randwrite", 4, 1),
    Job("randread", 4, 64),
    Job("randwrite", 4, 64),
    Job("write", 1024, 8),
];
const FILL: Job = Job("write", 1024, 8);

/// The hosts of the two clusters.
const PLAINTEXT: usize = 0;
const ENFORCED: usize = 1;

#[derive(Args)]
pub(super) struct Options {
    /// Also measure this other system in its secure mode.
    #[arg(long, value_parser = ["ceph"])]
    peer: Option<String>,
    /// Number of runs per job.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    runs: u32,
    /// Seconds of each run.
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
    /// Size of each volume in MiB. It is written before the runs.
    #[arg(long, default_value_t = 128, value_parser = value_parser!(u64).range(16..=512))]
    mib: u64,
    /// Keep idle CPUs out of sleep states.
    #[arg(long)]
    awake: bool,
    /// Write every run to bench.tsv and bench.json in this folder.
    #[arg(long)]
    out: Option<PathBuf>,
}

/// The clusters under test. Dropping this removes them.
struct Clusters {
    hosts: Hosts,
    /// The OSDs' files, the key file and Ceph's directory.
    files: TempDir,
}

pub(super) fn run(options: &Options) -> Result<()> {
    cairn_tests::interrupt::install()?;
    let mut clusters = Clusters { hosts: Hosts::bare(2)?, files: tempfile::tempdir_in("/dev/shm")? };
    let mut ways = vec![AccessPath::Tcp, AccessPath::Tls, AccessPath::Xts];
    clusters.form(PLAINTEXT, &["--security=off", "--insecure-listen"])?;
    clusters.form(ENFORCED, &[])?;
    capture(clusters.hosts.cairn(PLAINTEXT, &["key", "generate"]).arg(clusters.key_file()))?;
    for way in &ways {
        let mut create =
            clusters.cairn(*way, &["volume", "create", volume(*way), "--size", &format!("{}Mi", options.mib)]);
        capture(create.args((*way == AccessPath::Xts).then_some("--encryption=secret")))?;
    }
    if options.peer.is_some() {
        machine::install(&CEPH.each_ref())?;
        cairn_tests::run(clusters.ceph("up").args([&options.mib.to_string(), "3", "secure"]))?;
        ways.push(AccessPath::Ceph);
    }
    for way in &ways {
        clusters.fill(*way, options.mib)?;
    }

    let mut results = Results::begin();
    let awake = options.awake.then(super::keep_awake).transpose()?;
    for job in JOBS {
        for way in (0..options.runs).flat_map(|run| ways.iter().cycle().skip(run as usize).take(ways.len())) {
            cairn_tests::interrupt::check()?;
            results.add(job.name(), *way, clusters.measure(job, *way, options.seconds)?);
        }
    }
    drop(awake);
    results.summarise();
    results.compare(AccessPath::Tls, AccessPath::Tcp);
    results.compare(AccessPath::Xts, AccessPath::Tcp);
    options.out.iter().try_for_each(|folder| results.write(folder))?;
    clusters.hosts.reset()
}

fn host(way: AccessPath) -> usize {
    if way == AccessPath::Tls { ENFORCED } else { PLAINTEXT }
}

fn volume(way: AccessPath) -> &'static str {
    if way == AccessPath::Xts { "encrypted" } else { "plain" }
}

impl Clusters {
    fn form(&self, host: usize, flags: &[&str]) -> Result<()> {
        let (hosts, address) = (&self.hosts, address(host).to_string());
        capture(hosts.cairn(host, &["init", "--node", hosts.name(host), "--address", &address]).args(flags))?;
        for osd in 0..3 {
            let file = self.files.path().join(format!("osd-{host}-{osd}.img"));
            capture(hosts.cairn(host, &["osd", "create", "--size", "2Gi"]).arg(file))?;
        }
        capture(&mut hosts.cairn(host, &["pool", "create", "default", "--failure-domain=osd", "--pg-count=32"]))?;
        hosts.healthy(host, 60).map(drop)
    }

    fn key_file(&self) -> PathBuf {
        self.files.path().join("keys")
    }

    fn cairn(&self, way: AccessPath, args: &[&str]) -> Command {
        let mut command = self.hosts.cairn(host(way), args);
        command.env("CAIRN_KEY_FILE", self.key_file());
        command
    }

    fn ceph(&self, verb: &str) -> Command {
        let mut command = Command::new(root().join("tests/peers/ceph"));
        command.arg(verb).arg(self.files.path().join("ceph"));
        command
    }

    fn client(&self, job: Job, way: AccessPath, seconds: u64) -> Result<Command> {
        let mut client = if way == AccessPath::Ceph {
            let mut fio = fio(job, "rbd --pool=rbd --rbdname=bench")?;
            fio.arg("--time_based").env("CEPH_CONF", self.files.path().join("ceph/ceph.conf"));
            fio
        } else {
            let mut bench = self.cairn(way, &["bench", "--volume", volume(way), "--overwrite", "-o", "json"]);
            bench.args(job.flags());
            bench
        };
        client.arg(format!("--runtime={seconds}"));
        Ok(client)
    }

    /// Writes sequentially, for twice as long each time, until one run has covered the volume.
    fn fill(&self, way: AccessPath, mib: u64) -> Result<()> {
        let mut seconds = 1;
        while self.measure(FILL, way, seconds)?["requests"].as_u64().is_some_and(|written_mib| written_mib < mib) {
            seconds *= 2;
        }
        Ok(())
    }

    fn measure(&self, job: Job, way: AccessPath, seconds: u64) -> Result<Value> {
        let is_ceph = way == AccessPath::Ceph;
        let daemons = if is_ceph {
            super::testbed::ceph_processes(&self.files.path().join("ceph"))?
        } else {
            self.hosts.processes(host(way))?
        };
        if !is_ceph {
            self.hosts.healthy(host(way), 60)?;
        }
        let before = meter::used(&daemons);
        let printed = capture(&mut self.client(job, way, seconds)?)?;
        let after = meter::used(&daemons);
        let told: Value =
            serde_json::from_str(&printed[printed.find('{').context("the client printed no results")?..])?;
        let mut run = if is_ceph { of_fio(&told["jobs"][0]["mixed"]) } else { told };
        let requests = run["requests"].as_f64().filter(|count| *count > 0.0).context("no request was answered")?;
        run["cpu_us"] = json!((after.cpu_s - before.cpu_s) * 1e6 / requests);
        run["stolen_ms"] = json!((after.stolen_s - before.stolen_s) * 1e3 / seconds as f64);
        run["osd_mb"] = json!(after.resident_mb);
        run["degraded"] = json!(!is_ceph && self.hosts.json(host(way), &["health"])?["status"] != "OK");
        Ok(run)
    }
}

impl Drop for Clusters {
    fn drop(&mut self) {
        if let Err(error) = capture(&mut self.ceph("down")) {
            println!("cannot stop Ceph: {error:#}");
        }
    }
}
