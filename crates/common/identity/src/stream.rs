//! A tokio TCP stream that is either TLS or plaintext, and that its owner can close from outside.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

use crate::{Identity, Peer, TLS_HANDSHAKE_BYTE};

/// How long a client may take for its first byte and its handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A connection.
pub struct Stream {
    io: Box<dyn Io>,
    /// The connection fails once this completes.
    end: Option<BoxFuture<'static, ()>>,
    ended: bool,
}

impl Stream {
    pub(crate) fn new(io: impl Io + 'static) -> Self {
        Self { io: Box::new(io), end: None, ended: false }
    }

    /// Makes reads and writes fail once `end` completes. It replaces an earlier `end`.
    #[must_use]
    pub fn until(self, end: BoxFuture<'static, ()>) -> Self {
        Self { end: Some(end), ..self }
    }

    fn open(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut dyn Io>> {
        if self.end.take_if(|end| end.as_mut().poll(cx).is_ready()).is_some() {
            self.ended = true;
        }
        match self.ended {
            true => Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the connection's credentials have changed")),
            false => Ok(Pin::new(&mut *self.io)),
        }
    }
}

/// Accepts TLS or plaintext, told apart by the first byte. Without an identity everything is plaintext. The caller must
/// refuse the peers that it does not serve.
///
/// # Errors
/// When the handshake fails, or takes longer than [`HANDSHAKE_TIMEOUT`].
pub async fn accept(tcp: TcpStream, identity: Option<&Identity>) -> io::Result<(Stream, Peer)> {
    accept_with(tcp, identity.map(|identity| (identity, identity.server_config()))).await
}

pub(crate) async fn accept_with(
    tcp: TcpStream,
    tls: Option<(&Identity, Arc<ServerConfig>)>,
) -> io::Result<(Stream, Peer)> {
    let Some((identity, config)) = tls else { return Ok((Stream::new(tcp), Peer::Plain)) };
    let handshake = async {
        let mut first = [0];
        if tcp.peek(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if first[0] != TLS_HANDSHAKE_BYTE {
            return Ok((Stream::new(tcp), Peer::Plain));
        }
        let tls = TlsAcceptor::from(config).accept(tcp).await?;
        let peer = identity.peer(tls.get_ref().1);
        Ok((Stream::new(tls), peer))
    };
    tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await?
}

impl AsyncRead for Stream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.open(cx)?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.open(cx)?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.open(cx)?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.io).poll_shutdown(cx)
    }
}
