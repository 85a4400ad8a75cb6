//! The environment in which a golden cluster runs, and the commands that are run against it.
//!
//! A cluster stores its absolute paths and its ports. So that nothing stored has to be rewritten, a golden cluster always
//! runs in the same directory, under a lock, and in a network namespace of its own. A mount namespace would not replace the
//! lock: the names of the cluster's block devices and cgroups are global too.

use std::fs::File;
use std::io::{Read, Write};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::leftovers;
use crate::netns::Namespace;
use crate::shell::{self, capture, until};

/// The node's name, and the host name that the daemons see.
pub(super) const NODE: &str = "golden";
pub(super) const OSD_SIZE: &str = "1Gi";
/// Relative to the site. Clusters have it from version 5 on.
pub(super) const KEY_FILE: &str = "files/keys";

/// Dropping it removes the cluster.
pub(super) struct Site {
    binary: PathBuf,
    root: PathBuf,
    network: Namespace,
    removed: bool,
    /// An abstract socket: the kernel releases it with the process, and no file is left.
    _lock: UnixListener,
}

impl Site {
    /// An empty site. Waits while another process uses the same name, and removes what a killed run left.
    pub(super) fn new(binary: &Path, name: &str) -> Result<Self> {
        let name = format!("cairn-golden-{name}");
        let address = SocketAddr::from_abstract_name(&name)?;
        let lock =
            until(&format!("the end of another run in {name}"), 300, || Ok(Some(UnixListener::bind_addr(&address)?)))?;
        let root = Path::new("/var/tmp").join(name);
        let found = root.symlink_metadata().ok();
        // Every user can write to /var/tmp, and this runs as root.
        let ours =
            found.as_ref().is_none_or(|found| found.is_dir() && found.uid() == rustix::process::getuid().as_raw());
        ensure!(ours, "{} is not a directory of this user; remove it", root.display());
        let binary = std::fs::canonicalize(binary).with_context(|| format!("cannot find {}", binary.display()))?;
        let site = Self { binary, root, network: Namespace::new()?, removed: false, _lock: lock };
        site.network.ip("link set lo up")?;
        if found.is_some() {
            site.reset()?;
        }
        std::fs::DirBuilder::new()
            .mode(0o755)
            .create(&site.root)
            .with_context(|| format!("cannot make {}", site.root.display()))?;
        Ok(site)
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    pub(super) fn dir(&self) -> PathBuf {
        self.root.join("cluster")
    }

    /// A `cairn` command for this cluster. Relative paths start at [`Self::root`].
    pub(super) fn cairn(&self, args: &[&str]) -> Command {
        let mut command = self.network.enter("unshare");
        // The agent stores the host name in its Node object.
        command.args(["--uts", "sh", "-c", &format!("echo {NODE} >/proc/sys/kernel/hostname && exec \"$@\""), "sh"]);
        command.arg(&self.binary).args(args).current_dir(&self.root).process_group(0);
        command.env("CAIRN_DIR", self.dir()).env("KUBECONFIG", self.dir().join("kubeconfig"));
        command.env("CAIRN_KEY_FILE", self.root.join(KEY_FILE));
        command
            .env_remove("CAIRN_CREDENTIALS")
            .env_remove("CAIRN_META")
            .env_remove("HTTPS_PROXY")
            .env_remove("https_proxy");
        command
    }

    pub(super) fn run(&self, args: &[&str]) -> Result<String> {
        crate::interrupt::check()?;
        let output = shell::output(&mut self.cairn(args))?;
        let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).trim().to_owned());
        ensure!(output.status.success(), "`cairn {}` ended with {}: {err}\n{out}", args.join(" "), output.status);
        Ok(out)
    }

    /// The same for a command line whose arguments contain no spaces.
    pub(super) fn line(&self, line: &str) -> Result<String> {
        self.run(&line.split(' ').collect::<Vec<_>>())
    }

    pub(super) fn json(&self, line: &str) -> Result<Value> {
        serde_json::from_str(&self.line(&format!("{line} -o json"))?).with_context(|| format!("cairn {line}: not JSON"))
    }

    pub(super) fn cluster_version(&self) -> Result<u64> {
        self.json("status")?["cluster_version"].as_u64().context("the status has no cluster version")
    }

    /// Waits until deleted snapshots are merged and deleted volumes are purged.
    pub(super) fn finish_deletions(&self) -> Result<()> {
        until("the end of all deletions", 120, || Ok((self.json("status")?["deleting"] == 0).then_some(())))
    }

    /// Attaches a volume and writes to it durably. The volume stays attached.
    pub(super) fn write(&self, volume: &str, extents: &[(u64, Vec<u8>)]) -> Result<PathBuf> {
        let path = PathBuf::from(self.line(&format!("volume attach {volume}"))?);
        let device = File::options().write(true).open(&path)?;
        for (offset, data) in extents {
            device.write_all_at(data, *offset)?;
        }
        device.sync_all().with_context(|| format!("cannot write to volume {volume}"))?;
        Ok(path)
    }

    pub(super) fn apply(&self, object: &Value) -> Result<()> {
        std::fs::write(self.root.join("object.json"), object.to_string())?;
        self.line("apply -f object.json").map(drop)
    }

    /// Creates a claim, empty or from a VolumeSnapshot.
    pub(super) fn create_claim(&self, name: &str, snapshot: Option<&str>) -> Result<()> {
        let source = |name| json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": name});
        let mut spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "32Mi"}}});
        spec["storageClassName"] = "cairn-block".into();
        if let Some(snapshot) = snapshot {
            spec["dataSource"] = source(snapshot);
        }
        self.apply(
            &json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec}),
        )
    }

    /// Runs a shell script in a pod that mounts each claim at `/NAME`, and returns its output. The pod is deleted.
    pub(super) fn in_pod(&self, claims: &[&str], script: &str) -> Result<String> {
        let mounts: Vec<Value> =
            claims.iter().map(|name| json!({"name": name, "mountPath": format!("/{name}")})).collect();
        let volume = |name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}});
        let container = json!({
            "name": "shell", "image": "busybox", "imagePullPolicy": "IfNotPresent",
            "command": ["sh", "-ec", script], "volumeMounts": mounts,
        });
        let volumes: Vec<Value> = claims.iter().map(volume).collect();
        let spec = json!({"restartPolicy": "Never", "containers": [container], "volumes": volumes});
        self.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "shell"}, "spec": spec}))?;
        let phase = until("the end of the pod", 120, || {
            let status = self.json("get pod shell")?["status"].take();
            ensure!(status["phase"] == "Succeeded" || status["phase"] == "Failed", "{status}");
            Ok(Some(status["phase"].clone()))
        })?;
        let output = self.line("logs shell")?;
        ensure!(phase == "Succeeded", "`{script}` failed in a pod: {output}");
        self.line("delete pod shell")?;
        until("the claims' volumes to be detached", 120, || {
            Ok((super::items(&self.json("get volumeattachments")?["items"]).count() == 0).then_some(()))
        })?;
        Ok(output)
    }

    /// One gauge of a daemon.
    pub(super) fn gauge(&self, role: &str, name: &str) -> Result<u64> {
        let mut stream = UnixStream::connect(self.dir().join(format!("run/{role}.metrics.sock")))?;
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        let mut page = String::new();
        stream.read_to_string(&mut page)?;
        let value = page.lines().find_map(|line| line.strip_prefix(name)?.rsplit(' ').next()?.parse().ok());
        value.with_context(|| format!("{role} has no metric {name}"))
    }

    /// Removes the cluster, and checks that nothing of it is left.
    pub(super) fn remove(mut self) -> Result<()> {
        self.reset()?;
        self.removed = true;
        leftovers::check(&self.root, &[self.dir().join("attach")])
    }

    fn reset(&self) -> Result<()> {
        if self.dir().join("cluster.json").exists() {
            capture(&mut self.cairn(&["reset", "--yes"]))?;
        }
        std::fs::remove_dir_all(&self.root).with_context(|| format!("cannot delete {}", self.root.display()))
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if self.removed {
            return;
        }
        let logs = format!("{}-logs-{}", self.root.display(), std::process::id());
        if capture(Command::new("cp").arg("-rT").arg(self.dir().join("log")).arg(&logs)).is_ok() {
            println!("the logs are kept in {logs}");
        }
        if let Err(error) = self.reset() {
            println!("something is left in {}: {error:#}", self.root.display());
        }
    }
}
