//! Deterministic simulation: the real metadata members, OSD cores and client cores on a virtual clock, network and
//! disks, from one seed. The same seed gives the same run, to the last event.
//!
//! This crate is for development only. It drives the cores as a daemon would, injects faults, and checks invariants during
//! and after each run.

#![forbid(unsafe_code)]

mod bus;
mod caller;
mod check;
mod client;
mod clones;
mod encryption;
mod engine;
mod extras;
mod faults;
mod finish;
mod groups;
mod history;
mod inflict;
mod medium;
mod meta;
mod model;
mod osd;
mod plan;
pub mod planted;
mod profile;
mod rebalance;
#[cfg(test)]
mod rejoin;
mod report;
mod rng;
#[cfg(test)]
mod rot;
mod scripts;
mod scrub;
mod security;
#[cfg(test)]
mod stories;
mod tenant;
mod upgrade;
mod world;

pub use check::{Check, Violation};
pub use report::{Report, Stats, Summary};

/// The configuration of a run, apart from its seed.
#[derive(Clone, Debug)]
pub struct Options {
    /// Number of OSDs.
    pub osds: usize,
    /// Number of metadata members.
    pub members: usize,
    /// Number of clients. The first three attach one volume each, and the others take volumes over.
    pub clients: usize,
    /// Copies of each object.
    pub size: u32,
    /// Minimum number of copies needed to serve I/O.
    pub min_size: u32,
    /// Duration of the fault phase, in nanoseconds.
    pub safety: u64,
    /// Time allowed for recovery after healing, in nanoseconds.
    pub liveness: u64,
    /// Disks hold the model of the store instead of the store.
    pub model: bool,
    /// Log events to stderr.
    pub verbose: bool,
    /// Number of OSDs, counted from the last, that join only when the plan says so.
    pub late: usize,
    /// The time from which clients only read. `None`: drawn from the seed.
    pub writes_until: Option<u64>,
    /// Number of log entries that an OSD keeps. `None`: drawn from the seed.
    pub log_entries: Option<usize>,
    /// How long a configuration must be stable before the preferred primary takes over again. `None`: drawn from the seed.
    pub lead_back_ms: Option<u64>,
    /// No faults, only data moves. No PG may lose a copy at any time.
    pub steady: bool,
    /// Take group snapshots and snapshots of shared volumes, which quiesce their clients.
    pub groups: bool,
    /// Clients may skip map epochs.
    pub missed_maps: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            osds: 5,
            members: 3,
            clients: 5,
            size: 3,
            min_size: 2,
            safety: 18 * bus::SECOND,
            liveness: 60 * bus::SECOND,
            model: false,
            verbose: false,
            late: 0,
            writes_until: None,
            log_entries: None,
            lead_back_ms: None,
            steady: false,
            groups: true,
            missed_maps: true,
        }
    }
}

/// One run. A panic of the code under test is a failure like any other.
#[must_use]
pub fn run(seed: u64, options: Options) -> Report {
    run_plan(seed, options, None)
}

/// Describes the fault plan of a seed, with one line per fault and its time.
#[must_use]
pub fn describe_plan(seed: u64, options: &Options) -> Vec<String> {
    let plan = plan::of_seed(seed, options);
    plan.iter().map(|(at, fault)| format!("{:>8.3} s {fault:?}", *at as f64 / bus::SECOND as f64)).collect()
}

/// Runs with the given faults, each at its offset from the start. Without a plan, draws one from the seed.
fn run_plan(seed: u64, options: Options, plan: Option<Vec<(u64, faults::Fault)>>) -> Report {
    // With a scripted plan, client latencies are checked too.
    let lead_back_ms = options.lead_back_ms.or(plan.as_ref().map(|_| profile::LATE_MS));
    let options = Options { missed_maps: options.missed_maps && plan.is_none(), lead_back_ms, ..options };
    let result = std::panic::catch_unwind(move || world::World::new(seed, options).run(seed, plan));
    result.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        let failure = Some(Violation::new(Check::Assertion, text.unwrap_or_default()));
        Report { seed, trace: 0, stats: Stats::default(), failure }
    })
}

/// Runs `count` seeds from `first` on all CPUs. `heard` gets each report, with the number of runs finished so far.
#[must_use]
pub fn run_many(first: u64, count: u64, options: &Options, heard: impl Fn(usize, &Report) + Sync) -> Summary {
    let next = std::sync::atomic::AtomicU64::new(0);
    let reports = std::sync::Mutex::new(Vec::new());
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                loop {
                    let index = next.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                    if index >= count {
                        return;
                    }
                    let report = run(first + index, options.clone());
                    let mut reports = reports.lock().expect("no worker panics while it holds this");
                    heard(reports.len() + 1, &report);
                    reports.push(report);
                }
            });
        }
    });
    let mut reports = reports.into_inner().expect("all workers have ended");
    reports.sort_by_key(|report| report.seed);
    let mut summary = Summary::default();
    reports.into_iter().for_each(|report| summary.add(report));
    summary
}
