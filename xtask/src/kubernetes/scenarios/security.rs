//! Mutual TLS under the chart: enrolment, revocation, CA rotation, migration, and what an uninstall leaves behind.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use cairn_tests::image::IMAGE;
use serde_json::{Value, json};

use super::upgrade::under_load;
use crate::kubernetes::{Kube, Writer};

const TIMEOUT_SECONDS: u64 = 240;
const AUDIENCE: &str = "enrol.cairn.dev";
const META: &str = "CAIRN_META=cairn-meta-clients:7400";

/// A default install refuses strangers, survives the revocation of a node and a CA rotation, and still enrols pods then.
pub(super) fn security(k: &Kube) -> Result<()> {
    let first = wait_enrolled(k)?;
    ensure!(first["mode"] == "enforced", "{first}");
    let writers = [Writer::start_on(k, "writer", "node-1")?];
    strangers(k)?;
    under_load(k, &writers, "revocation of another node", || revocation(k, "node-3"))?;

    under_load(k, &writers, "CA rotation", || admin(k, "security rotate-ca --timeout=3m").map(drop))?;
    let second = wait_enrolled(k)?;
    ensure!(second["signer"] != first["signer"] && second["roots"] == json!([second["signer"]]), "{second}");
    k.kubectl("delete secret cairn-ca -n cairn")?;
    let key = format!("{}.key", second["signer"].as_str().context("no signer")?);
    k.until("the members to write the Secret again, with only the new key", TIMEOUT_SECONDS, || {
        let data = k.get("secret cairn-ca -n cairn")?["data"].take();
        let keys: Vec<&String> =
            data.as_object().context("no data")?.keys().filter(|name| name.ends_with(".key")).collect();
        Ok((keys == [&key]).then_some(()))
    })?;

    under_load(k, &writers, "a new member and new CSI controllers", || {
        let node = k.get("pod cairn-meta-2 -n cairn")?["spec"]["nodeName"].take();
        let wipe = "cd /var/lib/cairn/meta && rm -r cairn-meta-2 credentials/cairn-meta-2";
        k.on_node(node.as_str().context("the member has no node")?, wipe)?;
        k.kubectl("delete pod cairn-meta-2 -n cairn")?;
        k.kubectl("delete pods -n cairn -l app.kubernetes.io/component=csi-controller")?;
        k.wait_pods(TIMEOUT_SECONDS)
    })?;
    Writer::start_on(k, "later", "node-3")?.verify()?;
    k.wait_healthy(TIMEOUT_SECONDS)?;
    writers[0].verify().map(drop)
}

/// A pod gets nothing without a certificate, and a certificate only for the token that the chart would give it.
fn strangers(k: &Kube) -> Result<()> {
    let token = json!({"serviceAccountToken": {"path": "token", "audience": AUDIENCE}});
    let mounts = json!([{"name": "enrol", "mountPath": "/enrol"}]);
    let spec = json!({
        "serviceAccountName": "cairn-csi-node",
        "nodeName": "node-2",
        "terminationGracePeriodSeconds": 0,
        "containers": [{"name": "shell", "image": IMAGE, "command": ["sleep", "3600"], "volumeMounts": mounts}],
        "volumes": [{"name": "enrol", "projected": {"sources": [token]}}],
    });
    let metadata = json!({"name": "visitor", "namespace": "cairn"});
    k.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}).to_string())?;
    k.kubectl(&format!("wait --for=condition=Ready pod/visitor -n cairn --timeout={TIMEOUT_SECONDS}s"))?;
    let expect = |script: &str, expected: &str| {
        k.until(&format!("the answer `{expected}`"), 60, || {
            let script = format!("export {META} CAIRN_CREDENTIALS=/dev/shm/own; {script} 2>&1; true");
            let answer = k.exec("cairn", "visitor", &script)?;
            ensure!(answer.contains(expected), "{answer}");
            k.say(answer.trim());
            Ok(Some(()))
        })
    };
    let enrol = |file: &str| format!("timeout 4 cairn pod-identity enrol node-2 --enrol-token={file}");
    let enrol_as = |account: &str| {
        let token = k.kubectl(&format!("create token {account} --audience={AUDIENCE}"))?;
        anyhow::Ok(format!("echo {} > /dev/shm/token; {}", token.trim(), enrol("/dev/shm/token")))
    };
    expect("cairn volume ls", "certificate")?;
    expect(&enrol("/var/run/secrets/kubernetes.io/serviceaccount/token"), "Kubernetes does not accept the token")?;
    expect(&enrol_as("default -n cairn")?, "may not enrol")?;
    k.kubectl("create serviceaccount cairn-osd -n default")?;
    expect(&enrol_as("cairn-osd -n default")?, "may not enrol")?;
    expect(&enrol_as("cairn-osd -n cairn")?, "names no node")?;
    expect(&enrol("/enrol/token"), "node:node-2 is enrolled")?;
    expect("cairn volume create mine --size 1Gi", "node:node-2")?;
    ensure!(k.cairn("volume info mine").is_err(), "a node has created a volume");
    k.kubectl("delete pod visitor -n cairn").map(drop)
}

