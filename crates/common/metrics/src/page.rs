//! The metrics registry and its HTTP listener.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::str::FromStr;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use cairn_identity::stream::Stream;
use cairn_types::security::SecurityMode;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus_client::collector::Collector;
use prometheus_client::registry::{Metric, Registry};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::access::{Access, Refusal};
use crate::process::Process;

const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// Maximum number of concurrent connections, including those in a handshake. Further clients wait.
const MAX_CONNECTIONS: usize = 64;
/// Time limit for one client's request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const PREFIX: &str = "cairn";
/// The last line of a page.
pub(crate) const END: &str = "# EOF\n";
/// The header in which Prometheus says how many seconds it waits.
pub(crate) const TIMEOUT_HEADER: &str = "x-prometheus-scrape-timeout-seconds";
/// The longest time that a source may take.
const MAX_SOURCE_TIMEOUT: Duration = Duration::from_secs(5);

/// The address of the metrics endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Listen {
    /// A TCP address. Plaintext is served only to connections over loopback.
    Tcp(SocketAddr),
    /// A unix socket.
    Unix(PathBuf),
}

impl FromStr for Listen {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(path) = text.strip_prefix("unix:") {
            return match path.is_empty() {
                true => Err("a unix socket needs a path: unix:/run/x.sock".to_owned()),
                false => Ok(Self::Unix(path.into())),
            };
        }
        text.parse().map(Self::Tcp).map_err(|_| format!("`{text}` is neither ADDRESS:PORT nor unix:/path"))
    }
}

impl Listen {
    /// Checks that a daemon can serve this address.
    ///
    /// # Errors
    /// When it is not a loopback address, and the daemon has no credential directory.
    pub fn check(&self, has_credentials: bool) -> Result<(), Error> {
        match self {
            Self::Tcp(address) if !address.ip().is_loopback() && !has_credentials => Err(Error::Exposed(*address)),
            _ => Ok(()),
        }
    }
}

impl std::fmt::Display for Listen {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Tcp(address) => write!(f, "{address}"),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

/// Why the metrics endpoint could not be started.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The address is in use or does not belong to this machine.
    #[error("cannot serve metrics on {0}: {1}")]
    Listen(Listen, std::io::Error),
    /// The address needs TLS, and the daemon has no credentials.
    #[error(
        "{0} can be reached from other machines, and without --credentials the metrics endpoint has no authentication; \
         pass --credentials, or use a loopback address or a unix socket"
    )]
    Exposed(SocketAddr),
}

type Source = Arc<dyn Fn(Duration) -> Pin<Box<dyn Future<Output = String> + Send>> + Send + Sync>;

/// A daemon's metrics registry. Clones share it. The default has no metrics at all.
#[derive(Clone, Default)]
pub struct Metrics {
    registry: Arc<Mutex<Registry>>,
    sources: Arc<Mutex<Vec<Source>>>,
}

/// The process-wide registry.
static INSTALLED: OnceLock<Metrics> = OnceLock::new();

/// Returns the process-wide registry, or `None` if metrics are disabled.
#[must_use]
pub fn installed() -> Option<&'static Metrics> {
    INSTALLED.get()
}

/// Sets the process-wide registry. Later calls have no effect.
pub fn install(metrics: &Metrics) {
    let _ = INSTALLED.set(metrics.clone());
}

impl Metrics {
    /// Creates the registry for a daemon with this role. It includes the process metrics.
    #[must_use]
    pub fn new(role: &'static str) -> Self {
        let labels = [("role".into(), role.into())].into_iter();
        let mut registry = Registry::with_labels(labels);
        registry.register_collector(Box::new(Process));
        Self { registry: Arc::new(Mutex::new(registry)), sources: Arc::default() }
    }

    /// Registers a metric as `cairn_<role's part>_<name>`. The caller keeps a clone and updates it.
    pub fn add(&self, name: &str, help: &str, metric: impl Metric) {
        self.registry(|registry| registry.sub_registry_with_prefix(PREFIX).register(name, help, metric));
    }

    /// Registers a collector whose metrics are computed on each scrape.
    pub fn ask(&self, collector: impl Collector + 'static) {
        self.registry(|registry| registry.sub_registry_with_prefix(PREFIX).register_collector(Box::new(collector)));
    }

