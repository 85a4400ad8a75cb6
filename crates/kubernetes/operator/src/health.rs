//! The HTTP endpoint for the kubelet's probes: `/healthz` while the process runs, `/readyz` once its caches are filled.

use std::convert::Infallible;
use std::time::Duration;

use http::{Response, StatusCode};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Connections that are served at a time; more wait in the listen queue.
const MAX_CONNECTIONS: usize = 32;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn serve(listener: TcpListener, ready: watch::Receiver<bool>) {
    let mut connections = JoinSet::new();
    loop {
        if connections.len() >= MAX_CONNECTIONS {
            connections.join_next().await;
        }
        let Ok((stream, _)) = listener.accept().await else {
            // Most likely out of file descriptors.
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };
        let ready = *ready.borrow();
        let service =
            service_fn(move |request| std::future::ready(Ok::<_, Infallible>(respond(request.uri().path(), ready))));
        let mut server = hyper::server::conn::http1::Builder::new();
        let served = server.keep_alive(false).serve_connection(TokioIo::new(stream), service);
        connections.spawn(tokio::time::timeout(REQUEST_TIMEOUT, served));
    }
}

fn respond(path: &str, ready: bool) -> Response<String> {
    let (status, text) = match path {
        "/readyz" if !ready => (
            StatusCode::SERVICE_UNAVAILABLE,
            "the operator has not read the Kubernetes objects: the caches are not filled yet; see the log\n",
        ),
        "/readyz" | "/healthz" => (StatusCode::OK, "ok\n"),
        _ => (StatusCode::NOT_FOUND, "use /healthz or /readyz\n"),
    };
    let mut response = Response::new(text.to_owned());
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn it_is_alive_at_once_and_ready_when_told() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let ready = watch::Sender::new(false);
        tokio::spawn(serve(listener, ready.subscribe()));
        let status = async |path: &str| {
            let (mut stream, mut reply) = (TcpStream::connect(address).await.unwrap(), String::new());
            stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: pod\r\n\r\n").as_bytes()).await.unwrap();
            stream.read_to_string(&mut reply).await.unwrap();
            reply.split(' ').nth(1).unwrap().to_owned()
        };
        assert_eq!([status("/healthz").await, status("/readyz").await, status("/").await], ["200", "503", "404"]);
        ready.send_replace(true);
        assert_eq!(status("/readyz").await, "200");
    }
}
