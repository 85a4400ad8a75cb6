//! The writes of other Go programs: what kube-controller-manager, kube-scheduler and kubectl send in protobuf beside the
//! sidecars, and the rules of writing that all of them rely on.

use crate::sidecars::{Sidecar, claim, volume};
use crate::stand::Stand;
use crate::stand::protobuf::{amount, entry, message, number, text};
use serde_json::{Value, json};

const CORE: &str = "/api/v1/namespaces/default";

/// Sends an object of this name in protobuf; must succeed.
async fn write(client: &Sidecar, method: &str, path: &str, kind: &str, name: &str, parts: &[Vec<u8>]) -> Value {
    let parts = [message(1, &[text(1, name)]), parts.concat()];
    let (code, answer) = client.typed(method, path, kind.rsplit_once('/').unwrap_or(("v1", kind)), &parts).await;
    assert!(code < 300, "{method} {path}: {answer}");
    answer
}

#[tokio::test(flavor = "multi_thread")]
async fn what_other_go_programs_write() {
    let stand = Stand::start().await;
    let client = Sidecar(stand.client().await);
    storage(&client).await;
    pods(&client).await;
    directives(&client).await;
    refusals(&client).await;
    generators(&stand).await;
    stand.stop().await;
}

async fn storage(client: &Sidecar) {
    let claim = claim(client).await;
    let volume = volume(client, &claim).await;
    let status = [message(3, &[text(1, "Bound"), message(4, &[number(1, 1_000_000_000)])])];
    let bound =
        write(client, "PUT", "/api/v1/persistentvolumes/pvc-1/status", "PersistentVolume", "pvc-1", &status).await;
    assert_eq!(bound["status"], json!({"phase": "Bound", "lastPhaseTransitionTime": "2001-09-09T01:46:40Z"}));
    assert_eq!(bound["spec"], volume["spec"], "the status door keeps the spec");
    let (claims, kind) = (format!("{CORE}/persistentvolumeclaims"), "PersistentVolumeClaim");
    let status = [message(3, &[text(1, "Bound"), text(2, "ReadWriteOnce"), amount(3, "storage", "1Gi")])];
    let bound = write(client, "PUT", &format!("{claims}/data/status"), kind, "data", &status).await;
    assert_eq!(bound["status"]["capacity"]["storage"], "1Gi");
    let size = message(2, &[amount(2, "storage", "1Gi")]);
    let spec = |class| message(2, &[text(1, "ReadWriteOnce"), size.clone(), text(5, class)]);
    let put = write(client, "PUT", &format!("{claims}/data"), kind, "data", &[spec("fast"), message(3, &[])]).await;
    assert_eq!(put["status"], bound["status"], "the main door keeps the status");
    assert_eq!(write(client, "POST", &claims, kind, "classless", &[spec("")]).await["spec"]["storageClassName"], "");

    let spec = [message(2, &[text(1, "csi.example.com"), message(2, &[text(1, "pvc-1")]), text(3, "n1")])];
    let path = "/apis/storage.k8s.io/v1/volumeattachments";
    let made = write(client, "POST", path, "storage.k8s.io/v1/VolumeAttachment", "csi-1", &spec).await;
    assert_eq!(made["spec"]["source"], json!({"persistentVolumeName": "pvc-1"}));
    let gone = client
        .typed("DELETE", &format!("{path}/csi-1?propagationPolicy=Background"), ("v1", "DeleteOptions"), &[])
        .await;
    let details = json!({"name": "csi-1", "group": "storage.k8s.io", "kind": "volumeattachments",
        "uid": made["metadata"]["uid"]});
    assert_eq!(gone.1["details"], details);
    write(client, "POST", "/api/v1/nodes", "Node", "n1", &[]).await;
    let status = [message(3, &[message(10, &[text(1, "kubernetes.io/csi/d^1"), text(2, "")])])];
    let node = write(client, "PUT", "/api/v1/nodes/n1/status", "Node", "n1", &status).await;
    assert_eq!(node["status"]["volumesAttached"][0]["name"], "kubernetes.io/csi/d^1");
}

