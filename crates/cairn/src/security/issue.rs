//! `cairn security issue` and `renew`: credentials of people and programs.

use std::io::{IsTerminal, Write};
use std::path::Path;

use cairn_identity::Credentials;
use cairn_meta_client::{MetaClient, MetaError, renewal};
use cairn_types::security::{Principal, SecurityMode};
use serde_json::json;

use super::{credentials, read_status, show};
use crate::admin::{Target, report};
use crate::failure::{Code, Failure, Outcome};
use crate::output::Format;

/// Where the key of an archive is generated if possible. It is in memory, and writable in a pod with a read-only root.
const MEMORY_DIR: &str = "/dev/shm";

pub(super) async fn issue(target: &Target, principal: &Principal, out: &Path) -> Outcome {
    let client = target.connect()?.0;
    if credentials::caller().is_none()
        && read_status(&client).await?.policy.unwrap_or_default().security_mode() == SecurityMode::Off
    {
        return Err(Failure::new(Code::Failed, "security is off in this cluster; run `cairn security enable`"));
    }
    if out == Path::new("-") {
        return issue_archive(&client, principal).await;
    }
    let existed = check_unused(out)?;
    let issued = Credentials::unloaded(out);
    if let Err(error) = client.issue_into(principal, &issued).await {
        // The directory was empty, so everything in it is from this attempt.
        for entry in std::fs::read_dir(out).into_iter().flatten().flatten() {
            let _ = std::fs::remove_file(entry.path());
        }
        if !existed {
            let _ = std::fs::remove_dir(out);
        }
        return Err(error.into());
    }
    print(&issued, "issued", target.output)
}

/// Returns whether the directory exists. Files in it are never replaced, and a key that may have leaked is not used again.
fn check_unused(out: &Path) -> Result<bool, Failure> {
    match std::fs::read_dir(out).map(|mut entries| entries.next().is_none()) {
        Ok(true) => Ok(true),
        Ok(false) => {
            let dir = out.display();
            let message = format!(
                "{dir} is not empty; name a new directory, or renew the credential in it with `cairn security renew \
                 --credentials {dir}`"
            );
            Err(Failure::new(Code::Failed, message))
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(Failure::new(Code::Failed, format!("cannot use {} as --out: {error}", out.display()))),
    }
}

async fn issue_archive(client: &MetaClient, principal: &Principal) -> Outcome {
    if std::io::stdout().is_terminal() {
        let message = "the archive has a private key, and is not written to a terminal; pipe it to `tar -x -C DIR`";
        return Err(Failure::new(Code::Failed, message));
    }
    let scratch = tempfile::tempdir_in(MEMORY_DIR).or_else(|_| tempfile::tempdir());
    let scratch = scratch.map_err(Failure::while_("cannot create a temporary directory; set TMPDIR"))?;
    let dir = scratch.path().join("credentials");
    client.issue_into(principal, &Credentials::unloaded(&dir)).await?;
    let bytes = archive(&dir).map_err(Failure::while_("cannot read the new credential"))?;
    // A closed pipe ends the process, so the key is deleted first.
    drop(scratch);
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(&bytes).and_then(|()| stdout.flush()).map_err(Failure::while_("cannot write the archive"))
}

/// The files of a directory, readable only by the user who extracts them.
fn archive(dir: &Path) -> std::io::Result<Vec<u8>> {
    let mut names = std::fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect::<std::io::Result<Vec<_>>>()?;
    names.sort();
    let mut builder = tar::Builder::new(Vec::new());
    for name in names {
        let contents = std::fs::read(dir.join(&name))?;
        let mut header = tar::Header::new_ustar();
        header.set_size(contents.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(cairn_identity::now_s());
        builder.append_data(&mut header, name, contents.as_slice())?;
    }
    builder.into_inner()
}

pub(super) async fn renew(target: &Target) -> Outcome {
    let members = target.members()?;
    target.install_credentials()?;
    let own = credentials::enrolled().ok_or_else(|| {
        Failure::new(Code::Failed, "this command has no credential to renew; name one with --credentials DIR")
    })?;
    credentials::require_writable(&own)?;
    renewal::renew(&members, &own).await?;
    print(&own, "renewed", target.output)
}

fn print(credentials: &Credentials, verb: &str, format: Format) -> Outcome {
    let identity = credentials.reload().map_err(MetaError::from)?.expect("a certificate has just been stored");
    let (certificate, dir) = (&identity.certificate, credentials.dir());
    let (principal, until) = (identity.principal(), show::time(certificate.expires_at_s));
    let object = json!({
        "principal": principal, "directory": dir.to_string_lossy(), "root": certificate.caller.root,
        "expires_at_s": certificate.expires_at_s,
    });
    report::print(format, object, &[], &format!("{verb} {principal} in {}, valid until {until}", dir.display()));
    Ok(())
}
