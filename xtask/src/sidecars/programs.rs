//! Runs the sidecars as local processes, each with the permissions from the Helm chart. They listen on loopback only.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, root};
use serde_json::{Value, json};

use super::{apply, kubectl};
use crate::kubernetes::programs::{Programs as Source, STAND_IN};

pub(super) const PROVISIONER: &str = "csi-provisioner";
pub(super) const PROBE: &str = "livenessprobe";
pub(super) const REGISTRAR: &str = "csi-node-driver-registrar";
pub(super) const MONITOR: &str = "csi-external-health-monitor-controller";
const CONTROLLER: &str = "cairn-csi-controller";

/// Sidecars with leader election: the program, its service account in the chart, and extra flags. The snapshot controller
/// belongs to the cluster, not to a driver.
pub(super) const ELECTED: [(&str, Option<&str>, &str); 6] = [
    (PROVISIONER, Some(CONTROLLER), "--extra-create-metadata --enable-capacity --capacity-ownerref-level=-1"),
    ("csi-attacher", Some(CONTROLLER), ""),
    ("csi-resizer", Some(CONTROLLER), "--handle-volume-inuse-error=false"),
    (MONITOR, Some(CONTROLLER), "--list-volumes-interval=2s"),
    ("csi-snapshotter", Some("cairn-csi-snapshotter"), ""),
    ("snapshot-controller", None, ""),
];

/// The running programs; killed when dropped.
pub(super) struct Programs<'a> {
    cluster: &'a Cluster,
    source: &'a Source,
    running: Vec<(&'static str, Child, PathBuf)>,
    started: u32,
}

impl<'a> Programs<'a> {
    /// Makes the accounts and their roles; starts nothing.
    pub(super) fn new(cluster: &'a Cluster, source: &'a Source) -> Result<Self> {
        let kinds = ["Namespace", "ServiceAccount", "Role", "RoleBinding", "ClusterRole", "ClusterRoleBinding"];
        let wanted = |line: &str| line.strip_prefix("kind: ").is_some_and(|kind| kinds.contains(&kind));
        for file in ["cairn.yaml", "snapshots.yaml"] {
            let all = std::fs::read_to_string(root().join("deploy/kubernetes").join(file))?;
            let access: Vec<&str> = all.split("\n---\n").filter(|object| object.lines().any(wanted)).collect();
            apply(cluster, &access.join("\n---\n"))?;
        }
        // The chart publishes no capacity.
        kubectl(cluster, "-n cairn create role capacity --verb=* --resource=csistoragecapacities")?;
        kubectl(
            cluster,
            &format!("-n cairn create rolebinding capacity --role=capacity --serviceaccount=cairn:{CONTROLLER}"),
        )?;
        // The plain manifests have no health monitor. Its other rights are the provisioner's too.
        if source.given(MONITOR).is_some() {
            kubectl(cluster, "create clusterrole monitor --verb=get,list,watch,create,patch --resource=pods,events")?;
            let binding = "create clusterrolebinding monitor --clusterrole=monitor";
            kubectl(cluster, &format!("{binding} --serviceaccount=cairn:{CONTROLLER}"))?;
        }
        Ok(Self { cluster, source, running: Vec::new(), started: 0 })
    }

    /// Whether the program is built here or was supplied by the user.
    pub(super) fn has(&self, name: &str) -> bool {
        ![PROBE, REGISTRAR, MONITOR].contains(&name) || self.source.given(name).is_some()
    }

    /// Registers the driver where there is no stock registrar.
    pub(super) fn stand_in(&mut self) -> Result<()> {
        self.start(STAND_IN, &format!("--csi-address={} {}", self.socket(), self.registration()))
    }

    fn registration(&self) -> String {
        let registry = self.cluster.dir().join("agent/plugins_registry");
        format!("--kubelet-registration-path={} --plugin-registration-path={}", self.socket(), registry.display())
    }

