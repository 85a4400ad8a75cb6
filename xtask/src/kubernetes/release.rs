//! Installs and upgrades Cairn with Helm, and adds what a cluster needs for snapshots.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cairn_tests::{capture, in_checkout, interrupt};
use rustix::thread::{CapabilitySet, capabilities};
use serde_json::{Value, json};

use super::Kube;
use super::images::cairn_image;
use super::programs::{SNAPSHOTTERS, STAND_IN, stock_image};
use crate::binary::Profile;
use crate::old_build;

pub(super) const CHART: &str = "deploy/helm/cairn";
/// The commit of release 0.1.0.
pub(super) const FIRST_RELEASE: &str = "e7d1dfd";

/// Images of that release's chart for which `tests/kubernetes/stand-in` runs.
const STAND_INS: [&str; 3] = [
    "registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.17.0",
    "registry.k8s.io/sig-storage/livenessprobe:v2.19.0",
    "registry.k8s.io/sig-storage/csi-external-health-monitor-controller:v0.18.0",
];
/// Its resizer, for which the version that is built here runs.
const FIRST_RESIZER: &str = "registry.k8s.io/sig-storage/csi-resizer:v2.2.1";

const POD_CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// Of one container during an install.
const MAX_RESTARTS: u64 = 3;

impl Kube {
    /// `helm install --wait` of the chart, with `one-node.yaml` on one node. An installed release is upgraded.
    pub(crate) fn install(&self, flags: &[&str]) -> Result<()> {
        let verb = if self.helm("status cairn").is_ok() { "upgrade" } else { "install" };
        self.deploy(verb, &self.setup.chart, &[&self.default_flags()?, flags].concat())
    }

    /// `helm upgrade --wait` to the chart.
    pub(crate) fn upgrade(&self, flags: &[&str]) -> Result<()> {
        self.deploy("upgrade", &self.setup.chart, &[&self.default_flags()?, flags].concat())
    }

    /// The values that this machine and the command line call for.
    pub(crate) fn default_flags(&self) -> Result<Vec<&'static str>> {
        // A container cannot be given a capability that its runtime lacks.
        let mut flags = if has_sys_resource()? { vec![] } else { vec!["--set=ioFlusher=false"] };
        if self.setup.registrar {
            self.load_stand_ins()?;
            flags.push("--set=csi.sidecars.registrar=true");
        }
        Ok(flags)
    }

    fn load_stand_ins(&self) -> Result<()> {
        let [stand_in] = self.setup.programs.built([STAND_IN])?;
        self.load_programs(STAND_INS[0], &[&stand_in], &["/stand-in"])?;
        self.tag(STAND_INS[0], &STAND_INS[1..])
    }

    /// Installs the chart and the binary of release 0.1.0, the latter with the tag `first-release`.
    pub(crate) fn install_first_release(&self, flags: &[&str]) -> Result<()> {
        let binary =
            self.setup.first_release.clone().map_or_else(|| old_build::build(FIRST_RELEASE, Profile::Dev), Ok)?;
        self.load_cairn(&cairn_image("first-release"), &binary)?;
        self.load_stand_ins()?;
        self.tag(&stock_image("csi-resizer")?, &[FIRST_RESIZER])?;
        let folder = tempfile::tempdir_in(&self.dir)?;
        let archive = folder.path().join("chart.tar");
        capture(in_checkout("git").args(["archive", "--output"]).arg(&archive).args([FIRST_RELEASE, CHART]))?;
        capture(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(folder.path()))?;
        self.deploy("install", &folder.path().join(CHART), &[&["--set=image.tag=first-release"], flags].concat())
    }

    /// Writes a file of chart values, and returns Helm's flag for it.
    pub(crate) fn values(&self, yaml: &str) -> Result<String> {
        Ok(format!("--values={}", self.file(yaml)?))
    }

    fn deploy(&self, verb: &str, chart: &Path, flags: &[&str]) -> Result<()> {
        self.say(format!("helm {verb} {}", flags.join(" ")).trim_end());
        let mut helm = self.helm_command();
        helm.args([verb, "cairn"]).arg(chart).args([
            "--namespace=cairn",
            "--create-namespace",
            "--wait",
            "--timeout=5m",
        ]);
        if self.nodes().len() == 1 {
            helm.arg("--values").arg(chart.join("one-node.yaml"));
        }
        helm.args(flags).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = helm.spawn().context("cannot start helm")?;
        let deployed = self.watch(&mut child, verb == "install");
        let _ = child.kill();
        let output = child.wait_with_output()?;
        // `client.sh` looks the metadata members up again.
        let _ = std::fs::remove_file(self.dir.join("members"));
        deployed.with_context(|| format!("helm {verb}"))?;
        ensure!(output.status.success(), "helm {verb} failed: {}", String::from_utf8_lossy(&output.stderr).trim());
        self.say(&format!("helm {verb} is done"));
        Ok(())
    }

    /// Waits for Helm, which has its own timeout. A first install is given up as soon as a container cannot run.
    fn watch(&self, helm: &mut Child, first_install: bool) -> Result<()> {
        let mut checked = Instant::now();
        while helm.try_wait()?.is_none() {
            interrupt::check()?;
            if first_install && checked.elapsed() > POD_CHECK_INTERVAL {
                checked = Instant::now();
                self.items("pods -n cairn").unwrap_or_default().iter().try_for_each(can_run)?;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    /// Adds the snapshot CRDs and their controller. A chart that is installed afterwards includes snapshots.
    pub(crate) fn enable_snapshots(&self) -> Result<()> {
        self.load_stock(SNAPSHOTTERS)?;
        self.kubectl_args(&["apply", "--kustomize", &self.setup.programs.snapshot_crds()?.to_string_lossy()])?;
        self.kubectl("wait --for=condition=Established crd --all")?;
        let name = "snapshot-controller";
        let metadata = json!({"name": name, "namespace": "kube-system"});
        let container =
            json!({"name": name, "image": stock_image(name)?, "args": ["--feature-gates=CSIVolumeGroupSnapshot=true"]});
        let pod = json!({"serviceAccountName": name, "containers": [container]});
        let template = json!({"metadata": {"labels": {"app": name}}, "spec": pod});
        let items = json!([
            {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata},
            {
                "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding", "metadata": {"name": name},
                "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
                "subjects": [{"kind": "ServiceAccount", "name": name, "namespace": "kube-system"}],
            },
            {
                "apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata,
                "spec": {"selector": {"matchLabels": {"app": name}}, "template": template},
            },
        ]);
        self.apply(&json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string())
    }
}

pub(super) fn has_sys_resource() -> Result<bool> {
    Ok(capabilities(None)?.effective.contains(CapabilitySet::SYS_RESOURCE))
}

/// Fails if one of the pod's containers has no image or keeps crashing.
fn can_run(pod: &Value) -> Result<()> {
    let lists = ["initContainerStatuses", "containerStatuses"].map(|list| pod["status"][list].as_array());
    for container in lists.into_iter().flatten().flatten() {
        let failed = container["state"]["waiting"]["reason"] == "ImagePullBackOff"
            || container["restartCount"].as_u64() > Some(MAX_RESTARTS);
        let (pod, name) = (&pod["metadata"]["name"], &container["name"]);
        ensure!(
            !failed,
            "container {name} of {pod} cannot run: {} after {}",
            container["state"],
            container["lastState"]
        );
    }
    Ok(())
}
