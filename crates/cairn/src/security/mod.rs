//! `cairn security`: the mode, certificates, revocation, CA rotation and the audit log.

pub(crate) mod credentials;
mod host;
mod issue;
mod revoke;
mod rotation;
mod show;

use std::path::PathBuf;
use std::time::Duration;

use cairn_meta_client::MetaClient;
use cairn_proto::meta;
use cairn_proto::meta::change_security_request::Change;
use cairn_types::security::{Principal, SecurityMode};
use clap::Subcommand;
use tokio::time::Instant;

use crate::admin::{Target, report};
use crate::failure::{Failure, Outcome};

/// How long `enforce` waits for daemons that have just been enrolled.
const ENFORCE_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two readings of the status while a command waits.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Subcommands of `cairn security`.
#[derive(Subcommand)]
pub(crate) enum SecurityVerb {
    /// Show the mode, the CA's roots, the known certificates and the revocations.
    Status,
    /// Start to use TLS in a cluster whose security is off. Plaintext is still accepted until `enforce`.
    Enable,
    /// Get certificates for this host's daemons, after `enable` on another host.
    Enrol {
        /// A join token from `cairn token create`; `-` reads it from standard input.
        token: String,
    },
    /// Refuse plaintext from now on. This cannot be undone, and is refused while a daemon or program still uses plaintext.
    Enforce {
        /// Enforce it anyway. Whatever still uses plaintext loses access.
        #[arg(long)]
        force: bool,
    },
    /// Create a credential for a person or a program: a directory for --credentials.
    Issue {
        /// Role and name, such as admin:alice, viewer:prometheus, backup:nightly or tenant:team-a.
        #[arg(value_name = "ROLE:NAME")]
        principal: Principal,
        /// A new or empty directory; `-` writes its files to standard output as a tar archive.
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
    /// Renew this command's own credential, even if it has expired, and fetch the cluster's current roots.
    Renew,
    /// Revoke all certificates of some principals, close their connections and end their attachments.
    Revoke(revoke::Subjects),
    /// Allow revoked principals to get new certificates. Their earlier ones stay invalid.
    Reinstate(revoke::Subjects),
    /// Replace the storage CA while the cluster runs. An interrupted rotation is continued.
    RotateCa {
        /// After the timeout, continue without the credentials that are behind. They must be issued again.
        #[arg(long)]
        force: bool,
        /// How long each step waits for all credentials, such as 90s or 10m. A number alone means seconds.
        #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = duration)]
        timeout: u64,
        /// Begin again with another new root, if the key of the one that does not sign yet was lost.
        #[arg(long)]
        restart: bool,
    },
    /// Create a new CA on the first host after its key was lost. Every other host must then enrol again.
    ReplaceCa {
        /// Confirm that all existing certificates become invalid.
        #[arg(long)]
        yes: bool,
    },
    /// Change the security settings.
    Set {
        /// Lifetime of new certificates, such as 12h or 30d. They are renewed after a third of it.
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        certificate_lifetime: u64,
    },
    /// Show the audit log: destructive and security-related calls with their principals, oldest first.
    Audit {
        /// Show only the events after the one with this id.
        #[arg(long, value_name = "ID", default_value_t = 0)]
        after: u64,
    },
}

fn duration(text: &str) -> Result<u64, String> {
    crate::duration::up_to(u32::MAX.into(), text)
}

pub(crate) async fn run(verb: SecurityVerb, target: &Target) -> Outcome {
    match verb {
        SecurityVerb::Status => show::status(target).await,
        SecurityVerb::Enable => host::enable(target).await,
        SecurityVerb::Enrol { token } => host::enrol(target, &token).await,
        SecurityVerb::Enforce { force } => enforce(target, force).await,
        SecurityVerb::Issue { principal, out } => issue::issue(target, &principal, &out).await,
        SecurityVerb::Renew => issue::renew(target).await,
        SecurityVerb::Revoke(subjects) => revoke::revoke(target, &subjects).await,
        SecurityVerb::Reinstate(subjects) => revoke::reinstate(target, &subjects).await,
        SecurityVerb::RotateCa { force, timeout, restart } => {
            rotation::rotate(target, restart, force, Duration::from_secs(timeout)).await
        }
        SecurityVerb::ReplaceCa { yes } => host::replace_ca(target, yes).await,
        SecurityVerb::Set { certificate_lifetime } => {
            let reply = change(&target.connect()?.0, Change::SetLifetimeS(certificate_lifetime), false).await?;
            let text = format!("new certificates are valid for {}", crate::duration::show(certificate_lifetime));
            report::print(target.output, show::policy_json(&reply.policy.unwrap_or_default()), &[], &text);
            Ok(())
        }
        SecurityVerb::Audit { after } => show::audit(target, after).await,
    }
}

pub(crate) async fn change(
    client: &MetaClient,
    change: Change,
    force: bool,
) -> Result<meta::ChangeSecurityReply, Failure> {
    Ok(client.change_security(meta::ChangeSecurityRequest { mutation: None, force, change: Some(change) }).await?)
}

/// The security status. Before the upgrade is finalized, the error says so.
pub(crate) async fn read_status(client: &MetaClient) -> Result<meta::SecurityStatus, Failure> {
    match client.security().await {
        Err(error) if error.code() == tonic::Code::Unimplemented => {
            client.require_feature(cairn_types::Feature::MutualTls).await?;
            Err(error.into())
        }
        status => Ok(status?),
    }
}

async fn enforce(target: &Target, force: bool) -> Outcome {
    let client = target.connect()?.0;
    let deadline = Instant::now() + ENFORCE_TIMEOUT;
    let is_waiting = |status: meta::SecurityStatus| {
        status.policy.unwrap_or_default().security_mode() == SecurityMode::Permissive && !status.waiting_for.is_empty()
    };
    while !force && Instant::now() < deadline && is_waiting(read_status(&client).await?) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let policy = change(&client, Change::Enforce(true), force).await?.policy.unwrap_or_default();
    // Until its directory says so, this credential would still fall back to plaintext.
    if let Some(own) = credentials::enrolled().filter(|own| credentials::is_writable(own)) {
        own.store_policy(&cairn_meta_client::policy_from(&policy)?)
            .map_err(Failure::while_("security is enforced, but"))?;
    }
    let text = "security is enforced: every TCP connection needs TLS and a certificate";
    report::print(target.output, show::policy_json(&policy), &[], text);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::duration;

    #[test]
    fn a_duration_is_positive_and_bounded() {
        assert_eq!(["90", "90s", "2m", "30d"].map(duration), [Ok(90), Ok(90), Ok(120), Ok(2_592_000)]);
        assert!(["", "0", "0s", "-1", "1y", "18446744073709551615"].iter().all(|text| duration(text).is_err()));
    }
}
