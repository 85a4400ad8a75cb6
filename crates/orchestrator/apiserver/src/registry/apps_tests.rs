//! Deployments that are completed, and those that are refused.

use super::{default_deployment, validate_deployment, validate_workload_update};
use crate::error::Cause;
use crate::selector::spelled;
use serde_json::{Value, json};

fn deployment() -> Value {
    let mut deployment = json!({"metadata": {"name": "web"}, "spec": {"selector": {"matchLabels": {"app": "web"}},
        "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "a", "image": "i"}]}}}});
    default_deployment(&mut deployment);
    deployment
}

fn found(check: impl FnOnce(&mut Vec<Cause>)) -> Vec<String> {
    let mut causes = Vec::new();
    check(&mut causes);
    causes.into_iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect()
}

#[test]
fn a_small_one_is_completed_once() {
    let mut complete = deployment();
    let spec = &complete["spec"];
    assert_eq!(spec["replicas"], 1);
    assert_eq!(spec["strategy"]["rollingUpdate"], json!({"maxUnavailable": "25%", "maxSurge": "25%"}));
    assert_eq!(spec["template"]["spec"]["restartPolicy"], "Always");
    assert!(spec["template"]["spec"].get("tolerations").is_none(), "those come with the pod");
    assert_eq!(found(|causes| validate_deployment(&complete, causes)), [""; 0]);
    let before = complete.clone();
    default_deployment(&mut complete);
    assert_eq!(complete, before);
}

#[test]
fn refused_with_their_paths() {
    for (pointer, value, expect) in [
        ("/spec/replicas", json!(-1), "spec.replicas: Invalid value: -1: must be greater than or equal to 0"),
        (
            "/spec/template/metadata/labels",
            json!({"app": "db"}),
            "spec.template.metadata.labels: Invalid value: {\"app\":\"db\"}: `selector` does not match template `labels`",
        ),
        ("/spec/template/spec/containers", json!([]), "spec.template.spec.containers: Required value"),
        (
            "/spec/template/spec/restartPolicy",
            json!("Never"),
            "spec.template.spec.restartPolicy: Unsupported value: \"Never\": supported values: \"Always\"",
        ),
        (
            "/spec/strategy/rollingUpdate",
            json!({"maxUnavailable": 0, "maxSurge": "0%"}),
            "spec.strategy.rollingUpdate.maxUnavailable: Invalid value: 0: may not be 0 when `maxSurge` is 0",
        ),
        (
            "/spec/strategy/type",
            json!("Recreate"),
            "spec.strategy.rollingUpdate: Forbidden: may not be specified when strategy `type` is 'Recreate'",
        ),
    ] {
        let mut bad = deployment();
        *bad.pointer_mut(pointer).expect(pointer) = value;
        assert_eq!(found(|causes| validate_deployment(&bad, causes)), [expect]);
    }
}

/// Server-side apply merges the new type into what is there, defaults included.
#[test]
fn the_type_of_a_strategy_changes_alone() {
    let mut changed = deployment();
    changed["spec"]["strategy"]["type"] = json!("Recreate");
    default_deployment(&mut changed);
    assert_eq!(changed["spec"]["strategy"], json!({"type": "Recreate"}));
    assert_eq!(found(|causes| validate_deployment(&changed, causes)), [""; 0]);
    let mut torn = deployment();
    torn["spec"]["strategy"] = json!({"type": "Recreate", "rollingUpdate": {"maxSurge": 1}});
    default_deployment(&mut torn);
    assert_eq!(found(|causes| validate_deployment(&torn, causes)).len(), 1, "what somebody chose is not dropped");
}

#[test]
fn selectors_are_printed_and_stay() {
    let selector = json!({"matchLabels": {"app": "web"}, "matchExpressions": [
        {"key": "tier", "operator": "In", "values": ["a", "b"]}, {"key": "old", "operator": "DoesNotExist"}]});
    assert_eq!(spelled(&selector), "app=web,tier in (a,b),!old");
    let (old, mut new) = (deployment(), deployment());
    assert!(found(|causes| validate_workload_update(&new, &old, causes)).is_empty());
    new["spec"]["selector"] = selector;
    assert_eq!(found(|causes| validate_workload_update(&new, &old, causes)).len(), 1);
}
