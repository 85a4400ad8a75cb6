//! Valid and invalid CustomResourceDefinitions.

use super::*;

fn definition(group: &str, plural: &str, kind: &str) -> Value {
    let mut definition = json!({"metadata": {"name": format!("{plural}.{group}")}, "spec": {"group": group,
        "names": {"plural": plural, "kind": kind}, "scope": "Namespaced",
        "versions": [{"name": "v1", "served": true, "storage": true,
            "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-validations": [{"rule": "true"}]}}}]}});
    default_definition(&mut definition);
    definition
}

fn fields(definition: &Value) -> Vec<String> {
    let mut causes = Vec::new();
    validate_definition(definition, &mut causes);
    causes.into_iter().map(|cause| cause.field).collect()
}

#[test]
fn names_are_completed_and_objects_hold_their_definition() {
    let plans = definition("example.com", "plans", "Plan");
    assert_eq!(fields(&plans), [""; 0]);
    assert_eq!(
        plans["spec"]["names"],
        json!({"plural": "plans", "kind": "Plan", "singular": "plan", "listKind": "PlanList"})
    );
    assert_eq!(plans["metadata"]["finalizers"], json!([CLEANUP]));
    assert!(warn_of_definition(&plans)[0].contains("does not evaluate"));
}

#[test]
fn the_servers_own_kinds_stay_its_own() {
    let snapshots = definition("snapshot.storage.k8s.io", "volumesnapshots", "VolumeSnapshot");
    assert_eq!(fields(&snapshots), [""; 0]);
    assert!(is_built_in(&snapshots) && snapshots["metadata"].get("finalizers").is_none());
    assert!(warn_of_definition(&snapshots)[0].starts_with("VolumeSnapshot is served by this server itself"));
}

#[test]
fn what_is_wrong_is_named() {
    let good = definition("example.com", "plans", "Plan");
    for (pointer, value, expect) in [
        ("/metadata/name", json!("plan"), "metadata.name"),
        ("/spec/scope", json!("World"), "spec.scope"),
        ("/spec/names/kind", json!("Pl an"), "spec.names.kind"),
        ("/spec/versions/0/storage", json!(false), "spec.versions"),
        ("/spec/versions/0/schema", json!({}), "spec.versions[0].schema.openAPIV3Schema"),
        ("/spec/conversion", json!({"strategy": "Webhook"}), "spec.conversion.strategy"),
        (
            "/spec/versions/0/schema/openAPIV3Schema",
            json!({"type": "object", "properties": {"a": {}}}),
            "spec.versions[0].schema.openAPIV3Schema.properties[a].type",
        ),
    ] {
        let mut bad = good.clone();
        *bad.pointer_mut(pointer).expect(pointer) = value;
        assert_eq!(fields(&bad), [expect]);
    }
    let mut columns = good.clone();
    columns["spec"]["versions"][0]["additionalPrinterColumns"] =
        json!([{"name": "A", "type": "text", "jsonPath": "spec"}]);
    columns["spec"]["versions"][0]["subresources"] =
        json!({"scale": {"specReplicasPath": ".spec.copies", "statusReplicasPath": ".copies"}});
    assert_eq!(
        fields(&columns),
        [
            "spec.versions[0].additionalPrinterColumns[0].type",
            "spec.versions[0].additionalPrinterColumns[0].jsonPath",
            "spec.versions[0].subresources.scale.statusReplicasPath",
        ]
    );
}

#[test]
fn what_is_served_keeps_its_kind() {
    let mut old = definition("example.com", "plans", "Plan");
    let mut new = old.clone();
    new["spec"]["names"]["kind"] = json!("Other");
    let verdict = |old: &Value| {
        let mut causes = Vec::new();
        validate_definition_update(&new, old, &mut causes);
        causes.len()
    };
    assert_eq!(verdict(&old), 0);
    old["status"] = json!({"conditions": [{"type": "Established", "status": "True"}]});
    assert_eq!(verdict(&old), 1);
}
