//! Authentication of callers, and authorization by method. `cairn_meta_core::access` authorizes by object.

pub(crate) mod etcd_keys;
pub(crate) mod listener;
mod methods;

use std::sync::Arc;
use std::task::{Context, Poll};

use cairn_identity::{Certificate, Credentials, Peer};
use cairn_types::security::{Principal, Role, Security, SecurityMode};
use futures::future::{Either, Ready, ready};
use tokio::sync::watch;
use tonic::body::Body;
use tonic::{Code, Request, Status};
use tower::{Layer, Service};

use self::listener::{Client, PlaintextClients};
use crate::services::errors::explained;

/// Decides about connections and calls. It is also the tower layer in front of every service.
#[derive(Clone)]
pub(crate) struct Access {
    pub(crate) credentials: Option<Arc<Credentials>>,
    /// The map's security section, as far as this member has applied the log.
    pub(crate) security: watch::Receiver<Arc<Security>>,
    pub(crate) plaintext: PlaintextClients,
}

/// The verified certificate of a call, as a request extension.
#[derive(Clone)]
struct Authenticated(Arc<Certificate>);

/// The certificate of the caller; `None` for a plaintext caller, which may do everything until TLS is enforced.
pub(crate) fn certificate<T>(request: &Request<T>) -> Option<&Certificate> {
    request.extensions().get::<Authenticated>().map(|authenticated| &*authenticated.0)
}

pub(crate) fn principal<T>(request: &Request<T>) -> Option<&Principal> {
    certificate(request).map(|certificate| &certificate.caller.principal)
}

/// The owner whose objects alone this caller may see.
pub(crate) fn tenant<T>(request: &Request<T>) -> Option<String> {
    principal(request).filter(|principal| principal.role() == Role::Tenant).map(ToString::to_string)
}

/// For a method whose request decides which roles may send it.
pub(crate) fn require<T>(request: &Request<T>, roles: &[Role], what: &str) -> Result<(), Status> {
    match principal(request) {
        Some(principal) if !roles.contains(&principal.role()) => Err(denied(principal, what, roles)),
        _ => Ok(()),
    }
}

fn denied(principal: &Principal, what: &str, roles: &[Role]) -> Status {
    let remedy = match roles {
        [] => "no role may; check that this program is not newer than the cluster".to_owned(),
        _ => format!("that needs the role {}", roles.iter().map(|role| role.as_str()).collect::<Vec<_>>().join(" or ")),
    };
    explained(Code::PermissionDenied, &format!("{principal} may not {what}"), &remedy)
}

pub(crate) fn no_certificate() -> Status {
    explained(
        Code::Unauthenticated,
        "this cluster requires TLS with a client certificate",
        "pass a credential directory with --credentials or CAIRN_CREDENTIALS (`cairn security issue` writes one), \
         with a release that has that option",
    )
}

impl Access {
    pub(crate) fn new(credentials: Option<Arc<Credentials>>, security: watch::Receiver<Arc<Security>>) -> Self {
        Self { credentials, security, plaintext: PlaintextClients::default() }
    }

    /// A member that has stored `enforced` keeps to it whatever its state says.
    fn mode(&self) -> SecurityMode {
        self.security.borrow().mode.max(self.credentials.as_ref().map_or(SecurityMode::Off, |own| own.mode()))
    }

    fn decide<'a>(&self, peer: &'a Peer, path: &str) -> Result<Option<&'a Certificate>, Status> {
        let certificate = match peer {
            Peer::Plain if self.mode() != SecurityMode::Enforced => return Ok(None),
            Peer::Anonymous if path == methods::ENROL => return Ok(None),
            Peer::Plain | Peer::Anonymous => return Err(no_certificate()),
            Peer::Rejected(cause) => return Err(Status::unauthenticated(cause)),
            Peer::Verified(certificate) | Peer::Expired(certificate, _) => certificate,
        };
        let (caller, security) = (&certificate.caller, self.security.borrow());
        if security.is_revoked(caller) {
            let message = format!("the certificate of {} is revoked", caller.principal);
            let remedy = "an administrator must run `cairn security reinstate` and issue a new one";
            return Err(explained(Code::Unauthenticated, &message, remedy));
        }
        if !security.admits(caller) {
            let message = format!("the certificate of {} is from a CA that has been replaced", caller.principal);
            return Err(explained(Code::Unauthenticated, &message, "an administrator must issue a new one"));
        }
        if let Peer::Expired(_, cause) = peer
            && !methods::RENEWAL.contains(&path)
        {
            return Err(Status::unauthenticated(cause));
        }
        let roles = methods::roles(path);
        if !roles.contains(&caller.principal.role()) {
            let method: String = path.rsplit('/').next().unwrap_or_default().chars().take(64).collect();
            return Err(denied(&caller.principal, &format!("call {method}"), roles));
        }
        Ok(Some(certificate))
    }
}

impl<S> Layer<S> for Access {
    type Service = Guarded<S>;

    fn layer(&self, inner: S) -> Guarded<S> {
        Guarded { access: self.clone(), inner }
    }
}

/// A service that gets only the calls that [`Access`] allows.
#[derive(Clone)]
pub(crate) struct Guarded<S> {
    access: Access,
    inner: S,
}

impl<S: Service<http::Request<Body>, Response = http::Response<Body>>> Service<http::Request<Body>> for Guarded<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let Some(client) = request.extensions_mut().remove::<Client>() else {
            return Either::Right(ready(Ok(no_certificate().into_http())));
        };
        match self.access.decide(&client.peer, request.uri().path()) {
            Ok(certificate) => {
                if let Some(certificate) = certificate {
                    request.extensions_mut().insert(Authenticated(Arc::new(certificate.clone())));
                }
                request.extensions_mut().insert(client.tcp);
                Either::Left(self.inner.call(request))
            }
            Err(status) => {
                tracing::debug!(client = ?client.tcp.remote_addr(), error = status.message(), "refusing a call");
                Either::Right(ready(Ok(status.into_http())))
            }
        }
    }
}
