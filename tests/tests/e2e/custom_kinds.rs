//! Custom resources in a full cluster: serving, validation, RBAC, garbage collection, quotas, and deletion with their CRD.

use anyhow::{Result, ensure};
use cairn_tests::{Cluster, UpOptions, capture, output, run, until};
use serde_json::{Value, json};

const DEFINITION: &str = "crd/backupplans.example.com";

/// Applies one plan, whose owner is the ConfigMap `owner` if there is one.
fn apply(cluster: &Cluster, name: &str, owner: Option<&Value>, spec: &Value) -> Result<std::process::Output> {
    let owners = owner.map(|owner| {
        json!([{"apiVersion": "v1", "kind": "ConfigMap", "name": owner["metadata"]["name"], "uid": owner["metadata"]["uid"]}])
    });
    let plan = json!({"apiVersion": "example.com/v1", "kind": "BackupPlan",
        "metadata": {"name": name, "ownerReferences": owners}, "spec": spec});
    let file = cluster.dir().join(format!("{name}.json"));
    std::fs::write(&file, plan.to_string())?;
    output(&mut cluster.kube(&["apply", "-f", &file.to_string_lossy()]))
}

#[test]
fn a_kind_of_ones_own_is_a_kind_like_others() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions { members: Some(1), osds: Some(1), ..UpOptions::default() })?;
    ensure!(cluster.has_kubectl(), "kubectl is not installed; KUBECTL may name it");
    run(&mut cluster.kube(&["apply", "-f", "examples/custom-kind.yaml"]))?;
    run(&mut cluster.kube(&["wait", "--for=condition=Established", "--timeout=20s", DEFINITION]))?;

    ensure!(apply(&cluster, "nightly", None, &json!({"claim": "data"}))?.status.success(), "a good plan is refused");
    let table = capture(&mut cluster.kube(&["get", "bp"]))?;
    let cells: Vec<&str> = table.split_whitespace().collect();
    ensure!(cells == ["NAME", "CLAIM", "EVERY", "KEEP", "LAST", "nightly", "data", "24h", "7"], "{table}");
    let refused = apply(&cluster, "wrong", None, &json!({"claim": "data", "every": "often"}))?;
    let why = String::from_utf8_lossy(&refused.stderr).into_owned();
    ensure!(!refused.status.success() && why.contains("spec.every in body should match"), "{why}");
    let refused = output(&mut cluster.kube(&["patch", "bp", "nightly", "-p", r#"{"spec":{"keep":3}}"#]))?;
    ensure!(String::from_utf8_lossy(&refused.stderr).contains("--type merge"), "{refused:?}");
    let changed = apply(&cluster, "nightly", None, &json!({"claim": "data", "keep": 3}))?;
    ensure!(changed.status.success(), "{changed:?}");

    // RBAC applies as for any other kind, including through the built-in roles.
    let stranger = output(&mut cluster.kube(&["get", "bp", "--as=ann"]))?;
    let why = String::from_utf8_lossy(&stranger.stderr).into_owned();
    ensure!(why.contains(r#"cannot list resource "backupplans" in API group "example.com""#), "{why}");
    run(&mut cluster.kube(&["create", "rolebinding", "ann", "--clusterrole=view", "--user=ann"]))?;
    let seen = ["create", "clusterrole", "plans", "--verb=get,list", "--resource=backupplans.example.com"];
    run(&mut cluster.kube(&seen))?;
    let label = "rbac.authorization.k8s.io/aggregate-to-view=true";
    run(&mut cluster.kube(&["label", "clusterrole", "plans", label]))?;
    until("ann to see plans", 10, || {
        let seen = output(&mut cluster.kube(&["get", "bp", "--as=ann"]))?;
        Ok(seen.status.success().then_some(()))
    })?;

    // The garbage collector handles the kind, although it was defined after the collector started.
    run(&mut cluster.kube(&["create", "configmap", "owner"]))?;
    let owner = cluster.object("configmap", "owner")?.unwrap_or_default();
    ensure!(
        apply(&cluster, "owned", Some(&owner), &json!({"claim": "data"}))?.status.success(),
        "an owned plan is refused"
    );
    run(&mut cluster.kube(&["delete", "configmap", "owner"]))?;
    until("the owned plan to go", 20, || Ok(cluster.object("backupplan", "owned")?.is_none().then_some(())))?;

    // So does the quota controller.
    run(&mut cluster.kube(&["create", "quota", "few", "--hard=count/backupplans.example.com=1"]))?;
    until("the plan to be counted", 20, || {
        let quota = cluster.object("quota", "few")?.unwrap_or_default();
        Ok((quota["status"]["used"]["count/backupplans.example.com"] == "1").then_some(()))
    })?;
    let refused = apply(&cluster, "second", None, &json!({"claim": "data"}))?;
    let why = String::from_utf8_lossy(&refused.stderr).into_owned();
    ensure!(!refused.status.success() && why.contains("exceeded quota: few"), "{why}");

    // Deleting a definition deletes its objects.
    run(&mut cluster.kube(&["delete", "--timeout=30s", DEFINITION]))?;
    let gone = output(&mut cluster.kube(&["get", "backupplans"]))?;
    ensure!(!gone.status.success(), "the kind is still served");
    run(&mut cluster.kube(&["apply", "-f", "examples/custom-kind.yaml"]))?;
    run(&mut cluster.kube(&["wait", "--for=condition=Established", "--timeout=20s", DEFINITION]))?;
    let left = capture(&mut cluster.kube(&["get", "backupplans", "-o", "name"]))?;
    ensure!(left.is_empty(), "these outlived their definition: {left}");
    cluster.reset()
}
