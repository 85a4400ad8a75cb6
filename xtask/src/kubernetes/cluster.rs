//! The cluster's life: creating and removing it, and what can happen to its nodes.

use std::fs::File;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Mutex;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use cairn_tests::{capture, root};
use serde_json::Value;

use super::client::is_true;
use super::host::{CONTROL_PLANE, Host};
use super::programs::{PACKAGED, Programs, SOURCES};
use super::{devices, e2e};

/// There is one cluster on a machine, because the names of its loop devices are always the same.
pub(super) const DIR: &str = "/var/tmp/cairn-kubernetes";
/// As in `common.sh`. Deleted nodes count.
const MAX_NODES: usize = 20;
const NODE_TIMEOUT_SECONDS: u64 = 120;

/// What a cluster is made from.
#[derive(Clone)]
pub(super) struct Setup {
    pub(super) programs: Programs,
    /// The binary under test.
    pub(super) binary: PathBuf,
    pub(super) chart: PathBuf,
    /// The binary of release 0.1.0, if the user has one.
    pub(super) first_release: Option<PathBuf>,
    /// The chart gets its optional registrar.
    pub(super) registrar: bool,
    pub(super) suite: e2e::Options,
    /// Hosts outlive this process.
    pub(super) keep: bool,
}

/// A real Kubernetes cluster. Dropping it removes it, unless it is to be kept.
pub(crate) struct Kube {
    pub(super) setup: Setup,
    pub(super) dir: PathBuf,
    launched: Mutex<Vec<Child>>,
}

/// The right to use [`DIR`], until it is dropped.
pub(super) fn lock() -> Result<File> {
    let parent = File::open(Path::new(DIR).parent().expect("it is not the root"))?;
    if parent.try_lock().is_err() {
        println!("Waiting for another run of `cargo xtask kubernetes` to end.");
        cairn_tests::until("the end of the other run", 3600, || Ok(parent.try_lock().ok()))?;
    }
    Ok(parent)
}

/// Removes the cluster, whichever run made it and however far that got.
pub(super) fn remove() -> Result<()> {
    let dir = Path::new(DIR);
    if !dir.exists() {
        return Ok(());
    }
    power_off(dir)?;
    std::fs::remove_dir_all(dir).with_context(|| format!("cannot delete {DIR}"))
}

fn power_off(dir: &Path) -> Result<()> {
    let hosts = node_names(dir).chain([CONTROL_PLANE.to_owned()]);
    let killed: Vec<Result<()>> = hosts.map(|name| Host::new(dir, &name).kill()).collect();
    killed.into_iter().try_for_each(|result| result).and(devices::detach(None))
}

/// Deleted ones too.
fn node_names(dir: &Path) -> impl Iterator<Item = String> {
    (1..).map(|number| format!("node-{number}")).take_while(|name| dir.join(name).exists())
}

impl Kube {
    /// Takes over the cluster that an earlier run has kept, or makes an empty directory for [`Self::create`].
    pub(super) fn new(setup: &Setup, reuse: bool) -> Result<Self> {
        ensure!(
            !Path::new(devices::ATTACH_DIR).exists(),
            "{} exists, and the test cluster would take this machine's volumes for its own; use a machine without Cairn",
            devices::ATTACH_DIR
        );
        let running = Host::new(Path::new(DIR), CONTROL_PLANE).pid().is_some();
        if reuse {
            ensure!(running, "no cluster is running; start one with --keep");
        } else {
            ensure!(
                !running,
                "a kept cluster is running; use it with --reuse, or run `cargo xtask kubernetes --remove`"
            );
            remove()?;
            std::fs::DirBuilder::new().mode(0o700).create(DIR).with_context(|| format!("cannot make {DIR}"))?;
        }
        Ok(Self { setup: setup.clone(), dir: DIR.into(), launched: Mutex::default() })
    }

