//! The kinds of fault: how each is injected and healed, and the target for the client stall.

use std::collections::BTreeSet;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use cairn_tests::{Cut, Hosts, Rng, SMALL_DISK, Signal, capture, until};
use rustix::process::{Pid, Signal as KillSignal, kill_process};

use super::{CLIENT, SERVERS};

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// No fault: the baseline latency.
    Nothing,
    /// kill -9 of an OSD.
    KillOsd,
    /// SIGSTOP of an OSD, and SIGCONT.
    StopOsd,
    /// kill -9 of the metadata leader.
    KillLeader,
    /// SIGSTOP of the metadata leader, and SIGCONT. It resumes as a stale leader.
    StopLeader,
    /// SIGSTOP of a metadata member, and SIGCONT.
    StopMember,
    /// kill -9 of the attach daemon while its devices are in use.
    KillAttach,
    /// kill -9 of the keeper.
    KillKeeper,
    /// A host loses power, and comes back.
    CrashHost,
    /// A host is isolated in both directions.
    CutHost,
    /// A host's incoming packets are dropped.
    DeafHost,
    /// A host's outgoing packets are dropped.
    MuteHost,
    /// Two hosts cannot reach each other. The other hosts reach both.
    CutPair,
    /// The filesystem under an OSD is full.
    FullDisk,
    /// An OSD's disk fails some reads.
    ReadError,
    /// An OSD's disk returns flipped bits.
    BitFlip,
    /// An OSD's disk fails a write.
    WriteError,
    /// An OSD's disk fails a flush.
    SyncError,
    /// An OSD's disk is slow.
    SlowDisk,
}

use Fault::{
    BitFlip, CrashHost, CutHost, CutPair, DeafHost, FullDisk, KillAttach, KillKeeper, KillLeader, KillOsd, MuteHost,
    Nothing, ReadError, SlowDisk, StopLeader, StopMember, StopOsd, SyncError, WriteError,
};

const ALL: [Fault; 19] = [
    Nothing, KillOsd, StopOsd, KillLeader, StopLeader, StopMember, KillAttach, KillKeeper, CrashHost, CutHost,
    DeafHost, MuteHost, CutPair, FullDisk, ReadError, BitFlip, WriteError, SyncError, SlowDisk,
];

/// The hosts to inject a fault into, and the source of randomness.
pub(crate) struct InjectContext<'a> {
    pub(crate) hosts: &'a Hosts,
    pub(crate) rng: &'a mut Rng,
    pub(crate) host: Option<usize>,
}

/// An active fault.
pub(crate) struct Injected {
    /// Description of the affected daemon or host.
    pub(crate) on: String,
    /// How long the fault lasts.
    pub(crate) hold: Duration,
    /// Runs at the end of that time, and fails if the fault had no effect.
    pub(crate) proof: Action,
    /// Removes the fault.
    pub(crate) heal: Action,
}

/// A deferred action or check.
pub(crate) type Action = Box<dyn FnOnce(&Hosts) -> Result<()>>;

/// Returns the kinds named in `only`, or all kinds if it is empty.
pub(crate) fn kinds(only: &[String]) -> Result<Vec<Fault>> {
    for word in only {
        if ALL.iter().all(|fault| fault.word() != word) {
            let known: Vec<&str> = ALL.iter().map(|fault| fault.word()).collect();
            bail!("there is no fault `{word}`; there are {}", known.join(", "));
        }
    }
    Ok(ALL.into_iter().filter(|fault| only.is_empty() || only.iter().any(|word| word == fault.word())).collect())
}

