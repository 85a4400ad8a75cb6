//! The credentials of an admin command: which directory it uses, and its renewal before the first call.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairn_host::{Cluster, Layout};
use cairn_identity::{CREDENTIALS_ENV, Credentials, Identity, now_s};
use cairn_meta_client::renewal;
use cairn_types::security::Principal;
use clap::builder::{OsStringValueParser, TypedValueParser};
use rustix::fs::{Access, AtFlags, CWD, accessat};

use crate::failure::{Code, Failure, Outcome};

/// How long a command waits for the renewal of a certificate that is still valid.
const OPTIONAL_RENEWAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Parses `--credentials`. Unlike clap's parser of paths, it accepts an empty variable.
pub(crate) fn directory_parser() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().map(PathBuf::from)
}

/// An empty value counts as none.
pub(crate) fn named(dir: Option<&Path>) -> Option<&Path> {
    dir.filter(|dir| !dir.as_os_str().is_empty())
}

/// Installs the credentials in `explicit`, or else those of the administrator of the host in `dir`.
pub(crate) fn install(
    explicit: Option<&Path>,
    dir: &Path,
    meta: &[String],
) -> Result<Option<Arc<Credentials>>, Failure> {
    if let Some(explicit) = named(explicit) {
        return Ok(Some(cairn_identity::install(open_explicit(explicit)?)));
    }
    // `kubectl cairn` has installed its own.
    if let Some(installed) = cairn_identity::installed() {
        return Ok(Some(installed));
    }
    let opened = host_admin(dir, meta).map(|admin| Credentials::open(&admin)).transpose();
    let remedy = "or name a credential of your own with --credentials";
    Ok(opened.map_err(|error| Failure::new(Code::Failed, format!("{error}, {remedy}")))?.map(cairn_identity::install))
}

/// The credentials of this process, unless it uses plaintext.
pub(crate) fn enrolled() -> Option<Arc<Credentials>> {
    cairn_identity::installed().filter(|own| matches!(own.current(), Ok(Some(_))))
}

/// The principal as which this process calls; `None` in plaintext.
pub(crate) fn caller() -> Option<Principal> {
    Some(cairn_identity::installed()?.current().ok()??.principal().clone())
}

/// The variable may name a directory that is not enrolled: a pod has it set while security is still off.
fn open_explicit(dir: &Path) -> Result<Arc<Credentials>, Failure> {
    let unusable = |cause: String| {
        let remedy = "name a directory that `cairn security issue` has written";
        Failure::new(Code::Failed, format!("--credentials {}: {cause}; {remedy}", dir.display()))
    };
    if dir.exists() && !dir.is_dir() {
        return Err(unusable("it is not a directory".to_owned()));
    }
    let credentials = Credentials::open(dir).map_err(|error| Failure::new(Code::Failed, error.to_string()))?;
    let is_from_variable = std::env::var_os(CREDENTIALS_ENV).is_some_and(|variable| variable == dir.as_os_str());
    if is_from_variable || matches!(credentials.reload(), Ok(Some(_))) {
        return Ok(credentials);
    }
    Err(unusable(if dir.exists() { "it has no cert.pem" } else { "there is no such directory" }.to_owned()))
}

/// The directory of the host's own credential, unless `meta` names another cluster.
fn host_admin(dir: &Path, meta: &[String]) -> Option<PathBuf> {
    let layout = dir.join("cluster.json").exists().then(|| Layout::at(dir).ok()).flatten()?;
    let members = Cluster::load(&layout).ok()??.meta_endpoints();
    (meta.is_empty() || meta.iter().any(|address| members.contains(address)))
        .then(|| cairn_host::security::own_dir(&layout))
}

/// Whether a renewal can be stored. A mounted Secret, for example, is read-only.
pub(crate) fn is_writable(credentials: &Credentials) -> bool {
    accessat(CWD, credentials.dir(), Access::WRITE_OK, AtFlags::EACCESS).is_ok()
}

pub(super) fn require_writable(credentials: &Credentials) -> Outcome {
    let message =
        format!("{} is read-only, so its certificate cannot be renewed; use a copy of it", credentials.dir().display());
    if is_writable(credentials) { Ok(()) } else { Err(Failure::new(Code::Failed, message)) }
}

/// Whether members accept the certificate for nothing but its renewal: it has expired, or a wrong clock issued it.
pub(crate) fn is_out_of_date(own: &Identity) -> bool {
    own.certificate.expires_at_s <= now_s() || own.certificate.is_from_the_future()
}

/// Renews a certificate that is due. A failure is an error only if the certificate has expired.
pub(crate) fn renew_if_due(seeds: &[String], credentials: &Arc<Credentials>) -> Outcome {
    static HAS_TRIED: AtomicBool = AtomicBool::new(false);
    let due =
        credentials.current().ok().flatten().filter(|own| renewal::is_renewal_due(own) && is_writable(credentials));
    let Some(own) = due else { return Ok(()) };
    let has_expired = is_out_of_date(&own);
    if HAS_TRIED.swap(true, Ordering::Relaxed) && !has_expired {
        return Ok(());
    }
    let renew = async {
        if has_expired {
            return Ok(renewal::renew(seeds, credentials).await?);
        }
        // The command's own call reports an outage or a revocation.
        let _ = tokio::time::timeout(OPTIONAL_RENEWAL_TIMEOUT, renewal::renew(seeds, credentials)).await;
        Ok(())
    };
    // The caller is synchronous and runs inside a runtime, which cannot be entered again from the same thread.
    let renewed = std::thread::scope(|scope| scope.spawn(|| crate::roles::runtime(1)?.block_on(renew)).join());
    renewed.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

#[cfg(test)]
mod tests {
    use cairn_identity::Authority;
    use cairn_types::security::SecurityMode;

    use super::*;

    #[test]
    fn a_directory_that_is_no_credential_is_one_error() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("alice");
        let error = |dir: &Path| open_explicit(dir).unwrap_err().message;
        assert!(error(&dir).contains("there is no such directory"));
        assert!(error(root.path()).contains("it has no cert.pem"));
        let authority = Authority::at(&root.path().join("ca"));
        authority.enrol_locally(&dir, &"admin:alice".parse().unwrap(), SecurityMode::Enforced).unwrap();
        assert_eq!(open_explicit(&dir).unwrap().mode(), SecurityMode::Enforced);
        assert!(error(&dir.join("cert.pem")).contains("it is not a directory"));
        std::fs::remove_file(dir.join("key.pem")).unwrap();
        assert!(error(&dir).contains("key.pem"));
    }
}
