//! A single-host cluster on this machine, driven through `cairn` and `kubectl` as a user would.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use crate::{binary, leftovers, shell};

/// A running cluster. Dropping it removes the cluster.
pub struct Cluster {
    binary: PathBuf,
    dir: PathBuf,
    kubectl: Option<PathBuf>,
    keep: bool,
    members: Option<u32>,
    osds: Option<u32>,
    osd_size: &'static str,
    external_csi: bool,
    plaintext: bool,
    gone: bool,
}

/// Options for [`Cluster::up`].
#[derive(Clone, Copy, Debug, Default)]
pub struct UpOptions {
    /// Leave it running when it is dropped.
    pub keep: bool,
    /// Start without the orchestrator.
    pub storage_only: bool,
    /// The CSI driver is left to sidecars.
    pub external_csi: bool,
    /// Start with `--security off`.
    pub plaintext: bool,
    /// Use only `cairn`, even if kubectl is installed.
    pub without_kubectl: bool,
    /// Number of metadata members; `None` for the default.
    pub members: Option<u32>,
    /// Number of OSDs; `None` for the default.
    pub osds: Option<u32>,
    /// Size of each OSD. The default is `4Gi`.
    pub osd_size: Option<&'static str>,
    /// Parent of the cluster's directory. The default is `/var/tmp`.
    pub place: Option<&'static str>,
}

/// Numbers the clusters of one process.
static NEXT: AtomicU32 = AtomicU32::new(0);

impl Cluster {
    /// Starts a cluster in a new directory, and returns when `cairn up` reports it healthy.
    ///
    /// # Errors
    /// When the binary is missing or the cluster does not become healthy.
    pub fn up(options: UpOptions) -> Result<Self> {
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        // Outside the checkout and short: unix sockets below it have at most 107 bytes.
        let dir =
            PathBuf::from(format!("{}/cairn-{}-{number}", options.place.unwrap_or("/var/tmp"), std::process::id()));
        let kubectl = std::env::var_os("KUBECTL").map(PathBuf::from).or_else(|| shell::find_program("kubectl"));
        let kubectl = kubectl.filter(|_| !options.without_kubectl);
        let UpOptions { keep, members, osds, external_csi, plaintext, .. } = options;
        let osd_size = options.osd_size.unwrap_or("4Gi");
        let cluster = Self {
            binary: binary()?,
            dir,
            kubectl,
            keep,
            members,
            osds,
            osd_size,
            external_csi,
            plaintext,
            gone: false,
        };
        cluster.start(options.storage_only)?;
        Ok(cluster)
    }

    /// `cairn up`: for the first time, or again after a stop.
    ///
    /// # Errors
    /// When it does not become healthy.
    pub fn start(&self, storage_only: bool) -> Result<()> {
        let mut command = self.cairn(&[
            "up",
            "--base-port",
            "0",
            "--osd-size",
            self.osd_size,
            "--restart-delay-ms",
            "4000",
            "--quiet",
        ]);
        if storage_only {
            command.arg("--storage-only");
        }
        command.args(self.external_csi.then_some("--external-csi"));
        command.args(self.plaintext.then_some("--security=off"));
        if let Some(members) = self.members {
            command.args(["--members", &members.to_string()]);
        }
        if let Some(osds) = self.osds {
            command.args(["--osds", &osds.to_string()]);
        }
        shell::run(&mut command)
    }

    /// The cluster's directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The credential directory of a role, such as `admin`.
    #[must_use]
    pub fn credentials(&self, role: &str) -> PathBuf {
        self.dir.join("pki/storage").join(role)
    }

