//! The OSD that a failure benchmark targets, in Cairn or Ceph: injects the failure and waits for recovery.

use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use cairn_tests::{capture, until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::AccessPath;
use super::testbed::Testbed;
use crate::machine::{self, Package};

const MANAGER: Package =
    Package { name: "ceph-mgr", shown_by: &["/usr/bin/ceph-mgr"], purpose: "reports when Ceph is clean" };
const JQ: Package = Package { name: "jq", shown_by: &["/usr/bin/jq"], purpose: "parses Ceph's output" };
pub(super) const TIMEOUT_S: u64 = 300;

pub(super) struct Victim<'a> {
    pub(super) testbed: &'a Testbed,
    pub(super) way: AccessPath,
    /// The OSD's id. The role name of its process may contain a different number.
    osd: u64,
    role: String,
}

/// A killed OSD that stays down, because Cairn's supervisor is paused.
pub(super) struct Dead {
    pid: u64,
    supervisor: Option<Paused>,
}

/// A process that is stopped until this is dropped.
pub(super) struct Paused(u64);

impl Paused {
    pub(super) fn new(pid: u64) -> Result<Self> {
        signal(pid, Signal::STOP).map(|()| Self(pid))
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        let _ = signal(self.0, Signal::CONT);
    }
}

pub(super) fn kill(pid: u64) -> Result<()> {
    signal(pid, Signal::KILL)
}

fn signal(pid: u64, signal: Signal) -> Result<()> {
    Ok(kill_process(Pid::from_raw(pid.try_into()?).context("0 is not a valid pid")?, signal)?)
}

impl<'a> Victim<'a> {
    /// Picks Cairn's OSD with the most primaries, since a restarted one has none. Ceph's OSDs regain their primaries.
    pub(super) fn of(testbed: &'a Testbed, way: AccessPath) -> Result<Self> {
        if way == AccessPath::Ceph {
            return Ok(Self { testbed, way, osd: 0, role: "osd-0".into() });
        }
        let (osds, pgs) = (testbed.cairn.cairn_json(&["osd", "ls"])?, testbed.cairn.cairn_json(&["pg", "ls"])?);
        let led = |osd: &&Value| pgs.as_array().into_iter().flatten().filter(|pg| pg["primary"] == osd["id"]).count();
        let found = osds.as_array().into_iter().flatten().max_by_key(led).and_then(|osd| {
            let role = Path::new(osd["addresses"][0].as_str()?).file_stem()?.to_str()?.to_owned();
            Some(Self { testbed, way, osd: osd["id"].as_u64()?, role })
        });
        found.context("there is no OSD")
    }

    /// Waits until both clusters are clean, and turns off automatic data movement.
    pub(super) fn prepare(testbed: &Testbed, peer: bool) -> Result<()> {
        capture(&mut testbed.cairn.cairn(&["osd", "set", "nobalance"]))?;
        capture(&mut testbed.cairn.cairn(&["health", "mute", "OSDMAP_FLAGS"]))?;
        if peer {
            machine::install(&[&MANAGER, &JQ])?;
            capture(&mut testbed.peer("manage"))?;
        }
        Victim::of(testbed, AccessPath::Nbd)?.until_settled()
    }

    pub(super) fn pid(&self) -> Result<u64> {
        self.pid_of(&self.role)
    }

    pub(super) fn kill(&self) -> Result<Dead> {
        let log = self.testbed.cairn.dir().join("log/supervisor.log");
        let reported = || std::fs::read_to_string(&log).map(|log| log.matches("reported dead").count());
        let (pid, before) = (self.pid()?, reported()?);
        kill(pid)?;
        if self.way == AccessPath::Ceph {
            return Ok(Dead { pid, supervisor: None });
        }
        // The supervisor reports the exit, and is paused before it restarts the OSD.
        until("the supervisor to report the OSD's exit", TIMEOUT_S, || Ok((reported()? > before).then_some(())))?;
        Ok(Dead { pid, supervisor: Some(Paused::new(self.pid_of("supervisor")?)?) })
    }

