//! The `Security` gRPC service: the policy, certificates, grants and the audit log.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use cairn_identity::{Certificate, Credentials, Grant, IdentityError, Root, now_s};
use cairn_meta_core::{Machine, audit, security};
use cairn_proto::meta::change_security_request::Change;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::security_server::Security;
use cairn_proto::meta::{
    AcknowledgePolicyReply, AcknowledgePolicyRequest, CertificateReply, ChangeSecurityReply, ChangeSecurityRequest,
    Credential, EnrolRequest, GetRootKeyRequest, GetSecurityRequest, GrantAttachReply, GrantAttachRequest,
    IssueCertificateRequest, ListAuditEventsReply, ListAuditEventsRequest, RecordCredential, RenewCertificateRequest,
    RootKey, SecurityPolicy, SecurityStatus, WatchPolicyRequest,
};
use cairn_types::security::{Principal, Role, SecurityMode};
use cairn_types::{Epoch, Feature, PoolId};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

use super::Origin;
use super::errors::{explained, status};
use super::kv::unexpected_reply;
use super::meta::{FENCE_TIMEOUT, LEADERLESS, MetaService};
use crate::access::{self, Access, no_certificate};
use crate::leader::command;
use crate::own_credentials::{credential_of, root_to};

/// The longest service account token, in bytes.
const MAX_TOKEN_LEN: usize = 16 << 10;
/// The most enrolments in progress. Each one is a call to the Kubernetes API server for a caller that is still unknown.
pub(crate) const MAX_ENROLMENTS: usize = 16;
const REVIEW_TIMEOUT: Duration = Duration::from_secs(8);

/// Tells which principal a service account token stands for.
pub trait TokenReviewer: Debug + Send + Sync {
    /// The error is returned to the pod that enrols.
    fn review(&self, token: String) -> BoxFuture<'static, Result<Principal, Status>>;
}

pub(crate) struct SecurityService {
    pub(crate) meta: Arc<MetaService>,
    pub(crate) access: Access,
    pub(crate) reviewer: Option<Arc<dyn TokenReviewer>>,
    pub(crate) enrolments: Semaphore,
}

type Reply<T> = Result<Response<T>, Status>;

/// Another member may have the key, or a disk that works.
fn identity_status(error: IdentityError) -> Status {
    match error {
        IdentityError::Invalid(message) => Status::invalid_argument(message),
        other => Status::unavailable(other.to_string()),
    }
}

fn policy_of(machine: &Machine) -> SecurityPolicy {
    machine.security_policy().cloned().unwrap_or_default()
}

impl SecurityService {
    fn credentials(&self) -> Result<&Credentials, Status> {
        self.access.credentials.as_deref().ok_or_else(not_enrolled)
    }

    /// Signs a certificate under the current policy. It needs a quorum, so that no revocation is missed.
    async fn sign(&self, principal: &Principal, public_key: &[u8]) -> Result<CertificateReply, Status> {
        let asked = principal.clone();
        let allowed = self.meta.gateway.query(move |machine, _| {
            machine.check_enabled()?;
            machine.check_not_revoked(&asked)?;
            if asked.role() == Role::Tenant {
                machine.tenant(asked.name())?;
            }
            Ok((policy_of(machine), machine.map().epoch))
        });
        let (policy, epoch) = allowed.await.map_err(status)?;
        let grant = Grant { principal, public_key, epoch, now_s: now_s(), lifetime_s: policy.lifetime_s };
        let certificate = self.credentials()?.authority().sign(&policy.signer, &grant).map_err(identity_status)?;
        Ok(CertificateReply { certificate, policy: Some(policy) })
    }

    /// Signs a first certificate, and records it so that a CA rotation waits for it.
    async fn issue(
        &self,
        principal: &Principal,
        public_key: &[u8],
        transient: bool,
    ) -> Result<CertificateReply, Status> {
        let reply = self.sign(principal, public_key).await?;
        let certificate = Certificate::from_pem(&reply.certificate).map_err(identity_status)?;
        // A daemon acknowledges the policy when it runs. A person's directory has it from the start.
        let serial = reply.policy.as_ref().filter(|_| !principal.role().is_daemon()).map_or(0, |policy| policy.serial);
        self.record(&certificate, serial, transient).await?;
        Ok(reply)
    }

    async fn record(&self, certificate: &Certificate, serial: u64, transient: bool) -> Result<(), Status> {
        let credential = credential_of(certificate, serial).map(|credential| Credential { transient, ..credential });
        let record = RecordCredential { credential, member: 0 };
        let asked = record.clone();
        // While security is being enabled, a host has its certificates before the cluster has a policy.
        let needless =
            self.meta.gateway.read(move |machine, _| machine.map().security.is_off() || machine.has_recorded(&asked));
        if !needless.await.map_err(status)? {
            let record = command(Payload::RecordCredential(record), String::new());
            self.meta.gateway.propose_once(record).await.map_err(status)?;
        }
        Ok(())
    }

