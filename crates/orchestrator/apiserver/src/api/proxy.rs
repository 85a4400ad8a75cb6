//! Proxies logs, exec, attach and port-forward to the pod's node.
//!
//! The node's agent answers `/containerLogs/NS/POD/CONTAINER`, `/exec/..`, `/attach/..` and `/portForward/NS/POD` over
//! HTTPS and speaks the same protocols as kubectl. So an upgrade is passed on with its own key, and from then on bytes
//! are copied both ways: no frame is looked into here.

use super::Api;
use crate::Error;
use crate::error::ApiError;
use crate::http::respond::{self, Body, BoxError};
use crate::http::server::{certificates, private_key, roots};
use crate::http::target::Query;
use crate::object::{list, map, name, namespace, text};
use crate::store::etcd::REQUEST_ID;
use bytes::Bytes;
use futures::StreamExt;
use http::header::{CONNECTION, CONTENT_TYPE, HOST, HeaderName, HeaderValue, UPGRADE};
use http::{HeaderMap, Method, Request, Response, StatusCode, Version};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, BodyStream, Empty, Limited, StreamBody};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use serde_json::Value;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

const CONNECT: Duration = Duration::from_secs(3);
/// How long a node may take to begin its answer.
const ANSWER: Duration = Duration::from_secs(30);
const ERROR_TEXT: usize = 16 << 10;
/// Maximum size of an agent's JSON response.
const MAX_AGENT_RESPONSE: usize = 8 << 20;
const WEBSOCKET: &str = "websocket";
/// What an older kubectl streams over, and a newer one where a WebSocket does not get through.
const SPDY: &str = "SPDY/3.1";

/// How long refusals are cached, and how many.
const REMEMBERED: (Duration, usize) = (Duration::from_secs(10), 64);

/// The TLS client for node agents.
pub(crate) struct AgentClient {
    tls: TlsConnector,
    refused: Mutex<VecDeque<(Instant, String, ApiError)>>,
}

impl AgentClient {
    pub(crate) fn new(files: &crate::TlsFiles) -> Result<AgentClient, Error> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(Error::Tls)?
            .with_root_certificates(roots(&files.ca)?)
            .with_client_auth_cert(certificates(&files.cert)?, private_key(&files.key)?)
            .map_err(Error::Tls)?;
        Ok(AgentClient { tls: TlsConnector::from(Arc::new(config)), refused: Mutex::default() })
    }
}

impl AgentClient {
    /// Caches a refusal. kubectl retries a refused WebSocket over SPDY and shows only the second response. Asking the node
    /// again might run the command, so the first response is replayed.
    fn remember(&self, path: &str, error: &ApiError) {
        let mut refused = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        refused.truncate(REMEMBERED.1 - 1);
        refused.push_front((Instant::now(), path.to_owned(), error.clone()));
    }

    fn remembered(&self, path: &str) -> Option<ApiError> {
        let refused = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        let recent = refused.iter().take_while(|(at, _, _)| at.elapsed() < REMEMBERED.0);
        recent.into_iter().find(|(_, of, _)| of == path).map(|(_, _, error)| error.clone())
    }
}

/// Where a pod's node listens.
struct Place {
    node: String,
    address: String,
    port: u16,
}

