//! A multi-host cluster on this machine, formed with the administrator's commands. Each host is a directory and a network
//! namespace. The hosts share the CPUs, disks and kernel.

use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, bail};
use serde_json::Value;

use crate::cluster::processes_of;
use crate::leftovers;
use crate::netns::{Cut, Network, address};
use crate::{interrupt, shell};

/// A multi-host cluster. Dropping it removes the cluster.
pub struct Hosts {
    root: PathBuf,
    binary: PathBuf,
    network: Network,
    names: Vec<String>,
    mounts: Vec<PathBuf>,
    /// Whether `init` and `join` need `--insecure-listen`.
    plaintext: bool,
    gone: bool,
}

/// Numbers the clusters of one process.
static NEXT: AtomicU32 = AtomicU32::new(0);

/// Prefix of the clusters' directories. It is short because Unix socket paths are limited.
const PLACE: &str = "/var/tmp/cairn-hosts-";

/// Signals, as kill(1) takes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// Sends SIGKILL.
    Kill,
    /// Sends SIGSTOP.
    Stop,
    /// Sends SIGCONT.
    Continue,
}

impl Hosts {
    /// Hosts without a cluster, named a, b, c, ...
    ///
    /// # Errors
    /// When the binary or the rights for namespaces are missing.
    pub fn bare(count: usize) -> Result<Self> {
        sweep();
        let root = PathBuf::from(format!("{PLACE}{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed)));
        let names = (b'a'..).take(count).map(|letter| char::from(letter).to_string()).collect();
        let (binary, network) = (crate::binary()?, Network::of(count)?);
        std::fs::create_dir_all(&root).with_context(|| format!("cannot make {}", root.display()))?;
        Ok(Self { root, binary, network, names, mounts: Vec::new(), plaintext: false, gone: false })
    }

    /// A formed cluster: the first `members` hosts are metadata members and carry an OSD each, the others attach only.
    /// One pool, `default`, of three copies on different hosts; with one member, of one copy.
    ///
    /// # Errors
    /// When a command fails or the cluster does not become healthy.
    pub fn form(count: usize, members: usize) -> Result<Self> {
        Self::form_with(count, members, &[])
    }

    /// As [`Self::form`], with more flags for `cairn init`.
    ///
    /// # Errors
    /// As [`Self::form`].
    pub fn form_with(count: usize, members: usize, flags: &[&str]) -> Result<Self> {
        Self::formed(Self::bare(count)?, count, members, flags)
    }

    /// As [`Self::form`], but only the first `joined` hosts join.
    ///
    /// # Errors
    /// As [`Self::form`].
    pub fn form_first(count: usize, joined: usize, members: usize) -> Result<Self> {
        Self::formed(Self::bare(count)?, joined, members, &[])
    }

    /// As [`Self::form`], with an earlier build, which has no mutual TLS.
    ///
    /// # Errors
    /// As [`Self::form`].
    pub fn form_on(binary: &Path, count: usize, members: usize) -> Result<Self> {
        let mut hosts = Self::bare(count)?;
        hosts.use_binary(binary);
        hosts.plaintext = true;
        Self::formed(hosts, count, members, &[])
    }

    /// Sets the binary of later commands. Running daemons keep theirs.
    pub fn use_binary(&mut self, binary: &Path) {
        binary.clone_into(&mut self.binary);
    }

    fn formed(mut hosts: Self, count: usize, members: usize, flags: &[&str]) -> Result<Self> {
        hosts.plaintext |= flags.windows(2).any(|pair| pair == ["--security", "off"]);
        hosts.init_with(members, flags)?;
        let token = hosts.token()?;
        for host in 1..count {
            hosts.join(host, &token)?;
        }
        for host in 0..members {
            hosts.create_osd(host)?;
        }
        shell::run(
            hosts
                .cairn(0, &["pool", "create", "default", "--pg-count", "16"])
                .args((members == 1).then_some("--size=1")),
        )?;
        hosts.healthy(0, 60)?;
        Ok(hosts)
    }

    /// `cairn init` on the first host.
    ///
    /// # Errors
    /// When it fails.
    pub fn init(&self, members: usize) -> Result<()> {
        self.init_with(members, &[])
    }

    fn init_with(&self, members: usize, flags: &[&str]) -> Result<()> {
        let all: Vec<String> = (0..members).map(|host| address(host).to_string()).collect();
        let (own, all) = (address(0).to_string(), all.join(","));
        let args = ["init", "--node", "a", "--address", &own, "--members", &all];
        quietly(self.cairn(0, &args).args(flags).args(self.plaintext.then_some("--insecure-listen")))
    }

    /// `cairn token create` on the first host.
    ///
    /// # Errors
    /// When it fails.
    pub fn token(&self) -> Result<String> {
        Ok(shell::capture(&mut self.cairn(0, &["token", "create"]))?.trim().to_owned())
    }

    /// Runs `cairn join` on a host.
    ///
    /// # Errors
    /// When it fails.
    pub fn join(&self, host: usize, token: &str) -> Result<()> {
        let mut join = self.cairn(host, &["join", token, "--node", &self.names[host]]);
        quietly(join.args(self.plaintext.then_some("--insecure-listen")))
    }

    /// Runs `cairn osd create` on a host, with a file outside its directory. The second host's file is on a small filesystem
    /// of its own, for disk-full tests.
    ///
    /// # Errors
    /// When it fails.
    pub fn create_osd(&mut self, host: usize) -> Result<()> {
        let folder = self.disk_folder(host);
        std::fs::create_dir_all(&folder).with_context(|| format!("cannot make {}", folder.display()))?;
        if host == SMALL_DISK {
            let mut mount = Command::new("mount");
            mount.args(["-t", "tmpfs", "-o", SMALL_DISK_SIZE, "cairn-test"]).arg(&folder);
            shell::capture(&mut mount)?;
            self.mounts.push(folder.clone());
        }
        let device = folder.join("osd.img");
        let faults = self.disk_faults(host);
        let mut create = self.cairn(host, &["osd", "create", "--size", "2Gi"]);
        shell::run(create.arg("--inject-disk-faults").arg(faults).arg(device))
    }

    /// The file that configures injected faults for the disk of a host's OSD. There are none at first.
    #[must_use]
    pub fn disk_faults(&self, host: usize) -> PathBuf {
        self.root.join(format!("faults-{}", self.names[host]))
    }

    /// The directory of a host's OSD files.
    #[must_use]
    pub fn disk_folder(&self, host: usize) -> PathBuf {
        self.root.join(format!("disk-{}", self.names[host]))
    }

    /// A host's name.
    #[must_use]
    pub fn name(&self, host: usize) -> &str {
        &self.names[host]
    }

    /// A host's directory.
    #[must_use]
    pub fn dir(&self, host: usize) -> PathBuf {
        self.root.join(&self.names[host])
    }

    /// The credential directory of a role on a host, such as `admin`.
    #[must_use]
    pub fn credentials(&self, host: usize, role: &str) -> PathBuf {
        self.dir(host).join("pki/storage").join(role)
    }

    /// The parent of all hosts' directories.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The network between them.
    #[must_use]
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// A `cairn` command on a host.
    #[must_use]
    pub fn cairn(&self, host: usize, args: &[&str]) -> Command {
        self.cairn_of(&self.binary, host, args)
    }

    /// As [`Self::cairn`], with the given binary.
    #[must_use]
    pub fn cairn_of(&self, binary: &Path, host: usize, args: &[&str]) -> Command {
        let mut command = self.network.enter(host, binary);
        // Keep Ctrl-C away from the command, so that it can finish starting or stopping daemons.
        command.args(args).arg("--dir").arg(self.dir(host)).current_dir(&self.root).process_group(0);
        command
    }

    /// A `kubectl` command on a host of the control plane.
    #[must_use]
    pub fn kubectl(&self, host: usize, args: &[&str]) -> Command {
        let mut command = self.network.enter(host, std::env::var_os("KUBECTL").unwrap_or_else(|| "kubectl".into()));
        command.args(args).env("KUBECONFIG", self.dir(host).join("kubeconfig")).env("HOME", self.dir(host));
        command.env_remove("HTTPS_PROXY").env_remove("https_proxy").current_dir(shell::root());
        command
    }

    /// `cairn <args> -o json` on a host, parsed, whatever its exit code.
    ///
    /// # Errors
    /// If it prints no JSON. The error quotes its output.
    pub fn json(&self, host: usize, args: &[&str]) -> Result<Value> {
        let output = shell::output(self.cairn(host, args).args(["-o", "json"]))?;
        let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        serde_json::from_slice(&output.stdout).with_context(|| format!("cairn {}: {said}", args.join(" ")))
    }

    /// Waits until a host reports the cluster healthy. Returns the seconds waited.
    ///
    /// # Errors
    /// If it does not become healthy in time. The error says what is unhealthy.
    pub fn healthy(&self, host: usize, seconds: u64) -> Result<f64> {
        self.healthy_except(host, seconds, None)
    }

    /// The same, but the health check with the code `tolerated` may remain.
    ///
    /// # Errors
    /// As [`Self::healthy`].
    pub fn healthy_except(&self, host: usize, seconds: u64, tolerated: Option<&str>) -> Result<f64> {
        let start = std::time::Instant::now();
        let only_tolerated = |health: &Value| match health["checks"].as_array().map(Vec::as_slice) {
            Some([check]) => tolerated.is_some_and(|code| check["code"] == code),
            _ => false,
        };
        loop {
            interrupt::check()?;
            let health = self.json(host, &["health"]);
            if health.as_ref().is_ok_and(|health| health["status"] == "OK" || only_tolerated(health)) {
                return Ok(start.elapsed().as_secs_f64());
            }
            if start.elapsed().as_secs() >= seconds {
                bail!(
                    "the cluster is not healthy after {seconds} s: {}",
                    health.map_or_else(|e| e.to_string(), |h| h.to_string())
                );
            }
            std::thread::sleep(std::time::Duration::from_millis(300));
        }
    }

    /// The host on which the metadata leader runs, and its role's name, as a host sees it.
    ///
    /// # Errors
    /// When there is none.
    pub fn leader(&self, seen_from: usize) -> Result<(usize, String)> {
        let leader = self.json(seen_from, &["status"])?["leader_id"].as_u64().filter(|id| *id > 0);
        let leader = leader.context("there is no metadata leader")?;
        // Members are numbered in the order of their hosts.
        Ok((leader as usize - 1, format!("meta-{leader}")))
    }

    /// The pid of a role on a host. `None` while it is restarting.
    ///
    /// # Errors
    /// When the supervisor does not run.
    pub fn pid(&self, host: usize, role: &str) -> Result<Option<u32>> {
        Ok(self.state(host)?["processes"][role]["process"]["pid"].as_u64().map(|pid| pid as u32))
    }

    /// The role of a host's first OSD, which is named after the OSD's number in the cluster.
    ///
    /// # Errors
    /// When the supervisor does not run, or has no OSD.
    pub fn osd_role(&self, host: usize) -> Result<String> {
        let state = self.state(host)?;
        let mut roles = state["processes"].as_object().into_iter().flatten().map(|(role, _)| role);
        roles.find(|role| role.starts_with("osd-")).cloned().with_context(|| format!("{} has no OSD", self.names[host]))
    }

    /// All running processes of a host by role, including the supervisor.
    ///
    /// # Errors
    /// When the supervisor does not run.
    pub fn processes(&self, host: usize) -> Result<Vec<(String, u64)>> {
        self.state(host).map(|state| processes_of(&state))
    }

    /// Sends a signal to a role's process.
    ///
    /// # Errors
    /// When it does not run.
    pub fn signal(&self, host: usize, role: &str, signal: Signal) -> Result<()> {
        let pid = self.pid(host, role)?.with_context(|| format!("{role} is not running on {}", self.names[host]))?;
        kill(signal, &[u64::from(pid)])
    }

    /// Simulates a power cut: all of the host's processes die at once, and the other hosts get no notice, not even from its
    /// kernel. Data in the page cache is still written. Returns when all processes are gone.
    ///
    /// # Errors
    /// When it does not run.
    pub fn crash(&self, host: usize) -> Result<()> {
        self.network.cut(host, Cut::Both, None)?;
        let pids: Vec<u64> = self.processes(host)?.into_iter().map(|(_, pid)| pid).collect();
        kill(Signal::Kill, &pids)?;
        shell::until("the end of every process of the host", 30, || {
            let gone = |pid: &u64| !Path::new("/proc").join(pid.to_string()).exists();
            Ok(pids.iter().all(gone).then_some(()))
        })
    }

    /// Sends a signal to every process of a host at once, those of its pods too.
    pub fn signal_all(&self, host: usize, signal: Signal) {
        // Processes may exit or start while this runs.
        for _ in 0..2 {
            let _ = kill(signal, &self.network.processes(host));
        }
    }

    /// `cairn up` on a host, after a crash or a stop.
    ///
    /// # Errors
    /// When it does not come up.
    pub fn up(&self, host: usize) -> Result<()> {
        self.network.heal(host)?;
        quietly(&mut self.cairn(host, &["up"]))
    }

    fn state(&self, host: usize) -> Result<Value> {
        let file = self.dir(host).join("run/state.json");
        let text = std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
        serde_json::from_str(&text).context("the state file is not JSON")
    }

    /// Removes the cluster and checks that nothing is left.
    ///
    /// # Errors
    /// If something is left. The error names it.
    pub fn reset(&mut self) -> Result<()> {
        self.remove_hosts()?;
        self.gone = true;
        let attach: Vec<PathBuf> = (0..self.names.len()).map(|host| self.dir(host).join("attach")).collect();
        leftovers::check(&self.root, &attach)
    }

    /// Clears all injected faults: packet loss, stopped processes, and faulty or full disks.
    pub fn end_all_faults(&self) {
        for host in 0..self.names.len() {
            let _ = self.network.heal(host);
            let _ = std::fs::remove_file(self.disk_faults(host));
            let _ = std::fs::remove_file(self.ballast(host));
            self.signal_all(host, Signal::Continue);
        }
    }

    /// A file that fills the filesystem of a host's OSD.
    #[must_use]
    pub fn ballast(&self, host: usize) -> PathBuf {
        self.disk_folder(host).join("ballast")
    }

    /// Removes every host, attach-only hosts first. A failed step is not retried and does not stop the rest.
    fn remove_hosts(&mut self) -> Result<()> {
        let mut outcome = Ok(());
        self.end_all_faults();
        for host in (0..self.names.len()).rev() {
            if !self.dir(host).join("cluster.json").exists() {
                continue;
            }
            if quietly(&mut self.cairn(host, &["reset", "--yes"])).is_ok() {
                continue;
            }
            // This also kills hung processes and removes crashed hosts.
            let _ = self.crash(host);
            let _ = self.network.heal(host);
            if let Err(error) = quietly(&mut self.cairn(host, &["reset", "--yes"])) {
                outcome = Err(error);
            }
        }
        for mount in self.mounts.drain(..) {
            if let Err(error) = shell::capture(Command::new("umount").arg(&mount)) {
                outcome = Err(error);
            }
        }
        outcome?;
        std::fs::remove_dir_all(&self.root).with_context(|| format!("cannot delete {}", self.root.display()))
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        if self.gone {
            return;
        }
        // After a failure: leave the machine clean, keep the logs.
        let logs = PathBuf::from(format!("/var/tmp/cairn-logs-{}", std::process::id()));
        for host in &self.names {
            let _ = std::fs::create_dir_all(&logs);
            let from = self.root.join(host).join("log");
            let _ = Command::new("cp").arg("-rT").arg(from).arg(logs.join(host)).status();
        }
        println!("the logs are kept in {}", logs.display());
        if let Err(error) = self.remove_hosts() {
            println!("something is left in {}: {error:#}", self.root.display());
        }
    }
}

/// The host whose OSD is on a small filesystem.
pub const SMALL_DISK: usize = 1;

/// Its size, as mount(8) takes it.
const SMALL_DISK_SIZE: &str = "size=1g";

/// Runs a command, and shows its output only if it fails.
fn quietly(command: &mut Command) -> Result<()> {
    shell::capture(command).map(|_| ())
}

fn kill(signal: Signal, pids: &[u64]) -> Result<()> {
    let name = match signal {
        Signal::Kill => "-KILL",
        Signal::Stop => "-STOP",
        Signal::Continue => "-CONT",
    };
    shell::capture(Command::new("kill").arg(name).args(pids.iter().map(u64::to_string))).map(|_| ())
}

/// Stops and deletes the hosts that a killed run left behind.
fn sweep() {
    let Ok(binary) = crate::binary() else { return };
    for entry in std::fs::read_dir("/var/tmp").into_iter().flatten().flatten() {
        let root = entry.path();
        let Some(rest) = root.to_str().and_then(|path| path.strip_prefix(PLACE)) else { continue };
        let owner = rest.split('-').next().unwrap_or_default();
        if Path::new("/proc").join(owner).exists() {
            continue;
        }
        // The directory is world-writable, and this runs as root.
        if !root
            .symlink_metadata()
            .is_ok_and(|found| found.is_dir() && found.uid() == rustix::process::getuid().as_raw())
        {
            continue;
        }
        println!("removing the leftovers of a killed run in {}", root.display());
        let hosts: Vec<_> = std::fs::read_dir(&root).into_iter().flatten().flatten().collect();
        for host in &hosts {
            if host.path().join("cluster.json").exists() {
                let _ = Command::new(&binary).args(["reset", "--yes", "--dir"]).arg(host.path()).status();
            }
        }
        // The one small filesystem; nothing else is mounted here.
        for host in &hosts {
            let _ = Command::new("umount").arg(host.path()).stderr(std::process::Stdio::null()).status();
        }
        let _ = std::fs::remove_dir_all(&root);
    }
}
