//! What is refused of a StatefulSet, and what is filled in.

use super::{default_set, set_name, validate_set, validate_set_update};
use crate::error::Cause;
use serde_json::{Value, json};

fn web(change: impl FnOnce(&mut Value)) -> Value {
    let mut set = json!({"metadata": {"name": "web"}, "spec": {
        "selector": {"matchLabels": {"app": "web"}},
        "template": {"metadata": {"labels": {"app": "web"}}, "spec": {
            "containers": [{"name": "c", "image": "busybox", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}},
        "volumeClaimTemplates": [{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}]}});
    change(&mut set);
    default_set(&mut set);
    set
}

fn fields(set: &Value) -> Vec<String> {
    let mut causes: Vec<Cause> = Vec::new();
    validate_set(set, &mut causes);
    causes.into_iter().map(|cause| cause.field).collect()
}

#[test]
fn a_small_set_is_completed_and_stays_the_same_from_then_on() {
    let set = web(|_| {});
    assert_eq!(fields(&set), [""; 0]);
    let spec = &set["spec"];
    assert_eq!((&spec["replicas"], &spec["podManagementPolicy"]), (&json!(1), &json!("OrderedReady")));
    assert_eq!(spec["updateStrategy"], json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 0}}));
    assert_eq!(spec["template"]["spec"]["restartPolicy"], "Always");
    assert_eq!(spec["template"]["spec"].get("tolerations"), None, "each pod gets its own");
    assert_eq!(spec["volumeClaimTemplates"][0].get("kind"), None);
    let mut again = set.clone();
    default_set(&mut again);
    assert_eq!(again, set);
}

#[test]
fn what_could_make_no_pod_is_refused() {
    let other = web(|set| set["spec"]["template"]["metadata"]["labels"] = json!({"app": "db"}));
    assert_eq!(fields(&other), ["spec.template.metadata.labels"]);
    let image = web(|set| set["spec"]["template"]["spec"]["containers"][0]["image"] = json!(""));
    assert_eq!(fields(&image), ["spec.template.spec.containers[0].image"]);
    let once = web(|set| set["spec"]["template"]["spec"]["restartPolicy"] = json!("Never"));
    assert_eq!(fields(&once), ["spec.template.spec.restartPolicy"]);
    let sizeless = web(|set| set["spec"]["volumeClaimTemplates"][0]["spec"]["resources"] = json!({}));
    assert_eq!(fields(&sizeless), ["spec.volumeClaimTemplates[0].spec.resources[storage]"]);
    let many = web(|set| set["spec"]["updateStrategy"] = json!({"rollingUpdate": {"maxUnavailable": 2}}));
    assert_eq!(fields(&many), ["spec.updateStrategy.rollingUpdate.maxUnavailable"]);
    assert!(set_name(&"a".repeat(52)).is_ok() && set_name(&"a".repeat(53)).is_err() && set_name("a.b").is_err());
}

#[test]
fn the_type_of_updates_changes_alone() {
    let mut set = web(|_| {});
    set["spec"]["updateStrategy"]["type"] = json!("OnDelete");
    default_set(&mut set);
    assert_eq!(set["spec"]["updateStrategy"], json!({"type": "OnDelete"}));
    assert_eq!(fields(&set), [""; 0]);
}

#[test]
fn claims_and_selector_stay() {
    let old = web(|_| {});
    let causes = |new: &Value| {
        let mut causes = Vec::new();
        validate_set_update(new, &old, &mut causes);
        causes.len()
    };
    let mut new = old.clone();
    new["spec"]["replicas"] = json!(5);
    new["spec"]["template"]["spec"]["containers"][0]["image"] = json!("busybox:1.36");
    assert_eq!(causes(&new), 0);
    new["spec"]["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"] = json!("2Gi");
    assert_eq!(causes(&new), 1);
}
