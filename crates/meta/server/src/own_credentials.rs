//! Keeps a member's own credentials current: it follows the policy in its state, gets the CA's keys from the other members,
//! and signs its own certificate. So members come back after any time off, before they have a quorum.

use std::sync::Arc;
use std::time::Duration;

use cairn_identity::{Certificate, Credentials, Grant, Identity, IdentityError, Policy, Root, now_s};
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::security_client::SecurityClient;
use cairn_proto::meta::{self, Credential, GetRootKeyRequest, RecordCredential, SecurityPolicy};
use cairn_types::security::{Security, SecurityMode};
use cairn_types::{Epoch, Feature};
use tokio::sync::watch;

use crate::gateway::{CallError, Gateway};
use crate::leader::command;
use crate::peers::Peers;

/// The pause after a round that left something to do.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How often a directory that is not enrolled is read again.
const ENROLMENT_INTERVAL: Duration = Duration::from_secs(2);
/// The wall clock may jump, so it is read at least this often.
const MAX_SLEEP: Duration = Duration::from_secs(600);
const KEY_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Call(#[from] CallError),
}

pub(crate) fn policy_to(policy: &Policy) -> SecurityPolicy {
    SecurityPolicy {
        serial: policy.serial,
        mode: meta::SecurityMode::from(policy.mode).into(),
        roots: policy.roots.iter().map(root_to).collect(),
        signer: policy.signer.clone(),
        lifetime_s: policy.lifetime_s,
    }
}

pub(crate) fn root_to(root: &Root) -> meta::Root {
    meta::Root { id: root.id.clone(), certificate: root.certificate.clone() }
}

fn policy_from(policy: &SecurityPolicy) -> Result<Policy, IdentityError> {
    let roots = policy.roots.iter().map(|root| Root::from_pem(&root.certificate)).collect::<Result<_, _>>()?;
    let SecurityPolicy { serial, lifetime_s, .. } = *policy;
    Ok(Policy { serial, mode: policy.security_mode(), roots, signer: policy.signer.clone(), lifetime_s })
}

pub(crate) fn credential_of(certificate: &Certificate, policy_serial: u64) -> Option<Credential> {
    let (principal, root) = (certificate.caller.principal.to_string(), certificate.caller.root.clone());
    Some(Credential { principal, root, expires_at_s: certificate.expires_at_s, policy_serial, transient: false })
}

/// Signs this member's certificate again if that is due. `epoch` is that of the latest revocation that it knows. Whatever
/// is signed on this host without the metadata service takes its epoch from this certificate, so it must not be older.
pub(crate) fn renew_if_due(credentials: &Credentials, epoch: Epoch) -> Result<(), IdentityError> {
    let Some(own) = credentials.reload()? else { return Ok(()) };
    let Identity { certificate, policy, .. } = &*own;
    let is_due = now_s() >= certificate.renew_at_s(policy.lifetime_s) || certificate.is_from_the_future();
    if !is_due && certificate.caller.root == policy.signer && certificate.caller.issued >= epoch {
        return Ok(());
    }
    let grant = Grant {
        principal: own.principal(),
        public_key: &certificate.public_key,
        epoch: epoch.max(certificate.caller.issued),
        now_s: now_s(),
        lifetime_s: policy.lifetime_s,
    };
    credentials.store_certificate(&credentials.authority().sign(&policy.signer, &grant)?)?;
    tracing::info!(principal = %own.principal(), "renewed the TLS certificate");
    Ok(())
}

pub(crate) struct OwnCredentials {
    pub(crate) me: u64,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) gateway: Gateway,
    pub(crate) peers: Arc<Peers>,
    pub(crate) security: watch::Receiver<Arc<Security>>,
}

impl OwnCredentials {
    /// Runs until it is dropped, or the driver stops.
    pub(crate) async fn run(mut self) {
        let (mut reported, mut files) = (String::new(), self.credentials.changes());
        loop {
            self.security.mark_unchanged();
            files.mark_unchanged();
            let sleep = match self.reconcile().await {
                Ok(sleep) => sleep,
                // Other tasks report a lost quorum.
                Err(Error::Call(error)) => {
                    tracing::debug!(%error, "cannot record the member's certificate");
                    RETRY_INTERVAL
                }
                Err(error) => {
                    if reported != error.to_string() {
                        reported = error.to_string();
                        tracing::warn!(%error, "cannot renew the metadata member's TLS credentials");
                    }
                    RETRY_INTERVAL
                }
            };
            tokio::select! {
                changed = self.security.changed() => if changed.is_err() { return },
                _ = files.changed() => {}
                () = tokio::time::sleep(sleep) => {}
            }
        }
    }

