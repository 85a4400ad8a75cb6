//! One start of a host's daemons: launches the supervisor, and tells this start's daemons and errors from earlier ones.

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use cairn_host::disks::Search;
use cairn_host::logs::LogMark;
use cairn_host::process::ProcessId;
use cairn_host::supervisor::{State, StateError};
use cairn_host::{Cluster, Layout, diagnosis, roles};
use cairn_store::Identity;
use cairn_types::Incarnation;
use cairn_types::map::{ClusterMap, Osd};
use rustix::process::Signal;
use uuid::Uuid;

use crate::failure::{Code, Failure, Outcome};
use crate::systemd::{self, Unit};
use crate::up;
use crate::wait::{Seen, require, wait};

/// A daemon has failed when this many starts in a row have, and the command has waited for [`FAILED_AFTER`].
const FAILED_STARTS: u32 = 3;
const FAILED_AFTER: Duration = Duration::from_secs(3);
/// Between two checks for a failed daemon.
const FAILURE_POLL: Duration = Duration::from_millis(50);
/// The most daemons whose errors one message quotes.
const MAX_QUOTED: usize = 8;

/// The host as it was before the start.
pub(crate) struct Start {
    layout: Layout,
    began: Instant,
    before: State,
    /// The last incarnation of each OSD that did not run. The map may still show that one as up.
    incarnations: BTreeMap<Uuid, Incarnation>,
    logs: BTreeMap<String, LogMark>,
    /// Whether metadata members may run on other hosts.
    among_hosts: bool,
}

impl Start {
    /// Call it before any daemon is started. `restarting`: the running daemons are about to be replaced.
    pub(crate) fn observe(layout: &Layout, cluster: &Cluster, restarting: bool) -> Result<Self, Failure> {
        let mut before = State::load(layout)?.unwrap_or_default();
        if restarting {
            before.processes.clear();
        } else if before.live_supervisor().is_none() {
            // The next supervisor counts restarts from zero, except for the daemons that it adopts.
            before.processes.retain(|_, running| running.process.is_some_and(ProcessId::is_alive));
        }
        let serves = |name: &str| before.live_process(name).is_some() && before.processes[name].failures == 0;
        let stopped = cluster.disks.iter().filter(|disk| !serves(&disk.role_name()));
        let identities = stopped.filter_map(|disk| Search::new(layout, cluster, disk).locate().ok()?.1.identity());
        let incarnations = identities.map(|identity| (identity.osd_uuid, identity.incarnation)).collect();
        let names = roles::all(layout, cluster).into_iter().map(|role| role.name).chain(["supervisor".to_owned()]);
        let logs = names.map(|name| (name.clone(), LogMark::at_end(layout, &name))).collect();
        let among_hosts = cluster.network.is_some();
        Ok(Self { layout: layout.clone(), began: Instant::now(), before, incarnations, logs, among_hosts })
    }

    /// Starts the supervisor.
    pub(crate) fn supervisor(layout: &Layout, cluster: &Cluster) -> Result<Self, Failure> {
        let start = Self::observe(layout, cluster, false)?;
        start_supervisor_from(layout, &std::env::current_exe().map_err(Failure::while_("cannot find this binary"))?)?;
        Ok(start)
    }

    /// Makes a running supervisor restart its daemons with the saved configuration.
    pub(crate) async fn restart(layout: &Layout, cluster: &Cluster, supervisor: ProcessId) -> Result<Self, Failure> {
        let start = Self::observe(layout, cluster, true)?;
        supervisor.signal(Signal::USR1);
        wait("the daemons to stop", async || {
            let state = start.state()?;
            let running = || state.processes.keys().filter(|name| state.live_process(name).is_some()).cloned();
            let seen = || format!("{} still run", running().collect::<Vec<_>>().join(", "));
            require(state.reloads != start.before.reloads, seen)
        })
        .await?;
        Ok(start)
    }