impl Fault {
    /// The name in the table and in `--only`.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Nothing => "nothing",
            KillOsd => "kill-osd",
            StopOsd => "stop-osd",
            KillLeader => "kill-leader",
            StopLeader => "stop-leader",
            StopMember => "stop-member",
            KillAttach => "kill-attach",
            KillKeeper => "kill-keeper",
            CrashHost => "crash-host",
            CutHost => "cut-host",
            DeafHost => "deaf-host",
            MuteHost => "mute-host",
            CutPair => "cut-pair",
            FullDisk => "full-disk",
            ReadError => "read-error",
            BitFlip => "bit-flip",
            WriteError => "write-error",
            SyncError => "sync-error",
            SlowDisk => "slow-disk",
        }
    }

    /// The target for the client stall. A lost host may also run the metadata leader, and then an election must finish before
    /// its OSD can be marked down. Writes to a full OSD wait until there is free space.
    pub(crate) fn target(self, hold: Duration) -> Duration {
        match self {
            Nothing | KillLeader | StopLeader | StopMember | KillKeeper => Duration::from_millis(250),
            KillOsd => Duration::from_millis(500),
            ReadError | BitFlip | WriteError | SyncError => Duration::from_secs(1),
            StopOsd | KillAttach | SlowDisk => Duration::from_secs(3),
            CrashHost | CutHost | DeafHost | MuteHost | CutPair => Duration::from_secs(5),
            FullDisk => hold + Duration::from_secs(2),
        }
    }

    /// The hard limit for a stall, even on a noisy machine: ten times the target, excluding the time that a disk was full.
    pub(crate) fn limit(self, hold: Duration) -> Duration {
        let waits = if self == FullDisk { hold } else { Duration::ZERO };
        waits + (self.target(hold) - waits) * 10
    }

    /// If this fault kills a host's attach daemon together with its devices, picks that host.
    pub(crate) fn ends_devices_of(self, rng: &mut Rng) -> Option<usize> {
        (self == CrashHost).then(|| random_server(rng))
    }

    /// Injects the fault, on the host in `stage` if one was already chosen.
    pub(crate) fn inject(self, stage: InjectContext<'_>) -> Result<Injected> {
        let InjectContext { hosts, rng, host } = stage;
        let host = host.unwrap_or_else(|| random_server(rng));
        let name = |host: usize| format!("host {}", hosts.name(host));
        match self {
            Nothing => Ok(Injected::over("-", 3000)),
            KillOsd => killed(hosts, host, &hosts.osd_role(host)?),
            KillLeader => {
                let (host, role) = hosts.leader(CLIENT)?;
                let old = hosts.pid(host, &role)?;
                let mut injected = killed(hosts, host, &role)?;
                injected.proof = Box::new(move |hosts| wait_for_new_leader(hosts, old));
                Ok(injected)
            }
            StopLeader => {
                let (host, role) = hosts.leader(CLIENT)?;
                let old = hosts.pid(host, &role)?;
                let mut injected = stopped(hosts, rng, host, &role)?;
                let sleeps = injected.proof;
                // The old leader is still stopped, and the others have elected a new one.
                injected.proof = Box::new(move |hosts| wait_for_new_leader(hosts, old).and_then(|()| sleeps(hosts)));
                Ok(injected)
            }
            StopMember => stopped(hosts, rng, host, &format!("meta-{}", host + 1)),
            KillAttach => killed(hosts, CLIENT, "attach"),
            KillKeeper => {
                let mut injected = killed(hosts, CLIENT, "keeper")?;
                // Wait until the keeper has the device descriptors again. Until then, killing the attach daemon would be a
                // double fault.
                injected.hold += KEEPER_RESYNC;
                Ok(injected)
            }
            StopOsd => stopped(hosts, rng, host, &hosts.osd_role(host)?),
            CrashHost => {
                hosts.crash(host)?;
                let hold = Duration::from_millis(1000 + rng.below(4000));
                let proof: Action = Box::new(move |hosts| lost_packets(hosts, host));
                Ok(Injected { on: name(host), hold, proof, heal: Box::new(move |hosts| hosts.up(host)) })
            }
            CutHost => cut(hosts, rng, host, Cut::Both, None),
            DeafHost => cut(hosts, rng, host, Cut::Incoming, None),
            MuteHost => cut(hosts, rng, host, Cut::Outgoing, None),
            CutPair => {
                let other = (host + 1 + rng.below(SERVERS as u64 - 1) as usize) % SERVERS;
                let way = *rng.pick(&[Cut::Both, Cut::Incoming, Cut::Outgoing]);
                cut(hosts, rng, host, way, Some(other))
            }
            FullDisk => fill_disk(hosts),
            ReadError => disk_fault(hosts, random_primary_host(hosts, rng)?, "read-error rate=50000", 4000),
            BitFlip => disk_fault(hosts, random_primary_host(hosts, rng)?, "read-flip rate=50000", 4000),
            WriteError => fatal_disk_fault(hosts, host, "write-error count=1"),
            SyncError => fatal_disk_fault(hosts, host, "sync-error count=1"),
            SlowDisk => disk_fault(hosts, host, "sync-latency us=2500000", 6000),
        }
    }
}

