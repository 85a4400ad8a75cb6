//! HTTP endpoints for kubelet probes.
//!
//! `/healthz` succeeds while the driver answers `Probe` on its socket and its registration socket, once created, exists:
//! a restart repairs both. `/readyz` also requires that the kubelet has accepted the registration.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cairn_proto::csi::ProbeRequest;
use cairn_proto::csi::identity_client::IdentityClient;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::registration::Registration;
use crate::socket::lazy_channel;

/// Connections served at once; more wait in the listen queue.
const MAX_CONNECTIONS: usize = 32;
/// For reading the request, the check and the response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// The smallest read buffer that hyper accepts; it limits the size of a request.
const MAX_REQUEST_BYTES: usize = 8192;
/// Pause after a failed `accept`, which usually means that file descriptors ran out.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// What the probes check.
pub(crate) struct Health {
    /// The driver's socket.
    pub(crate) endpoint: PathBuf,
    /// Absent where the driver does not register itself.
    pub(crate) registration: Option<Registration>,
}

impl Health {
    /// Answers probes until the future is dropped.
    pub(crate) async fn serve(self, listener: TcpListener) -> Infallible {
        let (health, mut connections) = (Arc::new(self), JoinSet::new());
        loop {
            tokio::select! {
                Some(_) = connections.join_next() => {}
                accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                    Ok((stream, _)) => drop(connections.spawn(Arc::clone(&health).serve_connection(stream))),
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a health probe");
                        tokio::time::sleep(ACCEPT_RETRY).await;
                    }
                },
            }
        }
    }

    async fn serve_connection(self: Arc<Self>, stream: TcpStream) {
        let service = service_fn(|request| {
            let health = Arc::clone(&self);
            async move { Ok::<_, Infallible>(health.respond(request.uri().path().to_owned()).await) }
        });
        let mut server = hyper::server::conn::http1::Builder::new();
        server.keep_alive(false).max_buf_size(MAX_REQUEST_BYTES);
        let _ = tokio::time::timeout(CONNECTION_TIMEOUT, server.serve_connection(TokioIo::new(stream), service)).await;
    }

    async fn respond(&self, path: String) -> Response<String> {
        let failed = |cause| (StatusCode::SERVICE_UNAVAILABLE, cause);
        let outcome = match path.as_str() {
            "/healthz" => self.check_live().await.map_err(failed),
            "/readyz" => self.check_ready().await.map_err(failed),
            _ => Err((StatusCode::NOT_FOUND, "the paths are /healthz and /readyz".to_owned())),
        };
        let (status, text) = outcome.err().unwrap_or((StatusCode::OK, "ok".to_owned()));
        let mut response = Response::new(text + "\n");
        *response.status_mut() = status;
        response
    }

    async fn check_live(&self) -> Result<(), String> {
        let probed = IdentityClient::new(lazy_channel(self.endpoint.clone())).probe(ProbeRequest {}).await;
        let outcome = probed
            .map_err(|status| format!("no answer on {}: {}", self.endpoint.display(), status.message()))
            .and_then(|_| self.registration.as_ref().map_or(Ok(()), Registration::check_socket));
        // The kubelet's event has only the status code.
        outcome.inspect_err(|cause| tracing::warn!(cause, "CSI driver health check failed"))
    }

    async fn check_ready(&self) -> Result<(), String> {
        self.check_live().await?;
        self.registration.as_ref().map_or(Ok(()), Registration::check_accepted)
    }
}
