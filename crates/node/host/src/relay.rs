//! The relay: a loopback address that forwards this host's API connections to a healthy API server.
//!
//! It only copies bytes, so TLS is end to end. It keeps one server as long as that server can read its store. When it
//! switches servers, or the same one comes back, it closes all client connections: a host that lost power closes none, and a
//! watch would hang forever.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kube::config::{KubeConfigOptions, Kubeconfig};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::{Cluster, Layout};

/// Interval and timeout of the health probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum interval between probes, and between connection attempts.
const RETRY: Duration = Duration::from_millis(200);
/// How long a client waits for any server.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(8);
/// Connection limit, applied separately to the host and to its pods so that pods cannot starve the host. Further connections
/// are closed.
const MAX_CONNECTIONS: usize = 4096;

/// Why the relay cannot run.
#[derive(Debug, thiserror::Error)]
pub enum RelayError {
    /// The host's configuration has no relay.
    #[error(
        "this host is not a node of a multi-host cluster; `cairn init --orchestrator` or `cairn join` makes it one"
    )]
    NoNode,
    /// The node's kubeconfig cannot be used.
    #[error("cannot use the node's credentials: {0}")]
    Credentials(#[from] kube::config::KubeconfigError),
    /// The port is taken.
    #[error("the relay to the Kubernetes API servers cannot listen on {0}: {1}; stop what listens there")]
    Listen(SocketAddr, std::io::Error),
}

/// Serves until `shutdown`.
///
/// # Errors
/// When it cannot start.
pub async fn run(layout: Layout, cluster: Cluster, shutdown: CancellationToken) -> Result<(), RelayError> {
    let node = cluster.orchestrator.filter(|node| node.relay_port.is_some()).ok_or(RelayError::NoNode)?;
    let kubeconfig = Kubeconfig::read_from(layout.pki().join("node.kubeconfig"))?;
    let config = kube::Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
    let listener =
        TcpListener::bind(node.api_endpoint()).await.map_err(|error| RelayError::Listen(node.api_endpoint(), error))?;
    let servers = || match Cluster::load(&layout) {
        Ok(Some(present)) => node.api_servers(&present.members),
        _ => node.api_servers(&cluster.members),
    };
    let mut probe = Probe { config, last: None };
    let answers = async |server| probe.answers(server).await.is_some();
    shutdown.run_until_cancelled(relay(listener, servers, answers)).await;
    Ok(())
}

/// Probes a server with a request that reads its store.
struct Probe {
    config: kube::Config,
    /// The last server that answered, and its client.
    last: Option<(SocketAddr, kube::Client)>,
}

impl Probe {
    async fn answers(&mut self, server: SocketAddr) -> Option<()> {
        let client = match self.last.take() {
            Some((known, client)) if known == server => client,
            _ => {
                self.config.cluster_url = format!("https://{server}").parse().ok()?;
                kube::Client::try_from(self.config.clone()).ok()?
            }
        };
        let request = http::Request::get("/api/v1/namespaces/default").body(Vec::new()).ok()?;
        match timeout(PROBE_INTERVAL, client.request_text(request)).await.ok()? {
            Ok(_) => {}
            // Broken RBAC for nodes must not lock out the administrator who would fix it.
            Err(kube::Error::Api(status)) if status.code == 403 => {}
            Err(_) => return None,
        }
        self.last = Some((server, client));
        Some(())
    }
}

/// The server that clients are forwarded to.
#[derive(Default)]
struct Upstream {
    server: watch::Sender<Option<SocketAddr>>,
    /// Signaled when a client could not connect.
    blocked: Notify,
}

async fn relay(
    listener: TcpListener,
    servers: impl Fn() -> Vec<SocketAddr>,
    answers: impl AsyncFnMut(SocketAddr) -> bool,
) {
    let (upstream, permits) =
        (Arc::new(Upstream::default()), [MAX_CONNECTIONS; 2].map(|most| Arc::new(Semaphore::new(most))));
    let accept = async {
        loop {
            let Ok((caller, from)) = listener.accept().await else {
                // Most likely out of file descriptors, which is transient.
                sleep(RETRY).await;
                continue;
            };
            if let Ok(permit) = Arc::clone(&permits[usize::from(from.ip().is_loopback())]).try_acquire_owned() {
                let upstream = Arc::clone(&upstream);
                tokio::spawn(async move { (upstream.forward(caller).await, permit) });
            }
        }
    };
    tokio::join!(accept, upstream.choose(servers, answers));
}

