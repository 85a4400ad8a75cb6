//! Where and for what the checks run: the directory, a cluster that is in it already, the user, and whether this is a pod.

use std::path::{Component, Path, PathBuf};

use cairn_host::supervisor::State;
use cairn_host::{Cluster, Layout};

use crate::failure::Failure;

/// What changes the verdicts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Profile {
    pub(super) is_root: bool,
    pub(super) in_pod: bool,
    /// The host is to run pods with Cairn's orchestrator.
    pub(super) orchestrator: bool,
}

#[cfg(test)]
impl Profile {
    pub(super) const NODE: Self = Self { is_root: true, in_pod: false, orchestrator: true };
    pub(super) const STORAGE: Self = Self { orchestrator: false, ..Self::NODE };
    pub(super) const USER: Self = Self { is_root: false, ..Self::NODE };
    pub(super) const POD: Self = Self { in_pod: true, ..Self::STORAGE };
}

pub(super) struct Setup {
    pub(super) profile: Profile,
    /// Canonical as far as it exists.
    pub(super) dir: PathBuf,
    /// `dir`, or its nearest ancestor that exists.
    pub(super) existing: PathBuf,
    /// The error is the cause and the remedy.
    pub(super) cluster: Result<Option<Cluster>, String>,
    /// `None` if it cannot be read, so that it is not known which daemons run.
    pub(super) state: Option<State>,
}

impl Setup {
    pub(super) fn discover(dir: &Path, storage_only: bool) -> Result<Self, Failure> {
        let in_pod = std::env::var_os("KUBERNETES_SERVICE_HOST").is_some();
        let is_default = dir == Path::new(crate::DEFAULT_DIR);
        let daemon_dir = (in_pod && is_default).then(|| dir_flag(&std::fs::read("/proc/1/cmdline").ok()?)).flatten();
        let dir = std::path::absolute(daemon_dir.as_deref().unwrap_or(dir));
        let (dir, existing) = resolve(&dir.map_err(Failure::while_("cannot resolve --dir"))?);
        // The check of the directory reports a path that is too long, or that is no directory.
        let layout = Layout::inspect(&dir).ok().filter(|_| dir.is_dir());
        let cluster = layout.as_ref().map_or(Ok(None), Cluster::load).map_err(|error| error.to_string());
        let state = layout.as_ref().map_or(Ok(None), State::load).ok().map(Option::unwrap_or_default);
        let orchestrator = match &cluster {
            Ok(Some(cluster)) => cluster.orchestrator.is_some(),
            _ => !storage_only && !in_pod,
        };
        let profile = Profile { is_root: rustix::process::geteuid().is_root(), in_pod, orchestrator };
        Ok(Self { profile, dir, existing, cluster, state })
    }

    pub(super) fn cluster(&self) -> Option<&Cluster> {
        self.cluster.as_ref().ok()?.as_ref()
    }
}

/// The `--dir` of a container's daemon. That directory is on the node's disk, and the default one is not.
fn dir_flag(command_line: &[u8]) -> Option<PathBuf> {
    let mut words = std::str::from_utf8(command_line).ok()?.split('\0');
    words.next().filter(|program| Path::new(program).ends_with("cairn"))?;
    words.find_map(|word| word.strip_prefix("--dir=")).map(PathBuf::from)
}

/// The path that an absolute `dir` will have once it is created, and the part of it that exists.
fn resolve(dir: &Path) -> (PathBuf, PathBuf) {
    let found =
        dir.ancestors().find_map(|ancestor| Some((ancestor.canonicalize().ok()?, dir.strip_prefix(ancestor).ok()?)));
    let Some((existing, rest)) = found else { return (dir.to_owned(), PathBuf::from("/")) };
    let mut resolved = existing.clone();
    for component in rest.components() {
        match component {
            Component::ParentDir => drop(resolved.pop()),
            other => resolved.push(other),
        }
    }
    (resolved, existing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_directory_is_resolved_and_not_created() {
        let folder = tempfile::tempdir().unwrap();
        let base = folder.path().canonicalize().unwrap();
        std::os::unix::fs::symlink(&base, base.join("link")).unwrap();
        let setup = Setup::discover(&base.join("link/a/x/../b"), false).unwrap();
        assert_eq!((&setup.dir, &setup.existing, &setup.cluster), (&base.join("a/b"), &base, &Ok(None)));
        assert!(!base.join("a").exists());
    }

    #[test]
    fn a_pod_uses_the_directory_of_its_daemon() {
        assert_eq!(dir_flag(b"cairn\0attach\0--dir=/data/attach\0"), Some("/data/attach".into()));
        assert_eq!([dir_flag(b"/sbin/init\0--dir=/x\0"), dir_flag(b"/usr/bin/cairn\0doctor\0")], [None, None]);
    }
}
