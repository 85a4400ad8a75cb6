//! `cargo xtask faults`: fault injection on real processes. Forms a four-host cluster on this machine with the
//! administrator's commands, then injects one fault after another, chosen from a seed. fio verifies one volume. A history
//! checker verifies another, which every host reads. The run fails on a lost write, a stale read, a failed request, or a
//! stall of more than ten times the fault's target.

mod draw;
mod report;

use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use cairn_tests::history::{History, Observer};
use cairn_tests::{Hosts, Rng, Verifier, capture, interrupt};
use clap::Args;

use crate::binary::{self, Profile};
use crate::machine::{self, Need};
use draw::{Fault, InjectContext};
use report::{Line, Report};

#[derive(Args)]
pub(crate) struct Options {
    /// How long to inject faults, excluding setup and the final check. Each kind is injected at least once.
    #[arg(long, default_value_t = 4.0, value_parser = minutes)]
    minutes: f64,
    /// Seed for the faults, to repeat an earlier run.
    #[arg(long)]
    seed: Option<u64>,
    /// Only these kinds of fault, as the table names them, separated by commas.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Print the report as JSON.
    #[arg(long)]
    json: bool,
    /// Use the release build, as for published measurements.
    #[arg(long)]
    release: bool,
}

fn minutes(text: &str) -> Result<f64, String> {
    let minutes = text.parse().map_err(|error| format!("{error}"))?;
    match (0.0..=7.0 * 24.0 * 60.0).contains(&minutes) {
        true => Ok(minutes),
        false => Err("the duration must be between 0 minutes and one week".to_owned()),
    }
}

/// Hosts a, b and c run a metadata member and an OSD each. Host d attaches the volumes and runs the clients.
const HOSTS: usize = 4;
pub(crate) const SERVERS: usize = 3;
pub(crate) const CLIENT: usize = 3;

/// Pause before each fault, so that stalls are attributed to the right fault.
const QUIET: Duration = Duration::from_millis(1500);

/// After a fault is healed, the cluster must be clean within this many seconds.
const RECOVERY_TIMEOUT_S: u64 = 90;

/// A request that is still pending this long after the last fault counts as lost.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// The volume for the history checker. Every host reads it.
const HISTORY: &str = "history";

/// The volume for fio.
const FIO: &str = "fio";

/// Runs until the time is up and prints the table. Fails if any check failed.
pub(crate) fn run(options: &Options) -> Result<()> {
    machine::prepare(Need::Test)?;
    machine::check_host()?;
    interrupt::install()?;
    binary::cairn(Profile::of(options.release))?;
    let seed = options.seed.unwrap_or_else(|| {
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |since| since.as_nanos() as u64 % 1_000_000)
    });
    let mut report = Report::new(seed, options.json);
    let only = if options.only.is_empty() { String::new() } else { format!(" --only {}", options.only.join(",")) };
    let again = format!("cargo xtask faults --minutes {} --seed {seed}{only}", options.minutes);
    report.say(&format!("seed {seed}; to repeat these faults: {again}"));
    let outcome = run_cluster(options, seed, &mut report);
    report.print()?;
    outcome?;
    report.verdict()
}

fn run_cluster(options: &Options, seed: u64, report: &mut Report) -> Result<()> {
    let start = Instant::now();
    let mut hosts = Hosts::form(HOSTS, SERVERS)?;
    report
        .say(&format!("a cluster of {HOSTS} hosts is formed and healthy after {:.1} s", start.elapsed().as_secs_f64()));
    let outcome = run_with_clients(options, seed, &hosts, report);
    match outcome {
        Ok(()) => hosts.reset(),
        // Dropped with its logs kept.
        Err(error) => Err(error),
    }
}

/// Starts the clients, injects the faults and verifies the data.
fn run_with_clients(options: &Options, seed: u64, hosts: &Hosts, report: &mut Report) -> Result<()> {
    capture(&mut hosts.cairn(CLIENT, &["volume", "create", HISTORY, "--size", "64Mi"]))?;
    capture(&mut hosts.cairn(CLIENT, &["volume", "create", FIO, "--size", "32Mi"]))?;
    let mut history = History::start(&attach(hosts, CLIENT, HISTORY)?, seed)?;
    let mut observers = Observers::start(hosts, &history, seed)?;
    let mut verifier = Verifier::start(&attach(hosts, CLIENT, FIO)?, hosts.root())?;
    let stormed = inject_faults(options, seed, hosts, &history, &mut observers, &mut verifier, report);
    // Also after a failure, to report what was lost and to release the devices.
    hosts.end_all_faults();
    let stopped = history.stop(REQUEST_TIMEOUT).context("after the last fault");
    let observed = observers.end();
    let verified = verifier.finish(REQUEST_TIMEOUT);
    report.requests = history.requests();
    report.fio_passes = *verified.as_ref().unwrap_or(&0);
    report.observed = *observed.as_ref().unwrap_or(&0);
    let interrupted = interrupt::check();
    let checked = interrupted.and_then(|()| last_check(hosts, &history, report));
    report.wrong = history.wrong();
    stormed.and(stopped).and(observed.map(drop)).and(verified.map(drop)).and(checked)
}

fn attach(hosts: &Hosts, host: usize, volume: &str) -> Result<PathBuf> {
    let how: &[&str] = if volume == HISTORY { &["--shared"] } else { &[] };
    let device = capture(&mut hosts.cairn(host, &[&["volume", "attach", volume], how].concat()))?;
    Ok(PathBuf::from(device.trim()))
}

