//! The paths of a cluster's files on one host. All are below one directory, so deleting it removes the cluster.

use std::path::{Path, PathBuf};

use cairn_types::security::Role;

/// The directory of one cluster on one host.
#[derive(Clone, Debug)]
pub struct Layout {
    root: PathBuf,
}

/// The longest socket path relative to the root. A unix socket's full path has at most 107 bytes.
const MAX_SOCKET_SUFFIX: usize = "/run/containerd-debug.sock.ttrpc".len();

/// Why a directory cannot hold a cluster.
#[derive(Debug, thiserror::Error)]
pub enum LayoutError {
    /// A unix socket below it would have too long a name.
    #[error("the directory {0} is too deep: unix sockets below it would exceed 107 bytes; choose a shorter --dir")]
    TooDeep(PathBuf),
    /// It cannot be created or accessed.
    #[error("cannot use the directory {0}: {1}; choose another --dir or fix its permissions")]
    Unusable(PathBuf, std::io::Error),
}

impl Layout {
    /// Opens a cluster directory, and creates it with mode 0700 if it does not exist.
    ///
    /// # Errors
    /// When it cannot be made, or is too deep for the sockets in it.
    pub fn at(root: &Path) -> Result<Self, LayoutError> {
        let unusable = |error| LayoutError::Unusable(root.to_path_buf(), error);
        std::fs::create_dir_all(root).map_err(unusable)?;
        let root = std::fs::canonicalize(root).map_err(unusable)?;
        let layout = Self::inspect(&root)?;
        for folder in [layout.run(), layout.log(), layout.pki(), layout.plugin_registry()] {
            std::fs::create_dir_all(&folder).map_err(|error| LayoutError::Unusable(folder.clone(), error))?;
        }
        private(&layout.pki()).map_err(|error| LayoutError::Unusable(layout.pki(), error))?;
        private(&layout.run()).map_err(|error| LayoutError::Unusable(layout.run(), error))?;
        Ok(layout)
    }

    /// The layout of a directory, by its canonical path, that may not exist. Nothing is created or changed.
    ///
    /// # Errors
    /// When it is too deep for the sockets in it.
    pub fn inspect(root: &Path) -> Result<Self, LayoutError> {
        if root.as_os_str().len() + MAX_SOCKET_SUFFIX > 107 {
            return Err(LayoutError::TooDeep(root.to_owned()));
        }
        Ok(Self::of(root))
    }

    /// Another cluster's directory, to read from. Nothing is created.
    pub(crate) fn of(root: &Path) -> Self {
        Self { root: root.to_owned() }
    }

    /// The directory itself.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Sockets and the state file; mode 0700.
    #[must_use]
    pub fn run(&self) -> PathBuf {
        self.root.join("run")
    }

    /// One log file for each process.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.root.join("log")
    }

    /// A role's log.
    #[must_use]
    pub fn log_file(&self, role: &str) -> PathBuf {
        self.log().join(format!("{role}.log"))
    }

    /// Where a role writes the error with which it exits.
    pub(crate) fn error_file(&self, role: &str) -> PathBuf {
        self.run().join(format!("{role}.error"))
    }

    /// Keys and certificates; mode 0700.
    #[must_use]
    pub fn pki(&self) -> PathBuf {
        self.root.join("pki")
    }

    /// The credential directory of a storage role on this host. The storage CA is in that of [`Role::Meta`].
    #[must_use]
    pub fn credentials(&self, role: Role) -> PathBuf {
        self.pki().join("storage").join(role.as_str())
    }

    /// A socket in the run directory.
    #[must_use]
    pub fn socket(&self, name: &str) -> PathBuf {
        self.run().join(format!("{name}.sock"))
    }

    /// The host's configuration: ports, members and disks.
    #[must_use]
    pub fn cluster_file(&self) -> PathBuf {
        self.root.join("cluster.json")
    }

    /// The first host's list of tokens and joined hosts; mode 0600.
    #[must_use]
    pub fn invitations(&self) -> PathBuf {
        self.pki().join("invitations.json")
    }

    /// The supervisor's list of running processes.
    #[must_use]
    pub fn state_file(&self) -> PathBuf {
        self.run().join("state.json")
    }

    /// Credentials for kubectl; mode 0600.
    #[must_use]
    pub fn kubeconfig(&self) -> PathBuf {
        self.root.join("kubeconfig")
    }

    /// Data of one metadata member.
    #[must_use]
    pub fn meta(&self, id: u64) -> PathBuf {
        self.root.join(format!("meta-{id}"))
    }

    /// The file that is one OSD's disk.
    #[must_use]
    pub fn osd_device(&self, number: u32) -> PathBuf {
        self.root.join(format!("osd-{number}.img"))
    }

    /// The secrets of backup targets. The host runs a backup worker if it exists.
    #[must_use]
    pub fn backup(&self) -> PathBuf {
        self.root().join("backup")
    }

    /// State of the attach daemon.
    #[must_use]
    pub fn attach(&self) -> PathBuf {
        self.root.join("attach")
    }

    /// Pod volumes and the agent's own state.
    #[must_use]
    pub fn agent(&self) -> PathBuf {
        self.root.join("agent")
    }

    /// Where CSI plugins register with the agent.
    #[must_use]
    pub fn plugin_registry(&self) -> PathBuf {
        self.root.join("agent").join("plugins_registry")
    }

    /// Root, state and configuration of the cluster's own containerd.
    #[must_use]
    pub fn containerd(&self) -> PathBuf {
        self.root.join("containerd")
    }
}

fn private(folder: &Path) -> std::io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    std::fs::set_permissions(folder, std::fs::Permissions::from_mode(0o700))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_too_deep_for_sockets_is_refused_in_words() {
        let base = tempfile::tempdir().unwrap();
        let deep = base.path().join("x".repeat(90));
        let error = Layout::at(&deep).unwrap_err().to_string();
        assert!(error.contains("choose a shorter --dir"), "{error}");
    }

    #[test]
    fn keys_and_sockets_lie_in_private_folders() {
        use std::os::unix::fs::PermissionsExt;
        let base = tempfile::tempdir().unwrap();
        let layout = Layout::at(&base.path().join("c")).unwrap();
        for folder in [layout.pki(), layout.run()] {
            assert_eq!(std::fs::metadata(folder).unwrap().permissions().mode() & 0o777, 0o700);
        }
    }
}
