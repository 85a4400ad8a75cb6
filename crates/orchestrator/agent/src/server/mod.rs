//! The agent's own HTTPS endpoint, which the API server proxies to: logs, exec and attach, ports of pods, the pods, their
//! usage, health.
//!
//! Every client shows a certificate of the cluster's CA. Nothing here changes a pod.

mod forward;
mod logs;
mod session;
mod spdy;
mod stats;
mod stream;
mod tls;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::ws::WebSocketUpgrade;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::{Path, Query, Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use cairn_proto::cri;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::cri::{CriError, Runtime};
use crate::directory::Directory;
use crate::names::label;
use crate::volumes::Volumes;
use logs::{LogOptions, LogSource};
use session::{SessionError, Streams};
pub use tls::TlsError;
pub(crate) use tls::server_config;

/// Clients served at a time; more wait in the listen queue.
const CONNECTIONS: usize = 256;
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(10);

/// What the handlers need.
#[derive(Clone)]
pub(crate) struct Endpoint {
    pub(crate) node: String,
    pub(crate) runtime: Runtime,
    pub(crate) pods: Directory,
    pub(crate) volumes: Volumes,
}

type Parameters = Vec<(String, String)>;

/// An answer that is an error: the status and one sentence.
struct Refusal(StatusCode, String);

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        (self.0, self.1).into_response()
    }
}

impl From<CriError> for Refusal {
    fn from(error: CriError) -> Refusal {
        Refusal(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
    }
}

impl From<SessionError> for Refusal {
    fn from(error: SessionError) -> Refusal {
        Refusal(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
    }
}

/// Serves until told to stop; sessions that are open then are cut.
pub(crate) async fn serve(
    listener: TcpListener,
    config: Arc<rustls::ServerConfig>,
    endpoint: Endpoint,
    shutdown: CancellationToken,
) {
    let acceptor = TlsAcceptor::from(config);
    let service = TowerToHyperService::new(router(endpoint));
    let places = Arc::new(Semaphore::new(CONNECTIONS));
    let mut sessions = tokio::task::JoinSet::new();
    loop {
        while sessions.try_join_next().is_some() {}
        let place = tokio::select! {
            () = shutdown.cancelled() => break,
            place = Arc::clone(&places).acquire_owned() => place.expect("never closed"),
        };
        let socket = tokio::select! {
            () = shutdown.cancelled() => break,
            accepted = listener.accept() => match accepted {
                Ok((socket, _)) => socket,
                Err(error) => {
                    tracing::warn!(%error, "accepting a connection failed on the node agent's HTTPS endpoint; retrying");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                }
            },
        };
        let (acceptor, service) = (acceptor.clone(), service.clone());
        sessions.spawn(async move {
            let _place = place;
            let Ok(Ok(socket)) = tokio::time::timeout(HANDSHAKE_LIMIT, acceptor.accept(socket)).await else {
                return;
            };
            let builder = auto::Builder::new(TokioExecutor::new()).http1_only();
            if let Err(error) = builder.serve_connection_with_upgrades(TokioIo::new(socket), service).await {
                tracing::debug!(%error, "connection closed with an error");
            }
        });
    }
    sessions.shutdown().await;
}

fn router(endpoint: Endpoint) -> Router {
    Router::new()
        .route("/healthz", get(|| async { "ok" }))
        .route("/pods", get(pods))
        .route("/stats/summary", get(usage))
        .route("/containerLogs/{namespace}/{pod}/{container}", get(container_logs))
        .route("/exec/{namespace}/{pod}/{container}", any(exec))
        .route("/attach/{namespace}/{pod}/{container}", any(attach))
        .route("/portForward/{namespace}/{pod}", any(port_forward))
        .with_state(endpoint)
}

async fn pods(State(endpoint): State<Endpoint>) -> Response {
    let items: Vec<_> = endpoint.pods.all().iter().map(|pod| json!(**pod)).collect();
    axum::Json(json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items})).into_response()
}

async fn usage(State(endpoint): State<Endpoint>, Query(parameters): Query<Parameters>) -> Result<Response, Refusal> {
    let mut summary = stats::summary(&endpoint).await?;
    if !parameters.iter().any(|(key, value)| key == "only_cpu_and_memory" && truth(value)) {
        stats::add_claims(&endpoint, &mut summary).await;
    }
    Ok(axum::Json(summary).into_response())
}

