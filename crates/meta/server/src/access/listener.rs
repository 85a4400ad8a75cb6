//! Accepts a member's connections, with or without TLS, and closes them when they are no longer allowed.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use cairn_identity::stream::Stream;
use cairn_identity::{Peer, grpc};
use cairn_types::security::{Security, SecurityMode};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tonic::transport::server::{Connected, TcpConnectInfo, TcpIncoming};

use super::Access;

/// The most handshakes in progress. Further connections wait in the listen queue.
const MAX_HANDSHAKES: usize = 1024;

/// How long a connection with a bad certificate stays open, for the reason to be sent or for a renewal. The client then dials
/// again, with the certificate that it has by then.
const REFUSED_LIFETIME: Duration = Duration::from_secs(2);

/// The other end of a connection, as an extension of each of its requests.
#[derive(Clone)]
pub(crate) struct Client {
    pub(super) peer: Arc<Peer>,
    pub(super) tcp: TcpConnectInfo,
}

/// The addresses of the plaintext connections that are open in permissive mode.
#[derive(Clone, Default)]
pub(crate) struct PlaintextClients(Arc<Mutex<BTreeSet<SocketAddr>>>);

impl PlaintextClients {
    fn lock(&self) -> MutexGuard<'_, BTreeSet<SocketAddr>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// One line for each host.
    pub(crate) fn describe(&self) -> Vec<String> {
        let hosts: BTreeSet<_> = self.lock().iter().map(|address| address.ip().to_canonical()).collect();
        hosts.iter().map(|host| format!("a client at {host} is connected in plaintext")).collect()
    }
}

/// An entry of [`PlaintextClients`], for as long as its connection lasts.
struct Listed(PlaintextClients, SocketAddr);

impl Drop for Listed {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

/// An accepted connection.
pub(crate) struct Connection {
    stream: Stream,
    client: Client,
    _listed: Option<Listed>,
}

impl Access {
    pub(crate) fn incoming(&self, listener: TcpListener) -> BoxStream<'static, io::Result<Connection>> {
        let access = self.clone();
        let accept = move |tcp: io::Result<TcpStream>| {
            let access = access.clone();
            async move {
                match tcp {
                    Ok(tcp) => access.accept(tcp).await.map(Ok),
                    Err(error) => Some(Err(error)),
                }
            }
        };
        // Without TCP_NODELAY every answer waits 40 ms for a delayed acknowledgement.
        let sockets = TcpIncoming::from(listener).with_nodelay(Some(true));
        sockets.map(accept).buffer_unordered(MAX_HANDSHAKES).filter_map(std::future::ready).boxed()
    }

    /// `None` if the handshake fails.
    async fn accept(&self, socket: TcpStream) -> Option<Connection> {
        let tcp = socket.connect_info();
        let identity = match self.credentials.as_ref().map(|own| own.current()).transpose() {
            Ok(identity) => identity.flatten(),
            Err(error) => {
                tracing::warn!(%error, "closing a new connection because the metadata member's credentials are unusable");
                return None;
            }
        };
        let (stream, peer) = match grpc::accept(socket, identity.as_deref()).await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(client = ?tcp.remote_addr(), %error, "TLS handshake failed");
                return None;
            }
        };
        let mut listed = None;
        let stream = match (&peer, &self.credentials) {
            // The client may be waiting for this member to accept TLS.
            (Peer::Plain, Some(own)) if identity.is_none() => stream.until(grpc::until_enrolled(own)),
            (Peer::Plain, _) if self.mode() == SecurityMode::Permissive => {
                listed = tcp.remote_addr().map(|address| Listed(self.plaintext.clone(), address));
                self.plaintext.lock().extend(tcp.remote_addr());
                stream.until(self.until(|security| security.mode == SecurityMode::Enforced))
            }
            (Peer::Verified(own), _) if self.security.borrow().admits(&own.caller) => {
                let caller = own.caller.clone();
                stream.until(self.until(move |security| !security.admits(&caller)))
            }
            (Peer::Verified(_) | Peer::Expired(..) | Peer::Rejected(_), _) => {
                stream.until(tokio::time::sleep(REFUSED_LIFETIME).boxed())
            }
            (Peer::Plain | Peer::Anonymous, _) => stream,
        };
        Some(Connection { stream, client: Client { peer: Arc::new(peer), tcp }, _listed: listed })
    }

    fn until(&self, holds: impl Fn(&Security) -> bool + Send + 'static) -> BoxFuture<'static, ()> {
        let mut security = self.security.clone();
        let wait = async move {
            if security.wait_for(move |security| holds(security)).await.is_err() {
                std::future::pending().await
            }
        };
        wait.boxed()
    }
}

impl Connected for Connection {
    type ConnectInfo = Client;

    fn connect_info(&self) -> Client {
        self.client.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
