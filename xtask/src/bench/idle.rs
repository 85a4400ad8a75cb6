//! `cargo xtask bench idle`: measures each daemon's resource use in an idle cluster (`docs/design/idle.md`).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use cairn_tests::{Cluster, UpOptions, capture, interrupt};
use clap::{Args, ValueEnum, value_parser};

use super::meter::{self, Process};
use super::tally::Tally;
use super::testbed::Testbed;
use super::{AccessPath, Medium};

#[derive(Args)]
pub(super) struct Options {
    /// The kinds of cluster to measure, in this order.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "storage,whole")]
    clusters: Vec<Kind>,
    /// Also measure this other system afterwards.
    #[arg(long, value_parser = ["ceph"])]
    peer: Option<String>,
    /// The storage cluster is measured with no volumes, and again with this many.
    #[arg(long, default_value_t = 1000)]
    volumes: u32,
    /// Number of runs per cluster.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    runs: u32,
    /// Seconds per run. Before the first run, the cluster settles for twice as long.
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
    /// Write every run to idle.tsv and idle.json in this folder.
    #[arg(long)]
    out: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Kind {
    /// `cairn up --storage-only`.
    Storage,
    /// `cairn up`, with the orchestrator and containerd.
    Whole,
}

impl Options {
    /// The short form, for the test suite.
    pub(super) fn short() -> Self {
        Self { clusters: vec![Kind::Storage], peer: None, volumes: 3, runs: 1, seconds: 1, out: None }
    }
}

pub(super) fn run(options: &Options) -> Result<()> {
    interrupt::install()?;
    let mut tally = Tally::default();
    for kind in &options.clusters {
        let storage_only = *kind == Kind::Storage;
        let mut cluster = Cluster::up(UpOptions { storage_only, ..UpOptions::default() })?;
        watch(|| cluster.processes(), if storage_only { "storage" } else { "whole" }, options, &mut tally)?;
        if storage_only && options.volumes > 0 {
            for number in 0..options.volumes {
                capture(&mut cluster.cairn(&["volume", "create", &format!("idle-{number}"), "--size", "1Mi"]))?;
                interrupt::check()?;
            }
            watch(|| cluster.processes(), &format!("storage, {} volumes", options.volumes), options, &mut tally)?;
        }
        cluster.reset()?;
    }
    if let Some(peer) = &options.peer {
        let testbed = Testbed::of(Medium::Disk, 16, true, 3)?;
        watch(|| testbed.processes(AccessPath::Ceph), peer, options, &mut tally)?;
        testbed.down()?;
    }
    tally.finish("idle", options.out.as_deref())
}

fn watch(processes: impl Fn() -> Result<Vec<Process>>, case: &str, options: &Options, tally: &mut Tally) -> Result<()> {
    let time = Duration::from_secs(options.seconds);
    std::thread::sleep(2 * time);
    let daemons = processes()?;
    for _ in 0..options.runs {
        interrupt::check()?;
        let before: Vec<Used> = daemons.iter().map(|(_, pid)| Used::by(*pid)).collect();
        std::thread::sleep(time);
        let mut all = [("cpu_percent", 0.0), ("wakeups_s", 0.0), ("rss_mib", 0.0), ("pss_mib", 0.0)];
        let mut of_storage = 0.0;
        for ((role, pid), before) in daemons.iter().zip(before) {
            let [cpu_s, wakeups] = Used::by(*pid).a_second_since(&before);
            let mib = |name| meter::field(*pid, "smaps_rollup", name) / 1024.0;
            let values = [100.0 * cpu_s, wakeups, mib("Rss:"), mib("Pss:")];
            if ["meta", "mon", "osd", "supervisor"].iter().any(|kind| role.starts_with(kind)) {
                of_storage += values[0];
            }
            for ((figure, sum), value) in all.iter_mut().zip(values) {
                *sum += value;
                tally.add(case, role, &[(*figure, value)]);
            }
        }
        tally.add(case, "meta+osd+sup", &[("cpu_percent", of_storage)]);
        tally.add(case, "all", &all);
    }
    let is_running = |(_, pid): &Process| Path::new(&format!("/proc/{pid}")).exists();
    ensure!(processes()? == daemons && daemons.iter().all(is_running), "a daemon died during the run");
    Ok(())
}

/// Cumulative resource use of one process.
struct Used {
    at: Instant,
    /// Per thread: CPU seconds, and the number of times it was scheduled.
    threads: BTreeMap<PathBuf, [f64; 2]>,
    /// CPU seconds of its child processes.
    children_s: f64,
}

impl Used {
    fn by(pid: u64) -> Self {
        const OF_CHILDREN: usize = 16;
        let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
        let threads = threads.filter_map(|thread| Some((thread.path(), scheduled(&thread.path())?))).collect();
        Self { at: Instant::now(), threads, children_s: meter::cpu_s(pid, OF_CHILDREN) }
    }

    fn a_second_since(&self, before: &Self) -> [f64; 2] {
        let [cpu_s, wakeups] = [0, 1].map(|at| {
            let then = |thread| before.threads.get(thread).map_or(0.0, |then| then[at]);
            self.threads.iter().map(|(thread, now)| now[at] - then(thread)).sum::<f64>()
        });
        [cpu_s + self.children_s - before.children_s, wakeups].map(|used| used / (self.at - before.at).as_secs_f64())
    }
}

fn scheduled(thread: &Path) -> Option<[f64; 2]> {
    let text = std::fs::read_to_string(thread.join("schedstat")).ok()?;
    let mut fields = text.split_whitespace().filter_map(|field| field.parse::<f64>().ok());
    Some([fields.next()? / 1e9, fields.nth(1)?])
}
