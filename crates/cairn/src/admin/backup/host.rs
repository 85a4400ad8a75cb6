//! Gives a target's secrets to the backup worker of this host, and has the supervisor start that worker.

use std::fs::{self, DirBuilder};
use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use cairn_backup::{Credentials, Secrets};
use cairn_host::roles::VOLUME_KEYS;
use cairn_host::supervisor::State;
use cairn_host::{Cluster, Layout};
use rustix::process::Signal;

use super::failed;
use crate::admin::Target;
use crate::failure::{Failure, Outcome};

/// The secrets that a command was given. Those that are absent stay as they are.
#[derive(Default)]
pub(super) struct Given {
    pub(super) key_file: Option<PathBuf>,
    pub(super) credentials: Option<Credentials>,
    pub(super) volume_key_file: Option<PathBuf>,
}

/// A host that can run a worker.
pub(super) struct Host(Layout);

fn create_private(directory: &Path) -> std::io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)
}

/// Atomically, with mode 0600.
fn write_private(path: &Path, content: &[u8]) -> std::io::Result<()> {
    let parent = path.parent().expect("it is in the cluster's directory");
    create_private(parent)?;
    let mut file = tempfile::NamedTempFile::new_in(parent)?;
    file.write_all(content)?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    fs::File::open(parent)?.sync_all()
}

fn copy_keys(from: &Path, to: &Path) -> Outcome {
    cairn_keys::KeyStore::load(from)?;
    let content = fs::read(from).map_err(Failure::while_(format!("cannot read {}", from.display())))?;
    write_private(to, &content).map_err(Failure::while_(format!("cannot write {}", to.display())))
}

impl Host {
    /// `None` if the command does not run on a host of the cluster, or the host is not trusted with all data.
    pub(super) fn of(target: &Target) -> Option<Self> {
        let layout = Layout::at(&target.dir).ok().filter(|_| target.is_local())?;
        Cluster::load(&layout).ok()?.filter(|cluster| cluster.trust.is_admin()).map(|_| Self(layout))
    }

    pub(super) fn has_secrets(&self, name: &str) -> bool {
        self.0.backup().join(name).join(Secrets::KEYS).exists()
    }

    /// The metadata service has accepted `name`, so it is that of a directory.
    pub(super) fn store(&self, name: &str, given: &Given) -> Outcome {
        let directory = self.0.backup().join(name);
        if let Some(credentials) = &given.credentials {
            let (place, cannot) =
                (directory.join(Secrets::CREDENTIALS), || Failure::while_("cannot store the credentials"));
            // The worker takes the target as soon as its directory exists, and reads these files at each use.
            let old: Vec<PathBuf> =
                fs::read_dir(&place).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
            credentials
                .entries()
                .try_for_each(|(name, value)| write_private(&place.join(name), value.as_bytes()))
                .map_err(cannot())?;
            let is_stale = |path: &&PathBuf| credentials.entries().all(|(name, _)| !path.ends_with(name));
            old.iter().filter(is_stale).try_for_each(fs::remove_file).map_err(cannot())?;
        }
        given.volume_key_file.as_ref().map_or(Ok(()), |file| copy_keys(file, &self.0.backup().join(VOLUME_KEYS)))?;
        given.key_file.as_ref().map_or(Ok(()), |file| copy_keys(file, &directory.join(Secrets::KEYS)))?;
        self.start_worker()
    }

    pub(super) fn start_worker(&self) -> Outcome {
        create_private(&self.0.backup())
            .map_err(Failure::while_(format!("cannot create {}", self.0.backup().display())))?;
        let stopped =
            || failed("this host's daemons are stopped, so its backup worker does not run; `cairn up` starts them");
        State::running_supervisor(&self.0)?.ok_or_else(stopped)?.signal(Signal::HUP);
        Ok(())
    }

    pub(super) fn forget(&self, name: &str) -> Outcome {
        match fs::remove_dir_all(self.0.backup().join(name)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(failed(format!("cannot delete the target's secrets: {error}")))
            }
            _ => Ok(()),
        }
    }
}
