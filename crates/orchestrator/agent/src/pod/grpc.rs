//! A probe by gRPC's health checking protocol, `grpc.health.v1`: one call with one field each way.

use axum::http::uri::PathAndQuery;
use tonic::transport::Endpoint;

const CHECK: &str = "/grpc.health.v1.Health/Check";
const SERVING: i32 = 1;

#[derive(prost::Message)]
struct CheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(prost::Message)]
struct CheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// Asks whether `service` serves; the error is what to tell the user.
pub(super) async fn check(address: &str, service: &str) -> Result<(), String> {
    let unreachable = |error| format!("no gRPC connection to {address}: {error}");
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(unreachable)?;
    let mut client = tonic::client::Grpc::new(endpoint.connect().await.map_err(unreachable)?);
    client.ready().await.map_err(unreachable)?;
    let question = tonic::Request::new(CheckRequest { service: service.to_owned() });
    let answer = client.unary(question, PathAndQuery::from_static(CHECK), tonic_prost::ProstCodec::default()).await;
    match answer.map(tonic::Response::into_inner) {
        Ok(CheckResponse { status: SERVING }) => Ok(()),
        Ok(CheckResponse { status }) => Err(format!("service {service:?} is not serving: its status is {status}")),
        Err(status) => Err(format!("{CHECK}: {:?}: {}", status.code(), status.message())),
    }
}

#[cfg(test)]
mod tests {
    use super::{CHECK, check};
    use axum::body::{Body, Bytes};
    use axum::http::{HeaderMap, HeaderValue};
    use http_body_util::{BodyExt as _, Full};

    async fn health(asked: Bytes) -> Body {
        let status = if asked.ends_with(b"\x0a\x02up") { 1 } else { 2 };
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from(0));
        let answer = Full::new(Bytes::from(vec![0, 0, 0, 0, 2, 8, status]));
        Body::new(answer.with_trailers(async { Some(Ok(trailers)) }))
    }

    #[tokio::test]
    async fn only_a_service_that_serves_passes() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        tokio::spawn(
            axum::serve(listener, axum::Router::new().route(CHECK, axum::routing::post(health))).into_future(),
        );
        assert_eq!(check(&address, "up").await, Ok(()));
        assert!(check(&address, "down").await.is_err_and(|why| why.contains("its status is 2")));
    }
}
