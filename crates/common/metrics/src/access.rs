//! Decides which clients of a TCP listener may read the metrics.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use cairn_identity::{Credentials, Peer};
use cairn_types::security::{Caller, Role, SecurityMode};
use http::StatusCode;

const REMEDY: &str = "scrape with HTTPS and a viewer's certificate (`cairn security issue viewer:NAME --out DIR`), and \
                      expect the server name metrics.cairn";

/// Looks up whether a certificate is revoked.
pub type RevocationCheck = Arc<dyn Fn(Caller) -> Pin<Box<dyn Future<Output = bool> + Send>> + Send + Sync>;

/// What a TCP listener needs to authenticate its clients. The default serves plaintext on loopback.
#[derive(Clone, Default)]
pub struct Access {
    /// The daemon's credentials. They may be enrolled later.
    pub credentials: Option<Arc<Credentials>>,
    /// `None` in a daemon that cannot read the cluster map: it serves a revoked certificate until that expires.
    pub is_revoked: Option<RevocationCheck>,
}

/// The answer to every request of a refused client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
}

fn unauthenticated(message: String) -> Refusal {
    Refusal { status: StatusCode::UNAUTHORIZED, message }
}

impl Access {
    /// Checks the client of a connection, which is over loopback or not.
    pub(crate) async fn check(&self, peer: Peer, mode: SecurityMode, is_loopback: bool) -> Result<(), Refusal> {
        let caller = match peer {
            Peer::Plain if is_loopback && mode != SecurityMode::Enforced => return Ok(()),
            Peer::Plain if mode == SecurityMode::Off => {
                let cause =
                    "this daemon has no certificate yet, and serves plaintext metrics only on a loopback address";
                return Err(unauthenticated(format!("{cause}; see `cairn security status`")));
            }
            Peer::Plain => return Err(unauthenticated(format!("these metrics need TLS; {REMEDY}"))),
            Peer::Anonymous => {
                return Err(unauthenticated(format!("these metrics need a client certificate; {REMEDY}")));
            }
            Peer::Expired(_, cause) | Peer::Rejected(cause) => return Err(unauthenticated(cause)),
            Peer::Verified(certificate) => certificate.caller,
        };
        let principal = caller.principal.clone();
        if !matches!(principal.role(), Role::Viewer | Role::Admin) {
            let message = format!("{principal} may not read metrics; {REMEDY}");
            return Err(Refusal { status: StatusCode::FORBIDDEN, message });
        }
        match &self.is_revoked {
            Some(is_revoked) if is_revoked(caller).await => Err(unauthenticated(format!(
                "the certificate of {principal} is revoked; ask an administrator for a new one"
            ))),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_identity::Certificate;
    use cairn_types::Epoch;

    use super::*;

    fn certificate(principal: &str) -> Certificate {
        let caller = Caller { principal: principal.parse().unwrap(), issued: Epoch(1), root: String::new() };
        Certificate { caller, issued_at_s: 0, expires_at_s: 0, public_key: Vec::new() }
    }

    async fn status(peer: Peer, mode: SecurityMode, is_loopback: bool) -> u16 {
        let is_revoked: RevocationCheck =
            Arc::new(|caller| Box::pin(async move { caller.principal.name() == "revoked" }));
        let access = Access { credentials: None, is_revoked: Some(is_revoked) };
        access.check(peer, mode, is_loopback).await.map_or_else(|refusal| refusal.status.as_u16(), |()| 200)
    }

    #[tokio::test]
    async fn plaintext_is_served_only_on_loopback_and_until_security_is_enforced() {
        for (mode, on_loopback) in
            [(SecurityMode::Off, 200), (SecurityMode::Permissive, 200), (SecurityMode::Enforced, 401)]
        {
            assert_eq!(status(Peer::Plain, mode, true).await, on_loopback, "{mode}");
            assert_eq!(status(Peer::Plain, mode, false).await, 401, "{mode}");
        }
    }

    #[tokio::test]
    async fn tls_needs_a_valid_certificate_of_a_viewer_or_an_admin() {
        for role in Role::ALL {
            let expected = if [Role::Viewer, Role::Admin].contains(&role) { 200 } else { 403 };
            let peer = Peer::Verified(certificate(&format!("{role}:a")));
            assert_eq!(status(peer, SecurityMode::Enforced, false).await, expected, "{role}");
        }
        let expired = Peer::Expired(certificate("viewer:a"), String::new());
        for peer in
            [Peer::Anonymous, expired, Peer::Rejected(String::new()), Peer::Verified(certificate("viewer:revoked"))]
        {
            assert_eq!(status(peer.clone(), SecurityMode::Permissive, true).await, 401, "{peer:?}");
        }
    }
}
