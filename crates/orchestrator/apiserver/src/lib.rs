//! A Kubernetes-compatible API server: one generic registry over the etcd v3 API, for the real kubectl and the stock CSI
//! sidecars.
//!
//! It stores objects and serves watches. Acting on them is left to the controllers, scheduler and agents. It uses only etcd's
//! protocol, so it runs on a real etcd or on Cairn's metadata service.
//!
//! Modules: `registry` (kinds), `schema` (their fields), `api` (verbs), `store` (etcd and the watch cache), `http`
//! (connections and requests). Without I/O: `access` (RBAC), `decode`, `pb`, `patch`, `owners`, `selector`, `names`,
//! `structure` (custom resource schemas), `jsonpath`, `limits`.

#![forbid(unsafe_code)]

mod access;
mod api;
mod decode;
mod error;
#[cfg(test)]
mod fuzz;
mod http;
mod jsonpath;
mod limits;
mod names;
mod object;
mod owners;
mod patch;
mod pb;
mod registry;
mod schema;
mod selector;
mod store;
mod structure;
mod subnet;
mod time;

use api::Api;
use cairn_quantity as quantity;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
pub use subnet::Subnet;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// A certificate, its key, and the authority that the other side's certificate must come from. PEM files.
#[derive(Debug, Clone)]
pub struct TlsFiles {
    /// Own certificate, chain included.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// Authority of the other side.
    pub ca: PathBuf,
}

/// The server's configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// Where to listen, with TLS.
    pub listen: SocketAddr,
    /// URLs of the object store's members, `http://127.0.0.1:2379`. Any of them answers.
    pub etcd: Vec<String>,
    /// The server's own certificate, and the authority of its clients' certificates: CN is the user, each O a group.
    pub tls: TlsFiles,
    /// The Ed25519 key (PEM) that signs service accounts' tokens. All servers of a cluster have the same.
    pub token_key: PathBuf,
    /// The client certificate for logs and exec on nodes, and the CA of the nodes' certificates, which name the node's
    /// address. `None` disables logs and exec.
    pub agent: Option<TlsFiles>,
    /// The network for Service cluster IPs. It must not be used for anything else.
    pub services: Subnet,
}

/// Why the server cannot start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The address is taken, or not ours.
    #[error("cannot listen on {listen}: {error}")]
    Listen {
        /// The address.
        listen: SocketAddr,
        /// The underlying error.
        error: std::io::Error,
    },
    /// A certificate or key cannot be read.
    #[error("cannot read the certificate or key {}: {error}", path.display())]
    Pem {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        error: rustls::pki_types::pem::Error,
    },
    /// The token signing key is not an Ed25519 key.
    #[error(
        "{}: not an Ed25519 key; if the file is missing, `cairn up` creates a new key, which invalidates existing tokens",
        .0.display()
    )]
    TokenKey(PathBuf),
    /// Certificates that do not fit together.
    #[error("the API server's TLS configuration is invalid: {0}")]
    Tls(rustls::Error),
    /// No store, or an endpoint that is no URL.
    #[error("invalid object store endpoints: {0}")]
    Endpoint(String),
}

/// Serves until `shutdown`. The port is open once the first poll has run; `/readyz` says when the store has been read.
pub async fn run(config: Config, shutdown: CancellationToken) -> Result<(), Error> {
    let listener = bind(&config).await?;
    serve(listener, config, shutdown).await
}

/// Takes the address, or says why not. Apart from `run`, so that a test can ask for any free port.
pub async fn bind(config: &Config) -> Result<TcpListener, Error> {
    TcpListener::bind(config.listen).await.map_err(|error| Error::Listen { listen: config.listen, error })
}

/// Serves on `listener` until `shutdown`.
pub async fn serve(listener: TcpListener, config: Config, shutdown: CancellationToken) -> Result<(), Error> {
    if config.etcd.is_empty() {
        return Err(Error::Endpoint("none given".to_owned()));
    }
    let etcd = store::etcd::Etcd::new(&config.etcd).map_err(|error| Error::Endpoint(error.to_string()))?;
    let tls = http::server::tls(&config.tls)?;
    let tokens = access::token::TokenKey::read(&config.token_key)?;
    let agent = api::agent_client(config.agent.as_ref())?;
    let api = Arc::new(Api::new(etcd, agent, tokens, config.services, shutdown.clone()));
    let tasks = TaskTracker::new();
    api.start(&tasks);
    http::server::serve(listener, tls, Arc::new(api::ApiHandler(api)), shutdown).await;
    tasks.close();
    tasks.wait().await;
    Ok(())
}
