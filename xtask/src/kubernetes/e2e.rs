//! Kubernetes' external storage suite, run on the chart's classes. `tests/kubernetes/e2e/driver.yaml` selects its specs.

use std::os::unix::fs::symlink;
use std::process::Command;

use anyhow::{Context, Result};
use cairn_tests::root;
use clap::Args;

use super::Kube;
use super::images::BUSYBOX;
use super::programs::{SOURCES, SUITE};
use super::release::has_sys_resource;

/// The test runner, the specs, and the program of their test image.
pub(super) const PROGRAMS: [&str; 3] = ["ginkgo", SUITE, "agnhost"];

/// The images as the suite's version in `go.mod` names them. Of all but the first, it uses only a shell and the usual tools.
const AGNHOST: &str = "registry.k8s.io/e2e-test-images/agnhost:2.63.0";
const GNU_IMAGE: &str = "registry.k8s.io/e2e-test-images/glibc-dns-testing:2.0.0";
const SHELL_IMAGES: [&str; 3] = [
    "registry.k8s.io/e2e-test-images/busybox:1.37.0-1",
    "registry.k8s.io/e2e-test-images/nginx:1.15-4",
    "registry.k8s.io/pause:3.10.2",
];

/// Specs that are left out, as regular expressions, and why.
const LEFT_OUT: &[(&str, &str)] = &[
    (r"\[Disruptive\]", "they stop the kubelet over SSH"),
    (r"\[Feature:(SELinux|Windows)", "they need other nodes"),
    ("any volume data source", "it needs the images of a volume populator"),
    (
        r"\((default fs|filesystem volmode|ext4|xfs)\).*single volume from pods on different node",
        "only raw devices are ReadWriteMany",
    ),
];

#[derive(Args, Clone, Default)]
#[group(id = "suite")]
pub(super) struct Options {
    /// With --e2e: run only the specs that match this regular expression.
    #[arg(long, value_name = "REGEX", requires = "e2e")]
    focus: Option<String>,
    /// With --e2e: how many specs run at once. The default is 4.
    #[arg(long, value_name = "N", requires = "e2e")]
    parallel: Option<std::num::NonZeroU8>,
}

pub(super) fn run(k: &Kube) -> Result<()> {
    let [ginkgo, suite, agnhost] = k.setup.programs.built(PROGRAMS)?;
    k.load_programs(AGNHOST, &[&agnhost], &["/agnhost"])?;
    // The specs need GNU's `dd oflag=nocache`, and busybox's shell would run its built-in `dd`.
    k.load_busybox_with(GNU_IMAGE, &["sh", "dd"])?;
    k.tag(BUSYBOX, &SHELL_IMAGES)?;
    k.enable_snapshots()?;
    // The suite grows the default filesystem while it is mounted, which ext4 allows only with CAP_SYS_RESOURCE.
    k.install(if has_sys_resource()? { &[] } else { &["--set=storageClass.fsType=xfs"] })?;
    k.wait_ready_for_claims()?;

    let link = k.dir.join("bin/ginkgo");
    let _ = std::fs::remove_file(&link);
    symlink(ginkgo, link)?;
    let (options, reports) = (&k.setup.suite, root().join("target/kubernetes"));
    let mut command = Command::new(k.dir.join("ginkgo"));
    command.arg(format!("--procs={}", options.parallel.map_or(4, u8::from)));
    command.args(["--timeout=3h", "--fail-on-empty", "--silence-skips", "--no-color", "--json-report=e2e.json"]);
    command.arg("--output-dir").arg(&reports);
    // The program also contains specs that have nothing to do with storage. Ginkgo would join a second --focus with "or".
    command.arg(format!("--focus=External Storage.*(?:{})", options.focus.as_deref().unwrap_or_default()));
    for (specs, why) in LEFT_OUT {
        println!("left out, because {why}: {specs}");
        command.arg(format!("--skip={specs}"));
    }
    command.arg(suite).args(["--", "-provider=skeleton", "-disable-log-dump", "-dump-logs-on-failure=false"]);
    command.arg("-kubectl-path").arg(k.dir.join("bin/kubectl"));
    command.arg("-storage.testdriver").arg(root().join(SOURCES).join("e2e/driver.yaml"));
    cairn_tests::run(&mut command).with_context(|| format!("the suite failed; see {}/e2e.json", reports.display()))
}
