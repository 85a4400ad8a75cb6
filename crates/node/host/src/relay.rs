//! The relay: one address on loopback at which everybody on this host finds an API server that answers.
//!
//! It copies bytes and reads none; TLS goes from end to end. It stays with one server for as long as that one can read its
//! store. When it goes to another, or the same is back, it hangs up on all callers: a host that lost power closes no
//! connection, and a watch would wait for it for ever.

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

/// Between two looks at the server, and what it gets to answer.
const LOOK: Duration = Duration::from_secs(2);
/// The least time between two looks, and between two attempts to reach the server.
const RETRY: Duration = Duration::from_millis(200);
/// How long a caller waits for any server.
const PATIENCE: Duration = Duration::from_secs(8);
/// Connections at once from the host itself, and as many from its pods, which cannot take the host's away. More are closed.
const CALLERS: usize = 4096;

/// Why the relay cannot run.
#[derive(Debug, thiserror::Error)]
pub enum RelayError {
    /// The host's description has no place for one.
    #[error("this host is no node among several; `cairn init --orchestrator` or `cairn join` makes it one")]
    NoNode,
    /// The node's kubeconfig.
    #[error("cannot use the node's credentials: {0}")]
    Credentials(#[from] kube::config::KubeconfigError),
    /// The port is taken.
    #[error("cannot listen on {0}: {1}; stop what listens there")]
    Listen(SocketAddr, std::io::Error),
}

/// Serves until `shutdown`.
///
/// # Errors
/// When it cannot begin.
pub async fn run(layout: Layout, cluster: Cluster, shutdown: CancellationToken) -> Result<(), RelayError> {
    let node = cluster.orchestrator.filter(|node| node.relay_port.is_some()).ok_or(RelayError::NoNode)?;
    let kubeconfig = Kubeconfig::read_from(layout.pki().join("node.kubeconfig"))?;
    let config = kube::Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
    let listener =
        TcpListener::bind(node.entrance()).await.map_err(|error| RelayError::Listen(node.entrance(), error))?;
    let servers = || match Cluster::load(&layout) {
        Ok(Some(present)) => node.api_servers(&present.members),
        _ => node.api_servers(&cluster.members),
    };
    let mut probe = Probe { config, last: None };
    let answers = async |server| probe.answers(server).await.is_some();
    shutdown.run_until_cancelled(relay(listener, servers, answers)).await;
    Ok(())
}

/// Asks servers for something that is in their store.
struct Probe {
    config: kube::Config,
    /// Who answered last, and the connection to it.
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
        match timeout(LOOK, client.request_text(request)).await.ok()? {
            Ok(_) => {}
            // Wrong roles for nodes must not keep out the administrator who would mend them.
            Err(kube::Error::Api(status)) if status.code == 403 => {}
            Err(_) => return None,
        }
        self.last = Some((server, client));
        Some(())
    }
}

/// Where callers are led.
#[derive(Default)]
struct Way {
    server: watch::Sender<Option<SocketAddr>>,
    /// A caller did not get through.
    blocked: Notify,
}

async fn relay(
    listener: TcpListener,
    servers: impl Fn() -> Vec<SocketAddr>,
    answers: impl AsyncFnMut(SocketAddr) -> bool,
) {
    let (way, seats) = (Arc::new(Way::default()), [CALLERS; 2].map(|most| Arc::new(Semaphore::new(most))));
    let accept = async {
        loop {
            let Ok((caller, from)) = listener.accept().await else {
                // Out of descriptors, most likely: that passes.
                sleep(RETRY).await;
                continue;
            };
            if let Ok(seat) = Arc::clone(&seats[usize::from(from.ip().is_loopback())]).try_acquire_owned() {
                let way = Arc::clone(&way);
                tokio::spawn(async move { (way.lead(caller).await, seat) });
            }
        }
    };
    tokio::join!(accept, way.choose(servers, answers));
}

impl Way {
    /// Where none answers, it stays with the one it has: that one tells callers what is wrong.
    async fn choose(&self, servers: impl Fn() -> Vec<SocketAddr>, mut answers: impl AsyncFnMut(SocketAddr) -> bool) {
        let mut missed = 0u32;
        loop {
            let present = *self.server.borrow();
            if let Some(server) = present
                && answers(server).await
            {
                // Once is a server that was slow.
                if std::mem::take(&mut missed) > 1 {
                    self.server.send_replace(present);
                }
                let _ = timeout(LOOK, self.blocked.notified()).await;
            } else {
                missed = missed.saturating_add(1);
                for server in servers().into_iter().filter(|server| Some(*server) != present) {
                    if answers(server).await {
                        tracing::info!(%server, "callers are led to this API server");
                        self.server.send_replace(Some(server));
                        missed = 0;
                        break;
                    }
                }
            }
            sleep(RETRY).await;
        }
    }

    async fn lead(&self, mut caller: TcpStream) -> std::io::Result<()> {
        let mut chosen = self.server.subscribe();
        let mut server = timeout(PATIENCE, self.dial(&mut chosen)).await?;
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
            // A caller keeps no seat after the server has hung up.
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
        let (door, first, second) = (bind().await, bind().await, bind().await);
        let [entrance, one, two] = [&door, &first, &second].map(|listener| listener.local_addr().unwrap());
        let (silent, away) = (Cell::new(None), Cell::new(0u32));
        let answers = async |server| silent.get() != Some(server) && away.replace(away.get().saturating_sub(1)) == 0;
        let call = async |server: &TcpListener| {
            let mut caller = TcpStream::connect(entrance).await.unwrap();
            let (mut called, _) = server.accept().await.unwrap();
            called.write_u8(7).await.unwrap();
            assert_eq!(caller.read_u8().await.unwrap(), 7);
            (caller, called)
        };
        let story = async {
            let (mut watcher, _still_open) = call(&first).await;
            silent.set(Some(one));
            assert!(watcher.read_u8().await.is_err());
            let (mut watcher, _still_open) = call(&second).await;
            // The only one that is left is away for two looks, and back.
            away.set(2);
            assert!(watcher.read_u8().await.is_err());
            call(&second).await;
        };
        tokio::select! {
            () = relay(door, || vec![one, two], answers) => unreachable!("it goes on"),
            told = timeout(Duration::from_secs(30), story) => told.unwrap(),
        }
    }
}
