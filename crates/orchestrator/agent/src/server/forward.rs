//! `kubectl port-forward`: relays SPDY bytes between the client and the runtime's streaming server, which connects inside the
//! pod's network namespace.
//!
//! Newer kubectl versions wrap the bytes in WebSocket messages, whose boundaries have no meaning. Older versions, and clients
//! that cannot use a WebSocket, send them directly.

use axum::extract::Request;
use axum::extract::ws::{Message, WebSocket};
use axum::http::StatusCode;
use axum::http::header::{CONNECTION, HeaderName, UPGRADE};
use axum::response::{IntoResponse as _, Response};
use bytes::BytesMut;
use futures::{SinkExt as _, StreamExt as _};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// What is spoken above SPDY.
pub(crate) const PROTOCOL: &str = "portforward.k8s.io";
/// The same in a WebSocket.
pub(crate) const IN_WEBSOCKET: &str = "SPDY/3.1+portforward.k8s.io";

const SPDY: &str = "SPDY/3.1";
/// Bytes of the runtime that one message carries at most.
const CHUNK: usize = 32 << 10;

/// A connection to the runtime, and the bytes already received from it.
pub(crate) type Session = (TcpStream, BytesMut);

/// Whether the client asks for SPDY itself.
pub(crate) fn is_plain(request: &Request) -> bool {
    request.headers().get(UPGRADE).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(SPDY.as_bytes()))
}

/// Carries bytes as they are, until both sides have ended.
pub(crate) fn plain(request: Request, protocol: &str, (mut runtime, received): Session) -> Response {
    let upgrade = hyper::upgrade::on(request);
    tokio::spawn(async move {
        let carried = async {
            let mut client = TokioIo::new(upgrade.await.map_err(std::io::Error::other)?);
            client.write_all(&received).await?;
            tokio::io::copy_bidirectional(&mut client, &mut runtime).await
        };
        if let Err(error) = carried.await {
            tracing::debug!(%error, "port forwarding ended");
        }
    });
    let version = HeaderName::from_static("x-stream-protocol-version");
    let headers = [(CONNECTION, "Upgrade"), (UPGRADE, SPDY), (version, protocol)];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}

/// Carries bytes in messages, until either side has ended.
pub(crate) async fn wrapped(socket: WebSocket, (runtime, mut received): Session) {
    let (mut sink, mut source) = socket.split();
    let (mut reader, mut writer) = runtime.into_split();
    let inward = async {
        while let Some(Ok(message)) = source.next().await {
            let sent = match message {
                Message::Binary(bytes) => writer.write_all(&bytes).await,
                Message::Close(_) => return,
                _ => Ok(()),
            };
            if sent.is_err() {
                return;
            }
        }
    };
    let outward = async {
        loop {
            if !received.is_empty() && sink.send(Message::Binary(received.split().freeze())).await.is_err() {
                return;
            }
            received.reserve(CHUNK);
            if !matches!(reader.read_buf(&mut received).await, Ok(1..)) {
                return;
            }
        }
    };
    tokio::select! {
        () = inward => {}
        () = outward => {}
    }
    let _ = sink.send(Message::Close(None)).await;
}
