//! Principals, roles, and the part of the security policy that the cluster map carries.
//!
//! There is no cryptography here. `cairn-identity` turns a certificate into a [`Caller`], and the cores decide from that.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::Epoch;

/// The longest name of a principal, in bytes. It is that of a Kubernetes node.
pub const MAX_NAME_LEN: usize = 253;

/// What a principal may do. `docs/operating/security.md` has the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Role {
    /// Everything except the traffic between metadata members.
    Admin,
    /// A metadata member.
    Meta,
    /// The OSDs of one host. They are trusted with all data.
    Osd,
    /// The attach daemon of one node.
    Node,
    /// The CSI driver.
    CsiController,
    /// The controllers that the Helm chart runs.
    Operator,
    /// The API server of Cairn's orchestrator.
    ApiServer,
    /// Takes, reads and deletes snapshots, and restores them into new volumes.
    Backup,
    /// Manages its own volumes and snapshots.
    Tenant,
    /// Reads status, lists and metrics.
    Viewer,
    /// Cairn's backup worker. It reads all data, and writes the volumes that are being restored.
    BackupWorker,
}

impl Role {
    /// Every role.
    pub const ALL: [Self; 11] = [
        Self::Admin,
        Self::Meta,
        Self::Osd,
        Self::Node,
        Self::CsiController,
        Self::Operator,
        Self::ApiServer,
        Self::Backup,
        Self::Tenant,
        Self::Viewer,
        Self::BackupWorker,
    ];

    /// The name in certificates and in the CLI.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Admin => "admin",
            Self::Meta => "meta",
            Self::Osd => "osd",
            Self::Node => "node",
            Self::CsiController => "csi-controller",
            Self::Operator => "operator",
            Self::ApiServer => "apiserver",
            Self::Backup => "backup",
            Self::Tenant => "tenant",
            Self::Viewer => "viewer",
            Self::BackupWorker => "backup-worker",
        }
    }

    /// Whether daemons have this role. A daemon's principal is named after its host.
    #[must_use]
    pub const fn is_daemon(self) -> bool {
        !matches!(self, Self::Admin | Self::Backup | Self::Tenant | Self::Viewer)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Role {
    type Err = PrincipalError;
    fn from_str(text: &str) -> Result<Self, PrincipalError> {
        let unknown = || PrincipalError::Role(text.escape_debug().to_string());
        Self::ALL.into_iter().find(|role| role.as_str() == text).ok_or_else(unknown)
    }
}

/// Text that does not name a principal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PrincipalError {
    /// There is no colon.
    #[error("`{0}` is not a principal; write ROLE:NAME, for example tenant:team-a")]
    Form(String),
    /// The role is unknown.
    #[error("`{0}` is not a role; use one of {roles}", roles = Role::ALL.map(Role::as_str).join(", "))]
    Role(String),
    /// The name is empty, too long or not printable.
    #[error("`{0}` cannot be the name of a principal; use 1 to {MAX_NAME_LEN} bytes of printable text")]
    Name(String),
}

/// A role and a name, written `ROLE:NAME`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Principal {
    role: Role,
    name: String,
}

impl Principal {
    /// # Errors
    /// When the name is empty, too long, or has control characters.
    pub fn new(role: Role, name: &str) -> Result<Self, PrincipalError> {
        if name.is_empty() || name.len() > MAX_NAME_LEN || name.chars().any(char::is_control) {
            return Err(PrincipalError::Name(name.escape_debug().take(MAX_NAME_LEN).collect()));
        }
        Ok(Self { role, name: name.to_owned() })
    }

    /// Its role.
    #[must_use]
    pub fn role(&self) -> Role {
        self.role
    }

    /// Its name: a host's for a daemon, and otherwise one that the administrator chose.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.role, self.name)
    }
}