/// With messages that JSON has inline, numbers that may be names, and zeros that mean something.
async fn pods(client: &Sidecar) {
    let probe = |field, port: &[Vec<u8>]| message(field, &[message(1, &[message(3, &[message(1, port)])])]);
    let probes = [
        probe(10, &[number(1, 0), number(2, 80), text(3, "")]),
        probe(11, &[number(1, 1), number(2, 0), text(3, "web")]),
    ];
    let container = message(2, &[text(1, "c"), text(2, "i"), probes.concat()]);
    let volume = message(1, &[text(1, "v"), message(2, &[message(19, &[message(1, &[text(1, "settings")])])])]);
    let spec = [message(2, &[volume, container, entry(7, "disk", "ssd"), number(21, 0)])];
    let spec = write(client, "POST", &format!("{CORE}/pods"), "Pod", "p", &spec).await["spec"].take();
    let port = |probe: &str| spec["containers"][0][probe]["tcpSocket"]["port"].clone();
    assert_eq!([port("livenessProbe"), port("readinessProbe")], [json!(80), json!("web")]);
    assert_eq!(spec["volumes"][0]["configMap"]["name"], "settings");
    assert_eq!(spec["automountServiceAccountToken"], false);
    let pod = format!("{CORE}/pods/p");
    write(client, "POST", &format!("{pod}/binding"), "Binding", "p", &[message(2, &[text(1, "Node"), text(3, "n1")])])
        .await;
    let (_, going) =
        client.send("DELETE", &format!("{pod}?gracePeriodSeconds=7"), "application/json", Vec::new()).await;
    assert_eq!(
        (&going["spec"]["nodeName"], &going["metadata"]["deletionGracePeriodSeconds"]),
        (&json!("n1"), &json!(7))
    );
    client.typed("DELETE", &pod, ("v1", "DeleteOptions"), &[number(1, 0)]).await;
    assert_eq!(client.read(&format!("{CORE}/pods?pretty=true")).await["items"], json!([]));
}

async fn directives(client: &Sidecar) {
    let all = "/apis/apps/v1/namespaces/default/deployments";
    let containers = ["a", "b"].map(|name| json!({"name": name, "image": "i"}));
    let template =
        json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": containers, "nodeSelector": {"x": "1"}}});
    let spec = json!({"selector": {"matchLabels": {"a": "b"}}, "template": template});
    client.json("POST", all, &json!({"metadata": {"name": "d"}, "spec": spec})).await;
    let pod =
        json!({"containers": [{"name": "a", "$patch": "delete"}], "nodeSelector": {"$patch": "replace", "y": "2"}});
    let change = json!({"strategy": {"$retainKeys": ["type"], "type": "Recreate"}, "template": {"spec": pod}});
    let spec = client.patch("strategic-merge", &format!("{all}/d"), json!({"spec": change})).await["spec"].take();
    assert_eq!(spec["strategy"], json!({"type": "Recreate"}));
    assert_eq!(spec["template"]["spec"]["containers"][0]["name"], "b");
    assert_eq!(spec["template"]["spec"]["nodeSelector"], json!({"y": "2"}));
}

async fn refusals(client: &Sidecar) {
    let (maps, of) = (format!("{CORE}/configmaps"), ("v1", "ConfigMap"));
    let named = |name| [message(1, &[text(1, name)])];
    assert_eq!(client.typed("POST", &format!("{maps}?dryRun=All"), of, &named("m")).await.0, 201);
    assert_eq!(client.typed("POST", &maps, of, &named("m")).await.0, 201);
    for (method, below, name, code, reason) in [
        ("POST", "", "m", 409, "AlreadyExists"),
        ("PUT", "/n", "n", 404, "NotFound"),
        ("PUT", "/m", "n", 400, "BadRequest"),
        ("PATCH", "/m", "m", 415, "UnsupportedMediaType"),
    ] {
        let (got, status) = client.typed(method, &format!("{maps}{below}"), of, &named(name)).await;
        assert_eq!((got, &status["reason"]), (code, &json!(reason)), "{status}");
    }
    let (code, invalid) = client.typed("POST", &maps, of, &named("#")).await;
    assert_eq!((code, &invalid["details"]["causes"][0]["field"]), (422, &json!("metadata.name")));
}

/// Those that `kubectl.rs` leaves out, and the move from client-side to server-side apply, which patches the owners of fields.
async fn generators(stand: &Stand) {
    assert_eq!(stand.kubectl("create sa robot -o name").await, "serviceaccount/robot\n");
    assert_eq!(stand.kubectl("create deploy none --image=i --replicas=0 -o jsonpath={.spec.replicas}").await, "0");
    assert!(stand.kubectl("auth can-i --list").await.contains("[*]"));
    let map = |data: &str| format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: moved}}\ndata: {{{data}}}\n");
    stand.kubectl_in("apply -f -", &map("a: x, b: x")).await;
    stand.kubectl_in("apply --server-side -f -", &map("a: x")).await;
    assert_eq!(stand.kubectl("get cm moved -o jsonpath={.data}").await, r#"{"a":"x"}"#);
}