    /// Restarts the OSD and returns the start time of its process.
    pub(super) fn revive(&self, dead: Dead) -> Result<SystemTime> {
        drop(dead.supervisor);
        if self.way == AccessPath::Ceph {
            let began = SystemTime::now();
            return self.ceph("start").map(|_| began);
        }
        until("the OSD to restart", TIMEOUT_S, || Ok((self.pid()? != dead.pid).then(SystemTime::now)))
    }

    /// Marks the OSD `out` or `in`, and returns when that happened. The startup time of Ceph's command is excluded.
    pub(super) fn place(&self, verb: &str) -> Result<SystemTime> {
        if self.way == AccessPath::Ceph {
            return self.ceph_time(verb);
        }
        let began = SystemTime::now();
        capture(&mut self.testbed.cairn.cairn(&["osd", verb, &self.osd.to_string()])).map(|_| began)
    }

    pub(super) fn until_degraded(&self) -> Result<()> {
        if self.way == AccessPath::Ceph {
            return self.ceph("degraded").map(drop);
        }
        until("a missing copy", TIMEOUT_S, || Ok((self.counted("\"degraded\"", false)? > 0.0).then_some(())))
    }

    /// Returns the time at which every PG had three copies again.
    pub(super) fn until_clean(&self) -> Result<SystemTime> {
        if self.way == AccessPath::Ceph {
            return self.ceph_time("clean");
        }
        until("three copies", TIMEOUT_S, || {
            // The metrics are cheap to poll; the metadata service then confirms.
            let (degraded, now) = (self.counted("\"degraded\"", false)?, SystemTime::now());
            Ok((degraded == 0.0 && self.testbed.cairn.cairn_json(&["pool", "ls"])?[0]["degraded_pgs"] == 0)
                .then_some(now))
        })
    }

    /// Waits until every OSD is up and no data is moving.
    pub(super) fn until_settled(&self) -> Result<()> {
        self.until_clean()?;
        until("health", TIMEOUT_S, || {
            std::thread::sleep(Duration::from_millis(200));
            let cairn = &self.testbed.cairn;
            let (status, pools) = (cairn.cairn_json(&["status"])?, cairn.cairn_json(&["pool", "ls"])?);
            Ok((status["health"] == "OK" && pools[0]["misplaced_pgs"] == 0).then_some(()))
        })
    }

    /// Bytes recovered so far by the other OSDs, and by this one if it is `back`.
    pub(super) fn moved(&self, back: bool) -> Result<f64> {
        if self.way == AccessPath::Ceph {
            return Ok(self.ceph("pushed")?.trim().parse()?);
        }
        self.counted("cairn_osd_recovery_bytes_total", back)
    }

    fn counted(&self, word: &str, own_too: bool) -> Result<f64> {
        let cairn = &self.testbed.cairn;
        let osds = cairn
            .processes()?
            .into_iter()
            .filter(|(role, _)| role.starts_with("osd") && (own_too || *role != self.role));
        let pages = osds.map(|(role, _)| cairn.metrics(&role)).collect::<Result<String>>()?;
        let lines = pages.lines().filter(|line| line.contains(word));
        Ok(lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum())
    }

    fn pid_of(&self, role: &str) -> Result<u64> {
        let found = self.testbed.processes(self.way)?.into_iter().find(|(name, _)| name == role);
        Ok(found.with_context(|| format!("{role} is not running"))?.1)
    }

    fn ceph(&self, verb: &str) -> Result<String> {
        capture(self.testbed.peer(verb).arg(self.osd.to_string()))
    }

    fn ceph_time(&self, verb: &str) -> Result<SystemTime> {
        Ok(SystemTime::UNIX_EPOCH + Duration::from_secs_f64(self.ceph(verb)?.trim().parse()?))
    }
}