    /// Returns how long there is nothing to do.
    async fn reconcile(&self) -> Result<Duration, Error> {
        let Some(before) = self.credentials.reload()? else { return Ok(ENROLMENT_INTERVAL) };
        let stored = self.gateway.local(|machine, _| machine.security_policy().cloned()).await?.unwrap_or_default();
        let epoch = self.security.borrow().revoked.values().map(|revoked| revoked.epoch).max().unwrap_or_default();
        let follows = !is_behind(&stored, &before.policy);
        if follows && stored.serial > before.policy.serial && shares_root(&stored, &before.policy) {
            self.credentials.store_policy(&policy_from(&stored)?)?;
        }
        let own = self.credentials.reload()?.unwrap_or(before);
        let has_keys = own.policy.mode == SecurityMode::Off || self.fetch_keys(&own.policy).await?;
        renew_if_due(&self.credentials, epoch)?;
        let own = self.credentials.reload()?.unwrap_or(own);
        if !follows {
            self.impose(&own.policy).await?;
        }
        if !follows || !has_keys {
            return Ok(RETRY_INTERVAL);
        }
        if stored.serial > 0 && own.policy.serial == stored.serial {
            let record =
                RecordCredential { credential: credential_of(&own.certificate, stored.serial), member: self.me };
            let asked = record.clone();
            if !self.gateway.local(move |machine, _| machine.has_recorded(&asked)).await? {
                self.gateway.propose_once(command(Payload::RecordCredential(record), String::new())).await?;
            }
        }
        let wait_s = own.certificate.renew_at_s(own.policy.lifetime_s).saturating_sub(now_s());
        Ok(Duration::from_secs(wait_s).clamp(RETRY_INTERVAL, MAX_SLEEP))
    }

    /// Writes this member's policy into the state, if it leads. A quorum has then accepted its certificate.
    async fn impose(&self, own: &Policy) -> Result<(), CallError> {
        if !self.gateway.leadership().surely || !self.gateway.progress().version.allows(Feature::MutualTls) {
            return Ok(());
        }
        // Read after `own` was, so a state that is only lagging has caught up.
        let stored = self.gateway.read(|machine, _| machine.security_policy().cloned()).await?;
        if is_behind(&stored.unwrap_or_default(), own) {
            tracing::warn!(
                signer = own.signer,
                "the stored security policy is out of date; replacing it with this member's"
            );
            self.gateway.propose_as_leader(command(Payload::AdoptPolicy(policy_to(own)), String::new())).await?;
        }
        Ok(())
    }

    /// Gets the keys of the trusted roots, and deletes those of retired ones. Returns whether it has them all.
    async fn fetch_keys(&self, policy: &Policy) -> Result<bool, IdentityError> {
        let authority = self.credentials.authority();
        let (present, security) = (authority.roots()?, Arc::clone(&self.security.borrow()));
        let trusted = |root: &Root| policy.roots.iter().any(|trusted| trusted.id == root.id);
        let mut retired = present.iter().filter(|root| security.retired_roots.contains(&root.id) && !trusted(root));
        retired.try_for_each(|root| authority.remove(root))?;
        let mut complete = true;
        for root in policy.roots.iter().filter(|root| present.iter().all(|own| own.id != root.id)) {
            match self.ask_for_key(root).await {
                Some(key) => authority.store(root, &key)?,
                None => complete = false,
            }
        }
        Ok(complete)
    }

    async fn ask_for_key(&self, root: &Root) -> Option<String> {
        for channel in self.peers.members().iter().filter_map(|member| self.peers.channel(member.id)) {
            let mut client = SecurityClient::new(channel);
            let asked = client.get_root_key(GetRootKeyRequest { id: root.id.clone() });
            if let Ok(Ok(reply)) = tokio::time::timeout(KEY_TIMEOUT, asked).await {
                return Some(reply.into_inner().private_key);
            }
        }
        None
    }
}

fn shares_root(stored: &SecurityPolicy, own: &Policy) -> bool {
    stored.roots.iter().any(|root| own.roots.iter().any(|own| own.id == root.id))
}

/// Whether the state is older than the directory, as after a restore, or the CA was replaced because its key was lost.
fn is_behind(stored: &SecurityPolicy, own: &Policy) -> bool {
    stored.serial < own.serial || (own.mode == SecurityMode::Enforced && !shares_root(stored, own))
}
