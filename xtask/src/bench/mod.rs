//! `cargo xtask bench`: runs the same jobs over each access path to Cairn and to its peer. Runs are interleaved, so noise
//! affects all of them alike. `docs/design/performance.md` explains each measurement.

mod backup;
mod failures;
mod gauge;
mod idle;
mod meter;
mod results;
mod security;
mod tally;
mod testbed;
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
use testbed::Testbed;

#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Options {
    #[command(subcommand)]
    suite: Option<Suite>,
    /// Where to put the OSDs' files.
    #[arg(long, value_enum, default_value = "disk")]
    medium: Medium,
    /// Also measure this other system, and print the ratios.
    #[arg(long, value_parser = ["ceph"])]
    peer: Option<String>,
    /// The access paths to measure.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "library,nbd,device")]
    ways: Vec<AccessPath>,
    /// Only these jobs: randwrite-4k-q1,read-1024k-q8.
    #[arg(long, value_delimiter = ',')]
    jobs: Vec<String>,
    /// Number of runs per job.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    runs: u32,
    /// Seconds of each run.
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
    /// Volume size in MiB. The whole volume is written before the runs.
    #[arg(long, default_value_t = 2048, value_parser = value_parser!(u64).range(16..=4096))]
    mib: u64,
    /// Also count system calls with perf, which slows them a little.
    #[arg(long)]
    syscalls: bool,
    /// Keep idle CPUs out of sleep states. Under a hypervisor, waking a CPU causes most of the tail latency.
    #[arg(long)]
    awake: bool,
    /// Write every run to bench.tsv and bench.json in this folder.
    #[arg(long)]
    out: Option<PathBuf>,
}

/// Benchmarks other than the data path.
#[derive(Subcommand)]
enum Suite {
    /// Commits, volumes and claims on real processes, compared with etcd, and with Ceph if `--peer ceph` is given.
    Control(gauge::Flags),
    /// A metadata member with 1000 OSDs, 100 000 PGs and a million volumes.
    Scale(gauge::Flags),
    /// Microbenchmarks of the hot code paths.
    Micro(gauge::Flags),
    /// How long clients wait when a daemon fails, and how long recovery takes.
    Failures(failures::Options),
    /// Resource use of an idle cluster.
    Idle(idle::Options),
    /// TLS against plain TCP, and an encrypted volume against a plain one.
    Security(security::Options),
    /// Backups to an S3 server, compared with restic, and instant restores.
    Backup(backup::Options),
}

#[derive(Clone, Copy, ValueEnum)]
enum Medium {
    /// The filesystem of /var/tmp.
    Disk,
    /// The filesystem of /dev/shm.
    Memory,
}

/// The access path that requests take.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum AccessPath {
    /// `cairn bench`: straight into the client library.
    Library,
    /// fio over the attach daemon's NBD socket.
    Nbd,
    /// fio on the block device.
    Device,
    /// Without Cairn: fio on a file next to the OSDs' files, flushing each write. The machine's limit for one copy.
    Bare,
    /// fio straight into Ceph's client library.
    #[value(skip)]
    Ceph,
    /// `cairn bench` over TCP, with security off.
    #[value(skip)]
    Tcp,
    /// The same with TLS enforced.
    #[value(skip)]
    Tls,
    /// As `Tcp`, on an encrypted volume.
    #[value(skip)]
    Xts,
}

/// fio's I/O pattern, the request size in KiB, and the queue depth.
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

    /// For fio and `cairn bench`.
    fn flags(self) -> [String; 3] {
        [format!("--rw={}", self.0), format!("--bs={}", self.1 << 10), format!("--iodepth={}", self.2)]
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
        Some(Suite::Security(options)) => prepare().and_then(|_| security::run(options)),
        Some(Suite::Backup(options)) => prepare().and_then(|_| backup::run(options)),
        Some(Suite::Control(flags)) => flags.control(),
        Some(Suite::Scale(flags)) => flags.scale(),
        Some(Suite::Micro(flags)) => flags.micro(),
    }
}

/// The short form, for the test suite: checks that the benchmarks run, using the existing binary.
pub(crate) fn short() -> Result<()> {
    idle::run(&idle::Options::short())?;
    failures::run(&failures::Options::short())?;
    gauge::short()?;
    let (ways, jobs) = (
        vec![AccessPath::Library, AccessPath::Nbd, AccessPath::Device],
        vec!["randwrite-4k-q1".into(), "randrw-4k-q32".into()],
    );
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
    let testbed = Testbed::up(options)?;
    if options.ways.contains(&AccessPath::Bare) {
        testbed.fill_bare(options.mib)?;
    }
    let ways: Vec<AccessPath> =
        options.ways.iter().copied().chain(options.peer.as_ref().map(|_| AccessPath::Ceph)).collect();
    let mut results = Results::begin();
    let awake = options.awake.then(keep_awake).transpose()?;
    for job in JOBS.into_iter().filter(|job| options.jobs.is_empty() || options.jobs.contains(&job.name())) {
        for way in (0..options.runs).flat_map(|run| ways.iter().cycle().skip(run as usize).take(ways.len())) {
            cairn_tests::interrupt::check()?;
            results.add(job.name(), *way, testbed.run(job, *way, options)?);
        }
    }
    drop(awake);
    results.summarise();
    for way in [AccessPath::Library].into_iter().chain(options.peer.as_ref().map(|_| AccessPath::Ceph)) {
        let percent = meter::idle_percent(&testbed.processes(way)?, Duration::from_secs(options.seconds));
        println!("idle, {}: {percent:.2} % of a core", if way == AccessPath::Ceph { "Ceph" } else { "Cairn" });
    }
    options.out.iter().try_for_each(|folder| results.write(folder))?;
    testbed.down()
}

/// Requests zero CPU wake-up latency (`admin-guide/pm/cpuidle`) until the file is closed.
fn keep_awake() -> Result<File> {
    const LIMIT: &str = "/dev/cpu_dma_latency";
    let asked = File::options().write(true).open(LIMIT).and_then(|mut file| {
        file.write_all(&0i32.to_ne_bytes())?;
        Ok(file)
    });
    asked.with_context(|| format!("--awake cannot write to {LIMIT}; run as root outside a container, or leave it out"))
}