    pub(crate) fn layout(&self) -> &Layout {
        &self.layout
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Whether a role's process is from before this start.
    pub(crate) fn is_adopted(&self, name: &str) -> bool {
        self.before.live_process(name).is_some()
    }

    /// Whether the role is a member that the others refuse, because its directory was lost. The host works without it,
    /// and has to run for `cairn meta replace`.
    pub(crate) fn awaits_replacement(&self, name: &str) -> bool {
        let error = || State::load(&self.layout).ok()??.processes.remove(name)?.last_error;
        self.among_hosts && error().is_some_and(|error| error.contains("never votes"))
    }

    /// Waits for `ready`, and fails early when a daemon for which `matters` holds keeps failing. Any failure quotes the
    /// errors of those daemons.
    pub(crate) async fn watch<T>(
        &self,
        matters: impl Fn(&str) -> bool,
        ready: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let failed = async {
            loop {
                tokio::time::sleep(FAILURE_POLL).await;
                if let Some(failed) = self.failed(&matters) {
                    return failed;
                }
            }
        };
        let (mut failure, quoted) = tokio::select! {
            outcome = ready => match outcome {
                Ok(answer) => return Ok(answer),
                Err(failure) => (failure, None),
            },
            (name, message) = failed => (Failure::new(Code::Failed, message), Some(name)),
        };
        let state = State::load(&self.layout).ok().flatten().unwrap_or_default();
        let others = self.logs.iter().filter(|(name, _)| matters(name) && Some(*name) != quoted.as_ref());
        let errors = others.filter_map(|(name, log)| {
            let exited = state.processes.get(name).and_then(|running| running.last_error.clone());
            // If a daemon has failed, the others' warnings are only consequences.
            Some(format!("{name}: {}", exited.or_else(|| log.last_error().filter(|_| quoted.is_none()))?))
        });
        for line in errors.take(MAX_QUOTED).chain(diagnosis::full_filesystem(&self.layout)) {
            failure.message += &format!("\n  {line}");
        }
        failure.message += &format!("\nThe logs are in {}.", self.layout.log().display());
        Err(failure)
    }

    /// A daemon that keeps failing, and the message for it.
    fn failed(&self, matters: impl Fn(&str) -> bool) -> Option<(String, String)> {
        let state = State::load(&self.layout).ok()?.unwrap_or_default();
        if state.live_supervisor().is_none() {
            let error = self.logs["supervisor"].fatal_error()?;
            return Some(("supervisor".to_owned(), format!("the supervisor does not start: {error}")));
        }
        let failing = diagnosis::failing(&state, 1).into_iter();
        let mut failing = failing.filter(|(name, _)| matters(name) && !self.awaits_replacement(name));
        let (name, error) = failing.find(|(name, error)| {
            let running = &state.processes[name];
            let is_new = self.before.processes.get(name).is_none_or(|before| running.restarts > before.restarts);
            let keeps_failing = running.failures >= FAILED_STARTS && self.elapsed() >= FAILED_AFTER;
            running.process.is_none() && is_new && (keeps_failing || is_version_refusal(error))
        })?;
        let message = format!(
            "{name} does not start: {error}; the supervisor keeps trying, and `cairn down` stops the other daemons"
        );
        Some((name, message))
    }

    fn state(&self) -> Result<State, Seen> {
        let state = State::load(&self.layout)?.filter(|state| state.live_supervisor().is_some());
        Ok(state.ok_or("the supervisor does not run")?)
    }

    /// Probes that this directory's supervisor runs a process for the role.
    pub(crate) fn runs(&self, name: &str) -> Result<(), Seen> {
        let state = self.state()?;
        let exit = state.processes.get(name).and_then(|running| running.last_exit.as_deref());
        require(state.live_process(name).is_some(), || {
            format!("{name} does not run ({})", exit.unwrap_or("not started"))
        })
    }

    /// Probes that every role runs.
    pub(crate) fn all_run(&self) -> Result<(), Seen> {
        let roles = roles::all(&self.layout, &up::described(&self.layout)?);
        roles.iter().filter(|role| !self.awaits_replacement(&role.name)).try_for_each(|role| self.runs(&role.name))
    }

    /// Probes that the host's OSDs, or the one with `uuid`, have registered in this start and have their final names.
    pub(crate) fn osds_up(&self, map: &ClusterMap, uuid: Option<Uuid>) -> Result<Vec<Osd>, Seen> {
        // In this order: the supervisor renames an OSD in `cluster.json` before it drops it from `unnumbered`.
        let (unnumbered, cluster) = (self.state()?.unnumbered, up::described(&self.layout)?);
        let mut osds = Vec::new();
        for disk in cluster.disks.iter().filter(|disk| uuid.is_none() || disk.uuid == uuid) {
            let name = disk.role_name();
            self.runs(&name)?;
            let identity = Search::new(&self.layout, &cluster, disk).locate()?.1.identity();
            let is_new = |identity: &Identity| Some(&identity.incarnation) != self.incarnations.get(&identity.osd_uuid);
            let identity = identity.filter(|identity| is_new(identity) && !unnumbered.contains(&name));
            let osd = identity.and_then(|identity| {
                let osd = map.osds.get(&identity.osd?)?;
                (osd.incarnation == identity.incarnation && osd.addresses.contains(&disk.listen)).then_some(osd)
            });
            let osd = osd.ok_or_else(|| format!("{name} runs, and has not registered with the metadata service"))?;
            require(osd.up, || format!("{name} runs, and is down in the cluster map"))?;
            osds.push(osd.clone());
        }
        Ok(osds)
    }

    /// Waits until the attach daemon and the CSI driver accept connections.
    pub(crate) async fn node_daemons(&self) -> Outcome {
        for name in ["attach", "csi"] {
            wait(&format!("{name} to answer"), async || {
                self.runs(name)?;
                Ok(tokio::net::UnixStream::connect(self.layout.socket(name)).await?)
            })
            .await?;
        }
        Ok(())
    }
}

/// All failures of a daemon have exit code 1, so only the text tells.
fn is_version_refusal(error: &str) -> bool {
    ["has format version", "this build supports", "newer release", "newer version"]
        .iter()
        .any(|phrase| error.contains(phrase))
}

/// Through the systemd unit if that is set up for this cluster. Otherwise in its own process group and without a
/// terminal, so that it outlives this command.
pub(crate) fn start_supervisor_from(layout: &Layout, binary: &Path) -> Outcome {
    match systemd::unit(binary, layout.root()) {
        Unit::Ours => return systemd::start(),
        Unit::OtherDirectory => eprintln!(
            "warning: this cluster will not start at boot, because cairn.service runs another directory; to change \
             that, set Environment=CAIRN_DIR={} with `systemctl edit cairn`",
            layout.root().display()
        ),
        Unit::Absent => {}
    }
    let log_file = layout.log_file("supervisor");
    let log = std::fs::OpenOptions::new().create(true).append(true).open(&log_file);
    let log = log.map_err(Failure::while_(format!("cannot write {}", log_file.display())))?;
    let errors = log.try_clone().map_err(Failure::while_("cannot share the log"))?;
    Command::new(binary)
        .arg("supervise")
        .arg("--dir")
        .arg(layout.root())
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(errors)
        .process_group(0)
        .spawn()
        .map_err(Failure::while_("cannot start the supervisor"))?;
    Ok(())
}

impl From<StateError> for Failure {
    fn from(error: StateError) -> Self {
        Self::new(Code::Failed, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use cairn_types::UnsupportedFormat;

    use super::*;

    #[test]
    fn an_unsupported_format_is_told_from_other_errors() {
        for found in [1, 3] {
            assert!(is_version_refusal(&UnsupportedFormat::check(found, 2..=2, String::new).unwrap_err().to_string()));
        }
        assert!(!is_version_refusal("cannot listen on 127.0.0.1:7400: address in use"));
    }
}
