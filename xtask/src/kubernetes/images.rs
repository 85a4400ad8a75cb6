//! Container images. None can be pulled, so each is made from local programs and imported under the name that pods use.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use cairn_tests::image::{self, IMAGE};
use cairn_tests::{capture, find_program, root};

use super::Kube;
use super::host::CONTROL_PLANE;
use super::programs::{SIDECARS, stock_image};
use crate::machine;

/// A shell and the usual tools. It is also the pods' sandbox image.
pub(crate) const BUSYBOX: &str = "cairn.local/busybox:test";

/// The files of a containerd that change in place, and so cannot be shared through hard links.
const DATABASES: [&str; 2] =
    ["io.containerd.metadata.v1.bolt/meta.db", "io.containerd.snapshotter.v1.overlayfs/metadata.db"];

/// Files in an image store that say what its default images were made from.
const BASE_SOURCES: &str = "base-sources";
const CAIRN_SOURCES: &str = "cairn-sources";
/// The code that makes images.
const RECIPE: &str = "tests/src/image.rs";

impl Kube {
    /// Begins with the default images of the last cluster, because importing them takes longer than starting Kubernetes.
    pub(super) fn restore_images(&self) -> Result<()> {
        let (cached, store) = (cache()?, self.store());
        std::fs::create_dir_all(self.host(CONTROL_PLANE).dir)?;
        let current = std::fs::read_to_string(cached.join(BASE_SOURCES))
            .is_ok_and(|found| self.base_sources().is_ok_and(|now| now == found));
        if current { copy_store(&cached, &store) } else { Ok(()) }
    }

    /// Loads those of the default images that [`Self::restore_images`] did not bring, and updates the cache.
    pub(super) fn load_default_images(&self) -> Result<()> {
        let store = self.store();
        if !store.join(BASE_SOURCES).exists() {
            self.load_programs(BUSYBOX, &[], &["sleep", "infinity"])?;
            self.load_stock(SIDECARS)?;
            std::fs::write(store.join(BASE_SOURCES), self.base_sources()?)?;
        }
        let sources = format!("{IMAGE}\n{}", fingerprint(&[self.setup.binary.clone(), root().join(RECIPE)])?);
        if std::fs::read_to_string(store.join(CAIRN_SOURCES)).is_ok_and(|found| found == sources) {
            return Ok(());
        }
        // With --sync, so that no file is being deleted while the store is copied.
        self.in_every_store(&["images", "remove", "--sync", IMAGE])?;
        self.load_cairn(IMAGE, &self.setup.binary)?;
        let _ = std::fs::remove_file(store.join(CAIRN_SOURCES));
        std::fs::write(store.join(CAIRN_SOURCES), sources)?;
        let (cached, new) = (cache()?, cache()?.with_extension("new"));
        for old in [&cached, &new] {
            let _ = std::fs::remove_dir_all(old);
        }
        copy_store(&store, &new)?;
        Ok(std::fs::rename(new, cached)?)
    }

    fn base_sources(&self) -> Result<String> {
        let tools = ["busybox", "containerd"].into_iter().filter_map(find_program);
        fingerprint(&tools.chain(self.setup.programs.built(SIDECARS)?).chain([root().join(RECIPE)]).collect::<Vec<_>>())
    }

    /// The directory of the control plane's containerd.
    fn store(&self) -> PathBuf {
        self.host(CONTROL_PLANE).dir.join("images")
    }

    /// Gives the image of the binary under test another tag, on all running and future nodes.
    pub(crate) fn load_image(&self, tag: &str) -> Result<()> {
        self.tag(IMAGE, &[&cairn_image(tag)])
    }

    pub(super) fn load_cairn(&self, name: &str, binary: &Path) -> Result<()> {
        let folder = tempfile::tempdir_in(&self.dir)?;
        // Symbols are almost half of a dev build.
        let stripped = folder.path().join("cairn");
        capture(Command::new("strip").arg("-o").arg(&stripped).arg(binary))?;
        self.import(&image::build_as(name, &stripped, &folder.path().join("image"))?)
    }

    /// Programs of the Kubernetes CSI project, under the names of their images.
    pub(super) fn load_stock<const N: usize>(&self, names: [&str; N]) -> Result<()> {
        for (name, program) in names.iter().zip(self.setup.programs.built(names)?) {
            self.load_programs(&stock_image(name)?, &[&program], &[&format!("/{name}")])?;
        }
        Ok(())
    }

    pub(super) fn load_programs(&self, name: &str, programs: &[&Path], entrypoint: &[&str]) -> Result<()> {
        let folder = tempfile::tempdir_in(&self.dir)?;
        self.import(&image::wrap(name, programs, entrypoint, folder.path())?)
    }

    pub(super) fn load_busybox_with(&self, name: &str, programs: &[&str]) -> Result<()> {
        let folder = tempfile::tempdir_in(&self.dir)?;
        self.import(&image::busybox_with(name, programs, folder.path())?)
    }

    pub(super) fn tag(&self, image: &str, names: &[&str]) -> Result<()> {
        self.in_every_store(&[&["images", "tag", "--force", image], names].concat())
    }

    fn import(&self, archive: &Path) -> Result<()> {
        self.in_every_store(&["images", "import", &archive.to_string_lossy()])
    }

    /// Runs `ctr` on the running nodes and on the control plane, whose images new nodes get.
    fn in_every_store(&self, args: &[&str]) -> Result<()> {
        let hosts = self.nodes().into_iter().chain([CONTROL_PLANE.to_owned()]).map(|name| self.host(&name));
        for host in hosts.filter(|host| host.pid().is_some()) {
            capture(host.enter("ctr")?.args(["--namespace=k8s.io", "--connect-timeout=60s"]).args(args))?;
        }
        Ok(())
    }

    /// Makes the directory of a new node's containerd.
    pub(super) fn copy_images(&self, to: &Path) -> Result<()> {
        copy_store(&self.store(), to)
    }
}

fn cache() -> Result<PathBuf> {
    Ok(machine::cache()?.join("cairn/kubernetes-images"))
}

/// Copies the directory of an idle containerd, with hard links where the filesystem allows them.
fn copy_store(from: &Path, to: &Path) -> Result<()> {
    if capture(Command::new("cp").args(["--archive", "--link"]).arg(from).arg(to)).is_err() {
        let _ = std::fs::remove_dir_all(to);
        capture(Command::new("cp").arg("--archive").arg(from).arg(to))?;
    }
    for file in DATABASES {
        std::fs::remove_file(to.join(file))?;
        std::fs::copy(from.join(file), to.join(file))?;
    }
    Ok(())
}

/// Changes when one of the files does.
fn fingerprint(files: &[PathBuf]) -> Result<String> {
    let line = |file: &PathBuf| {
        let about = std::fs::metadata(file).with_context(|| format!("cannot find {}", file.display()))?;
        Ok(format!("{} {} {:?}\n", file.display(), about.len(), about.modified()?))
    };
    files.iter().map(line).collect()
}

/// The chart's image with this tag.
pub(super) fn cairn_image(tag: &str) -> String {
    format!("{}:{tag}", IMAGE.rsplit_once(':').expect("it has a tag").0)
}
