//! The origin of a call, as commands and the audit log carry it.

use cairn_meta_core::audit::printable;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::{AuditEvent, Command};
use cairn_types::security::{Principal, Role};
use cairn_types::{ClusterVersion, Feature};
use tonic::{Request, Status};

use super::request_id;
use crate::access;
use crate::gateway::Gateway;
use crate::leader::command;

/// The default stands for the service itself.
#[derive(Clone, Default)]
pub(crate) struct Origin {
    pub(crate) request_id: String,
    /// `None`: a plaintext caller.
    pub(crate) principal: Option<Principal>,
}

impl Origin {
    pub(crate) fn of<T>(request: &Request<T>) -> Self {
        Self { request_id: request_id(request), principal: access::principal(request).cloned() }
    }

    fn name(&self) -> String {
        self.principal.as_ref().map(ToString::to_string).unwrap_or_default()
    }

    /// `version` is the cluster version as this member knows it.
    pub(crate) fn command(&self, payload: Payload, version: ClusterVersion) -> Command {
        let mut command = command(payload, self.request_id.clone());
        // Metadata from before version 6 may be restored into a secure cluster. The roles that `apply` need not restrict
        // then bring it up and finalize it. For the others a lagging member must never leave the principal out.
        let trusted = |principal: &Principal| matches!(principal.role(), Role::Admin | Role::Meta | Role::Osd);
        if self.principal.as_ref().is_some_and(|principal| version.allows(Feature::MutualTls) || !trusted(principal)) {
            command.principal = self.name();
            command.version = command.version.max(Feature::MutualTls.version().0);
        }
        command
    }

    /// Writes an audited call to this member's log, from where it can be kept for longer than the state keeps it.
    pub(crate) fn log(&self, action: &str, target: &str, error: &str) {
        if let Some(principal) = &self.principal {
            let (target, error) = (printable(target), printable(error));
            tracing::info!(%principal, action, target, error, request_id = self.request_id, "audit");
        }
    }

    /// Audits a call that is no command of its own. It has been carried out, so a failure here does not fail it.
    pub(crate) async fn audit<T>(&self, gateway: &Gateway, action: &str, target: &str, result: &Result<T, Status>) {
        let error = result.as_ref().err().map(|status| printable(status.message())).unwrap_or_default();
        self.log(action, target, &error);
        // Without a quorum the call has failed, and waiting for one would only delay its error.
        let unavailable = result.as_ref().is_err_and(|status| status.code() == tonic::Code::Unavailable);
        if unavailable || !gateway.local(|machine, _| !machine.map().security.is_off()).await.unwrap_or(false) {
            return;
        }
        let (principal, request_id) = (self.name(), self.request_id.clone());
        let (action, target) = (action.to_owned(), printable(target));
        let event = AuditEvent { principal, action, target, error, request_id, ..AuditEvent::default() };
        if let Err(error) = gateway.propose_once(command(Payload::RecordAuditEvent(event), String::new())).await {
            tracing::warn!(%error, request_id = self.request_id, "cannot store an audit event; it is only in this log");
        }
    }
}
