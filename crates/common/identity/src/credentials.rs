//! A process's credential directory. Several processes of one principal may share it.
//!
//! | file | contents |
//! |---|---|
//! | `key.pem` | the private key; a renewal keeps it |
//! | `cert.pem` | the certificate. Without it the directory is not enrolled, and the process speaks plaintext |
//! | `ca.pem` | the trusted roots |
//! | `policy.json` | the rest of the [`Policy`] |

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use cairn_types::UnsupportedFormat;
use cairn_types::security::SecurityMode;
use rcgen::KeyPair;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::files::{self, Locked};
use crate::{AUTHORITY_DIR, Authority, Certificate, Identity, IdentityError, Root};

/// The environment variable that names the credential directory of a program.
pub const CREDENTIALS_ENV: &str = "CAIRN_CREDENTIALS";

const KEY: &str = "key.pem";
const CERTIFICATE: &str = "cert.pem";
const ROOTS: &str = "ca.pem";
const POLICY: &str = "policy.json";

/// The format of the directory.
const FORMAT: u32 = 1;

static INSTALLED: OnceLock<Arc<Credentials>> = OnceLock::new();

/// Sets the credentials of this process, and returns those in effect: only the first call counts.
pub fn install(credentials: Arc<Credentials>) -> Arc<Credentials> {
    Arc::clone(INSTALLED.get_or_init(|| credentials))
}

/// The credentials of this process: those that were installed, or else the directory in `CAIRN_CREDENTIALS`.
#[must_use]
pub fn installed() -> Option<Arc<Credentials>> {
    INSTALLED.get().cloned().or_else(|| {
        let dir = std::env::var_os(CREDENTIALS_ENV).filter(|dir| !dir.is_empty())?;
        Some(install(Credentials::unloaded(Path::new(&dir))))
    })
}

/// What a process trusts and requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Rises with every change. 0: made on this host, and not yet confirmed by the cluster.
    pub serial: u64,
    /// Whether connections need TLS.
    pub mode: SecurityMode,
    /// The trusted roots.
    pub roots: Vec<Root>,
    /// The id of the root that signs new certificates.
    pub signer: String,
    /// The lifetime of new certificates, in seconds.
    pub lifetime_s: u64,
}

#[derive(Serialize, Deserialize)]
struct PolicyFile {
    format: u32,
    serial: u64,
    mode: SecurityMode,
    signer: String,
    lifetime_s: u64,
}

/// A P-256 private key.
pub struct PrivateKey(KeyPair);

impl PrivateKey {
    /// Its public key, as the metadata service signs it.
    #[must_use]
    pub fn public_key(&self) -> &[u8] {
        self.0.public_key_raw()
    }
}

/// Inode and modification time of the files that change. Every write replaces the inode.
type Stamp = [Option<(u64, i64, i64)>; 3];

/// A credential directory, and what was last read from it.
pub struct Credentials {
    dir: PathBuf,
    stamp: Mutex<Option<Stamp>>,
    loaded: watch::Sender<Option<Arc<Identity>>>,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Credentials").field(&self.dir).finish()
    }
}

impl Credentials {
    /// Reads a directory. One that is missing or has no certificate is not enrolled yet, and may be enrolled later.
    ///
    /// # Errors
    /// When it has a certificate that cannot be used.
    pub fn open(dir: &Path) -> Result<Arc<Self>, IdentityError> {
        let credentials = Self::unloaded(dir);
        credentials.reload()?;
        Ok(credentials)
    }

    /// Does not read the directory yet, so this can also enrol a damaged one again.
    #[must_use]
    pub fn unloaded(dir: &Path) -> Arc<Self> {
        Arc::new(Self { dir: dir.to_owned(), stamp: Mutex::new(None), loaded: watch::Sender::new(None) })
    }

    /// The directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The CA of a metadata member that has these credentials.
    #[must_use]
    pub fn authority(&self) -> Authority {
        Authority::at(&self.dir.join(AUTHORITY_DIR))
    }

    /// The directory's contents in any mode; `None` until it is enrolled. It costs three `stat` calls unless a file has
    /// changed. Once something was loaded it stays in use when the files disappear or break, so a process never falls back
    /// to plaintext.
    ///
    /// # Errors
    /// When the files cannot be used, and nothing was loaded before.
    pub fn reload(&self) -> Result<Option<Arc<Identity>>, IdentityError> {
        let stat = |name| std::fs::metadata(self.dir.join(name)).ok().map(|m| (m.ino(), m.mtime(), m.mtime_nsec()));
        let mut known = self.stamp.lock().unwrap_or_else(PoisonError::into_inner);
        let stamp = Some([CERTIFICATE, ROOTS, POLICY].map(stat));
        if *known != stamp {
            match self.load() {
                Ok(Some(identity)) => drop(self.loaded.send_replace(Some(Arc::new(identity)))),
                Ok(None) => {}
                Err(error) if self.loaded.borrow().is_none() => return Err(error),
                Err(error) => {
                    tracing::warn!(%error, "cannot reload the TLS credentials; the previous ones stay in use")
                }
            }
            *known = stamp;
        }
        Ok(self.loaded.borrow().clone())
    }

    /// The identity for a new connection; `None` if that is to be plaintext, because the directory is not enrolled or
    /// security is off.
    ///
    /// # Errors
    /// As [`Self::reload`].
    pub fn current(&self) -> Result<Option<Arc<Identity>>, IdentityError> {
        Ok(self.reload()?.filter(|identity| identity.policy.mode != SecurityMode::Off))
    }