impl Api {
    /// `log`, `exec`, `attach` or `portforward` of a pod.
    pub(super) async fn stream(
        &self,
        sub: &str,
        namespace: &str,
        pod_name: &str,
        query: &Query,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, ApiError> {
        let posting = request.method() == Method::POST && sub != "log";
        if request.method() != Method::GET && !posting {
            return Err(ApiError::MethodNotAllowed);
        }
        let pods = self.core("pods");
        let pod = self.load(pods, &pods.resource.key(namespace, pod_name)).await?.object();
        let path = path_at_node(&pod, sub, query)?;
        check_phase(&pod, sub)?;
        let place = self.place_of(&pod).await?;
        if sub == "log" {
            return self.log(&place, &path).await;
        }
        let asked = request.headers().get(UPGRADE).map_or(&b""[..], HeaderValue::as_bytes);
        let protocol = [WEBSOCKET, SPDY].into_iter().find(|known| asked.eq_ignore_ascii_case(known.as_bytes()));
        let Some(protocol) = protocol.filter(|_| request.version() == Version::HTTP_11) else {
            return Err(ApiError::BadRequest(
                "streaming needs an upgrade of HTTP/1.1 to a WebSocket or to SPDY/3.1".to_owned(),
            ));
        };
        if protocol == SPDY
            && sub == "exec"
            && let Some(error) = self.agent.as_ref().and_then(|agent_client| agent_client.remembered(&path))
        {
            return Err(error);
        }
        let tunnel = self.tunnel(&place, &path, protocol, request).await;
        if let (Some(agent_client), Err(error), WEBSOCKET) = (&self.agent, &tunnel, protocol) {
            agent_client.remember(&path, error);
        }
        tunnel
    }

    async fn place_of(&self, pod: &Value) -> Result<Place, ApiError> {
        let node_name = text(pod, "/spec/nodeName");
        if node_name.is_empty() {
            return Err(ApiError::BadRequest(format!("pod {} does not have a host assigned", name(pod))));
        }
        let nodes = self.core("nodes");
        place(&self.load(nodes, node_name).await?.object())
    }

    /// Fetches a JSON document from a node's agent.
    pub(super) async fn fetch_from_node(&self, node: &Value, path: &str) -> Result<Value, ApiError> {
        let answer = self.ask(&place(node)?, path, HeaderMap::new()).await?;
        if answer.status() != StatusCode::OK {
            return Err(explained(answer).await);
        }
        let broken = |why: String| ApiError::Internal(format!("request to node {:?} failed: {why}", name(node)));
        let body = Limited::new(answer.into_body(), MAX_AGENT_RESPONSE)
            .collect()
            .await
            .map_err(|error| broken(error.to_string()))?;
        serde_json::from_slice(&body.to_bytes()).map_err(|error| broken(error.to_string()))
    }

    async fn connect(
        &self,
        place: &Place,
    ) -> Result<hyper::client::conn::http1::SendRequest<UnsyncBoxBody<Bytes, BoxError>>, ApiError> {
        let Some(agent_client) = &self.agent else {
            return Err(ApiError::Internal(
                "logs and exec are unavailable: this server has no client certificate for nodes".to_owned(),
            ));
        };
        let unreachable = |why: String| {
            ApiError::Internal(format!(
                "node {:?} does not answer at {}:{}: {why}",
                place.node, place.address, place.port
            ))
        };
        let connecting = async {
            let stream =
                TcpStream::connect((place.address.as_str(), place.port)).await.map_err(|error| error.to_string())?;
            stream.set_nodelay(true).map_err(|error| error.to_string())?;
            let server = ServerName::try_from(place.address.clone()).map_err(|error| error.to_string())?;
            let stream = agent_client.tls.connect(server, stream).await.map_err(|error| error.to_string())?;
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(|error| error.to_string())
        };
        let connected = tokio::time::timeout(CONNECT, connecting).await;
        let (sender, connection) =
            connected.unwrap_or_else(|_| Err("connection timed out".to_owned())).map_err(unreachable)?;
        tokio::spawn(async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "connection to a node ended");
            }
        });
        Ok(sender)
    }

    async fn ask(&self, place: &Place, path: &str, headers: HeaderMap) -> Result<Response<Incoming>, ApiError> {
        let mut sender = self.connect(place).await?;
        let empty = Empty::new().map_err(|never| match never {}).boxed_unsync();
        let mut request = Request::builder()
            .uri(path)
            .header(HOST, format!("{}:{}", place.address, place.port))
            .body(empty)
            .map_err(|error| ApiError::BadRequest(error.to_string()))?;
        request.headers_mut().extend(headers);
        if let Some(id) = REQUEST_ID.try_with(|id| HeaderValue::from_str(id).ok()).ok().flatten() {
            request.headers_mut().insert("x-request-id", id);
        }
        let answered = tokio::time::timeout(ANSWER, sender.send_request(request)).await;
        let failed = |why: String| ApiError::Internal(format!("request to node {:?} failed: {why}", place.node));
        answered
            .map_err(|_| failed("timed out waiting for a response".to_owned()))?
            .map_err(|error| failed(error.to_string()))
    }

    async fn log(&self, place: &Place, path: &str) -> Result<Response<Body>, ApiError> {
        let answer = self.ask(place, path, HeaderMap::new()).await?;
        if answer.status() != StatusCode::OK {
            return Err(explained(answer).await);
        }
        let frames = BodyStream::new(answer.into_body()).map(|frame| frame.map_err(BoxError::from));
        let frames = frames.take_until(self.shutdown.clone().cancelled_owned());
        let mut response = Response::new(BodyExt::boxed_unsync(StreamBody::new(frames)));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        Ok(response)
    }

    async fn tunnel(
        &self,
        place: &Place,
        path: &str,
        protocol: &'static str,
        mut request: Request<Incoming>,
    ) -> Result<Response<Body>, ApiError> {
        let mut headers = HeaderMap::new();
        for (key, value) in request.headers().iter().filter(|(key, _)| is_about_upgrade(key)) {
            headers.append(key.clone(), value.clone());
        }
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, HeaderValue::from_static(protocol));
        let mut answer = self.ask(place, path, headers).await?;
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(explained(answer).await);
        }
        let (client, node) = (hyper::upgrade::on(&mut request), hyper::upgrade::on(&mut answer));
        tokio::spawn(copy(client, node, self.shutdown.clone()));
        let mut response = Response::new(respond::whole(Bytes::new()));
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        for (key, value) in answer.headers() {
            if matches!(*key, CONNECTION | UPGRADE) || is_about_upgrade(key) {
                response.headers_mut().append(key.clone(), value.clone());
            }
        }
        Ok(response)
    }
}