    /// Starts Kubernetes with so many Ready nodes and the images, but without Cairn.
    pub(super) fn create(&self, nodes: usize) -> Result<()> {
        self.say("starting the control plane");
        self.lay_out()?;
        self.restore_images()?;
        self.launch(CONTROL_PLANE)?;
        self.host(CONTROL_PLANE).wait_for("super-admin.conf")?;
        self.load_default_images()?;
        self.host(CONTROL_PLANE).wait_for("booted")?;
        let names = (0..nodes).map(|_| self.new_node()).collect::<Result<Vec<_>>>()?;
        self.say(&format!("booting {}", names.join(", ")));
        self.boot_all(&names)?;
        self.until("the default ServiceAccount", NODE_TIMEOUT_SECONDS, || {
            self.get("serviceaccount default").map(Some)
        })?;
        Ok(())
    }

    /// Gives a kept cluster the current binary.
    pub(super) fn reload(&self) -> Result<()> {
        self.link_binary()?;
        self.load_cairn(cairn_tests::image::IMAGE, &self.setup.binary)
    }

    /// Removes the cluster unless it is to be kept, and fails if anything of it is left.
    pub(super) fn finish(self) -> Result<()> {
        if self.setup.keep { Ok(()) } else { remove() }
    }

    fn lay_out(&self) -> Result<()> {
        for folder in ["bin", "home"] {
            std::fs::create_dir(self.dir.join(folder))?;
        }
        capture(Command::new("cp").arg("-r").arg(root().join(SOURCES).join("host")).arg(self.dir.join("scripts")))?;
        for name in PACKAGED {
            symlink(self.setup.programs.packaged(name)?, self.dir.join("bin").join(name))?;
        }
        for name in ["kubectl", "helm", "cairn", "ginkgo"] {
            symlink("scripts/client.sh", self.dir.join(name))?;
        }
        self.link_binary()
    }

    fn link_binary(&self) -> Result<()> {
        let link = self.dir.join("bin/cairn");
        let _ = std::fs::remove_file(&link);
        Ok(symlink(&self.setup.binary, link)?)
    }

    pub(super) fn host(&self, name: &str) -> Host {
        Host::new(&self.dir, name)
    }

    fn launch(&self, name: &str) -> Result<()> {
        ensure!(self.host(name).pid().is_none(), "{name} is already running");
        let child = self.host(name).launch(self.setup.keep)?;
        self.launched.lock().expect("pushing does not panic").push(child);
        Ok(())
    }

    /// The nodes that are not deleted, whether they run or not.
    pub(crate) fn nodes(&self) -> Vec<String> {
        node_names(&self.dir).filter(|name| self.dir.join(name).join("lib").exists()).collect()
    }

    /// Makes the disk of a node.
    fn new_node(&self) -> Result<String> {
        let number = node_names(&self.dir).count() + 1;
        ensure!(number <= MAX_NODES, "a test cluster can have at most {MAX_NODES} nodes, deleted ones included");
        let name = format!("node-{number}");
        let lib = self.dir.join(&name).join("lib");
        std::fs::create_dir_all(&lib)?;
        self.copy_images(&lib.join("containerd"))?;
        Ok(name)
    }

    fn boot_all(&self, nodes: &[String]) -> Result<()> {
        nodes.iter().try_for_each(|node| self.launch(node))?;
        for node in nodes {
            self.host(node).wait_for("booted")?;
            // The Node object may still say Ready from before the power cut.
            let boot = self.on_node(node, "cat /proc/sys/kernel/random/boot_id")?;
            self.wait_node(node, "to be Ready", |status| {
                status["nodeInfo"]["bootID"] == boot.trim() && is_true(status, "Ready")
            })?;
        }
        Ok(())
    }

    fn wait_node(&self, node: &str, what: &str, reached: impl Fn(&Value) -> bool) -> Result<()> {
        self.until(&format!("{node} {what}"), NODE_TIMEOUT_SECONDS, || {
            let status = &self.get(&format!("node {node}"))?["status"];
            ensure!(reached(status), "{}", status["conditions"]);
            Ok(Some(()))
        })
    }

