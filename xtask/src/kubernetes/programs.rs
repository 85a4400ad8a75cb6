//! The programs of Kubernetes and of its CSI project: taken from a folder, installed from conda-forge, or built from the Go
//! module in `tests/kubernetes`. What is installed or built stays in the user's cache.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cairn_tests::{capture, find_program, root, run, sha256};

use crate::machine;

/// The version of Kubernetes.
pub(super) const VERSION: &str = "1.34.3";

/// What a cluster needs besides the Debian packages and the sidecars.
pub(super) const PACKAGED: [&str; 10] = [
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kubelet",
    "kube-proxy",
    "kubeadm",
    "kubectl",
    "helm",
    "etcd",
    "coredns",
];
const OTHER_PACKAGES: [&str; 3] = ["kubernetes-helm=4.2", "etcd=3.4.16", "coredns=1.8.4"];

/// Where `go.mod` and the scripts are.
pub(super) const SOURCES: &str = "tests/kubernetes";
const GO_FILES: [&str; 3] = ["go.mod", "stand-in/main.go", "e2e/e2e_test.go"];
const CRD_MODULE: &str = "github.com/kubernetes-csi/external-snapshotter/client/v8";

/// The sidecars of the chart's defaults, on a cluster without the snapshot CRDs.
pub(crate) const SIDECARS: [&str; 3] = ["csi-provisioner", "csi-attacher", "csi-resizer"];
/// What snapshots add.
pub(crate) const SNAPSHOTTERS: [&str; 2] = ["csi-snapshotter", "snapshot-controller"];
/// For the stock sidecars that are not built here.
pub(crate) const STAND_IN: &str = "stand-in";
/// The upstream storage suite.
pub(super) const SUITE: &str = "e2e.test";

/// Finds programs. One in the user's folder wins over the cache.
#[derive(Clone)]
pub(crate) struct Programs {
    folder: Option<PathBuf>,
}

impl Programs {
    pub(crate) fn new(folder: Option<&Path>) -> Result<Self> {
        let find = |dir: &Path| std::fs::canonicalize(dir).with_context(|| format!("cannot find {}", dir.display()));
        Ok(Self { folder: folder.map(find).transpose()? })
    }

    /// The file of this name in the user's folder.
    pub(crate) fn given(&self, name: &str) -> Option<PathBuf> {
        self.folder.as_ref().map(|folder| folder.join(name)).filter(|file| file.exists())
    }

    /// One of [`PACKAGED`].
    pub(super) fn packaged(&self, name: &str) -> Result<PathBuf> {
        if let Some(given) = self.given(name) {
            return Ok(given);
        }
        let prefix = machine::cache()?.join(format!("cairn/kubernetes-{VERSION}"));
        let _lock = lock(&prefix)?;
        let complete = prefix.join("complete");
        if !complete.exists() {
            let micromamba = find_program("micromamba").with_context(|| {
                format!("{name} is missing: install micromamba, or give --bin DIR with {}", PACKAGED.join(", "))
            })?;
            println!("Installing Kubernetes {VERSION} into {}", prefix.display());
            let _ = std::fs::remove_dir_all(&prefix);
            let mut create = Command::new(micromamba);
            create.args(["create", "--yes", "--quiet", "--override-channels", "--channel=conda-forge", "--prefix"]);
            create.arg(&prefix).args(["server", "node", "client"].map(|part| format!("kubernetes-{part}={VERSION}")));
            run(create.args(OTHER_PACKAGES)).context("cannot install Kubernetes; give its programs with --bin DIR")?;
            File::create(complete)?;
        }
        Ok(prefix.join("bin").join(name))
    }

    /// Go programs by name, built where they are missing.
    pub(crate) fn built<const N: usize>(&self, names: [&str; N]) -> Result<[PathBuf; N]> {
        let cache = go_cache()?;
        let _lock = lock(&cache)?;
        let paths = names.map(|name| self.given(name).unwrap_or_else(|| cache.join(name)));
        let missing: Vec<&str> = (0..N).filter(|i| !paths[*i].exists()).map(|i| names[i]).collect();
        if !missing.is_empty() {
            build(&missing, &cache).with_context(|| {
                format!("cannot build {}; install Go 1.26, or give them with --bin DIR", missing.join(", "))
            })?;
        }
        Ok(paths)
    }

