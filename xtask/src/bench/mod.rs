//! `cargo xtask bench`: the same jobs by each way into a cluster, and into its peer, in turns, so that a noisy minute
//! falls on all alike. `docs/design/performance.md` says what each figure means.

mod failures;
mod gauge;
mod idle;
mod meter;
mod results;
mod stand;
mod tally;
mod victim;

use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand, ValueEnum, value_parser};

use crate::binary::{self, Profile};
use crate::machine::{self, Need};
use results::Results;
use stand::Stand;

#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Options {
    #[command(subcommand)]
    suite: Option<Suite>,
    /// What the OSDs' files lie on.
    #[arg(long, value_enum, default_value = "disk")]
    medium: Medium,
    /// Measure this one too, and print the ratios.
    #[arg(long, value_parser = ["ceph"])]
    peer: Option<String>,
    /// The ways into Cairn.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "library,nbd,device")]
    ways: Vec<Way>,
    /// Only these jobs: randwrite-4k-q1,read-1024k-q8.
    #[arg(long, value_delimiter = ',')]
    jobs: Vec<String>,
    /// Runs of each.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    runs: u32,
    /// Seconds of each run.
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
    /// MiB of the volume, all of which is written beforehand.
    #[arg(long, default_value_t = 2048, value_parser = value_parser!(u64).range(16..=4096))]
    mib: u64,
    /// Count system calls too, with perf; that slows them a little.
    #[arg(long)]
    syscalls: bool,
    /// Keep idle processors from sleeping meanwhile: under a hypervisor, waking one is most of the tail.
    #[arg(long)]
    awake: bool,
    /// Write every run to bench.tsv and bench.json in this folder.
    #[arg(long)]
    out: Option<PathBuf>,
}

/// What is measured instead of the data path.
#[derive(Subcommand)]
enum Suite {
    /// Commits, volumes and claims on real processes, beside etcd, and beside Ceph with `--peer ceph`.
    Control(gauge::Flags),
    /// A metadata member with 1000 OSDs, 100 000 PGs and a million volumes.
    Scale(gauge::Flags),
    /// The hot rooms one by one.
    Micro(gauge::Flags),
    /// How long clients wait when a daemon fails, and how long recovery takes.
    Failures(failures::Options),
    /// What a cluster uses while nobody asks for anything.
    Idle(idle::Options),
}

#[derive(Clone, Copy, ValueEnum)]
enum Medium {
    /// The filesystem of /var/tmp.
    Disk,
    /// That of /dev/shm.
    Memory,
}

/// How requests come to a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Way {
    /// `cairn bench`: straight into the client library.
    Library,
    /// fio over the attach daemon's NBD socket.
    Nbd,
    /// fio on the block device.
    Device,
    /// Past Cairn: fio on one file beside the OSDs', each write flushed. What the machine allows for a single copy.
    Bare,
    /// fio straight into Ceph's client library.
    #[value(skip)]
    Ceph,
}

/// fio's pattern, KiB of a request, and requests at once.
#[derive(Clone, Copy)]
struct Job(&'static str, u64, u32);

const JOBS: [Job; 11] = [
    Job("write", 1024, 8),
    Job("read", 1024, 8),
    Job("randread", 4, 1),
    Job("randread", 4, 16),
    Job("randread", 4, 64),
    Job("randwrite", 4, 1),
    Job("randwrite", 4, 16),
    Job("randwrite", 4, 32),
    Job("randwrite", 4, 64),
    Job("randwrite", 64, 16),
    Job("randrw", 4, 32),
];

impl Job {
    fn name(self) -> String {
        format!("{}-{}k-q{}", self.0, self.1, self.2)
    }
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let known = JOBS.map(Job::name);
    for job in &options.jobs {
        ensure!(known.contains(job), "there is no job `{job}`; there are: {}", known.join(", "));
    }
    let prepare = || {
        machine::prepare(Need::Test)?;
        machine::check_host()?;
        binary::cairn(Profile::Release)
    };
    match &options.suite {
        None => prepare().and_then(|_| measure(options)),
        Some(Suite::Failures(options)) => prepare().and_then(|_| failures::run(options)),
        Some(Suite::Idle(options)) => prepare().and_then(|_| idle::run(options)),
        Some(Suite::Control(flags)) => flags.control(),
        Some(Suite::Scale(flags)) => flags.scale(),
        Some(Suite::Micro(flags)) => flags.micro(),
    }
}

/// For the gate: that it works, with the binary that is there.
pub(crate) fn short() -> Result<()> {
    idle::run(&idle::Options::short())?;
    failures::run(&failures::Options::short())?;
    gauge::short()?;
    let (ways, jobs) =
        (vec![Way::Library, Way::Nbd, Way::Device], vec!["randwrite-4k-q1".into(), "randrw-4k-q32".into()]);
    measure(&Options {
        suite: None,
        medium: Medium::Disk,
        peer: None,
        ways,
        jobs,
        runs: 1,
        seconds: 1,
        mib: 64,
        syscalls: false,
        awake: false,
        out: None,
    })
}

fn measure(options: &Options) -> Result<()> {
    cairn_tests::interrupt::install()?;
    let stand = Stand::up(options)?;
    if options.ways.contains(&Way::Bare) {
        stand.fill_bare(options.mib)?;
    }
    let ways: Vec<Way> = options.ways.iter().copied().chain(options.peer.as_ref().map(|_| Way::Ceph)).collect();
    let mut results = Results::begin();
    let awake = options.awake.then(keep_awake).transpose()?;
    for job in JOBS.into_iter().filter(|job| options.jobs.is_empty() || options.jobs.contains(&job.name())) {
        for way in (0..options.runs).flat_map(|run| ways.iter().cycle().skip(run as usize).take(ways.len())) {
            cairn_tests::interrupt::check()?;
            results.add(job.name(), *way, stand.run(job, *way, options)?);
        }
    }
    drop(awake);
    results.summarise();
    for way in [Way::Library].into_iter().chain(options.peer.as_ref().map(|_| Way::Ceph)) {
        let percent = meter::idle_percent(&stand.processes(way)?, Duration::from_secs(options.seconds));
        println!("idle, {}: {percent:.2} % of a core", if way == Way::Ceph { "Ceph" } else { "Cairn" });
    }
    options.out.iter().try_for_each(|folder| results.write(folder))?;
    stand.down()
}

/// Asks the kernel to let no processor take any time to wake (`admin-guide/pm/cpuidle`), until the file is closed.
fn keep_awake() -> Result<File> {
    const LIMIT: &str = "/dev/cpu_dma_latency";
    let asked = File::options().write(true).open(LIMIT).and_then(|mut file| {
        file.write_all(&0i32.to_ne_bytes())?;
        Ok(file)
    });
    asked.with_context(|| format!("--awake cannot write to {LIMIT}; run as root outside a container, or leave it out"))
}