    pub(crate) fn wait_ready(&self, node: &str) -> Result<()> {
        self.wait_node(node, "to be Ready", |status| is_true(status, "Ready"))
    }

    /// Returns when it was first seen NotReady.
    pub(crate) fn wait_not_ready(&self, node: &str) -> Result<Instant> {
        self.wait_node(node, "to be NotReady", |status| !is_true(status, "Ready")).map(|()| Instant::now())
    }

    /// The node's network and processes end at once. Unlike in a real power cut, its page cache survives.
    pub(crate) fn power_cut(&self, node: &str) -> Result<()> {
        self.say(&format!("power cut of {node}"));
        if self.host(node).pid().is_some() {
            // First, so that no peer sees its connections close.
            self.ip(&format!("link delete {node}"))?;
        }
        self.host(node).kill()?;
        devices::detach(Some(node))
    }

    /// Starts a node after a power cut, and waits until it is Ready.
    pub(crate) fn boot(&self, node: &str) -> Result<()> {
        self.say(&format!("booting {node}"));
        self.boot_all(&[node.to_owned()])
    }

    /// All packets from and to the node are lost. Its processes run on.
    pub(crate) fn partition(&self, node: &str) -> Result<()> {
        self.say(&format!("partition of {node}"));
        self.ip(&format!("link set {node} nomaster"))
    }

    /// The node's kubelet and the API server cannot reach each other. Its pods still reach everything.
    pub(crate) fn cut_api(&self, node: &str) -> Result<()> {
        self.say(&format!("{node} loses the API server"));
        self.ip(&format!("route replace blackhole {}", address(node)))
    }

    /// Ends [`Self::partition`] and [`Self::cut_api`].
    pub(crate) fn heal(&self, node: &str) -> Result<()> {
        self.say(&format!("{node} is connected again"));
        self.ip(&format!("route flush exact {}", address(node)))?;
        self.ip(&format!("link set {node} master br0"))
    }

    /// Adds a node with an empty disk, and returns its name once it is Ready.
    pub(crate) fn add_node(&self) -> Result<String> {
        let node = self.new_node()?;
        self.boot(&node).map(|()| node)
    }

    /// What a cloud provider does: the machine, its disk and its Node object go.
    pub(crate) fn delete_node(&self, node: &str) -> Result<()> {
        self.power_cut(node)?;
        std::fs::remove_dir_all(self.dir.join(node).join("lib"))?;
        self.kubectl(&format!("delete node {node} --ignore-not-found")).map(drop)
    }

    /// A power cut of all nodes and the control plane.
    pub(crate) fn shutdown(&self) -> Result<()> {
        self.say("power cut of the whole cluster");
        power_off(&self.dir)
    }

    /// Starts the cluster after [`Self::shutdown`], and waits until its nodes are Ready.
    pub(crate) fn start(&self) -> Result<()> {
        self.say("booting the whole cluster");
        self.launch(CONTROL_PLANE)?;
        self.host(CONTROL_PLANE).wait_for("booted")?;
        self.boot_all(&self.nodes())
    }

    fn ip(&self, line: &str) -> Result<()> {
        capture(self.host(CONTROL_PLANE).enter("ip")?.args(line.split(' '))).map(drop)
    }
}

fn address(node: &str) -> String {
    format!("10.98.0.{}/32", node.trim_start_matches("node-"))
}

impl Drop for Kube {
    fn drop(&mut self) {
        if self.setup.keep {
            return;
        }
        match remove() {
            Ok(()) => self.launched.get_mut().into_iter().flatten().for_each(|child| drop(child.wait())),
            Err(error) => eprintln!("error: {error:#}; run `cargo xtask kubernetes --remove`"),
        }
    }
}
