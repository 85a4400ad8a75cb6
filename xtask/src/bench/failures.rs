//! `cargo xtask bench failures`: measures the client stall when a daemon is killed or stopped, and the time until there are
//! three copies again (`docs/design/failure-times.md`). Data integrity is checked by `cargo xtask faults`.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use cairn_tests::{capture, interrupt};
use clap::{Args, ValueEnum, value_parser};
use serde_json::Value;

use super::tally::Tally;
use super::testbed::{Testbed, of_fio};
use super::victim::{Paused, TIMEOUT_S, Victim, kill};
use super::{AccessPath, Job, Medium};
use crate::binary;

const LOAD: Job = Job("randwrite", 4, 16);
/// Write rate while an OSD is down. Ceph can sustain it too, so both systems have the same amount to recover.
const OUTAGE_IOPS: u64 = 1000;
const MIB: f64 = 1_048_576.0;

#[derive(Args)]
pub(super) struct Options {
    /// Where to put the OSDs' files.
    #[arg(long, value_enum, default_value = "disk")]
    medium: Medium,
    /// Also measure this other system, and print the ratios.
    #[arg(long, value_parser = ["ceph"])]
    peer: Option<String>,
    /// The failure cases to run.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "nothing,kill-leader,kill-osd,stop-osd,rejoin,rebuild"
    )]
    cases: Vec<Case>,
    /// Number of runs per case.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    runs: u32,
    /// Seconds of load. The failure is injected after the first second. Requests in flight at the end are awaited.
    #[arg(long, default_value_t = 8, value_parser = value_parser!(u64).range(2..))]
    seconds: u64,
    /// Seconds of writes that an OSD misses before it rejoins.
    #[arg(long, default_value_t = 60, value_parser = value_parser!(u64).range(1..=300))]
    outage: u64,
    /// Volume size in MiB. The whole volume is written before the runs.
    #[arg(long, default_value_t = 2048, value_parser = value_parser!(u64).range(16..=4096))]
    mib: u64,
    /// Write every run to failures.tsv and failures.json in this folder.
    #[arg(long)]
    out: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Case {
    /// No failure: the baseline.
    Nothing,
    /// kill -9 of the metadata leader. Skipped for the peer, which has only one monitor.
    KillLeader,
    /// kill -9 of an OSD.
    KillOsd,
    /// SIGSTOP of an OSD.
    StopOsd,
    /// An OSD rejoins after missing writes.
    Rejoin,
    /// One of four OSDs is lost and marked out.
    Rebuild,
}

