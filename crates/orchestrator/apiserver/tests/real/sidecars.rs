//! The requests of the stock CSI sidecars, one after the other as they were seen on the wire, with bodies in protobuf where
//! theirs are. node-driver-registrar and livenessprobe ask the API server for nothing.

use crate::clients::raw;
use crate::stand::Stand;
use crate::stand::protobuf::{amount, chunk, entry, envelope, message, number, text};
use serde_json::{Value, json};

const DRIVER: &str = "csi.example.com";
const STORAGE: &str = "/apis/storage.k8s.io/v1";
const SNAPSHOT: &str = "/apis/snapshot.storage.k8s.io/v1";
const HERE: &str = "namespaces/default";

pub(crate) struct Sidecar(pub(crate) kube::Client);

impl Sidecar {
    pub(crate) async fn send(&self, method: &str, path: &str, media: &str, body: Vec<u8>) -> (u16, Value) {
        let request = http::Request::builder().method(method).uri(path).header("content-type", media);
        let request = request.header("accept", "application/vnd.kubernetes.protobuf,application/json");
        raw(&self.0, request.body(body).expect("a request")).await
    }

    /// In protobuf.
    pub(crate) async fn typed(&self, method: &str, path: &str, of: (&str, &str), parts: &[Vec<u8>]) -> (u16, Value) {
        let body = envelope(of.0, of.1, &parts.concat());
        self.send(method, path, "application/vnd.kubernetes.protobuf", body).await
    }

    /// In JSON; must succeed.
    pub(crate) async fn json(&self, method: &str, path: &str, body: &Value) -> Value {
        let (code, answer) = self.send(method, path, "application/json", body.to_string().into_bytes()).await;
        assert!(code < 300, "{method} {path}: {answer}");
        answer
    }

    pub(crate) async fn read(&self, path: &str) -> Value {
        let (code, answer) = self.send("GET", path, "application/json", Vec::new()).await;
        assert_eq!(code, 200, "{path}: {answer}");
        answer
    }

    /// `kind` is `json`, `merge` or `strategic-merge`; must succeed.
    pub(crate) async fn patch(&self, kind: &str, path: &str, body: Value) -> Value {
        let media = format!("application/{kind}-patch+json");
        let (code, answer) = self.send("PATCH", path, &media, body.to_string().into_bytes()).await;
        assert_eq!(code, 200, "PATCH {path}: {answer}");
        answer
    }

