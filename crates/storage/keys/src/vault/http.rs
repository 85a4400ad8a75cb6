//! One JSON request to Vault over HTTP/1.1, with TLS, a deadline and a bounded reply.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Request, Uri};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use tokio_rustls::TlsConnector;

use crate::KeyError;
use crate::entries::Entries;

/// For one request, from the name lookup to the end of the reply.
const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_REPLY: usize = 64 << 10;
/// The most characters of Vault's own explanation in an error.
const MAX_CAUSE: usize = 300;

/// Where Vault is, and how its certificate is checked.
pub(super) struct Server {
    /// Scheme and authority, for messages.
    address: String,
    authority: String,
    host: ServerName<'static>,
    port: u16,
    /// `None` for http://. The cell is empty until the system's CAs have been read, if there is no `vault-ca-cert`.
    tls: Option<OnceCell<TlsConnector>>,
    namespace: Option<String>,
}

pub(super) struct Reply {
    pub(super) status: u16,
    /// Null if it is not JSON.
    pub(super) body: Value,
}

impl Reply {
    /// Vault's explanation on one line. Nothing else of a reply is quoted, because the address may be that of another service.
    pub(super) fn errors(&self) -> String {
        let errors = self.body["errors"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let words: Vec<&str> = errors.flat_map(str::split_whitespace).filter(|word| *word != "*").collect();
        let text: String =
            words.join(" ").chars().filter(|character| !character.is_control()).take(MAX_CAUSE).collect();
        if text.is_empty() { format!("HTTP status {}", self.status) } else { text }
    }
}

fn connector(roots: RootCertStore) -> TlsConnector {
    let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions");
    TlsConnector::from(Arc::new(config.with_root_certificates(roots).with_no_client_auth()))
}

async fn system_connector() -> TlsConnector {
    let found = tokio::task::spawn_blocking(|| rustls_native_certs::load_native_certs().certs).await;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(found.unwrap_or_default());
    connector(roots)
}

/// PEM, or PEM in base64, which fits on one line of a key file.
fn parse_roots(text: &str) -> Option<RootCertStore> {
    let pem = STANDARD.decode(text.split_whitespace().collect::<String>()).unwrap_or_else(|_| text.as_bytes().to_vec());
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(&pem) {
        roots.add(certificate.ok()?).ok()?;
    }
    (!roots.is_empty()).then_some(roots)
}

impl Server {
    pub(super) fn parse(entries: &Entries, namespace: Option<String>) -> Result<Self, String> {
        const BAD: &str =
            "`vault-address` is not a scheme, a host and a port; write for example https://vault.example.com:8200";
        let text = entries.get("vault-address").ok_or("`vault-address` is missing; add the URL of Vault")?;
        let uri: Uri = text.parse().map_err(|_| BAD)?;
        let authority = uri.authority().filter(|authority| !authority.as_str().contains('@')).ok_or(BAD)?;
        let (scheme, default_port) = match uri.scheme_str() {
            _ if uri.path() != "/" || uri.query().is_some() => return Err(BAD.to_owned()),
            Some("https") => ("https", 443),
            Some("http") => ("http", 80),
            _ => return Err(BAD.to_owned()),
        };
        let port =
            if authority.as_str() == authority.host() { default_port } else { authority.port_u16().ok_or(BAD)? };
        let host = authority.host().trim_matches(['[', ']']);
        let is_loopback = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        let allow_http = entries.get("vault-allow-http").map_or(Ok(false), |text| text.to_ascii_lowercase().parse());
        let allow_http = allow_http.map_err(|_| "`vault-allow-http` must be `true` or `false`")?;
        if scheme == "http" && !is_loopback && !allow_http {
            return Err(
                "`vault-address` has http://, which would send the token and the data keys unencrypted; use https://, \
                        or accept that with vault-allow-http=true"
                    .to_owned(),
            );
        }
        let bad_roots = "`vault-ca-cert` has no valid certificate; give PEM text, or in a key file the output of \
                         `base64 -w0 ca.pem`";
        let roots = entries.get("vault-ca-cert").map(|text| parse_roots(text).ok_or(bad_roots)).transpose()?;
        Ok(Self {
            address: format!("{scheme}://{authority}"),
            authority: authority.to_string(),
            host: ServerName::try_from(host.to_owned()).map_err(|_| BAD)?,
            port,
            tls: (scheme == "https").then(|| OnceCell::new_with(roots.map(connector))),
            namespace,
        })
    }

