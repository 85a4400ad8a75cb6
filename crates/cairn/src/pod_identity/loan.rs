//! An admin credential for one command of `kubectl cairn` that runs outside a member's pod. It is kept only in memory.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;

use cairn_identity::{Credentials, Policy};
use cairn_types::security::Role;
use tempfile::TempDir;

use super::member::{pod_directory, sign_into};
use crate::failure::{Code, Failure, Outcome};

/// Set for a command whose standard input begins with a line that holds a loan.
pub(crate) const ON_STDIN_ENV: &str = "CAIRN_CREDENTIALS_ON_STDIN";

pub(crate) const FILES: [&str; 4] = ["key.pem", "cert.pem", "ca.pem", "policy.json"];
/// The command cannot renew its certificate, so this bounds how long it can open new connections.
const LIFETIME_S: u64 = 24 * 3600;
const MAX_LINE_BYTES: usize = 64 << 10;

/// The files of a credential directory.
pub(crate) struct Loan(pub(crate) BTreeMap<String, String>);

/// A private directory that is in memory, if the system has such a filesystem.
pub(crate) fn scratch_dir() -> Result<TempDir, Failure> {
    let mut builder = tempfile::Builder::new();
    builder.prefix("cairn-").permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
    let dir = builder.tempdir_in("/dev/shm").or_else(|_| builder.tempdir());
    dir.map_err(Failure::while_("cannot create a directory for a key in /dev/shm or TMPDIR"))
}

impl Loan {
    /// `None` while security is off.
    fn signed_by(member: &Credentials, name: &str) -> Result<Option<Self>, Failure> {
        let Some(own) = member.current()? else { return Ok(None) };
        Self::sign(member, (Role::Admin, name), &own.policy, LIFETIME_S).map(Some)
    }

    /// A credential with a new key.
    pub(super) fn sign(
        member: &Credentials,
        principal: (Role, &str),
        policy: &Policy,
        lifetime_s: u64,
    ) -> Result<Self, Failure> {
        let dir = scratch_dir()?;
        sign_into(member, &Credentials::unloaded(dir.path()), principal, policy, lifetime_s)?;
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).map(|text| (name.to_owned(), text));
        let files = FILES.into_iter().map(read).collect::<Result<_, _>>();
        Ok(Self(files.map_err(Failure::while_("cannot read the new credential"))?))
    }

    pub(crate) fn from_line(line: &[u8]) -> Option<Self> {
        Self::from_files(serde_json::from_slice(line).ok()?)
    }

    pub(super) fn into_files(self) -> BTreeMap<String, String> {
        self.0
    }

    pub(super) fn from_files(files: BTreeMap<String, String>) -> Option<Self> {
        FILES.iter().all(|name| files.contains_key(*name)).then_some(Self(files))
    }

    pub(crate) fn to_line(&self) -> Vec<u8> {
        (serde_json::to_string(&self.0).expect("it has only strings") + "\n").into_bytes()
    }

    /// The files are removed again at once. What was loaded from them stays in use.
    pub(super) fn load(&self) -> Result<Arc<Credentials>, Failure> {
        let dir = scratch_dir()?;
        let written = FILES.iter().try_for_each(|name| std::fs::write(dir.path().join(name), &self.0[*name]));
        written.map_err(Failure::while_("cannot load the admin credential"))?;
        Ok(Credentials::open(dir.path())?)
    }

    /// Makes it the credential of this process.
    pub(crate) fn install(&self) -> Outcome {
        self.load().map(|credentials| drop(cairn_identity::install(credentials)))
    }
}

/// Prints a loan, or nothing while security is off.
pub(super) fn lend(name: &str) -> Outcome {
    let member = Credentials::open(&pod_directory()?.1.join(Role::Meta.as_str()))?;
    let line = Loan::signed_by(&member, name)?.map(|loan| loan.to_line()).unwrap_or_default();
    std::io::stdout().write_all(&line).map_err(Failure::while_("cannot write to standard output"))
}

/// Installs the loan that the plugin sends, if it does.
pub(crate) fn receive() -> Outcome {
    if std::env::var_os(ON_STDIN_ENV).is_none() {
        return Ok(());
    }
    // Unbuffered, because an import may follow.
    let (mut line, mut byte) = (Vec::new(), [0]);
    while line.len() < MAX_LINE_BYTES && rustix::io::read(std::io::stdin(), &mut byte) == Ok(1) && byte != *b"\n" {
        line.extend(byte);
    }
    let missing = || Failure::new(Code::Unreachable, "the admin credential did not arrive from kubectl; try again");
    Loan::from_line(&line).ok_or_else(missing)?.install()
}

#[cfg(test)]
mod tests {
    use cairn_types::security::SecurityMode;

    use super::*;

    #[test]
    fn a_loan_works_without_its_files_and_only_a_secure_cluster_gives_one() {
        let dir = tempfile::tempdir().unwrap();
        let member = Credentials::unloaded(dir.path());
        let lend_in = |mode| {
            member.authority().enrol_locally(dir.path(), &"meta:m".parse().unwrap(), mode).unwrap();
            Loan::signed_by(&member, "kubectl").unwrap()
        };
        assert!(lend_in(SecurityMode::Off).is_none());
        let line = lend_in(SecurityMode::Enforced).unwrap().to_line();
        let loaded = Loan::from_line(&line).unwrap().load().unwrap();
        assert!(!loaded.dir().exists());
        assert_eq!(loaded.current().unwrap().unwrap().principal().to_string(), "admin:kubectl");
        assert!(Loan::from_line(&line[..line.len() / 2]).is_none() && Loan::from_line(b"{}").is_none());
    }
}
