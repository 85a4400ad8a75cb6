//! Two servers on one store, with clients that switch between them. The second reaches the store through relays that simulate
//! members: they can stop responding or delay watch events.

use crate::stand::{Server, Stand, TIMEOUT};
use futures::{AsyncBufReadExt as _, StreamExt as _, stream::BoxStream};
use http_body_util::{BodyStream, StreamBody};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kube::Client;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const PLANS: &str = "/apis/example.com/v1/plans";

#[derive(Clone, Copy, PartialEq)]
enum Passes {
    All,
    AllButWatches,
    Nothing,
}

/// Its URL, and what steers it.
async fn relay(etcd: &str) -> (String, watch::Sender<Passes>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    let (steer, passes) = watch::channel(Passes::All);
    let etcd = etcd.trim_start_matches("http://").to_owned();
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            tokio::spawn(carry(near, TcpStream::connect(&etcd).await.expect("etcd listens"), passes.clone()));
        }
    });
    (url, steer)
}

async fn carry(near: TcpStream, far: TcpStream, passes: watch::Receiver<Passes>) {
    near.set_nodelay(true).and(far.set_nodelay(true)).expect("sockets");
    let shaken = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(far)).await;
    let (store, connection) = shaken.expect("HTTP/2");
    tokio::spawn(connection);
    let service = hyper::service::service_fn(move |request: http::Request<Incoming>| {
        let (mut store, passes) = (store.clone(), passes.clone());
        let watching = request.uri().path().ends_with("/Watch");
        let hold = move |frame| {
            let mut passes = passes.clone();
            async move {
                let _ =
                    passes.wait_for(|now| *now == Passes::All || (*now == Passes::AllButWatches && !watching)).await;
                frame
            }
        };
        async move {
            let answer = store.send_request(request).await;
            answer.map(|answer| answer.map(|body| StreamBody::new(BodyStream::new(body).then(hold).boxed())))
        }
    });
    let _ = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
        .serve_connection(TokioIo::new(near), service)
        .await;
}

struct Two {
    stand: Stand,
    _other: Server,
    first: Client,
    second: Client,
    members: [watch::Sender<Passes>; 2],
}

impl Two {
    async fn start() -> Two {
        let stand = Stand::start().await;
        let first = stand.client().await;
        let (one, two) = (relay(&stand.etcd.url).await, relay(&stand.etcd.url).await);
        let other = Server::start(stand.dir.path(), &format!("{},{}", one.0, two.0)).await;
        stand.ready().await;
        Two { second: stand.client().await, stand, _other: other, first, members: [one.1, two.1] }
    }

    fn pass(&self, what: Passes) {
        for member in &self.members {
            member.send_replace(what);
        }
    }

    /// What the second server answers to a question that comes before its watches' news.
    async fn ahead_of_news<T>(&self, asked: impl Future<Output = T>) -> T {
        tokio::pin!(asked);
        let early = timeout(Duration::from_millis(700), &mut asked).await;
        self.pass(Passes::All);
        match early {
            Ok(answer) => answer,
            Err(_) => asked.await,
        }
    }
}

/// The answer, or the code of the refusal.
async fn ask(client: &Client, method: &str, path: &str, body: Value) -> Result<Value, u16> {
    let kind = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
    let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
    let request = http::Request::builder().method(method).uri(path).header("content-type", kind).body(body);
    match client.request_text(request.expect("a request")).await {
        Ok(text) => Ok(serde_json::from_str(&text).unwrap_or_default()),
        Err(kube::Error::Api(status)) => Err(status.code),
        Err(error) => panic!("{method} {path}: {error}"),
    }
}

async fn read(client: &Client, path: &str) -> Result<Value, u16> {
    ask(client, "GET", path, Value::Null).await
}

async fn make(client: &Client, path: &str, name: &str, mut object: Value) -> Result<Value, u16> {
    object["metadata"]["name"] = json!(name);
    ask(client, "POST", path, object).await
}

async fn until(client: &Client, path: &str, holds: impl Fn(Result<Value, u16>) -> bool) {
    let seen = async {
        while !holds(read(client, path).await) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TIMEOUT, seen).await.expect(path);
}

/// The names of config maps that change after this one.
async fn changes(client: &Client, after: &Value) -> BoxStream<'static, Value> {
    let revision = after["metadata"]["resourceVersion"].as_str().expect("is stored");
    let request = http::Request::get(format!("{MAPS}?watch=true&resourceVersion={revision}")).body(Vec::new());
    let lines = client.request_stream(request.expect("a request")).await.expect("a watch").lines();
    let events = lines.map(|line| serde_json::from_str::<Value>(&line.expect("a line")).expect("an event"));
    events.map(|event| event["object"]["metadata"]["name"].clone()).boxed()
}

