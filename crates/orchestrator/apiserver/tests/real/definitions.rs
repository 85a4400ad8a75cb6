//! Custom resources, as their authors and users work with them through kubectl.

use crate::stand::{Server, Stand};
use serde_json::{Value, json};

fn version(name: &str, storage: bool) -> Value {
    let schema = json!({"type": "object", "required": ["spec"], "properties": {
        "spec": {"type": "object", "required": ["claim"], "properties": {
            "claim": {"type": "string", "description": "The claim that is copied."},
            "copies": {"type": "integer", "minimum": 1, "default": 2},
            "pause": {"type": "string", "pattern": "^[0-9]+[smh]$"}},
            "x-kubernetes-validations": [{"rule": "self.copies < 10"}]},
        "status": {"type": "object", "properties": {"copies": {"type": "integer"}}}}});
    json!({"name": name, "served": true, "storage": storage, "deprecated": !storage,
        "schema": {"openAPIV3Schema": schema},
        "subresources": {"status": {}, "scale": {"specReplicasPath": ".spec.copies", "statusReplicasPath": ".status.copies"}},
        "additionalPrinterColumns": [{"name": "Claim", "type": "string", "jsonPath": ".spec.claim"},
            {"name": "Copies", "type": "integer", "jsonPath": ".spec.copies"}]})
}

fn definition(group: &str, plural: &str, kind: &str) -> String {
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {"group": group, "scope": "Namespaced", "names": {"plural": plural, "kind": kind},
            "versions": [version("v1", true), version("v1beta1", false)]}});
    definition.to_string()
}

const PLAN: &str = "apiVersion: example.com/v1\nkind: Plan\nmetadata: {name: nightly}\nspec: {claim: data}\n";
const WAIT: &str = "wait --for=condition=Established --timeout=10s crd/plans.example.com";

#[tokio::test(flavor = "multi_thread")]
async fn a_kind_of_ones_own_from_definition_to_deletion() {
    let stand = Stand::start().await;
    let plans = definition("example.com", "plans", "Plan");
    assert!(stand.refused("get plans", "").await.contains("the server doesn't have a resource type"));
    let made = stand.kubectl_with(&["apply", "-f", "-"], &plans).await;
    assert!(made.ok && made.err.contains("this server does not evaluate them"), "{made:?}");
    stand.kubectl(WAIT).await;
    assert!(stand.kubectl_in("apply -f -", &plans).await.ends_with("unchanged\n"));

    assert_eq!(stand.kubectl_in("apply -f -", PLAN).await, "plan.example.com/nightly created\n");
    let table = stand.kubectl("get plans").await;
    let cells: Vec<&str> = table.split_whitespace().collect();
    assert_eq!(cells, ["NAME", "CLAIM", "COPIES", "nightly", "data", "2"]);
    assert!(stand.kubectl("explain plan.spec.claim").await.contains("The claim that is copied."));
    for (spec, expect) in [
        ("{claim: data, copeis: 3}", "unknown field \"spec.copeis\""),
        ("{copies: 3}", "spec.claim: Required value"),
        ("{claim: data, copies: 0}", "spec.copies in body should be greater than or equal to 1"),
        ("{claim: data, copies: many}", "spec.copies in body must be of type integer"),
        ("{claim: data, pause: soon}", "spec.pause in body should match"),
    ] {
        let said = stand.refused("create -f -", &PLAN.replace("{claim: data}", spec).replace("nightly", "other")).await;
        assert!(said.contains(expect), "{said}");
    }

    // Spec, status and scale have separate endpoints; another version shows the same object.
    stand.kubectl("scale plan nightly --replicas=5").await;
    stand.kubectl(r#"patch plan nightly --subresource=status --type=merge -p {"status":{"copies":4}}"#).await;
    let both = "-o jsonpath={.apiVersion},{.spec.copies},{.status.copies}";
    assert_eq!(stand.kubectl(&format!("get plan nightly {both}")).await, "example.com/v1,5,4");
    let older = format!("get plans.v1beta1.example.com nightly {both}");
    let older = stand.kubectl_with(&older.split(' ').collect::<Vec<_>>(), "").await;
    assert_eq!(older.out, "example.com/v1beta1,5,4");
    assert!(older.err.contains("example.com/v1beta1 Plan is deprecated"), "{older:?}");

    // Another server on the same store knows them as soon as it is ready.
    let Stand { dir, etcd, server } = stand;
    server.stop().await;
    let server = Server::start(dir.path(), &etcd.url).await;
    let stand = Stand { dir, etcd, server };
    stand.ready().await;
    assert_eq!(stand.kubectl("get plans -o name").await, "plan.example.com/nightly\n");

    // The definition waits for its objects, and they wait for their finalizers.
    stand.kubectl(r#"patch plan nightly --type=merge -p {"metadata":{"finalizers":["example.com/held"]}}"#).await;
    stand.kubectl("delete crd plans.example.com --wait=false").await;
    let late = PLAN.replace("nightly", "late");
    assert!(stand.refused("create -f -", &late).await.contains("the definition plans.example.com is being deleted"));
    let (gone, ()) = tokio::join!(stand.kubectl("wait crd/plans.example.com --for=delete --timeout=15s"), async {
        stand.kubectl(r#"patch plan nightly --type=merge -p {"metadata":{"finalizers":null}}"#).await;
    });
    assert!(gone.contains("condition met") || gone.is_empty(), "{gone}");
    stand.kubectl_in("apply -f -", &plans).await;
    stand.kubectl(WAIT).await;
    assert_eq!(stand.kubectl("get plans -o name").await, "", "nothing has come back");
    stand.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn definitions_of_the_servers_own_kinds_are_kept() {
    let stand = Stand::start().await;
    let snapshots = definition("snapshot.storage.k8s.io", "volumesnapshots", "VolumeSnapshot");
    let made = stand.kubectl_with(&["create", "-f", "-"], &snapshots).await;
    assert!(made.ok && made.err.contains("VolumeSnapshot is served by this server itself"), "{made:?}");
    stand.kubectl("wait --for=condition=Established --timeout=10s crd/volumesnapshots.snapshot.storage.k8s.io").await;
    let snapshot = "apiVersion: snapshot.storage.k8s.io/v1\nkind: VolumeSnapshot\nmetadata: {name: s}\n\
        spec: {source: {persistentVolumeClaimName: data}}\n";
    stand.kubectl_in("apply -f -", snapshot).await;
    assert!(stand.kubectl("get vs").await.contains("SOURCEPVC"));
    stand.kubectl("delete crd volumesnapshots.snapshot.storage.k8s.io").await;
    assert_eq!(stand.kubectl("get vs -o name").await, "volumesnapshot.snapshot.storage.k8s.io/s\n");
    stand.stop().await;
}
