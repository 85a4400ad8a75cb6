//! `cargo xtask compat`: a running cluster is upgraded from an old build, rolled back, upgraded again, finalized and moved
//! to mutual TLS, under verifying writers on mounted volumes.
//!
//! Hosts a, b and c have a metadata member and an OSD each. Host d only attaches volumes, and stays on the old build
//! until TLS is to be enforced.

mod finalized;
mod secured;
mod stalls;
mod writer;

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use cairn_tests::{Hosts, Rng, against_target, capture, interrupt, output, until};
use clap::Args;
use serde_json::Value;

use crate::binary::{self, Profile};
use crate::machine::{self, Need};
use crate::old_build::{self, Source};
use stalls::Stalls;
use writer::Writer;

/// Release 0.1.0.
const FIRST_RELEASE: &str = "e7d1dfd";
const SERVERS: usize = 3;
const OLD_CLIENT: usize = 3;
/// For finalize, without its metadata backup.
const FINALIZE_TARGET: Duration = Duration::from_secs(1);

#[derive(Args, Default)]
pub(crate) struct Options {
    #[command(flatten)]
    source: Source,
    /// Use release builds, for which the targets are set.
    #[arg(long)]
    release: bool,
    /// Seed for the order of hosts, to repeat an earlier run.
    #[arg(long)]
    seed: Option<u64>,
}

impl Options {
    pub(crate) fn for_suite(release: bool) -> Self {
        Self { release, ..Self::default() }
    }
}

pub(crate) fn run(options: &Options) -> Result<()> {
    machine::prepare(Need::Test)?;
    machine::check_host()?;
    let profile = Profile::of(options.release);
    let new = std::fs::canonicalize(binary::cairn(profile)?).context("cannot find the new binary")?;
    let old = options.source.binary(profile)?.map_or_else(|| old_build::build(FIRST_RELEASE, profile), Ok)?;
    let old = std::fs::canonicalize(old)?;
    ensure!(old != new, "{} is both the old and the new build; name another with --from or --binary", old.display());
    interrupt::install()?;
    let seed = options.seed.unwrap_or_else(|| SystemTime::UNIX_EPOCH.elapsed().map_or(1, |t| t.subsec_micros().into()));
    println!("from {} to {}; to repeat this order of hosts: --seed {seed}", old.display(), new.display());

    let mut hosts = Hosts::form_on(&old, SERVERS + 1, SERVERS)?;
    hosts.use_binary(&new);
    let cluster = Cluster { hosts: &hosts, old, new, began: Instant::now(), enforced: AtomicBool::new(false) };
    let mut scenario =
        Scenario { cluster: &cluster, rng: Rng::new(seed), writers: Vec::new(), stalls: Stalls::default(), rounds: 0 };
    let outcome = scenario.run();
    let verdict = scenario.stalls.report();
    // The filesystems are unmounted before their devices go.
    drop(scenario);
    outcome?;
    hosts.reset()?;
    verdict?;
    println!("compat passed: no I/O error, no remount, all data verified");
    Ok(())
}

/// The hosts, and the two builds.
struct Cluster<'a> {
    hosts: &'a Hosts,
    old: PathBuf,
    new: PathBuf,
    began: Instant,
    /// Whether TLS is enforced.
    enforced: AtomicBool,
}