type Measurements = Vec<(&'static str, f64)>;

impl Options {
    /// The short form, for the test suite.
    pub(super) fn short() -> Self {
        let cases = vec![Case::StopOsd, Case::Rejoin, Case::Rebuild];
        Self { medium: Medium::Memory, peer: None, cases, runs: 1, seconds: 3, outage: 1, mib: 32, out: None }
    }
}

pub(super) fn run(options: &Options) -> Result<()> {
    interrupt::install()?;
    let mut tally = Tally::default();
    let (of_four, of_three): (Vec<Case>, Vec<Case>) = options.cases.iter().partition(|case| **case == Case::Rebuild);
    for (osds, cases) in [(3, of_three), (4, of_four)].into_iter().filter(|(_, cases)| !cases.is_empty()) {
        let testbed = Testbed::of(options.medium, options.mib, options.peer.is_some(), osds)?;
        Victim::prepare(&testbed, options.peer.is_some())?;
        for case in cases.repeat(options.runs as usize) {
            let name = case.to_possible_value().context("every case has a name")?;
            let peer = (options.peer.is_some() && case != Case::KillLeader).then_some((AccessPath::Ceph, "ceph"));
            for (way, system) in [(AccessPath::Nbd, "cairn")].into_iter().chain(peer) {
                let victim = Victim::of(&testbed, way)?;
                let measurements = once(case, &victim, options)?;
                println!("{} of {system}: {measurements:.2?}", name.get_name());
                tally.add(name.get_name(), system, &measurements);
                victim.until_settled()?;
            }
        }
        testbed.down()?;
    }
    tally.finish("failures", options.out.as_deref())
}

/// Runs one case. Afterwards every daemon is running or restarting.
fn once(case: Case, victim: &Victim<'_>, options: &Options) -> Result<Measurements> {
    match case {
        Case::Nothing => Ok(under_load(victim, options, || Ok(()))?.0),
        Case::KillLeader => {
            let cairn = &victim.testbed.cairn;
            let role = format!("meta-{}", cairn.cairn_json(&["status"])?["leader_id"]);
            let pid = cairn.pid(&role)?.context("there is no metadata leader")?;
            Ok(under_load(victim, options, || kill(pid.into()))?.0)
        }
        Case::KillOsd => {
            let (measurements, dead) = under_load(victim, options, || victim.kill())?;
            victim.until_degraded()?;
            victim.revive(dead).map(|_| measurements)
        }
        Case::StopOsd => {
            let (measurements, _paused) = under_load(victim, options, || Paused::new(victim.pid()?))?;
            victim.until_degraded().map(|()| measurements)
        }
        Case::Rejoin => rejoin(victim, options),
        Case::Rebuild => rebuild(victim),
    }
}

/// Injects the fault once fio reports completed requests.
fn under_load<T>(
    victim: &Victim<'_>,
    options: &Options,
    fault: impl FnOnce() -> Result<T>,
) -> Result<(Measurements, T)> {
    let mut fio = with_timeout(options.seconds + TIMEOUT_S, &victim.testbed.client(LOAD, victim.way)?);
    fio.args(["--time_based", "--status-interval=1", &format!("--runtime={}", options.seconds)]);
    let mut fio = fio.stdout(Stdio::piped()).spawn().context("cannot start fio")?;
    let mut reports = reports(BufReader::new(fio.stdout.take().expect("it was piped")));
    let flowing = reports.find(|report| report["requests"].as_u64() > Some(0));
    let inflicted = flowing.context("no request was answered").and_then(|_| fault());
    let last = reports.last();
    ensure!(fio.wait()?.success(), "a request failed, or was not answered within {TIMEOUT_S} s");
    let (inflicted, last) = (inflicted?, last.context("the load ended before the failure")?);
    victim.testbed.detach(victim.way)?;
    let of = |name: &str| last[name].as_f64().with_context(|| format!("fio did not report {name}"));
    Ok((vec![("longest_ms", of("max_us")? / 1e3), ("p999_ms", of("p999_us")? / 1e3), ("iops", of("iops")?)], inflicted))
}

/// Wraps the client so that it is killed after `seconds`. While fio waits for a request, it ignores other signals.
fn with_timeout(seconds: u64, client: &Command) -> Command {
    let mut timeout = Command::new("timeout");
    timeout.args(["--foreground", "--signal=KILL", &seconds.to_string()]);
    binary::under(timeout, client)
}

/// Parses fio's periodic and final reports.
fn reports(printed: impl BufRead) -> impl Iterator<Item = Value> {
    let mut lines = printed.lines().map_while(Result::ok);
    std::iter::from_fn(move || {
        let text: String = lines.by_ref().skip_while(|line| line != "{").take_while(|line| line != "}").collect();
        Some(of_fio(&serde_json::from_str::<Value>(&(text + "}")).ok()?["jobs"][0]["mixed"]))
    })
}

fn rejoin(victim: &Victim<'_>, options: &Options) -> Result<Measurements> {
    let dead = victim.kill()?;
    victim.until_degraded()?;
    // This generator never repeats a block, so the amount written equals the amount to recover.
    let dirtied = (options.outage * OUTAGE_IOPS * 4096).min(options.mib << 20);
    let mut fio = with_timeout(options.outage + TIMEOUT_S, &victim.testbed.client(LOAD, victim.way)?);
    capture(fio.args([
        "--random_generator=lfsr",
        &format!("--rate_iops={OUTAGE_IOPS}"),
        &format!("--io_size={dirtied}"),
    ]))?;
    victim.testbed.detach(victim.way)?;
    let before = victim.moved(false)?;
    let began = victim.revive(dead)?;
    let took = victim.until_clean()?.duration_since(began)?;
    let moved = victim.moved(true)? - before;
    Ok(vec![("clean_s", took.as_secs_f64()), ("moved_mib", moved / MIB), ("of_dirtied", moved / dirtied as f64)])
}

fn rebuild(victim: &Victim<'_>) -> Result<Measurements> {
    let dead = victim.kill()?;
    victim.until_degraded()?;
    let before = victim.moved(false)?;
    let began = victim.place("out")?;
    let took = victim.until_clean()?.duration_since(began)?.as_secs_f64();
    let moved = (victim.moved(false)? - before) / MIB;
    victim.revive(dead)?;
    victim.place("in")?;
    Ok(vec![("clean_s", took), ("moved_mib", moved), ("mib_s", moved / took)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_client_that_ignores_signals_is_ended() {
        let mut client = Command::new("sh");
        client.args(["-c", "trap '' INT TERM; echo $WORD; exec sleep 30"]).env("WORD", "heard");
        let output = with_timeout(1, &client).output().unwrap();
        assert_eq!((&output.stdout[..], output.status.code()), (&b"heard\n"[..], Some(128 + 9)));
    }
}
