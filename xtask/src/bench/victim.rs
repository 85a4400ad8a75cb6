//! One OSD of either system, what is done to it, and how each system says that it has got over that.

use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use cairn_tests::{capture, until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::Way;
use super::stand::Stand;
use crate::machine::{self, Package};

const MANAGER: Package =
    Package { name: "ceph-mgr", shown_by: &["/usr/bin/ceph-mgr"], purpose: "knows when the peer is clean" };
const JQ: Package = Package { name: "jq", shown_by: &["/usr/bin/jq"], purpose: "reads the peer's answers" };
pub(super) const PATIENCE_S: u64 = 300;

pub(super) struct Victim<'a> {
    pub(super) stand: &'a Stand,
    pub(super) way: Way,
    /// Its number in the cluster, and the name of its process, which may have another.
    osd: u64,
    role: String,
}

/// An OSD that stays dead: Cairn's supervisor, which would start it again, stands still.
pub(super) struct Dead {
    pid: u64,
    supervisor: Option<Paused>,
}

/// A process that stands still until this is dropped.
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
    Ok(kill_process(Pid::from_raw(pid.try_into()?).context("0 is no process")?, signal)?)
}

impl<'a> Victim<'a> {
    /// Cairn's that leads most groups: one that has come back leads none, and would hardly be missed. Ceph's lead again.
    pub(super) fn of(stand: &'a Stand, way: Way) -> Result<Self> {
        if way == Way::Ceph {
            return Ok(Self { stand, way, osd: 0, role: "osd-0".into() });
        }
        let (osds, pgs) = (stand.cairn.cairn_json(&["osd", "ls"])?, stand.cairn.cairn_json(&["pg", "ls"])?);
        let led = |osd: &&Value| pgs.as_array().into_iter().flatten().filter(|pg| pg["primary"] == osd["id"]).count();
        let found = osds.as_array().into_iter().flatten().max_by_key(led).and_then(|osd| {
            let role = Path::new(osd["addresses"][0].as_str()?).file_stem()?.to_str()?.to_owned();
            Some(Self { stand, way, osd: osd["id"].as_u64()?, role })
        });
        found.context("there is no OSD")
    }

    /// Both are clean, and move nothing of their own accord.
    pub(super) fn prepare(stand: &Stand, peer: bool) -> Result<()> {
        capture(&mut stand.cairn.cairn(&["osd", "set", "nobalance"]))?;
        capture(&mut stand.cairn.cairn(&["health", "mute", "OSDMAP_FLAGS"]))?;
        if peer {
            machine::install(&[&MANAGER, &JQ])?;
            capture(&mut stand.peer("manage"))?;
        }
        Victim::of(stand, Way::Nbd)?.until_settled()
    }

    pub(super) fn pid(&self) -> Result<u64> {
        self.pid_of(&self.role)
    }

    pub(super) fn kill(&self) -> Result<Dead> {
        let log = self.stand.cairn.dir().join("log/supervisor.log");
        let reported = || std::fs::read_to_string(&log).map(|log| log.matches("reported dead").count());
        let (pid, before) = (self.pid()?, reported()?);
        kill(pid)?;
        if self.way == Way::Ceph {
            return Ok(Dead { pid, supervisor: None });
        }
        // The supervisor says what it saw, and is stopped before it starts another.
        until("the report of its exit", PATIENCE_S, || Ok((reported()? > before).then_some(())))?;
        Ok(Dead { pid, supervisor: Some(Paused::new(self.pid_of("supervisor")?)?) })
    }

    /// When its process began.
    pub(super) fn revive(&self, dead: Dead) -> Result<SystemTime> {
        drop(dead.supervisor);
        if self.way == Way::Ceph {
            let began = SystemTime::now();
            return self.ceph("start").map(|_| began);
        }
        until("its next life", PATIENCE_S, || Ok((self.pid()? != dead.pid).then(SystemTime::now)))
    }

    /// Takes it `out`, or `in`; when. The time that Ceph's command takes to start is not held against Ceph.
    pub(super) fn place(&self, verb: &str) -> Result<SystemTime> {
        if self.way == Way::Ceph {
            return self.ceph_time(verb);
        }
        let began = SystemTime::now();
        capture(&mut self.stand.cairn.cairn(&["osd", verb, &self.osd.to_string()])).map(|_| began)
    }

    pub(super) fn until_degraded(&self) -> Result<()> {
        if self.way == Way::Ceph {
            return self.ceph("degraded").map(drop);
        }
        until("a missing copy", PATIENCE_S, || Ok((self.counted("\"degraded\"", false)? > 0.0).then_some(())))
    }

    /// When every group had three copies again.
    pub(super) fn until_clean(&self) -> Result<SystemTime> {
        if self.way == Way::Ceph {
            return self.ceph_time("clean");
        }
        until("three copies", PATIENCE_S, || {
            // The pages are cheap to ask, and the metadata service has the last word.
            let (degraded, now) = (self.counted("\"degraded\"", false)?, SystemTime::now());
            Ok((degraded == 0.0 && self.stand.cairn.cairn_json(&["pool", "ls"])?[0]["degraded_pgs"] == 0)
                .then_some(now))
        })
    }

    /// Everybody is there, and nothing moves.
    pub(super) fn until_settled(&self) -> Result<()> {
        self.until_clean()?;
        until("health", PATIENCE_S, || {
            std::thread::sleep(Duration::from_millis(200));
            let cairn = &self.stand.cairn;
            let (status, pools) = (cairn.cairn_json(&["status"])?, cairn.cairn_json(&["pool", "ls"])?);
            Ok((status["health"] == "OK" && pools[0]["misplaced_pgs"] == 0).then_some(()))
        })
    }

    /// Bytes of recovery so far: of the others, and of this one if it is `back`.
    pub(super) fn moved(&self, back: bool) -> Result<f64> {
        if self.way == Way::Ceph {
            return Ok(self.ceph("pushed")?.trim().parse()?);
        }
        self.counted("cairn_osd_recovery_bytes_total", back)
    }

    fn counted(&self, word: &str, own_too: bool) -> Result<f64> {
        let cairn = &self.stand.cairn;
        let osds = cairn
            .processes()?
            .into_iter()
            .filter(|(role, _)| role.starts_with("osd") && (own_too || *role != self.role));
        let pages = osds.map(|(role, _)| cairn.metrics(&role)).collect::<Result<String>>()?;
        let lines = pages.lines().filter(|line| line.contains(word));
        Ok(lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum())
    }

    fn pid_of(&self, role: &str) -> Result<u64> {
        let found = self.stand.processes(self.way)?.into_iter().find(|(name, _)| name == role);
        Ok(found.with_context(|| format!("{role} does not run"))?.1)
    }

    fn ceph(&self, verb: &str) -> Result<String> {
        capture(self.stand.peer(verb).arg(self.osd.to_string()))
    }

    fn ceph_time(&self, verb: &str) -> Result<SystemTime> {
        Ok(SystemTime::UNIX_EPOCH + Duration::from_secs_f64(self.ceph(verb)?.trim().parse()?))
    }
}
