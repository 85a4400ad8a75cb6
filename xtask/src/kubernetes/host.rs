//! One simulated machine, a node or the control plane: a script that runs as the first process of its own namespaces, in its own
//! cgroups. Its state is in its directory, so that a later run can use or remove it.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use cairn_tests::until;
use rustix::process::{Pid, Signal, kill_process};

use super::cgroups;

pub(super) const CONTROL_PLANE: &str = "control-plane";
const BOOT_TIMEOUT_SECONDS: u64 = 180;
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Joins the cgroups that the file `$1` lists, then runs the script `$2`.
const LAUNCH: &str = r#"
while read -r group; do echo $$ > "$group/cgroup.procs" || exit; done < "$1"
exec unshare --net --pid --fork --mount --uts --ipc --cgroup --propagation=private sh "$2"
"#;

pub(super) struct Host {
    cluster: PathBuf,
    name: String,
    pub(super) dir: PathBuf,
}

impl Host {
    pub(super) fn new(cluster: &Path, name: &str) -> Self {
        Self { cluster: cluster.to_owned(), name: name.to_owned(), dir: cluster.join(name) }
    }

    /// Starts it. Unless `keep` is set, it ends when the returned child's standard input closes, so also when we are killed.
    pub(super) fn launch(&self, keep: bool) -> Result<Child> {
        std::fs::create_dir_all(self.dir.join("log"))?;
        let groups = self.dir.join("cgroups");
        cgroups::create(&format!("cairn-kubernetes-{}", self.name), &groups)?;
        let log = File::options().create(true).append(true).open(self.dir.join("log/boot.log"))?;
        let script = if self.name == CONTROL_PLANE { "control-plane.sh" } else { "node.sh" };
        let bin = self.cluster.join("bin");
        let mut needed = vec![self.dir.clone()];
        for link in std::fs::read_dir(&bin)? {
            needed.extend(std::fs::canonicalize(link?.path()));
        }
        let mut command = Command::new("sh");
        command.args(["-c", LAUNCH, "sh"]).arg(groups).arg(self.cluster.join("scripts").join(script));
        command.env_clear().env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", bin.display()));
        command.env("CLUSTER", &self.cluster).env("NAME", &self.name).env("HERE", &self.dir).env("HOME", &self.dir);
        command.env("NEEDED", std::env::join_paths(needed)?).envs(keep.then_some(("KEEP", "1")));
        // Ctrl-C goes to the harness alone, which then removes everything in order.
        command.current_dir("/").process_group(0).stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log);
        command.spawn().with_context(|| format!("cannot start {}", self.name))
    }

    /// Waits until its script has made this file in its directory.
    pub(super) fn wait_for(&self, file: &str) -> Result<()> {
        let reached = until(&format!("the start of {}", self.name), BOOT_TIMEOUT_SECONDS, || {
            let ended = self.stat().is_some() && self.pid().is_none();
            Ok(if self.dir.join(file).exists() { Some(true) } else { ended.then_some(false) })
        });
        if matches!(reached, Ok(true)) {
            return Ok(());
        }
        cairn_tests::interrupt::check()?;
        let log = std::fs::read_to_string(self.dir.join("log/boot.log")).unwrap_or_default();
        bail!("{} did not start; its script printed:\n{log}", self.name)
    }

    fn stat(&self) -> Option<Stat> {
        Stat::parse(&std::fs::read_to_string(self.dir.join("stat")).ok()?)
    }

    /// Of its first process, while that runs.
    pub(super) fn pid(&self) -> Option<i32> {
        let recorded = self.stat()?;
        let now = Stat::parse(&std::fs::read_to_string(format!("/proc/{}/stat", recorded.pid)).ok()?)?;
        (now.started == recorded.started && !now.zombie).then_some(recorded.pid)
    }

    /// A program in its namespaces.
    pub(super) fn enter(&self, program: impl AsRef<OsStr>) -> Result<Command> {
        let pid = self.pid().with_context(|| format!("{} is powered off", self.name))?;
        let mut command = Command::new("nsenter");
        command.arg(format!("--target={pid}")).args(["--net", "--pid", "--mount", "--uts", "--ipc"]).arg(program);
        Ok(command)
    }

    /// Kills all its processes at once, and removes its cgroups. Does nothing if it is off.
    pub(super) fn kill(&self) -> Result<()> {
        if let Some(pid) = self.pid().and_then(Pid::from_raw) {
            kill_process(pid, Signal::KILL).with_context(|| format!("cannot kill {}", self.name))?;
        }
        // The first process of a pid namespace ends last.
        retry(|| self.pid().map_or(Ok(()), |pid| bail!("{} (process {pid}) does not end", self.name)))?;
        retry(|| cgroups::remove(&self.dir.join("cgroups")))?;
        for file in ["stat", "booted"] {
            let _ = std::fs::remove_file(self.dir.join(file));
        }
        Ok(())
    }
}

/// Repeats a step of the cleanup until it succeeds. Unlike `until`, it goes on after Ctrl-C.
pub(super) fn retry(mut step: impl FnMut() -> Result<()>) -> Result<()> {
    let start = Instant::now();
    loop {
        match step() {
            Err(_) if start.elapsed() < STOP_TIMEOUT => std::thread::sleep(Duration::from_millis(50)),
            result => return result,
        }
    }
}

/// From `/proc/PID/stat`. The start time tells a process from a later one with the same id.
#[derive(Debug, PartialEq)]
struct Stat {
    pid: i32,
    zombie: bool,
    started: u64,
}

impl Stat {
    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<&str> = line.rsplit_once(") ")?.1.split(' ').collect();
        let pid = line.split_once(' ')?.0.parse().ok()?;
        Some(Self { pid, zombie: fields[0] == "Z", started: fields.get(19)?.parse().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reused_process_id_is_not_taken_for_the_host() {
        let dir = tempfile::tempdir().unwrap();
        let host = Host::new(dir.path(), "node-1");
        std::fs::create_dir(&host.dir).unwrap();
        let own = std::fs::read_to_string("/proc/self/stat").unwrap();
        std::fs::write(host.dir.join("stat"), &own).unwrap();
        assert_eq!(host.pid(), Some(std::process::id() as i32));
        let started = Stat::parse(&own).unwrap().started;
        std::fs::write(host.dir.join("stat"), own.replace(&format!(" {started} "), " 1 ")).unwrap();
        assert_eq!(host.pid(), None);
    }
}