async fn define_plans(client: &Client) {
    let version =
        json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let names = json!({"plural": "plans", "kind": "Plan"});
    let spec = json!({"group": "example.com", "scope": "Cluster", "names": names, "versions": [version]});
    make(client, DEFINITIONS, "plans.example.com", json!({"spec": spec})).await.expect("defined");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_place_is_given_once() {
    let two = Two::start().await;
    let (quotas, hard) = ("/api/v1/namespaces/default/resourcequotas", json!({"configmaps": "3"}));
    make(&two.first, quotas, "few", json!({"spec": {"hard": hard}})).await.expect("made");
    let counted = json!({"status": {"hard": hard, "used": {"configmaps": "0"}}});
    ask(&two.first, "PATCH", &format!("{quotas}/few/status"), counted).await.expect("counted");
    let services = "/api/v1/namespaces/default/services";
    for (path, prefix, object, places) in [
        (services, "port", json!({"spec": {"type": "NodePort", "ports": [{"port": 80, "nodePort": 30080}]}}), 1),
        (services, "address", json!({"spec": {"clusterIP": "10.96.0.9", "ports": [{"port": 80}]}}), 1),
        (MAPS, "map", json!({}), 3),
    ] {
        let names: Vec<String> = (0..10).map(|number| format!("{prefix}{number}")).collect();
        let clients = [&two.first, &two.second].into_iter().cycle();
        let asked = names.iter().zip(clients).map(|(name, client)| make(client, path, name, object.clone()));
        assert_eq!(futures::future::join_all(asked).await.iter().flatten().count(), places, "{prefix}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_one_has_taken_counts_at_one_that_lags() {
    let two = Two::start().await;
    let Two { first, second, .. } = &two;
    make(first, "/api/v1/namespaces", "team", json!({})).await.expect("made");
    let remembered = "/api/v1/namespaces?resourceVersion=0";
    until(second, remembered, |all| all.is_ok_and(|all| all.to_string().contains("team"))).await;
    two.pass(Passes::AllButWatches);
    ask(first, "DELETE", "/api/v1/namespaces/team", Value::Null).await.expect("is going");
    assert_eq!(make(second, "/api/v1/namespaces/team/configmaps", "late", json!({})).await, Err(403));

    let known = make(first, MAPS, "known", json!({})).await.expect("made");
    let revision = known["metadata"]["resourceVersion"].as_str().expect("is stored");
    assert_eq!(read(second, &format!("{MAPS}?resourceVersion={revision}")).await.expect("listed")["items"][0], known);
    let mut news = changes(second, &known).await;
    make(first, MAPS, "new", json!({})).await.expect("made");
    assert_eq!(two.ahead_of_news(timeout(TIMEOUT, news.next())).await, Ok(Some(json!("new"))));

    let mut config = two.stand.config().await;
    config.auth_info.impersonate = Some("ann".to_owned());
    let ann = Client::try_from(config).expect("a client");
    assert_eq!(read(&ann, MAPS).await, Err(403));
    two.pass(Passes::AllButWatches);
    two.stand.kubectl("create rolebinding ann --clusterrole=view --user=ann").await;
    two.ahead_of_news(read(&ann, MAPS)).await.expect("she may");

    two.pass(Passes::AllButWatches);
    define_plans(first).await;
    two.ahead_of_news(make(second, PLANS, "one", json!({}))).await.expect("the kind is known");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_that_lags_deletes_nothing_of_a_kind_that_was_defined_again() {
    let two = Two::start().await;
    let Two { first, second, .. } = &two;
    let definition = &format!("{DEFINITIONS}/plans.example.com");
    define_plans(first).await;
    make(first, PLANS, "held", json!({"metadata": {"finalizers": ["example.com/hold"]}})).await.expect("made");
    ask(first, "DELETE", definition, Value::Null).await.expect("is going");
    assert_eq!(make(second, PLANS, "late", json!({})).await, Err(403), "the second is clearing it too");
    two.pass(Passes::Nothing);
    ask(first, "PATCH", &format!("{PLANS}/held"), json!({"metadata": {"finalizers": null}})).await.expect("let go");
    until(first, definition, |found| found == Err(404)).await;
    define_plans(first).await;
    let kept = make(first, PLANS, "kept", json!({})).await;
    two.pass(Passes::AllButWatches);
    let path = format!("{PLANS}/kept");
    assert!(timeout(Duration::from_secs(2), until(first, &path, |now| now != kept)).await.is_err(), "it was deleted");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_member_is_left_and_a_server_without_any_sends_its_clients_away() {
    let two = Two::start().await;
    let Two { first, second, .. } = &two;
    let mut news = changes(second, &make(first, MAPS, "before", json!({})).await.expect("made")).await;
    two.members[0].send_replace(Passes::Nothing);
    make(second, MAPS, "unanswered", json!({})).await.expect("its own first attempt is found");
    assert_eq!(timeout(TIMEOUT, news.next()).await, Ok(Some(json!("unanswered"))));
    two.pass(Passes::Nothing);
    assert_eq!(timeout(TIMEOUT * 2, news.next()).await, Ok(None));
    let asked = http::Request::get("/readyz").body(Vec::new().into()).expect("a request");
    let mut config = two.stand.config().await;
    config.default_retry = false;
    assert_eq!(Client::try_from(config).expect("a client").send(asked).await.expect("answered").status(), 503);
    two.members[0].send_replace(Passes::All);
    two.stand.ready().await;
}
