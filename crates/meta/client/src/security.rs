//! The `Security` service, which needs cluster version 6.

use cairn_identity::{Credentials, IdentityError, Policy, Root};
use cairn_proto::meta;
use cairn_proto::meta::security_client::SecurityClient;
use cairn_types::Feature;
use cairn_types::security::Principal;
use tonic::Code;

use crate::calls::{ATTACH_ATTEMPT, ATTACH_TIMEOUT, ATTEMPT, TIMEOUT};
use crate::{MetaClient, MetaError};

/// The largest status: that of a cluster with the most credentials.
const MAX_STATUS_BYTES: usize = 32 << 20;

/// One call that is no mutation, or may be repeated.
macro_rules! call {
    ($client:expr, $name:ident, $request:expr) => {{
        let call = |channel, request| async move {
            SecurityClient::new(channel).max_decoding_message_size(MAX_STATUS_BYTES).$name(request).await
        };
        $client.call_upgraded(TIMEOUT, ATTEMPT, $request, call).await
    }};
}

/// Converts a policy for [`Credentials::enrol`].
///
/// # Errors
/// When a root is damaged.
pub fn policy_from(policy: &meta::SecurityPolicy) -> Result<Policy, MetaError> {
    let roots: Result<_, _> = policy.roots.iter().map(|root| Root::from_pem(&root.certificate)).collect();
    Ok(Policy {
        serial: policy.serial,
        mode: policy.security_mode(),
        roots: roots.map_err(|error| MetaError::Unreadable(error.to_string()))?,
        signer: policy.signer.clone(),
        lifetime_s: policy.lifetime_s,
    })
}

impl From<IdentityError> for MetaError {
    fn from(error: IdentityError) -> Self {
        let (remedy, reason) = (String::new(), String::new());
        Self::Refused { code: Code::Unauthenticated, message: error.to_string(), remedy, reason }
    }
}

impl MetaClient {
    /// The mode, the roots, the known certificates, the revocations and the tenants.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn security(&self) -> Result<meta::SecurityStatus, MetaError> {
        call!(self, get_security, meta::GetSecurityRequest {})
    }

    /// Changes the mode, revokes principals, rotates the CA or manages tenants.
    ///
    /// # Errors
    /// [`MetaError`]; refused until the upgrade is finalized.
    pub async fn change_security(
        &self,
        request: meta::ChangeSecurityRequest,
    ) -> Result<meta::ChangeSecurityReply, MetaError> {
        self.require_feature(Feature::MutualTls).await?;
        let call = |channel, request| async move { SecurityClient::new(channel).change_security(request).await };
        self.mutate(ATTACH_TIMEOUT, ATTACH_ATTEMPT, request, call).await
    }

    /// Signs a public key, whose private key may be on another host.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn issue_certificate(
        &self,
        principal: &Principal,
        public_key: &[u8],
    ) -> Result<meta::CertificateReply, MetaError> {
        let (principal, public_key) = (principal.to_string(), public_key.to_vec().into());
        call!(self, issue_certificate, meta::IssueCertificateRequest { principal, public_key })
    }

    /// Enrols a credential directory on this host.
    ///
    /// # Errors
    /// [`MetaError`], also when the directory cannot be written.
    pub async fn issue_into(&self, principal: &Principal, credentials: &Credentials) -> Result<(), MetaError> {
        let public_key = credentials.key()?.public_key().to_vec();
        let reply = self.issue_certificate(principal, &public_key).await?;
        Ok(credentials.enrol(&reply.certificate, &policy_from(&reply.policy.unwrap_or_default())?)?)
    }

    /// Allows a node to attach an unpublished volume once. It does nothing while security is off.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn grant_attach(&self, request: meta::GrantAttachRequest) -> Result<(), MetaError> {
        if self.credentials().is_none() && !self.cluster_version().await?.allows(Feature::MutualTls) {
            return Ok(());
        }
        let call = |channel, request| async move { SecurityClient::new(channel).grant_attach(request).await };
        match self.mutate(TIMEOUT, ATTEMPT, request, call).await {
            // The member runs an earlier release, so security is off.
            Err(error) if error.code() == Code::Unimplemented => Ok(()),
            result => result.map(|_| ()),
        }
    }

    /// A page of the audit log, oldest first.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn list_audit_events(
        &self,
        request: meta::ListAuditEventsRequest,
    ) -> Result<meta::ListAuditEventsReply, MetaError> {
        call!(self, list_audit_events, request)
    }

    pub(crate) async fn renew_certificate(&self) -> Result<meta::CertificateReply, MetaError> {
        call!(self, renew_certificate, meta::RenewCertificateRequest {})
    }

    pub(crate) async fn acknowledge_policy(&self, serial: u64) -> Result<(), MetaError> {
        call!(self, acknowledge_policy, meta::AcknowledgePolicyRequest { serial }).map(|_| ())
    }

    pub(crate) async fn watch_policy(&self) -> Result<tonic::Streaming<meta::SecurityPolicy>, MetaError> {
        call!(self, watch_policy, meta::WatchPolicyRequest {})
    }
}
