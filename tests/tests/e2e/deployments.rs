//! A Deployment driven by kubectl on a live cluster, while its controllers are killed in the middle of their work.

use anyhow::{Result, ensure};
use cairn_tests::{Cluster, UpOptions, capture, run, until};
use serde_json::Value;

fn pods(cluster: &Cluster) -> Result<Vec<Value>> {
    let text = capture(&mut cluster.kube(&["get", "pods", "-l", "app=web", "-o", "json"]))?;
    let list: Value = serde_json::from_str(&text)?;
    Ok(list["items"].as_array().cloned().unwrap_or_default())
}

fn rolled_out(cluster: &Cluster) -> Result<()> {
    run(&mut cluster.kube(&["rollout", "status", "deployment/web", "--timeout=60s"]))
}

fn field(cluster: &Cluster, path: &str) -> Result<String> {
    capture(&mut cluster.kube(&["get", "deployment", "web", "-o", &format!("jsonpath={path}")]))
}

#[test]
fn pods_are_kept_replaced_and_taken_away() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions::default())?;
    ensure!(cluster.has_kubectl(), "this test drives kubectl: put it on the PATH, or name it in KUBECTL");
    run(&mut cluster.kube(&["apply", "-f", "examples/deployment.yaml"]))?;
    rolled_out(&cluster)?;

    // Kill the controller while it creates pods. After its restart it creates exactly the missing ones.
    run(&mut cluster.kube(&["scale", "deployment", "web", "--replicas=6"]))?;
    cluster.kill("controllers")?;
    let mut most = 0;
    until("six pods", 60, || {
        let there = pods(&cluster)?.len();
        most = most.max(there);
        Ok((there == 6 && field(&cluster, "{.status.readyReplicas}")? == "6").then_some(()))
    })?;
    ensure!(most == 6, "there were {most} pods where 6 were asked for");
    run(&mut cluster.kube(&["scale", "deployment", "web", "--replicas=2"]))?;
    until("two pods", 30, || Ok((pods(&cluster)?.len() == 2).then_some(())))?;

    // A deleted pod is replaced.
    let name = pods(&cluster)?[0]["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    run(&mut cluster.kube(&["delete", "pod", &name]))?;
    until("its successor", 30, || {
        let there = pods(&cluster)?;
        let others = there.iter().filter(|pod| pod["metadata"]["name"] != name.as_str()).count();
        Ok((others == 2 && field(&cluster, "{.status.readyReplicas}")? == "2").then_some(()))
    })?;

    // Roll out another version, and roll back.
    run(&mut cluster.kube(&["set", "env", "deployment/web", "VERSION=2"]))?;
    rolled_out(&cluster)?;
    until("every pod to be of the second version", 30, || {
        let names = capture(&mut cluster.kube(&["get", "pods", "-l", "app=web", "-o", "name"]))?;
        let log = |name: &str| capture(&mut cluster.kube(&["logs", name]));
        let logs: Vec<String> = names.lines().map(log).collect::<Result<_>>()?;
        Ok((logs.len() == 2 && logs.iter().all(|log| log.starts_with("version 2 on "))).then_some(()))
    })?;
    run(&mut cluster.kube(&["rollout", "undo", "deployment/web"]))?;
    rolled_out(&cluster)?;
    ensure!(field(&cluster, "{.spec.template.spec.containers[0].env}")?.is_empty(), "the version is taken back");

    run(&mut cluster.kube(&["delete", "-f", "examples/deployment.yaml", "--cascade=foreground"]))?;
    ensure!(pods(&cluster)?.is_empty(), "what the Deployment owned went before it");
    cluster.reset()
}