impl FromStr for Principal {
    type Err = PrincipalError;
    fn from_str(text: &str) -> Result<Self, PrincipalError> {
        let (role, name) = text.split_once(':').ok_or_else(|| PrincipalError::Form(text.escape_debug().to_string()))?;
        Self::new(role.parse()?, name)
    }
}

impl From<Principal> for String {
    fn from(principal: Principal) -> Self {
        principal.to_string()
    }
}

impl TryFrom<String> for Principal {
    type Error = PrincipalError;
    fn try_from(text: String) -> Result<Self, PrincipalError> {
        text.parse()
    }
}

/// What a verified certificate says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// Its subject.
    pub principal: Principal,
    /// The map epoch at which it was issued. Revocation compares epochs, and so needs no clock.
    pub issued: Epoch,
    /// The id of the root that signed it.
    pub root: String,
}

/// Whether connections need TLS. It only moves forward.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SecurityMode {
    /// Plaintext, and every caller may do everything.
    #[default]
    Off,
    /// Enrolled processes use TLS and have their roles. Plaintext is still accepted, with full access.
    Permissive,
    /// Every TCP connection needs TLS and a certificate.
    Enforced,
}

impl fmt::Display for SecurityMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Off => "off",
            Self::Permissive => "permissive",
            Self::Enforced => "enforced",
        })
    }
}

/// The revocation of one principal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    /// Certificates that were issued before this epoch are invalid for good.
    pub epoch: Epoch,
    /// Whether the principal may get a new certificate. Until then, all of its certificates are invalid.
    pub reinstated: bool,
}

/// What OSDs and clients need to know about security.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Security {
    /// The cluster's mode.
    pub mode: SecurityMode,
    /// Principals that are revoked, or once were.
    pub revoked: BTreeMap<Principal, Revocation>,
    /// The ids of roots that a CA rotation has replaced.
    pub retired_roots: BTreeSet<String>,
    /// In permissive mode, the hosts whose OSDs accept TLS.
    pub tls_hosts: BTreeSet<String>,
}

impl Security {
    /// Whether the cluster has never used TLS.
    #[must_use]
    pub fn is_off(&self) -> bool {
        self.mode == SecurityMode::Off
    }

    /// Whether an administrator has revoked this certificate.
    #[must_use]
    pub fn is_revoked(&self, caller: &Caller) -> bool {
        self.revoked.get(&caller.principal).is_some_and(|revoked| !revoked.reinstated || caller.issued < revoked.epoch)
    }

    /// Whether a connection with this certificate may stay open.
    #[must_use]
    pub fn admits(&self, caller: &Caller) -> bool {
        !self.is_revoked(caller) && !self.retired_roots.contains(&caller.root)
    }

    /// Whether a process that has a certificate dials the OSDs of `host` with TLS.
    #[must_use]
    pub fn dials_tls(&self, host: &str) -> bool {
        self.mode == SecurityMode::Enforced || self.tls_hosts.contains(host)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_principal_is_read_as_it_is_written() {
        for role in Role::ALL {
            let principal = Principal::new(role, "a:b").unwrap();
            assert_eq!(principal.to_string().parse(), Ok(principal));
        }
        for wrong in ["", "admin", "root:x", "admin:", "admin:a\nb", &format!("node:{}", "n".repeat(254))] {
            assert!(wrong.parse::<Principal>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn reinstating_a_principal_does_not_revive_its_old_certificates() {
        let principal: Principal = "node:a".parse().unwrap();
        let caller = |issued| Caller { principal: principal.clone(), issued: Epoch(issued), root: "r".into() };
        let revoked = |reinstated| Security {
            revoked: [(principal.clone(), Revocation { epoch: Epoch(5), reinstated })].into(),
            ..Security::default()
        };
        assert_eq!([4, 5].map(|issued| revoked(false).admits(&caller(issued))), [false, false]);
        assert_eq!([4, 5].map(|issued| revoked(true).admits(&caller(issued))), [false, true]);
    }
}