    /// Fills in the root of a change. Returns one that it has created.
    fn complete(&self, change: &mut Option<Change>) -> Result<Option<Root>, Status> {
        match change {
            Some(Change::Enable(root)) if root.certificate.is_empty() => {
                let own = self.credentials()?.reload().map_err(identity_status)?.ok_or_else(not_enrolled)?;
                *root = own.policy.roots.first().map(root_to).ok_or_else(not_enrolled)?;
                Ok(None)
            }
            Some(Change::Enable(root)) => {
                *root = root_to(&Root::from_pem(&root.certificate).map_err(identity_status)?);
                Ok(None)
            }
            Some(Change::BeginRotation(root)) => {
                let created = self.credentials()?.authority().create_root().map_err(identity_status)?;
                *root = root_to(&created);
                Ok(Some(created))
            }
            _ => Ok(None),
        }
    }
}

fn not_enrolled() -> Status {
    let remedy = "run `cairn security enable` on the cluster's first host, without --meta";
    explained(Code::FailedPrecondition, "this metadata member has no storage CA", remedy)
}

#[tonic::async_trait]
impl Security for SecurityService {
    async fn get_security(&self, _: Request<GetSecurityRequest>) -> Reply<SecurityStatus> {
        let found = self.meta.gateway.query(|machine, state| machine.security_status(state, now_s()));
        let mut found = found.await.map_err(status)?;
        if found
            .policy
            .as_ref()
            .is_some_and(|policy| policy.security_mode() == SecurityMode::Permissive && policy.roots.len() == 1)
        {
            found.waiting_for.extend(self.access.plaintext.describe());
        }
        Ok(Response::new(found))
    }

    async fn change_security(&self, request: Request<ChangeSecurityRequest>) -> Reply<ChangeSecurityReply> {
        let origin = Origin::of(&request);
        let mut request = request.into_inner();
        let plaintext = self.access.plaintext.describe();
        if matches!(request.change, Some(Change::Enforce(_))) && !request.force && !plaintext.is_empty() {
            let found = self.meta.gateway.query(|machine, state| machine.security_status(state, now_s()));
            let waiting_for = [found.await.map_err(status)?.waiting_for, plaintext].concat();
            return Err(status(security::not_ready("enforce TLS", &waiting_for).into()));
        }
        let (created, mutation) = (self.complete(&mut request.change)?, request.mutation.take());
        let answer = self.meta.carry_out("ChangeSecurity", Payload::ChangeSecurity(request), mutation, origin).await;
        if let Some(root) = created {
            // A retry is answered with the root of the first attempt. After an unknown outcome the key must stay.
            let unused = match &answer {
                Ok(Answer::ChangeSecurity(reply)) => {
                    reply.policy.iter().flat_map(|p| &p.roots).all(|r| r.id != root.id)
                }
                Ok(_) => false,
                Err(refused) => refused.code() == Code::FailedPrecondition,
            };
            if unused {
                self.credentials()?.authority().remove(&root).map_err(identity_status)?;
            }
        }
        let Answer::ChangeSecurity(reply) = answer? else { return Err(unexpected_reply()) };
        let deadline = Instant::now() + FENCE_TIMEOUT;
        for pool in &reply.fenced_pools {
            let again = "check `cairn health`; the revocation is stored, and each OSD applies it with that map";
            self.meta.wait_for_fence(PoolId(*pool), Epoch(reply.epoch), deadline, again).await?;
        }
        Ok(Response::new(reply))
    }

    type WatchPolicyStream = BoxStream<'static, Result<SecurityPolicy, Status>>;

    async fn watch_policy(&self, request: Request<WatchPolicyRequest>) -> Reply<Self::WatchPolicyStream> {
        // A policy is only worth storing if it came over TLS.
        access::certificate(&request).ok_or_else(no_certificate)?;
        let (gateway, mut changes) = (self.meta.gateway.clone(), self.access.security.clone());
        changes.mark_changed();
        let policies = futures::stream::unfold((gateway, changes, 0), async |(gateway, mut changes, sent)| {
            loop {
                changes.changed().await.ok()?;
                let policy = gateway.local(|machine, _| policy_of(machine)).await.ok()?;
                if policy.serial > sent {
                    let serial = policy.serial;
                    return Some((Ok(policy), (gateway, changes, serial)));
                }
            }
        });
        let (gateway, stop) = (self.meta.gateway.clone(), self.meta.stop.clone());
        let end = async move { stop.run_until_cancelled(gateway.leader_lost(LEADERLESS)).await };
        Ok(Response::new(policies.take_until(end).boxed()))
    }

