//! `cairn explain pvc` on a pod that cannot unmount its claim.

use std::fs::File;

use anyhow::{Context, Result};
use cairn_tests::{Cluster, UpOptions, capture, output, run, until};
use serde_json::Value;

use super::has;

#[test]
fn a_claim_is_not_whole_while_its_pod_cannot_unmount_it() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions { members: Some(1), osds: Some(1), ..UpOptions::default() })?;
    let explain = |subject: &str| {
        let mut command = cluster.cairn(&["explain", "-o", "json"]);
        let answer = output(command.args(subject.split(' ')).env_remove("KUBECONFIG").env_remove("HTTPS_PROXY"))?;
        anyhow::Ok((answer.status.code(), serde_json::from_slice::<Value>(&answer.stdout)?))
    };
    run(&mut cluster.kube(&["apply", "-f", "examples/claim.yaml", "-f", "examples/pod.yaml"]))?;
    until("the pod runs", 180, || Ok((explain("pod shell")?.0 == Some(0)).then_some(())))?;

    // A process on the node, such as a backup agent, has the pod's mount open.
    let pod = cluster.object("pod", "shell")?.context("no pod")?;
    let uid = pod["metadata"]["uid"].as_str().context("no uid")?;
    let mounts = std::fs::read_to_string("/proc/self/mounts")?;
    let mount = mounts.split(' ').find(|path| path.contains(uid) && path.ends_with("/mount")).context("no mount")?;
    let open = File::open(mount)?;
    run(&mut cluster.kube(&["delete", "pod", "shell", "--wait=false", "--grace-period=1"]))?;
    until("the unmount fails", 120, || {
        Ok(capture(&mut cluster.kube(&["get", "events"]))?.contains("FailedUnMount").then_some(()))
    })?;

    let (code, said) = explain("pvc data")?;
    assert_eq!((code, &said["whole"]), (Some(5), &Value::Bool(false)), "{said:#}");
    assert_eq!(said["broken"]["link"], "volumes of pod default/shell", "{said:#}");
    has(said["broken"]["remedy"].as_str().context("no remedy")?, &format!("fuser -vm {mount}"));

    drop(open);
    until("the claim is whole", 120, || Ok((explain("pvc/default/data")?.0 == Some(0)).then_some(())))?;
    assert_eq!(explain("volume pvc/default/data")?.0, Some(0), "the provisioner names the claim");
    run(&mut cluster.kube(&["delete", "-f", "examples/claim.yaml"]))?;
    cluster.reset()
}