impl Cluster<'_> {
    fn say(&self, what: &str) {
        println!("{:>6.1} s  {what}", self.began.elapsed().as_secs_f64());
    }

    /// The old build's CLI, for as long as the cluster serves it.
    fn cli(&self) -> &Path {
        if self.enforced.load(Ordering::Relaxed) { &self.new } else { &self.old }
    }

    /// Runs a command line whose arguments contain no spaces.
    fn cairn(&self, binary: &Path, host: usize, line: &str) -> Result<String> {
        interrupt::check()?;
        capture(&mut self.hosts.cairn_of(binary, host, &line.split(' ').collect::<Vec<_>>()))
    }

    fn json(&self, binary: &Path, host: usize, line: &str) -> Result<Value> {
        let text = self.cairn(binary, host, &format!("{line} -o json"))?;
        serde_json::from_str(&text).with_context(|| format!("cairn {line}: not JSON"))
    }

    fn version(&self) -> Result<u64> {
        self.json(&self.old, 0, "status")?["cluster_version"].as_u64().context("the status has no cluster version")
    }

    /// Waits until every PG has all its copies. Health is no measure here, because it warns of mixed versions.
    fn recovered(&self) -> Result<()> {
        until("recovery", 120, || {
            let pool = self.json(self.cli(), 0, "pool ls")?[0].take();
            ensure!(pool["active_pgs"] == pool["pg_count"] && pool["degraded_pgs"] == 0, "{pool}");
            Ok(Some(()))
        })
    }

    fn scrub(&self, binary: &Path) -> Result<()> {
        self.recovered()?;
        let report = self.json(binary, 0, "pool scrub default --deep --wait")?;
        let clean = ["bad_copies", "repaired", "damaged_blocks"].iter().all(|key| report[key] == 0);
        ensure!(clean && report["blocks"].as_u64() > Some(0), "deep scrub: {report}");
        Ok(())
    }

    /// Checks that the host's daemons run `binary`. The keeper is skipped, because it is not restarted.
    fn check_runs(&self, host: usize, binary: &Path) -> Result<()> {
        for (role, pid) in self.hosts.processes(host)?.into_iter().filter(|(role, _)| role != "keeper") {
            let runs =
                std::fs::read_link(format!("/proc/{pid}/exe")).with_context(|| format!("{role} is not running"))?;
            ensure!(runs == binary, "{role} on host {} runs {}", self.hosts.name(host), runs.display());
        }
        Ok(())
    }

    /// Clones a snapshot with one build's CLI, and compares what each build's CLI exports of it.
    fn use_both_clis(&self, host: usize, volume: &str, round: u32) -> Result<()> {
        for (name, first, second) in [("old", &self.old, &self.new), ("new", &self.new, &self.old)] {
            let name = format!("{name}-{round}");
            self.cairn(first, host, &format!("snapshot create {name} --volume {volume}"))?;
            self.cairn(second, host, &format!("volume create {name} --from {name}"))?;
            self.cairn(first, host, &format!("volume resize {name} --size {}Mi", writer::VOLUME_MIB + 4))?;
            self.cairn(first, host, &format!("volume export {volume} snapshot.raw --snapshot {name}"))?;
            self.cairn(second, host, &format!("volume export {name} clone.raw"))?;
            let [snapshot, clone] = ["snapshot.raw", "clone.raw"].map(|file| {
                let file = self.hosts.root().join(file);
                std::fs::read(&file).and_then(|bytes| std::fs::remove_file(&file).map(|()| bytes))
            });
            let (snapshot, clone) = (snapshot?, clone?);
            ensure!(snapshot.iter().any(|byte| *byte != 0), "snapshot {name} is empty");
            ensure!(clone.starts_with(&snapshot), "volume {name} differs from its snapshot");
            // What the new CLI made stays, so that the old build has to open it after the rollback.
            if *first == self.old {
                self.cairn(first, host, &format!("volume rm {name}"))?;
                self.cairn(second, host, &format!("snapshot rm {name}"))?;
            }
        }
        // So that the merges do not count as a part of the next restart.
        until("the end of all deletions", 120, || {
            Ok((self.json(&self.old, host, "status")?["deleting"] == 0).then_some(()))
        })
    }
}

struct Scenario<'a> {
    cluster: &'a Cluster<'a>,
    rng: Rng,
    writers: Vec<Writer<'a>>,
    stalls: Stalls,
    /// Counts the uses of the mixed cluster, for unique names.
    rounds: u32,
}

