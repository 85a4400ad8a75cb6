//! Drains the only node with kubectl. Pods are evicted as their disruption budget allows, report that they are waiting for a
//! node, and come back with their volumes.

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, capture, output, run, until};

/// A pod that writes to the node's own disk.
const SCRATCH: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: scratch}
spec:
  selector: {matchLabels: {app: scratch}}
  template:
    metadata: {labels: {app: scratch}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: scratch
          image: busybox
          imagePullPolicy: IfNotPresent
          command: ["sleep", "infinity"]
          volumeMounts: [{name: scratch, mountPath: /scratch}]
      volumes: [{name: scratch, emptyDir: {}}]
"#;

fn kubectl(cluster: &Cluster, line: &str) -> Result<String> {
    capture(&mut cluster.kube(&line.split(' ').collect::<Vec<_>>()))
}

/// Runs a command that must fail, and returns its error output.
fn refused(cluster: &Cluster, line: &str) -> Result<String> {
    let output = output(&mut cluster.kube(&line.split(' ').collect::<Vec<_>>()))?;
    ensure!(!output.status.success(), "`kubectl {line}` succeeded");
    Ok(String::from_utf8_lossy(&output.stderr).into_owned())
}

fn rolled_out(cluster: &Cluster) -> Result<()> {
    for what in ["statefulset/counter", "deployment/scratch", "daemonset/beacon"] {
        run(&mut cluster.kube(&["rollout", "status", what, "--timeout=60s"]))?;
    }
    Ok(())
}

/// Waits until the budget's row ends with these values: min available, max unavailable, allowed disruptions.
fn budget_says(cluster: &Cluster, expect: [&str; 3]) -> Result<()> {
    until(&format!("the budget to say {expect:?}"), 20, || {
        let row = kubectl(cluster, "get pdb counter --no-headers")?;
        let cells: Vec<&str> = row.split_whitespace().collect();
        Ok((cells.get(1..4) == Some(&expect[..])).then_some(()))
    })
}

#[test]
fn a_drained_nodes_pods_go_as_allowed_and_come_back() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions::default())?;
    ensure!(cluster.has_kubectl(), "this test drives kubectl: put it on the PATH, or name it in KUBECTL");
    let scratch = cluster.dir().join("scratch.yaml");
    std::fs::write(&scratch, SCRATCH).context("cannot write the manifest")?;
    let scratch = scratch.to_string_lossy().into_owned();
    for file in ["examples/stateful-set.yaml", "examples/disruption-budget.yaml", "examples/daemon-set.yaml", &scratch]
    {
        run(&mut cluster.kube(&["apply", "-f", file]))?;
    }
    rolled_out(&cluster)?;
    budget_says(&cluster, ["N/A", "1", "1"])?;
    let node = kubectl(&cluster, "get nodes -o jsonpath={.items[0].metadata.name}")?;

    // A drain must be told explicitly to lose data. A dry run changes nothing.
    let said = refused(&cluster, &format!("drain {node}"))?;
    ensure!(said.contains("--ignore-daemonsets") && said.contains("--delete-emptydir-data"), "{said}");
    let drain = format!("drain {node} --ignore-daemonsets --delete-emptydir-data");
    kubectl(&cluster, &format!("{drain} --dry-run=server"))?;
    budget_says(&cluster, ["N/A", "1", "1"])?;

    // The first pod cannot be rescheduled, so the second one is not evicted.
    let said = refused(&cluster, &format!("{drain} --timeout=6s"))?;
    ensure!(said.contains("Cannot evict pod as it would violate the pod's disruption budget."), "{said}");
    budget_says(&cluster, ["N/A", "1", "0"])?;
    let healthy = kubectl(&cluster, "get pdb counter -o jsonpath={.status.currentHealthy}/{.status.expectedPods}")?;
    assert_eq!(healthy, "1/2");

    kubectl(&cluster, "delete pdb counter")?;
    let drained = kubectl(&cluster, &format!("{drain} --timeout=60s"))?;
    ensure!(drained.contains(&format!("node/{node} drained")), "{drained}");
    for pods in ["app=counter", "app=scratch"] {
        let path = "{.items[*].status.conditions[?(@.type==\"PodScheduled\")].message}";
        until(&format!("{pods} to say why they wait"), 20, || {
            let why = capture(&mut cluster.kube(&["get", "pods", "-l", pods, "-o", &format!("jsonpath={path}")]))?;
            ensure!(
                why.contains(
                    "0/1 nodes are available: 1 node(s) were unschedulable; uncordon a node with kubectl uncordon"
                ),
                "they say: {why}"
            );
            Ok(Some(()))
        })?;
    }
    ensure!(kubectl(&cluster, "get pods -l app=beacon --no-headers")?.contains("Running"), "daemons stay");

    kubectl(&cluster, &format!("uncordon {node}"))?;
    rolled_out(&cluster)?;
    for pod in ["counter-0", "counter-1"] {
        until(&format!("the second start of {pod}"), 10, || {
            let starts = kubectl(&cluster, &format!("exec {pod} -- cat /data/starts"))?;
            Ok((starts == format!("{pod}\n{pod}\n")).then_some(()))
        })?;
    }

    kubectl(&cluster, "scale statefulset/counter --replicas=0")?;
    until("the pods to be gone", 30, || Ok(cluster.object("pod", "counter-0")?.is_none().then_some(())))?;
    kubectl(&cluster, "delete pvc data-counter-0 data-counter-1")?;
    cluster.reset()
}