/// One reader per server. Each has its own map and connections, and is cut off when its host is.
struct Observers {
    all: Vec<Option<Observer>>,
    seed: u64,
    ended: u64,
}

impl Observers {
    fn start(hosts: &Hosts, history: &History, seed: u64) -> Result<Self> {
        let mut observers = Self { all: (0..SERVERS).map(|_| None).collect(), seed, ended: 0 };
        for host in 0..SERVERS {
            observers.begin(host, hosts, history)?;
        }
        Ok(observers)
    }

    fn begin(&mut self, host: usize, hosts: &Hosts, history: &History) -> Result<()> {
        self.all[host] = Some(history.observe(&attach(hosts, host, HISTORY)?, self.seed ^ host as u64)?);
        Ok(())
    }

    fn leave(&mut self, host: usize) -> Result<()> {
        if let Some(observer) = self.all[host].take() {
            self.ended += observer.end(REQUEST_TIMEOUT).with_context(|| format!("the observer on host {host}"))?;
        }
        Ok(())
    }

    /// Stops the readers and returns their total number of reads.
    fn end(mut self) -> Result<u64> {
        (0..SERVERS).try_for_each(|host| self.leave(host))?;
        Ok(self.ended)
    }
}

/// Reads everything back on the writing host, and on another host that has nothing cached. Then a deep scrub compares every
/// copy of every block with its checksum and with the other copies.
fn last_check(hosts: &Hosts, history: &History, report: &mut Report) -> Result<()> {
    hosts.healthy(CLIENT, RECOVERY_TIMEOUT_S)?;
    history.check_everything(&attach(hosts, CLIENT, HISTORY)?)?;
    history.check_everything(&attach(hosts, 0, HISTORY)?)?;
    report.blocks_checked = history.blocks_written();
    let scrub = hosts.json(CLIENT, &["pool", "scrub", "default", "--deep", "--wait"])?;
    let number = |name: &str| scrub[name].as_u64().with_context(|| format!("the scrub report lacks `{name}`: {scrub}"));
    report.blocks_scrubbed = number("blocks")?;
    let (bad, damaged) = (number("bad_copies")?, number("damaged_blocks")?);
    if bad > 0 || damaged > 0 {
        bail!("a deep scrub found {bad} bad copies and {damaged} blocks without a good one");
    }
    for host in 0..SERVERS {
        capture(&mut hosts.cairn(host, &["volume", "detach", HISTORY]))?;
    }
    for volume in [HISTORY, FIO] {
        capture(&mut hosts.cairn(CLIENT, &["volume", "detach", volume]))?;
    }
    Ok(())
}

fn inject_faults(
    options: &Options,
    seed: u64,
    hosts: &Hosts,
    history: &History,
    observers: &mut Observers,
    verifier: &mut Verifier,
    report: &mut Report,
) -> Result<()> {
    let end = Instant::now() + Duration::from_secs_f64(options.minutes * 60.0);
    let mut rng = Rng::new(seed);
    let kinds = draw::kinds(&options.only)?;
    // Each round has every kind once, in random order. The first round always completes.
    for number in 0.. {
        let mut round = kinds.clone();
        rng.shuffle(&mut round);
        for fault in round {
            if number > 0 && Instant::now() >= end {
                return Ok(());
            }
            interrupt::check()?;
            if let Some(error) = verifier.found() {
                return Err(error.context("fio --verify"));
            }
            one(fault, &mut rng, hosts, history, observers, report)
                .with_context(|| format!("during `{}`", fault.word()))?;
            if !history.wrong().is_empty() {
                bail!("the history check failed after `{}`", fault.word());
            }
        }
    }
    Ok(())
}

/// Runs one fault: pause, inject, heal, and wait until the cluster is healthy.
fn one(
    fault: Fault,
    rng: &mut Rng,
    hosts: &Hosts,
    history: &History,
    observers: &mut Observers,
    report: &mut Report,
) -> Result<()> {
    interruptible_sleep(QUIET)?;
    let host = fault.ends_devices_of(rng);
    if let Some(host) = host {
        observers.leave(host)?;
    }
    let began = history.now();
    let injected = fault.inject(InjectContext { hosts, rng, host })?;
    interruptible_sleep(injected.hold)?;
    (injected.proof)(hosts).context("the fault had no effect")?;
    let held = history.now() - began;
    (injected.heal)(hosts)?;
    // This warning stays for a minute after the last error. `last_check` waits for it to clear.
    let healthy = hosts.healthy_except(CLIENT, RECOVERY_TIMEOUT_S, Some("OSD_DISK_ERROR"))?;
    if let Some(host) = host {
        observers.begin(host, hosts, history)?;
    }
    // Recovery time counts too. A pending request counts with its current age.
    let latency = history.latency(began, history.now());
    let line = Line {
        kind: fault.word(),
        on: injected.on,
        at: began,
        held,
        healthy: Duration::from_secs_f64(healthy),
        requests: latency.requests,
        p999: latency.p999,
        stall: latency.longest,
        target: fault.target(injected.hold),
    };
    report.say(&line.progress_line());
    let too_long = line.stall > fault.limit(injected.hold);
    report.lines.push(line);
    if too_long {
        bail!("a client waited longer than ten times the target");
    }
    Ok(())
}

/// Sleeps, and returns early with an error on Ctrl-C.
fn interruptible_sleep(time: Duration) -> Result<()> {
    let end = Instant::now() + time;
    while Instant::now() < end {
        interrupt::check()?;
        std::thread::sleep(Duration::from_millis(20).min(end.saturating_duration_since(Instant::now())));
    }
    Ok(())
}
