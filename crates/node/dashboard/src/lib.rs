//! The read-only web dashboard. It renders pages on the server from one cache that all viewers share, and asks the cluster
//! nothing while no page is open. `docs/operating/dashboard.md` describes what it shows and how viewers log in.
//!
//! `server` accepts and authenticates requests, `data` reads the cluster, and `pages` builds HTML from the parts in `html`.

#![forbid(unsafe_code)]

mod commands;
mod data;
mod html;
mod pages;
mod server;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use cairn_explain::Chain;
use cairn_meta_client::{MetaClient, MetaError};
use cairn_proto::meta::{HealthReply, Volume};
use futures::future::BoxFuture;

pub use crate::commands::Commands;
pub use crate::server::Server;

/// Where the dashboard listens, and what it reads.
pub struct Config {
    /// Any address but loopback needs `tls`.
    pub listen: SocketAddr,
    /// The names under which browsers reach it, besides the listen address. The first is used in login links.
    pub hostnames: Vec<String>,
    /// Serve HTTPS with this certificate.
    pub tls: Option<TlsFiles>,
    /// A client with the credentials of the user who runs the dashboard.
    pub client: MetaClient,
    /// The client's addresses. Each is asked by itself when there is no quorum.
    pub members: Vec<String>,
    /// How suggested commands are written.
    pub commands: Commands,
    /// What only the program around this crate can do.
    pub host: Arc<dyn Host>,
}

/// PEM files. They are read again when they change.
#[derive(Clone, Debug)]
pub struct TlsFiles {
    /// The certificate, followed by its intermediates.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
}

/// The program that runs the dashboard.
pub trait Host: Send + Sync {
    /// Shows a login link to the user who runs the dashboard. It must not block.
    fn show_link(&self, link: LoginLink);

    /// Adds the checks that `cairn health` makes on this machine.
    fn add_local_checks(&self, health: &mut HealthReply);

    /// The volume's chain, as `cairn explain` finds it.
    fn explain(&self, volume: Volume) -> BoxFuture<'static, Result<Chain, String>>;
}

/// A link that logs in one browser.
#[derive(Clone, Debug)]
pub struct LoginLink {
    /// The dashboard's address, without a secret.
    pub url: String,
    /// The link.
    pub login_url: String,
    /// Unix time after which it is refused.
    pub expires_at_s: u64,
}

/// Why the dashboard cannot start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The address is in use or does not belong to this machine.
    #[error("cannot listen on {0}: {1}; choose another address or port with --listen")]
    Listen(SocketAddr, std::io::Error),
    /// The address needs TLS.
    #[error(
        "{0} can be reached from other machines, so it needs TLS; pass --tls-cert and --tls-key, or listen on loopback \
         and forward the port with `ssh -L`"
    )]
    Exposed(SocketAddr),
    /// The address does not say what browsers will ask for.
    #[error("{0} stands for every address of this machine; pass the name or address that browsers use with --hostname")]
    NoHostname(SocketAddr),
    /// A hostname is malformed.
    #[error("`{}` is not a hostname; write a DNS name or an IP address, without a scheme or a port", .0.escape_debug())]
    BadHostname(String),
    /// The certificate or its key cannot be used.
    #[error("cannot use {}: {}; --tls-cert needs a PEM certificate, and --tls-key its unencrypted PEM key", .0.display(), .1)]
    Tls(PathBuf, String),
    /// A member's address is malformed.
    #[error(transparent)]
    Meta(#[from] MetaError),
}

/// Locks a mutex. A panic in one request must not fail all later ones.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