/// Slightly more than the interval at which the attach daemon checks that the keeper has its descriptors.
const KEEPER_RESYNC: Duration = Duration::from_secs(6);

impl Injected {
    /// A fault that needs no healing, because the killed process is restarted automatically.
    fn over(on: impl Into<String>, hold_ms: u64) -> Self {
        let hold = Duration::from_millis(hold_ms);
        Self { on: on.into(), hold, proof: Box::new(|_| Ok(())), heal: Box::new(|_| Ok(())) }
    }
}

fn random_server(rng: &mut Rng) -> usize {
    rng.below(SERVERS as u64) as usize
}

/// Picks a server whose OSD is a primary, and therefore serves reads. OSDs are numbered in the order of their hosts.
fn random_primary_host(hosts: &Hosts, rng: &mut Rng) -> Result<usize> {
    let pgs = hosts.json(CLIENT, &["pg", "ls"])?;
    let leaders = pgs.as_array().into_iter().flatten().filter_map(|pg| pg["primary"].as_u64());
    let leaders: BTreeSet<u64> = leaders.collect();
    let leaders: Vec<u64> = leaders.into_iter().collect();
    if leaders.is_empty() {
        bail!("no OSD is the primary of any PG");
    }
    Ok(*rng.pick(&leaders) as usize)
}

fn killed(hosts: &Hosts, host: usize, role: &str) -> Result<Injected> {
    let old = hosts.pid(host, role)?;
    hosts.signal(host, role, Signal::Kill)?;
    let mut injected = Injected::over(format!("{role} of host {}", hosts.name(host)), 2500);
    let role = role.to_owned();
    injected.proof = Box::new(move |hosts| wait_for_restart(hosts, host, &role, old));
    Ok(injected)
}

/// Stops a process for 3 to 8 s. Its sockets stay open and keep accepting data.
fn stopped(hosts: &Hosts, rng: &mut Rng, host: usize, role: &str) -> Result<Injected> {
    hosts.signal(host, role, Signal::Stop)?;
    let hold = Duration::from_millis(3000 + rng.below(5000));
    let pid = hosts.pid(host, role)?.with_context(|| format!("no {role} was stopped"))?;
    let proof: Action = Box::new(move |_| {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).context("the process is gone")?;
        match stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with('T')) {
            true => Ok(()),
            false => bail!("the process was not stopped: {stat}"),
        }
    });
    let on = format!("{role} of host {}", hosts.name(host));
    let role = role.to_owned();
    let heal = move |hosts: &Hosts| hosts.signal(host, &role, Signal::Continue);
    Ok(Injected { on, hold, proof, heal: Box::new(heal) })
}

/// Waits until clients see a metadata leader other than the process `old`.
fn wait_for_new_leader(hosts: &Hosts, old: Option<u32>) -> Result<()> {
    until("another leader", 30, || {
        let (at, now) = hosts.leader(CLIENT)?;
        Ok((hosts.pid(at, &now)? != old).then_some(()))
    })
}

/// Waits until the supervisor has restarted a role.
fn wait_for_restart(hosts: &Hosts, host: usize, role: &str, old: Option<u32>) -> Result<()> {
    let restarted = || Ok(hosts.pid(host, role)?.filter(|pid| Some(*pid) != old));
    until(&format!("a restart of {role}"), 30, restarted).map(|_| ())
}

fn lost_packets(hosts: &Hosts, host: usize) -> Result<()> {
    match hosts.network().dropped(host)? {
        0 => bail!("no packet was lost"),
        _ => Ok(()),
    }
}

fn cut(hosts: &Hosts, rng: &mut Rng, host: usize, cut: Cut, other: Option<usize>) -> Result<Injected> {
    hosts.network().cut(host, cut, other)?;
    let arrow = match cut {
        Cut::Both => "<->",
        Cut::Incoming => "<-",
        Cut::Outgoing => "->",
    };
    let on = format!("{} {arrow} {}", hosts.name(host), other.map_or("all", |other| hosts.name(other)));
    let hold = Duration::from_millis(3000 + rng.below(6000));
    let proof: Action = Box::new(move |hosts| lost_packets(hosts, host));
    Ok(Injected { on, hold, proof, heal: Box::new(move |hosts| hosts.network().heal(host)) })
}