/// Whether a header other than `Upgrade` is part of the protocol negotiation.
fn is_about_upgrade(header: &HeaderName) -> bool {
    header.as_str().starts_with("sec-websocket-") || header == "x-stream-protocol-version"
}

fn place(node: &Value) -> Result<Place, ApiError> {
    let addresses = list(node, "/status/addresses");
    let address = ["InternalIP", "Hostname", "ExternalIP"]
        .iter()
        .find_map(|kind| addresses.iter().find(|address| address["type"] == *kind))
        .map(|address| text(address, "/address").to_owned());
    let port = node.pointer("/status/daemonEndpoints/kubeletEndpoint/Port").and_then(Value::as_u64);
    match (address, port.and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0)) {
        (Some(address), Some(port)) => Ok(Place { node: name(node).to_owned(), address, port }),
        _ => Err(ApiError::Internal(format!(
            "node {:?} has not reported its node agent's address (status.addresses and status.daemonEndpoints)",
            name(node)
        ))),
    }
}

async fn copy(client: OnUpgrade, node: OnUpgrade, shutdown: CancellationToken) {
    let work = async {
        let (client, node) = (client.await?, node.await?);
        let (mut client, mut node) = (TokioIo::new(client), TokioIo::new(node));
        tokio::io::copy_bidirectional(&mut client, &mut node).await.map_err(BoxError::from)
    };
    tokio::select! {
        () = shutdown.cancelled() => {}
        result = work => if let Err(error) = result {
            tracing::debug!(%error, "stream to a node ended");
        }
    }
}

/// Converts a node's error response.
async fn explained(answer: Response<Incoming>) -> ApiError {
    let code = answer.status();
    let body = Limited::new(answer.into_body(), ERROR_TEXT).collect().await.map(http_body_util::Collected::to_bytes);
    let said = String::from_utf8_lossy(&body.unwrap_or_default()).trim().to_owned();
    // A node may answer with a Status of its own.
    let said =
        serde_json::from_str::<Value>(&said).ok().map(|status| text(&status, "/message").to_owned()).unwrap_or(said);
    let said = if said.is_empty() { code.to_string() } else { said };
    if code.is_client_error() { ApiError::BadRequest(said) } else { ApiError::Internal(said) }
}

/// What the pod's node is asked for.
fn path_at_node(pod: &Value, sub: &str, query: &Query) -> Result<String, ApiError> {
    let at = format!("{}/{}", namespace(pod), name(pod));
    if sub == "portforward" {
        return Ok(format!("/portForward/{at}"));
    }
    let container = container_of(pod, query)?;
    Ok(match sub {
        "log" => format!("/containerLogs/{at}/{container}?{}", log_query(query)),
        _ => format!("/{sub}/{at}/{container}?{}", exec_query(query)),
    })
}

/// The container meant: the one named, the one marked as default, or the only one.
fn container_of(pod: &Value, query: &Query) -> Result<String, ApiError> {
    let groups = ["/spec/containers", "/spec/initContainers", "/spec/ephemeralContainers"];
    let all: Vec<&str> =
        groups.iter().flat_map(|group| list(pod, group)).map(|container| text(container, "/name")).collect();
    if let Some(asked) = query.one("container") {
        if all.contains(&asked) {
            return Ok(asked.to_owned());
        }
        return Err(ApiError::BadRequest(format!("container {asked} is not valid for pod {}", name(pod))));
    }
    let annotations = map(pod, "/metadata/annotations");
    let marked = annotations.and_then(|all| all.get("kubectl.kubernetes.io/default-container")).and_then(Value::as_str);
    if let Some(marked) = marked.filter(|marked| all.contains(marked)) {
        return Ok(marked.to_owned());
    }
    match list(pod, "/spec/containers") {
        [only] => Ok(text(only, "/name").to_owned()),
        _ => Err(ApiError::BadRequest(format!(
            "a container name must be specified for pod {}, choose one of: [{}]",
            name(pod),
            all.join(" ")
        ))),
    }
}

