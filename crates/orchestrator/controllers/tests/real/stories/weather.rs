//! A proxy between the controllers and the API server that injects a fault into every write.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use http::request::Parts;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use kube::client::Body;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::Notify;

/// A PersistentVolume that has this word in it is never made.
pub(super) const NEVER_WRITTEN: &str = "never-written";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// A competing writer changes, creates or deletes the same object first. The watches of volumes lag.
    Conflicts,
    /// The write happens, and who asked for it dies before the answer.
    Restarts,
}

type Answer = Result<Response<Body>, Box<dyn std::error::Error + Send + Sync>>;

pub(super) struct Between {
    client: kube::Client,
    weather: Fault,
    /// Writes that have had a fault injected, and pass next time.
    met: Mutex<BTreeSet<String>>,
    /// How many did.
    pub(super) troubled: AtomicU32,
    /// An answer is withheld.
    pub(super) cut: Notify,
}

impl Between {
    pub(super) fn new(client: kube::Client, weather: Fault) -> Arc<Self> {
        Arc::new(Self { client, weather, met: Mutex::default(), troubled: AtomicU32::new(0), cut: Notify::new() })
    }

    pub(super) async fn serve(self: Arc<Self>, listener: TcpListener) {
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).unwrap();
            let between = Arc::clone(&self);
            let service = hyper::service::service_fn(move |request: Request<Incoming>| {
                let between = Arc::clone(&between);
                let slow =
                    ["/persistentvolumes", "/volumeattachments"].iter().any(|end| request.uri().path().ends_with(end));
                let lags = slow && between.weather == Fault::Conflicts && request.uri().to_string().contains("watch=");
                let late = move |frame| async move {
                    if lags {
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                    frame
                };
                async move {
                    between
                        .pass(request)
                        .await
                        .map(|answer| answer.map(|body| StreamBody::new(BodyStream::new(body).then(late))))
                }
            });
            tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    }

    async fn pass(&self, request: Request<Incoming>) -> Answer {
        let (head, body) = request.into_parts();
        let body = String::from_utf8(body.collect().await?.to_bytes().to_vec())?;
        let path = head.uri.path();
        match self.weather {
            _ if path.ends_with("/persistentvolumes") && body.contains(NEVER_WRITTEN) => Err("it is lost".into()),
            _ if head.method == Method::GET || path.contains("/events") || path.contains("/leases") => {
                self.send(&head, &body).await
            }
            Fault::Conflicts => self.contest(&head, &body).await,
            Fault::Restarts => self.withhold(&head, &body).await,
        }
    }

    async fn send(&self, head: &Parts, body: &str) -> Answer {
        Ok(self.client.send(Request::from_parts(head.clone(), body.as_bytes().to_vec().into())).await?)
    }

    async fn contest(&self, head: &Parts, body: &str) -> Answer {
        let path = head.uri.path();
        let count = self.troubled.fetch_add(1, Ordering::Relaxed);
        if head.method == Method::POST || head.method == Method::DELETE {
            self.send(head, body).await?.into_body().collect().await?;
        } else if self.met.lock().unwrap().insert(path.to_owned()) {
            let object = path.trim_end_matches("/status").trim_end_matches("/finalize");
            let change = json!({"metadata": {"labels": {"touched": count.to_string()}}}).to_string();
            let request = Request::patch(object).header("content-type", "application/merge-patch+json");
            // It may be gone.
            let _ = self.client.request_text(request.body(change.into_bytes())?).await;
        }
        let answer = self.send(head, body).await?;
        if answer.status().is_success() {
            self.met.lock().unwrap().remove(path);
        }
        Ok(answer)
    }

    async fn withhold(&self, head: &Parts, body: &str) -> Answer {
        let answer = self.send(head, body).await?;
        if answer.status().is_success() && self.met.lock().unwrap().insert(format!("{} {body}", head.uri)) {
            self.troubled.fetch_add(1, Ordering::Relaxed);
            self.cut.notify_one();
            std::future::pending::<()>().await;
        }
        Ok(answer)
    }
}