    pub(super) fn address(&self) -> &str {
        &self.address
    }

    /// `path` is relative to `/v1/`.
    pub(super) async fn post(&self, path: &str, token: Option<&str>, body: Value) -> Result<Reply, KeyError> {
        let mut request = Request::post(format!("/v1/{path}"))
            .header(HOST, &self.authority)
            .header(CONTENT_TYPE, "application/json")
            .header("x-vault-request", "true");
        for (name, value) in [("x-vault-token", token), ("x-vault-namespace", self.namespace.as_deref())] {
            if let Some(value) = value {
                request = request.header(name, value);
            }
        }
        let request = request.body(Full::from(body.to_string()));
        let request = request.map_err(|error| self.failed(error.to_string(), "check the token"))?;
        let reply = tokio::time::timeout(TIMEOUT, self.send(request)).await;
        reply.unwrap_or_else(|_| Err(self.unavailable(format!("no reply within {} s", TIMEOUT.as_secs()))))
    }

    async fn send(&self, request: Request<Full<Bytes>>) -> Result<Reply, KeyError> {
        let host = self.host.to_str().into_owned();
        let stream =
            TcpStream::connect((host, self.port)).await.map_err(|error| self.unavailable(error.to_string()))?;
        stream.set_nodelay(true).map_err(|error| self.unavailable(error.to_string()))?;
        let Some(tls) = &self.tls else { return self.exchange(stream, request).await };
        let stream = tls.get_or_init(system_connector).await.connect(self.host.clone(), stream).await;
        self.exchange(stream.map_err(|error| self.handshake_failed(&error))?, request).await
    }

    async fn exchange(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        request: Request<Full<Bytes>>,
    ) -> Result<Reply, KeyError> {
        let broken = |error: hyper::Error| self.unavailable(error.to_string());
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(broken)?;
        let reply = async {
            let response = sender.send_request(request).await.map_err(broken)?;
            let status = response.status().as_u16();
            let body = match Limited::new(response.into_body(), MAX_REPLY).collect().await {
                Ok(body) => body.to_bytes(),
                Err(error) if error.is::<LengthLimitError>() => {
                    return Err(self.failed("the reply is larger than 64 KiB".to_owned(), "check `vault-address`"));
                }
                Err(error) => return Err(self.unavailable(error.to_string())),
            };
            if self.tls.is_none() && body.starts_with(b"Client sent an HTTP request to an HTTPS server") {
                return Err(self.failed("the server expects TLS".to_owned(), "write `vault-address` with https://"));
            }
            Ok(Reply { status, body: serde_json::from_slice(&body).unwrap_or_default() })
        };
        // The connection does the I/O. If it fails, so does the reply.
        let io = async {
            let _ = connection.await;
            std::future::pending().await
        };
        tokio::select! {
            reply = reply => reply,
            never = io => never,
        }
    }

    fn handshake_failed(&self, error: &io::Error) -> KeyError {
        let remedy = match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
            Some(rustls::Error::InvalidCertificate(_)) => {
                "set `vault-ca-cert` to the CA of Vault's certificate, and use a host name that the certificate has"
            }
            Some(_) => "check that Vault serves TLS on this port",
            None => return self.unavailable(error.to_string()),
        };
        self.failed(format!("TLS handshake: {error}"), remedy)
    }

    fn unavailable(&self, cause: String) -> KeyError {
        KeyError::VaultUnavailable { address: self.address.clone(), cause }
    }

    fn failed(&self, cause: String, remedy: &'static str) -> KeyError {
        KeyError::Vault { address: self.address.clone(), cause, remedy }
    }
}
