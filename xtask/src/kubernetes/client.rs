//! What a scenario does as a user of the cluster: kubectl, helm and `cairn` commands, and waiting for their answers.
//!
//! A `line` is split at white space; no shell reads it.

use std::io::Write;
use std::process::Command;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use cairn_tests::{capture, interrupt};
use serde_json::Value;

use super::Kube;

/// Each poll starts a process, on a machine that the cluster keeps busy.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Seconds after which a command whose output is captured is ended.
const COMMAND_TIMEOUT: &str = "600";

static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);

impl Kube {
    /// Prints a line with the seconds since the first one.
    pub(crate) fn say(&self, text: &str) {
        println!("[{:>4} s] {text}", STARTED.elapsed().as_secs());
    }

    pub(crate) fn kubectl_command(&self) -> Command {
        Command::new(self.dir.join("kubectl"))
    }

    pub(crate) fn helm_command(&self) -> Command {
        Command::new(self.dir.join("helm"))
    }

    /// The binary under test on the control plane's network, so that it works while any node is down.
    pub(crate) fn cairn_command(&self, line: &str) -> Result<Command> {
        interrupt::check()?;
        let mut command = Command::new(self.dir.join("cairn"));
        command.args(line.split_whitespace());
        Ok(command)
    }

    pub(crate) fn kubectl(&self, line: &str) -> Result<String> {
        self.kubectl_args(&line.split_whitespace().collect::<Vec<_>>())
    }

    pub(crate) fn kubectl_args(&self, args: &[&str]) -> Result<String> {
        limited(self.kubectl_command().args(args))
    }

    /// Helm in Cairn's namespace.
    pub(crate) fn helm(&self, line: &str) -> Result<String> {
        limited(self.helm_command().arg("--namespace=cairn").args(line.split_whitespace()))
    }

    pub(crate) fn cairn(&self, line: &str) -> Result<String> {
        limited(&mut self.cairn_command(line)?)
    }

    pub(crate) fn cairn_json(&self, line: &str) -> Result<Value> {
        serde_json::from_str(&self.cairn(&format!("{line} -o json"))?).context("cairn printed no JSON")
    }

    /// The address of each metadata member, known after the first call of [`Self::cairn`].
    pub(crate) fn meta_addresses(&self) -> Result<Vec<String>> {
        let addresses = std::fs::read_to_string(self.dir.join("members"))?;
        // The control plane has no kube-proxy, so it cannot reach the members' Service.
        let members = addresses.split_terminator(',').filter(|address| !address.starts_with("cairn-meta-clients:"));
        Ok(members.map(str::to_owned).collect())
    }

    /// `kubectl get`, as JSON.
    pub(crate) fn get(&self, line: &str) -> Result<Value> {
        serde_json::from_str(&self.kubectl(&format!("get {line} -o json"))?).context("kubectl printed no JSON")
    }

    /// The objects of a list.
    pub(crate) fn items(&self, line: &str) -> Result<Vec<Value>> {
        serde_json::from_value(self.get(line)?["items"].take()).with_context(|| format!("`get {line}` gave no list"))
    }

    /// Applies YAML or JSON.
    pub(crate) fn apply(&self, manifest: &str) -> Result<()> {
        self.kubectl_args(&["apply", "--filename", &self.file(manifest)?]).map(drop)
    }

    /// Writes a file that goes with the cluster, and returns its path.
    pub(super) fn file(&self, text: &str) -> Result<String> {
        let (mut file, path) = tempfile::Builder::new().suffix(".yaml").tempfile_in(self.dir.join("home"))?.keep()?;
        file.write_all(text.as_bytes())?;
        Ok(path.display().to_string())
    }

    /// Runs a shell command in a pod's first container.
    pub(crate) fn exec(&self, namespace: &str, pod: &str, script: &str) -> Result<String> {
        self.kubectl_args(&["exec", "--namespace", namespace, pod, "--", "sh", "-c", script])
    }

    /// Runs a shell command with the node's mounts, processes and network.
    pub(crate) fn on_node(&self, node: &str, script: &str) -> Result<String> {
        capture(self.host(node).enter("timeout")?.args([COMMAND_TIMEOUT, "sh", "-c", script]))
    }