    /// Registers a part of the page that is produced asynchronously on each scrape. `source` gets the time that it may take,
    /// and returns whole metrics in the text format, as [`crate::Gauges`] writes them.
    pub fn add_source<F>(&self, source: impl Fn(Duration) -> F + Send + Sync + 'static)
    where
        F: Future<Output = String> + Send + 'static,
    {
        let source: Source = Arc::new(move |timeout| Box::pin(source(timeout)));
        self.sources.lock().unwrap_or_else(PoisonError::into_inner).push(source);
    }

    fn registry<T>(&self, work: impl FnOnce(&mut Registry) -> T) -> T {
        work(&mut self.registry.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Renders the registered metrics and collectors in the text format, without the sources.
    #[must_use]
    pub fn text(&self) -> String {
        let mut text = String::new();
        self.registry(|registry| prometheus_client::encoding::text::encode(&mut text, registry))
            .expect("writing into a string does not fail");
        text
    }

    async fn page(&self, timeout: Duration) -> String {
        let sources = self.sources.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut page = String::new();
        for source in sources {
            page += &source(timeout).await;
        }
        page + &self.text()
    }

    /// Serves the metrics until `shutdown`. Replaces a stale socket left by a previous process.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub async fn serve(self, listen: Listen, access: Access, shutdown: CancellationToken) -> Result<(), Error> {
        let failed = |error| Error::Listen(listen.clone(), error);
        let readers = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        match &listen {
            Listen::Tcp(address) => {
                let listener = TcpListener::bind(address).await.map_err(failed)?;
                tracing::info!(at = %listen, "serving metrics");
                while let Some(accepted) = shutdown.run_until_cancelled(listener.accept()).await {
                    let accepted = accepted.map(|(tcp, _)| authenticate(tcp, access.clone()));
                    self.spawn_connection(&readers, accepted).await;
                }
            }
            Listen::Unix(path) => {
                let _ = std::fs::remove_file(path);
                let listener = UnixListener::bind(path).map_err(failed)?;
                tracing::info!(at = %listen, "serving metrics");
                while let Some(accepted) = shutdown.run_until_cancelled(listener.accept()).await {
                    self.spawn_connection(&readers, accepted.map(|(stream, _)| async { Some((stream, Ok(()))) })).await;
                }
                let _ = std::fs::remove_file(path);
            }
        }
        Ok(())
    }

    /// Serves one connection in its own task. Waits while the concurrency limit is reached.
    async fn spawn_connection<S, F>(&self, readers: &Arc<Semaphore>, accepted: std::io::Result<F>)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
        F: Future<Output = Option<(S, Result<(), Refusal>)>> + Send + 'static,
    {
        let Ok(authenticated) = accepted else {
            // Out of descriptors, most likely: wait for some to come back.
            tokio::time::sleep(Duration::from_millis(50)).await;
            return;
        };
        let permit = Arc::clone(readers).acquire_owned().await;
        let metrics = self.clone();
        tokio::spawn(async move {
            let _permit = permit;
            let Some((stream, verdict)) = authenticated.await else { return };
            let (metrics, verdict) = (&metrics, &verdict);
            let service =
                service_fn(|request| async move { Ok::<_, Infallible>(metrics.answer(request, verdict).await) });
            let mut server = hyper::server::conn::http1::Builder::new();
            server.timer(TokioTimer::new()).header_read_timeout(REQUEST_TIMEOUT).keep_alive(false);
            let served = server.serve_connection(TokioIo::new(stream), service);
            let _ = tokio::time::timeout(REQUEST_TIMEOUT, served).await;
        });
    }

    async fn answer(&self, request: Request<Incoming>, verdict: &Result<(), Refusal>) -> Response<Full<Bytes>> {
        let (request, _) = request.into_parts();
        let timeout = source_timeout(request.headers.get(TIMEOUT_HEADER).and_then(|value| value.to_str().ok()));
        let (status, text) = match (verdict, &request.method, request.uri.path()) {
            (Err(refusal), ..) => (refusal.status, format!("{}\n", refusal.message)),
            (_, &Method::GET, "/metrics") => (StatusCode::OK, self.page(timeout).await),
            (_, &Method::GET, _) => (StatusCode::NOT_FOUND, "not found; metrics are at /metrics\n".to_owned()),
            _ => (StatusCode::METHOD_NOT_ALLOWED, "method not allowed; use GET\n".to_owned()),
        };
        let mut response = Response::new(Full::new(Bytes::from(text)));
        *response.status_mut() = status;
        let content_type = header::HeaderValue::from_static(CONTENT_TYPE);
        response.headers_mut().insert(header::CONTENT_TYPE, content_type);
        response
    }
}

/// Leaves a third of the client's timeout for the rest, so that a source that hangs does not fail the whole scrape.
fn source_timeout(header: Option<&str>) -> Duration {
    let seconds = header.and_then(|text| text.parse::<f64>().ok());
    let share = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds * 2.0 / 3.0).ok());
    share.map_or(MAX_SOURCE_TIMEOUT, |share| share.min(MAX_SOURCE_TIMEOUT))
}