    /// Starts one of [`ELECTED`].
    pub(super) fn elect(&mut self, (name, account, own): (&'static str, Option<&str>, &str)) -> Result<()> {
        let mut flags = format!("{own} --leader-election --leader-election-namespace=cairn");
        flags += &format!(" --kubeconfig={}", self.kubeconfig(account)?.display());
        if account.is_some() {
            flags += &format!(" --csi-address={}", self.socket());
        }
        self.start(name, &flags)
    }

    /// Starts a node sidecar, which needs no API access. Returns the address of its health endpoint.
    pub(super) fn on_node(&mut self, name: &'static str) -> Result<SocketAddr> {
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let mut flags = format!("--csi-address={} --http-endpoint={address}", self.socket());
        if name == REGISTRAR {
            flags += &format!(" {}", self.registration());
        }
        self.start(name, &flags).map(|()| address)
    }

    /// kill -9 of the oldest of this name.
    pub(super) fn kill(&mut self, name: &str) -> Result<()> {
        let oldest = self.running.iter().position(|one| one.0 == name).context("no such sidecar is running")?;
        let (_, mut child, _) = self.running.remove(oldest);
        child.kill()?;
        Ok(child.wait().map(drop)?)
    }

    /// Checks that no sidecar has exited, was denied access, or sent a field that the server does not know.
    pub(super) fn check(&mut self) -> Result<()> {
        for (name, child, log) in &mut self.running {
            let log = std::fs::read_to_string(log)?;
            ensure!(child.try_wait()?.is_none(), "{name} has ended: {}", log.lines().last().unwrap_or_default());
            let signs = ["is forbidden", "unknown field", "Failed to watch"];
            let bad = log.lines().find(|line| signs.iter().any(|sign| line.contains(sign)));
            ensure!(bad.is_none(), "{name}: {}", bad.unwrap_or_default());
        }
        Ok(())
    }

    fn start(&mut self, name: &'static str, flags: &str) -> Result<()> {
        self.started += 1;
        let path = self.cluster.dir().join(format!("log/{name}-{}.log", self.started));
        let log = File::create(&path)?;
        println!("$ {name} {}", flags.trim());
        // Candidates know each other by their host names, so each gets one of its own, as in a pod.
        let named = format!("echo {name}-{} > /proc/sys/kernel/hostname && exec \"$0\" \"$@\"", self.started);
        let mut command = Command::new("unshare");
        command.args(["--uts", "/bin/sh", "-c", &named]).args(self.source.built([name])?);
        command.args(flags.split_whitespace()).env_clear().env("NAMESPACE", "cairn");
        let child = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn();
        self.running.push((name, child.with_context(|| format!("cannot start {name}"))?, path));
        Ok(())
    }

    fn socket(&self) -> String {
        format!("{}/run/csi.sock", self.cluster.dir().display())
    }

    /// Returns a kubeconfig with a token for the account, or the admin's kubeconfig for `None`.
    fn kubeconfig(&self, account: Option<&str>) -> Result<PathBuf> {
        let admin = self.cluster.dir().join("kubeconfig");
        let Some(account) = account else { return Ok(admin) };
        let own = admin.with_extension(account);
        if !own.exists() {
            let mut config: Value = serde_json::from_slice(&std::fs::read(&admin)?)?;
            let token = kubectl(self.cluster, &format!("-n cairn create token {account}"))?;
            config["users"][0]["user"] = json!({"token": token.trim()});
            // A copy first, so that it is as private as the admin's.
            std::fs::copy(&admin, &own)?;
            std::fs::write(&own, config.to_string())?;
        }
        Ok(own)
    }
}

impl Drop for Programs<'_> {
    fn drop(&mut self) {
        for (_, child, _) in &mut self.running {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Queries `/healthz` at `address`.
pub(super) fn is_healthy(address: SocketAddr) -> Result<bool> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(30)))?;
    stream.write_all(b"GET /healthz HTTP/1.0\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer.starts_with("HTTP/1.0 200"))
}