/// Injects the disk fault `how` into an OSD for `hold_ms`.
fn disk_fault(hosts: &Hosts, host: usize, how: &str, hold_ms: u64) -> Result<Injected> {
    let file = hosts.disk_faults(host);
    let tally = file.with_extension("happened");
    let counted = tally.clone();
    let so_far = move || std::fs::read_to_string(&counted).ok().and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
    // An earlier incarnation of the OSD may have left a higher count.
    let _ = std::fs::remove_file(&tally);
    std::fs::write(&file, how).context("cannot write the disk's faults")?;
    // Only a fraction of requests fail, and an OSD with few primaries gets few requests.
    let proof: Action = Box::new(move |_| until("a failure of the disk", 30, || Ok((so_far() > 0).then_some(()))));
    let heal = move |_: &Hosts| std::fs::remove_file(&file).context("cannot clear the disk's faults");
    let on = format!("{} of host {}", hosts.osd_role(host)?, hosts.name(host));
    Ok(Injected { on, hold: Duration::from_millis(hold_ms), proof, heal: Box::new(heal) })
}

/// Injects a disk fault that makes the OSD exit. The disk works again when the OSD restarts.
fn fatal_disk_fault(hosts: &Hosts, host: usize, how: &str) -> Result<Injected> {
    let role = hosts.osd_role(host)?;
    let (old, file) = (hosts.pid(host, &role)?, hosts.disk_faults(host));
    std::fs::write(&file, how).context("cannot write the disk's faults")?;
    let dies = until("the OSD to exit", 30, || Ok((hosts.pid(host, &role)? != old).then_some(())));
    std::fs::remove_file(&file).context("cannot clear the disk's faults")?;
    dies?;
    let mut injected = Injected::over(format!("{role} of host {}", hosts.name(host)), 2500);
    injected.proof = Box::new(move |hosts| wait_for_restart(hosts, host, &role, old));
    Ok(injected)
}

/// Fills the small filesystem while a client writes to unallocated blocks. Healing frees the space.
fn fill_disk(hosts: &Hosts) -> Result<Injected> {
    const FRESH: &str = "fresh";
    let ballast = hosts.ballast(SMALL_DISK);
    capture(&mut hosts.cairn(CLIENT, &["volume", "create", FRESH, "--size", "768Mi"]))?;
    let device = capture(&mut hosts.cairn(CLIENT, &["volume", "attach", FRESH]))?;
    let mut file = std::fs::File::create(&ballast).context("cannot fill the disk")?;
    for piece in [1 << 20, 4096] {
        let bytes = vec![1u8; piece];
        while std::io::Write::write_all(&mut file, &bytes).is_ok() {}
    }
    let mut writer = Command::new("dd");
    writer.args(["if=/dev/urandom", "bs=1M", "count=768", "oflag=direct", "status=none"]).process_group(0);
    let mut writer =
        writer.arg(format!("of={}", device.trim())).stdin(Stdio::null()).spawn().context("cannot start dd")?;
    let on = format!("the disk of host {}", hosts.name(SMALL_DISK));
    let proof: Action = Box::new(|hosts| {
        until("OSD_FULL", 90, || {
            let health = hosts.json(CLIENT, &["health"])?;
            let checks = health["checks"].as_array().into_iter().flatten();
            Ok(checks.map(|check| &check["code"]).any(|code| code == "OSD_FULL").then_some(()))
        })
    });
    let heal = move |hosts: &Hosts| {
        std::fs::remove_file(&ballast).context("cannot empty the disk")?;
        // Stop dd. Its write that is waiting for space must still complete.
        kill_process(Pid::from_child(&writer), KillSignal::TERM).context("cannot end dd")?;
        let status = until("completion of the write that waited for space", 60, || Ok(writer.try_wait()?))?;
        if status.code().is_some_and(|code| code != 0) {
            bail!("a write to a full cluster failed instead of waiting: {status}");
        }
        capture(&mut hosts.cairn(CLIENT, &["volume", "detach", FRESH]))?;
        capture(&mut hosts.cairn(CLIENT, &["volume", "rm", FRESH])).map(|_| ())
    };
    Ok(Injected { on, hold: Duration::from_secs(4), proof, heal: Box::new(heal) })
}