impl Scenario<'_> {
    fn run(&mut self) -> Result<()> {
        let cluster = self.cluster;
        let Cluster { old, new, .. } = cluster;
        let version = cluster.version()?;
        let target = cluster.json(new, 0, "upgrade status")?["target_version"].as_u64().context("no target version")?;
        // On two hosts, so that one writer always measures restarts apart from that of its own attach daemon.
        for host in self.order().into_iter().take(2) {
            self.add_writer(host)?;
        }
        self.roll("upgrade", new, target > version)?;
        self.roll("rollback", old, false)?;
        self.restart_on_old_build()?;
        self.roll("second upgrade", new, false)?;
        ensure!(cluster.version()? == version, "the cluster version changed without a finalize");

        self.add_writer(OLD_CLIENT)?;
        self.finalize(target)?;
        self.use_cluster(OLD_CLIENT)?;
        self.writers.iter_mut().try_for_each(Writer::stop)?;
        cluster.say("the old attach daemon starts again in the finalized cluster");
        for line in ["down", "up"] {
            cluster.cairn(old, OLD_CLIENT, line)?;
        }
        cluster.check_runs(OLD_CLIENT, old)?;
        if target > version {
            finalized::old_daemons_refuse(cluster, self.order()[0])?;
        }
        for writer in &mut self.writers {
            writer.start(self.rng.word())?;
            writer.stop()?;
        }
        cluster.scrub(old)?;
        self.migrate_to_tls()
    }

    fn order(&mut self) -> Vec<usize> {
        let mut order: Vec<usize> = (0..SERVERS).collect();
        self.rng.shuffle(&mut order);
        order
    }

    fn add_writer(&mut self, host: usize) -> Result<()> {
        let mut writer = Writer::create(self.cluster, host)?;
        writer.start(self.rng.word())?;
        self.writers.push(writer);
        Ok(())
    }

    fn use_cluster(&mut self, host: usize) -> Result<()> {
        self.rounds += 1;
        self.cluster.use_both_clis(host, &self.writers[0].volume, self.rounds)?;
        self.writers.iter_mut().try_for_each(Writer::check)
    }

    /// Restarts the servers on `binary` in random order, and uses the cluster after each.
    fn roll(&mut self, phase: &str, binary: &Path, try_finalize: bool) -> Result<()> {
        let order = self.order();
        for (done, &host) in order.iter().enumerate() {
            if try_finalize && done == SERVERS - 1 {
                self.finalize_is_refused(order[0], host)?;
            }
            let name = self.cluster.hosts.name(host);
            self.cluster.say(&format!("{phase} of host {name}"));
            self.restart_host(phase, host, binary).with_context(|| format!("{phase} of host {name}"))?;
            self.cluster.check_runs(host, binary)?;
            self.use_cluster(host).with_context(|| format!("after the {phase} of host {name}"))?;
        }
        Ok(())
    }

    fn restart_host(&mut self, phase: &str, host: usize, binary: &Path) -> Result<()> {
        let Cluster { hosts, new, .. } = self.cluster;
        let mut command = hosts.cairn(host, &["upgrade", "host"]);
        if binary != new {
            command.arg("--binary").arg(binary);
        }
        let mut began = Instant::now();
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
        // The command prints a line when a step ends, which is when the next one begins.
        let mut restarts = Vec::new();
        for line in BufReader::new(child.stdout.take().expect("it is piped")).lines().map_while(Result::ok) {
            println!("          {line}");
            let role = line.split_once(": restarted").and_then(|(before, _)| before.rsplit(' ').next());
            restarts.extend(role.map(|role| (role.to_owned(), began..Instant::now())));
            began = Instant::now();
        }
        let status = child.wait()?;
        ensure!(status.success(), "`cairn upgrade host` ended with {status}");
        self.cluster.recovered()?;
        self.writers.iter_mut().try_for_each(Writer::check)?;
        self.stalls.record(&format!("{phase} of {}", hosts.name(host)), host, &restarts, &self.writers)
    }

    fn finalize_is_refused(&self, upgraded: usize, behind: usize) -> Result<()> {
        let Cluster { hosts, new, .. } = self.cluster;
        let (before, name) = (self.cluster.version()?, hosts.name(behind));
        let refused =
            output(&mut hosts.cairn(upgraded, &["upgrade", "finalize", "--ignore-node", hosts.name(OLD_CLIENT)]))?;
        let message = String::from_utf8_lossy(&refused.stderr);
        ensure!(
            refused.status.code() == Some(1),
            "finalize with host {name} behind ended with {}: {message}",
            refused.status
        );
        self.cluster.say(&format!("finalize is refused: {}", message.trim()));
        let status = self.cluster.json(new, upgraded, "upgrade status")?;
        let blocks =
            |daemon: &Value| daemon["kind"] == "osd" && daemon["host"] == name && daemon["blocks_finalize"] == true;
        ensure!(daemons(&status).any(blocks), "the OSD of host {name} is not shown as behind: {status}");
        ensure!(status["cluster_version"] == before && status["finalize_started"] == false, "{status}");
        Ok(())
    }

    fn finalize(&mut self, target: u64) -> Result<()> {
        let (cluster, host) = (self.cluster, self.order()[0]);
        let client = cluster.hosts.name(OLD_CLIENT);
        until("every server to be shown as current", 30, || {
            let status = cluster.json(&cluster.new, host, "upgrade status")?;
            ensure!(
                daemons(&status).all(|daemon| daemon["host"] == client || daemon["state"] == "current"),
                "{status}"
            );
            Ok(Some(()))
        })?;
        let timed = |line: &str| {
            let began = Instant::now();
            cluster.cairn(&cluster.new, host, line).map(|_| Duration::from_millis(began.elapsed().as_millis() as u64))
        };
        let backup = timed("meta backup timed.backup")?;
        let took = timed(&format!("upgrade finalize --ignore-node {client}"))?;
        ensure!(cluster.version()? == target, "finalize did not raise the cluster version to {target}");
        cluster.say(&format!("finalized at version {target}"));
        against_target(&format!("finalize, with a backup of {backup:.1?}"), took, FINALIZE_TARGET + backup)
    }

    /// No process of the new build is left, so the old one has to read everything from disk.
    fn restart_on_old_build(&mut self) -> Result<()> {
        let cluster = self.cluster;
        cluster.say("full stop, and start on the old build");
        self.writers.iter_mut().try_for_each(Writer::stop)?;
        let listings =
            || ["volume ls", "snapshot ls"].map(|line| cluster.json(&cluster.old, 0, line)).into_iter().collect();
        let before: Result<Vec<Value>> = listings();
        (0..SERVERS).try_for_each(|host| cluster.cairn(&cluster.old, host, "down").map(drop))?;
        // Each waits for a quorum.
        std::thread::scope(|scope| {
            let starts: Vec<_> =
                (0..SERVERS).map(|host| scope.spawn(move || cluster.cairn(&cluster.old, host, "up"))).collect();
            starts.into_iter().try_for_each(|start| start.join().expect("a command does not panic").map(drop))
        })?;
        (0..SERVERS).try_for_each(|host| cluster.check_runs(host, &cluster.old))?;
        cluster.scrub(&cluster.old)?;
        let (before, after) = (before?, listings()?);
        ensure!(before == after, "volumes and snapshots were {before:?}, and are {after:?}");
        self.writers.iter_mut().try_for_each(|writer| writer.start(self.rng.word()))
    }
}

fn daemons(status: &Value) -> impl Iterator<Item = &Value> {
    status["daemons"].as_array().into_iter().flatten()
}