/// Completes the handshake, if there is one, and checks the client. `None`: the connection cannot be answered.
async fn authenticate(tcp: TcpStream, access: Access) -> Option<(Stream, Result<(), Refusal>)> {
    // Of the connection, not of the listener: a port-forward reaches a pod's 0.0.0.0 over loopback.
    let is_loopback = [tcp.local_addr(), tcp.peer_addr()]
        .iter()
        .all(|end| end.as_ref().is_ok_and(|end| end.ip().to_canonical().is_loopback()));
    let identity = access.credentials.as_ref().map_or(Ok(None), |credentials| credentials.current());
    let identity = identity.inspect_err(|error| tracing::warn!(%error, "cannot serve metrics")).ok()?;
    let accepted = cairn_identity::stream::accept(tcp, identity.as_deref()).await;
    let (stream, peer) = accepted.inspect_err(|error| tracing::debug!(%error, "metrics handshake failed")).ok()?;
    let mode = identity.map_or(SecurityMode::Off, |identity| identity.policy.mode);
    Some((stream, access.check(peer, mode, is_loopback).await))
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::counter::Counter;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[test]
    fn an_address_beyond_loopback_needs_credentials() {
        assert!(matches!("127.0.0.1:9100".parse(), Ok(Listen::Tcp(_))));
        assert!(matches!("unix:/run/x".parse(), Ok(Listen::Unix(_))));
        let exposed: Listen = "0.0.0.0:9100".parse().unwrap();
        assert!(
            exposed.check(true).is_ok() && exposed.check(false).unwrap_err().to_string().contains("no authentication")
        );
        assert!(["", "9100", "unix:", "localhost:1"].iter().all(|text| text.parse::<Listen>().is_err()));
    }

    #[test]
    fn a_source_gets_a_share_of_the_scrape_timeout() {
        assert_eq!(source_timeout(Some("3")), Duration::from_secs(2));
        for header in [None, Some("60"), Some("-1"), Some("NaN"), Some("1e300"), Some("soon")] {
            assert_eq!(source_timeout(header), MAX_SOURCE_TIMEOUT, "{header:?}");
        }
    }

    #[tokio::test]
    async fn the_page_is_served_on_a_socket_and_the_socket_goes_with_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("metrics.sock");
        std::fs::write(&path, "left by a previous process").unwrap();
        let (metrics, stop) = (Metrics::new("test"), CancellationToken::new());
        let apples = Counter::<u64>::default();
        metrics.add("apples", "Apples seen", apples.clone());
        apples.inc_by(3);
        let served = tokio::spawn(metrics.serve(Listen::Unix(path.clone()), Access::default(), stop.clone()));
        let mut stream = loop {
            match tokio::net::UnixStream::connect(&path).await {
                Ok(stream) => break stream,
                Err(_) => tokio::task::yield_now().await,
            }
        };
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        let mut page = String::new();
        stream.read_to_string(&mut page).await.unwrap();
        assert!(page.starts_with("HTTP/1.1 200") && page.contains("cairn_apples_total{role=\"test\"} 3"), "{page}");
        assert!(page.contains("process_resident_memory_bytes") && page.trim_end().ends_with("# EOF"), "{page}");
        stop.cancel();
        served.await.unwrap().unwrap();
        assert!(!path.exists());
    }
}