    async fn acknowledge_policy(&self, request: Request<AcknowledgePolicyRequest>) -> Reply<AcknowledgePolicyReply> {
        self.record(access::certificate(&request).ok_or_else(no_certificate)?, request.get_ref().serial, false).await?;
        Ok(Response::new(AcknowledgePolicyReply {}))
    }

    async fn issue_certificate(&self, request: Request<IssueCertificateRequest>) -> Reply<CertificateReply> {
        // Even in permissive mode: a certificate would outlast the plaintext access.
        access::certificate(&request).ok_or_else(no_certificate)?;
        let asked = request.get_ref();
        let principal = asked.principal.parse().map_err(|error| Status::invalid_argument(format!("{error}")))?;
        let issued = self.issue(&principal, &asked.public_key, false).await;
        Origin::of(&request).audit(&self.meta.gateway, "issue-certificate", &asked.principal, &issued).await;
        issued.map(Response::new)
    }

    async fn renew_certificate(&self, request: Request<RenewCertificateRequest>) -> Reply<CertificateReply> {
        let certificate = access::certificate(&request).ok_or_else(no_certificate)?;
        // This member may lag, and so not know yet that the certificate is revoked.
        let caller = certificate.caller.clone();
        if !self.meta.gateway.read(move |machine, _| machine.map().security.admits(&caller)).await.map_err(status)? {
            return Err(Status::unauthenticated(format!(
                "the certificate of {} is revoked",
                certificate.caller.principal
            )));
        }
        self.sign(&certificate.caller.principal, &certificate.public_key).await.map(Response::new)
    }

    async fn enrol(&self, request: Request<EnrolRequest>) -> Reply<CertificateReply> {
        let reviewer = self.reviewer.as_ref().ok_or_else(|| {
            let remedy = "enrol a host with `cairn security enrol`";
            explained(
                Code::FailedPrecondition,
                "this cluster does not run on Kubernetes, so it accepts no pod tokens",
                remedy,
            )
        })?;
        let origin = Origin::of(&request);
        let EnrolRequest { token, public_key } = request.into_inner();
        if token.is_empty() || token.len() > MAX_TOKEN_LEN {
            return Err(Status::invalid_argument(format!("a service account token has 1 to {MAX_TOKEN_LEN} bytes")));
        }
        let _permit = self.enrolments.try_acquire().map_err(|_| Status::unavailable("too many pods are enrolling"))?;
        let reviewed = tokio::time::timeout(REVIEW_TIMEOUT, reviewer.review(token)).await;
        let principal = reviewed
            .map_err(|_| Status::unavailable("the Kubernetes API server did not review the token in time"))??;
        // OSDs and attach daemons stay on their nodes, and keep their keys there.
        let issued = self.issue(&principal, &public_key, !matches!(principal.role(), Role::Osd | Role::Node)).await;
        // A revoked pod keeps trying, which would flood the log.
        if issued.is_ok() {
            let origin = Origin { principal: Some(principal.clone()), ..origin };
            origin.audit(&self.meta.gateway, "enrol", &principal.to_string(), &issued).await;
        }
        issued.map(Response::new)
    }

    async fn get_root_key(&self, request: Request<GetRootKeyRequest>) -> Reply<RootKey> {
        let caller = access::certificate(&request).ok_or_else(no_certificate)?.caller.clone();
        if !self.meta.gateway.read(move |machine, _| machine.map().security.admits(&caller)).await.map_err(status)? {
            return Err(Status::unauthenticated("the member's certificate is revoked"));
        }
        let private_key =
            self.credentials()?.authority().private_key(&request.get_ref().id).map_err(identity_status)?;
        Ok(Response::new(RootKey { private_key }))
    }

    async fn grant_attach(&self, request: Request<GrantAttachRequest>) -> Reply<GrantAttachReply> {
        let needed = self
            .meta
            .gateway
            .read(|machine, _| machine.map().allows(Feature::MutualTls) && !machine.map().security.is_off());
        if needed.await.map_err(status)? {
            let origin = Origin::of(&request);
            let mut request = request.into_inner();
            let mutation = request.mutation.take();
            self.meta.carry_out("GrantAttach", Payload::GrantAttach(request), mutation, origin).await?;
        }
        Ok(Response::new(GrantAttachReply {}))
    }

    async fn list_audit_events(&self, request: Request<ListAuditEventsRequest>) -> Reply<ListAuditEventsReply> {
        let request = request.into_inner();
        let page = self.meta.gateway.query(move |_, state| Ok(audit::events(state, &request)?));
        page.await.map(Response::new).map_err(status)
    }
}
