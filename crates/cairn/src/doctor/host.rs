//! Checks privileges, the limit of open files, memory and the clock.

use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use rustix::thread::CapabilitySet;

use super::check::Check;
use super::setup::{Profile, Setup};
use crate::size;

/// The attach daemon has a socket for each pair of volume and OSD. This is enough for 512 volumes on about 100 OSDs.
const MIN_OPEN_FILES: u64 = 1 << 16;
/// The chart's memory requests: for an OSD, and for a metadata member or the attach daemon.
const OSD_MEMORY: u64 = 512 << 20;
const DAEMON_MEMORY: u64 = 128 << 20;
/// The kernel's error bound stops growing here, and stays there until an NTP client sets it.
const UNSYNCHRONIZED: Duration = Duration::from_secs(16);

#[derive(Clone)]
pub(super) struct Facts {
    capabilities: CapabilitySet,
    /// The hard limit, to which each daemon raises its own; `None` is no limit.
    open_files: Option<u64>,
    /// Bytes that the daemons can have.
    memory: Option<u64>,
    osds: u64,
    members: u64,
    clock_error: Result<Duration, String>,
}

pub(super) fn gather(setup: &Setup, new_osds: usize) -> Facts {
    let (osds, members) = setup.cluster().map_or((0, 1), |cluster| (cluster.disks.len(), cluster.own_members.len()));
    // What running daemons use is no longer available.
    let is_installed = setup.cluster().is_some() || setup.profile.in_pod;
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    Facts {
        capabilities: rustix::thread::capabilities(None).map_or(CapabilitySet::empty(), |sets| sets.effective),
        open_files: getrlimit(Resource::Nofile).maximum,
        memory: meminfo_bytes(&meminfo, if is_installed { "MemTotal:" } else { "MemAvailable:" }),
        osds: (osds + new_osds).max(1) as u64,
        members: members as u64,
        clock_error: cairn_attach::process::max_clock_error().map_err(|error| error.to_string()),
    }
}

fn meminfo_bytes(meminfo: &str, field: &str) -> Option<u64> {
    let kib = meminfo.lines().find_map(|line| line.strip_prefix(field))?.split_whitespace().next()?;
    kib.parse::<u64>().ok()?.checked_mul(1024)
}

pub(super) fn judge(facts: &Facts, profile: Profile) -> Vec<Check> {
    vec![
        privileges(facts.capabilities, profile),
        open_files(facts.open_files, profile),
        memory(facts),
        clock(&facts.clock_error),
    ]
}

fn privileges(held: CapabilitySet, profile: Profile) -> Check {
    const NAME: &str = "privileges";
    if !profile.is_root {
        let finding = "not running as root, so some checks are incomplete; the daemons need root";
        return Check::warning(NAME, finding, "run this again with sudo");
    }
    let lacking = |wanted: CapabilitySet| {
        wanted.difference(held).iter_names().map(|(name, _)| format!("CAP_{name}")).collect::<Vec<_>>().join(", ")
    };
    let remedy = "run Cairn on the host itself, or in a privileged container";
    let for_pods = if profile.orchestrator { CapabilitySet::NET_ADMIN } else { CapabilitySet::empty() };
    let required = lacking(CapabilitySet::SYS_ADMIN | for_pods);
    let advised = lacking(CapabilitySet::SYS_RESOURCE | CapabilitySet::IPC_LOCK);
    if !required.is_empty() {
        Check::failed(NAME, format!("root lacks {required}, so it cannot set up devices, mounts or pods"), remedy)
    } else if !advised.is_empty() {
        Check::warning(NAME, format!("root lacks {advised}, so memory pressure may stall volume I/O"), remedy)
    } else {
        Check::ok(NAME, "root, with the capabilities that the daemons need")
    }
}

fn open_files(limit: Option<u64>, profile: Profile) -> Check {
    const NAME: &str = "open-files";
    match limit {
        None => Check::ok(NAME, "no hard limit"),
        Some(limit @ MIN_OPEN_FILES..) => Check::ok(NAME, format!("the hard limit is {limit}")),
        Some(limit) => {
            let finding = format!("the hard limit is {limit}; each attached volume needs a socket for every OSD");
            let remedy = match profile.in_pod {
                true => "set LimitNOFILE=524288 in the unit of the node's container runtime",
                false => "run `ulimit -Hn 524288` before starting Cairn; the package's systemd unit does that",
            };
            Check::warning(NAME, finding, remedy)
        }
    }
}