/// The node loses its volume and its OSD, and its pods cannot enrol again until it is reinstated.
fn revocation(k: &Kube, node: &str) -> Result<()> {
    let victim = Writer::start_on(k, "victim", node)?;
    let revoked = admin(k, &format!("security revoke --host {node}"))?;
    ensure!(revoked["detached"] == 1, "{revoked}");
    k.until("a write on the revoked node to fail", TIMEOUT_SECONDS, || Ok((victim.errors()? > 0).then_some(())))?;
    k.kubectl("delete statefulset victim --wait=false")?;
    let is_down = || {
        let osds = k.cairn_json("osd ls")?;
        Ok(osds.as_array().into_iter().flatten().any(|osd| osd["host"] == node && osd["up"] == false))
    };
    k.until("the revoked OSD to be down", TIMEOUT_SECONDS, || Ok(is_down()?.then_some(())))?;
    // Longer than the pause between two attempts to enrol.
    k.holds("the revoked OSD stays down", 15, is_down)?;
    admin(k, &format!("security reinstate --host {node}"))?;
    wait_enrolled(k)?;
    k.until("the victim's pod to be gone", TIMEOUT_SECONDS, || {
        Ok(k.items("pods -l app=victim")?.is_empty().then_some(()))
    })?;
    k.wait_healthy(TIMEOUT_SECONDS)
}

/// Takes an upgraded cluster from `off` to `enforced`. No container restarts.
pub(super) fn migrate(k: &Kube) -> Result<()> {
    k.wait_pods(TIMEOUT_SECONDS)?;
    let (status, before) = (admin(k, "security status")?, containers(k)?);
    ensure!(status["mode"] == "off", "the upgrade has changed the mode: {status}");
    admin(k, "security enable")?;
    wait_enrolled(k)?;
    admin(k, "security enforce")?;
    k.until("the ConfigMap to show the mode", TIMEOUT_SECONDS, || {
        Ok((k.get("configmap cairn-roots -n cairn")?["data"]["mode"] == "enforced").then_some(()))
    })?;
    let plaintext = k.kubectl("exec -n cairn cairn-meta-0 -- env CAIRN_CREDENTIALS= cairn volume ls");
    ensure!(plaintext.as_ref().is_err_and(|error| format!("{error:#}").contains("certificate")), "{plaintext:?}");
    k.wait_healthy(TIMEOUT_SECONDS)?;
    let after = containers(k)?;
    ensure!(after == before, "the containers were {before:?}, and are {after:?}");
    Writer::start(k, "secured")?.verify().map(drop)
}

/// Each new cluster has the mode of the chart's value, although the CA and the nodes' credentials of the last one are left.
pub(super) fn reinstall(k: &Kube) -> Result<()> {
    for mode in ["off", "enforced"] {
        k.helm("uninstall cairn")?;
        k.until("all pods to be gone", TIMEOUT_SECONDS, || Ok(k.items("pods -n cairn")?.is_empty().then_some(())))?;
        k.on_node("node-1", "cd /var/lib/cairn && rm -r meta/cairn-meta-0 osd attach")?;
        k.kubectl("delete configmap cairn-cluster -n cairn")?;
        k.install(&[&k.values(&format!("security: {{mode: {mode}}}"))?])?;
        k.wait_ready_for_claims()?;
        let status = admin(k, "security status")?;
        ensure!(status["mode"] == mode, "expected {mode}: {status}");
    }
    Writer::start(k, "writer")?.verify().map(drop)
}

/// A command as `kubectl cairn` runs it.
fn admin(k: &Kube, line: &str) -> Result<Value> {
    let answer = k.kubectl(&format!("exec -n cairn cairn-meta-0 -c meta -- cairn {line} -o json"))?;
    serde_json::from_str(&answer).context("cairn printed no JSON")
}

/// The security status, once each node's daemons and an operator use the current policy, and nothing is awaited.
fn wait_enrolled(k: &Kube) -> Result<Value> {
    let of_nodes = k.nodes().into_iter().flat_map(|node| [format!("osd:{node}"), format!("node:{node}")]);
    let expected: Vec<String> = of_nodes.chain(["operator:".to_owned(), "csi-controller:".to_owned()]).collect();
    k.until("all pods to be enrolled", TIMEOUT_SECONDS, || {
        let status = admin(k, "security status")?;
        let current =
            status["credentials"].as_array().into_iter().flatten().filter(|known| known["state"] == "current");
        let names: Vec<&str> = current.filter_map(|known| known["principal"].as_str()).collect();
        let is_complete = expected.iter().all(|expected| names.iter().any(|name| name.starts_with(expected)));
        ensure!(is_complete && status["waiting_for"] == json!([]), "{status}");
        Ok(Some(status))
    })
}

/// The ids of the containers that run in each of Cairn's pods.
fn containers(k: &Kube) -> Result<BTreeMap<String, Vec<Value>>> {
    let pods = k.items("pods -n cairn --field-selector=status.phase=Running")?;
    let ids = |pod: &Value| {
        let statuses = pod["status"]["containerStatuses"].as_array().into_iter().flatten();
        (pod["metadata"]["name"].to_string(), statuses.map(|status| status["containerID"].clone()).collect())
    };
    Ok(pods.iter().map(ids).collect())
}