impl Upstream {
    /// Keeps choosing a healthy server. If none is, it keeps the current one, whose errors tell clients what is wrong.
    async fn choose(&self, servers: impl Fn() -> Vec<SocketAddr>, mut answers: impl AsyncFnMut(SocketAddr) -> bool) {
        let mut missed = 0u32;
        loop {
            let present = *self.server.borrow();
            if let Some(server) = present
                && answers(server).await
            {
                // A single failure may only be a slow reply.
                if std::mem::take(&mut missed) > 1 {
                    self.server.send_replace(present);
                }
                let _ = timeout(PROBE_INTERVAL, self.blocked.notified()).await;
            } else {
                missed = missed.saturating_add(1);
                for server in servers().into_iter().filter(|server| Some(*server) != present) {
                    if answers(server).await {
                        tracing::info!(%server, "forwarding this host's Kubernetes API connections to a responding API server");
                        self.server.send_replace(Some(server));
                        missed = 0;
                        break;
                    }
                }
            }
            sleep(RETRY).await;
        }
    }

    async fn forward(&self, mut caller: TcpStream) -> std::io::Result<()> {
        let mut chosen = self.server.subscribe();
        let mut server = timeout(CLIENT_TIMEOUT, self.dial(&mut chosen)).await?;
        caller.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let ((mut asked, mut to_caller), (mut answered, mut to_server)) = (caller.split(), server.split());
        let questions = async {
            let _ = tokio::io::copy(&mut asked, &mut to_server).await;
            let _ = to_server.shutdown().await;
            std::future::pending().await
        };
        tokio::select! {
            never = questions => never,
            // Release the client's connection slot once the server has closed.
            copied = tokio::io::copy(&mut answered, &mut to_caller) => copied.map(drop),
            _ = chosen.changed() => Ok(()),
        }
    }

    async fn dial(&self, chosen: &mut watch::Receiver<Option<SocketAddr>>) -> TcpStream {
        loop {
            let server = *chosen.borrow_and_update();
            if let Some(server) = server {
                tokio::select! {
                    dialled = TcpStream::connect(server) => match dialled {
                        Ok(stream) => return stream,
                        Err(_) => self.blocked.notify_one(),
                    },
                    _ = chosen.changed() => continue,
                }
            }
            let _ = timeout(RETRY, chosen.changed()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn callers_of_a_server_that_fell_silent_are_hung_up_on_and_find_the_next() {
        let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (front, first, second) = (bind().await, bind().await, bind().await);
        let [api_endpoint, one, two] = [&front, &first, &second].map(|listener| listener.local_addr().unwrap());
        let (silent, away) = (Cell::new(None), Cell::new(0u32));
        let answers = async |server| silent.get() != Some(server) && away.replace(away.get().saturating_sub(1)) == 0;
        let call = async |server: &TcpListener| {
            let mut caller = TcpStream::connect(api_endpoint).await.unwrap();
            let (mut called, _) = server.accept().await.unwrap();
            called.write_u8(7).await.unwrap();
            assert_eq!(caller.read_u8().await.unwrap(), 7);
            (caller, called)
        };
        let scenario = async {
            let (mut watcher, _still_open) = call(&first).await;
            silent.set(Some(one));
            assert!(watcher.read_u8().await.is_err());
            let (mut watcher, _still_open) = call(&second).await;
            // The only remaining server misses two probes, and comes back.
            away.set(2);
            assert!(watcher.read_u8().await.is_err());
            call(&second).await;
        };
        tokio::select! {
            () = relay(front, || vec![one, two], answers) => unreachable!("it goes on"),
            told = timeout(Duration::from_secs(30), scenario) => told.unwrap(),
        }
    }
}