async fn container_logs(
    State(endpoint): State<Endpoint>,
    Path((namespace, name, container)): Path<(String, String, String)>,
    Query(parameters): Query<Parameters>,
) -> Result<Response, Refusal> {
    let options = log_options(&parameters)?;
    let pod = endpoint.pod(&namespace, &name).await?;
    let bad = |message: String| Refusal(StatusCode::BAD_REQUEST, message);
    let instances = endpoint.instances(&pod, &container).await?;
    let instance = match (options.previous, instances.as_slice()) {
        (false, [newest, ..]) => newest,
        // Between two attempts, the last one counts as the previous one, as in the status.
        (true, [newest, ..])
            if newest.state() == cri::ContainerState::ContainerExited
                && waiting_reason(&pod, &container) == "CrashLoopBackOff" =>
        {
            newest
        }
        (true, [_, before, ..]) => before,
        (true, _) => {
            return Err(bad(format!("previous terminated container {container:?} in pod {name:?} not found")));
        }
        (false, []) => {
            let reason = waiting_reason(&pod, &container);
            return Err(bad(format!("container {container:?} in pod {name:?} is waiting to start: {reason}")));
        }
    };
    let status = endpoint.runtime.container_status(&instance.id).await?;
    let path = std::path::PathBuf::from(status.log_path);
    if !path.exists() {
        return Err(Refusal(StatusCode::NOT_FOUND, format!("container {container:?} has no log file on this node")));
    }
    let source = LogSource { path, container: instance.id.clone(), runtime: endpoint.runtime.clone() };
    let (sender, receiver) = mpsc::channel(8);
    tokio::spawn(logs::stream(source, options, sender));
    let body = Body::from_stream(tokio_stream::wrappers::ReceiverStream::new(receiver));
    Ok(([("content-type", "text/plain")], body).into_response())
}

async fn exec(
    State(endpoint): State<Endpoint>,
    Path((namespace, name, container)): Path<(String, String, String)>,
    Query(parameters): Query<Parameters>,
    websocket: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
    asked: Request,
) -> Result<Response, Refusal> {
    let pod = endpoint.pod(&namespace, &name).await?;
    let streams = streams(&parameters);
    let id = endpoint.running(&pod, &container).await?;
    let command = parameters.iter().filter(|(key, _)| key == "command").map(|(_, value)| value.clone()).collect();
    let Streams { stdin, stdout, stderr, tty } = streams;
    let request = cri::ExecRequest { container_id: id, cmd: command, tty, stdin, stdout, stderr };
    if request.cmd.is_empty() {
        return Err(Refusal(StatusCode::BAD_REQUEST, "exec needs at least one command parameter".into()));
    }
    let url = endpoint.runtime.exec_url(request).await?;
    connect_session(websocket.ok(), asked, url, streams).await
}

async fn attach(
    State(endpoint): State<Endpoint>,
    Path((namespace, name, container)): Path<(String, String, String)>,
    Query(parameters): Query<Parameters>,
    websocket: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
    asked: Request,
) -> Result<Response, Refusal> {
    let pod = endpoint.pod(&namespace, &name).await?;
    let mut streams = streams(&parameters);
    let spec = pod.spec.as_ref().and_then(|spec| crate::pod::container(spec, &container));
    // The container's spec decides whether there is a terminal.
    streams.tty = spec.is_some_and(|(_, container)| container.tty.unwrap_or(false));
    streams.stdin &= spec.is_some_and(|(_, container)| container.stdin.unwrap_or(false));
    streams.stderr &= !streams.tty;
    let id = endpoint.running(&pod, &container).await?;
    let Streams { stdin, stdout, stderr, tty } = streams;
    let url = endpoint.runtime.attach_url(cri::AttachRequest { container_id: id, stdin, tty, stdout, stderr }).await?;
    connect_session(websocket.ok(), asked, url, streams).await
}

/// Connects a client to a runtime session. A SPDY client, such as kubectl before 1.30, needs no translation.
async fn connect_session(
    websocket: Option<WebSocketUpgrade>,
    request: Request,
    url: String,
    streams: Streams,
) -> Result<Response, Refusal> {
    match websocket {
        Some(upgrade) => {
            Ok(upgrade.protocols(stream::PROTOCOLS).on_upgrade(move |socket| stream::serve(socket, url, streams)))
        }
        None if forward::is_plain(&request) => {
            Ok(forward::plain(request, session::PROTOCOL, session::dial(&url, session::PROTOCOL).await?))
        }
        None => {
            Err(Refusal(StatusCode::BAD_REQUEST, "streaming needs an upgrade to a WebSocket or to SPDY/3.1".into()))
        }
    }
}

async fn port_forward(
    State(endpoint): State<Endpoint>,
    Path((namespace, name)): Path<(String, String)>,
    websocket: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
    request: Request,
) -> Result<Response, Refusal> {
    if websocket.is_err() && !forward::is_plain(&request) {
        let message = "forwarding ports needs an upgrade to SPDY/3.1, or to a WebSocket that carries it";
        return Err(Refusal(StatusCode::BAD_REQUEST, message.into()));
    }
    let pod = endpoint.pod(&namespace, &name).await?;
    let sandbox = endpoint.sandbox(&pod).await?;
    let url = endpoint.runtime.port_forward_url(&sandbox).await?;
    let session = session::dial(&url, forward::PROTOCOL).await?;
    Ok(match websocket {
        Ok(upgrade) => {
            upgrade.protocols([forward::IN_WEBSOCKET]).on_upgrade(move |socket| forward::wrapped(socket, session))
        }
        Err(_) => forward::plain(request, forward::PROTOCOL, session),
    })
}