    /// What an informer begins with: all that is there, and a bookmark at its end.
    async fn informer(&self, path: &str) {
        let options = "watch=true&allowWatchBookmarks=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan";
        let path = format!("{path}{}{options}&timeoutSeconds=1", if path.contains('?') { '&' } else { '?' });
        let request = http::Request::get(&path).body(Vec::new()).expect("a request");
        let events = self.0.request_text(request).await.expect(&path);
        assert!(events.lines().any(|line| line.contains("k8s.io/initial-events-end")), "{path}: {events}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_they_look_for_is_there() {
    let stand = Stand::start().await;
    let sidecar = Sidecar(stand.client().await);
    let storage = sidecar.read(STORAGE).await;
    let kinds: Vec<&str> =
        storage["resources"].as_array().expect("kinds").iter().filter_map(|kind| kind["name"].as_str()).collect();
    assert!(kinds.contains(&"volumeattributesclasses") && kinds.contains(&"csistoragecapacities"), "{kinds:?}");
    assert_eq!(sidecar.read(SNAPSHOT).await["kind"], "APIResourceList");
    for plural in ["volumesnapshots", "volumesnapshotcontents", "volumesnapshotclasses"] {
        sidecar.read(&format!("{SNAPSHOT}/{plural}?limit=1")).await;
    }
    let core =
        ["persistentvolumeclaims", "persistentvolumes", "nodes", "pods", "events"].map(|of| format!("/api/v1/{of}"));
    let storage = ["storageclasses", "csinodes", "volumeattachments", "volumeattributesclasses"];
    let snapshots = ["volumesnapshots", "volumesnapshotcontents", "volumesnapshotclasses"];
    let capacity =
        format!("{STORAGE}/{HERE}/csistoragecapacities?labelSelector=csi.storage.k8s.io%2Fdrivername%3D{DRIVER}");
    let watched = core.into_iter().chain(storage.map(|of| format!("{STORAGE}/{of}")));
    let watched = watched.chain(snapshots.map(|of| format!("{SNAPSHOT}/{of}"))).chain([capacity]);
    let watched: Vec<String> = watched.collect();
    futures::future::join_all(watched.iter().map(|path| sidecar.informer(path))).await;
    stand.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_several_leads() {
    let stand = Stand::start().await;
    let sidecar = Sidecar(stand.client().await);
    let (all, of) = (format!("/apis/coordination.k8s.io/v1/{HERE}/leases"), ("coordination.k8s.io/v1", "Lease"));
    let one = format!("{all}/external-attacher-leader-csi-example-com");
    assert_eq!(sidecar.send("GET", &one, "application/json", Vec::new()).await.0, 404);
    let lease = |revision: &str, holder: &str, renewed: u64| {
        let at = |seconds: u64| [number(1, seconds), number(2, 123_456_000)];
        let meta =
            [text(1, "external-attacher-leader-csi-example-com"), text(2, ""), text(3, "default"), text(6, revision)];
        let begun = message(3, &at(1_795_000_000));
        let spec = [text(1, holder), number(2, 15), begun, message(4, &at(renewed)), number(5, 0)];
        [message(1, &meta), message(2, &spec)]
    };
    let (code, made) = sidecar.typed("POST", &all, of, &lease("", "a", 1_795_000_000)).await;
    assert_eq!((code, &made["spec"]["leaseTransitions"]), (201, &json!(0)), "{made}");
    let revision = made["metadata"]["resourceVersion"].as_str().expect("a revision");
    let (code, renewed) = sidecar.typed("PUT", &one, of, &lease(revision, "a", 1_795_000_005)).await;
    assert_eq!((code, &renewed["spec"]["holderIdentity"]), (200, &json!("a")), "{renewed}");
    let (code, late) = sidecar.typed("PUT", &one, of, &lease(revision, "b", 1_795_000_006)).await;
    assert_eq!((code, &late["reason"]), (409, &json!("Conflict")), "{late}");
    let revision = renewed["metadata"]["resourceVersion"].as_str().expect("a revision");
    let (code, released) = sidecar.typed("PUT", &one, of, &lease(revision, "", 1_795_000_007)).await;
    assert_eq!(
        (code, &released["spec"]["holderIdentity"]),
        (200, &json!("")),
        "an empty holder is nobody, not nothing"
    );
    stand.stop().await;
}

/// The claim of which the others tell.
pub(crate) async fn claim(sidecar: &Sidecar) -> Value {
    let class = json!({"metadata": {"name": "fast"}, "provisioner": DRIVER, "allowVolumeExpansion": true});
    sidecar.json("POST", &format!("{STORAGE}/storageclasses"), &class).await;
    let spec = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "fast",
        "resources": {"requests": {"storage": "1Gi"}}});
    let claim = json!({"metadata": {"name": "data"}, "spec": spec});
    sidecar.json("POST", &format!("/api/v1/{HERE}/persistentvolumeclaims"), &claim).await
}

/// The provisioner's volume, made for the claim.
pub(crate) async fn volume(sidecar: &Sidecar, claim: &Value) -> Value {
    let uid = claim["metadata"]["uid"].as_str().expect("an id");
    let provisioned = "external-provisioner.volume.kubernetes.io/finalizer";
    let meta =
        [text(1, "pvc-1"), chunk(8, &[]), entry(12, "pv.kubernetes.io/provisioned-by", DRIVER), text(14, provisioned)];
    let csi = [text(1, DRIVER), text(2, "vol-1"), number(3, 0), text(4, "ext4"), entry(5, "pool", "a")];
    let claimed = [text(1, "PersistentVolumeClaim"), text(2, "default"), text(3, "data"), text(4, uid), text(5, "v1")];
    let spec = [
        amount(1, "storage", "1Gi"),
        message(2, &[message(22, &csi)]),
        text(3, "ReadWriteOnce"),
        message(4, &claimed),
        text(5, "Delete"),
        text(6, "fast"),
        text(8, "Filesystem"),
    ];
    let parts = [message(1, &meta), message(2, &spec), message(3, &[text(1, ""), text(2, ""), text(3, "")])];
    let (code, volume) = sidecar.typed("POST", "/api/v1/persistentvolumes", ("v1", "PersistentVolume"), &parts).await;
    assert_eq!((code, &volume["spec"]["csi"]["volumeHandle"]), (201, &json!("vol-1")), "{volume}");
    assert_eq!(volume["spec"]["csi"].get("readOnly"), None, "Go writes what is false, too");
    assert_eq!(volume["metadata"]["finalizers"], json!([provisioned, "kubernetes.io/pv-protection"]));
    volume
}

#[tokio::test(flavor = "multi_thread")]
async fn the_provisioner_makes_volumes_and_says_where_room_is() {
    let stand = Stand::start().await;
    let sidecar = Sidecar(stand.client().await);
    let claim = claim(&sidecar).await;
    volume(&sidecar, &claim).await;
    let (claims, volumes) = (format!("/api/v1/{HERE}/persistentvolumeclaims/data"), "/api/v1/persistentvolumes/pvc-1");

    let secrets = format!("/api/v1/{HERE}/secrets");
    sidecar.json("POST", &secrets, &json!({"metadata": {"name": "key"}, "stringData": {"p": "secret"}})).await;
    assert_eq!(sidecar.read(&format!("{secrets}/key")).await["data"]["p"], "c2VjcmV0");

    // A clone's source is read and held. The same write takes back a node that was selected.
    assert_eq!(sidecar.read(volumes).await["status"]["phase"], "Pending");
    let selected = json!({"metadata": {"annotations": {"volume.kubernetes.io/selected-node": "n1"}}});
    sidecar.patch("merge", &claims, selected).await;
    let claim = sidecar.read(&claims).await;
    let of = |field: &str| text(if field == "uid" { 5 } else { 6 }, claim["metadata"][field].as_str().expect(field));
    let held = ["kubernetes.io/pvc-protection", "provisioner.storage.kubernetes.io/cloning-protection"];
    let meta =
        [text(1, "data"), text(3, "default"), of("uid"), of("resourceVersion"), text(14, held[0]), text(14, held[1])];
    let size = message(2, &[amount(2, "storage", "1Gi")]);
    let spec = [text(1, "ReadWriteOnce"), size, text(3, ""), text(5, "fast"), text(6, "Filesystem")];
    let parts = [message(1, &meta), message(2, &spec), message(3, &[text(1, "Pending")])];
    let (code, source) = sidecar.typed("PUT", &claims, ("v1", "PersistentVolumeClaim"), &parts).await;
    assert_eq!((code, &source["metadata"]["finalizers"]), (200, &json!(held)), "{source}");
    assert_eq!(source["metadata"].get("annotations"), None);

    // The volume goes, once its finalizers do.
    let options = ("v1", "DeleteOptions");
    let (code, going) = sidecar.typed("DELETE", volumes, options, &[]).await;
    assert!(code == 200 && going["metadata"]["deletionTimestamp"].is_string(), "{going}");
    let finalizers = json!({"$deleteFromPrimitiveList/finalizers": ["external-provisioner.volume.kubernetes.io/finalizer"],
        "$setElementOrder/finalizers": ["kubernetes.io/pv-protection"]});
    let left = sidecar.patch("strategic-merge", volumes, json!({"metadata": finalizers})).await;
    assert_eq!(left["metadata"]["finalizers"], json!(["kubernetes.io/pv-protection"]));

    // A name that cannot be must be refused as such, or the provisioner ends.
    let (all, of) = (format!("{STORAGE}/{HERE}/csistoragecapacities"), ("storage.k8s.io/v1", "CSIStorageCapacity"));
    let zone = message(2, &[entry(1, "topology.example.com/zone", "a")]);
    let room = |size: &str| [zone.clone(), text(3, "fast"), message(4, &[text(1, size)])];
    let (code, refused) = sidecar.typed("POST", &all, of, &[message(1, &[text(1, "#%123-invalid-name")])]).await;
    assert_eq!((code, &refused["reason"]), (422, &json!("Invalid")), "{refused}");
    let labels = entry(11, "csi.storage.k8s.io/drivername", DRIVER);
    let meta = message(1, &[text(1, ""), text(2, "csisc-"), labels.clone()]);
    let (code, made) = sidecar.typed("POST", &all, of, &[vec![meta], room("10Gi").to_vec()].concat()).await;
    let name = made["metadata"]["name"].as_str().expect("a name").to_owned();
    assert!(code == 201 && name.starts_with("csisc-"), "{made}");
    let selected = format!("{all}?labelSelector=csi.storage.k8s.io%2Fdrivername%3D{DRIVER}");
    assert_eq!(sidecar.read(&selected).await["items"].as_array().map(Vec::len), Some(1));
    let revision = made["metadata"]["resourceVersion"].as_str().expect("a revision");
    let meta = message(1, &[text(1, &name), text(6, revision), labels]);
    let one = format!("{all}/{name}");
    let (code, less) = sidecar.typed("PUT", &one, of, &[vec![meta], room("9Gi").to_vec()].concat()).await;
    assert_eq!((code, &less["capacity"]), (200, &json!("9Gi")), "{less}");
    let (code, gone) = sidecar.typed("DELETE", &one, ("storage.k8s.io/v1", "DeleteOptions"), &[]).await;
    assert_eq!((code, &gone["status"]), (200, &json!("Success")), "{gone}");
    stand.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_are_told_and_counted() {
    let stand = Stand::start().await;
    let sidecar = Sidecar(stand.client().await);
    let all = format!("/api/v1/{HERE}/events");
    let at = [number(1, 1_795_000_000)];
    let parts = [
        message(1, &[text(1, "data.18a1b2c3"), text(3, "default")]),
        message(2, &[text(1, "PersistentVolumeClaim"), text(2, "default"), text(3, "data"), text(5, "v1")]),
        text(3, "Provisioning"),
        text(4, "External provisioner is provisioning volume"),
        message(5, &[text(1, DRIVER), text(2, "")]),
        message(6, &at),
        message(7, &at),
        number(8, 1),
        text(9, "Normal"),
        message(10, &[]),
        text(14, DRIVER),
        text(15, ""),
    ];
    let (code, told) = sidecar.typed("POST", &all, ("v1", "Event"), &parts).await;
    assert_eq!((code, told["eventTime"].as_str()), (201, None), "{told}");
    let again = json!({"count": 2, "lastTimestamp": "2026-11-18T11:07:00Z"});
    let counted = sidecar.patch("strategic-merge", &format!("{all}/data.18a1b2c3"), again).await;
    assert_eq!((&counted["count"], &counted["reason"]), (&json!(2), &json!("Provisioning")));
    // Who became leader says so in JSON; what has no namespace is told of in `default`.
    for about in [
        json!({"kind": "Lease", "namespace": "default", "name": "l"}),
        json!({"kind": "PersistentVolume", "name": "v"}),
    ] {
        let event = json!({"metadata": {"generateName": "e", "creationTimestamp": null}, "involvedObject": about,
            "type": "Normal", "eventTime": null, "reportingComponent": DRIVER, "reportingInstance": ""});
        assert_eq!(sidecar.json("POST", &all, &event).await["involvedObject"], about);
    }
    stand.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_attacher_and_the_resizer_change_what_is_there() {
    let stand = Stand::start().await;
    let sidecar = Sidecar(stand.client().await);
    let claim = claim(&sidecar).await;
    volume(&sidecar, &claim).await;
    let (volumes, attachments) = ("/api/v1/persistentvolumes/pvc-1", format!("{STORAGE}/volumeattachments"));
    let mine = "external-attacher/csi-example-com";
    let held =
        sidecar.patch("json", volumes, json!([{"op": "add", "path": "/metadata/finalizers/-", "value": mine}])).await;
    assert_eq!(held["metadata"]["finalizers"][2], mine);

    let spec = json!({"attacher": DRIVER, "nodeName": "n1", "source": {"persistentVolumeName": "pvc-1"}});
    sidecar.json("POST", &attachments, &json!({"metadata": {"name": "csi-1"}, "spec": spec})).await;
    let one = format!("{attachments}/csi-1");
    let meta = json!({"finalizers": [mine], "annotations": {"csi.alpha.kubernetes.io/node-id": "n1"}});
    sidecar.patch("merge", &one, json!({"metadata": meta})).await;
    let error = json!({"time": "2026-11-18T11:07:00Z", "message": "no quorum", "errorCode": 14});
    for field in ["attachError", "detachError"] {
        let failed = sidecar.patch("merge", &format!("{one}/status"), json!({"status": {field: error}})).await;
        assert_eq!(failed["status"][field], error);
    }
    let status = json!({"attached": true, "attachmentMetadata": {"devicePath": "/dev/x"}, "attachError": null});
    let attached = sidecar.patch("merge", &format!("{one}/status"), json!({"status": status})).await;
    assert_eq!((&attached["status"]["attached"], &attached["spec"]), (&json!(true), &spec));
    let (code, going) = sidecar.typed("DELETE", &one, ("storage.k8s.io/v1", "DeleteOptions"), &[]).await;
    assert!(code == 200 && going["metadata"]["deletionTimestamp"].is_string(), "{going}");
    sidecar.patch("merge", &format!("{one}/status"), json!({"status": {"attached": false}})).await;
    sidecar.patch("merge", &one, json!({"metadata": {"finalizers": null}})).await;
    let late = sidecar.send("PATCH", &one, "application/merge-patch+json", b"{}".to_vec()).await;
    assert_eq!(late.0, 404, "what the attacher takes for done");
    let test = json!({"op": "test", "path": "/metadata/finalizers/2", "value": mine});
    let free = sidecar.patch("json", volumes, json!([test, {"op": "remove", "path": "/metadata/finalizers/2"}])).await;
    assert_eq!(free["metadata"]["finalizers"].as_array().map(Vec::len), Some(2));
    let again =
        sidecar.send("PATCH", volumes, "application/json-patch+json", json!([test]).to_string().into_bytes()).await;
    assert_eq!((again.0, &again.1["reason"]), (422, &json!("Invalid")), "a test that fails");

    let status = format!("/api/v1/{HERE}/persistentvolumeclaims/data/status");
    let resizing = json!({"type": "Resizing", "status": "True", "lastProbeTime": null,
        "lastTransitionTime": "2026-11-18T11:07:00Z"});
    let change = json!({"metadata": {"resourceVersion": claim["metadata"]["resourceVersion"]}, "status": {
        "allocatedResources": {"storage": "2Gi"}, "allocatedResourceStatuses": {"storage": "ControllerResizeInProgress"},
        "$setElementOrder/conditions": [{"type": "Resizing"}], "conditions": [resizing]}});
    let begun = sidecar.patch("strategic-merge", &status, change.clone()).await;
    assert_eq!(begun["status"]["conditions"][0]["type"], "Resizing");
    let media = "application/strategic-merge-patch+json";
    let (code, stale) = sidecar.send("PATCH", &status, media, change.to_string().into_bytes()).await;
    assert_eq!((code, &stale["reason"]), (409, &json!("Conflict")), "the resizer relies on it");
    let gold = json!({"metadata": {"name": "gold"}, "driverName": DRIVER, "parameters": {"iops": "1000"}});
    sidecar.json("POST", &format!("{STORAGE}/volumeattributesclasses"), &gold).await;
    let spec = json!({"capacity": {"storage": "2Gi"}, "volumeAttributesClassName": "gold"});
    let grown = sidecar.patch("strategic-merge", volumes, json!({"spec": spec})).await;
    assert_eq!(
        (&grown["spec"]["capacity"]["storage"], &grown["spec"]["accessModes"][0]),
        (&json!("2Gi"), &json!("ReadWriteOnce"))
    );
    let target = json!({"targetVolumeAttributesClassName": "gold", "status": "InProgress"});
    let more = ["FileSystemResizePending", "ModifyingVolume"].map(|kind| json!({"type": kind, "status": "True"}));
    let change = json!({"status": {"modifyVolumeStatus": target, "conditions": more}});
    let merged = sidecar.patch("strategic-merge", &status, change).await["status"].take();
    assert_eq!((merged["conditions"].as_array().map(Vec::len), &merged["modifyVolumeStatus"]), (Some(3), &target));
    let done = json!({"status": {"conditions": null, "currentVolumeAttributesClassName": "gold"}});
    assert_eq!(sidecar.patch("strategic-merge", &status, done).await["status"].get("conditions"), None);
    stand.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_snapshotter_and_its_controller_write_json() {
    let stand = Stand::start().await;
    let sidecar = Sidecar(stand.client().await);
    let (snapshots, contents) =
        (format!("{SNAPSHOT}/{HERE}/volumesnapshots"), format!("{SNAPSHOT}/volumesnapshotcontents"));
    let spec = json!({"source": {"persistentVolumeClaimName": "data"}, "volumeSnapshotClassName": "c"});
    let mut snapshot = sidecar.json("POST", &snapshots, &json!({"metadata": {"name": "s"}, "spec": spec})).await;
    snapshot["metadata"]["finalizers"] = json!(["snapshot.storage.kubernetes.io/volumesnapshot-bound-protection"]);
    let one = format!("{snapshots}/s");
    let mut held = sidecar.json("PUT", &one, &snapshot).await;

    let of = json!({"kind": "VolumeSnapshot", "namespace": "default", "name": "s", "uid": held["metadata"]["uid"]});
    let spec = json!({"driver": DRIVER, "deletionPolicy": "Delete", "source": {"volumeHandle": "vol-1"},
        "volumeSnapshotClassName": "c", "volumeSnapshotRef": of});
    sidecar.json("POST", &contents, &json!({"metadata": {"name": "snapcontent-1"}, "spec": spec})).await;
    let content = format!("{contents}/snapcontent-1");
    // Neither is there yet; the library behind Kubernetes adds it.
    let begun = json!({"snapshot.storage.kubernetes.io/volumesnapshot-being-created": "yes"});
    sidecar.patch("json", &content, json!([{"op": "replace", "path": "/metadata/annotations", "value": begun}])).await;
    let ready =
        json!({"readyToUse": true, "snapshotHandle": "snap-1", "restoreSize": 1_073_741_824, "creationTime": 1});
    let replace = json!([{"op": "replace", "path": "/status", "value": ready}]);
    let mut taken = sidecar.patch("json", &format!("{content}/status"), replace).await;
    assert_eq!(taken["status"]["snapshotHandle"], "snap-1");
    taken["status"]["readyToUse"] = json!(false);
    let told = sidecar.json("PUT", &format!("{content}/status"), &taken).await;
    assert_eq!(told["status"]["readyToUse"], false);

    held["status"] =
        json!({"boundVolumeSnapshotContentName": "snapcontent-1", "readyToUse": true, "restoreSize": "1Gi"});
    let bound = sidecar.json("PUT", &format!("{one}/status"), &held).await;
    assert_eq!((&bound["status"]["restoreSize"], &bound["spec"]), (&json!("1Gi"), &held["spec"]));
    for path in [&one, &content] {
        let hold = json!(["snapshot.storage.kubernetes.io/volumesnapshot-as-source-protection"]);
        sidecar.patch("json", path, json!([{"op": "add", "path": "/metadata/finalizers", "value": hold}])).await;
        assert_eq!(sidecar.read(path).await["metadata"]["finalizers"], hold);
        sidecar.patch("json", path, json!([{"op": "replace", "path": "/metadata/finalizers", "value": null}])).await;
    }
    let gone = sidecar.json("DELETE", &content, &json!({"kind": "DeleteOptions", "apiVersion": "v1"})).await;
    assert_eq!(gone["status"], "Success");
    stand.stop().await;
}
