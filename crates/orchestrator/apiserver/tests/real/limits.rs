//! Requests just over each limit get its status code, and change nothing.

use crate::sidecars::Sidecar;
use crate::stand::Stand;
use serde_json::{Value, json};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const JSON: &str = "application/json";
const YAML: &str = "application/yaml";
const JSON_PATCH: &str = "application/json-patch+json";
const MERGE_PATCH: &str = "application/merge-patch+json";

#[tokio::test(flavor = "multi_thread")]
async fn requests_over_a_limit_are_rejected() {
    let stand = Stand::start().await;
    let client = Sidecar(stand.client().await);
    let map = format!("{MAPS}/a");
    let stored =
        client.json("POST", MAPS, &json!({"metadata": {"name": "a"}, "data": {"a": "x".repeat(1 << 18)}})).await;
    let operations = |operation: Value, count| json!(vec![operation; count]).to_string();
    let nested = |depth| format!("{}{}", "[".repeat(depth), "]".repeat(depth));
    let finalizers = |count, len| json!({"metadata": {"finalizers": vec!["x".repeat(len); count]}}).to_string();

    let patches = [
        (JSON_PATCH, operations(json!({"op": "test", "path": "/a", "value": null}), 10_001), 413, "maximum operations"),
        (
            JSON_PATCH,
            operations(json!({"op": "copy", "from": "/data/a", "path": "/data/b"}), 13),
            422,
            "accumulated size",
        ),
        (JSON_PATCH, format!(r#"[{{"op": "add", "path": "/data/b/c", "value": {}}}]"#, nested(98)), 400, "max depth"),
        (MERGE_PATCH, nested(101), 400, "max depth"),
        (MERGE_PATCH, finalizers(10_001, 1), 400, "at most 10000 items"),
        (MERGE_PATCH, finalizers(1, 1280 << 10), 413, "1572864 bytes"),
        (MERGE_PATCH, format!("[{}0]", "0,".repeat(399_999)), 413, "400000 values"),
        (MERGE_PATCH, " ".repeat((3 << 20) + 1), 413, "limit is 3145728"),
    ];
    let patches = patches.map(|(media, body, code, words)| ("PATCH", map.clone(), media, body, code, words));
    let aliases = format!("- &a {}\n{}", "x".repeat(1 << 18), "- *a\n".repeat(12));
    // Small enough before its quotes are escaped.
    let quotes = json!({"metadata": {"name": "b"}, "data": {"a": "\"".repeat(800 << 10)}}).to_string();
    let others = [
        ("POST", MAPS.to_owned(), YAML, aliases, 413, "3145728 bytes"),
        ("POST", MAPS.to_owned(), YAML, format!("a: {}", nested(101)), 400, "max depth"),
        ("POST", MAPS.to_owned(), JSON, quotes, 413, "1572864 bytes"),
        ("PATCH", format!("{map}?fieldManager={}", "m".repeat(129)), MERGE_PATCH, "{}".to_owned(), 422, "128 bytes"),
        ("GET", format!("{MAPS}?labelSelector={}", "a,".repeat(257)), JSON, String::new(), 400, "at most 256 terms"),
    ];
    for (method, path, media, body, code, words) in patches.into_iter().chain(others) {
        let (got, status) = client.send(method, &path, media, body.into_bytes()).await;
        let message = status["message"].as_str().unwrap_or_default();
        assert!(got == code && message.contains(words), "expected {code} with {words:?}, got {got}: {message:.300}");
    }
    assert!(client.read(MAPS).await["items"] == json!([stored]), "a rejected request changed an object");

    let unknown: Value = (0..1000).map(|at| (format!("{at:0>300}"), at)).collect();
    let request = http::Request::patch(&map).header("content-type", MERGE_PATCH);
    let response = client.0.send(request.body(unknown.to_string().into_bytes().into()).expect("a request")).await;
    let response = response.expect("a response with headers that the client can read");
    assert_eq!(response.status(), 200);
    assert!((1..=16).contains(&response.headers().get_all("warning").iter().count()));
    stand.stop().await;
}
