//! The listener: it accepts connections within its limits, and hands their requests to `routes`.

mod guard;
mod routes;
mod sessions;
mod site;
mod tls;

use std::collections::HashMap;
use std::convert::Infallible;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use cairn_identity::Certificate;
use cairn_identity::stream::HANDSHAKE_TIMEOUT;
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tower::ServiceExt;

use self::guard::Guard;
use self::site::Site;
use self::tls::Tls;
use crate::data::Data;
use crate::pages::Pages;
use crate::{Config, Error, lock};

/// Further connections are closed at once.
const MAX_CONNECTIONS: usize = 256;
const MAX_CONNECTIONS_PER_ADDRESS: usize = 64;
/// For a request's line and headers. Browsers also send the cookies of other programs on the same host.
const MAX_HEAD_BYTES: usize = 32 << 10;
/// For the head of a request, and for an idle connection.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// After this time a connection takes no further request, and after [`CLOSE_TIMEOUT`] more it is dropped.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(120);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(15);

/// A dashboard that is bound to its address.
pub struct Server {
    listener: TcpListener,
    tls: Option<Arc<Tls>>,
    guard: Arc<Guard>,
    pages: Arc<Pages>,
}

impl Server {
    /// Checks the configuration and binds the address. It does not call the cluster.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn bind(config: Config) -> Result<Self, Error> {
        let Config { listen, hostnames, tls, client, members, commands, host } = config;
        let mut site = Site::new(listen, &hostnames, tls.is_some())?;
        let tls = tls.map(|files| Tls::new(files, client.credentials()).map(Arc::new)).transpose()?;
        let pages = Arc::new(Pages { data: Data::new(client, &members, Arc::clone(&host))?, commands });
        let listener = TcpListener::bind(listen).await.map_err(|error| Error::Listen(listen, error))?;
        site.port = listener.local_addr().map_err(|error| Error::Listen(listen, error))?.port();
        Ok(Self { listener, tls, guard: Arc::new(Guard::new(site, host, Arc::clone(&pages))), pages })
    }

    /// Shows the first login link, and serves for as long as the future is polled.
    pub async fn run(self) -> Infallible {
        self.guard.show_link();
        tokio::select! {
            never = self.accept() => never,
            never = self.pages.data.sample() => never,
        }
    }

    async fn accept(&self) -> Infallible {
        let (router, connections) = (routes::router(Arc::clone(&self.guard), Arc::clone(&self.pages)), Arc::default());
        loop {
            match self.listener.accept().await {
                Ok((tcp, peer)) => {
                    if let Some(slot) = Slot::take(&connections, peer.ip()) {
                        tokio::spawn(connection(tcp, self.tls.clone(), router.clone(), slot));
                    }
                }
                Err(error) => {
                    // Most likely no descriptor is free.
                    tracing::debug!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }
    }
}

/// The number of open connections by client address.
type Connections = Arc<Mutex<HashMap<IpAddr, usize>>>;

/// Counts one connection until it is dropped.
struct Slot(Connections, IpAddr);

impl Slot {
    fn take(connections: &Connections, address: IpAddr) -> Option<Self> {
        let mut open = lock(connections);
        if open.values().sum::<usize>() >= MAX_CONNECTIONS || open.get(&address) == Some(&MAX_CONNECTIONS_PER_ADDRESS) {
            return None;
        }
        *open.entry(address).or_default() += 1;
        Some(Self(Arc::clone(connections), address))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut open = lock(&self.0);
        if let Some(count @ 2..) = open.remove(&self.1) {
            open.insert(self.1, count - 1);
        }
    }
}

async fn connection(tcp: TcpStream, tls: Option<Arc<Tls>>, router: Router, _slot: Slot) {
    let _ = tcp.set_nodelay(true);
    let Some(tls) = tls else { return serve(tcp, None, router).await };
    if let Ok(Ok((stream, certificate))) = timeout(HANDSHAKE_TIMEOUT, tls.accept(tcp)).await {
        serve(stream, certificate, router).await;
    }
}

async fn serve<S>(stream: S, certificate: Option<Certificate>, router: Router)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let service = hyper::service::service_fn(move |mut request: hyper::Request<Incoming>| {
        if let Some(certificate) = &certificate {
            request.extensions_mut().insert(certificate.clone());
        }
        router.clone().oneshot(request)
    });
    let mut builder = hyper::server::conn::http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(MAX_HEAD_BYTES);
    let mut served = pin!(builder.serve_connection(TokioIo::new(stream), service));
    if timeout(CONNECTION_LIFETIME, served.as_mut()).await.is_err() {
        served.as_mut().graceful_shutdown();
        let _ = timeout(CLOSE_TIMEOUT, served).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_limited_by_address_and_in_total() {
        let connections = Connections::default();
        let fill = |host| std::iter::from_fn(|| Slot::take(&connections, [192, 0, 2, host].into())).collect::<Vec<_>>();
        let held: Vec<Vec<Slot>> = (1..=5).map(fill).collect();
        assert_eq!(held.iter().map(Vec::len).collect::<Vec<_>>(), [64, 64, 64, 64, 0]);
        drop(held);
        assert!(lock(&connections).is_empty());
    }
}