    /// The folder with the snapshot CRDs and their `kustomization.yaml`.
    pub(crate) fn snapshot_crds(&self) -> Result<PathBuf> {
        if let Some(given) = self.given("crd") {
            return Ok(given);
        }
        let module: serde_json::Value =
            serde_json::from_str(&capture(go()?.args(["mod", "download", "-json", CRD_MODULE]))?)?;
        Ok(Path::new(module["Dir"].as_str().context("go did not download the snapshot CRDs")?).join("config/crd"))
    }
}

/// A folder for each state of the Go sources.
fn go_cache() -> Result<PathBuf> {
    let sources = GO_FILES.iter().map(|file| std::fs::read(root().join(SOURCES).join(file)));
    let digest = sha256(&sources.collect::<Result<Vec<_>, _>>()?.concat())?;
    Ok(machine::cache()?.join(format!("cairn/kubernetes-go-{}", &digest[..12])))
}

/// Another checkout may be filling the same folder.
fn lock(folder: &Path) -> Result<File> {
    std::fs::create_dir_all(folder.parent().expect("it is in the cache"))?;
    let lock = File::create(format!("{}.lock", folder.display()))?;
    lock.lock()?;
    Ok(lock)
}

fn build(names: &[&str], cache: &Path) -> Result<()> {
    println!("Building {} into {}. This takes minutes, once.", names.join(", "), cache.display());
    let output = cache.join("new");
    std::fs::create_dir_all(&output)?;
    // Without optimisation they compile much faster, and they mostly wait.
    let flags = ["-mod=readonly", "-buildvcs=false", "-gcflags=all=-N -l", "-ldflags=-s -w", "-o"];
    let programs = names.iter().filter(|name| **name != SUITE);
    let packages = programs.map(|name| package(&go_mod()?, name)).collect::<Result<Vec<_>>>()?;
    if !packages.is_empty() {
        run(go()?.arg("build").args(flags).arg(&output).args(packages))?;
    }
    if names.contains(&SUITE) {
        run(go()?.args(["test", "-c", "-vet=off"]).args(flags).arg(output.join(SUITE)).arg("./e2e"))?;
    }
    names.iter().try_for_each(|name| std::fs::rename(output.join(name), cache.join(name)))?;
    Ok(std::fs::remove_dir_all(output)?)
}

fn go() -> Result<Command> {
    let unpacked = || Some(PathBuf::from("/usr/local/go/bin/go")).filter(|go| go.is_file());
    let mut go = Command::new(find_program("go").or_else(unpacked).context("there is no `go` on the PATH")?);
    // Static, because their images have no C library.
    go.current_dir(root().join(SOURCES)).env("CGO_ENABLED", "0").env("GOWORK", "off");
    // The compiler and the linker then spend less time collecting garbage.
    go.env("GOGC", "400");
    Ok(go)
}

fn go_mod() -> Result<String> {
    std::fs::read_to_string(root().join(SOURCES).join("go.mod")).context("cannot read the Go module of the tests")
}

/// The package of a program in the `tool` block.
fn package(go_mod: &str, name: &str) -> Result<String> {
    let found = go_mod.lines().map(str::trim).find(|line| line.rsplit_once('/').is_some_and(|(_, last)| last == name));
    Ok(found.with_context(|| format!("go.mod has no tool {name}"))?.to_owned())
}

/// The name of a stock image, with the version that is built here.
pub(super) fn stock_image(name: &str) -> Result<String> {
    let go_mod = go_mod()?;
    let package = package(&go_mod, name)?;
    let required = go_mod.lines().filter_map(|line| line.trim().trim_end_matches(" // indirect").split_once(' '));
    let versions: Vec<&str> =
        required.filter(|(module, _)| package.starts_with(&format!("{module}/cmd/"))).map(|line| line.1).collect();
    ensure!(versions.len() == 1, "go.mod does not require the module of {package} exactly once");
    Ok(format!("registry.k8s.io/sig-storage/{name}:{}", versions[0]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sidecars_are_built_in_the_versions_of_the_chart() {
        let values = std::fs::read_to_string(root().join("deploy/helm/cairn/values.yaml")).unwrap();
        for name in SIDECARS.iter().chain(&SNAPSHOTTERS[..1]) {
            let image = stock_image(name).unwrap();
            let (registry, tagged) = image.rsplit_once('/').unwrap();
            assert!(values.contains(&format!("registry: {registry}\n")), "{image}");
            assert!(values.contains(&format!(": {tagged}\n")), "the chart does not use {image}");
        }
    }
}
