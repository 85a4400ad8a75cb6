//! Keeps a credential directory current: enrols a pod, follows the policy, renews the certificate, and acknowledges both.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cairn_identity::grpc::{Untrusted, anonymous_channel};
use cairn_identity::{Credentials, Identity, IdentityError, Root, now_s};
use cairn_proto::meta::EnrolRequest;
use cairn_proto::meta::security_client::SecurityClient;
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use crate::error::is_transient;
use crate::security::policy_from;
use crate::{MetaClient, MetaError};

/// How often a directory that is not enrolled is read again, and the pause after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The pause between attempts to enrol in a cluster whose security is off.
const ENROL_INTERVAL: Duration = Duration::from_secs(10);
/// The wall clock may jump, so it is read at least this often.
const MAX_SLEEP: Duration = Duration::from_secs(600);
/// How long one member may take to enrol a pod. It asks the Kubernetes API server.
const ENROL_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How a Kubernetes pod gets its first certificate. Both files are read at each attempt.
#[derive(Clone, Debug)]
pub struct Enrolment {
    /// A projected service account token.
    pub token: PathBuf,
    /// The cluster's root certificates.
    pub roots: PathBuf,
}

/// Asks each member once to enrol this pod. A certificate that the directory has is replaced.
///
/// # Errors
/// `Refused` with the reason, or `Unreachable` if no member answers over TLS, as is the case while security is off.
pub async fn enrol(seeds: &[String], credentials: &Credentials, enrolment: &Enrolment) -> Result<(), MetaError> {
    let read = |path: &PathBuf| {
        std::fs::read_to_string(path).map_err(|cause| IdentityError::File { path: path.clone(), cause })
    };
    let roots = Root::all_from_pem(&read(&enrolment.roots)?)?;
    let public_key = credentials.key()?.public_key().to_vec().into();
    let request = EnrolRequest { token: read(&enrolment.token)?.trim().to_owned(), public_key };
    let (started, mut last) = (std::time::Instant::now(), String::new());
    for address in seeds {
        let endpoint = Endpoint::from_shared(format!("http://{address}"));
        let endpoint = endpoint.map_err(|_| MetaError::BadEndpoint(address.clone()))?;
        let channel = anonymous_channel(&endpoint.connect_timeout(CONNECT_TIMEOUT).timeout(ENROL_TIMEOUT), &roots)?;
        match SecurityClient::new(channel).enrol(request.clone()).await.map(tonic::Response::into_inner) {
            Ok(reply) => {
                return Ok(credentials.enrol(&reply.certificate, &policy_from(&reply.policy.unwrap_or_default())?)?);
            }
            Err(status) if is_transient(&status) => {
                last = Untrusted::cause_of(&status).unwrap_or_else(|| status.message().to_owned());
            }
            Err(status) => return Err(status.into()),
        }
    }
    Err(MetaError::Unreachable { endpoints: seeds.join(", "), waited_ms: started.elapsed().as_millis() as u64, last })
}

/// Whether the certificate is old enough to be renewed, is from the future, or is of a root that no longer signs.
#[must_use]
pub fn is_renewal_due(identity: &Identity) -> bool {
    let Identity { certificate, policy, .. } = identity;
    now_s() >= certificate.renew_at_s(policy.lifetime_s)
        || certificate.is_from_the_future()
        || certificate.caller.root != policy.signer
}

/// Renews the certificate now, even if it has expired, and stores the cluster's policy.
///
/// # Errors
/// [`MetaError`], also when the directory cannot be written.
pub async fn renew(seeds: &[String], credentials: &Arc<Credentials>) -> Result<(), MetaError> {
    let reply = client(seeds, credentials)?.renew_certificate().await?;
    let policy = policy_from(&reply.policy.unwrap_or_default())?;
    credentials.store_policy(&policy)?;
    credentials.store_certificate(&reply.certificate)?;
    client(seeds, credentials)?.acknowledge_policy(policy.serial).await
}

/// A new client has new connections, and so presents the certificate that the directory has now.
fn client(seeds: &[String], credentials: &Arc<Credentials>) -> Result<MetaClient, MetaError> {
    MetaClient::with_credentials(seeds, Some(Arc::clone(credentials)))
}

/// Keeps a daemon's credentials current for as long as the future is polled. Every daemon except a metadata member runs
/// it. `seeds` are `host:port` of some members.
pub async fn keep_renewed(
    seeds: Vec<String>,
    credentials: Arc<Credentials>,
    enrolment: Option<Enrolment>,
) -> Infallible {
    let (mut seeds, mut reported) = (seeds, String::new());
    loop {
        let result = match credentials.current() {
            Ok(Some(_)) => follow(&mut seeds, &credentials).await,
            Ok(None) => Ok(()),
            Err(error) => Err(error.into()),
        };
        let refused = result.as_ref().is_err_and(|error| error.code() == Code::Unauthenticated);
        match result {
            // Other tasks report an outage.
            Err(error) if error.code() == Code::Unavailable => {
                tracing::debug!(%error, "cannot follow the security policy")
            }
            Err(error) if error.to_string() != reported => {
                reported = error.to_string();
                tracing::warn!(%error, "cannot renew this daemon's TLS certificate");
            }
            _ => {}
        }
        let mut pause = RETRY_INTERVAL;
        if let Some(enrolment) = enrolment.as_ref().filter(|_| refused || matches!(credentials.current(), Ok(None))) {
            match enrol(&seeds, &credentials, enrolment).await {
                Ok(()) => {
                    tracing::info!("enrolled: this daemon now has a TLS certificate");
                    pause = Duration::ZERO;
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot enrol");
                    pause = ENROL_INTERVAL;
                }
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// Follows one member until its stream ends.
async fn follow(seeds: &mut Vec<String>, credentials: &Arc<Credentials>) -> Result<(), MetaError> {
    let watcher = client(seeds, credentials)?;
    let mut policies = watcher.watch_policy().await?;
    let mut acknowledged = None;
    let mut sleep = MAX_SLEEP;
    loop {
        if let Ok(message) = tokio::time::timeout(sleep, policies.message()).await {
            let Some(policy) = message.map_err(|status| Status::unavailable(status.message()))? else { return Ok(()) };
            credentials.store_policy(&policy_from(&policy)?)?;
        }
        let Some(mut identity) = credentials.current()? else { return Ok(()) };
        if is_renewal_due(&identity) {
            renew(seeds, credentials).await?;
            identity = credentials.current()?.unwrap_or(identity);
            tracing::info!(principal = %identity.principal(), "renewed the TLS certificate");
        }
        let state = Some((identity.policy.serial, identity.certificate.expires_at_s));
        if acknowledged != state {
            let fresh = client(seeds, credentials)?;
            fresh.acknowledge_policy(identity.policy.serial).await?;
            acknowledged = state;
            // A daemon may outlive all the members that it was started with.
            let members = fresh.status(cairn_proto::meta::StatusRequest::default()).await?.members;
            let new: Vec<String> =
                members.into_iter().map(|member| member.address).filter(|a| !seeds.contains(a)).collect();
            seeds.extend(new);
        }
        let wait_s = identity.certificate.renew_at_s(identity.policy.lifetime_s).saturating_sub(now_s());
        // A clock that is far ahead finds every new certificate due, so it must not renew in a loop.
        sleep = if wait_s == 0 { MAX_SLEEP } else { Duration::from_secs(wait_s).min(MAX_SLEEP) };
    }
}