    /// Which program applies manifests here.
    #[must_use]
    pub fn client_name(&self) -> &'static str {
        if self.kubectl.is_some() { "kubectl" } else { "cairn" }
    }

    /// Whether kubectl is in use.
    #[must_use]
    pub fn has_kubectl(&self) -> bool {
        self.kubectl.is_some()
    }

    /// A `cairn` command for this cluster.
    #[must_use]
    pub fn cairn(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(args).arg("--dir").arg(&self.dir).current_dir(shell::root());
        command
    }

    /// A `kubectl` command for this cluster; `cairn`, which has the verbs the demo needs, where kubectl is missing.
    #[must_use]
    pub fn kube(&self, args: &[&str]) -> Command {
        let mut command = match &self.kubectl {
            Some(kubectl) => Command::new(kubectl),
            None => Command::new(&self.binary),
        };
        command.args(args).env("KUBECONFIG", self.dir.join("kubeconfig")).env("HOME", &self.dir);
        command.env_remove("HTTPS_PROXY").env_remove("https_proxy").current_dir(shell::root());
        command
    }

    /// Runs a shell command in a pod and returns its output.
    ///
    /// # Errors
    /// When the pod does not run, or the line fails.
    pub fn in_pod(&self, pod: &str, line: &str) -> Result<String> {
        shell::capture(&mut self.kube(&["exec", pod, "--", "sh", "-c", line]))
    }

    /// Imports an image into the cluster's containerd, so that pods need no registry for it.
    ///
    /// # Errors
    /// When `ctr` is missing, or containerd does not take the archive.
    pub fn import_image(&self, archive: &Path) -> Result<()> {
        let mut command = Command::new("ctr");
        command.arg("--address").arg(self.dir.join("containerd/containerd.sock"));
        command.args(["--namespace", "k8s.io", "images", "import"]).arg(archive);
        shell::capture(&mut command).map(drop)
    }

    /// The metrics of a process, in the text format of Prometheus.
    ///
    /// # Errors
    /// If the process has no metrics endpoint, or the request fails.
    pub fn metrics(&self, role: &str) -> Result<String> {
        let socket = self.dir.join(format!("run/{role}.metrics.sock"));
        let mut stream = UnixStream::connect(&socket).with_context(|| format!("{role} has no metrics endpoint"))?;
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        ensure!(text.starts_with("HTTP/1.1 200"), "{role}: {text}");
        Ok(text)
    }

    /// Sums, over all OSDs, the metric lines that contain all of `words`.
    ///
    /// # Errors
    /// If an OSD has no metrics endpoint.
    pub fn counted<const N: usize>(&self, words: [&str; N]) -> Result<f64> {
        let pages =
            (0..self.osds.unwrap_or(3)).map(|osd| self.metrics(&format!("osd-{osd}"))).collect::<Result<String>>()?;
        let lines = pages.lines().filter(|line| words.iter().all(|word| line.contains(word)));
        Ok(lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum())
    }

    /// Writes a manifest with the example StorageClass, renamed and with these parameters, and the example claim of that
    /// class. Returns its path.
    ///
    /// # Errors
    /// When the examples cannot be read, or the manifest not written.
    pub fn class_and_claim(&self, name: &str, parameters: &str) -> Result<String> {
        let example = |file: &str| {
            let file = shell::root().join("examples").join(file);
            std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))
        };
        let class = example("storage-class.yaml")?.replace("cairn-block", name).replace("\"true\"", "\"false\"");
        let claim = example("claim.yaml")?.replace("cairn-block", name);
        let file = self.dir.join(format!("{name}.yaml"));
        std::fs::write(&file, format!("{class}\nparameters:\n  {parameters}\n---\n{claim}"))
            .context("cannot write the manifest")?;
        Ok(file.to_string_lossy().into_owned())
    }

    /// An object of the API as JSON; `None` when there is none.
    ///
    /// # Errors
    /// If a command fails. The error quotes the command.
    pub fn object(&self, kind: &str, name: &str) -> Result<Option<Value>> {
        let output = shell::output(&mut self.kube(&["get", kind, name, "-o", "json"]))?;
        if output.status.success() {
            return Ok(Some(serde_json::from_slice(&output.stdout).context("the API's answer is not JSON")?));
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        if stderr.contains("NotFound") || stderr.contains("not found") {
            return Ok(None);
        }
        bail!("get {kind} {name}: {}", stderr.trim())
    }

    /// `cairn <args> -o json`, parsed.
    ///
    /// # Errors
    /// If a command fails. The error quotes the command.
    pub fn cairn_json(&self, args: &[&str]) -> Result<Value> {
        let text = shell::capture(self.cairn(args).args(["-o", "json"]))?;
        serde_json::from_str(&text).with_context(|| format!("cairn {}: not JSON", args.join(" ")))
    }

    /// The pid of a role's process, from the supervisor's state file. `None` while it is restarting.
    ///
    /// # Errors
    /// When there is no state file: the supervisor does not run.
    pub fn pid(&self, role: &str) -> Result<Option<u32>> {
        Ok(self.state()?["processes"][role]["process"]["pid"].as_u64().map(|pid| pid as u32))
    }

    /// All running processes by role, including the supervisor.
    ///
    /// # Errors
    /// When there is no state file.
    pub fn processes(&self) -> Result<Vec<(String, u64)>> {
        self.state().map(|state| processes_of(&state))
    }

    fn state(&self) -> Result<Value> {
        let file = self.dir.join("run/state.json");
        let text = std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
        serde_json::from_str(&text).context("the state file is not JSON")
    }

    /// Simulates a power cut: kills the supervisor and every daemon at once. Containers and shims survive, which is
    /// acceptable because only the storage is under test.
    ///
    /// # Errors
    /// When there is no state file.
    pub fn cut_power(&self) -> Result<()> {
        let pids: Vec<String> = self.processes()?.iter().map(|(_, pid)| pid.to_string()).collect();
        shell::capture(Command::new("kill").arg("-9").args(&pids))?;
        shell::wait_for("every process is gone", Duration::from_secs(30), || {
            Ok((!pids.iter().any(|pid| Path::new("/proc").join(pid).exists())).then_some(()))
        })
    }

    /// kill -9 of one role's process.
    ///
    /// # Errors
    /// If a command fails. The error quotes the command.
    pub fn kill(&self, role: &str) -> Result<u32> {
        let pid = self.pid(role)?.with_context(|| format!("{role} is not running"))?;
        shell::capture(Command::new("kill").args(["-9", &pid.to_string()]))?;
        Ok(pid)
    }

    /// Resident memory in MiB of the cluster's processes, excluding containerd and its shims.
    ///
    /// # Errors
    /// If a command fails. The error quotes the command.
    pub fn resident_mib(&self) -> Result<u64> {
        let state = self.state()?;
        let mut pids: Vec<u64> = state["supervisor"]["pid"].as_u64().into_iter().collect();
        for (name, role) in state["processes"].as_object().into_iter().flatten() {
            if name != "containerd" {
                pids.extend(role["process"]["pid"].as_u64());
            }
        }
        Ok(pids.into_iter().map(resident_kib).sum::<u64>() / 1024)
    }

    /// Removes the cluster and checks that nothing is left.
    ///
    /// # Errors
    /// If a command fails. The error quotes the command.
    pub fn reset(&mut self) -> Result<()> {
        self.gone = true;
        shell::run(&mut self.cairn(&["reset", "--yes"]))?;
        leftovers::check(&self.dir, &[self.attach()])
    }

    /// A block device over one of the cluster's volumes, by its folder in `/sys/block`.
    #[must_use]
    pub fn volume_device(&self) -> Option<String> {
        leftovers::volume_device(&self.attach())
    }

    fn attach(&self) -> PathBuf {
        self.dir.join("attach")
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.keep {
            println!("\nThe cluster is still running: KUBECONFIG={}", self.dir.join("kubeconfig").display());
            println!("Remove it with: {} reset --yes --dir {}", self.binary.display(), self.dir.display());
        } else if !self.gone {
            // After a failure: leave the machine clean, keep the logs.
            let logs = PathBuf::from(format!("{}-logs", self.dir.display()));
            let _ = Command::new("cp").arg("-r").arg(self.dir.join("log")).arg(&logs).status();
            println!("the logs are kept in {}", logs.display());
            let _ = self.cairn(&["reset", "--yes"]).status();
        }
    }
}

/// The processes in a supervisor's state file by role, the supervisor first.
pub(crate) fn processes_of(state: &Value) -> Vec<(String, u64)> {
    let roles =
        state["processes"].as_object().into_iter().flatten().map(|(name, role)| (name.as_str(), &role["process"]));
    let all = [("supervisor", &state["supervisor"])].into_iter().chain(roles);
    all.filter_map(|(name, process)| Some((name.to_owned(), process["pid"].as_u64()?))).collect()
}

fn resident_kib(pid: u64) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    line.and_then(|line| line.split_whitespace().next()).and_then(|kib| kib.parse().ok()).unwrap_or(0)
}