    /// Sends SIGKILL to the containers with these names in Cairn's pods on a node, all at once.
    pub(crate) fn kill_containers(&self, node: &str, names: &[&str]) -> Result<()> {
        self.say(&format!("killing {} on {node}", names.join(" and ")));
        let pods = self.items(&format!("pods -n cairn --field-selector=spec.nodeName={node}"))?;
        let tasks = self.on_node(node, "ctr --namespace=k8s.io tasks list")?;
        let mut pids = Vec::new();
        for name in names {
            let containers = pods.iter().filter_map(|pod| pod["status"]["containerStatuses"].as_array()).flatten();
            let ids =
                containers.filter(|status| status["name"] == *name).filter_map(|status| status["containerID"].as_str());
            let task =
                |id: &str| tasks.lines().find_map(|line| line.strip_prefix(id.trim_start_matches("containerd://")));
            let found: Vec<&str> =
                ids.filter_map(|id| task(id)?.split_whitespace().next()).filter(|pid| *pid != "0").collect();
            ensure!(!found.is_empty(), "no container named {name} runs on {node}");
            pids.extend(found);
        }
        self.on_node(node, &format!("kill -KILL {}", pids.join(" "))).map(drop)
    }

    /// Polls until there is an answer. An error counts as none, and the last one is shown on timeout.
    pub(crate) fn until<T>(&self, what: &str, seconds: u64, mut ask: impl FnMut() -> Result<Option<T>>) -> Result<T> {
        let deadline = Instant::now() + Duration::from_secs(seconds);
        loop {
            interrupt::check()?;
            let seen = match ask() {
                Ok(Some(answer)) => return Ok(answer),
                Ok(None) => String::new(),
                Err(error) => format!("; last seen: {error:#}"),
            };
            if Instant::now() > deadline {
                bail!("timed out after {seconds} s waiting for {what}{seen}");
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Checks that something stays true for so long.
    pub(crate) fn holds(&self, what: &str, seconds: u64, mut ask: impl FnMut() -> Result<bool>) -> Result<()> {
        let start = Instant::now();
        while start.elapsed().as_secs() < seconds {
            interrupt::check()?;
            ensure!(ask().context(what.to_owned())?, "no longer true after {:.0?}: {what}", start.elapsed());
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Waits until `cairn health` reports nothing.
    pub(crate) fn wait_healthy(&self, seconds: u64) -> Result<()> {
        self.until("Cairn to be healthy", seconds, || {
            // Its exit code is the health, too.
            let output = cairn_tests::output(self.cairn_command("health -o json")?.env("LIMIT", "30"))?;
            let health: Value = serde_json::from_slice(&output.stdout)
                .with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())?;
            ensure!(health["status"] == "OK", "{health}");
            Ok(Some(()))
        })
    }

    /// Waits until each of Cairn's pods is Ready or has succeeded.
    pub(crate) fn wait_pods(&self, seconds: u64) -> Result<()> {
        self.until("Cairn's pods to be Ready", seconds, || {
            let pods = self.items("pods -n cairn")?;
            let ready =
                |pod: &Value| is_true(&pod["status"], "Ready") && pod["metadata"]["deletionTimestamp"].is_null();
            let waiting = pods.iter().filter(|pod| !ready(pod) && pod["status"]["phase"] != "Succeeded");
            let names: Vec<&str> = waiting.filter_map(|pod| pod["metadata"]["name"].as_str()).collect();
            ensure!(names.is_empty(), "not Ready: {}", names.join(", "));
            Ok((!pods.is_empty()).then_some(()))
        })
    }
}

/// Whether an object's status has this condition, and it is true.
pub(super) fn is_true(status: &Value, condition: &str) -> bool {
    status["conditions"].as_array().into_iter().flatten().any(|one| one["type"] == condition && one["status"] == "True")
}

fn limited(command: &mut Command) -> Result<String> {
    interrupt::check()?;
    capture(command.env("LIMIT", COMMAND_TIMEOUT))
}
