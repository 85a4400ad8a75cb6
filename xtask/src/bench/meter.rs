//! Reads the resource use of processes from `/proc` (proc(5)).

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::binary;
use crate::machine::{self, Package};

const PERF: Package = Package { name: "linux-perf", shown_by: &["/usr/bin/perf"], purpose: "counts system calls" };
/// perf's output files: one for the daemons and one for the client.
const COUNTS: [&str; 2] = ["daemons.perf", "client.perf"];

/// A daemon's role and pid.
pub(super) type Process = (String, u64);

/// Counters since each process began.
#[derive(Clone, Copy)]
pub(super) struct Used {
    /// CPU seconds of the daemons and of our exited children, which are the clients.
    pub(super) cpu_s: f64,
    /// Bytes that OSDs sent to a block device; none where their files are in memory.
    pub(super) written: f64,
    /// Current resident memory of the largest OSD.
    pub(super) resident_mb: f64,
    /// Steal time: seconds in which the hypervisor did not run this machine's runnable CPUs.
    pub(super) stolen_s: f64,
}

pub(super) fn used(daemons: &[Process]) -> Used {
    const OWN: usize = 14;
    const OF_CHILDREN: usize = 16;
    let osds = || daemons.iter().filter(|(role, _)| role.starts_with("osd")).map(|(_, pid)| *pid);
    Used {
        cpu_s: daemons.iter().map(|(_, pid)| cpu_s(*pid, OWN)).sum::<f64>()
            + cpu_s(std::process::id().into(), OF_CHILDREN),
        written: osds().map(|pid| field(pid, "io", "write_bytes:")).sum(),
        resident_mb: osds().map(|pid| field(pid, "status", "VmRSS:") * 1024.0 / 1e6).fold(0.0, f64::max),
        stolen_s: stolen_s(),
    }
}

fn stolen_s() -> f64 {
    const STEAL: usize = 8;
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let ticks = stat.split_whitespace().nth(STEAL).and_then(|ticks| ticks.parse::<f64>().ok());
    ticks.unwrap_or(0.0) / rustix::param::clock_ticks_per_second() as f64
}

/// Wraps the client in two perf commands, which count the system calls of the client and of the daemons.
pub(super) fn counting_syscalls(client: &Command, daemons: &[Process], folder: &Path) -> anyhow::Result<Command> {
    machine::install(&[&PERF])?;
    let pids: Vec<String> = daemons.iter().map(|(_, pid)| pid.to_string()).collect();
    let (mut perf, count) = (Command::new("perf"), ["stat", "-x,", "-e", "raw_syscalls:sys_enter", "-o"]);
    perf.args(count).arg(folder.join(COUNTS[0])).args(["-p", &pids.join(","), "--", "perf"]);
    perf.args(count).arg(folder.join(COUNTS[1])).arg("--");
    Ok(binary::under(perf, client))
}

/// The number of system calls in the last run of [`counting_syscalls`].
pub(super) fn syscalls(folder: &Path) -> Option<f64> {
    let counted = |file| {
        let text = std::fs::read_to_string(folder.join(file)).ok()?;
        text.lines().find_map(|line| line.split(',').next()?.parse::<f64>().ok())
    };
    COUNTS.into_iter().map(counted).sum()
}

/// CPU use in percent of one core over `time`, after settling for as long. Uses scheduler nanoseconds: ticks are too coarse.
pub(super) fn idle_percent(daemons: &[Process], time: Duration) -> f64 {
    let after_a_while = || {
        std::thread::sleep(time);
        let threads =
            daemons.iter().flat_map(|(_, pid)| std::fs::read_dir(format!("/proc/{pid}/task"))).flatten().flatten();
        let ran = threads.filter_map(|thread| {
            let text = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
            Some((thread.path(), text.split(' ').next()?.parse::<f64>().ok()?))
        });
        ran.collect::<std::collections::BTreeMap<_, _>>()
    };
    let (before, after) = (after_a_while(), after_a_while());
    let ran: f64 = after.iter().map(|(thread, ns)| ns - before.get(thread).unwrap_or(&0.0)).sum();
    100.0 * ran / time.as_nanos() as f64
}

/// User and system time, which are this field of `stat` and the next.
pub(super) fn cpu_s(pid: u64, field: usize) -> f64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let from_the_third = stat.rsplit(") ").next().unwrap_or_default().split(' ');
    let ticks: f64 = from_the_third.skip(field - 3).take(2).filter_map(|ticks| ticks.parse::<f64>().ok()).sum();
    ticks / rustix::param::clock_ticks_per_second() as f64
}

pub(super) fn field(pid: u64, file: &str, name: &str) -> f64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok()).unwrap_or(0.0)
}
