//! A StatefulSet driven by kubectl: apply, rollout, scaling and undo.

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, capture, run, until};

const SET: &str = "statefulset/counter";

/// Waits until a pod's volume has one line for each start of the pod, and none from another pod.
fn has_started(cluster: &Cluster, pod: &str, times: usize) -> Result<()> {
    until(&format!("{times} starts of {pod}"), 10, || {
        let text = capture(&mut cluster.kube(&["exec", pod, "--", "cat", "/data/starts"]))?;
        ensure!(text.lines().count() <= times && text.lines().all(|line| line == pod), "{text}");
        Ok((text.lines().count() == times).then_some(()))
    })
}

fn have_started(cluster: &Cluster, first: usize, second: usize) -> Result<()> {
    has_started(cluster, "counter-0", first)?;
    has_started(cluster, "counter-1", second)
}

fn rolled_out(cluster: &Cluster) -> Result<()> {
    run(&mut cluster.kube(&["rollout", "status", SET, "--timeout=60s"]))
}

fn patch(cluster: &Cluster, change: &str) -> Result<()> {
    run(&mut cluster.kube(&["patch", SET, "-p", change]))
}

#[test]
fn pods_keep_their_names_and_volumes_through_everything() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions::default())?;
    ensure!(cluster.has_kubectl(), "kubectl is not installed; KUBECTL may name it");
    run(&mut cluster.kube(&["apply", "-f", "examples/stateful-set.yaml"]))?;
    rolled_out(&cluster)?;
    have_started(&cluster, 1, 1)?;
    let table = capture(&mut cluster.kube(&["get", "sts"]))?;
    let cells: Vec<&str> = table.lines().nth(1).context("a row")?.split_whitespace().collect();
    assert_eq!(cells[..2], ["counter", "2/2"]);

    // An update of one pod only, then of both, then back.
    let partition = |from: i32| {
        format!(r#"{{"spec":{{"updateStrategy":{{"type":"RollingUpdate","rollingUpdate":{{"partition":{from}}}}}}}}}"#)
    };
    patch(&cluster, &partition(1))?;
    patch(&cluster, r#"{"spec":{"template":{"metadata":{"annotations":{"round":"two"}}}}}"#)?;
    rolled_out(&cluster)?;
    have_started(&cluster, 1, 2)?;
    patch(&cluster, &partition(0))?;
    rolled_out(&cluster)?;
    have_started(&cluster, 2, 2)?;
    let history = capture(&mut cluster.kube(&["rollout", "history", SET]))?;
    assert_eq!(history.lines().filter(|line| line.starts_with(['1', '2'])).count(), 2, "{history}");
    run(&mut cluster.kube(&["rollout", "undo", SET]))?;
    rolled_out(&cluster)?;
    have_started(&cluster, 3, 3)?;

    // Scale down and up again. The claim and its data were kept.
    run(&mut cluster.kube(&["scale", SET, "--replicas=1"]))?;
    until("counter-1 to be gone", 30, || Ok(cluster.object("pod", "counter-1")?.is_none().then_some(())))?;
    run(&mut cluster.kube(&["scale", SET, "--replicas=2", "--current-replicas=1"]))?;
    rolled_out(&cluster)?;
    has_started(&cluster, "counter-1", 4)?;

    // An invalid spec is refused with an error message.
    let refused = cluster.kube(&["patch", SET, "-p", r#"{"spec":{"serviceName":"other"}}"#]).output()?;
    let said = String::from_utf8_lossy(&refused.stderr);
    ensure!(said.contains("updates to statefulset spec for fields other than"), "{said}");

    run(&mut cluster.kube(&["scale", SET, "--replicas=0"]))?;
    until("the pods to be gone", 30, || Ok(cluster.object("pod", "counter-0")?.is_none().then_some(())))?;
    run(&mut cluster.kube(&["delete", SET]))?;
    run(&mut cluster.kube(&["delete", "pvc", "data-counter-0", "data-counter-1"]))?;
    cluster.reset()
}
