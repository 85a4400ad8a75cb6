//! Reads a daemon's metrics page, from its unix socket or from a forwarded port.

use std::net::SocketAddr;
use std::path::PathBuf;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;

use super::item::{self, Content, DOCUMENT, Fetched};
use crate::security::credentials;

/// Every daemon's certificate has this name.
const SERVER_NAME: &str = "metrics.cairn";

pub(super) async fn from_socket(path: PathBuf) -> Fetched {
    let stream = UnixStream::connect(&path).await;
    page(stream.map_err(|error| format!("cannot connect to {}: {error}", path.display()))?).await
}

/// With TLS if this process has a credential.
pub(super) async fn from_port(address: SocketAddr) -> Fetched {
    let stream = TcpStream::connect(address).await.map_err(|error| format!("cannot connect to {address}: {error}"))?;
    let Some(identity) = credentials::enrolled().and_then(|own| own.current().ok().flatten()) else {
        return page(stream).await;
    };
    let name = SERVER_NAME.try_into().expect("it is a DNS name");
    let stream = TlsConnector::from(identity.client_config()).connect(name, stream).await;
    page(stream.map_err(|error| format!("the TLS handshake failed: {error}"))?).await
}

/// With HTTP/1.0 the body is not chunked, and ends with the connection.
async fn page(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> Fetched {
    let exchange = async {
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
        stream.flush().await?;
        item::read(&mut stream, DOCUMENT).await
    };
    body(exchange.await.map_err(|error| format!("cannot read the metrics: {error}"))?)
}

fn body(mut response: Content) -> Fetched {
    let head_len =
        response.bytes.windows(4).position(|window| window == b"\r\n\r\n").ok_or("the daemon sent no response")?;
    let head = String::from_utf8_lossy(&response.bytes[..head_len]);
    let status = head.lines().next().unwrap_or_default();
    if status.split(' ').nth(1) != Some("200") {
        return Err(format!("the daemon answered `{status}`"));
    }
    response.bytes.drain(..head_len + 4);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_successful_response_is_a_page() {
        let of = |text: &str| body(Content { bytes: text.into(), truncated: false }).map(|page| page.bytes);
        assert_eq!(of("HTTP/1.0 200 OK\r\na: b\r\n\r\nup 1\n"), Ok(b"up 1\n".to_vec()));
        assert!(of("HTTP/1.0 403 Forbidden\r\n\r\nno").unwrap_err().contains("403"));
        assert!(of("").is_err());
    }
}