fn check_phase(pod: &Value, sub: &str) -> Result<(), ApiError> {
    let phase = text(pod, "/status/phase");
    match (sub, phase) {
        ("exec" | "attach", "Succeeded" | "Failed") => Err(ApiError::BadRequest(format!(
            "cannot {sub} into a container in a completed pod; current phase is {phase}"
        ))),
        ("portforward", "Succeeded" | "Failed") => Err(ApiError::BadRequest(format!(
            "cannot forward ports of pod {}, which has ended; current phase is {phase}",
            name(pod)
        ))),
        ("exec" | "attach" | "portforward", "Pending") if !text(pod, "/spec/nodeName").is_empty() => {
            Err(ApiError::BadRequest(format!("pod {} is not running yet; current phase is {phase}", name(pod))))
        }
        _ => Ok(()),
    }
}

fn encoded(pairs: impl IntoIterator<Item = (String, String)>) -> String {
    let escape = |text: &str| -> String {
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'~');
        text.bytes()
            .map(|byte| if plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") })
            .collect()
    };
    let parts: Vec<String> = pairs.into_iter().map(|(key, value)| format!("{key}={}", escape(&value))).collect();
    parts.join("&")
}

fn log_query(query: &Query) -> String {
    let names = ["follow", "previous", "sinceSeconds", "sinceTime", "timestamps", "tailLines", "limitBytes"];
    encoded(names.into_iter().filter_map(|name| query.one(name).map(|value| (name.to_owned(), value.to_owned()))))
}

/// kubectl's names and the kubelet's for the streams, so that an agent may read either.
fn exec_query(query: &Query) -> String {
    let commands = query.all("command").map(|command| ("command".to_owned(), command.to_owned()));
    let streams = [("stdin", "input"), ("stdout", "output"), ("stderr", "error"), ("tty", "tty")]
        .into_iter()
        .filter(|(name, _)| query.flag(name))
        .flat_map(|(name, other)| {
            let both = [(name.to_owned(), "true".to_owned()), (other.to_owned(), "1".to_owned())];
            both.into_iter().take(if name == other { 1 } else { 2 })
        });
    encoded(commands.chain(streams))
}

#[cfg(test)]
mod tests {
    use super::{check_phase, container_of, exec_query, log_query};
    use crate::http::target::Query;
    use serde_json::json;

    #[test]
    fn the_container_is_found_or_asked_for() {
        let two = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}, {"name": "b"}],
            "initContainers": [{"name": "i"}]}});
        let found = |query: &str| container_of(&two, &Query::parse(query)).map_err(|error| error.to_string());
        assert_eq!(found("container=i"), Ok("i".to_owned()));
        assert_eq!(found("container=x"), Err("container x is not valid for pod p".to_owned()));
        assert_eq!(found(""), Err("a container name must be specified for pod p, choose one of: [a b i]".to_owned()));
        let one = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}]}});
        assert_eq!(container_of(&one, &Query::default()).ok().as_deref(), Some("a"));
    }

    #[test]
    fn queries_are_passed_on() {
        let query = Query::parse(
            "container=c&command=sh&command=-c&command=echo%20%22a%26b%22&stdin=true&stdout=true&tty=false",
        );
        assert_eq!(
            exec_query(&query),
            "command=sh&command=-c&command=echo%20%22a%26b%22&stdin=true&input=1&stdout=true&output=1"
        );
        assert_eq!(log_query(&Query::parse("follow=true&container=c&tailLines=5")), "follow=true&tailLines=5");
    }

    #[test]
    fn only_running_pods_run_commands() {
        let pod =
            |phase: &str| json!({"metadata": {"name": "p"}, "spec": {"nodeName": "n"}, "status": {"phase": phase}});
        assert!(check_phase(&pod("Running"), "exec").is_ok());
        assert!(check_phase(&pod("Succeeded"), "exec").is_err() && check_phase(&pod("Succeeded"), "log").is_ok());
        assert!(check_phase(&pod("Pending"), "exec").is_err());
    }
}