fn memory(facts: &Facts) -> Check {
    let Some(memory) = facts.memory else {
        return Check::warning("memory", "cannot read /proc/meminfo", "mount /proc");
    };
    let needed = facts.osds * OSD_MEMORY + (facts.members + 1) * DAEMON_MEMORY;
    let osds = if facts.osds == 1 { "1 OSD".to_owned() } else { format!("{} OSDs", facts.osds) };
    let finding = format!("{}; plan {} for a host with {osds}", size::show(memory), size::show(needed));
    match memory >= needed {
        true => Check::ok("memory", finding),
        false => Check::warning("memory", finding, "add memory, stop other programs, or run fewer OSDs on this host"),
    }
}

/// No protocol depends on the clock, so this never fails.
fn clock(error: &Result<Duration, String>) -> Check {
    match error {
        Ok(error) if *error < UNSYNCHRONIZED => {
            Check::ok("clock", format!("synchronized to within {} ms", error.as_millis().max(1)))
        }
        Ok(_) => Check::warning(
            "clock",
            "not synchronized; timestamps will differ between hosts, and at 1 h of difference certificates are refused",
            "run `timedatectl set-ntp true` on the host, or install chrony",
        ),
        Err(error) => Check::warning(
            "clock",
            format!("cannot read the state of the clock: {error}"),
            "run `timedatectl` on the host, and check that the clock is synchronized",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::super::check::Status;
    use super::*;

    #[test]
    fn capabilities_are_required_or_advised() {
        let without = |capability| CapabilitySet::all().difference(capability);
        privileges(CapabilitySet::all(), Profile::NODE).assert(Status::Ok, "root");
        privileges(CapabilitySet::empty(), Profile::USER).assert(Status::Warning, "sudo");
        privileges(without(CapabilitySet::SYS_ADMIN), Profile::POD).assert(Status::Failed, "CAP_SYS_ADMIN");
        privileges(without(CapabilitySet::NET_ADMIN), Profile::NODE).assert(Status::Failed, "CAP_NET_ADMIN");
        privileges(without(CapabilitySet::NET_ADMIN), Profile::STORAGE).assert(Status::Ok, "root");
        privileges(without(CapabilitySet::IPC_LOCK), Profile::NODE).assert(Status::Warning, "CAP_IPC_LOCK");
    }

    #[test]
    fn a_low_limit_of_open_files_has_a_remedy_for_the_platform() {
        open_files(None, Profile::NODE).assert(Status::Ok, "no hard limit");
        open_files(Some(65_536), Profile::NODE).assert(Status::Ok, "65536");
        open_files(Some(4096), Profile::NODE).assert(Status::Warning, "ulimit");
        open_files(Some(4096), Profile::POD).assert(Status::Warning, "container runtime");
    }

    #[test]
    fn memory_is_compared_with_what_the_daemons_request() {
        let with = |osds, meminfo| Facts {
            capabilities: CapabilitySet::all(),
            open_files: None,
            memory: meminfo_bytes(meminfo, "MemAvailable:"),
            osds,
            members: 1,
            clock_error: Ok(Duration::ZERO),
        };
        let meminfo = "MemTotal: 9999999 kB\nMemAvailable:    1048576 kB\n";
        memory(&with(1, meminfo)).assert(Status::Ok, "plan 768 MiB");
        memory(&with(2, meminfo)).assert(Status::Warning, "fewer OSDs");
        memory(&with(1, "")).assert(Status::Warning, "cannot read");
    }

    #[test]
    fn an_unsynchronized_clock_is_a_warning() {
        clock(&Ok(Duration::from_millis(40))).assert(Status::Ok, "40 ms");
        clock(&Ok(Duration::from_secs(16))).assert(Status::Warning, "set-ntp");
        clock(&Err("denied".into())).assert(Status::Warning, "denied");
    }
}
