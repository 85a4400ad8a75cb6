//! gRPC connections to and from metadata members. Endpoints are written `http://`, and the credentials decide about TLS.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use cairn_types::security::{Role, SecurityMode};
use futures::future::BoxFuture;
use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt;

use crate::socket::Socket;
use crate::stream::{Stream, accept_with};
use crate::{Credentials, Identity, IdentityError, Peer, Root, explain, now_s, server_name, tls};

/// A handshake failed because of a certificate, so trying the same member again is pointless.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Untrusted(String);

impl Untrusted {
    /// The message, if this is among the causes of a failed call.
    #[must_use]
    pub fn cause_of(error: &(dyn std::error::Error + 'static)) -> Option<String> {
        let mut causes = std::iter::successors(Some(error), |error| error.source());
        causes.find_map(|cause| cause.downcast_ref::<Self>()).map(ToString::to_string)
    }
}

type DialError = Box<dyn std::error::Error + Send + Sync>;

/// A lazy channel to a metadata member. Each connection uses the credentials as they are then.
#[must_use]
pub fn channel(endpoint: &Endpoint, credentials: Option<Arc<Credentials>>) -> Channel {
    channel_over(endpoint, tcp_connector(), credentials)
}

/// The same with other TCP options.
#[must_use]
pub fn channel_over(endpoint: &Endpoint, tcp: HttpConnector, credentials: Option<Arc<Credentials>>) -> Channel {
    lazy(endpoint, Arc::new(move |uri| Box::pin(dial(tcp.clone(), uri, credentials.clone(), Role::Meta))))
}

/// Like [`channel`], to a daemon of another role.
#[must_use]
pub fn channel_to(role: Role, endpoint: &Endpoint, credentials: Option<Arc<Credentials>>) -> Channel {
    lazy(endpoint, Arc::new(move |uri| Box::pin(dial(tcp_connector(), uri, credentials.clone(), role))))
}

/// A channel that verifies the member and sends no certificate, for enrolment.
///
/// # Errors
/// When a root is damaged.
pub fn anonymous_channel(endpoint: &Endpoint, roots: &[Root]) -> Result<Channel, IdentityError> {
    let config = tls::anonymous_client(roots)?;
    let connect = move |uri| -> BoxFuture<'static, _> {
        let config = Arc::clone(&config);
        Box::pin(async move { handshake(connect(tcp_connector(), uri).await?, config, Role::Meta).await })
    };
    Ok(lazy(endpoint, Arc::new(connect)))
}

type Dial = Arc<dyn Fn(Uri) -> BoxFuture<'static, Result<Stream, DialError>> + Send + Sync>;

fn lazy(endpoint: &Endpoint, dial: Dial) -> Channel {
    endpoint.connect_with_connector_lazy(tower::service_fn(move |uri| {
        futures::TryFutureExt::map_ok(dial(uri), TokioIo::new)
    }))
}

fn tcp_connector() -> HttpConnector {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector
}

async fn connect(tcp: HttpConnector, uri: Uri) -> Result<Socket, DialError> {
    Ok(Socket(tcp.oneshot(uri).await?.into_inner()))
}

async fn dial(
    tcp: HttpConnector,
    uri: Uri,
    credentials: Option<Arc<Credentials>>,
    role: Role,
) -> Result<Stream, DialError> {
    let socket = connect(tcp.clone(), uri.clone()).await?;
    let Some(credentials) = credentials else { return Ok(Stream::new(socket)) };
    let Some(identity) = credentials.current().map_err(|error| Untrusted(error.to_string()))? else {
        return Ok(Stream::new(socket).until(until_enrolled(&credentials)));
    };
    match handshake(socket, identity.client_config(), role).await {
        // The member serves an expired certificate nothing but its renewal, so dial again after that.
        Ok(stream) if identity.certificate.expires_at_s < now_s() + EXPIRY_MARGIN.as_secs() => {
            let expires_at_s = identity.certificate.expires_at_s;
            Ok(stream.until(until(&credentials, move |new| new.certificate.expires_at_s != expires_at_s)))
        }
        // The member is not enrolled yet. It closes this connection when it is.
        Err(error) if identity.policy.mode == SecurityMode::Permissive && error.is::<NoTls>() => {
            let stream = Stream::new(connect(tcp, uri).await?);
            Ok(stream.until(until(&credentials, |new| new.policy.mode == SecurityMode::Enforced)))
        }
        other => other,
    }
}

/// A certificate this close to its expiry may have expired on the member's clock.
const EXPIRY_MARGIN: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
#[error(
    "the TLS handshake failed ({0}); check that the address is that of a {daemon} with TLS enabled",
    daemon = if *.1 == Role::Meta { "metadata member" } else { .1.as_str() }
)]
struct NoTls(io::Error, Role);

async fn handshake(socket: Socket, config: Arc<ClientConfig>, role: Role) -> Result<Stream, DialError> {
    let error = match TlsConnector::from(config).connect(server_name(role), socket).await {
        Ok(tls) => return Ok(Stream::new(tls)),
        Err(error) => error,
    };
    Err(match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(cause @ rustls::Error::InvalidCertificate(_)) => Untrusted(explain(cause)).into(),
        _ => NoTls(error, role).into(),
    })
}

/// Completes when this process starts to use TLS. Its plaintext connections end then, and are dialled again.
#[must_use]
pub fn until_enrolled(credentials: &Credentials) -> BoxFuture<'static, ()> {
    until(credentials, |identity| identity.policy.mode != SecurityMode::Off)
}

fn until(credentials: &Credentials, holds: impl Fn(&Identity) -> bool + Send + 'static) -> BoxFuture<'static, ()> {
    let mut changes = credentials.changes();
    Box::pin(async move {
        if changes.wait_for(move |identity| identity.as_deref().is_some_and(&holds)).await.is_err() {
            std::future::pending().await
        }
    })
}

/// Like [`crate::stream::accept`], and negotiates HTTP/2.
///
/// # Errors
/// When the handshake fails or takes too long.
pub async fn accept(tcp: TcpStream, identity: Option<&Identity>) -> io::Result<(Stream, Peer)> {
    accept_with(tcp, identity.map(|identity| (identity, identity.grpc_server_config()))).await
}