impl Endpoint {
    async fn pod(&self, namespace: &str, name: &str) -> Result<Arc<Pod>, Refusal> {
        let missing = || Refusal(StatusCode::NOT_FOUND, format!("pod {namespace}/{name} is not on node {}", self.node));
        self.pods.find(namespace, name).await.ok_or_else(missing)
    }

    /// The containers of this name, newest first.
    async fn instances(&self, pod: &Pod, container: &str) -> Result<Vec<cri::Container>, Refusal> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let labels = [(label::POD_UID, uid), (label::CONTAINER_NAME, container)];
        let mut instances = self.runtime.containers(&labels).await?;
        instances.sort_by_key(|instance| std::cmp::Reverse(instance.created_at));
        Ok(instances)
    }

    /// The sandbox in which the pod runs.
    async fn sandbox(&self, pod: &Pod) -> Result<String, Refusal> {
        let labels = [(label::POD_UID, pod.metadata.uid.as_deref().unwrap_or_default())];
        let sandboxes = self.runtime.sandboxes(&labels).await?;
        let ready = sandboxes.into_iter().find(|sandbox| sandbox.state() == cri::PodSandboxState::SandboxReady);
        let missing = || Refusal(StatusCode::NOT_FOUND, "the pod is not running".into());
        ready.map(|sandbox| sandbox.id).ok_or_else(missing)
    }

    async fn running(&self, pod: &Pod, container: &str) -> Result<String, Refusal> {
        let instances = self.instances(pod, container).await?;
        let running = instances.into_iter().find(|instance| instance.state() == cri::ContainerState::ContainerRunning);
        let missing = || Refusal(StatusCode::NOT_FOUND, format!("container {container:?} is not running"));
        running.map(|instance| instance.id).ok_or_else(missing)
    }
}

/// Why a container has not started, from the status that we reported ourselves.
fn waiting_reason(pod: &Pod, container: &str) -> String {
    let status = pod.status.as_ref();
    let mut statuses = status
        .into_iter()
        .flat_map(|status| status.init_container_statuses.iter().chain(&status.container_statuses))
        .flatten();
    let waiting =
        statuses.find(|entry| entry.name == container).and_then(|entry| entry.state.as_ref()?.waiting.as_ref());
    waiting.and_then(|waiting| waiting.reason.clone()).unwrap_or_else(|| "ContainerCreating".into())
}

/// Which streams are wanted, in the words of the API (`stdin`) or of a kubelet (`input`).
fn streams(parameters: &Parameters) -> Streams {
    let flag = |names: [&str; 2]| parameters.iter().any(|(key, value)| names.contains(&key.as_str()) && truth(value));
    let tty = flag(["tty", "tty"]);
    Streams {
        stdin: flag(["stdin", "input"]),
        stdout: flag(["stdout", "output"]),
        stderr: flag(["stderr", "error"]) && !tty,
        tty,
    }
}

fn log_options(parameters: &Parameters) -> Result<LogOptions, Refusal> {
    let mut options = LogOptions::default();
    for (key, value) in parameters {
        let bad = || Refusal(StatusCode::BAD_REQUEST, format!("invalid parameter {key}={value}"));
        match key.as_str() {
            "follow" => options.follow = truth(value),
            "previous" => options.previous = truth(value),
            "timestamps" => options.timestamps = truth(value),
            "tailLines" => options.tail_lines = Some(value.parse().map_err(|_| bad())?),
            "limitBytes" => options.limit_bytes = Some(value.parse().map_err(|_| bad())?),
            "sinceTime" => options.since = Some(value.parse().map_err(|_| bad())?),
            "sinceSeconds" => {
                let seconds: i64 = value.parse().map_err(|_| bad())?;
                let since = jiff::Timestamp::now().checked_sub(jiff::SignedDuration::from_secs(seconds));
                options.since = Some(since.map_err(|_| bad())?);
            }
            _ => {}
        }
    }
    Ok(options)
}

fn truth(value: &str) -> bool {
    matches!(value, "true" | "1")
}

#[cfg(test)]
mod fuzz;

#[cfg(test)]
mod tests {
    use super::{Streams, log_options, streams};

    fn parameters(pairs: &[(&str, &str)]) -> super::Parameters {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn both_vocabularies_are_understood() {
        let api = streams(&parameters(&[("stdin", "true"), ("stdout", "true"), ("stderr", "true")]));
        let kubelet = streams(&parameters(&[("input", "1"), ("output", "1"), ("error", "1")]));
        assert_eq!(api, Streams { stdin: true, stdout: true, stderr: true, tty: false });
        assert_eq!(api, kubelet);
        let tty = streams(&parameters(&[("stdout", "true"), ("stderr", "true"), ("tty", "true")]));
        assert!(tty.tty && !tty.stderr, "a terminal has no stderr of its own");
    }

    #[test]
    fn a_number_that_is_none_is_refused() {
        assert!(log_options(&parameters(&[("tailLines", "ten")])).is_err());
        assert!(log_options(&parameters(&[("tailLines", "10"), ("pretty", "x")])).is_ok());
    }
}
