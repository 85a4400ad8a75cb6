//! Scheduling: priorities, preemption, anti-affinity and a custom scheduler.

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, capture, output, until};
use serde_json::{Value, json};

fn kubectl(cluster: &Cluster, args: &str) -> Result<String> {
    capture(&mut cluster.kube(&args.split(' ').collect::<Vec<_>>()))
}

/// A pod that sleeps, with `more` in its spec.
fn pod(name: &str, cpu: &str, more: &Value) -> Value {
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {"terminationGracePeriodSeconds": 1, "containers": [{
            "name": "main", "image": "busybox", "imagePullPolicy": "IfNotPresent", "command": ["sleep", "1000000"],
            "resources": {"requests": {"cpu": cpu}},
        }]},
    });
    for (field, value) in more.as_object().into_iter().flatten() {
        pod["spec"][field] = value.clone();
    }
    pod
}

fn written(cluster: &Cluster, manifest: &Value) -> Result<String> {
    let file = cluster.dir().join("manifest.json");
    std::fs::write(&file, manifest.to_string()).context("cannot write the manifest")?;
    Ok(file.to_string_lossy().into_owned())
}

fn apply(cluster: &Cluster, manifest: &Value) -> Result<()> {
    let file = written(cluster, manifest)?;
    kubectl(cluster, &format!("apply -f {file}")).map(drop)
}

fn runs(cluster: &Cluster, pod: &str) -> Result<()> {
    kubectl(cluster, &format!("wait --for=condition=ready pod/{pod} --timeout=60s")).map(drop)
}

/// The messages of events with this reason, each with its pod.
fn said(cluster: &Cluster, reason: &str) -> Result<Vec<(String, String)>> {
    let events: Value = serde_json::from_str(&kubectl(cluster, "get events -o json")?)?;
    let with_reason = events["items"].as_array().into_iter().flatten().filter(|event| event["reason"] == reason);
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    Ok(with_reason.map(|event| (text(&event["involvedObject"]["name"]), text(&event["message"]))).collect())
}

#[test]
fn the_important_ones_get_their_place() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions::default())?;
    ensure!(cluster.has_kubectl(), "this test drives kubectl: put it on the PATH, or name it in KUBECTL");
    a_class_that_does_not_exist_is_refused(&cluster)?;
    less_important_pods_make_room(&cluster)?;
    who_keeps_apart_waits_and_says_why(&cluster)?;
    another_schedulers_pods_are_left_to_it(&cluster)?;
    a_node_with_a_gpu_is_kept_for_who_needs_it(&cluster)?;
    cluster.reset()
}

fn a_class_that_does_not_exist_is_refused(cluster: &Cluster) -> Result<()> {
    let classes = kubectl(cluster, "get priorityclasses -o name")?;
    let system = "priorityclass.scheduling.k8s.io/system-cluster-critical\n\
                  priorityclass.scheduling.k8s.io/system-node-critical\n";
    assert_eq!(classes, system);
    let file = written(cluster, &pod("lost", "1m", &json!({"priorityClassName": "urgnt"})))?;
    let refused = output(&mut cluster.kube(&["apply", "-f", &file]))?;
    let why = String::from_utf8_lossy(&refused.stderr).into_owned();
    ensure!(!refused.status.success(), "a pod of no class was accepted");
    ensure!(why.contains("spec.priorityClassName") && why.contains("no PriorityClass with this name"), "{why}");
    Ok(())
}

fn less_important_pods_make_room(cluster: &Cluster) -> Result<()> {
    let cores = kubectl(cluster, "get nodes -o jsonpath={.items[0].status.allocatable.cpu}")?;
    apply(cluster, &pod("filler", &cores, &json!({})))?;
    runs(cluster, "filler")?;
    kubectl(cluster, "apply -f examples/scheduling.yaml")?;
    kubectl(cluster, "rollout status deployment/front --timeout=60s")?;
    until("the filler to be gone", 30, || Ok(cluster.object("pod", "filler")?.is_none().then_some(())))?;
    let preempted = said(cluster, "Preempted")?;
    ensure!(preempted.len() == 1 && preempted[0].0 == "filler", "one pod had to go, once: {preempted:?}");
    ensure!(preempted[0].1.contains("whose priority is 1000000; this one's is 0"), "{preempted:?}");
    let again = kubectl(cluster, "apply -f examples/scheduling.yaml")?;
    ensure!(again.lines().all(|line| line.ends_with("unchanged")), "{again}");
    Ok(())
}

fn who_keeps_apart_waits_and_says_why(cluster: &Cluster) -> Result<()> {
    let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "front"}}});
    let apart = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    apply(cluster, &pod("loner", "1m", &json!({"affinity": apart})))?;
    let why = until("the reason", 30, || {
        let reasons = said(cluster, "FailedScheduling")?;
        Ok(reasons.into_iter().find(|(pod, _)| pod == "loner").map(|(_, why)| why))
    })?;
    let expect = "0/1 nodes are available: 1 node(s) didn't match pod anti-affinity rules; add a node, or make the \
                  anti-affinity rule preferred instead of required";
    assert_eq!(why, expect);
    kubectl(cluster, "delete -f examples/scheduling.yaml")?;
    runs(cluster, "loner")
}

fn another_schedulers_pods_are_left_to_it(cluster: &Cluster) -> Result<()> {
    apply(cluster, &pod("mine", "1m", &json!({"schedulerName": "mine"})))?;
    apply(cluster, &pod("later", "1m", &json!({})))?;
    runs(cluster, "later")?;
    let mine = cluster.object("pod", "mine")?.context("the pod is gone")?;
    ensure!(mine["spec"].get("nodeName").is_none(), "it was taken from its scheduler: {mine}");
    let node = kubectl(cluster, "get nodes -o jsonpath={.items[0].metadata.name}")?;
    let binding = json!({"apiVersion": "v1", "kind": "Binding", "metadata": {"name": "mine"},
        "target": {"apiVersion": "v1", "kind": "Node", "name": node}});
    let file = written(cluster, &binding)?;
    kubectl(cluster, &format!("create --raw /api/v1/namespaces/default/pods/mine/binding -f {file}"))?;
    runs(cluster, "mine")
}

fn a_node_with_a_gpu_is_kept_for_who_needs_it(cluster: &Cluster) -> Result<()> {
    let waits = |name: &str, words: &str| {
        until(words, 30, || {
            Ok(said(cluster, "FailedScheduling")?.into_iter().find(|(pod, why)| pod == name && why.contains(words)))
        })
    };
    kubectl(cluster, "taint nodes --all accelerator=gpu:NoSchedule")?;
    kubectl(cluster, "apply -f examples/gpu.yaml")?;
    waits("training", "didn't match Pod's node affinity/selector")?;
    kubectl(cluster, "label nodes --all accelerator=gpu")?;
    runs(cluster, "training")?;
    apply(cluster, &pod("plain", "1m", &json!({})))?;
    waits("plain", "untolerated taint {accelerator: gpu}")?;
    kubectl(cluster, "taint nodes --all accelerator-")?;
    runs(cluster, "plain")
}