    /// The mode that was last read, without touching the directory.
    #[must_use]
    pub fn mode(&self) -> SecurityMode {
        self.loaded.borrow().as_ref().map_or(SecurityMode::Off, |identity| identity.policy.mode)
    }

    /// Changes whenever this process has read something new.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<Option<Arc<Identity>>> {
        self.loaded.subscribe()
    }

    fn damaged(&self, name: &str, cause: impl ToString) -> IdentityError {
        IdentityError::Damaged { path: self.dir.join(name), cause: cause.to_string() }
    }

    fn load(&self) -> Result<Option<Identity>, IdentityError> {
        let Some(certificate) = files::read(&self.dir.join(CERTIFICATE))? else { return Ok(None) };
        let fields = Certificate::from_pem(&certificate).map_err(|error| self.damaged(CERTIFICATE, error))?;
        let key = files::read_required(&self.dir.join(KEY))?;
        let identity = Identity::new(&certificate, fields, &key, self.load_policy()?);
        identity.map(Some).map_err(|error| self.damaged(KEY, error))
    }

    fn load_policy(&self) -> Result<Policy, IdentityError> {
        let roots = Root::all_from_pem(&files::read_required(&self.dir.join(ROOTS))?);
        let roots = roots.map_err(|error| self.damaged(ROOTS, error))?;
        let text = files::read_required(&self.dir.join(POLICY))?;
        let json: serde_json::Value = serde_json::from_str(&text).map_err(|error| self.damaged(POLICY, error))?;
        let format = json["format"].as_u64().and_then(|format| u32::try_from(format).ok()).unwrap_or(FORMAT);
        UnsupportedFormat::check(format, FORMAT..=FORMAT, || self.dir.join(POLICY).display().to_string())
            .map_err(|error| IdentityError::Invalid(error.to_string()))?;
        let file: PolicyFile = serde_json::from_value(json).map_err(|error| self.damaged(POLICY, error))?;
        Ok(Policy { serial: file.serial, mode: file.mode, roots, signer: file.signer, lifetime_s: file.lifetime_s })
    }

    /// The directory's private key. The directory and the key are created if need be.
    ///
    /// # Errors
    /// When the file cannot be read or written.
    pub fn key(&self) -> Result<PrivateKey, IdentityError> {
        let dir = files::lock(&self.dir)?;
        if let Some(pem) = files::read(&self.dir.join(KEY))? {
            return KeyPair::from_pem(&pem).map(PrivateKey).map_err(|error| self.damaged(KEY, error));
        }
        let key = KeyPair::generate()?;
        dir.write(KEY, &key.serialize_pem())?;
        Ok(PrivateKey(key))
    }

    /// Stores a certificate for [`Self::key`] with its policy, whatever the directory had before.
    ///
    /// # Errors
    /// When the certificate is for another key, or a file cannot be written.
    pub fn enrol(&self, certificate: &str, policy: &Policy) -> Result<(), IdentityError> {
        self.check_key(certificate)?;
        let dir = files::lock(&self.dir)?;
        write_policy(&dir, policy)?;
        dir.write(CERTIFICATE, certificate)?;
        self.reload().map(drop)
    }

    /// Stores a renewed certificate.
    ///
    /// # Errors
    /// When it is for another key, or cannot be written.
    pub fn store_certificate(&self, certificate: &str) -> Result<(), IdentityError> {
        self.check_key(certificate)?;
        files::lock(&self.dir)?.write(CERTIFICATE, certificate)?;
        self.reload().map(drop)
    }

    /// Stores a policy that a metadata member sent over TLS, unless the stored one is as new. The mode never goes back.
    ///
    /// # Errors
    /// When a file cannot be read or written.
    pub fn store_policy(&self, policy: &Policy) -> Result<(), IdentityError> {
        let dir = files::lock(&self.dir)?;
        let stored = self.load_policy()?;
        // After a lost CA was replaced, members still send the old policy until the leader has adopted the new root.
        let shares_root = policy.roots.iter().any(|root| stored.roots.iter().any(|own| own.id == root.id));
        if policy.serial > stored.serial && shares_root {
            write_policy(&dir, &Policy { mode: policy.mode.max(stored.mode), ..policy.clone() })?;
        }
        self.reload().map(drop)
    }

    fn check_key(&self, certificate: &str) -> Result<(), IdentityError> {
        match Certificate::from_pem(certificate)?.public_key == self.key()?.public_key() {
            true => Ok(()),
            false => Err(self.damaged(KEY, "the new certificate is for another key")),
        }
    }
}

/// The serial is written last, so an interrupted update is repeated.
fn write_policy(dir: &Locked<'_>, policy: &Policy) -> Result<(), IdentityError> {
    if policy.roots.is_empty() {
        return Err(IdentityError::Invalid("the security policy has no root certificate".to_owned()));
    }
    dir.write(ROOTS, &policy.roots.iter().map(|root| root.certificate.as_str()).collect::<String>())?;
    let Policy { serial, mode, lifetime_s, .. } = *policy;
    let file = PolicyFile { format: FORMAT, serial, mode, signer: policy.signer.clone(), lifetime_s };
    dir.write(POLICY, &(serde_json::to_string(&file).expect("it has only numbers and strings") + "\n"))
}
